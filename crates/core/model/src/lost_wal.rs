//! Names of lost write-ahead logs (WALs). An ingester that restarts without its WAL registers a placeholder of this name,
//! which queries count as a missing replica.
//!
//! # Examples
//! ```
//! use skald_model::lost_wal;
//!
//! let name = lost_wal::name("ingester-1", "7f3a");
//! assert_eq!(lost_wal::ingester(&name), Some("ingester-1"));
//! assert_eq!(lost_wal::ingester("ingester-1"), None);
//! ```

const SEPARATOR: &str = ".lost-";

/// Returns the name of the WAL that `ingester` had in `incarnation`.
pub fn name(ingester: &str, incarnation: &str) -> String {
    format!("{ingester}{SEPARATOR}{incarnation}")
}

/// Returns the ingester that has lost the WAL `name`, or `None` if `name` is that of an ingester.
pub fn ingester(name: &str) -> Option<&str> {
    name.split_once(SEPARATOR).map(|(ingester, _)| ingester)
}
