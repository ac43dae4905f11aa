//! The one reader of arrivals. It tells the monitor and subscriptions where entries have arrived since their cursors.
//!
//! Each ingester remembers its arrivals for an hour. A cursor has a position for each of them, so one that does not answer is later asked
//! for all that it has not told. What an ingester has forgotten is in the tables, and is found by the [spans](ArrivalSpan) of the blocks.

mod imports;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use skald_analysis::Analyzer;
use skald_cluster::Topology;
use skald_model::time::{SECOND, TimestampExt as _};
use skald_model::{Error, LabelPolicy, Labels, Result, Selector, TenantId, TimeRange, Timestamp};
use skald_rpc::frontend::Requester;
use skald_rpc::ingester::{ArrivalReport, Arrivals};
use skald_rpc::memory::{QueryMemory, RequestMemory};
use skald_runtime::Clock;
use skald_runtime::pool::WorkPool;
use skald_storage::table::{ArrivalKind, ArrivalSpan, Catalog};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::{Arrival, Source};

/// How long an ingester has to answer. It looks back this much further, to allow for the time that the request takes to arrive.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);
/// The clocks of two members may differ by this much.
const MAX_CLOCK_SKEW: Duration = Duration::from_mins(5);
/// For how long, and how many, rounds serve other subscriptions.
const SHARING_TIME: Duration = Duration::from_secs(8);
const MAX_SHARED_ROUNDS: usize = 4;
const MAX_COMPUTATIONS: usize = 4;

/// Finds and reads new entries. It does nothing unless it is asked.
pub struct Feed {
    clock: Arc<dyn Clock>,
    topology: Arc<Topology>,
    catalog: Arc<Catalog>,
    memory: QueryMemory,
    pool: Arc<WorkPool>,
    /// Newest first. Callers wait here for the one that asks the ingesters.
    rounds: Mutex<VecDeque<Arc<Round>>>,
}

/// Up to where arrivals are accounted for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// Every entry that was acknowledged by this time has been reported.
    pub time: Timestamp,
    /// When each ingester last answered. Empty if the cursor comes from another process.
    #[serde(skip)]
    ingesters: BTreeMap<String, Position>,
}

/// The last answer of an ingester.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Position {
    asked_at: Instant,
    next_serial: u64,
}

/// What has arrived for a selector.
#[derive(Debug, Default)]
pub struct Changes {
    /// The times of the new entries.
    pub arrivals: Vec<Arrival>,
    /// Those of them that were [late](skald_rpc::ingester::ON_TIME), by stream.
    pub late: Vec<LateArrival>,
    /// Where to go on.
    pub cursor: Cursor,
    /// Why some arrivals are not known yet. A later call returns them.
    pub delay: Option<Error>,
}

/// Says that a stream has received entries whose timestamps lie before their arrival.
#[derive(Debug)]
pub struct LateArrival {
    /// `None` if the stream is not known.
    pub labels: Option<Labels>,
    /// When the last of them arrived.
    pub received: Timestamp,
    /// None of them is older.
    pub oldest: Timestamp,
}

/// The answers of all ingesters at one time.
pub(crate) struct Round {
    asked_at: Instant,
    time: Timestamp,
    /// By the name of each ingester, including the absent ones.
    answers: BTreeMap<String, Result<Answer>>,
    /// Whether those that have answered hold every acknowledged entry.
    is_complete: bool,
}

struct Answer {
    lookback: Duration,
    report: ArrivalReport,
}

impl Cursor {
    /// Returns a cursor before everything that has arrived from `time` on.
    pub fn new(time: Timestamp) -> Self {
        Self { time, ingesters: BTreeMap::new() }
    }

    /// Returns how far back the ingester `name` must look if it is asked `at` that instant and `time`.
    fn lookback(&self, name: &str, at: Instant, time: Timestamp) -> Duration {
        self.ingesters.get(name).map_or(time.since(self.time) + MAX_CLOCK_SKEW, |last| at - last.asked_at)
    }
}

