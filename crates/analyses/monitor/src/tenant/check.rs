//! Examines one run, and writes its events.

use std::time::Duration;

use prometheus::IntGauge;
use skald_analysis::Analyzer;
use skald_diagnosis::{Run, Status};
use skald_model::time::TimestampExt as _;
use skald_model::{Labels, Result, TimeRange, Timestamp, events};
use skald_runs::events::{EventKind, RunEvent, STATUS_INTERVAL};
use skald_runs::watch::{self, Examination, Reach, Sighting};
use skald_runtime::memory::Reservation;
use tokio::time::Instant;

use super::{Tenant, Written};
use crate::context::Context;
use crate::lifecycle::{self, Phase, State};
use crate::schedule::{Schedule, Standing};
use crate::writer::Entry;

/// The memory of a typical run with its last examination.
const WATCH_BYTES: usize = 4 << 10;
/// The end of a run is recorded in the next pass if its last line is more recent. The cause may still be on its way.
const SETTLING_TIME: Duration = Duration::from_secs(5);
/// The same while the scheduler has not noticed the end. It may yet requeue the job.
const SCHEDULER_DELAY: Duration = Duration::from_secs(25);
/// A failure is examined again after this time, because the kernel log comes from another collector.
const SECOND_LOOK: Duration = Duration::from_secs(45);
/// The events of a run that has ended are at most this much newer than its last line.
pub(super) const MAX_EVENT_DELAY: Duration = Duration::from_hours(2);

/// A run that the monitor follows.
pub(super) struct Watch {
    pub(super) schedule: Schedule,
    /// See [`Sighting::processes`].
    pub(super) processes: Vec<u64>,
    /// One of its services, if it is known only by an ID in its lines.
    pub(super) naming_service: Option<String>,
    /// The state that the events have, if it is known.
    record: Option<Box<Record>>,
    /// The phase of the recent lines, if the whole run has turned out to be in another.
    misleading: Option<Phase>,
    /// Since when the record of its end has been put off.
    settling_since: Option<Timestamp>,
    membership: Option<Membership>,
}

struct Record {
    examination: Examination,
    phase: Phase,
    examined_at: Timestamp,
    /// The time of the run's latest event.
    event_time: Timestamp,
}

/// Counts a run in the budget and in the metric.
struct Membership {
    _memory: Reservation,
    gauge: IntGauge,
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.gauge.dec();
    }
}

impl Watch {
    pub(super) fn new(schedule: Schedule) -> Self {
        Self {
            schedule,
            processes: Vec::new(),
            naming_service: None,
            record: None,
            misleading: None,
            settling_since: None,
            membership: None,
        }
    }

    /// Returns `false` if there is no memory for keeping the run.
    pub(super) fn reserve(&mut self, context: &Context) -> bool {
        let Some(memory) = context.watch_memory.try_reserve(WATCH_BYTES) else { return false };
        context.metrics.runs.inc();
        self.membership = Some(Membership { _memory: memory, gauge: context.metrics.runs.clone() });
        true
    }

    pub(super) fn add_sighting(&mut self, sighting: &Sighting, now: Timestamp) {
        self.schedule.add_sighting(sighting, now);
        self.processes = sighting.processes().take(WATCH_BYTES / 32).collect();
        let writer = if sighting.is_named_in_lines { sighting.writers.first() } else { None };
        self.naming_service = writer.map(|writer| writer.service.clone());
    }

    /// Drops what was read of the run, and has it examined anew.
    pub(super) fn forget(&mut self) {
        self.record = None;
        if self.schedule.standing != Standing::Doubtful {
            self.schedule.standing = Standing::New;
        }
    }

    /// Records an examination that changes nothing.
    fn leave_unchanged(&mut self, now: Timestamp) {
        self.schedule.set_examined(self.standing(now), false, now);
    }

    fn standing(&self, now: Timestamp) -> Standing {
        let Some(record) = &self.record else { return Standing::Doubtful };
        // A training loop that hangs seems to have stopped, until it times out.
        let may_hang = record.phase.status == Status::Stopped && record.examination.has_progress;
        let awaits_error = may_hang && self.schedule.locator.may_get_unnamed_errors(now);
        if record.phase.has_ended && !awaits_error { Standing::Ended } else { Standing::Open }
    }

