//! Aggregates the ingesters' entries, deduplicated across replicas and against the table.
//!
//! Entries are compared by key in *time windows*, oldest first, so that memory does not grow with their
//! number. Duplicates have equal timestamps and thus share a window. The first window is all time. A window
//! with too many keys is split in two.
//!
//! The input is one [listing](crate::replicas::plan) per ingester. The replicas of a stream *diverge* if their
//! digests differ. Only streams that diverge, or that overlap the table in time, need their entries compared.
//! An entry's *key* consists of its stream, timestamp and hash.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use parking_lot::Mutex;
use skald_model::time::epoch_day;
use skald_model::{QueryStats, Result, StreamId, TimeRange, Timestamp};
use skald_rpc::ingester::MemorySource;
use skald_rpc::memory::QueryReservation;
use skald_rpc::tasks::{EntryKey, EntryKeysTask, FindEntriesTask, MetricResult, MetricTask, StreamStats};

use super::merge::Aggregates;
use super::{Attempt, ListedStreams, StreamsByIngester};
use crate::metadata::time_span_in;
use crate::removals::RemainingBlocks;
use crate::replicas::{self, KeysBySource, KeysRequest, Plan, Source};

/// Maximum number of times that the ingesters' streams are listed again because too many entries diverge.
const MAX_DIVERGENCE_RETRIES: usize = 2;
/// If more entries than this are in divergent streams, the streams are listed again before comparing entries.
const MAX_DIVERGENT_ENTRIES: u64 = 50_000;
/// The number of keys in a window, which is divided among the ingesters whose entries are compared.
pub(super) const MAX_WINDOW_KEYS: usize = 128 << 10;
/// The minimum number of keys that one ingester may return per window. Without it, a large cluster would need
/// very many small windows, each of which costs a round trip.
const MIN_INGESTER_KEYS: usize = 16 << 10;
/// Fewer keys than this are sorted inline instead of on the work pool.
const MAX_INLINE_KEYS: usize = 4 << 10;
/// The number of entries that one task looks up in blocks. It bounds the task's size and memory.
const MAX_LOOKUP_ENTRIES: usize = 64 << 10;

/// For each source (an ingester or the table), the streams and time ranges whose entries must be compared.
type ComparedRanges = BTreeMap<Source, Vec<(StreamId, TimeRange)>>;
/// The entries that each ingester must exclude, by its index in the listings.
type Exclusions = BTreeMap<usize, HashSet<EntryKey>>;

/// The keys of the ingesters' entries in a window.
enum WindowKeys {
    Complete(KeysBySource),
    /// There are too many. The window must be split at this timestamp, which leaves neither part empty.
    SplitAt(Timestamp),
}

/// An ingester that evaluates streams, and what it has read in earlier windows.
struct Evaluator {
    /// Its index in the listings.
    index: usize,
    /// The streams that the ingester holds but must not aggregate, because another source serves them.
    skip: Arc<HashSet<StreamId>>,
    /// Whether the query statistics already count this ingester.
    is_counted: bool,
    /// The number of this ingester's streams that the query statistics already count.
    streams: u64,
    bytes_read: u64,
}

impl Evaluator {
    fn new(index: usize, skip: HashSet<StreamId>) -> Self {
        Self { index, skip: Arc::new(skip), is_counted: false, streams: 0, bytes_read: 0 }
    }

    /// Adjusts the `stats` of one window, so that the sum over all windows counts this ingester and its
    /// streams only once. Windows mostly contain the same streams, so the total stream count is taken to be
    /// the largest count of any window.
    fn record(&mut self, stats: &mut QueryStats) {
        if self.is_counted {
            stats.ingesters = 0;
        }
        self.is_counted = true;

        stats.streams = stats.streams.saturating_sub(self.streams);
        self.streams += stats.streams;
        self.bytes_read += stats.head_bytes;
    }
}

