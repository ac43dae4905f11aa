//! Where Skald behaves unlike Loki by default, and what the setting `loki_strict` selects instead.
//!
//! The setting is resolved here, when limits are read. All other code matches on the one behavior that concerns it.

use serde::{Deserialize, Serialize};

/// The behaviors of a tenant. In a configuration, they are the boolean `loki_strict`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "bool", into = "bool")]
pub struct Behavior {
    /// Which pushes are accepted.
    pub decoding: PushDecoding,
    /// How `detected_level` is found.
    pub levels: LevelDetection,
    /// How limits are applied and reported.
    pub enforcement: Enforcement,
    /// Which queries are valid, and what they return.
    pub dialect: Dialect,
    /// Where the points of a range query lie.
    pub steps: StepAlignment,
    /// How exact the results of label, series and volume queries are.
    pub metadata: MetadataPrecision,
}

impl Behavior {
    /// The default.
    pub const SKALD: Self = Self {
        decoding: PushDecoding::Tolerant,
        levels: LevelDetection::Structural,
        enforcement: Enforcement::Skald,
        dialect: Dialect::Extended,
        steps: StepAlignment::Minutes,
        metadata: MetadataPrecision::Exact,
    };

    /// With `loki_strict`.
    pub const LOKI: Self = Self {
        decoding: PushDecoding::Strict,
        levels: LevelDetection::Keywords,
        enforcement: Enforcement::Loki,
        dialect: Dialect::Loki,
        steps: StepAlignment::Multiples,
        metadata: MetadataPrecision::Coarse,
    };
}

impl From<bool> for Behavior {
    fn from(loki_strict: bool) -> Self {
        if loki_strict { Self::LOKI } else { Self::SKALD }
    }
}

impl From<Behavior> for bool {
    fn from(behavior: Behavior) -> Self {
        behavior == Behavior::LOKI
    }
}

/// Which pushes are accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PushDecoding {
    /// Detects the format, repairs label names, skips only the malformed records, and keeps repeated entries.
    Tolerant,
    /// Accepts only what Loki accepts, and responds as it does. One malformed record fails the push, and repeated entries and
    /// empty OTLP records are dropped.
    Strict,
}

/// How `detected_level` is found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LevelDetection {
    /// From the fields and the header of a line, but not from the words of its message.
    Structural,
    /// Any level keyword in the line counts.
    Keywords,
}

/// How limits are applied and reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Enforcement {
    /// A push may exceed the burst size, which delays later pushes. Query size limits count the bytes actually
    /// read, and error messages name the violated setting.
    Skald,
    /// The burst size is a hard limit, the out-of-order window always applies, a query is limited by the size of its streams,
    /// and errors have exactly Loki's text.
    Loki,
}

/// Which queries are valid, and what they return.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Dialect {
    /// LogQL with Skald's additions, and without Loki's bugs.
    #[default]
    Extended,
    /// Only Loki's syntax, and its results even where they are wrong. See `docs/loki-differences.md`.
    Loki,
}

/// Where the points of a range query lie.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepAlignment {
    /// Points move by less than a minute from the requested times, so that stored per-minute counts can serve the
    /// query.
    Minutes,
    /// At multiples of the step.
    Multiples,
}

/// How exact the results of label, series and volume queries are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetadataPrecision {
    /// Results cover exactly the requested time range.
    Exact,
    /// Labels cover whole days, series include idle streams, volumes are whole KiB, and numeric labels count as IDs.
    Coarse,
}