    /// Returns `true` if a look at the recent lines of the run calls for one at all of them.
    fn needs_closer_look(&mut self, recent: &Examination, now: Timestamp) -> bool {
        let Some(record) = &self.record else { return recent.has_progress };
        let phase = Phase::new(recent, now);
        let differing = (phase != record.phase).then_some(phase);
        std::mem::replace(&mut self.misleading, differing) != differing && differing.is_some()
    }
}

impl Tenant {
    /// Examines a run, and writes an event if its state has changed. After an error, the run is still due.
    pub(super) async fn check(&mut self, watch: &mut Watch, reach: Reach) -> Result<()> {
        let result = self.try_check(watch, reach).await;
        if self.unless_permanent(result, "examine a run")?.is_none() {
            watch.leave_unchanged(self.now());
        }
        Ok(())
    }

    async fn try_check(&mut self, watch: &mut Watch, reach: Reach) -> Result<()> {
        let analyzer = self.analyzer()?;
        let deletes_until = match &self.progress {
            Some(progress) => progress.deletes_until,
            None => self.now(),
        };

        let Some(examination) = self.examine(&analyzer, watch, reach).await? else {
            watch.leave_unchanged(self.now());
            return Ok(());
        };
        let now = self.now();
        let phase = Phase::new(&examination, now);
        watch.misleading.take_if(|recent| *recent == phase);

        let state = State { run: &examination.run, phase };
        let recorded =
            watch.record.as_ref().map(|record| State { run: &record.examination.run, phase: record.phase });
        let is_unchanged = recorded.is_some() && state.change_from(recorded).is_none();
        let settling_time = if examination.run.usage.is_allocated() {
            SCHEDULER_DELAY
        } else {
            SETTLING_TIME.min(self.context.interval)
        };
        let is_fresh_end =
            !is_unchanged && phase.has_ended && now.since(examination.run.last.0) < settling_time;
        if is_fresh_end && now.since(*watch.settling_since.get_or_insert(now)) < settling_time {
            watch.schedule.follow_up(now);
            return Ok(());
        }
        watch.settling_since = None;

        let event_time = match &watch.record {
            Some(record) if is_unchanged => record.event_time,
            _ => {
                if self.progress.is_none() {
                    self.begin_history(deletes_until).await?;
                }
                self.record_change(&analyzer, watch, &examination, phase).await?
            }
        };

        if !is_unchanged && phase.status.is_failure() && now.since(examination.extent.last) < SECOND_LOOK {
            watch.schedule.follow_up(now.plus(SECOND_LOOK));
        }
        watch.record = Some(Box::new(Record { examination, phase, examined_at: now, event_time }));
        watch.schedule.set_examined(watch.standing(now), !is_unchanged, now);
        Ok(())
    }

    /// Examines the whole run, unless it is gone or a part shows that nothing has changed.
    async fn examine(
        &self,
        analyzer: &Analyzer,
        watch: &mut Watch,
        mut reach: Reach,
    ) -> Result<Option<Examination>> {
        let limits = self.context.services.limits.for_tenant(&self.id);
        loop {
            self.context.metrics.examinations.inc();
            let now = self.now();
            let Some(examination) =
                watch::examine(analyzer, &limits, &watch.schedule.locator, reach, now).await?
            else {
                // Its lines have expired, or belong to another run.
                watch.record = None;
                return Ok(None);
            };

            let locator = &mut watch.schedule.locator;
            locator.first = examination.extent.first;
            locator.last = examination.extent.last.max(examination.run.last.0);
            if examination.run.lines > 0 {
                watch.schedule.add_output(examination.run.last.0);
            }

            let is_start_known = watch.record.is_some() || !matches!(reach, Reach::Recent(_));
            if examination.is_whole && is_start_known {
                return Ok(Some(examination));
            }
            if !watch.needs_closer_look(&examination, now) {
                return Ok(None);
            }
            reach = if is_start_known { Reach::Whole } else { Reach::Unknown };
        }
    }

