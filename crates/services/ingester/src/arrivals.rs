//! Remembers in which streams and for which times each tenant has recently pushed entries.
//!
//! The monitor and subscriptions read only there. They thus spend nothing on an idle tenant, and miss no entry that arrives late.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use skald_diagnosis::identity::{self, POD_NAME, TRAINING, has_pod, is_reports, shows_training, substream};
use skald_diagnosis::{airflow, has_nan};
use skald_formats::state_report::REPETITION_TEXT;
use skald_model::time::{DAY, MINUTE, SECOND, TimestampExt as _};
use skald_model::{
    Batch, BatchStream, EntryRef, Labels, PushStamp, StreamId, TenantId, TimeRange, Timestamp, events,
};
use skald_records::level::DETECTED_LEVEL;
use skald_records::origin::Origin;
use skald_rpc::ingester::{ArrivalReport, Arrivals, ON_TIME, StreamArrival};
use tokio::time::Instant;

/// How long an arrival is remembered.
const RETENTION: Duration = Duration::from_hours(1);
const HOUR: i64 = 60 * MINUTE;
const YEAR: i64 = 365 * DAY;

/// The memory for the notes of all streams, and the size of those in one report. A tenant beyond them is reported without its streams.
const MAX_NOTE_BYTES: usize = 32 << 20;
const MAX_REPORT_BYTES: usize = 3 << 20;
/// Such a tenant is still reported with this many streams that have an alarm, so that a crash need not wait for a search.
const MAX_ALARMS: usize = 1000;

/// Times of arrival are monotonic, so that a step of the clock hides nothing.
pub(crate) struct ArrivalLog {
    started: Instant,
    state: Mutex<State>,
}

struct State {
    tenants: BTreeMap<TenantId, Tenant>,
    note_bytes: usize,
    next_serial: u64,
    pruned: Instant,
}

#[derive(Default)]
struct Tenant {
    slots: Slots,
    event_slots: Slots,
    history_slots: Slots,
    /// By stream, and by the labels of the substream if those are others.
    notes: BTreeMap<(StreamId, Option<Labels>), Note>,
    /// When a stream last found no room for its note.
    overflowed: Option<Instant>,
}

/// When each slot of time last got an entry, by the slot's start and end.
#[derive(Default)]
struct Slots(BTreeMap<(Timestamp, Timestamp), Instant>);

/// When a stream last got each kind of line. Notes merge by maximum, so replicas and replays are harmless.
struct Note {
    labels: Labels,
    substream: Option<Labels>,
    times: TimeRange,
    line: Instant,
    step: Option<Instant>,
    alarm: Option<Instant>,
    ends_with_step: bool,
    /// Of a line that its sender does not state to be history.
    live: Option<Instant>,
    lateness: Duration,
    late_at: Timestamp,
    serial: u64,
}

impl ArrivalLog {
    pub(crate) fn new() -> Self {
        let started = Instant::now();
        Self {
            started,
            state: Mutex::new(State {
                tenants: BTreeMap::new(),
                note_bytes: 0,
                next_serial: 0,
                pruned: started,
            }),
        }
    }

    /// Records that the entries of `batch` became visible `now`.
    pub(crate) fn record(&self, tenant: &TenantId, batch: &Batch, stamp: &PushStamp, now: Timestamp) {
        let logs = batch.streams.iter().filter(|stream| stream.labels.get(events::LABEL).is_none());
        let found = slots(batch, logs.clone(), now);
        let changes = batch
            .streams
            .iter()
            .filter(|stream| matches!(stream.labels.get(events::LABEL), Some(events::RUN | events::NODE)));
        let found_events = slots(batch, changes, now);
        if found.is_empty() && found_events.is_empty() {
            return;
        }

        // One search of the body spares most batches a search of each line.
        let may_train = TRAINING[0].is_match_in_bytes(&batch.entries.body);
        // A replay of the WAL does not make its entries late.
        let received = now.min((stamp.second + 1).saturating_mul(SECOND));
        let may_have_pods = POD_NAME.is_match_in_bytes(&batch.entries.metadata);
        let may_have_statements = airflow::may_announce(&batch.entries.body);
        let mut notes = Vec::new();
        for stream in logs {
            if may_have_statements {
                notes.extend(
                    statement_notes(batch, stream, received).into_iter().map(|note| (stream.id, note)),
                );
            }
            let note = |entries: &[EntryRef]| Note::new(batch, stream, entries, may_train, received);
            if !may_have_pods || has_pod(&stream.labels) {
                notes.extend(note(batch.stream_entries(stream)).map(|note| (stream.id, note)));
                continue;
            }
            for (labels, entries) in substreams(batch, stream) {
                let substream = (labels != stream.labels).then_some(labels);
                notes.extend(note(&entries).map(|note| (stream.id, Note { substream, ..note })));
            }
        }

        let state = &mut *self.state.lock();
        let arrived = Instant::now();
        state.prune(arrived);
        let tenant = state.tenants.entry(tenant.clone()).or_default();
        let log_slots = if stamp.is_history { &mut tenant.history_slots } else { &mut tenant.slots };
        log_slots.add(&found, arrived);
        tenant.event_slots.add(&found_events, arrived);
        let serial = state.next_serial;
        state.next_serial += 1;
        for (id, mut note) in notes {
            note.serial = serial;
            if stamp.is_history {
                note = Note { live: None, lateness: Duration::ZERO, late_at: 0, ..note };
            }
            let key = (id, note.substream.clone());
            if let Some(known) = tenant.notes.get_mut(&key) {
                known.merge(&note);
            } else if state.note_bytes < MAX_NOTE_BYTES {
                state.note_bytes += note.bytes();
                tenant.notes.insert(key, note);
            } else {
                tenant.overflowed = Some(arrived);
            }
        }
    }

