//! Replica selection. A pure function of the stream listings decides which ingester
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
//!
//! A log query deduplicates while it merges, so it needs only the evaluators. It does without case 2.

use std::collections::{BTreeMap, HashMap, HashSet};

use skald_model::{Digest, StreamId, TimeRange};
use skald_rpc::tasks::StreamStats;

/// A source of entries for deduplication.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Source {
    Table,
    /// An ingester, by its index among those that responded.
    Ingester(usize),
}

/// The assignment of streams to ingesters.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// The ingesters that evaluate streams, each with the streams that it holds but must skip.
    pub(crate) evaluators: BTreeMap<usize, HashSet<StreamId>>,
    /// For each source, the streams and time ranges whose entries must be compared.
    pub(crate) compared: BTreeMap<Source, Vec<(StreamId, TimeRange)>>,
    /// Upper bound on the number of entries in streams whose replicas diverge.
    pub(crate) divergent_entries: u64,
}

/// Returns the time range from the first to the last entry of a stream.
pub(crate) fn time_span(stream: &StreamStats) -> TimeRange {
    TimeRange::inclusive(stream.min_ts, stream.max_ts)
}

/// An ingester that holds a stream.
#[derive(Clone, Copy)]
struct Holder<'a> {
    /// The ingester's index in the listings.
    ingester: usize,
    stats: &'a StreamStats,
}

impl Holder<'_> {
    /// Returns `true` if both are known to have the same entries.
    fn agrees_with(&self, other: &Self) -> bool {
        self.stats.digest == other.stats.digest && self.stats.digest != Digest::default()
    }
}

/// The position of each ingester in an order of preference. The lowest is preferred.
struct Positions(HashMap<usize, usize>);

impl Positions {
    fn new(preference: &[usize]) -> Self {
        Self(preference.iter().enumerate().map(|(position, ingester)| (*ingester, position)).collect())
    }

    fn get(&self, ingester: usize) -> usize {
        self.0.get(&ingester).copied().unwrap_or(usize::MAX)
    }
}

/// Assigns streams to ingesters, given the stream listing of each ingester.
///
/// `table_bounds` returns a stream's time span in the table. `quorum` is the size of a write
/// quorum. `has_quorum_without` reports whether the read quorum holds without the given ingesters. If several
/// ingesters can evaluate a stream, the first one in `preference` does.
pub(crate) fn plan(
    listings: &[&[StreamStats]],
    table_bounds: impl Fn(&StreamStats) -> Option<TimeRange>,
    quorum: usize,
    has_quorum_without: impl Fn(&[usize]) -> bool,
    preference: &[usize],
) -> Plan {
    if let [only] = listings {
        return plan_single(only, table_bounds);
    }

    let positions = Positions::new(preference);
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
            Choice::All(divergent) => {
                let distinct = distinct_replicas(divergent, &positions);
                plan.divergent_entries += distinct.iter().map(|holder| holder.stats.entries).sum::<u64>();
                evaluators.insert(stream, distinct);
            }
        }
    }

    // Minimize the fan-out: assign these streams to ingesters that are already selected, then to the others
    // in order of preference.
    let mut selected: HashSet<usize> = evaluators.values().flatten().map(|holder| holder.ingester).collect();
    let mut order: Vec<usize> = (0..listings.len()).collect();
    order.sort_by_key(|ingester| (!selected.contains(ingester), positions.get(*ingester)));
    let final_positions = Positions::new(&order);
    for (stream, matching) in unassigned {
        if let Some(holder) = matching.into_iter().min_by_key(|holder| final_positions.get(holder.ingester)) {
            evaluators.insert(stream, vec![holder]);
            selected.insert(holder.ingester);
        }
    }

    for ingester in selected {
        let held = listings[ingester].iter().map(|stream| stream.id);
        let skipped = held.filter(|id| !includes(&evaluators[id], ingester));
        plan.evaluators.insert(ingester, skipped.collect());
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
fn plan_single(streams: &[StreamStats], table_bounds: impl Fn(&StreamStats) -> Option<TimeRange>) -> Plan {
    let mut plan = Plan::default();
    if !streams.is_empty() {
        plan.evaluators.insert(0, HashSet::new());
    }
    for stats in streams {
        add_overlaps(stats.id, &[Holder { ingester: 0, stats }], &table_bounds, &mut plan.compared);
    }
    plan
}

fn holders_by_stream<'a>(listings: &[&'a [StreamStats]]) -> BTreeMap<StreamId, Vec<Holder<'a>>> {
    let mut by_stream: BTreeMap<StreamId, Vec<Holder<'a>>> = BTreeMap::new();
    for (ingester, streams) in listings.iter().enumerate() {
        for stats in *streams {
            by_stream.entry(stats.id).or_default().push(Holder { ingester, stats });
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
    if holders.len() == 1 || holders.iter().all(|holder| holder.agrees_with(&holders[0])) {
        return Choice::OneOf(holders.to_vec());
    }

    let groups = holders
        .iter()
        .map(|holder| holders.iter().copied().filter(|other| other.agrees_with(holder)).collect());
    let largest: Vec<_> = groups.max_by_key(Vec::len).unwrap_or_default();
    // Agreement takes at least two replicas, even if the write quorum is one.
    if largest.len() >= quorum.max(2) {
        let ingesters = holders.iter().map(|holder| holder.ingester);
        let others: Vec<usize> = ingesters.filter(|ingester| !includes(&largest, *ingester)).collect();
        if has_quorum_without(&others) {
            return Choice::OneOf(largest);
        }
    }
    Choice::All(holders.to_vec())
}

/// Keeps only the most preferred replica of each digest.
fn distinct_replicas<'a>(mut holders: Vec<Holder<'a>>, positions: &Positions) -> Vec<Holder<'a>> {
    holders.sort_by_key(|holder| positions.get(holder.ingester));

    let mut distinct = Vec::new();
    for holder in holders {
        if !distinct.iter().any(|kept| holder.agrees_with(kept)) {
            distinct.push(holder);
        }
    }
    distinct
}

