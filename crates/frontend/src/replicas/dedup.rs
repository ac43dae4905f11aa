//! Entry-level deduplication for metric queries: groups the requests for entry keys (stream, timestamp and
//! hash), and computes which duplicates each ingester must exclude.

use std::collections::{BTreeMap, HashSet};

use skald_model::{StreamId, TimeRange};
use skald_rpc::tasks::EntryKey;

use super::Source;

/// The entry keys reported by each source.
pub(crate) type KeysBySource = BTreeMap<Source, Vec<EntryKey>>;

/// Groups streams with similar time ranges into one request each. A request has a single range, so a stream
/// that overlaps for hours must not widen the range of the others.
pub(crate) fn group_requests(streams: &[(StreamId, TimeRange)]) -> Vec<(TimeRange, Vec<StreamId>)> {
    let mut by_class: BTreeMap<u32, Vec<(StreamId, TimeRange)>> = BTreeMap::new();
    for (id, range) in streams {
        let length = range.end.saturating_sub(range.start).max(1);
        // Size class `n` holds the ranges whose length is at least `16^n` and below `16^(n + 1)`.
        by_class.entry(length.ilog2() / 4).or_default().push((*id, *range));
    }
    let mut requests: Vec<(TimeRange, Vec<StreamId>)> = Vec::new();
    for (class, mut streams) in by_class {
        streams.sort_by_key(|(id, range)| (range.start, *id));
        // A request may span twice the upper bound of its class.
        let max_length = 1i64.checked_shl((class + 1) * 4 + 1).filter(|l| *l > 0).unwrap_or(i64::MAX);
        let class_start = requests.len();
        for (id, range) in streams {
            match requests[class_start..].last_mut() {
                Some((hull, ids)) if range.end.saturating_sub(hull.start) <= max_length => {
                    hull.end = hull.end.max(range.end);
                    ids.push(id);
                }
                _ => requests.push((range, vec![id])),
            }
        }
    }
    requests
}

/// Returns the entries that each ingester must exclude so that every entry counts exactly once. An entry is
/// attributed to the table if the table has it, and otherwise to the first ingester in `order` that has it.
pub(crate) fn exclusions(mut compared: KeysBySource, order: &[usize]) -> BTreeMap<usize, HashSet<EntryKey>> {
    let mut claimed = compared.remove(&Source::Table).unwrap_or_default();
    let mut by_ingester = BTreeMap::new();
    for i in order {
        let keys = compared.remove(&Source::Ingester(*i)).unwrap_or_default();
        claimed.sort_unstable();
        let excluded: HashSet<_> =
            keys.iter().filter(|key| claimed.binary_search(key).is_ok()).copied().collect();
        claimed.extend(keys.into_iter().filter(|key| !excluded.contains(key)));
        if !excluded.is_empty() {
            by_ingester.insert(*i, excluded);
        }
    }
    by_ingester
}
