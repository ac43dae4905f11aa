//! Verifies an imported time slice by comparing per-stream entry counts with the target server.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use skald_model::time::{SECOND, TimeRange};
use skald_model::{MatchOp, Matcher, Selector};

use super::identity::{SERVICE_NAME, client_stream};
use super::selectors::{Group, matcher, split_by_weight};
use crate::http::Client;
use crate::response::{LabelMap, parse_vector};

/// Stays below Loki's default `max_query_series` of 500.
const MAX_STREAMS_PER_QUERY: u64 = 400;

/// A `count_over_time` query over streams that have the same label names.
#[derive(Debug)]
struct CountQuery {
    selector: Selector,
    label_names: Vec<String>,
    expected: HashMap<Arc<LabelMap>, u64>,
}

impl CountQuery {
    /// Returns the number of entries of each stream in `slice`.
    async fn run(&self, target: &Client, slice: TimeRange) -> Result<HashMap<LabelMap, u64>> {
        let seconds = (slice.end - slice.start) / SECOND;
        let names = self.label_names.join(",");
        let query = format!("sum by ({names}) (count_over_time({}[{seconds}s]))", self.selector);

        // LogQL ranges are `(start, end]` and slices are `[start, end)`, so evaluate at `end - 1`.
        let parameters = [("query", query), ("time", (slice.end - 1).to_string())];
        let body = target.get_waiting_for_server("/loki/api/v1/query", &parameters).await?;

        let series = parse_vector(&body).context("failed to count the entries in the target")?;
        Ok(series.into_iter().map(|point| (point.metric, point.value.count())).collect())
    }
}

/// Returns how many copied entries of `slice` are missing from the target. Extra entries are ignored.
///
/// Streams are compared without the labels that a server adds: shard labels, which the caller has already
/// removed from `lines_by_stream`, and a derived `service_name`.
pub(super) async fn count_missing<'a>(
    target: &Client,
    slice: TimeRange,
    lines_by_stream: impl Iterator<Item = (&'a LabelMap, u64)>,
) -> Result<u64> {
    let mut copied = HashMap::new();
    for (stream, lines) in lines_by_stream {
        *copied.entry(client_stream(stream)).or_default() += lines;
    }

    let mut missing = 0;
    for count_query in plan_queries(&copied) {
        let found = count_query.run(target, slice).await?;
        for (stream, expected) in &count_query.expected {
            missing += expected.saturating_sub(found.get(&**stream).copied().unwrap_or_default());
        }
    }
    Ok(missing)
}

/// Partitions the copied streams into count queries.
fn plan_queries(copied: &HashMap<Arc<LabelMap>, u64>) -> Vec<CountQuery> {
    let all_names: BTreeSet<&str> =
        copied.keys().flat_map(|stream| stream.keys()).map(String::as_str).collect();
    let mut by_names: BTreeMap<Vec<&str>, Vec<&Arc<LabelMap>>> = BTreeMap::new();
    for stream in copied.keys() {
        by_names.entry(stream.keys().map(String::as_str).collect()).or_default().push(stream);
    }

    let mut queries = Vec::new();
    for (names, streams) in by_names {
        // The query groups by `names`, so it would count a stream with additional labels as if it were one of
        // `streams`. The selector excludes such streams by requiring the other label names to be absent.
        // The exception is `service_name`, which the target adds.
        let absent = all_names.iter().filter(|name| !names.contains(name) && **name != SERVICE_NAME);
        let present = names.iter().map(|name| matcher(name, MatchOp::NotEqual, ""));
        let matchers: Vec<Matcher> =
            present.chain(absent.map(|name| matcher(name, MatchOp::Equal, ""))).collect();

        // Every stream has a weight of 1, so the weight limit caps the number of streams in a query.
        let groups = split_by_weight(Group { matchers, streams }, &|_| 1, MAX_STREAMS_PER_QUERY);
        queries.extend(groups.into_iter().map(|Group { matchers, streams }| CountQuery {
            selector: Selector::new(matchers),
            label_names: names.iter().map(|name| (*name).to_owned()).collect(),
            expected: streams.into_iter().map(|stream| (stream.clone(), copied[stream])).collect(),
        }));
    }
    queries
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::tests::stream;

    #[test]
    fn groups_streams_by_label_names() {
        let copied = HashMap::from([
            (stream(&[("app", "x")]), 1),
            (stream(&[("app", "x"), ("pod", "1")]), 2),
            (stream(&[("app", "y"), ("service_name", "y")]), 3),
        ]);
        let queries: Vec<_> = plan_queries(&copied)
            .iter()
            .map(|q| format!("{} {}", q.label_names.join(","), q.selector))
            .collect();
        assert_eq!(
            queries,
            [
                r#"app {app!="", pod=""}"#,
                r#"app,pod {app!="", pod!=""}"#,
                r#"app,service_name {app!="", service_name!="", pod=""}"#,
            ]
        );
    }

    #[test]
    fn limits_streams_per_query() {
        let copied: HashMap<_, _> = (0..3000)
            .map(|n| (stream(&[("app", if n < 2000 { "a.b|c" } else { "d" }), ("pod", &format!("p{n}"))]), n))
            .collect();
        let queries = plan_queries(&copied);
        let mut found = 0;
        for query in &queries {
            assert!(query.expected.len() as u64 <= MAX_STREAMS_PER_QUERY);
            for stream in query.expected.keys() {
                let labels =
                    skald_model::Labels::from_pairs(stream.iter().map(|(n, v)| (n.as_str(), v.as_str())));
                let matching = queries.iter().filter(|q| q.selector.matches(labels.as_ref())).count();
                assert_eq!(matching, 1);
                found += 1;
            }
        }
        assert_eq!(found, 3000);
    }
}
