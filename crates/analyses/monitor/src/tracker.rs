//! Follows one run by its arrivals, and decides when its state may have changed. It does no I/O.
//!
//! ```text
//!            an error, a report, a silence                  the result has held for the settling time
//! stepping ──────────────────────────────► examined ───────────────────────────────────────────────► recorded
//!    ▲                                        │ a step                                                  │ a line
//!    └────────────────────────────────────────┴─────────────────────────────────────────────────────────┘
//! ```
//!
//! Waits are multiples of the monitor's interval. Their comments give them for the default of 10 seconds.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_diagnosis::identity::{is_events, is_process, is_reports};
use skald_diagnosis::{MIN_HANG_TIME, Run, Status};
use skald_model::time::TimestampExt as _;
use skald_model::{TimeRange, Timestamp};
use skald_rpc::ingester::StreamArrival;
use skald_runs::Locator;
use skald_runs::events::STATUS_INTERVAL;

use crate::Novelty;
use crate::lifecycle::Phase;

/// An exception is a failure after 45 seconds without a step.
const SETTLING: f64 = 4.5;
/// A crash loop gets a new event after this long, which is just more than a subscription waits before it repeats a failure.
const CRASH_LOOP_PERIOD: Duration = Duration::from_mins(16);
/// A silent run is examined each minute, and any other that is open each 5 minutes. Both slow down with time.
const SILENT_PERIOD: u32 = 6;
const ROUTINE_PERIOD: u32 = 30;
/// From this silence on, the status of a run can change without a line.
const LONG_SILENCE: Duration = Duration::from_mins(5);
/// A run that has ended is remembered for this long. Only while it is known to have trained does the crash of a pod count.
const MEMORY: Duration = Duration::from_hours(2);
const PROCESS_MEMORY: Duration = Duration::from_hours(24);

/// What is known about a run, or about a process and its trials. Times that end in `_at` are by the monitor's clock, and 0 is never.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Tracker {
    pub(crate) locator: Locator,
    /// The timestamp from which its trials are open or have new lines.
    pub(crate) since: Timestamp,
    /// What the events say, by the hash of the key of each trial.
    pub(crate) records: BTreeMap<u64, Record>,
    /// The time up to which the [intermissions](skald_diagnosis::Job::intermissions) have been examined, by the same hash.
    pub(crate) intermissions: BTreeMap<u64, Timestamp>,
    /// Whether its events get the present time, so that they are told.
    pub(crate) is_news: bool,
    /// Whether some of its lines were [doubtful](Novelty::Doubtful).
    is_doubtful: bool,
    /// The ends of the trials that have no later line were told before the last delete request.
    told_until: Option<Timestamp>,
    /// How far the clock of its lines is behind, in nanoseconds.
    skew: i64,
    /// The timestamp of its newest line, and when that arrived.
    newest: Timestamp,
    newest_at: Timestamp,
    line_at: Timestamp,
    step_at: Timestamp,
    alarm_at: Timestamp,
    /// When a report last changed its state.
    report_at: Timestamp,
    examined_at: Timestamp,
    ends_with_step: bool,
    has_new_lines: bool,
    /// An examination that has been asked for.
    requested_at: Option<Timestamp>,
    /// Since when a change has waited to settle.
    held_at: Option<Timestamp>,
    /// When a search last found its lines.
    #[serde(skip)]
    pub(crate) found_at: Timestamp,
    /// When to try again after a failure.
    #[serde(skip)]
    pub(crate) retry_at: Timestamp,
}

/// The latest event of a run.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) phase: Phase,
    pub(crate) time: Timestamp,
    /// A hash of all that an event is written for.
    pub(crate) digest: Option<u64>,
    /// Whether the event may have been erased or superseded.
    #[serde(skip)]
    pub(crate) is_doubted: bool,
}

impl Tracker {
    pub(crate) fn new(locator: Locator) -> Self {
        Self { since: locator.first, locator, ..Self::default() }
    }

