//! Replica selection for metric queries. A pure function of the stream listings decides which ingester
//! evaluates which streams.
//!
//! A *listing* has the matching streams of one ingester, each with a [`Digest`]: an order-independent
//! checksum of its entries. The default digest means that it is unknown.
//!
//! Each stream falls into one of three cases:
//!
//! 1. All ingesters that hold the stream have equal digests, and therefore the same entries. One of them
//!    evaluates it.
//! 2. A write quorum of ingesters has equal digests, and a read quorum remains if the stream's other holders
//!    are ignored. One of the matching ingesters evaluates the stream. Ignoring the others is safe because a
//!    read quorum has every acknowledged entry, so an entry that only the others have was not yet
//!    acknowledged at the time of the listing. This case arises while a push to a busy stream is in flight,
//!    and after an ingester outage. (The read quorum alone would be sufficient. Requiring a matching write
//!    quorum is an additional safeguard.)
//! 3. Otherwise, each divergent replica evaluates the stream, and entries are deduplicated by their hash.
//!
//! Where the table has the stream over an overlapping time range, the evaluators' entries are also
//! deduplicated against the table.

use std::collections::{BTreeMap, HashMap, HashSet};

use skald_model::{Digest, StreamId, TimeRange, Timestamp};
use skald_rpc::tasks::StreamStats;

/// A source of entries for deduplication.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Source {
    Table,
    /// An ingester, by its index among those that responded.
    Ingester(usize),
}

/// The assignment of streams to ingesters for a metric query.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// The ingesters that evaluate streams, each with the streams that it holds but must skip.
    pub(crate) evaluators: BTreeMap<usize, HashSet<StreamId>>,
    /// For each source, the streams and time ranges whose entries must be compared.
    pub(crate) compared: BTreeMap<Source, Vec<(StreamId, TimeRange)>>,
    /// Upper bound on the number of entries in streams whose replicas diverge.
    pub(crate) divergent_entries: u64,
}

/// An ingester's index and its statistics for one stream.
type Holder<'a> = (usize, &'a StreamStats);

/// Assigns streams to ingesters, given the stream listing of each ingester.
///
/// `table_bounds` returns a stream's first and last timestamp in the table. `quorum` is the size of a write
/// quorum. `has_quorum_without` reports whether the read quorum holds without the given ingesters. If several
/// ingesters can evaluate a stream, the first one in `preference` does.
pub(crate) fn plan(
    listings: &[&[StreamStats]],
    table_bounds: impl Fn(&StreamStats) -> Option<(Timestamp, Timestamp)>,
    quorum: usize,
    has_quorum_without: impl Fn(&[usize]) -> bool,
    preference: &[usize],
) -> Plan {
    if let [only] = listings {
        return plan_single(only, table_bounds);
    }
    let rank: HashMap<usize, usize> =
        preference.iter().enumerate().map(|(position, i)| (*i, position)).collect();
    let by_preference = |i: &usize| rank.get(i).copied().unwrap_or(usize::MAX);
    let mut plan = Plan::default();
    let mut evaluators: HashMap<StreamId, Vec<Holder<'_>>> = HashMap::new();
    // Streams that any one of several ingesters can evaluate.
    let mut unassigned = Vec::new();
    for (stream, holders) in holders_by_stream(listings) {
        match choose_evaluators(&holders, quorum, &has_quorum_without) {
            Choice::OneOf(matching) if matching.len() > 1 => unassigned.push((stream, matching)),
            Choice::OneOf(only) => {
                evaluators.insert(stream, only);
            }
            Choice::All(mut divergent) => {
                // Keep only the most preferred replica of each digest.
                divergent.sort_by_key(|(i, _)| by_preference(i));
                let mut seen = Vec::new();
                divergent
                    .retain(|(_, s)| s.digest == Digest::default() || !is_duplicate(&mut seen, s.digest));
                plan.divergent_entries += divergent.iter().map(|(_, s)| s.entries).sum::<u64>();
                evaluators.insert(stream, divergent);
            }
        }
    }
    // Minimize the fan-out: assign these streams to ingesters that are already selected, then to the others
    // in order of preference.
    let mut selected: HashSet<usize> = evaluators.values().flatten().map(|(i, _)| *i).collect();
    let mut order: Vec<usize> = (0..listings.len()).collect();
    order.sort_by_key(|i| (!selected.contains(i), by_preference(i)));
    for next in order {
        unassigned.retain(|(stream, matching)| {
            let Some(holder) = matching.iter().find(|(i, _)| *i == next) else { return true };
            evaluators.insert(*stream, vec![*holder]);
            selected.insert(next);
            false
        });
    }
    for i in selected {
        let is_skipped = |s: &&StreamStats| !evaluators[&s.id].iter().any(|(e, _)| *e == i);
        plan.evaluators.insert(i, listings[i].iter().filter(is_skipped).map(|s| s.id).collect());
    }
    for (stream, evaluators) in &evaluators {
        add_overlaps(*stream, evaluators, &table_bounds, &mut plan.compared);
    }
    for streams in plan.compared.values_mut() {
        streams.sort_by_key(|(id, range)| (range.start, *id));
    }
    plan
}

/// Plans for a single ingester, which evaluates all its streams.
fn plan_single(
    streams: &[StreamStats],
    table_bounds: impl Fn(&StreamStats) -> Option<(Timestamp, Timestamp)>,
) -> Plan {
    let mut plan = Plan::default();
    if !streams.is_empty() {
        plan.evaluators.insert(0, HashSet::new());
    }
    for s in streams {
        add_overlaps(s.id, &[(0, s)], &table_bounds, &mut plan.compared);
    }
    plan
}