impl Feed {
    /// Creates a feed whose readers are charged to `memory`.
    pub fn new(
        clock: Arc<dyn Clock>,
        topology: Arc<Topology>,
        catalog: Arc<Catalog>,
        memory: QueryMemory,
    ) -> Self {
        Self {
            clock,
            topology,
            catalog,
            memory,
            pool: Arc::new(WorkPool::new(MAX_COMPUTATIONS)),
            rounds: Mutex::default(),
        }
    }

    /// Returns the changes of the streams of `selector` since `cursor`, at least once.
    ///
    /// # Errors
    /// Fails if the table is needed and cannot be read.
    pub async fn changes(&self, tenant: &TenantId, selector: &Selector, cursor: &Cursor) -> Result<Changes> {
        let round = self.shared_round(cursor).await;
        let mut changes =
            Changes { cursor: round.advance(cursor), delay: round.delay(), ..Changes::default() };

        for arrivals in round.arrivals().filter(|arrivals| arrivals.tenant == *tenant) {
            changes.add(arrivals, selector, cursor.time);
        }
        if round.has_gap(cursor) {
            for span in self.spans_since(tenant, cursor.time).await? {
                changes.add_flushed(&span, selector, cursor.time);
            }
        }
        Ok(changes)
    }

    async fn shared_round(&self, cursor: &Cursor) -> Arc<Round> {
        let mut rounds = self.rounds.lock().await;
        rounds.retain(|round| round.asked_at.elapsed() < SHARING_TIME);
        if let Some(round) = rounds.iter().find(|round| round.serves(cursor)) {
            return round.clone();
        }

        let round = Arc::new(self.round(cursor, TIMEOUT).await);
        rounds.push_front(round.clone());
        rounds.truncate(MAX_SHARED_ROUNDS);
        round
    }

    /// Asks each ingester what has arrived since `cursor`, and in the `overlap` before.
    pub(crate) async fn round(&self, cursor: &Cursor, overlap: Duration) -> Round {
        let asked_at = Instant::now();
        let time = self.clock.now();
        let view = self.topology.view();

        let calls = view.ingesters().iter().map(async |ingester| {
            let lookback = cursor.lookback(&ingester.name, asked_at, time);
            let report = timeout(TIMEOUT, ingester.service.arrivals(lookback + overlap)).await;
            Ok(Answer { lookback, report: report.map_err(|_| silence(&ingester.name))?? })
        });
        let responses: Vec<Result<_>> = join_all(calls).await;

        let failed = (0..responses.len()).filter(|index| responses[*index].is_err());
        let is_complete = !responses.is_empty() && view.has_read_quorum_without(failed);
        let names = view.ingesters().iter().map(|ingester| ingester.name.clone());
        let absent = view.absent().iter().map(|absent| (absent.name.clone(), Err(silence(&absent.name))));
        Round { asked_at, time, answers: absent.chain(names.zip(responses)).collect(), is_complete }
    }

    /// Returns the times of the lines in the table that arrived since `cursor`, each with the time at which the first of them arrived.
    pub(crate) async fn flushed_since(
        &self,
        tenant: &TenantId,
        cursor: Timestamp,
    ) -> Result<Vec<(Arrival, Timestamp)>> {
        let spans = self.spans_since(tenant, cursor).await?;
        let lines = spans.iter().filter(|span| span.kind != ArrivalKind::Event);
        Ok(lines.map(|span| (flushed_arrival(span, cursor), span.min_received * SECOND)).collect())
    }

    /// Returns the spans of the table's blocks that have entries which arrived since `cursor`.
    async fn spans_since(&self, tenant: &TenantId, cursor: Timestamp) -> Result<Vec<ArrivalSpan>> {
        let second = cursor.minus(MAX_CLOCK_SKEW).div_euclid(SECOND);
        let view = self.catalog.view(tenant).await?;

        let mut spans = Vec::new();
        for (date, _) in view.day_summaries().await?.into_iter().filter(|(_, day)| day.max_received >= second)
        {
            let snapshot = view.load([date]).await?;
            let of_day = snapshot.blocks_for_date(date).iter().flat_map(|block| block.arrivals());
            spans.extend(of_day.filter(|span| span.max_received >= second));
        }
        Ok(spans)
    }

