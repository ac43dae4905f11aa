//! Scans one group, to find the cost of its patterns and the rules that would reduce it.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use skald_model::retention::Retention;
use skald_model::time::TimestampExt;
use skald_model::{Cancellation, Error, Labels, Result, Selector, TimeRange};
use skald_patterns::Mined;
use skald_rpc::memory::RequestMemory;

use super::breakdown::Breakdown;
use super::savings::{Advisor, RetentionChange};
use super::selectors;
use super::{Detail, Group, PatternCost, Request, Saving, Size, volumes};
use crate::{Analyzer, Selection, Summaries, patterns};

/// The result of [`run`].
pub(super) struct Scanned {
    pub(super) detail: Detail,
    pub(super) warnings: Vec<String>,
}

/// A group with the summaries of its lines.
struct Scan {
    request: Request,
    group: Group,
    selector: Selector,
    summaries: Summaries,
    retention: Option<RetentionChange>,
}

/// Breaks `group` down by pattern.
pub(super) async fn run(analyzer: &Analyzer, request: Request, group: Group) -> Result<Scanned> {
    let selector = selectors::narrow(&request.selector, &request.by, &group.value);
    let selection = Selection { query: group.query.clone(), range: request.range };
    let summaries = patterns::summarize_with_sample(analyzer, &selection).await?;
    let scan = analyzer.compute(move |_| Scan::new(request, group, selector, summaries)).await?;

    let expired_bytes = scan.expired_bytes(analyzer).await?;

    let memory = analyzer.memory.clone();
    analyzer.compute(move |cancellation| scan.finish(expired_bytes, &memory, cancellation)).await
}

impl Scan {
    fn new(request: Request, group: Group, selector: Selector, summaries: Summaries) -> Result<Self> {
        let streams: BTreeSet<Labels> =
            summaries.groups.iter().flat_map(|(_, summary)| summary.sample.streams().into_keys()).collect();

        let current =
            Retention::from_limits(&request.limits).map_err(|error| Error::internal(error.to_string()))?;
        let retention = RetentionChange::new(&current, &streams);
        Ok(Self { request, group, selector, summaries, retention })
    }

    /// Returns the stored bytes of the time range that are older than the suggested retention period.
    async fn expired_bytes(&self, analyzer: &Analyzer) -> Result<u64> {
        let Some(change) = self.retention else { return Ok(0) };
        let range = self.request.range;
        let cutoff = self.request.now.minus(change.period);
        if range.start >= cutoff {
            return Ok(0);
        }

        let expired = TimeRange::new(range.start, range.end.min(cutoff));
        let volumes = volumes(analyzer, &self.request, &self.selector, expired).await?;
        Ok(Size::sum(&volumes.groups).stored_bytes)
    }

    fn finish(
        self,
        expired_bytes: u64,
        memory: &RequestMemory,
        cancellation: &Cancellation,
    ) -> Result<Scanned> {
        let mined = patterns::mine_groups(&self.summaries.groups, cancellation)?;
        let breakdown = Breakdown::new(&mined, &self.summaries.groups, self.group.size, cancellation)?;
        let selector = selectors::without_internal_labels(&self.selector);
        let advisor = Advisor { breakdown: &breakdown, selector, limits: &self.request.limits };

        let rows = self.pattern_costs(&mined, &breakdown, &advisor, memory, cancellation)?;
        let warnings = self.warnings(&breakdown);
        let mut savings = advisor.for_group();
        savings.extend(self.retention_saving(expired_bytes));

        let detail =
            Detail { group: self.group, total_patterns: mined.patterns.len(), patterns: rows, savings };
        Ok(Scanned { detail, warnings })
    }

    /// Returns the patterns with the most stored bytes.
    fn pattern_costs(
        &self,
        mined: &Mined,
        breakdown: &Breakdown<'_>,
        advisor: &Advisor<'_>,
        memory: &RequestMemory,
        cancellation: &Cancellation,
    ) -> Result<Vec<PatternCost>> {
        let mut sizes: Vec<_> = breakdown.pattern_sizes().into_iter().enumerate().collect();
        sizes.sort_by_key(|(_, size)| Reverse(size.stored_bytes));
        sizes.truncate(self.request.patterns);

        let mut rows = Vec::new();
        for (index, size) in sizes {
            cancellation.check()?;
            let pattern = &mined.patterns[index];
            let row = PatternCost {
                pattern: pattern.pattern.to_string(),
                query: format!("{} {}", self.group.query, patterns::filter(pattern)),
                level: patterns::main_level(pattern, &self.summaries.groups).to_owned(),
                size,
                savings: advisor.for_pattern(index, pattern),
            };

            let snippet_bytes: usize = row.savings.iter().map(|saving| saving.snippet.capacity()).sum();
            memory.charge(row.query.capacity() + snippet_bytes)?;
            rows.push(row);
        }
        Ok(rows)
    }

    fn retention_saving(&self, expired_bytes: u64) -> Option<Saving> {
        let change = self.retention?;
        let first = self.summaries.groups.iter().map(|(_, summary)| summary.extent.first).min()?;

        let span = self.request.range.end.min(self.request.now).since(first);
        let bytes_per_nanosecond = self.group.size.stored_bytes as f64 / span.as_nanos().max(1) as f64;
        Some(change.saving(&self.selector, &self.request.limits, bytes_per_nanosecond, expired_bytes))
    }

    fn warnings(&self, breakdown: &Breakdown<'_>) -> Vec<String> {
        let mut warnings = patterns::warnings(&self.summaries);
        warnings.extend(breakdown.warning());

        if selectors::without_internal_labels(&self.selector).matchers.len() < self.selector.matchers.len() {
            warnings.push(
                "rules cannot select labels that start with __, so they may match more streams".to_owned(),
            );
        }
        warnings
    }
}