    /// Returns the greatest novelty of its lines.
    pub(crate) fn novelty(&self) -> Novelty {
        match (self.is_news, self.is_doubtful) {
            (true, _) => Novelty::News,
            (false, true) => Novelty::Doubtful,
            (false, false) => Novelty::History,
        }
    }

    pub(crate) fn add_novelty(&mut self, novelty: Novelty) {
        self.is_news |= novelty == Novelty::News;
        self.is_doubtful |= novelty == Novelty::Doubtful;
    }

    pub(crate) fn add_arrival(&mut self, arrival: &StreamArrival, interval: Duration, now: Timestamp) {
        self.told_until = self.told_until.map(|told| told.min(arrival.times.start.saturating_sub(1)));
        if is_reports(&arrival.substream) {
            self.locator.extend(arrival.times);
            // The reports of a job can arrive after those of later jobs, for example from a spool.
            for examined in self.intermissions.values_mut() {
                *examined = arrival.times.start.min(*examined);
            }
            // Even a repeated report is news if nothing was thought to be running.
            let is_over = |record: &Record| record.phase.has_ended || record.phase.status == Status::Lost;
            if arrival.has_alarm || self.records.values().all(is_over) {
                // Its last lines may come from another agent.
                self.report_at = now;
                self.request(now.plus(interval / 2));
            }
            return;
        }
        if self.report_at > 0 && is_events(&arrival.labels) && !arrival.has_alarm {
            return;
        }

        self.measure_skew(arrival.times.end - 1, interval, now);
        if self.examined_at == 0 && !arrival.has_alarm && self.is_news {
            self.request(now);
        }
        // Of the streams that one poll reports, any may have the end.
        self.ends_with_step = arrival.ends_with_step && (self.ends_with_step || self.line_at < now);
        self.add_lines(arrival.times, interval, now);
        if arrival.has_step {
            self.step_at = now;
        }
        if arrival.has_alarm {
            self.alarm_at = now;
            self.request(now.plus(interval.mul_f64(SETTLING)));
        }
    }

    /// Notes lines that a search of the table has found.
    pub(crate) fn add_found(&mut self, times: TimeRange, interval: Duration, now: Timestamp) {
        self.found_at = now;
        self.ends_with_step = false;
        self.newest = self.newest.max(times.end - 1);
        self.add_lines(times, interval, self.line_at.max(times.end.min(now)));
        self.requested_at =
            Some(self.requested_at.map_or(now.plus(interval.mul_f64(SETTLING)), |time| time.max(now)));
    }

    fn add_lines(&mut self, times: TimeRange, interval: Duration, arrived: Timestamp) {
        self.locator.extend(times);
        self.since = self.since.min(times.start);
        self.line_at = arrived;
        self.has_new_lines = true;
        // No line is written after it has arrived, so one such line proves that its clock is ahead.
        if self.newest.since(arrived) > LONG_SILENCE / 2 {
            self.skew = self.skew.min(arrived - self.newest);
        }
        if self.records.values().all(|record| record.phase.status != Status::Running) {
            self.request(arrived.plus(interval.mul_f64(SETTLING)));
        }
    }

    /// If the timestamps advance as fast as the clock, their distance from it is skew. Without that, a silence could not be timed.
    fn measure_skew(&mut self, newest: Timestamp, interval: Duration, now: Timestamp) {
        if newest <= self.newest || now == self.newest_at {
            self.newest = self.newest.max(newest);
            return;
        }

        let advance = newest.since(self.newest);
        let waited = now.since(self.newest_at);
        if advance.abs_diff(waited) <= interval && advance > interval / 2 {
            self.skew =
                if now.abs_diff(newest) > LONG_SILENCE.as_nanos() as u64 / 2 { now - newest } else { 0 };
        } else if self.skew > 0 {
            self.skew = self.skew.min(now - newest);
        }
        self.newest = newest;
        self.newest_at = now;
    }

