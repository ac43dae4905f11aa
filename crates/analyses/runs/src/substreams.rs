//! Lists [substreams](identity::substream). The index knows only streams, so the pods in structured metadata take a summary.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use skald_analysis::{Analyzer, Selection};
use skald_diagnosis::identity;
use skald_logql::Expr;
use skald_model::{Error, Labels, MatchOp, Result, Selector, TimeRange};
use skald_patterns::Extent;
use skald_records::origin::{INSTANCE, Part};

use crate::candidate::add_matcher;

/// The lines of one pod in a stream, or those of the whole stream.
#[derive(Clone, Debug)]
pub(crate) struct Substream {
    /// The labels of its stream.
    pub(crate) stream: Labels,
    /// Those, and the structured metadata of its pod.
    pub(crate) labels: Labels,
    /// Its part in the time range. That of a whole stream may count lines outside.
    pub(crate) extent: Extent,
}

/// Finds the label set that has the most of the labels of a summary's group, in which stream labels and metadata look alike.
pub(crate) struct LabelIndex<'a, T>(BTreeMap<Names<'a>, BTreeMap<Vec<&'a str>, T>>);

/// The names of a label set, ordered so that the largest sets come first.
type Names<'a> = (Reverse<usize>, Vec<&'a str>);

/// Returns the streams of `selection`. If it has stages, returns the substreams of the lines that pass them.
pub(crate) async fn list(analyzer: &Analyzer, selection: &Selection) -> Result<Vec<Substream>> {
    let selector = stream_selector(&selection.query)?;
    let streams = list_streams(analyzer, &[selector], selection.range).await?;
    if has_stages(&selection.query) && !streams.is_empty() {
        read(analyzer, selection, streams).await
    } else {
        Ok(streams)
    }
}

/// Returns the whole streams that match any of `selectors`.
pub(crate) async fn list_streams(
    analyzer: &Analyzer,
    selectors: &[Selector],
    range: TimeRange,
) -> Result<Vec<Substream>> {
    let request = analyzer.metadata_request(range, selectors.iter().map(Selector::to_string).collect());
    let streams = analyzer.frontend.series(request).await?.into_iter().map(|stream| Substream {
        stream: stream.labels.clone(),
        labels: stream.labels,
        extent: Extent {
            lines: stream.entries,
            first: stream.min_ts.max(range.start),
            last: stream.max_ts.min(range.end - 1),
        },
    });
    Ok(streams.collect())
}

/// Replaces those of `streams` that match the plain `selection` by their substreams.
pub(crate) async fn split(
    analyzer: &Analyzer,
    selection: &Selection,
    streams: Vec<Substream>,
) -> Result<Vec<Substream>> {
    let unlabeled = Selection {
        query: add_matcher(&selection.query, &pod_matchers(MatchOp::NotMatch).join(", ")),
        range: selection.range,
    };
    let selector = stream_selector(&unlabeled.query)?;
    let (mut shared, others): (Vec<_>, Vec<_>) =
        streams.into_iter().partition(|stream| selector.matches(stream.stream.as_ref()));

    let has_pod = pod_matchers(MatchOp::Match).join(" or ");
    if !shared.is_empty() && analyzer.count(&unlabeled.with_stages(&format!("| {has_pod}"))).await? > 0 {
        shared = read(analyzer, &unlabeled, shared).await?;
    }
    shared.extend(others);
    Ok(shared)
}

/// Returns the substreams in `streams` that have lines in `selection`. The memory of a query bounds their number.
pub(crate) async fn read(
    analyzer: &Analyzer,
    selection: &Selection,
    streams: Vec<Substream>,
) -> Result<Vec<Substream>> {
    let mut names = BTreeSet::<&str>::from_iter(identity::substream_names());
    names.extend(streams.iter().flat_map(|stream| stream.stream.iter()).map(|(name, _)| name));
    let summaries = analyzer.count_by(selection, names).await?;

    let assign = move |_: &_| {
        let index = LabelIndex::new(streams.iter().map(|stream| (stream.stream.iter(), &stream.stream)));
        let mut extents = BTreeMap::<_, Extent>::new();
        for (labels, summary) in &summaries.groups {
            let Some(stream) = index.find(labels) else { continue };
            let labels = identity::substream(stream, labels.as_ref());
            extents.entry((labels, stream.clone())).or_default().merge(summary.extent);
        }
        Ok(extents
            .into_iter()
            .map(|((labels, stream), extent)| Substream { stream, labels, extent })
            .collect())
    };
    analyzer.compute(assign).await
}

/// Returns a matcher for each way to name a pod. `op` is that of a regular expression.
pub(crate) fn pod_matchers(op: MatchOp) -> Vec<String> {
    let patterns = Part::Pod.names().iter().map(|name| (*name, ".+")).chain([(INSTANCE, "[^/]*/[^/]*:.*")]);
    patterns.map(|(name, pattern)| format!(r#"{name}{}"{pattern}""#, op.as_str())).collect()
}

pub(crate) fn stream_selector(query: &str) -> Result<Selector> {
    match skald_logql::parse(query)? {
        Expr::Log(log) => Ok(log.selector),
        Expr::Metric(_) => Err(Error::invalid("expected a log query, got a metric query")),
    }
}

pub(crate) fn has_stages(query: &str) -> bool {
    matches!(skald_logql::parse(query), Ok(Expr::Log(log)) if !log.stages.is_empty())
}

impl Substream {
    /// Returns `true` if it has `name` as structured metadata, which a selector cannot match.
    pub(crate) fn has_metadata(&self, name: &str) -> bool {
        self.labels.get(name).is_some() && self.stream.get(name).is_none()
    }
}

impl<'a, T: Copy> LabelIndex<'a, T> {
    pub(crate) fn new(sets: impl Iterator<Item = (impl Iterator<Item = (&'a str, &'a str)>, T)>) -> Self {
        let mut by_names = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (pairs, item) in sets {
            let (names, values): (Vec<_>, Vec<_>) = pairs.unzip();
            by_names.entry((Reverse(names.len()), names)).or_default().insert(values, item);
        }
        Self(by_names)
    }

    pub(crate) fn find(&self, labels: &Labels) -> Option<T> {
        self.0.iter().find_map(|((_, names), sets)| {
            let values: Option<Vec<_>> = names.iter().map(|name| labels.get(name)).collect();
            sets.get(&values?).copied()
        })
    }
}
