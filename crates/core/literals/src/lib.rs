//! Durations, byte sizes, floats and quoted strings in the syntax of Go and Prometheus.
//!
//! Configuration files, LogQL and templates all use these literals. Output and error messages match Go's,
//! because users see them. The crate does no I/O, and depends on no other Skald crate.
//!
//! ```
//! use skald_literals::units::{format_go_duration, parse_prometheus_duration};
//!
//! let nanos = parse_prometheus_duration("1d")?;
//! assert_eq!(format_go_duration(nanos), "24h0m0s");
//! # Ok::<(), skald_literals::units::ParseUnitError>(())
//! ```

pub mod strings;
pub mod units;
