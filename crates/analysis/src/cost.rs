//! Where the stored bytes come from, and what would save them.
//!
//! The ranking of groups comes from block metadata. One group is then scanned, to divide its stored bytes among
//! its patterns and to check each suggested rule against its lines.

mod breakdown;
mod savings;
mod selectors;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use serde::Serialize;
use skald_model::retention::Retention;
use skald_model::{
    Cancellation, Error, GroupVolume, Labels, Limits, Result, Selector, SummarySpec, TimeRange, Timestamp,
};
use skald_rpc::frontend::StoredVolumes;
use skald_rpc::memory::RequestMemory;

use self::breakdown::Breakdown;
pub use self::savings::{Action, Saving};
use self::savings::{Advisor, RetentionChange};
use crate::{Analyzer, Selection, patterns};

/// The label that the distributor derives from other labels, unless the client sends it.
pub const SERVICE_NAME: &str = "service_name";

/// The parameters of a cost report.
#[derive(Clone, Debug)]
pub struct Request {
    /// The streams to count.
    pub selector: Selector,
    /// The time range of the entries.
    pub range: TimeRange,
    /// The stream label to group by.
    pub by: String,
    /// The maximum number of groups to return.
    pub limit: usize,
    /// The `value` or `query` of the group to break down. If empty, the largest group.
    pub group: String,
    /// The maximum number of patterns to return. With 0, no group is broken down.
    pub patterns: usize,
    /// The tenant's limits, which determine `service_name` and the current retention.
    pub limits: Arc<Limits>,
    /// The current time.
    pub now: Timestamp,
}

/// The response of `/api/v1/cost`.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The label that defines the groups.
    pub by: String,
    /// The total of all groups, including those beyond the limit.
    #[serde(flatten)]
    pub size: Size,
    /// The number of groups, including those beyond the limit.
    pub total_groups: usize,
    /// The groups, most stored bytes first.
    pub groups: Vec<Group>,
    /// The breakdown of one group.
    pub detail: Option<Detail>,
    /// Reasons why the result is incomplete or approximate.
    pub warnings: Vec<String>,
}

/// The size of a set of entries.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Size {
    /// The number of entries.
    pub lines: u64,
    /// The length of their lines and structured metadata.
    pub raw_bytes: u64,
    /// Their share of the size of the blocks.
    pub stored_bytes: u64,
    /// The part of `stored_bytes` that is estimated from a sample.
    pub estimated_bytes: u64,
}

/// The streams that have one value of the label.
#[derive(Clone, Debug, Serialize)]
pub struct Group {
    /// The label value. Empty for the streams without the label.
    pub value: String,
    /// The stream selector of the group.
    pub query: String,
    /// The size of the group.
    #[serde(flatten)]
    pub size: Size,
}

/// A group with its patterns.
#[derive(Debug, Serialize)]
pub struct Detail {
    /// The group.
    #[serde(flatten)]
    pub group: Group,
    /// The number of patterns, including those beyond the limit.
    pub total_patterns: usize,
    /// The patterns, most stored bytes first.
    pub patterns: Vec<PatternCost>,
    /// Rules for the group as a whole.
    pub savings: Vec<Saving>,
}

/// A pattern and its cost.
#[derive(Debug, Serialize)]
pub struct PatternCost {
    /// The pattern, as the argument of LogQL's `pattern()` line filter.
    pub pattern: String,
    /// The LogQL query that returns exactly the counted lines.
    pub query: String,
    /// The most frequent level of the lines, or `unknown`.
    pub level: String,
    /// The size of the lines.
    #[serde(flatten)]
    pub size: Size,
    /// Rules for these lines.
    pub savings: Vec<Saving>,
}

/// Ranks the groups by stored bytes, and breaks one down. If the breakdown fails, for example because its scan
/// exceeds a limit, the report has the ranking and a warning.
///
/// # Errors
/// Fails if the time range exceeds a limit, or if the data is unavailable.
pub async fn report(analyzer: &Analyzer, request: Request) -> Result<Report> {
    let StoredVolumes { groups, warnings } =
        volumes(analyzer, &request, &request.selector, request.range).await?;
    let ranked = request.clone();
    let memory = analyzer.memory.clone();
    let (mut report, chosen) =
        analyzer.compute(move |cancellation| rank(groups, &ranked, &memory, cancellation)).await?;
    report.warnings.extend(warnings);
    match chosen {
        _ if request.patterns == 0 => {}
        Some(group) => match detail(analyzer, request, group).await {
            Ok((detail, warnings)) => {
                report.detail = Some(detail);
                report.warnings.extend(warnings);
            }
            Err(error) => report.warnings.push(format!("failed to find patterns: {error}")),
        },
        None if request.group.is_empty() => {}
        None => {
            report.warnings.push(format!("the group {:?} has no entries in the time range", request.group))
        }
    }
    Ok(report)
}

async fn volumes(
    analyzer: &Analyzer,
    request: &Request,
    selector: &Selector,
    range: TimeRange,
) -> Result<StoredVolumes> {
    let streams = analyzer.metadata_request(range, vec![selector.to_string()]);
    analyzer.frontend.stored_volumes(streams, &request.by).await
}

