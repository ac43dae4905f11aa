//! The [`Stage`] trait and helpers for parsing stage configs.
//!
//! Stages exchange values through the entry's *extracted map*: parsing stages store keys in it, and later
//! stages read them.

use rustc_hash::FxHashSet;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use serde_yaml_ng::Value as Yaml;
use skald_model::Timestamp;

use super::entry::{BufferedEntry, Entry, NameId};
use crate::metrics::LineMetrics;

/// A pipeline stage, which transforms, buffers or drops entries.
pub(crate) trait Stage: Send {
    /// Processes one entry in place.
    fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow;

    /// Calls the visitor with each key that the stage reads from the extracted map. Returns `false` if the
    /// stage may read arbitrary keys.
    fn visit_inputs(&self, _visit: &mut dyn FnMut(NameId)) -> bool {
        true
    }

    /// Stops extracting keys that are not in the given set, because no stage reads them.
    fn prune_outputs(&mut self, _needed: &FxHashSet<NameId>) {}

    /// Removes and returns the buffered entries whose deadline has passed. `None` forces a final flush.
    fn flush(&mut self, _now: Option<Timestamp>) -> Vec<BufferedEntry> {
        vec![]
    }

    /// Returns the earliest deadline of any buffered entry.
    fn next_flush_deadline(&self) -> Option<Timestamp> {
        None
    }

    /// Calls the visitor with each buffered entry.
    fn for_each_buffered(&self, _visit: &mut dyn FnMut(&BufferedEntry)) {}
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
    pub(crate) metrics: &'c LineMetrics,
    /// Buffered entries that the stage flushed while processing the current one.
    pub(crate) flushed: Vec<BufferedEntry>,
    /// Backpressure from a rate limit: the source must pause until this time.
    pub(crate) throttled_until: Timestamp,
}

/// Deserializes a stage config. Unknown fields are ignored, as in Promtail.
pub(super) fn parse_config<T: DeserializeOwned + Default>(value: Yaml) -> Result<T, String> {
    match value {
        Yaml::Null => Ok(T::default()),
        value => serde_yaml_ng::from_value(value).map_err(|e| e.to_string()),
    }
}

/// A weakly typed config value: accepts a YAML string, number or boolean, as Promtail does for some stages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct WeakString(pub(super) String);

impl<'de> Deserialize<'de> for WeakString {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(match Yaml::deserialize(deserializer)? {
            Yaml::Null => String::new(),
            Yaml::Bool(b) => if b { "1" } else { "0" }.into(),
            Yaml::Number(n) => n.to_string(),
            Yaml::String(text) => text,
            Yaml::Sequence(_) | Yaml::Mapping(_) | Yaml::Tagged(_) => {
                return Err(D::Error::custom("expected a string"));
            }
        }))
    }
}

impl WeakString {
    /// Parses the value of the setting `name`. An empty string yields the default.
    pub(super) fn parse<T: std::str::FromStr + Default>(&self, name: &str) -> Result<T, String> {
        let text = match self.0.as_str() {
            "" => return Ok(T::default()),
            text => text,
        };
        text.parse().map_err(|_| format!("invalid value for '{name}': {text:?}"))
    }

    pub(super) fn is_true(&self) -> bool {
        matches!(self.0.as_str(), "1" | "t" | "T" | "true" | "True" | "TRUE")
    }
}
