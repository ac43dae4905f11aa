//! Reports which logs take up storage, and suggests rules that would reduce it.
//!
//! A *group* is the streams that share one value of a chosen label, such as `service_name="api"`.
//! The ranking of groups comes from block metadata. One group is then scanned, to divide its stored bytes among
//! its patterns and to check each suggested rule against its lines.

mod breakdown;
mod savings;
mod scan;
mod selectors;

use std::cmp::Reverse;
use std::sync::Arc;

use serde::Serialize;
use skald_model::{Cancellation, GroupVolume, Limits, Result, Selector, TimeRange, Timestamp};
use skald_rpc::frontend::StoredVolumes;
use skald_rpc::memory::RequestMemory;

pub use self::savings::{Action, Saving};
use self::scan::Scanned;
use crate::Analyzer;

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

    let owned_request = request.clone();
    let memory = analyzer.memory.clone();
    let Ranking { mut report, chosen } =
        analyzer.compute(move |cancellation| rank(groups, &owned_request, &memory, cancellation)).await?;
    report.warnings.extend(warnings);
    if request.patterns == 0 {
        return Ok(report);
    }

    match chosen {
        Some(group) => match scan::run(analyzer, request, group).await {
            Ok(Scanned { detail, mut warnings }) => {
                report.detail = Some(detail);
                warnings.retain(|warning| !report.warnings.contains(warning));
                report.warnings.extend(warnings);
            }
            Err(error) => report.warnings.push(format!("failed to find patterns: {error}")),
        },
        None if request.group.is_empty() => {}
        None => {
            report.warnings.push(format!("the group {:?} has no entries in the time range", request.group));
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

struct Ranking {
    /// The report without its detail.
    report: Report,
    /// The group to break down.
    chosen: Option<Group>,
}

fn rank(
    mut volumes: Vec<GroupVolume>,
    request: &Request,
    memory: &RequestMemory,
    cancellation: &Cancellation,
) -> Result<Ranking> {
    volumes.sort_by_key(|volume| Reverse(Size::sum([volume]).stored_bytes));

    let mut groups = Vec::new();
    let mut chosen = None;
    for volume in &volumes {
        cancellation.check()?;
        let value = volume.labels.get(&request.by).unwrap_or_default().to_owned();
        let query = selectors::narrow(&request.selector, &request.by, &value).to_string();
        let group = Group { value, query, size: Size::sum([volume]) };

        let is_requested =
            request.group.is_empty() || request.group == group.value || request.group == group.query;
        if is_requested && chosen.is_none() {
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
    Ok(Ranking { report, chosen })
}

impl Size {
    fn sum<'a>(volumes: impl IntoIterator<Item = &'a GroupVolume>) -> Self {
        let mut size = Self::default();
        for step in volumes.into_iter().flat_map(|volume| &volume.steps) {
            size.lines += step.entries;
            size.raw_bytes += step.bytes;
            size.stored_bytes += step.stored_bytes;
            size.estimated_bytes += step.estimated_bytes;
        }
        size
    }
}