/// Returns the report without its detail, and the group to break down.
fn rank(
    mut volumes: Vec<GroupVolume>,
    request: &Request,
    memory: &RequestMemory,
    cancellation: &Cancellation,
) -> Result<(Report, Option<Group>)> {
    let size = |volume: &GroupVolume| Size::sum(std::slice::from_ref(volume));
    volumes.sort_by_key(|volume| Reverse(size(volume).stored_bytes));

    let mut groups = Vec::new();
    let mut chosen = None;
    for volume in &volumes {
        cancellation.check()?;
        let value = volume.labels.get(&request.by).unwrap_or_default().to_owned();
        let query = selectors::narrow(&request.selector, &request.by, &value)?.to_string();
        let group = Group { value, query, size: size(volume) };

        if chosen.is_none() && ["", &group.value, &group.query].contains(&request.group.as_str()) {
            chosen = Some(group.clone());
        }
        if groups.len() < request.limit {
            memory.charge(group.value.len() + group.query.capacity())?;
            groups.push(group);
        } else if chosen.is_some() {
            break;
        }
    }

    let mut warnings = Vec::new();
    if matches!(&volumes[..], [only] if only.labels.get(&request.by).is_none()) {
        warnings.push(format!("no stream in the time range has the label {:?}", request.by));
    }
    let report = Report {
        by: request.by.clone(),
        size: Size::sum(&volumes),
        total_groups: volumes.len(),
        groups,
        detail: None,
        warnings,
    };
    Ok((report, chosen))
}

/// Scans `group`. Also returns warnings.
async fn detail(analyzer: &Analyzer, request: Request, group: Group) -> Result<(Detail, Vec<String>)> {
    let range = request.range;
    let selector = selectors::narrow(&request.selector, &request.by, &group.value)?;
    let spec =
        SummarySpec { group_by: vec![patterns::LEVEL.to_owned()], shapes: true, step: 0, sample: true };
    let summaries = analyzer.summarize(&Selection { query: group.query.clone(), range }, spec).await?;

    let inspected = selector.clone();
    let limits = request.limits.clone();
    let inspect = move |_: &Cancellation| {
        let streams: BTreeSet<Labels> =
            summaries.groups.iter().flat_map(|(_, summary)| summary.sample.streams().into_keys()).collect();
        let candidates = selectors::for_collector(&inspected, &streams, &limits)?;
        let retention =
            Retention::from_limits(&limits).map_err(|error| Error::internal(error.to_string()))?;
        Ok((summaries, candidates, RetentionChange::new(&retention, &streams), streams))
    };
    let (summaries, candidates, retention, streams) = analyzer.compute(inspect).await?;
    let overlapping: Vec<_> = candidates.iter().filter_map(selectors::Candidate::overlap_query).collect();
    let mut others = Vec::new();
    if !overlapping.is_empty() {
        others = analyzer.frontend.series(analyzer.metadata_request(range, overlapping)).await?;
    }
    let cutoff = retention.map_or(Timestamp::MIN, |change| request.now.saturating_sub(change.period));
    let mut expired = Size::default();
    if range.start < cutoff {
        let old = TimeRange::new(range.start, range.end.min(cutoff));
        expired = Size::sum(&volumes(analyzer, &request, &selector, old).await?.groups);
    }

    let memory = analyzer.memory.clone();
    let build = move |cancellation: &Cancellation| {
        let mined = patterns::mine_groups(&summaries.groups, cancellation)?;
        let breakdown = Breakdown::new(&mined, &summaries.groups, group.size, cancellation)?;
        let others = || others.iter().map(|stream| &stream.labels);
        let selectors = candidates.into_iter().map(|candidate| candidate.finish(others(), &request.limits));
        let selectors = selectors.collect::<Result<Option<_>>>()?;
        let advisor = selectors.map(|selectors| Advisor { breakdown: &breakdown, selectors });

        let mut sizes: Vec<_> = breakdown.pattern_sizes().into_iter().enumerate().collect();
        sizes.sort_by_key(|(_, size)| Reverse(size.stored_bytes));
        let to_row = |(index, size): (usize, Size)| {
            cancellation.check()?;
            let pattern = &mined.patterns[index];
            let row = PatternCost {
                pattern: pattern.pattern.to_string(),
                query: format!("{} {}", group.query, patterns::filter(pattern)),
                level: patterns::main_level(pattern, &summaries.groups).to_owned(),
                size,
                savings: advisor.iter().flat_map(|advisor| advisor.for_pattern(index, pattern)).collect(),
            };
            let snippet_bytes: usize = row.savings.iter().map(|saving| saving.snippet.capacity()).sum();
            memory.charge(row.query.capacity() + snippet_bytes)?;
            Ok(row)
        };
        let rows = sizes.into_iter().take(request.patterns).map(to_row).collect::<Result<_>>()?;

        let mut savings: Vec<_> =
            advisor.iter().flat_map(|advisor| advisor.for_group(&streams, &request.limits)).collect();
        let first = summaries.groups.iter().map(|(_, summary)| summary.extent.first).min();
        if let Some((change, first)) = retention.zip(first) {
            let span = range.end.min(request.now).saturating_sub(first);
            let bytes_per_nanosecond = group.size.stored_bytes as f64 / span.max(1) as f64;
            savings.push(change.saving(
                &selector,
                &request.limits,
                bytes_per_nanosecond,
                expired.stored_bytes,
            ));
        }
        let mut warnings = patterns::warnings(&summaries);
        warnings.extend(breakdown.warning());
        if advisor.is_none() {
            warnings
                .push("no collector stages are suggested: they would also match other services".to_owned());
        }
        if selectors::without_internal_labels(&selector).matchers.len() < selector.matchers.len() {
            warnings.push(
                "rules cannot select labels that start with __, so they may match more streams".to_owned(),
            );
        }
        Ok((Detail { group, total_patterns: mined.patterns.len(), patterns: rows, savings }, warnings))
    };
    analyzer.compute(build).await
}

impl Size {
    fn sum(volumes: &[GroupVolume]) -> Self {
        let mut size = Self::default();
        for step in volumes.iter().flat_map(|volume| &volume.steps) {
            size.lines += step.entries;
            size.raw_bytes += step.bytes;
            size.stored_bytes += step.stored_bytes;
            size.estimated_bytes += step.estimated_bytes;
        }
        size
    }
}