    /// Returns `true` if an error has arrived since it was last examined.
    pub(crate) fn has_new_alarm(&self) -> bool {
        self.alarm_at.max(self.report_at) >= self.examined_at
    }

    /// Returns the present by the clock of its lines.
    pub(crate) fn own_time(&self, now: Timestamp) -> Timestamp {
        now - self.skew
    }

    pub(crate) fn request(&mut self, time: Timestamp) {
        self.requested_at = Some(self.requested_at.map_or(time, |earlier| earlier.min(time)));
    }

    /// Stops trusting what is remembered of its events.
    pub(crate) fn doubt_records(&mut self) {
        for record in self.records.values_mut() {
            record.is_doubted = true;
        }
    }

    /// Has the events written again that a delete request may have erased. No rule may have seen those from `unseen_since` on.
    pub(crate) fn note_delete(&mut self, unseen_since: Timestamp, now: Timestamp) {
        for record in self.records.values_mut() {
            if record.time >= unseen_since {
                record.time = record.time.max(now);
            } else if record.phase.has_ended {
                self.told_until = self.told_until.max(Some(record.time.min(self.since)));
            }
        }
        self.doubt_records();
        self.request(now);
    }

    /// Returns `true` if a trial with `record`, whose lines end at `last`, is in `phase` only because deleted lines have changed its
    /// outcome, or the way in which its process is split into trials.
    pub(crate) fn is_retold(&self, record: Option<Record>, phase: Phase, last: Timestamp) -> bool {
        let has_changed =
            |record: Record| record.phase.has_ended && (record.phase != phase || record.time < last);
        Some(last) <= self.told_until && record.is_none_or(has_changed)
    }

    /// Returns when it is to be examined, or the largest time.
    pub(crate) fn due_at(&self, interval: Duration) -> Timestamp {
        let mut due = self.requested_at.unwrap_or(Timestamp::MAX);
        if self.has_new_lines {
            // A step says nothing about an end, unless it was the last.
            let quiet =
                if self.ends_with_step { interval * 2 * SILENT_PERIOD } else { interval.mul_f64(SETTLING) };
            due = due.min(self.line_at.plus(quiet));
        }

        let open = self.records.values().filter(|record| !record.phase.has_ended);
        let Some(oldest_event) = open.clone().map(|record| record.time).min() else { return due };
        let status_due = oldest_event.plus(STATUS_INTERVAL).max(self.examined_at.plus(interval));
        let is_idle = |record: &Record| match record.phase.status {
            Status::Running => self.line_at == 0,
            status => matches!(status, Status::Waiting | Status::Retrying),
        };
        if self.report_at > 0 && open.clone().all(is_idle) {
            // Only a new report changes its state, or the end of their repetitions.
            let lost_at = self.locator.last.saturating_add(self.skew).plus(MIN_HANG_TIME + interval);
            // Airflow does not repeat its reports, and a task may run for days.
            let period = (interval * SILENT_PERIOD).max(self.examined_at.since(lost_at) / 4);
            return due.min(status_due).min(lost_at.max(self.examined_at.plus(period)));
        }

        let last_line = self.newest.saturating_add(self.skew).max(self.locator.first);
        let last_work = if self.step_at == 0 { last_line } else { last_line.min(self.step_at) };
        let while_silent = (interval * SILENT_PERIOD).max(self.examined_at.since(last_work) / 20);
        // The steps of one trial hide the silence of another.
        let routine = if open.count() > 1 {
            interval * 2 * SILENT_PERIOD
        } else {
            (interval * ROUTINE_PERIOD).max(self.locator.last.since(self.locator.first) / 12)
        };

        due.min(self.examined_at.plus(while_silent).max(last_work.plus(LONG_SILENCE)))
            .min(self.examined_at.plus(routine.max(while_silent)))
            .min(status_due)
    }

    /// Returns its place in the queue. Old lines that are found again make it due in the past, which must not starve the others.
    pub(crate) fn waiting_since(&self, interval: Duration) -> Timestamp {
        self.due_at(interval).max(self.examined_at)
    }

