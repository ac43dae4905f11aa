//! Settings of the rules that mask, drop and sample entries.

use serde::{Deserialize, Serialize};

/// An *ingestion rule* changes or discards the entries that its query selects, before they are stored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IngestionRule {
    /// Names the rule's counters.
    pub name: String,
    /// A LogQL stream selector, with optional filters and parsers.
    pub query: String,
    /// What happens to the selected entries.
    pub action: RuleAction,
    /// For [`RuleAction::Mask`], the text to mask: the capture groups, or else the whole match.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub regex: Option<String>,
    /// For [`RuleAction::Sample`], the fraction of entries to keep, from 0 to 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate: Option<f64>,
}

/// What an [`IngestionRule`] does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RuleAction {
    /// Replaces parts of the line and of the structured metadata.
    Mask,
    /// Discards all entries.
    Drop,
    /// Discards all but a fraction of the entries.
    Sample,
}

impl RuleAction {
    /// Returns the name of the action in a configuration.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Mask => "mask",
            Self::Drop => "drop",
            Self::Sample => "sample",
        }
    }
}
