//! Examines one run, and writes its events.

use std::time::Duration;

use skald_analysis::Analyzer;
use skald_diagnosis::airflow::{DAG_FILE, MAX_PARSE_INTERVAL};
use skald_diagnosis::identity::is_airflow;
use skald_diagnosis::{Run, Status};
use skald_model::time::TimestampExt as _;
use skald_model::{Labels, Result, TimeRange, Timestamp, events};
use skald_runs::events::{EventKind, RunEvent, STATUS_INTERVAL, incident_id};
use skald_runs::watch::{self, Examination};
use skald_runs::{Locator, MAX_REACH};
use xxhash_rust::xxh3::xxh3_64;

use super::Tenant;
use super::erasure::INTERVALS_UNTIL_SEEN;
use crate::lifecycle::{self, Phase, State};
use crate::news::Novelty;
use crate::tracker::{Record, Tracker};
use crate::writer::Entry;

/// A failure on a known node is examined again after this many intervals, because the kernel log comes from another collector.
const SECOND_LOOK: u32 = 5;
/// After the monitor has started, agents get this many intervals to deliver what they hold, before silence counts.
const RECONNECTION: u32 = 30;
/// A trial that has ended this long before the last line of its process is judged by its own time.
const OLD_TRIAL: Duration = Duration::from_hours(1);
/// The events of a run that has ended are at most this much newer than its last line.
const MAX_EVENT_DELAY: Duration = Duration::from_hours(7 * 24);
/// Bounds the work of one check. The next check goes on with the rest.
const MAX_INTERMISSIONS: usize = 100;

impl Tenant {
    /// Examines a run, and writes an event if its state has changed. After an error, the run is still due.
    pub(super) async fn check(&mut self, tracker: &mut Tracker) -> Result<()> {
        let analyzer = self.analyzer()?;
        let interval = self.context.interval;
        let now = self.now();
        let active = TimeRange::new(tracker.since, Timestamp::MAX);
        let mut examinations =
            self.examine(&analyzer, &tracker.locator, active, tracker.own_time(now)).await?;

        // The lines of a task may explain its DAG run, which has a tracker of its own.
        let is_foreign = |examination: &mut Examination| {
            is_airflow(&examination.locator.key.by) && examination.locator.key != tracker.locator.key
        };
        for Examination { locator, .. } in Vec::from_iter(examinations.extract_if(.., is_foreign)) {
            if tracker.has_new_alarm()
                && let Some(dag) = self.admit(Tracker::new(locator), tracker.novelty())
            {
                dag.request(now);
            }
        }

        let mut held_until = None;
        let mut needs_second_look = false;
        let mut since = tracker.locator.last;
        for examination in &examinations {
            let Examination { run, locator, .. } = examination;
            let mut state = State { run, phase: Phase::new(examination, tracker.own_time(now)) };
            let trial = trial(examination);
            let record = tracker.records.get(&trial).copied();
            // What keeps a run from starting is over only when it starts.
            state.phase.needs_action |= state.phase.status == Status::Waiting
                && record.is_some_and(|record| record.phase.needs_action);
            // A new tracker knows only of the entries that have just arrived, and owes nothing for earlier ones.
            tracker.intermissions.entry(trial).or_insert(tracker.locator.first);
            tracker.locator.extend(locator.times());
            tracker.locator.ranks = locator.ranks;

            let mut settled_at = tracker.settled_at(run, state.phase, examinations.len() > 1, interval, now);
            let is_silent = matches!(state.phase.status, Status::Stalled | Status::Lost);
            if let Some(resumed_at) = self.resumed_at
                && is_silent
                && tracker.novelty() != Novelty::History
            {
                settled_at = settled_at.max(resumed_at.plus(interval * RECONNECTION));
            }
            let mut is_change = record.is_none_or(|record| record.phase != state.phase);
            if examination.is_crash_loop
                && let Some(time) = tracker.loop_settled_at(state.phase, record, interval)
            {
                settled_at = time;
                is_change = true;
            }
            let is_held = is_change && settled_at > now;

            // A process that has new lines may also have old trials.
            let mut novelty = tracker.novelty();
            if record.is_none() && tracker.locator.last.since(locator.last) > OLD_TRIAL {
                novelty = novelty.min(Novelty::new(false, locator.last, now));
            }
            // The time of a late event does not tell whether it was read, so it is written again as it was.
            if novelty == Novelty::News
                && state.phase.has_ended
                && tracker.is_retold(record, state.phase, locator.last)
            {
                novelty = Novelty::History;
            }

            // A script that starts job after job may never settle. Only its latest failures can still turn out to be retried.
            let until = if is_held { tracker.own_time(now).minus(interval) } else { Timestamp::MAX };
            let is_behind = novelty == Novelty::News
                && !self.record_missed_failures(&analyzer, examination, tracker, until).await?;
            if is_held || is_behind || !state.phase.has_ended {
                since = since.min(locator.first);
            }
            if is_held || is_behind {
                held_until = held_until.max(Some(if is_behind { now } else { settled_at }));
                continue;
            }

            tracker.intermissions.extend(examination.intermissions.last().map(|last| (trial, last.end)));
            let record = self.record(&analyzer, examination, state, tracker, novelty).await?;
            needs_second_look |=
                record.time >= now && state.phase.status == Status::Failed && !run.nodes.is_empty();
            // Nothing announces that a DAG file imports again.
            needs_second_look |= locator.key.by == DAG_FILE
                && run.is_incident()
                && now.since(locator.last) < MAX_PARSE_INTERVAL;
        }

        // The lines of the other open ones are gone.
        let trials: Vec<_> = examinations.iter().map(trial).collect();
        tracker.records.retain(|trial, record| record.phase.has_ended || trials.contains(trial));
        tracker
            .intermissions
            .retain(|trial, _| tracker.records.contains_key(trial) || trials.contains(trial));
        tracker.since = since;
        tracker.set_examined(held_until, now);
        if needs_second_look {
            tracker.request(now.plus(interval * SECOND_LOOK));
        }
        Ok(())
    }