    /// Returns an analyzer that reads through one of the query frontends.
    ///
    /// # Errors
    /// `Unavailable` if there is none.
    pub fn analyzer(&self, tenant: &TenantId, policy: LabelPolicy) -> Result<Analyzer> {
        let view = self.topology.view();
        let frontends = view.frontends();
        let chosen = frontends.get(skald_runtime::random() as usize % frontends.len().max(1));
        let frontend = chosen.ok_or_else(|| Error::unavailable("no query frontend is available"))?;

        Ok(Analyzer {
            frontend: frontend.service.clone(),
            pool: self.pool.clone(),
            memory: RequestMemory::new(self.memory.new_tenant_reservation(tenant)),
            tenant: tenant.clone(),
            policy,
            requester: Requester::Skald,
        })
    }
}

fn silence(ingester: &str) -> Error {
    Error::unavailable(format!("the ingester {ingester} does not answer"))
}

/// Returns the arrival of those entries of `span` that were received since `cursor`.
fn flushed_arrival(span: &ArrivalSpan, cursor: Timestamp) -> Arrival {
    let source = match span.kind {
        ArrivalKind::Live | ArrivalKind::Event => Source::Push,
        ArrivalKind::Import => Source::Import,
    };
    Arrival { times: span.times, received: cursor.max(span.min_received * SECOND), source }
}

impl Round {
    /// Returns what the ingesters report. Replicas report the same.
    fn arrivals(&self) -> impl Iterator<Item = &Arrivals> {
        self.answers.values().flatten().flat_map(|answer| &answer.report.tenants)
    }

    /// Returns the [arrivals](Self::arrivals), each with the serial number from which its streams are new since `cursor`. Those with a
    /// lower one are only in the overlap of two rounds.
    pub(crate) fn arrivals_since(&self, cursor: &Cursor) -> impl Iterator<Item = (&Arrivals, u64)> {
        let reports =
            self.answers.iter().filter_map(|(name, answer)| Some((name, &answer.as_ref().ok()?.report)));
        reports.flat_map(|(name, report)| {
            let last = if report.has_gap { None } else { cursor.ingesters.get(name) };
            let first_serial = last.map_or(0, |last| last.next_serial);
            report.tenants.iter().map(move |arrivals| (arrivals, first_serial))
        })
    }

    /// Returns why the round is incomplete, if it is.
    pub(crate) fn delay(&self) -> Option<Error> {
        let failure = self.answers.values().find_map(|answer| answer.as_ref().err()).cloned();
        (!self.is_complete)
            .then(|| failure.unwrap_or_else(|| Error::unavailable("the ingesters are not known yet")))
    }

    /// Returns `true` if some arrivals since `cursor` may be only in the tables, because an ingester has left or restarted.
    pub(crate) fn has_gap(&self, cursor: &Cursor) -> bool {
        cursor.ingesters.is_empty()
            || cursor.ingesters.keys().any(|name| !self.answers.contains_key(name))
            || self.answers.values().flatten().any(|answer| answer.report.has_gap)
    }

    /// Returns `cursor`, moved past this round.
    pub(crate) fn advance(&self, cursor: &Cursor) -> Cursor {
        let positions = self.answers.iter().filter_map(|(name, answer)| {
            let position = match answer {
                Ok(answer) => Position { asked_at: self.asked_at, next_serial: answer.report.next_serial },
                Err(_) => *cursor.ingesters.get(name)?,
            };
            Some((name.clone(), position))
        });
        Cursor {
            time: if self.is_complete { self.time } else { cursor.time },
            ingesters: positions.collect(),
        }
    }

