//! Finds the runs of a selection that is too large to read, from the labels of its streams.

use std::borrow::Cow;
use std::cmp::Reverse;

use rustc_hash::FxHashMap;
use skald_analysis::{Analyzer, Selection};
use skald_logql::syntax::quote;
use skald_model::{Labels, Result, TimeRange, Timestamp};
use skald_rpc::frontend::{QueryData, QueryResponse, VolumeQuery};
use skald_rpc::tasks::StreamStats;

use super::{Discovery, PUSHED_JOB, Wanted, is_log, shorten_paths, stored_id, stream_extent};
use crate::candidate::{Candidate, FILENAME, SERVICE, add_matcher, qualifier, run_file};

/// Reading more than this takes a querier most of the default query timeout.
const MAX_SCANNED_BYTES: u64 = 16 << 30;
/// The number of blocks is limited too, because reading even a small one takes about five storage requests.
const MAX_SCANNED_BLOCKS: u64 = 512;

/// The streams of a run. It is much smaller than a [`Candidate`], and a month can have 100,000 runs.
struct LabeledRun<'a> {
    key: &'a str,
    id: Cow<'a, str>,
    last: Timestamp,
    streams: Vec<&'a StreamStats>,
}

/// Returns `true` if `selection` is a plain stream selector with more than [`MAX_SCANNED_BYTES`] or
/// [`MAX_SCANNED_BLOCKS`].
pub(crate) async fn is_too_large(analyzer: &Analyzer, selection: &Selection) -> bool {
    exceeds(analyzer, selection, MAX_SCANNED_BYTES).await
}

/// Like [`is_too_large`], with another limit of bytes.
pub(super) async fn exceeds(analyzer: &Analyzer, selection: &Selection, max_bytes: u64) -> bool {
    if !selection.query.trim_end().ends_with('}') {
        return false;
    }

    // A volume query is cheaper than index stats, which would list all streams. A step of 0 asks for one total.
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
        requester: analyzer.requester.clone(),
    };
    // An error is ignored here, because the caller then scans the selection and reports the error of that scan.
    let Ok(QueryResponse { data: QueryData::Vector(names), stats, .. }) =
        analyzer.frontend.volume(query).await
    else {
        return false;
    };

    let bytes: f64 = names.iter().flat_map(|name| &name.samples).map(|(_, bytes)| bytes).sum();
    bytes as u64 > max_bytes || stats.blocks > MAX_SCANNED_BLOCKS
}

/// Finds the runs that one of the stream labels `keys` identifies. Earlier keys take precedence.
pub(super) async fn discover(
    analyzer: &Analyzer,
    selection: &Selection,
    keys: &[&str],
    wanted: Wanted<'_>,
) -> Result<Discovery> {
    let range = selection.range;
    let selectors = keys.iter().map(|key| add_matcher(&selection.query, &condition(key, wanted))).collect();
    let streams = analyzer.frontend.series(analyzer.metadata_request(range, selectors)).await?;

    let keys: Vec<String> = keys.iter().map(|key| (*key).to_owned()).collect();
    let limit = if let Wanted::Newest(limit) = wanted { limit.max(1) } else { usize::MAX };
    let id = if let Wanted::Id(id) = wanted { Some(id.to_owned()) } else { None };

    analyzer
        .compute(move |_| {
            let all = group_streams(&streams, &keys);
            let runs = all.iter().take(limit).map(|run| run.to_candidate(range));
            let mut runs: Vec<_> = runs.filter(|run| id.as_ref().is_none_or(|id| run.has_name(id))).collect();
            shorten_paths(&mut runs);
            Ok(Discovery { total_runs: all.len(), keys, runs, is_from_labels: true, warnings: Vec::new() })
        })
        .await
}

/// Returns matchers for the streams in which `key` may identify a wanted run.
fn condition(key: &str, wanted: Wanted<'_>) -> String {
    if key == FILENAME {
        return format!(r#"pod="", {key}!="""#);
    }
    match wanted {
        Wanted::Newest(_) => format!(r#"{key}!="""#),
        Wanted::Id(id) if qualifier(key).is_some() => {
            format!("{key}={}", quote(id.rsplit('/').next().unwrap_or(id)))
        }
        Wanted::Id(id) => format!("{key}={}", quote(id)),
    }
}

fn run_id<'a>(key: &str, labels: &'a Labels) -> Option<Cow<'a, str>> {
    if key != FILENAME {
        return stored_id(key, labels, None);
    }
    let file = run_file(labels).filter(is_log)?;
    (file.is_scheduled || labels.get("job") == Some(PUSHED_JOB)).then_some(file.run.into())
}

/// Groups the streams by the first of `keys` that each has. Returns the most recently active run first.
fn group_streams<'a>(streams: &'a [StreamStats], keys: &'a [String]) -> Vec<LabeledRun<'a>> {
    let mut runs = FxHashMap::default();
    for stream in streams {
        let Some((key, id)) = keys.iter().find_map(|key| Some((key, run_id(key, &stream.labels)?))) else {
            continue;
        };
        let run = runs.entry((key, id.clone())).or_insert(LabeledRun {
            key,
            id,
            last: stream.max_ts,
            streams: Vec::new(),
        });
        run.last = run.last.max(stream.max_ts);
        run.streams.push(stream);
    }

    let mut runs: Vec<_> = runs.into_values().collect();
    runs.sort_unstable_by(|a, b| (Reverse(a.last), a.key, &a.id).cmp(&(Reverse(b.last), b.key, &b.id)));
    runs
}

impl LabeledRun<'_> {
    fn to_candidate(&self, range: TimeRange) -> Candidate {
        let mut run = Candidate::new(self.key, &self.id);
        run.is_label = true;
        run.selects_streams = true;
        for stream in &self.streams {
            run.add(&stream.labels, run_file(&stream.labels).as_ref(), stream_extent(stream, range));
        }
        run
    }
}
