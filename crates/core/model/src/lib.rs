//! Core data model shared by all Skald crates.
//!
//! - Identity: [`TenantId`], [`Labels`], [`StreamId`], [`EntryHash`].
//! - Write path: [`Push`], [`Batch`], [`PushStamp`].
//! - Read path: [`Selector`], [`LinePredicate`], [`LogMerger`], [`Cancellation`].
//! - Per-tenant policy: [`Limits`], [`LabelPolicy`], [`Retention`], [`RemovalSpec`].
//! - The [`Error`] type that crosses service boundaries.
//!
//! The crate does no I/O, spawns no tasks and never reads the clock; callers pass in the current time.
//! LogQL, Parquet and HTTP are out of scope.
//!
//! # Example
//! ```
//! use skald_model::{Labels, MatchOp, Matcher, Selector};
//!
//! let labels = Labels::from_pairs([("env", "prod"), ("app", "api")]);
//! assert_eq!(labels.to_string(), r#"{app="api", env="prod"}"#);
//!
//! let selector = Selector::new(vec![Matcher::new("app", MatchOp::Match, "api|web")?]);
//! assert!(selector.matches(labels.as_ref()));
//! # Ok::<(), skald_regex::RegexError>(())
//! ```

pub mod ansi;
pub mod batch;
pub mod bounds;
pub mod columns;
pub mod digest;
pub mod empty_result;
pub mod error;
pub mod events;
pub mod explain;
pub mod hazard;
pub mod health;
pub mod interner;
pub mod label_policy;
pub mod label_text;
pub mod labels;
pub mod limits;
pub mod line_fields;
pub mod line_filter;
pub mod line_template;
pub mod lost_wal;
pub mod matcher;
pub mod merge;
pub mod push_report;
pub mod removal;
pub mod required;
pub mod result;
pub mod retention;
pub mod rfc3339;
pub mod stamp;
pub mod summary;
pub mod tenant;
pub mod text;
pub mod time;
pub mod token;
pub mod varint;
pub mod volume;

pub use batch::{Batch, BatchStream, EntryRef, Push, PushLabels, PushStream};
pub use bounds::QueryBounds;
pub use columns::{
    ColumnBatch, ColumnProjection, ColumnSource, DictionaryColumn, FieldLookup, FieldRef, LabelProjection,
};
pub use digest::{Digest, EntryHash};
pub use error::{Cause, Error, Kind, Result};
pub use explain::{Explain, Step, StepStats};
pub use hazard::{Hazard, Hazards};
pub use interner::{PREFETCH_BATCH, StringInterner};
pub use label_policy::LabelPolicy;
pub use labels::{Labels, LabelsBuilder, LabelsRef, StreamId};
pub use limits::{Limits, TenantLimits};
pub use line_fields::{FieldReader, FieldReaderFactory, FieldValues, LineFormat};
pub use line_filter::{LineFilter, LinePredicate};
pub use matcher::{MatchOp, Matcher, Selector};
pub use merge::{LogMerger, MergedEntries, page_length};
pub use removal::{RemovalSpec, Verdict};
pub use required::{ClauseSearch, RequiredValue, ValuePlace, ValueText};
pub use result::{CacheStats, EntryLabels, EntrySizer, LogEntry, QueryStats, ResultCells, ResultRows};
pub use retention::Retention;
pub use skald_cancellation::{Cancellation, Cancelled};
pub use stamp::{PushId, PushStamp};
pub use summary::SummarySpec;
pub use tenant::TenantId;
pub use time::{Direction, TimeGrid, TimeRange, Timestamp};
pub use volume::{Chunk, GroupVolume, StepVolume, VolumeCollector, VolumeGroups, VolumeSpec};
