//! Table catalog: one Delta Lake table per tenant, which lists the tenant's blocks.
//!
//! `<root>/<tenant>/_delta_log` is a standard [Delta log], so any Delta reader can open the tables. Commits
//! and snapshots are on the critical path of every flush and query. A commit takes one conditional put and a
//! best-effort put that records the latest version, and refreshing an unchanged snapshot takes one small
//! request. See [`Catalog`] for the guarantees.
//!
//! The modules are layered from bottom to top: `action` and `paths` (Delta protocol), `entry` and `schema`
//! (mapping of blocks to Delta), `snapshot`, `replay` and `checkpoint` (log replay), `commit` (commit types),
//! `state`, `tenant` and `view` (one table),
//! `catalog` (all tables), and the operations on the catalog (`files`, `upload`,
//! `delete_lists`, `verify`, `orphans`, `check`, `repair`, `migrate`, `mirror`).
//!
//! # Invariants
//! * Commits use optimistic concurrency control. A writer creates the next version with a put-if-absent, and
//!   only after it has read all earlier versions.
//! * A commit that returned an error may still have succeeded. After any error the writer reads the log to
//!   determine the outcome.
//! * Flushes are idempotent. Each carries a transaction identifier (a `txn` action with application ID and
//!   version) and is skipped if the table already has that version or a later one.
//! * Two rewrites (commits that replace or remove blocks) conflict if they have an input block in common.
//! * A data file is deleted only when it is provably unneeded: by vacuum, or by a rewrite that failed with a
//!   conflict.
//!
//! [Delta log]: https://github.com/delta-io/delta/blob/master/PROTOCOL.md

mod action;
mod arrivals;
mod catalog;
pub mod check;
mod checkpoint;
mod commit;
mod config;
mod delete_lists;
mod entry;
mod erase;
mod error;
mod files;
mod imports;
mod metrics;
mod migrate;
mod mirror;
mod orphans;
mod paths;
mod repair;
mod replay;
mod schema;
mod snapshot;
mod state;
mod tenant;
mod upload;
mod verify;
mod view;

pub use arrivals::{ArrivalKind, ArrivalSpan};
pub use catalog::Catalog;
pub use commit::{
    AppendCommit, CommitReceipt, DeletesAppliedCommit, FlushCommit, IngestCommit, RewriteCommit,
};
pub use config::CatalogConfig;
pub use entry::{BlockEntry, BlockOrigin, NewBlock};

pub use crate::block::BlockSummary;
pub use delete_lists::DeleteListCodec;
pub use erase::Dropped;
pub use error::{Error, Result};
pub use files::DataFile;
pub(crate) use files::Footer;
pub use imports::{Imports, StreamImport};
pub use metrics::ObjectKind;
pub use migrate::Migration;
pub use mirror::{MirrorMode, MirrorReport, Shrinkage, TableIdentity};
pub(crate) use paths::parse_date;
pub use paths::{block_path, format_date, partition_date};
pub use repair::{QUARANTINE_DIR, RepairOptions};
pub use snapshot::{ARCHIVE_APP_ID, INGESTER_APP_PREFIX, NO_VERSION, Snapshot, TableHeader};
pub use state::{DaySummary, TableState};
pub use tenant::{MaintenanceReport, Tombstones};
pub use upload::BlockUpload;
pub use verify::{UnreadableFile, VerifyDepth};
pub use view::{DayBlocks, TableView};

#[cfg(test)]
mod tests;
