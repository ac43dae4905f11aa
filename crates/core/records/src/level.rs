//! Log level detection, for the structured metadata `detected_level`.
//!
//! The first of these sources that holds a level decides:
//!
//! 1. a level field in the stream labels,
//! 2. a level field in the entry's structured metadata, such as the OpenTelemetry severity,
//! 3. a level field in a JSON line, or the header of any other line.
//!
//! With `loki_strict`, any level keyword in a line counts as its level, as in Loki.
//!
//! The level is part of an entry's identity, so it depends only on the entry and the tenant's limits, never
//! on neighboring entries. Otherwise a resent entry would not be deduplicated. Detection runs for every
//! ingested entry, so it does not allocate.

mod fields;
mod header;
mod loki;
mod names;
mod search;
mod tokens;

use std::sync::LazyLock;

use skald_model::limits::LevelDetection;
use skald_model::{LabelsRef, Limits};

use self::fields::LevelFields;
use self::loki::LokiDetector;

/// Structured metadata key for the detected level.
pub const DETECTED_LEVEL: &str = "detected_level";

/// The severity of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Level {
    /// Fine-grained diagnostics.
    Trace,
    /// Diagnostics for developers.
    Debug,
    /// Normal operation.
    Info,
    /// An unexpected but recoverable condition.
    Warn,
    /// A failed operation.
    Error,
    /// A severe failure.
    Critical,
    /// A failure that terminates the process.
    Fatal,
    /// No level was detected.
    Unknown,
}

impl Level {
    /// The number of levels.
    pub const COUNT: usize = 8;

    /// Reads the name of a level in any spelling, such as `WRN`.
    pub fn from_name(name: &str) -> Option<Self> {
        names::parse_value(name.as_bytes())
    }

    /// Returns the level that `line` declares, with the default limits.
    pub fn in_line(line: &[u8]) -> Self {
        static DETECTOR: LazyLock<LevelDetector> = LazyLock::new(|| LevelDetector::new(&Limits::default()));
        DETECTOR.detect_in_line(line)
    }

    /// Returns `true` for an error or worse.
    pub fn is_error(self) -> bool {
        matches!(self, Self::Error | Self::Critical | Self::Fatal)
    }

    /// Returns the value stored in [`DETECTED_LEVEL`].
    pub fn as_str(self) -> &'static str {
        match self {
            Level::Trace => "trace",
            Level::Debug => "debug",
            Level::Info => "info",
            Level::Warn => "warn",
            Level::Error => "error",
            Level::Critical => "critical",
            Level::Fatal => "fatal",
            Level::Unknown => "unknown",
        }
    }
}

/// Detects log levels according to a tenant's limits.
#[derive(Debug)]
pub struct LevelDetector(Rules);

#[derive(Debug)]
enum Rules {
    Default(Box<LevelFields>),
    Loki(Box<LokiDetector>),
}

impl LevelDetector {
    /// Creates a detector from `log_level_fields`, `log_level_from_json_max_depth` and `loki_strict`.
    pub fn new(limits: &Limits) -> Self {
        Self(if limits.behavior.levels == LevelDetection::Keywords {
            Rules::Loki(Box::new(LokiDetector::new(limits)))
        } else {
            Rules::Default(Box::new(LevelFields::new(limits)))
        })
    }

    /// Returns the level in a stream's labels, or `None` if the next source decides.
    pub fn detect_in_labels(&self, labels: LabelsRef<'_>) -> Option<Level> {
        match &self.0 {
            Rules::Default(fields) => fields.find_in_labels(labels),
            Rules::Loki(loki) => loki.detect_in_labels(labels),
        }
    }

    /// Returns the level in an entry's structured metadata, or `None` if the line decides.
    pub fn detect_in_metadata(&self, metadata: LabelsRef<'_>) -> Option<Level> {
        if metadata.is_empty() {
            return None;
        }
        match &self.0 {
            Rules::Default(fields) => fields.find_in_metadata(metadata),
            Rules::Loki(loki) => loki.detect_in_metadata(metadata),
        }
    }

    /// Returns the level that a line declares.
    pub fn detect_in_line(&self, line: &[u8]) -> Level {
        let level = match &self.0 {
            Rules::Default(fields) => {
                header::find_level(line, fields).or_else(|| header::find_error_below(line, fields))
            }
            Rules::Loki(loki) => loki.detect_in_line(line),
        };
        level.unwrap_or(Level::Unknown)
    }
}

#[cfg(test)]
mod tests;
