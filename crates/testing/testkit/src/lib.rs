//! Fixtures that the tests and benchmarks of several crates share. They panic instead of returning errors.
//!
//! ```
//! let signed = skald_testkit::Authority::new("test").sign();
//! assert!(signed.certificate.contains("BEGIN CERTIFICATE"));
//! ```

mod authority;
mod cpu_time;
pub mod fault;
pub mod http;
pub mod kubernetes;

pub use authority::{Authority, SignedCertificate};
pub use cpu_time::CpuTime;