    /// Returns what has arrived `within` this time.
    pub(crate) fn report(&self, within: Duration) -> ArrivalReport {
        let now = Instant::now();
        let is_new = |arrived: Instant| now.duration_since(arrived) <= within;

        let mut tenants = Vec::new();
        let mut spare_bytes = MAX_REPORT_BYTES;
        let state = self.state.lock();
        for (id, tenant) in &state.tenants {
            let ranges = tenant.slots.ranges(is_new);
            let event_ranges = tenant.event_slots.ranges(is_new);
            let history_ranges = tenant.history_slots.ranges(is_new);
            let firsts = [&ranges, &event_ranges, &history_ranges].map(|ranges| ranges.first());
            let Some(oldest) = firsts.into_iter().flatten().map(|range| range.start).min() else { continue };

            let notes = tenant.notes.values().filter(|note| is_new(note.line));
            let bytes: usize = notes.clone().map(Note::bytes).sum();
            let mut streams = Vec::new();
            let mut alarms = Vec::new();
            if bytes <= spare_bytes && !tenant.overflowed.is_some_and(is_new) {
                spare_bytes -= bytes;
                streams.extend(notes.map(|note| note.to_arrival(oldest, is_new)));
            } else {
                for note in notes.filter(|note| note.alarm.is_some_and(is_new)).take(MAX_ALARMS) {
                    let Some(rest) = spare_bytes.checked_sub(note.bytes()) else { break };
                    spare_bytes = rest;
                    alarms.push(note.to_arrival(oldest, is_new));
                }
            }
            let tenant = id.clone();
            tenants.push(Arrivals { tenant, ranges, streams, alarms, event_ranges, history_ranges });
        }
        ArrivalReport {
            tenants,
            has_gap: within > RETENTION || is_new(self.started),
            next_serial: state.next_serial,
        }
    }
}

impl Note {
    /// Returns `None` for a stream without entries.
    fn new(
        batch: &Batch,
        stream: &BatchStream,
        entries: &[EntryRef],
        may_train: bool,
        received: Timestamp,
    ) -> Option<Self> {
        let line = |entry| batch.entries.line(entry);
        let times = entries.iter().map(|entry| entry.timestamp);
        let step =
            if may_train { entries.iter().rposition(|entry| shows_training(line(entry))) } else { None };

        let has_alarm = if is_reports(&stream.labels) {
            entries.iter().any(|entry| !String::from_utf8_lossy(line(entry)).contains(REPETITION_TEXT))
        } else {
            // Entries that have only their level share their metadata.
            let mut distinct = entries
                .chunk_by(|a, b| a.metadata_start == b.metadata_start)
                .map(|run| batch.entries.metadata(&run[0]));
            distinct
                .any(|metadata| matches!(metadata.get(DETECTED_LEVEL), Some("error" | "critical" | "fatal")))
                || step.is_some_and(|step| has_nan(&String::from_utf8_lossy(line(&entries[step]))))
        };

        let times = TimeRange::inclusive(times.clone().min()?, times.max()?);
        let lateness = received.since(times.start);
        let now = Instant::now();
        Some(Self {
            labels: stream.labels.clone(),
            substream: None,
            times,
            line: now,
            step: step.map(|_| now),
            alarm: has_alarm.then_some(now),
            ends_with_step: step == Some(entries.len() - 1),
            live: Some(now),
            lateness,
            late_at: if lateness > ON_TIME { received } else { 0 },
            serial: 0,
        })
    }

