//! The [`Stage`] trait and helpers for parsing stage configs.

use anyhow::{Result, anyhow};
use rustc_hash::FxHashSet;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use serde_json::Value as Yaml;
use skald_config::yaml::from_json;
use skald_model::Timestamp;

use super::buffer::{BufferView, ClockTime, Release};
use super::entry::{BufferedEntry, Entry, EntryTime, NameId};
use crate::metrics::LineMetrics;

/// A pipeline stage, which transforms, buffers or drops entries.
pub(crate) trait Stage: Send {
    /// Processes one entry in place.
    fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow;

    /// Returns the keys that the stage reads from the extracted map, or `None` if it may read any.
    fn inputs(&self) -> Option<Vec<NameId>> {
        Some(vec![])
    }

    /// Stops extracting keys that are not in the given set, because no stage reads them.
    fn prune_outputs(&mut self, _needed: &FxHashSet<NameId>) {}

    /// Returns the stage's buffer, if it is one that holds entries back.
    fn buffer(&self) -> Option<&dyn BufferView> {
        None
    }

    /// Removes and returns some of the buffered entries that `release` selects. Call it until it returns none.
    fn release(&mut self, _release: Release) -> Vec<BufferedEntry> {
        vec![]
    }

    /// Restores the hashes that the stage added to [`Context::started_streams`] before a restart.
    fn restore_started_streams(&mut self, _hashes: &[u64]) {}
}

/// Control flow after a stage has processed an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flow {
    /// Continue with the next stage.
    Next,
    /// Skip this many stages, then continue.
    Skip(usize),
    /// Stop processing: the stage dropped or buffered the entry.
    Stop,
}

/// State that the pipeline passes to each stage along with the entry.
pub(crate) struct Context<'c> {
    /// The current time.
    pub(crate) now: Timestamp,
    /// The clock for the timeouts of buffered entries, in nanoseconds. It is monotonic, and stands still under
    /// backpressure, when the rest of an entry may be waiting in its file.
    pub(crate) clock: ClockTime,
    /// The timestamp of the file's last entry before a restart, until a line has a timestamp of its own.
    pub(crate) restored_time: Option<EntryTime>,
    /// The streams in which a `multiline` stage has seen a first line: a file ID and a hash of the stream.
    pub(crate) started_streams: Vec<(u32, u64)>,
    pub(crate) metrics: &'c LineMetrics,
    /// Buffered entries that the stage flushed while processing the current one, which they precede.
    pub(crate) flushed: Vec<BufferedEntry>,
    /// Backpressure from a rate limit: the source must pause until this time.
    pub(crate) throttled_until: Timestamp,
}

impl<'c> Context<'c> {
    pub(crate) fn new(now: Timestamp, clock: ClockTime, metrics: &'c LineMetrics) -> Self {
        Self {
            now,
            clock,
            restored_time: None,
            started_streams: vec![],
            metrics,
            flushed: vec![],
            throttled_until: 0,
        }
    }
}

/// Deserializes a stage config. Unknown fields are left to [`find_mistakes`](super::find_mistakes).
pub(super) fn parse_config<T: DeserializeOwned + Default>(value: Yaml) -> Result<T> {
    match value {
        Yaml::Null => Ok(T::default()),
        value => Ok(from_json(&value)?),
    }
}

/// A weakly typed config value: the text of a YAML string, number or boolean, as it was typed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct WeakString(pub(super) String);

impl<'de> Deserialize<'de> for WeakString {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        from_json(&Yaml::deserialize(deserializer)?)
            .map(Self)
            .map_err(|_| D::Error::custom("expected a string"))
    }
}

impl WeakString {
    /// Parses the value of the setting `name`. An empty string yields the default.
    pub(super) fn parse<T: DeserializeOwned + Default>(&self, name: &'static str) -> Result<T> {
        if self.0.is_empty() {
            return Ok(T::default());
        }
        from_json(&self.0.as_str().into()).map_err(|_| anyhow!("invalid value for '{name}': {:?}", self.0))
    }

    pub(super) fn is_true(&self) -> bool {
        skald_config::flags::parse_bool(&self.0) == Some(true)
            || from_json(&self.0.as_str().into()) == Ok(true)
    }
}