impl Attempt<'_> {
    /// Aggregates the ingesters' entries, counting each once and none that the table has.
    ///
    /// `speculative` is the result of [`Self::aggregate_speculatively`], which assumes that there are no
    /// duplicates. It is reused if that turns out to be true. Returns `None` if an ingester became
    /// unreachable during the attempt.
    pub(super) async fn aggregate_ingesters(
        &self,
        mut listed: ListedStreams,
        speculative: Option<Vec<MetricResult>>,
    ) -> Result<Option<Vec<MetricResult>>> {
        let mut plan = self.plan(&listed);
        // Replicas usually diverge only because a push is in flight, so a new listing often agrees.
        for _ in 0..MAX_DIVERGENCE_RETRIES {
            if plan.divergent_entries > MAX_DIVERGENT_ENTRIES {
                listed = self.list_streams().await?;
                plan = self.plan(&listed);
            }
        }
        self.aggregate_windows(&listed.listings, plan, speculative).await
    }

    /// Assigns the streams to ingesters. The plan identifies an ingester by its index in `listings`.
    fn plan(&self, ListedStreams { listings, tables }: &ListedStreams) -> Plan {
        let view = self.sources.replicas.view();
        let streams: Vec<&[StreamStats]> = listings.iter().map(|(_, listing)| &listing.streams[..]).collect();

        // Partial aggregates are small, so spreading the work matters more than keeping it in the frontend's zone.
        let preference = self.sources.replicas.preference(listings, &self.task.query, None);
        replicas::plan(
            &streams,
            |stream| tables.iter().filter_map(|table| time_span_in(table, stream)).reduce(|a, b| a.hull(&b)),
            view.write_quorum().size,
            |indexes| {
                let positions: Vec<_> = indexes.iter().map(|index| listings[*index].0).collect();
                self.sources.replicas.has_read_quorum_without(&positions)
            },
            &preference,
        )
    }

    /// Executes `plan` window by window. See [`Self::aggregate_ingesters`].
    async fn aggregate_windows(
        &self,
        listings: &StreamsByIngester,
        plan: Plan,
        mut speculative: Option<Vec<MetricResult>>,
    ) -> Result<Option<Vec<MetricResult>>> {
        let Plan { evaluators, compared, .. } = plan;
        let mut evaluators: Vec<_> =
            evaluators.into_iter().map(|(index, skip)| Evaluator::new(index, skip)).collect();

        // The entries before `start` are aggregated, and their results are in `merged`.
        let mut start = TimeRange::ALL.start;
        let mut merged = None;
        // A stack of the windows that remain, with the oldest on top.
        let mut windows = vec![TimeRange::ALL];
        while let Some(window) = windows.pop() {
            let mut reservation = self.sources.reservation();
            let keys = match self.fetch_keys(listings, &compared, window, &mut reservation).await? {
                Some(WindowKeys::Complete(keys)) => keys,
                Some(WindowKeys::SplitAt(middle)) => {
                    windows.push(TimeRange::new(middle, window.end));
                    windows.push(TimeRange::new(window.start, middle));
                    continue;
                }
                None => return Ok(None),
            };

            let exclude = self.find_exclusions(keys, &compared, &evaluators, &mut reservation).await?;
            if !exclude.is_empty() {
                speculative = None;
            } else if !windows.is_empty() || speculative.is_some() {
                // This window has no duplicates, so it needs no tasks of its own. Either the tasks of a later
                // window cover it, because they begin at `start`, or the speculative result does.
                continue;
            }

            let range = TimeRange::new(start, window.end);
            let Some(results) = self.evaluate(listings, &mut evaluators, range, exclude).await? else {
                return Ok(None);
            };
            if range == TimeRange::ALL {
                // One round of tasks covered everything, so there is nothing to merge.
                return Ok(Some(results));
            }

            drop(reservation);
            merged
                .get_or_insert_with(|| Aggregates::empty(self.query, self.sources.reservation()))
                .add(&self.sources, results)
                .await?;
            start = window.end;
        }

        match merged {
            Some(merged) => Ok(Some(vec![merged.into_result(&self.sources).await?])),
            // No window had duplicates, so the speculative result is valid.
            None => Ok(speculative),
        }
    }

    /// Fetches the keys of the ingesters' `compared` entries in `window`. Returns `None` if an ingester became
    /// unreachable during the attempt.
    async fn fetch_keys(
        &self,
        listings: &StreamsByIngester,
        compared: &ComparedRanges,
        window: TimeRange,
        reservation: &mut QueryReservation,
    ) -> Result<Option<WindowKeys>> {
        let ingesters = compared.keys().filter(|source| **source != Source::Table).count();
        // A window of one nanosecond cannot be split.
        let limit = if window.start + 1 == window.end {
            usize::MAX
        } else {
            (MAX_WINDOW_KEYS / ingesters.max(1)).max(MIN_INGESTER_KEYS)
        };

        let reservation = &Mutex::new(reservation);
        let requests = listings.iter().enumerate().map(|(index, (position, listing))| {
            let source = Source::Ingester(index);
            let streams = compared.get(&source).into_iter().flatten();
            let mut streams: Vec<_> = streams.map(|(id, range)| (*id, range.intersect(&window))).collect();
            streams.retain(|(_, range)| !range.is_empty());

            let fetch = async move {
                let keys =
                    self.ingester_keys(*position, listing.read_lsn, &streams, limit, reservation).await?;
                Ok((source, keys))
            };
            (*position, fetch)
        });
        let Some(responses) = self.sources.replicas.query_assigned(requests).await? else { return Ok(None) };

        let mut keys: KeysBySource = responses.into_iter().map(|(_, response)| response).collect();
        if let Some(truncated) = keys.values_mut().find(|keys| keys.len() >= limit) {
            let middle = truncated.len() / 2;
            let (_, median, _) = truncated.select_nth_unstable_by_key(middle, |key| key.timestamp);
            return Ok(Some(WindowKeys::SplitAt(median.timestamp.max(window.start + 1))));
        }
        Ok(Some(WindowKeys::Complete(keys)))
    }

    /// Fetches up to `limit` keys of `streams` from the ingester at `position` in the view.
    async fn ingester_keys(
        &self,
        position: usize,
        read_lsn: u64,
        streams: &[(StreamId, TimeRange)],
        limit: usize,
        reservation: &Mutex<&mut QueryReservation>,
    ) -> Result<Vec<EntryKey>> {
        let ingester = &self.sources.replicas.view().ingesters()[position].service;
        let mut keys = Vec::new();
        for KeysRequest { range, streams } in replicas::group_requests(streams) {
            let task = EntryKeysTask {
                tenant: self.task.tenant.clone(),
                range,
                streams,
                limit: limit - keys.len(),
                removals: self.task.removals.clone(),
            };
            let received = ingester.entry_keys(task, self.sources.snapshot.version, read_lsn).await?;

            reserve_keys(&mut reservation.lock(), &received)?;
            keys.extend(received);
            if keys.len() >= limit {
                break;
            }
        }
        Ok(keys)
    }

    /// Looks up the ingesters' `keys` in the table, and returns the duplicates. The cost thus depends on the
    /// unflushed entries, not on the size of the table.
    async fn find_exclusions(
        &self,
        mut keys: KeysBySource,
        compared: &ComparedRanges,
        evaluators: &[Evaluator],
        reservation: &mut QueryReservation,
    ) -> Result<Exclusions> {
        let mut candidates = keys_overlapping_table(&keys, compared);
        let tenant = &self.task.tenant;
        let is_short = candidates.len() < MAX_INLINE_KEYS;
        let candidates = self
            .sources
            .frontend
            .pool
            .run_inline_if(is_short, tenant, move |_| {
                candidates.sort_unstable();
                candidates.dedup();
                Ok(candidates)
            })
            .await?;

        for entries in candidates.chunks(MAX_LOOKUP_ENTRIES) {
            let found = self.find_in_table(entries).await?;
            reserve_keys(reservation, &found)?;
            keys.entry(Source::Table).or_default().extend(found);
        }
        drop(candidates);

        let order: Vec<_> = evaluators.iter().map(|evaluator| evaluator.index).collect();
        let is_short = keys.values().map(Vec::len).sum::<usize>() < MAX_INLINE_KEYS;
        self.sources
            .frontend
            .pool
            .run_inline_if(is_short, tenant, move |_| Ok(replicas::exclusions(keys, &order)))
            .await
    }

    /// Returns those of `entries` that the table has.
    async fn find_in_table(&self, entries: &[EntryKey]) -> Result<Vec<EntryKey>> {
        let mut timestamps: Vec<_> = entries.iter().map(|key| key.timestamp).collect();
        timestamps.sort_unstable();
        let Some((first, last)) = timestamps.first().zip(timestamps.last()) else { return Ok(Vec::new()) };

        // The entries match the query's selectors, so the selectors can prune blocks here too.
        let range = TimeRange::inclusive(*first, *last);
        let selectors = self.selectors();
        let days = self.sources.snapshot.load(timestamps.iter().copied().map(epoch_day)).await?;
        let blocks = days.select(range, &selectors).filter(|block| {
            let span = TimeRange::inclusive(block.summary.min_ts, block.summary.max_ts);
            !span.index_range(&timestamps).is_empty()
        });
        let RemainingBlocks { blocks, removals, .. } =
            RemainingBlocks::new(blocks, &self.sources.rules, range);

        let responses = self.sources.fan_out_to_queriers(blocks, |querier, blocks| {
            let task = FindEntriesTask {
                tenant: self.task.tenant.clone(),
                entries: entries.to_vec(),
                removals: removals.clone(),
            };
            async move { querier.find_entries(task, blocks).await }
        });
        Ok(responses.await?.concat())
    }

    /// Runs the metric task on each evaluator, over its entries in `range`. Returns `None` if an ingester
    /// became unreachable during the attempt.
    async fn evaluate(
        &self,
        listings: &StreamsByIngester,
        evaluators: &mut [Evaluator],
        range: TimeRange,
        mut exclude: Exclusions,
    ) -> Result<Option<Vec<MetricResult>>> {
        let tasks = evaluators.iter_mut().map(|evaluator| {
            let (position, listing) = &listings[evaluator.index];
            let source = MemorySource {
                version: self.sources.snapshot.version,
                read_lsn: Some(listing.read_lsn),
                range,
                skip: evaluator.skip.clone(),
                exclude: Arc::new(exclude.remove(&evaluator.index).unwrap_or_default()),
            };
            let max_bytes = self.task.max_bytes.saturating_sub(evaluator.bytes_read);
            let task = MetricTask { max_bytes, ..self.task.clone() };

            let ingester = self.sources.replicas.view().ingesters()[*position].service.clone();
            let run = async move {
                let mut result = ingester.query_metric(task, source).await?;
                evaluator.record(&mut result.stats);
                Ok(result)
            };
            (*position, run)
        });

        let results = self.sources.replicas.query_assigned(tasks).await?;
        Ok(results.map(|all| all.into_iter().map(|(_, result)| result).collect()))
    }
}

/// Returns those of `keys` that are in a time range in which the table also has their stream.
fn keys_overlapping_table(keys: &KeysBySource, compared: &ComparedRanges) -> Vec<EntryKey> {
    let in_table: HashMap<StreamId, TimeRange> =
        compared.get(&Source::Table).into_iter().flatten().copied().collect();
    keys.values()
        .flatten()
        .filter(|key| in_table.get(&key.stream).is_some_and(|range| range.contains(key.timestamp)))
        .copied()
        .collect()
}

/// Adds `keys` to `reservation` twice, because computing the exclusions may copy them.
fn reserve_keys(reservation: &mut QueryReservation, keys: &[EntryKey]) -> Result<()> {
    reservation.grow_to(reservation.bytes() + 2 * size_of_val(keys))
}
