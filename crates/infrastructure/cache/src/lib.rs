//! Bounded concurrent caches, on top of [`moka`].
//!
//! [`Cache`] is a synchronous map. [`LoadingCache`] is asynchronous, and lets concurrent callers share one
//! load. A [`Policy`] says when either evicts.
//!
//! `moka` is generic, and is compiled again for each pair of key and value types. This crate erases those
//! types, so that it is compiled once, at the price of two more allocations per entry. No other crate depends
//! on `moka`.
//!
//! # Examples
//! ```
//! use skald_cache::{Cache, Policy};
//!
//! let lines = Cache::weighted(Policy::new(1 << 20).lru(), String::len);
//! lines.insert(7, "disk full".to_owned());
//! assert_eq!(lines.get(&7).as_deref(), Some("disk full"));
//! ```

mod cache;
mod erased;
mod loading;
mod policy;

pub use cache::Cache;
pub use loading::LoadingCache;
pub use policy::Policy;