    /// Returns what has happened at the instants that are new. None of those entries is older than `oldest`.
    fn to_arrival(&self, oldest: Timestamp, is_new: impl Fn(Instant) -> bool) -> StreamArrival {
        StreamArrival {
            labels: self.labels.clone(),
            substream: self.substream.as_ref().unwrap_or(&self.labels).clone(),
            times: TimeRange::new(self.times.start.max(oldest).min(self.times.end - 1), self.times.end),
            has_step: self.step.is_some_and(&is_new),
            ends_with_step: self.ends_with_step,
            has_alarm: self.alarm.is_some_and(&is_new),
            is_history: !self.live.is_some_and(&is_new),
            lateness: self.lateness,
            late_at: self.late_at,
            serial: self.serial,
        }
    }

    fn merge(&mut self, later: &Self) {
        self.times = self.times.hull(&later.times);
        self.line = self.line.max(later.line);
        self.step = self.step.max(later.step);
        self.alarm = self.alarm.max(later.alarm);
        self.ends_with_step = later.ends_with_step;
        self.live = self.live.max(later.live);
        self.lateness = self.lateness.max(later.lateness);
        self.late_at = self.late_at.max(later.late_at);
        self.serial = later.serial;
    }

    fn bytes(&self) -> usize {
        let substream = self.substream.as_ref().map_or(0, |labels| labels.packed().len());
        size_of::<(StreamId, Option<Labels>, Self)>() + self.labels.packed().len() + substream
    }
}

impl State {
    fn prune(&mut self, now: Instant) {
        if now - self.pruned < Duration::from_mins(1) {
            return;
        }
        self.pruned = now;

        for tenant in self.tenants.values_mut() {
            for Slots(slots) in [&mut tenant.slots, &mut tenant.event_slots, &mut tenant.history_slots] {
                slots.retain(|_, arrived| now - *arrived <= RETENTION);
            }
            tenant.notes.retain(|_, note| now - note.line <= RETENTION);
        }
        self.tenants.retain(|_, tenant| {
            [&tenant.slots, &tenant.event_slots, &tenant.history_slots]
                .iter()
                .any(|slots| !slots.0.is_empty())
        });
        self.note_bytes =
            self.tenants.values().flat_map(|tenant| tenant.notes.values()).map(Note::bytes).sum();
    }
}

impl Slots {
    fn add(&mut self, slots: &[TimeRange], arrived: Instant) {
        self.0.extend(slots.iter().map(|slot| ((slot.start, slot.end), arrived)));
    }

    fn ranges(&self, is_new: impl Fn(Instant) -> bool) -> Vec<TimeRange> {
        let recent = self.0.iter().filter(|(_, arrived)| is_new(**arrived));
        TimeRange::merge(recent.map(|((start, end), _)| TimeRange::new(*start, *end)).collect())
    }
}

/// Returns a note for each of Airflow's statements in `stream`, as if it were a state report in a substream of its own.
fn statement_notes(batch: &Batch, stream: &BatchStream, received: Timestamp) -> Vec<Note> {
    let mut notes = Vec::new();
    for entry in
        batch.stream_entries(stream).iter().filter(|entry| airflow::may_announce(batch.entries.line(entry)))
    {
        let statements =
            identity::statements(&stream.labels, batch.entries.metadata(entry), batch.entries.line(entry));
        for statement in statements.iter().filter(|statement| statement.announces()) {
            let Some(note) = Note::new(batch, stream, std::slice::from_ref(entry), false, received) else {
                continue;
            };
            notes.push(Note {
                substream: Some(identity::statement_labels(&stream.labels, statement)),
                // A DAG run may have thousands of tasks, and only its end is urgent.
                alarm: statement.report.part.is_empty().then_some(note.line),
                ..note
            });
        }
    }
    notes
}

/// Returns the entries of `stream` by the labels of their substream.
fn substreams(batch: &Batch, stream: &BatchStream) -> BTreeMap<Labels, Vec<EntryRef>> {
    let writer =
        |entry: &EntryRef| Origin::new(stream.labels.as_ref(), batch.entries.metadata(entry)).writer();
    let is_same_writer = |a: &EntryRef, b: &EntryRef| {
        batch.entries.metadata(a) == batch.entries.metadata(b) || writer(a).eq(writer(b))
    };

    let mut substreams = BTreeMap::<_, Vec<_>>::new();
    for entries in batch.stream_entries(stream).chunk_by(is_same_writer) {
        let labels = substream(&stream.labels, batch.entries.metadata(&entries[0]));
        substreams.entry(labels).or_default().extend_from_slice(entries);
    }
    substreams
}

