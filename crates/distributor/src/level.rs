//! Log level detection, compatible with Loki's `detected_level`.
//!
//! The sources are checked in this order:
//!
//! 1. the stream labels,
//! 2. the entry's structured metadata: level fields, then the OpenTelemetry severity number,
//! 3. a level field in a JSON or logfmt line,
//! 4. the first level keyword in the line.
//!
//! Detection runs for every ingested entry, so it does not allocate. It finds candidates with a SIMD
//! multi-pattern search, and verifies only those.

mod annotate;
mod fields;
mod keywords;

use skald_model::{LabelsRef, Limits};

pub(crate) use self::annotate::add_detected_levels;
use self::fields::FieldFinder;
use self::keywords::KeywordFinder;

/// Structured metadata key for the detected level.
pub const DETECTED_LEVEL: &str = "detected_level";

/// Structured metadata key for the OpenTelemetry severity number.
const SEVERITY_NUMBER: &str = "severity_number";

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

    /// Parses a level name or its abbreviation, ignoring ASCII case.
    #[inline]
    pub fn from_word(word: &[u8]) -> Option<Self> {
        // `word_key` holds at most 8 bytes, and only one level name is longer.
        if word.len() > 8 {
            return word.eq_ignore_ascii_case(b"information").then_some(Level::Info);
        }
        Some(match word_key(word) {
            TRACE | TRC => Level::Trace,
            DEBUG | DBG => Level::Debug,
            INFO | INF => Level::Info,
            WARN | WRN | WARNING => Level::Warn,
            ERROR | ERR => Level::Error,
            CRITICAL => Level::Critical,
            FATAL => Level::Fatal,
            _ => return None,
        })
    }

    /// Maps an OpenTelemetry `SeverityNumber` to a level.
    fn from_severity_number(number: &str) -> Self {
        match number.parse::<i64>() {
            Ok(1..=4) => Level::Trace,
            Ok(5..=8) => Level::Debug,
            Ok(9..=12) => Level::Info,
            Ok(13..=16) => Level::Warn,
            Ok(17..=20) => Level::Error,
            Ok(21..=24) => Level::Fatal,
            Ok(_) => Level::Unknown,
            Err(_) => Level::Info,
        }
    }
}

/// Packs a word of at most 8 bytes into a case-insensitive integer key. Setting bit `0x20` lowercases ASCII
/// letters and maps no other byte to a letter.
#[inline]
const fn word_key(word: &[u8]) -> u64 {
    let (mut key, mut i) = (0, 0);
    while i < word.len() {
        key = key << 8 | (word[i] | 0x20) as u64;
        i += 1;
    }
    key
}

const TRACE: u64 = word_key(b"trace");
const TRC: u64 = word_key(b"trc");
const DEBUG: u64 = word_key(b"debug");
const DBG: u64 = word_key(b"dbg");
const INFO: u64 = word_key(b"info");
const INF: u64 = word_key(b"inf");
const WARN: u64 = word_key(b"warn");
const WRN: u64 = word_key(b"wrn");
const WARNING: u64 = word_key(b"warning");
const ERROR: u64 = word_key(b"error");
const ERR: u64 = word_key(b"err");
const CRITICAL: u64 = word_key(b"critical");
const FATAL: u64 = word_key(b"fatal");

/// Detects log levels according to a tenant's limits.
#[derive(Debug)]
pub struct LevelDetector {
    /// The `log_level_fields`, normalized to valid label names.
    label_names: Vec<String>,
    fields: FieldFinder,
    words: KeywordFinder,
}

impl LevelDetector {
    /// Creates a detector from `limits.log_level_fields` and `limits.log_level_from_json_max_depth`.
    pub fn new(limits: &Limits) -> Self {
        let label_names = limits.log_level_fields.iter().map(|f| f.replace(['.', '-'], "_")).collect();
        let fields = FieldFinder::new(&limits.log_level_fields, limits.log_level_from_json_max_depth);
        Self { label_names, fields, words: KeywordFinder::new() }
    }

    /// Returns the level from the first level label, or `None` if there is no such label.
    pub fn detect_in_labels(&self, labels: LabelsRef<'_>) -> Option<Level> {
        let rank = |name: &[u8]| self.label_names.iter().position(|field| field.as_bytes() == name);
        let (_, value) = labels
            .iter_bytes()
            .filter_map(|(name, value)| Some((rank(name)?, value)))
            .min_by_key(|(rank, _)| *rank)?;
        Some(Level::from_word(value).unwrap_or(Level::Unknown))
    }

    /// Returns the level from a level field or the severity number, or `None` if `metadata` has neither.
    pub fn detect_in_metadata(&self, metadata: LabelsRef<'_>) -> Option<Level> {
        if metadata.is_empty() {
            return None;
        }
        self.detect_in_labels(metadata)
            .or_else(|| metadata.get(SEVERITY_NUMBER).map(Level::from_severity_number))
    }

    /// Returns the level from a JSON or logfmt field, or else from the first level keyword in the line.
    pub fn detect_in_line(&self, line: &[u8]) -> Level {
        let field = self.fields.find_value(line).and_then(Level::from_word);
        field.or_else(|| self.words.find_first(line)).unwrap_or(Level::Unknown)
    }
}

#[cfg(test)]
mod tests;