    /// Returns `true` if it has what follows `cursor`. One that reaches much further back would have its entries read again.
    fn serves(&self, cursor: &Cursor) -> bool {
        self.answers.iter().all(|(name, answer)| {
            let needed = cursor.lookback(name, self.asked_at, self.time);
            let fits =
                |answer: &Answer| !needed.is_zero() && (needed..=2 * needed).contains(&answer.lookback);
            answer.as_ref().ok().is_none_or(fits)
        })
    }
}

impl Changes {
    /// Adds those of `arrivals` that may match `selector`. They were all `received` at that time or later.
    fn add(&mut self, arrivals: &Arrivals, selector: &Selector, received: Timestamp) {
        let arrival = |times: TimeRange, source| Arrival { times, received, source };
        if selector.names_events() {
            return self
                .arrivals
                .extend(arrivals.event_ranges.iter().map(|times| arrival(*times, Source::Push)));
        }
        self.arrivals.extend(arrivals.history_ranges.iter().map(|times| arrival(*times, Source::Import)));

        let streams = arrivals
            .streams
            .iter()
            .filter(|stream| !stream.is_history && selector.matches(stream.labels.as_ref()));
        let mut matched = streams.clone().map(|stream| stream.times).reduce(|all, times| all.hull(&times));
        if arrivals.streams.is_empty() {
            matched = Some(TimeRange::ALL);
            self.late.extend(arrivals.ranges.first().map(|first| LateArrival {
                labels: None,
                received,
                oldest: first.start,
            }));
        }

        let live = arrivals.ranges.iter().filter_map(|range| Some(range.intersect(&matched?)));
        self.arrivals
            .extend(live.filter(|times| !times.is_empty()).map(|times| arrival(times, Source::Push)));
        self.late.extend(streams.filter(|stream| stream.late_at > 0).map(|stream| LateArrival {
            labels: Some(stream.labels.clone()),
            received: stream.late_at,
            oldest: stream.times.start.max(received.minus(stream.lateness)),
        }));
    }

    /// Adds the entries of a block's `span` if they may match `selector`, as far as they were received since `cursor`.
    fn add_flushed(&mut self, span: &ArrivalSpan, selector: &Selector, cursor: Timestamp) {
        if (span.kind == ArrivalKind::Event) != selector.names_events() {
            return;
        }
        self.arrivals.push(flushed_arrival(span, cursor));
        if span.kind != ArrivalKind::Import {
            let received = span.min_received * SECOND;
            self.late.push(LateArrival { labels: None, received, oldest: span.times.start });
        }
    }
}

#[cfg(test)]
mod tests {
    use skald_rpc::ingester::StreamArrival;

    use super::*;

    /// Returns a round `seconds` after `start`, in which the ingester `a` answers, and `b` if it is `Some(true)`.
    fn round(start: Instant, seconds: u64, b: Option<bool>) -> Round {
        let answer = |is_up: bool| {
            let answer = Answer { lookback: Duration::ZERO, report: ArrivalReport::default() };
            if is_up { Ok(answer) } else { Err(Error::unavailable("frozen")) }
        };
        let answers = [("a", true)].into_iter().chain(b.map(|is_up| ("b", is_up)));
        Round {
            asked_at: start + Duration::from_secs(seconds),
            time: seconds as i64 * SECOND,
            answers: answers.map(|(name, is_up)| (name.to_owned(), answer(is_up))).collect(),
            is_complete: b != Some(false),
        }
    }

    #[test]
    fn a_silent_ingester_is_asked_for_all_that_it_has_not_told() {
        let start = Instant::now();
        let mut cursor = round(start, 10, Some(true)).advance(&Cursor::default());
        cursor = round(start, 40, Some(false)).advance(&cursor);

        let lookbacks =
            ["a", "b"].map(|name| cursor.lookback(name, start + Duration::from_secs(50), 50 * SECOND));
        assert_eq!(lookbacks.map(|lookback| lookback.as_secs()), [10, 40]);
        assert_eq!(cursor.time, 10 * SECOND);
    }

