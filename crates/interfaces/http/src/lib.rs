//! What authentication and the handlers of the HTTP API share: its configuration, errors, parameters and headers.
//!
//! The crate has no routes and does no I/O.
//!
//! ```
//! let uri = "/loki/api/v1/labels?since=1h".parse()?;
//! assert_eq!(skald_http::params::Params::from_uri(&uri)?.first("since"), "1h");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod browser_guard;
pub mod config;
pub mod error;
pub mod forwarded;
pub mod media_type;
pub mod params;
pub mod response;
pub mod tenant;