    /// Writes what the stored events of the run lack, and returns the time of its latest event.
    async fn record_change(
        &mut self,
        analyzer: &Analyzer,
        watch: &Watch,
        examination: &Examination,
        phase: Phase,
    ) -> Result<Timestamp> {
        let locator = &watch.schedule.locator;
        let now = self.now();
        let last =
            if phase.has_ended { locator.last.max(examination.observed.unwrap_or_default()) } else { now };
        let end =
            last.plus(MAX_EVENT_DELAY).max(watch.record.as_ref().map_or(0, |record| record.event_time + 1));
        let range = TimeRange::new(locator.first.max(end.minus(watch::MAX_REACH)), end);
        let stored = RunEvent::latest(analyzer, &locator.key, range).await?;

        let noticed_at = self.announced.erased_end(&locator.key, phase, stored.as_ref()).unwrap_or(now);
        let state = State { run: &examination.run, phase };
        let events = lifecycle::new_events(stored.as_ref(), state, locator, noticed_at);
        self.write_events(analyzer, examination, &events).await?;
        Ok(events.last().or(stored.as_ref()).map_or(now, |event| event.time))
    }

    /// Repeats the states of the unfinished runs that have had no event for an hour.
    pub(super) async fn repeat_states(&mut self, deadline: Instant) -> Result<()> {
        let now = self.now();
        let mut due = Vec::new();
        for (key, watch) in &self.watched {
            if watch.record.as_ref().is_some_and(|record| {
                !record.phase.has_ended && now.since(record.event_time) >= STATUS_INTERVAL
            }) {
                due.push(key.clone());
            }
        }

        for key in due {
            let Some(Watch { schedule, record: Some(record), .. }) = self.watched.get(&key) else { continue };
            let mut examination = record.examination.clone();
            for run in [&mut examination.run].into_iter().chain(&mut examination.without_kernel) {
                run.status = record.phase.status;
                run.last.0 = run.last.0.max(schedule.last_output());
                run.usage.extend(run.status, now.since(record.examined_at));
            }

            let run = examination.run.clone();
            let event =
                RunEvent { time: now, kind: EventKind::Ongoing, locator: schedule.locator.clone(), run };
            let written = self.write_events(&self.analyzer()?, &examination, &[event]).await;
            self.unless_permanent(written, "repeat the state of a run")?;

            if let Some(record) = self.watched.get_mut(&key).and_then(|watch| watch.record.as_mut()) {
                record.event_time = now;
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        Ok(())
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

        let timestamps = TimeRange::inclusive(first.time, last.time);
        let timestamps = self.written.map_or(timestamps, |earlier| earlier.timestamps.hull(&timestamps));
        let result = self.write(&entries).await;
        self.written = Some(Written { at: self.now(), timestamps });
        result?;

        for event in events {
            self.announced.add(event, &self.context.announced_memory);
            self.nodes.add(event, self.now());
            self.context.metrics.events.with_label_values(&[event.kind.to_string()]).inc();
        }
        Ok(())
    }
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
            line: event.to_line(),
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

#[cfg(test)]
mod tests {
    use skald_model::time::{DAY, MINUTE};
    use skald_runs::watch::Locator;

    use super::*;

    const LAST_LINE: Timestamp = 100 * DAY;

    /// Returns the minutes of silence at which a run is examined again that has had `status` since the fifth.
    fn later_examinations(query: &str, status: Status, has_progress: bool) -> Vec<i64> {
        let locator = Locator { query: query.to_owned(), last: LAST_LINE, ..Locator::default() };
        let mut watch = Watch::new(Schedule::new(locator, Standing::New, LAST_LINE));
        watch.schedule.add_output(LAST_LINE);

        let end = LAST_LINE + 5 * MINUTE;
        let examination = Examination { has_progress, ..Examination::default() };
        let phase = Phase { status, has_ended: true };
        watch.record = Some(Box::new(Record { examination, phase, examined_at: end, event_time: end }));
        watch.leave_unchanged(end);

        let mut minutes = Vec::new();
        for minute in 6..120 {
            let now = LAST_LINE + minute * MINUTE;
            if watch.schedule.is_over(now) {
                break;
            }
            if watch.schedule.due(now).is_some() {
                watch.leave_unchanged(now);
                minutes.push(minute);
            }
        }
        minutes
    }

    #[test]
    fn a_silent_run_is_followed_while_a_timeout_without_its_id_may_come() {
        let in_lines = r#"{service_name="worker"} |= "fit""#;
        let minutes = later_examinations(in_lines, Status::Stopped, true);
        assert!(minutes.contains(&10) && matches!(minutes.last(), Some(35..40)), "{minutes:?}");

        assert!(later_examinations(in_lines, Status::Stopped, false).is_empty());
        assert!(later_examinations(in_lines, Status::Succeeded, true).is_empty());
        assert!(later_examinations(r#"{run_id="fit"}"#, Status::Stopped, true).is_empty());
    }
}
