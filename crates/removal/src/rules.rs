//! A tenant's compiled retention rules and delete requests, and their [`Verdict`] for each stream.
//!
//! A verdict says whether to keep all of a stream's entries, to drop them all, or to check each row.
//! Retention is expressed as a *cutoff*, the time before which entries have expired. The cutoff `NEVER`
//! expires nothing.

use std::hash::{Hash as _, Hasher};
use std::sync::Arc;

use skald_logql::LogQuery;
use skald_model::label_text::parse_selector;
use skald_model::removal::{CutoffRule, NEVER, RemovalSpec};
use skald_model::retention::{Retention, cutoff};
use skald_model::{Error, LabelsRef, Result, Selector, TimeRange, Timestamp, Verdict};
use smallvec::SmallVec;

use crate::delete::CompiledDelete;
use crate::query_cache::CompiledQueryCache;
use crate::ranges::{Ranges, subtract};
use crate::rows::RowRules;
use crate::source::EntrySource;

/// Bounds the index lookups that pending delete requests add to a query.
const MAX_SEARCHED_DELETES: usize = 64;

/// A tenant's retention rules and delete requests at one point in time. The default removes nothing. Cheap to
/// clone.
#[derive(Clone, Debug)]
pub struct RemovalRules {
    /// The version of the tenant's list of delete requests (its *delete list*) that `deletes` is from.
    pub(crate) generation: u64,
    pub(crate) deletes: Arc<[Arc<CompiledDelete>]>,
    /// Per-stream retention: entries before the cutoff have expired. The first matching selector wins.
    pub(crate) cutoffs: Arc<[(Selector, Timestamp)]>,
    /// The cutoff for streams that match no selector in `cutoffs`.
    pub(crate) default_cutoff: Timestamp,
    /// Blocks with `max_ts` at or before this time are dropped to satisfy `retention_bytes`.
    pub(crate) size_cutoff: Timestamp,
}

impl Default for RemovalRules {
    fn default() -> Self {
        let (deletes, cutoffs) = Default::default();
        Self { generation: 0, deletes, cutoffs, default_cutoff: NEVER, size_cutoff: NEVER }
    }
}

impl RemovalRules {
    /// Combines the delete requests of one generation with `retention` evaluated at `now`.
    pub fn new(
        generation: u64,
        deletes: Arc<[Arc<CompiledDelete>]>,
        retention: &Retention,
        now: Timestamp,
    ) -> Self {
        let rule = |r: &skald_model::retention::RetentionRule| (r.selector.clone(), cutoff(now, r.period));
        Self {
            generation,
            deletes,
            cutoffs: retention.rules().iter().map(rule).collect(),
            default_cutoff: cutoff(now, retention.period()),
            size_cutoff: NEVER,
        }
    }

    /// Compiles rules received from another process.
    ///
    /// # Errors
    /// Fails if a query or selector in `spec` is invalid.
    pub fn compile(spec: &RemovalSpec) -> Result<Self> {
        Self::compile_with(spec, &CompiledQueryCache::default())
    }

    /// Like [`RemovalRules::compile`], but reuses the compiled queries in `queries`.
    pub(crate) fn compile_with(spec: &RemovalSpec, queries: &CompiledQueryCache) -> Result<Self> {
        let RemovalSpec { generation, deletes, cutoffs, cutoff } = spec;
        let deletes = deletes.iter().map(|rule| queries.compile(rule.clone()).map(Arc::new));
        let rule = |r: &CutoffRule| match parse_selector(&r.selector) {
            Ok(selector) => Ok((selector, r.cutoff)),
            Err(e) => Err(Error::invalid(format!("invalid retention selector {}: {e}", r.selector))),
        };
        Ok(Self {
            generation: *generation,
            deletes: deletes.collect::<Result<_>>()?,
            cutoffs: cutoffs.iter().map(rule).collect::<Result<_>>()?,
            default_cutoff: *cutoff,
            size_cutoff: NEVER,
        })
    }

    /// Returns the uncompiled form for sending to another process. It omits the size limit, and also
    /// *quarantined* requests, which failed to compile or exceeded a limit and match no entry. Returns `None`
    /// if there are no delete requests and no cutoffs.
    pub fn to_spec(&self) -> Option<Arc<RemovalSpec>> {
        if self.deletes.is_empty() && self.latest_cutoff() == NEVER {
            return None;
        }
        let rule = |(selector, cutoff): &(Selector, Timestamp)| CutoffRule {
            selector: selector.to_string().into(),
            cutoff: *cutoff,
        };
        Some(Arc::new(RemovalSpec {
            generation: self.generation,
            deletes: self.deletes.iter().filter(|d| !d.is_quarantined).map(|d| d.rule.clone()).collect(),
            cutoffs: self.cutoffs.iter().map(rule).collect(),
            cutoff: self.default_cutoff,
        }))
    }

    /// Returns the generation of the tenant's delete list.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns whether the rules remove nothing.
    pub fn is_empty(&self) -> bool {
        self.deletes.is_empty() && self.latest_cutoff() == NEVER && self.size_cutoff == NEVER
    }