    async fn examine(
        &self,
        analyzer: &Analyzer,
        locator: &Locator,
        active: TimeRange,
        now: Timestamp,
    ) -> Result<Vec<Examination>> {
        self.context.metrics.examinations.inc();
        Box::pin(watch::examine(analyzer, &*self.context.services.limits, locator, active, now)).await
    }

    /// Writes the events of the failures that came and went between two examinations, as when a script starts its next trial at once.
    /// Ignores the intermissions that end after `until`. Returns `false` if it has left others for the next check.
    async fn record_missed_failures(
        &mut self,
        analyzer: &Analyzer,
        examination: &Examination,
        tracker: &mut Tracker,
        until: Timestamp,
    ) -> Result<bool> {
        let Examination { locator, intermissions, .. } = examination;
        let trial = trial(examination);
        let examined = tracker.intermissions.get(&trial).copied();

        // A job that has exited with 0 is examined too, because its lines may show a crash or a NaN.
        let mut pending =
            intermissions.iter().filter(|range| Some(range.end) > examined && range.end <= until);
        for range in pending.by_ref().take(MAX_INTERMISSIONS) {
            for past in self.examine(analyzer, locator, *range, range.end).await? {
                let state = State { run: &past.run, phase: Phase::new(&past, range.end) };
                // After a restart or a late report, an intermission is examined again.
                if state.phase.has_ended
                    && state.phase.is_incident()
                    && past.locator.key == locator.key
                    && !is_recorded(analyzer, &past).await?
                {
                    self.record(analyzer, &past, state, tracker, Novelty::News).await?;
                }
            }
            tracker.intermissions.insert(trial, range.end);
        }
        Ok(pending.next().is_none())
    }