fn slots<'b>(
    batch: &Batch,
    streams: impl Iterator<Item = &'b BatchStream>,
    now: Timestamp,
) -> Vec<TimeRange> {
    let mut found = Vec::<TimeRange>::new();
    for entry in streams.flat_map(|stream| batch.stream_entries(stream)) {
        if !found.last().is_some_and(|slot| slot.contains(entry.timestamp)) {
            found.push(slot(entry.timestamp, now));
        }
    }
    found
}

/// The further an entry is from the present, the coarser is its slot. That bounds the slots of any timestamps to about 35,000.
fn slot(timestamp: Timestamp, now: Timestamp) -> TimeRange {
    let length = match now.saturating_sub(timestamp).saturating_abs() {
        ..HOUR => 2 * SECOND,
        HOUR..DAY => MINUTE,
        DAY..YEAR => HOUR,
        _ => 32 * DAY,
    };
    let start = timestamp.saturating_sub(timestamp.rem_euclid(length));
    TimeRange::new(start, start.saturating_add(length))
}

#[cfg(test)]
mod tests {
    use skald_model::batch::Entries;

    use super::*;

    const NOW: Timestamp = 1000 * DAY;

    fn batch(label: &str, ages: &[i64]) -> Batch {
        let entry = |age: &i64| EntryRef {
            timestamp: NOW - age,
            line_start: 0,
            line_len: 0,
            metadata_start: 0,
            metadata_len: 0,
        };
        let labels = Labels::from_pairs([(label, "x")]);
        Batch {
            streams: vec![BatchStream { id: StreamId(1), labels, entries: 0..ages.len() as u32 }],
            entries: Entries { refs: ages.iter().map(entry).collect(), ..Entries::default() },
        }
    }

    fn record(log: &ArrivalLog, batch: &Batch, now: Timestamp, is_history: bool) {
        let stamp = PushStamp {
            origin: 0,
            sequence: 0,
            second: now / SECOND,
            partial: false,
            imported: false,
            is_history,
        };
        log.record(&TenantId::new("t").unwrap(), batch, &stamp, now);
    }

    #[tokio::test(start_paused = true)]
    async fn reports_the_times_of_recently_pushed_logs() {
        let log = ArrivalLog::new();
        record(&log, &batch("app", &[5 * MINUTE]), NOW - MINUTE, false);
        tokio::time::advance(Duration::from_mins(1)).await;
        record(&log, &batch("app", &[SECOND, 3 * SECOND, DAY]), NOW, false);
        record(&log, &batch(events::LABEL, &[2 * DAY]), NOW, false);

        let report = log.report(Duration::from_secs(10));
        assert_eq!(
            report.tenants[0].ranges,
            [TimeRange::new(NOW - DAY, NOW - DAY + HOUR), TimeRange::new(NOW - 4 * SECOND, NOW)]
        );
        let [stream] = &report.tenants[0].streams[..] else { panic!("{report:?}") };
        assert_eq!((stream.lateness, stream.late_at), (Duration::from_hours(24), NOW));
        assert!(!report.has_gap);

        assert!(log.report(Duration::from_mins(2)).has_gap);
        tokio::time::advance(Duration::from_mins(1)).await;
        assert!(log.report(Duration::from_secs(10)).tenants.is_empty());
    }

    #[test]
    fn names_the_streams_with_an_alarm_among_too_many() {
        let log = ArrivalLog::new();
        let mut push = batch("app", &[SECOND]);
        let report = Labels::from_pairs([("job_id", "7"), ("stream", "run_state")]);
        push.streams.push(BatchStream { id: StreamId(2), labels: report.clone(), entries: 0..1 });
        record(&log, &push, NOW, false);
        let few = log.report(RETENTION).tenants.remove(0);
        assert_eq!((few.streams.len(), few.alarms.len()), (2, 0));

        let quiet = push.streams[0].clone();
        push.streams =
            Vec::from_iter((3..40_000).map(|id| BatchStream { id: StreamId(id), ..quiet.clone() }));
        record(&log, &push, NOW, false);
        let many = log.report(RETENTION).tenants.remove(0);
        assert_eq!((many.streams.len(), many.ranges.len()), (0, 1));
        assert_eq!(Vec::from_iter(many.alarms.iter().map(|alarm| &alarm.labels)), [&report]);
    }

    #[test]
    fn keeps_stated_history_apart() {
        let log = ArrivalLog::new();
        record(&log, &batch("app", &[DAY]), NOW, true);

        let arrivals = log.report(RETENTION).tenants.remove(0);
        assert_eq!((arrivals.ranges.len(), arrivals.history_ranges.len()), (0, 1));
        assert!(arrivals.streams[0].is_history);
    }

    proptest::proptest! {
        #[test]
        fn every_timestamp_has_a_slot(timestamp in 0..Timestamp::MAX) {
            proptest::prop_assert!(slot(timestamp, NOW).contains(timestamp));
        }
    }
}
