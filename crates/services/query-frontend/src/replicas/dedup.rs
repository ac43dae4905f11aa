//! Entry-level deduplication for metric queries: groups the requests for entry keys (stream, timestamp and
//! hash), and computes which duplicates each ingester must exclude.

use std::collections::{BTreeMap, HashSet};

use skald_model::{StreamId, TimeRange};
use skald_rpc::tasks::EntryKey;

use super::Source;

/// Size class `n` holds the time ranges whose length is at least `16^n` and below `16^(n + 1)`.
const BITS_PER_SIZE_CLASS: u32 = 4;

/// The entry keys reported by each source.
pub(crate) type KeysBySource = BTreeMap<Source, Vec<EntryKey>>;

/// A request for the entry keys of some streams.
pub(crate) struct KeysRequest {
    pub(crate) range: TimeRange,
    pub(crate) streams: Vec<StreamId>,
}

/// Groups streams with similar time ranges into one request each. A request has a single range, so a stream
/// that overlaps for hours must not widen the range of the others.
pub(crate) fn group_requests(streams: &[(StreamId, TimeRange)]) -> Vec<KeysRequest> {
    let mut by_class: BTreeMap<u32, Vec<(StreamId, TimeRange)>> = BTreeMap::new();
    for (id, range) in streams {
        let length = range.end.saturating_sub(range.start).max(1);
        by_class.entry(length.ilog2() / BITS_PER_SIZE_CLASS).or_default().push((*id, *range));
    }

    let mut requests: Vec<KeysRequest> = Vec::new();
    for (class, mut streams) in by_class {
        streams.sort_by_key(|(id, range)| (range.start, *id));
        let max_length = max_request_length(class);
        let class_start = requests.len();
        for (id, range) in streams {
            match requests[class_start..].last_mut() {
                Some(request) if range.end.saturating_sub(request.range.start) <= max_length => {
                    request.range.end = request.range.end.max(range.end);
                    request.streams.push(id);
                }
                _ => requests.push(KeysRequest { range, streams: vec![id] }),
            }
        }
    }
    requests
}

/// Returns the nanoseconds that a request may span: twice the upper bound of its size class.
fn max_request_length(class: u32) -> i64 {
    let upper_bound = 2i64.saturating_pow((class + 1) * BITS_PER_SIZE_CLASS);
    upper_bound.saturating_mul(2)
}

/// Returns the entries that each ingester must exclude so that every entry counts exactly once. An entry is
/// attributed to the table if the table has it, and otherwise to the first ingester in `order` that has it.
pub(crate) fn exclusions(mut compared: KeysBySource, order: &[usize]) -> BTreeMap<usize, HashSet<EntryKey>> {
    let mut claimed = compared.remove(&Source::Table).unwrap_or_default();
    let mut by_ingester = BTreeMap::new();
    for &ingester in order {
        let keys = compared.remove(&Source::Ingester(ingester)).unwrap_or_default();
        claimed.sort_unstable();
        let excluded: HashSet<_> =
            keys.iter().filter(|key| claimed.binary_search(key).is_ok()).copied().collect();

        claimed.extend(keys.into_iter().filter(|key| !excluded.contains(key)));
        if !excluded.is_empty() {
            by_ingester.insert(ingester, excluded);
        }
    }
    by_ingester
}
