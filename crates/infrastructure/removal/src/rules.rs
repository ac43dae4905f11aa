//! A tenant's compiled retention rules and delete requests, and their [`Verdict`] for each stream.
//!
//! A *verdict* says whether to keep all of a stream's entries, to drop them all, or to check each row.
//! Retention is expressed as a *cutoff*, the time before which entries have expired. The cutoff `NEVER` expires
//! nothing.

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

skald_config::with_defaults! {
    /// A tenant's retention rules and delete requests at one point in time. The default removes nothing. Cheap to
    /// clone.
    #[derive(Clone, Debug)]
    pub struct RemovalRules {
        /// The generation that `deletes` is from.
        pub(crate) generation: u64 = 0,
        pub(crate) deletes: Arc<[Arc<CompiledDelete>]> = Arc::default(),
        /// Per-stream retention: entries before the cutoff have expired. The first matching selector wins.
        pub(crate) cutoffs: Arc<[(Selector, Timestamp)]> = Arc::default(),
        /// The cutoff for streams that match no selector in `cutoffs`.
        pub(crate) default_cutoff: Timestamp = NEVER,
        /// Blocks with `max_ts` at or before this time are dropped to satisfy `retention_bytes`.
        pub(crate) size_cutoff: Timestamp = NEVER,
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
        let cutoffs = retention.rules().iter().map(|rule| (rule.selector.clone(), cutoff(now, rule.period)));
        Self {
            generation,
            deletes,
            cutoffs: cutoffs.collect(),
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
        let cutoffs = cutoffs.iter().map(|rule| Ok((retention_selector(rule)?, rule.cutoff)));
        Ok(Self {
            generation: *generation,
            deletes: deletes.collect::<Result<_>>()?,
            cutoffs: cutoffs.collect::<Result<_>>()?,
            default_cutoff: *cutoff,
            size_cutoff: NEVER,
        })
    }

    /// Returns the uncompiled form for sending to another process. It omits the size limit, and also
    /// quarantined requests. Returns `None` if there are no delete requests and no cutoffs.
    pub fn to_spec(&self) -> Option<Arc<RemovalSpec>> {
        if self.deletes.is_empty() && self.latest_cutoff() == NEVER {
            return None;
        }

        let cutoffs = self
            .cutoffs
            .iter()
            .map(|(selector, cutoff)| CutoffRule { selector: selector.to_string().into(), cutoff: *cutoff });
        Some(Arc::new(RemovalSpec {
            generation: self.generation,
            deletes: self.deletes.iter().filter(|d| !d.is_quarantined).map(|d| d.rule.clone()).collect(),
            cutoffs: cutoffs.collect(),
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
        let mut rules = self.clone();
        if !self.deletes.iter().all(|delete| delete.overlaps(range)) {
            rules.deletes = self.deletes.iter().filter(|delete| delete.overlaps(range)).cloned().collect();
        }
        if self.latest_cutoff() <= range.start {
            rules.cutoffs = Arc::default();
            rules.default_cutoff = NEVER;
        }
        if self.size_cutoff < range.start {
            rules.size_cutoff = NEVER;
        }
        rules
    }

    /// Also removes the entries of all streams before `cutoff`.
    #[must_use]
    pub fn with_min_cutoff(self, cutoff: Timestamp) -> Self {
        let cutoffs =
            self.cutoffs.iter().map(|(selector, own)| (selector.clone(), cutoff.max(*own))).collect();
        Self { cutoffs, default_cutoff: self.default_cutoff.max(cutoff), ..self }
    }

    /// Returns whether the rules may remove any entry of `source` in `min..=max`.
    pub fn may_affect(&self, source: &EntrySource, min: Timestamp, max: Timestamp) -> bool {
        self.latest_cutoff() > min || self.deletes.iter().any(|delete| delete.may_affect(source, min, max))
    }

    /// Returns the position and the query of the delete requests that apply to the entries of `source` in
    /// `min..=max`, and whose matches an index may locate. Only requests for which `is_relevant` returns `true` are
    /// included, up to a limit of 64.
    pub fn searchable_deletes(
        &self,
        source: EntrySource,
        min: Timestamp,
        max: Timestamp,
        is_relevant: impl Fn(usize, &LogQuery) -> bool,
    ) -> Vec<(usize, &LogQuery)> {
        self.deletes
            .iter()
            .enumerate()
            .filter(|(_, delete)| delete.is_searchable() && delete.may_affect(&source, min, max))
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
        for delete in self.deletes.iter().filter(|delete| delete.may_affect(source, min, max)) {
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
            if !delete.may_affect(source, min, max) || !delete.matches_stream(labels) {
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

fn retention_selector(rule: &CutoffRule) -> Result<Selector> {
    parse_selector(&rule.selector)
        .map(Selector::with_events)
        .map_err(|e| Error::invalid(format!("invalid retention selector {}: {e}", rule.selector)))
}

#[cfg(test)]
mod tests;
