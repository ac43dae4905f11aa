//! Finds the runs of a selection that is too large to read, from the labels of its streams.

use std::cmp::Reverse;

use rustc_hash::FxHashMap;
use skald_logql::syntax::quote;
use skald_model::{Result, TimeRange, Timestamp};
use skald_patterns::{Extent, Summary};
use skald_rpc::frontend::{QueryData, QueryResponse, VolumeQuery};
use skald_rpc::tasks::StreamStats;

use super::{Candidate, Discovery, ID_KEYS, SERVICE, Wanted, add_matcher, group};
use crate::{Analyzer, Selection};

/// Reading more than this takes a querier most of the default query timeout.
const MAX_SCANNED_BYTES: u64 = 16 << 30;
/// Each block takes about five requests, however small it is.
const MAX_SCANNED_BLOCKS: u64 = 512;

/// The streams of a run. It is much smaller than a [`Candidate`], and a month can have 100,000 runs.
struct LabeledRun<'a> {
    key: &'a str,
    id: &'a str,
    last: Timestamp,
    streams: Vec<&'a StreamStats>,
}

/// Returns `true` if `selection` is a plain stream selector with more than [`MAX_SCANNED_BYTES`] or
/// [`MAX_SCANNED_BLOCKS`].
pub(super) async fn is_too_large(analyzer: &Analyzer, selection: &Selection) -> bool {
    if !selection.query.trim_end().ends_with('}') {
        return false;
    }

    // Unlike index stats, this needs no list of all streams.
    let query = VolumeQuery {
        tenant: analyzer.tenant.clone(),
        policy: analyzer.policy.clone(),
        query: selection.query.clone(),
        start: selection.range.start,
        end: selection.range.end,
        step: 0,
        limit: 1,
        target_labels: vec![SERVICE.to_owned()],
        by_name: true,
    };
    // If this fails, the scan reports why.
    let Ok(QueryResponse { data: QueryData::Vector(names), stats, .. }) =
        analyzer.frontend.volume(query).await
    else {
        return false;
    };

    let bytes: f64 = names.iter().flat_map(|name| &name.samples).map(|(_, bytes)| bytes).sum();
    bytes as u64 > MAX_SCANNED_BYTES || stats.blocks > MAX_SCANNED_BLOCKS
}

/// Finds the runs that one of the stream labels `keys` identifies. Earlier keys take precedence.
pub(super) async fn discover(
    analyzer: &Analyzer,
    selection: &Selection,
    keys: &[&str],
    wanted: Wanted<'_>,
) -> Result<Discovery> {
    let (condition, limit) = match wanted {
        Wanted::Newest(limit) => ("!=\"\"".to_owned(), limit.max(1)),
        Wanted::Id(id) => (format!("={}", quote(id)), keys.len()),
    };
    let range = selection.range;
    let selectors =
        keys.iter().map(|key| add_matcher(&selection.query, &format!("{key}{condition}"))).collect();
    let streams = analyzer.frontend.series(analyzer.metadata_request(range, selectors)).await?;

    let keys: Vec<String> = keys.iter().map(|key| (*key).to_owned()).collect();
    let build = move |_: &_| {
        let all = group_streams(&streams, &keys);
        let runs = all.iter().take(limit).filter_map(|run| run.to_candidate(range)).collect();
        Ok(Discovery { total_runs: all.len(), keys, runs, is_from_labels: true, warnings: Vec::new() })
    };
    analyzer.compute(build).await
}

/// Groups the streams by the first of `keys` that each has. Returns the most recently active run first.
fn group_streams<'a>(streams: &'a [StreamStats], keys: &'a [String]) -> Vec<LabeledRun<'a>> {
    let mut runs = FxHashMap::default();
    for stream in streams {
        let Some((key, id)) = keys.iter().find_map(|key| Some((key, stream.labels.get(key)?))) else {
            continue;
        };
        let run =
            runs.entry((key, id)).or_insert(LabeledRun { key, id, last: stream.max_ts, streams: Vec::new() });
        run.last = run.last.max(stream.max_ts);
        run.streams.push(stream);
    }

    let mut runs: Vec<_> = runs.into_values().collect();
    // Most jobs are not runs, so they count only if they have ranks or there is nothing better.
    if runs.iter().any(LabeledRun::has_id) {
        runs.retain(|run| run.has_id() || run.has_ranks());
    }
    runs.sort_unstable_by_key(|run| (Reverse(run.last), run.key, run.id));
    runs
}

impl LabeledRun<'_> {
    fn has_id(&self) -> bool {
        ID_KEYS.contains(&self.key)
    }

    fn has_ranks(&self) -> bool {
        self.streams.iter().any(|stream| stream.labels.get("rank").is_some())
    }

    fn to_candidate(&self, range: TimeRange) -> Option<Candidate> {
        let mut summaries = Vec::new();
        for stream in &self.streams {
            let extent = Extent {
                lines: stream.entries,
                first: stream.min_ts.max(range.start),
                last: stream.max_ts.min(range.end - 1),
            };
            summaries.push((stream.labels.clone(), Summary { extent, ..Summary::default() }));
        }

        let run = group(self.key, true, &summaries, &[]).pop()?;
        Some(Candidate { selects_streams: true, ..run })
    }
}