fn includes(holders: &[Holder<'_>], ingester: usize) -> bool {
    holders.iter().any(|holder| holder.ingester == ingester)
}

/// Adds to `compared`, for each source of a stream, the time range in which it overlaps the other sources.
fn add_overlaps(
    stream: StreamId,
    evaluators: &[Holder<'_>],
    table_bounds: &impl Fn(&StreamStats) -> Option<TimeRange>,
    compared: &mut BTreeMap<Source, Vec<(StreamId, TimeRange)>>,
) {
    let mut sources = Vec::new();
    if let Some(holder) = evaluators.first()
        && let Some(bounds) = table_bounds(holder.stats)
    {
        sources.push((Source::Table, bounds));
    }
    for holder in evaluators {
        sources.push((Source::Ingester(holder.ingester), time_span(holder.stats)));
    }

    for (source, bounds) in &sources {
        let others = sources.iter().filter(|(other, _)| other != source);
        let overlaps =
            others.map(|(_, other_bounds)| bounds.intersect(other_bounds)).filter(|range| !range.is_empty());
        if let Some(range) = overlaps.reduce(|a, b| a.hull(&b)) {
            compared.entry(*source).or_default().push((stream, range));
        }
    }
}

/// Merges the stream listings of several ingesters. Each stream has the statistics of the replica with the
/// most entries, and time bounds that cover all replicas.
pub(crate) fn dedup_streams(mut listings: Vec<Vec<StreamStats>>) -> Vec<StreamStats> {
    if listings.len() == 1 {
        return listings.remove(0);
    }

    let mut by_labels: BTreeMap<_, StreamStats> = BTreeMap::new();
    for stream in listings.into_iter().flatten() {
        let best = by_labels.entry(stream.labels.clone()).or_insert_with(|| stream.clone());
        let min_ts = best.min_ts.min(stream.min_ts);
        let max_ts = best.max_ts.max(stream.max_ts);
        if stream.entries > best.entries {
            *best = stream;
        }
        best.min_ts = min_ts;
        best.max_ts = max_ts;
    }
    by_labels.into_values().collect()
}

/// Returns, for each ingester, the streams that it must skip because another ingester has more entries. The
/// first ingester wins a tie.
pub(crate) fn streams_to_skip(listings: &[&[StreamStats]]) -> Vec<HashSet<StreamId>> {
    struct Leader {
        ingester: usize,
        entries: u64,
    }

    let mut leaders = HashMap::new();
    for (ingester, streams) in listings.iter().enumerate() {
        for &StreamStats { id, entries, .. } in *streams {
            let leader = leaders.entry(id).or_insert(Leader { ingester, entries });
            if entries > leader.entries {
                *leader = Leader { ingester, entries };
            }
        }
    }

    let mut skipped = Vec::with_capacity(listings.len());
    for (ingester, streams) in listings.iter().enumerate() {
        let ids = streams.iter().map(|stream| stream.id);
        skipped.push(ids.filter(|id| leaders[id].ingester != ingester).collect());
    }
    skipped
}