fn holders_by_stream<'a>(listings: &[&'a [StreamStats]]) -> BTreeMap<StreamId, Vec<Holder<'a>>> {
    let mut by_stream: BTreeMap<StreamId, Vec<Holder<'a>>> = BTreeMap::new();
    for (i, streams) in listings.iter().enumerate() {
        for s in *streams {
            by_stream.entry(s.id).or_default().push((i, s));
        }
    }
    by_stream
}

enum Choice<'a> {
    /// The replicas are interchangeable, so one of them evaluates the stream.
    OneOf(Vec<Holder<'a>>),
    /// The replicas diverge, so each distinct one evaluates the stream.
    All(Vec<Holder<'a>>),
}

/// Decides between the three cases of the module documentation. `quorum` is the write quorum.
fn choose_evaluators<'a>(
    holders: &[Holder<'a>],
    quorum: usize,
    has_quorum_without: &impl Fn(&[usize]) -> bool,
) -> Choice<'a> {
    let agree = |digest: Digest, s: &StreamStats| s.digest == digest && digest != Digest::default();
    if holders.len() == 1 || holders.iter().all(|(_, s)| agree(holders[0].1.digest, s)) {
        return Choice::OneOf(holders.to_vec());
    }
    let holders_with = |digest| holders.iter().filter(|(_, s)| agree(digest, s)).copied().collect::<Vec<_>>();
    let largest =
        holders.iter().map(|(_, s)| holders_with(s.digest)).max_by_key(Vec::len).unwrap_or_default();
    if largest.len() >= quorum.max(2) {
        let others = |(i, _): &Holder<'a>| (!largest.iter().any(|(l, _)| l == i)).then_some(*i);
        let others: Vec<usize> = holders.iter().filter_map(others).collect();
        if has_quorum_without(&others) {
            return Choice::OneOf(largest);
        }
    }
    Choice::All(holders.to_vec())
}

/// Returns `true` if `seen` has `digest`, and otherwise adds it.
fn is_duplicate(seen: &mut Vec<Digest>, digest: Digest) -> bool {
    let is_duplicate = seen.contains(&digest);
    if !is_duplicate {
        seen.push(digest);
    }
    is_duplicate
}

/// Adds to `compared`, for each source of a stream, the time range in which it overlaps the other sources.
fn add_overlaps(
    stream: StreamId,
    evaluators: &[Holder<'_>],
    table_bounds: &impl Fn(&StreamStats) -> Option<(Timestamp, Timestamp)>,
    compared: &mut BTreeMap<Source, Vec<(StreamId, TimeRange)>>,
) {
    let ingester_sources = evaluators.iter().map(|(i, s)| (Source::Ingester(*i), (s.min_ts, s.max_ts)));
    let table_source =
        evaluators.first().and_then(|(_, s)| table_bounds(s)).map(|bounds| (Source::Table, bounds));
    let sources: Vec<_> = table_source.into_iter().chain(ingester_sources).collect();
    for (source, (min, max)) in &sources {
        let overlap = |(other, (a, b)): &(Source, (Timestamp, Timestamp))| {
            let from = (*min).max(*a);
            let to = (*max).min(*b);
            (other != source && from <= to).then_some((from, to))
        };
        let hull = sources.iter().filter_map(overlap).reduce(|x, y| (x.0.min(y.0), x.1.max(y.1)));
        if let Some((from, to)) = hull {
            let range = TimeRange::inclusive(from, to);
            compared.entry(*source).or_default().push((stream, range));
        }
    }
}

/// Merges the stream listings of several ingesters. Each stream has the statistics of the replica with the
/// most entries, and time bounds that cover all replicas.
pub(crate) fn dedup_streams(listings: Vec<Vec<StreamStats>>) -> Vec<StreamStats> {
    let listings = match <[_; 1]>::try_from(listings) {
        Ok([only]) => return only,
        Err(several) => several,
    };
    let mut by_labels: BTreeMap<_, StreamStats> = BTreeMap::new();
    for s in listings.into_iter().flatten() {
        let best = by_labels.entry(s.labels.clone()).or_insert_with(|| s.clone());
        let bounds = (best.min_ts.min(s.min_ts), best.max_ts.max(s.max_ts));
        if s.entries > best.entries {
            *best = s;
        }
        (best.min_ts, best.max_ts) = bounds;
    }
    by_labels.into_values().collect()
}

/// Returns, for each ingester, the streams that it must skip because another ingester has a higher count. The
/// first ingester wins a tie.
pub(crate) fn streams_to_skip<T: Copy + Ord>(
    counts: &[impl AsRef<[(StreamId, T)]>],
) -> Vec<HashSet<StreamId>> {
    let mut best: HashMap<StreamId, (T, usize)> = HashMap::new();
    for (i, counts) in counts.iter().enumerate() {
        for (stream, count) in counts.as_ref() {
            let entry = best.entry(*stream).or_insert((*count, i));
            if *count > entry.0 {
                *entry = (*count, i);
            }
        }
    }
    let skipped = |(i, counts): (usize, &_)| {
        let counts: &[(StreamId, T)] = AsRef::as_ref(counts);
        counts.iter().map(|c| c.0).filter(|s| best[s].1 != i).collect()
    };
    counts.iter().enumerate().map(skipped).collect()
}