    /// Writes what the stored events of the run lack, and returns the record that `tracker` then has of it.
    async fn record(
        &mut self,
        analyzer: &Analyzer,
        examination: &Examination,
        state: State<'_>,
        tracker: &mut Tracker,
        mut novelty: Novelty,
    ) -> Result<Record> {
        let record = tracker.records.get(&trial(examination)).copied();
        let locator = &examination.locator;
        let now = self.now();
        let news_time = (novelty == Novelty::News).then_some(now);
        let is_fresh = |time: Timestamp| state.phase.has_ended || now.since(time) < STATUS_INTERVAL;
        let digest = Some(state.digest());
        if let Some(record) =
            record.filter(|record| !record.is_doubted && record.digest == digest && is_fresh(record.time))
        {
            return Ok(record);
        }

        let stored = self.latest_event(analyzer, locator, novelty).await?;
        // The failure of an earlier job may have been written after this one, which must be the latest event again, but is no news.
        if let Some(latest) = stored.as_ref().and_then(RunEvent::incident)
            && latest != incident_id(&locator.key, state.run)
            && is_recorded(analyzer, examination).await?
        {
            novelty = Novelty::History;
        }
        // An event that a delete request has erased keeps its time, so that it is not told twice.
        let erased = record.filter(|record| {
            record.phase == state.phase && stored.as_ref().is_none_or(|stored| stored.time < record.time)
        });
        let mut events = lifecycle::new_events(
            stored.as_ref(),
            state,
            locator,
            record.filter(|record| record.phase.is_incident()).map(|record| record.phase.status),
            erased.map(|record| record.time).or(news_time),
            novelty,
        );
        // The run has gone on since an erased interruption, so its last line does not date that.
        if let Some(record) = erased.filter(|record| record.digest == digest)
            && let Some(event) = events.last_mut().filter(|event| event.kind == EventKind::Interrupted)
            && now.since(record.time) > self.context.interval * INTERVALS_UNTIL_SEEN
        {
            event.time = event.time.min(record.time);
            event.is_history = true;
        }
        let mut time = events.last().or(stored.as_ref()).map_or(now, |event| event.time);
        if !is_fresh(time) {
            time = now.max(locator.last);
            let run = Run { status: state.phase.status, ..state.run.clone() };
            events.push(RunEvent {
                time,
                kind: EventKind::Ongoing,
                locator: locator.clone(),
                corrects: None,
                is_history: false,
                is_late: false,
                run,
            });
        }

        self.write_events(analyzer, examination, &events).await?;
        let record = Record { phase: state.phase, time, digest, is_doubted: false };
        tracker.records.insert(trial(examination), record);
        Ok(record)
    }

    async fn latest_event(
        &self,
        analyzer: &Analyzer,
        locator: &Locator,
        novelty: Novelty,
    ) -> Result<Option<RunEvent>> {
        let mut end = self.now().max(locator.last).plus(STATUS_INTERVAL);
        if novelty != Novelty::News {
            end = end.min(locator.last.plus(MAX_EVENT_DELAY));
        }
        let start = locator.first.max(end.minus(MAX_REACH));
        RunEvent::latest(analyzer, &locator.key, TimeRange::new(start, end), "").await
    }

    async fn write_events(
        &mut self,
        analyzer: &Analyzer,
        examination: &Examination,
        events: &[RunEvent],
    ) -> Result<()> {
        let Some((first, last)) = events.first().zip(events.last()) else { return Ok(()) };
        let shared = watch::event_labels(analyzer, examination).await?;
        let entries: Vec<_> =
            events.iter().flat_map(|event| to_entries(event, examination, &shared)).collect();

        let result = self.write(&entries).await;
        self.note_written(TimeRange::inclusive(first.time, last.time));
        self.has_events = true;
        (self.context.services.on_runs)(&self.id);
        // If a delete request erases an incident, only the checkpoint knows that a correction is owed.
        self.request_save(if last.is_incident() {
            Duration::ZERO
        } else {
            self.context.interval * super::SAVE_AFTER_EVENT
        });
        result?;

        for event in events {
            self.nodes.add(event, self.now());
            self.context.metrics.events.with_label_values(&[event.kind.to_string()]).inc();
        }
        Ok(())
    }
}

/// Returns `true` if the incident that `examination` has found has got an event since the last line of the run.
async fn is_recorded(analyzer: &Analyzer, examination: &Examination) -> Result<bool> {
    let Locator { key, last, .. } = &examination.locator;
    let range = TimeRange::new(*last, last.plus(MAX_EVENT_DELAY));
    Ok(RunEvent::latest(analyzer, key, range, &incident_id(key, &examination.run)).await?.is_some())
}

/// Returns one entry, or one for each audience if a kernel log explains the run.
fn to_entries(event: &RunEvent, examination: &Examination, shared: &Labels) -> Vec<Entry> {
    let kind = if event.kind == EventKind::Ongoing { events::RUN_STATUS } else { events::RUN };
    let entry = |event: &RunEvent, audience: Option<&'static str>| {
        let reserved =
            [(events::LABEL, kind)].into_iter().chain(audience.map(|audience| (events::AUDIENCE, audience)));
        Entry {
            labels: Labels::from_pairs(shared.iter().chain(reserved)),
            time: event.time,
            line: event.to_line(examination.sources()),
        }
    };

    match &examination.without_kernel {
        Some(own) if event.kind != EventKind::Started => {
            let restricted =
                RunEvent { run: Run { status: event.run.status, ..own.clone() }, ..event.clone() };
            vec![entry(event, Some(events::UNRESTRICTED)), entry(&restricted, Some(events::RESTRICTED))]
        }
        _ => vec![entry(event, None)],
    }
}

fn trial(examination: &Examination) -> u64 {
    xxh3_64(examination.locator.key.run.as_bytes())
}
