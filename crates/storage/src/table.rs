//! The catalog: a Delta table per tenant that says which blocks exist.
//!
//! `<root>/<tenant>/_delta_log` is an ordinary Delta log, and any Delta reader opens the tables. Commits and snapshots are
//! on the way of every flush and every query: a commit is one conditional put, a snapshot without news one small request
//! (docs of [`Catalog`] say what they promise).
//!
//! The files build on each other in this order, and never the other way round: `action` and `paths` (the log's own terms),
//! `entry` and `schema` (Skald's terms for them), `snapshot`, `replay` and `checkpoint`, `commit` (the kinds), `tenant` (one
//! table), `catalog` (all of them), and the jobs that use it (`files`, `upload`, `delete_lists`, `verify`, `orphans`, `check`,
//! `repair`, `mirror`).
//!
//! The rules that keep the promises:
//! * A commit is one conditional put of the next number in the log. Nobody goes on to a number without having
//!   read all before it.
//! * A failed commit may have happened: after any error the log is read on, and what it says counts.
//! * A flush carries its application's id and version; what carries a version that is not newer than the
//!   committed one is there already and is not written again.
//! * Rewrites (whatever removes) carry one application id of Skald's and exclude each other.
//! * A data file is deleted only by whoever knows that nobody needs it: vacuum, and a rewrite that has lost.

mod action;
mod catalog;
pub mod check;
mod checkpoint;
mod commit;
mod config;
mod delete_lists;
mod entry;
mod error;
mod files;
mod metrics;
mod mirror;
mod orphans;
mod paths;
mod repair;
mod replay;
mod schema;
mod snapshot;
mod tenant;
mod upload;
mod verify;

pub use catalog::Catalog;
pub use commit::{AppliedCommit, CommitReceipt, CopiesCommit, FlushCommit, RewriteCommit};
pub use config::CatalogConfig;
pub use entry::{BlockEntry, BlockOrigin, NewBlock};

pub use crate::block::BlockSummary;
pub use delete_lists::DeleteListCodec;
pub use error::{Error, Result};
pub use files::DataFile;
pub use metrics::ObjectKind;
pub use mirror::{MirrorMode, MirrorReport};
pub use paths::{block_path, date_of_path, date_text};
pub use repair::{QUARANTINE_FOLDER, RepairOptions};
pub use snapshot::{ARCHIVE_APP, INGESTER_APP_PREFIX, NO_VERSION, Snapshot};
pub use tenant::{Maintenance, Tombstones};
pub use upload::BlockUpload;
pub use verify::Depth;

#[cfg(test)]
mod tests;