    #[test]
    fn what_an_ingester_has_left_behind_is_in_the_table() {
        let start = Instant::now();
        let cursor = round(start, 10, Some(true)).advance(&Cursor::default());
        assert_eq!(
            [Some(true), Some(false), None].map(|b| round(start, 20, b).has_gap(&cursor)),
            [false, false, true]
        );
    }

    #[test]
    fn streams_of_the_last_round_are_not_new_unless_the_ingester_has_restarted() {
        let start = Instant::now();
        let round = |seconds, next_serial, has_gap| {
            let arrivals = Arrivals {
                tenant: TenantId::new("t").unwrap(),
                ranges: Vec::new(),
                streams: Vec::new(),
                alarms: Vec::new(),
                event_ranges: Vec::new(),
                history_ranges: Vec::new(),
            };
            let report = ArrivalReport { tenants: vec![arrivals], has_gap, next_serial };
            let answers = [("a".to_owned(), Ok(Answer { lookback: Duration::ZERO, report }))].into();
            Round { answers, ..round(start, seconds, None) }
        };
        let first_serial = |round: Round, cursor| round.arrivals_since(cursor).next().unwrap().1;

        let new = Cursor::default();
        let cursor = round(10, 7, false).advance(&new);
        assert_eq!(first_serial(round(10, 7, false), &new), 0);
        assert_eq!(first_serial(round(20, 9, false), &cursor), 7);
        assert_eq!(first_serial(round(20, 2, true), &cursor), 0);
    }

    fn selector(text: &str) -> Selector {
        skald_model::label_text::parse_selector(text).unwrap()
    }

    fn times(changes: &Changes, source: Source) -> Vec<[Timestamp; 2]> {
        let arrivals = changes.arrivals.iter().filter(|arrival| arrival.source == source);
        arrivals.map(|arrival| [arrival.times.start, arrival.times.end]).collect()
    }

    #[test]
    fn a_block_tells_imports_and_events_from_live_lines() {
        let read = |text| {
            let mut changes = Changes::default();
            for (kind, timestamp) in
                [(ArrivalKind::Live, 1), (ArrivalKind::Import, 3), (ArrivalKind::Event, 5)]
            {
                changes.add_flushed(&ArrivalSpan::for_entry(kind, timestamp, 9), &selector(text), 0);
            }
            changes
        };

        let lines = read(r#"{app="a"}"#);
        assert_eq!(
            (times(&lines, Source::Push), times(&lines, Source::Import)),
            (vec![[1, 2]], vec![[3, 4]])
        );
        assert_eq!(Vec::from_iter(lines.late.iter().map(|late| late.oldest)), [1]);
        assert_eq!(times(&read(r#"{__event__="run"}"#), Source::Push), [[5, 6]]);
    }

    #[test]
    fn an_imported_stream_adds_no_live_times() {
        let stream = |start, is_history| StreamArrival {
            labels: Labels::from_pairs([("app", "a")]),
            substream: Labels::empty(),
            times: TimeRange::new(start, start + 1),
            has_step: false,
            ends_with_step: false,
            has_alarm: false,
            is_history,
            lateness: Duration::ZERO,
            late_at: 0,
            serial: 0,
        };
        let arrivals = Arrivals {
            tenant: TenantId::new("t").unwrap(),
            ranges: vec![TimeRange::new(0, 10)],
            streams: vec![stream(1, true), stream(3, false), stream(3, true), stream(5, true)],
            alarms: Vec::new(),
            event_ranges: Vec::new(),
            history_ranges: vec![TimeRange::new(0, 10)],
        };

        let mut changes = Changes::default();
        changes.add(&arrivals, &selector(r#"{app="a"}"#), 0);
        assert_eq!(times(&changes, Source::Push), [[3, 4]]);
    }
}