    /// Returns from when on the new `phase` of `run` can be believed. `has_peers` tells whether other trials log beside it.
    pub(crate) fn settled_at(
        &self,
        run: &Run,
        phase: Phase,
        has_peers: bool,
        interval: Duration,
        now: Timestamp,
    ) -> Timestamp {
        let held_at = self.held_at.unwrap_or(now);
        let since = match phase.status {
            Status::Running => return 0,
            _ if run.platform.as_ref().is_some_and(|platform| platform.state.is_final())
                || matches!(phase.status, Status::Waiting | Status::Retrying) =>
            {
                let is_new = self.report_at > self.examined_at;
                return if is_new { self.report_at } else { self.line_at.min(held_at) }.plus(interval / 2);
            }
            // While old steps arrive, an agent is catching up.
            Status::Stalled | Status::Lost | Status::Stopped
                if !has_peers && self.own_time(now).since(self.newest) > LONG_SILENCE =>
            {
                self.line_at
            }
            Status::Failed if self.alarm_at > 0 && (has_peers || self.alarm_at >= self.step_at) => {
                self.alarm_at.min(held_at)
            }
            Status::Diverged => return 0,
            _ => self.line_at.min(held_at),
        };
        since.plus(interval.mul_f64(SETTLING))
    }

    /// Like [`Self::settled_at`], for a crash loop whose latest event is `record`. Its first failure is believed at once, because its reports
    /// may never pause. After that, each round would look like a recovery or another failure, so changes wait until the loop pauses.
    pub(crate) fn loop_settled_at(
        &self,
        phase: Phase,
        record: Option<Record>,
        interval: Duration,
    ) -> Option<Timestamp> {
        match record.filter(|record| record.phase.status == Status::Failed) {
            Some(record) => {
                Some(record.time.plus(CRASH_LOOP_PERIOD).min(self.report_at.plus(interval * SILENT_PERIOD)))
            }
            None => (phase.status == Status::Failed).then_some(0),
        }
    }

    /// Records an examination. `held_until` is set if it has found a change that has not settled.
    pub(crate) fn set_examined(&mut self, held_until: Option<Timestamp>, now: Timestamp) {
        self.examined_at = now;
        self.has_new_lines = false;
        self.requested_at = held_until;
        self.held_at = held_until.and(self.held_at.or(Some(now)));
        self.records.retain(|_, record| !record.phase.has_ended || now.since(record.time) < PROCESS_MEMORY);
    }

    /// Returns `true` if nothing is due, and it need no longer be remembered.
    pub(crate) fn is_over(&self, interval: Duration, now: Timestamp) -> bool {
        let memory = if is_process(&self.locator.key.by) && self.is_news { PROCESS_MEMORY } else { MEMORY };
        self.due_at(interval) == Timestamp::MAX
            && now.since(if self.novelty() == Novelty::History { self.line_at } else { self.examined_at })
                > memory
    }
}

#[cfg(test)]
mod tests {
    use skald_model::Labels;
    use skald_model::time::MINUTE;

    use super::*;

    const FAILED: Phase = Phase { status: Status::Failed, has_ended: true, needs_action: false };
    const STOPPED: Phase = Phase { status: Status::Stopped, has_ended: true, needs_action: false };

    #[test]
    fn one_arrival_from_the_future_sets_the_clock_of_the_run() {
        const HOUR: i64 = 60 * MINUTE;
        let times = TimeRange::inclusive(3 * HOUR, 3 * HOUR);
        let mut tracker = Tracker::default();
        tracker.add_found(times, Duration::from_secs(10), HOUR);
        assert_eq!(tracker.own_time(HOUR + 5), 3 * HOUR + 5);

        tracker.add_found(times, Duration::from_secs(10), 2 * HOUR);
        assert_eq!(tracker.own_time(2 * HOUR), 4 * HOUR, "finding the line again does not end the silence");
    }

