//! The server's explanation of why a search finds nothing, which the command line and the MCP tools read.

use serde::{Deserialize, Serialize};

use crate::{Timestamp, rfc3339};

/// The response of `/api/v1/search/explanation`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    /// The reasons, the most useful first. There are none if the search has a match.
    pub reasons: Vec<Reason>,
    /// Whether the server has checked all possible reasons.
    pub is_complete: bool,
}

/// Why a search finds nothing, or what would find something.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reason {
    /// What the reason is about.
    pub kind: ReasonKind,
    /// The reason, as a sentence.
    pub message: String,
    /// A search that finds lines in the same range.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub search: Option<String>,
    /// The time of the nearest line outside the range, in the format of RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<String>,
}

/// What a [`Reason`] is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReasonKind {
    /// The caller sees no line at any time.
    NoLogs,
    /// The range has no lines at all.
    EmptyRange,
    /// The search has matches before or after the range.
    OutsideRange,
    /// A term or a stage leaves no lines.
    Term,
    /// Another spelling of the search finds lines.
    Spelling,
}

impl Reason {
    /// Returns a reason without a search or a time.
    pub fn new(kind: ReasonKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), search: None, time: None }
    }

    /// Adds the time of the nearest line.
    #[must_use]
    pub fn at(self, time: Timestamp) -> Self {
        Self { time: Some(rfc3339::format(time)), ..self }
    }
}
