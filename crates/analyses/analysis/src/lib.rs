//! Log analysis on top of queries: patterns, errors, comparisons, records, searches and cost.
//!
//! Each analysis is one module. It reads through an [`Analyzer`], computes its result in pure functions, and
//! returns a type that serializes to the response of the HTTP API. The web UI and the command line only
//! display these results.
//!
//! The crate stores nothing and reads only through [`skald_rpc::QueryFrontend`]. Results therefore obey the
//! query's filters, delete requests, retention and the tenant's limits, for any time range.
//!
//! # Example
//! ```
//! use std::time::Duration;
//!
//! use skald_analysis::{Analyzer, Selection, patterns};
//!
//! async fn print_patterns(analyzer: &Analyzer, selection: &Selection) -> skald_model::Result<()> {
//!     for pattern in patterns::report(analyzer, selection, Duration::ZERO, 10).await?.patterns {
//!         println!("{} {}", pattern.stats.lines, pattern.pattern);
//!     }
//!     Ok(())
//! }
//! ```

mod analyzer;
pub mod compare;
pub mod cost;
pub mod errors;
pub mod memory;
pub mod pager;
pub mod patterns;
pub mod records;
pub mod search;

pub use analyzer::{Analyzer, Selection, Summaries};
pub use pager::{Page, Pager};
pub use skald_diagnosis::Rfc3339;