    #[test]
    fn run_that_is_found_again_waits_behind_those_that_were_due_before_its_examination() {
        let interval = Duration::from_secs(10);
        let mut waiting = Tracker::default();
        waiting.request(5 * MINUTE);

        let mut found = Tracker::default();
        found.set_examined(None, 6 * MINUTE);
        found.add_found(TimeRange::inclusive(MINUTE, MINUTE), interval, 7 * MINUTE);
        assert!(found.due_at(interval) < waiting.due_at(interval));
        assert!(found.waiting_since(interval) > waiting.waiting_since(interval));
    }

    #[test]
    fn a_waiting_run_is_examined_only_when_its_reports_stop() {
        let interval = Duration::from_secs(10);
        let phase = Phase { status: Status::Waiting, has_ended: false, needs_action: false };
        let record = Record { phase, time: 1, digest: None, is_doubted: false };
        let mut tracker = Tracker { report_at: 1, records: [(0, record)].into(), ..Tracker::default() };
        tracker.locator.last = Timestamp::default().plus(Duration::from_mins(20));
        assert_eq!(tracker.due_at(interval), tracker.locator.last.plus(MIN_HANG_TIME + interval));
    }

    #[test]
    fn repeated_report_has_a_run_examined_only_if_it_was_thought_to_be_over() {
        let interval = Duration::from_secs(10);
        let labels = Labels::from_pairs([("stream", "run_state")]);
        let repetition = StreamArrival {
            substream: labels.clone(),
            labels,
            times: TimeRange::inclusive(MINUTE, MINUTE),
            has_step: false,
            ends_with_step: false,
            has_alarm: false,
            is_history: false,
            lateness: Duration::ZERO,
            late_at: 0,
        };
        for phase in [FAILED, Phase { status: Status::Running, has_ended: false, ..FAILED }] {
            let record = Record { phase, time: 1, digest: None, is_doubted: false };
            let mut tracker = Tracker { records: [(0, record)].into(), ..Tracker::default() };
            tracker.add_arrival(&repetition, interval, MINUTE);
            assert_eq!(tracker.requested_at.is_some(), phase.has_ended);
        }
    }

    #[test]
    fn a_crash_loop_is_recorded_at_once_and_again_after_a_pause_or_a_period() {
        let settled_at = |report_at, record| {
            Tracker { report_at, ..Tracker::default() }.loop_settled_at(
                FAILED,
                record,
                Duration::from_secs(10),
            )
        };
        let record = Record { phase: FAILED, time: MINUTE, digest: None, is_doubted: false };
        assert_eq!(settled_at(MINUTE, None), Some(0));
        assert_eq!(settled_at(3 * MINUTE, Some(record)), Some(4 * MINUTE));
        assert_eq!(settled_at(30 * MINUTE, Some(record)), Some(17 * MINUTE));
    }

    #[test]
    fn only_an_end_that_a_delete_has_changed_is_retold() {
        let record = Record { phase: FAILED, time: 110, digest: None, is_doubted: false };
        let mut tracker = Tracker { since: 100, records: [(0, record)].into(), ..Tracker::default() };
        tracker.note_delete(200, 300);

        assert!(tracker.is_retold(None, FAILED, 100), "the trial has another key");
        assert!(tracker.is_retold(Some(Record { phase: STOPPED, ..record }), FAILED, 100));
        assert!(!tracker.is_retold(Some(record), FAILED, 100), "the event keeps its time");
        assert!(!tracker.is_retold(None, FAILED, 101), "the trial is new");
    }

    #[test]
    fn end_that_no_rule_may_have_seen_is_told_after_a_delete() {
        let record = Record { phase: FAILED, time: 110, digest: None, is_doubted: false };
        let mut tracker = Tracker { since: 100, records: [(0, record)].into(), ..Tracker::default() };
        tracker.note_delete(105, 300);
        assert!(!tracker.is_retold(None, FAILED, 100));
    }
}