    /// Returns only the rules that can affect entries in `range`.
    #[must_use]
    pub fn within(&self, range: TimeRange) -> Self {
        let is_relevant = |d: &&Arc<CompiledDelete>| ranges_overlap(&d.rule.range, &range);
        let deletes = if self.deletes.iter().all(|d| is_relevant(&d)) {
            self.deletes.clone()
        } else {
            self.deletes.iter().filter(is_relevant).cloned().collect()
        };
        let (cutoffs, cutoff) = if self.latest_cutoff() > range.start {
            (self.cutoffs.clone(), self.default_cutoff)
        } else {
            (Arc::default(), NEVER)
        };
        let size_cutoff = if self.size_cutoff >= range.start { self.size_cutoff } else { NEVER };
        Self { generation: self.generation, deletes, cutoffs, default_cutoff: cutoff, size_cutoff }
    }

    /// Also removes the entries of all streams before `cutoff`.
    #[must_use]
    pub fn with_min_cutoff(self, cutoff: Timestamp) -> Self {
        let raise = |(selector, own): &(Selector, Timestamp)| (selector.clone(), cutoff.max(*own));
        let cutoffs = self.cutoffs.iter().map(raise).collect();
        Self { cutoffs, default_cutoff: self.default_cutoff.max(cutoff), ..self }
    }

    /// Returns whether the rules may remove any entry of `source` in `min..=max`.
    pub fn may_affect(&self, source: &EntrySource, min: Timestamp, max: Timestamp) -> bool {
        self.latest_cutoff() > min
            || self.deletes.iter().any(|d| d.applies_to(source) && d.rule.range.overlaps(min, max))
    }

    /// Returns the position and the query of the delete requests that apply to the entries of `source` in
    /// `min..=max`, and whose matches an index may locate. Returns the first 64 of them that are `is_relevant`.
    pub fn searchable_deletes(
        &self,
        source: EntrySource,
        min: Timestamp,
        max: Timestamp,
        is_relevant: impl Fn(usize, &LogQuery) -> bool,
    ) -> Vec<(usize, &LogQuery)> {
        let searchable = self.deletes.iter().enumerate().filter(move |(_, delete)| {
            let has_keys =
                !delete.compiled.keys.is_empty() || !delete.compiled.query.required_values.is_empty();
            has_keys && delete.applies_to(&source) && delete.rule.range.overlaps(min, max)
        });
        searchable
            .map(|(position, delete)| (position, &delete.compiled.query))
            .filter(|(position, query)| is_relevant(*position, query))
            .take(MAX_SEARCHED_DELETES)
            .collect()
    }

    /// Hashes the rules that affect the entries of `source` in `min..=max`, for use in cache keys. Rules that
    /// differ only for other entries hash equally.
    pub fn hash_relevant(
        &self,
        source: &EntrySource,
        min: Timestamp,
        max: Timestamp,
        state: &mut impl Hasher,
    ) {
        let is_relevant = |d: &&Arc<CompiledDelete>| d.applies_to(source) && d.rule.range.overlaps(min, max);
        for delete in self.deletes.iter().filter(is_relevant) {
            delete.rule.hash(state);
        }
        if self.latest_cutoff() > min {
            // All cutoffs before the range have the same effect on it, as do all cutoffs after it. Clamping
            // them keeps the hash stable while time advances.
            let end = max.saturating_add(1);
            for (selector, cutoff) in &*self.cutoffs {
                (selector, (*cutoff).clamp(min, end)).hash(state);
            }
            self.default_cutoff.clamp(min, end).hash(state);
        }
    }

    /// Returns the maximum retention cutoff over all streams.
    pub(crate) fn latest_cutoff(&self) -> Timestamp {
        self.cutoffs.iter().map(|(_, cutoff)| *cutoff).fold(self.default_cutoff, Timestamp::max)
    }

    /// Returns the time before which the entries of the stream with `labels` have expired.
    pub fn cutoff_for(&self, labels: LabelsRef<'_>) -> Timestamp {
        let rule = self.cutoffs.iter().find(|(selector, _)| selector.matches(labels));
        rule.map_or(self.default_cutoff, |(_, cutoff)| *cutoff)
    }

    /// Returns the verdict for the entries in `min..=max` that `source` holds for the stream with `labels`.
    pub fn stream_verdict(
        &self,
        source: &EntrySource,
        labels: LabelsRef<'_>,
        min: Timestamp,
        max: Timestamp,
    ) -> Verdict<RowRules> {
        let cutoff = self.cutoff_for(labels);
        let mut removed = Ranges::new();
        if cutoff > min {
            removed.push(TimeRange::new(NEVER, cutoff));
        }
        let mut delete_indexes = SmallVec::new();
        for (index, delete) in self.deletes.iter().enumerate() {
            let is_relevant = delete.applies_to(source)
                && delete.rule.range.overlaps(min, max)
                && delete.matches_stream(labels);
            if !is_relevant {
                continue;
            }
            // A request without filters removes its whole time range, so no row needs to be evaluated. The
            // exception is a source that also holds entries received after the request, which must be kept.
            if delete.is_selector_only() && !delete.needs_receive_time(source) {
                removed.push(delete.rule.range);
            } else {
                delete_indexes.push(index as u32);
            }
        }
        if removed.is_empty() && delete_indexes.is_empty() {
            return Verdict::Keep;
        }
        let kept_ranges = subtract(min, max, removed);
        if kept_ranges.is_empty() {
            Verdict::Drop
        } else {
            Verdict::Check(RowRules { kept_ranges, delete_indexes })
        }
    }
}

fn ranges_overlap(a: &TimeRange, b: &TimeRange) -> bool {
    a.start < b.end && b.start < a.end
}

#[cfg(test)]
mod tests;
