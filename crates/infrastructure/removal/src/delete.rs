//! Compiled delete requests, and the checks of which entries they apply to.
//!
//! A request has the generation that added it. A block records its delete generation, so that no request is
//! applied twice.

use std::sync::Arc;

use skald_model::removal::DeleteRule;
use skald_model::{LabelsRef, Result, TimeRange, Timestamp};

use crate::query_cache::{CompiledQuery, CompiledQueryCache};
use crate::source::EntrySource;

/// A delete request with its query compiled.
#[derive(Clone, Debug)]
pub struct CompiledDelete {
    pub(crate) rule: DeleteRule,
    pub(crate) compiled: Arc<CompiledQuery>,
    /// The request failed to compile or exceeded a limit, and matches no entry.
    pub(crate) is_quarantined: bool,
}

impl CompiledDelete {
    /// Compiles a request.
    ///
    /// # Errors
    /// Returns `Kind::InvalidArgument`, with Loki's message, if the query is not a valid log query.
    pub fn compile(rule: DeleteRule) -> Result<Self> {
        CompiledQueryCache::default().compile(rule)
    }

    /// Creates a placeholder that keeps the request's position in its list but matches no entry.
    pub(crate) fn quarantined(rule: DeleteRule) -> Self {
        Self { rule, compiled: Arc::new(CompiledQuery::match_nothing()), is_quarantined: true }
    }

    /// Returns the uncompiled request, as it is sent between processes.
    pub fn rule(&self) -> &DeleteRule {
        &self.rule
    }

    /// Returns whether the request's selector matches `labels`.
    pub fn matches_stream(&self, labels: LabelsRef<'_>) -> bool {
        self.compiled.query.selector.matches(labels)
    }

    /// Returns whether the query has no line filter or pipeline, and so matches every entry of its streams
    /// and time range.
    pub(crate) fn is_selector_only(&self) -> bool {
        self.compiled.query.predicate.is_trivial() && self.compiled.query.pipeline.is_none()
    }

    /// Returns whether a block's indexes may locate the matching entries.
    pub(crate) fn is_searchable(&self) -> bool {
        !self.compiled.keys.is_empty() || !self.compiled.query.required_values.is_empty()
    }

    pub(crate) fn overlaps(&self, range: TimeRange) -> bool {
        self.rule.range.start < range.end && range.start < self.rule.range.end
    }

    /// Returns whether the request may remove any entry of `source` in `min..=max`.
    #[inline]
    pub(crate) fn may_affect(&self, source: &EntrySource, min: Timestamp, max: Timestamp) -> bool {
        self.applies_to(source) && self.rule.range.overlaps(min, max)
    }

    /// Returns whether `source` may contain entries that were received before the request and not yet
    /// filtered by it.
    pub(crate) fn applies_to(&self, source: &EntrySource) -> bool {
        if self.is_quarantined {
            return false;
        }
        match *source {
            EntrySource::Block { delete_generation, min_received } => {
                self.rule.generation > delete_generation && min_received <= self.rule.accepted
            }
            EntrySource::Memory { min_received, .. } => min_received <= self.rule.accepted,
        }
    }

    /// Returns whether `source` may contain entries received after the request, so that each row's receive
    /// time must be checked.
    pub(crate) fn needs_receive_time(&self, source: &EntrySource) -> bool {
        matches!(*source, EntrySource::Memory { max_received, .. } if max_received > self.rule.accepted)
    }
}
