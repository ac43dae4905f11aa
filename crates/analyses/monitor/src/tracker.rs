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
use skald_diagnosis::{CRASH_LOOP, MIN_HANG_TIME, RETRY_GRACE, Status, Verdict};
use skald_model::time::TimestampExt as _;
use skald_model::{TimeRange, Timestamp};
use skald_rpc::ingester::StreamArrival;
use skald_runs::Locator;
use skald_runs::events::STATUS_INTERVAL;
use skald_runs::watch::Description;

use crate::Novelty;
use crate::health::Trouble;
use crate::lifecycle::{Milestone, Phase};
use crate::record::Record;

/// An exception is a failure after 45 seconds without a step.
const SETTLING: f64 = 4.5;
/// An agent that holds old entries sends more of them within 5 minutes, which is the longest pause between Promtail's retries.
const RECONNECTION: u32 = 30;
/// The report of a retry arrives within this time.
const DELIVERY: Duration = Duration::from_secs(2);
/// A silent run is examined each minute, and any other that is open each 5 minutes. Both slow down with time.
const SILENT_PERIOD: u32 = 6;
const ROUTINE_PERIOD: u32 = 30;
/// From this silence on, the status of a run can change without a line.
const LONG_SILENCE: Duration = Duration::from_mins(5);
/// If the monitor lags, a run that seems to have failed goes before the others that have waited up to this long.
const HEAD_START: Duration = Duration::from_mins(30);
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
    /// What the events say, by the hash of the key of each trial. Checkpoints of release 0.4 have another `records`.
    #[serde(rename = "trials")]
    pub(crate) records: BTreeMap<u64, Record>,
    /// Whether some of its entries were news.
    pub(crate) is_news: bool,
    /// The timestamp from which they are. What only older entries show is history.
    news_since: Timestamp,
    /// What that was before [`Self::close_news`].
    closed_news_since: Option<Timestamp>,
    /// Whether some of its entries were [doubtful](Novelty::Doubtful), and from which timestamp.
    is_doubtful: bool,
    doubtful_since: Timestamp,
    /// Whether it was only found again, and its events most likely account for all its entries.
    pub(crate) is_recheck: bool,
    /// Whether it has logged an error or reported a change, which no event accounts for yet.
    pub(crate) is_suspect: bool,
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
    /// When an entry last arrived that had been held back for a long time.
    backlog_at: Timestamp,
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
    #[serde(skip)]
    pub(crate) trouble: Trouble,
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

    /// Returns the novelty of what the entries up to `timestamp` show.
    pub(crate) fn novelty_at(&self, timestamp: Timestamp) -> Novelty {
        if self.is_news && timestamp >= self.news_since {
            Novelty::News
        } else if self.is_doubtful && timestamp >= self.doubtful_since {
            Novelty::Doubtful
        } else {
            Novelty::History
        }
    }

    /// Returns the times in which it has entries of each novelty.
    pub(crate) fn times_by_novelty(&self) -> impl Iterator<Item = (Novelty, TimeRange)> {
        let from = |start| self.locator.times().intersect(&TimeRange::new(start, Timestamp::MAX));
        let news = self.is_news.then(|| (Novelty::News, from(self.news_since)));
        let doubtful = self.is_doubtful.then(|| (Novelty::Doubtful, from(self.doubtful_since)));
        news.into_iter().chain(doubtful).chain([(Novelty::History, self.locator.times())])
    }

    /// Notes that entries with `novelty` have arrived, of which none is older than `start`.
    pub(crate) fn add_novelty(&mut self, novelty: Novelty, start: Timestamp) {
        let (has_any, since) = match novelty {
            Novelty::News => (&mut self.is_news, &mut self.news_since),
            Novelty::Doubtful => (&mut self.is_doubtful, &mut self.doubtful_since),
            Novelty::History => return,
        };
        *since = if *has_any { start.min(*since) } else { start };
        *has_any = true;
    }

    /// Once all is recorded, a change that no arrival explains comes from deleted lines, and is no news.
    pub(crate) fn close_news(&mut self) {
        if self.requested_at.is_none()
            && !self.records.is_empty()
            && self.records.values().all(Record::has_ended)
        {
            self.closed_news_since =
                self.closed_news_since.into_iter().chain(self.is_news.then_some(self.news_since)).min();
            self.news_since = self.locator.last.saturating_add(1);
            self.doubtful_since = self.news_since;
        }
    }

    /// Returns `true` if somebody may be waiting for its events.
    pub(crate) fn is_urgent(&self) -> bool {
        self.is_news && !self.is_recheck
    }

    fn phases(&self) -> impl Iterator<Item = Phase> + Clone {
        self.records.values().filter_map(Record::phase)
    }

    /// Returns `true` if it has had no event yet.
    pub(crate) fn is_unrecorded(&self) -> bool {
        self.phases().next().is_none()
    }

    fn note_change(&mut self, times: TimeRange) {
        for record in self.records.values_mut() {
            record.note_change(times);
        }
    }

    pub(crate) fn add_arrival(&mut self, arrival: &StreamArrival, interval: Duration, now: Timestamp) {
        self.is_recheck = false;
        self.is_suspect |= arrival.has_alarm;
        self.note_change(arrival.times);
        if self.own_time(now).since(arrival.times.end) > LONG_SILENCE {
            self.backlog_at = now;
        }
        if is_reports(&arrival.substream) {
            self.locator.extend(arrival.times);
            // A late report can also make an earlier execution an incident.
            if let Some(since) = self.closed_news_since.take_if(|_| arrival.has_alarm && !arrival.is_history)
            {
                self.news_since = self.news_since.min(since);
            }
            // Even a repeated report is news if nothing was thought to be running.
            let is_over = |phase: Phase| phase.has_ended || phase.status == Status::Lost;
            if arrival.has_alarm || self.phases().all(is_over) {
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
        // Any other last line may be its end, which has to settle first.
        if self.examined_at == 0 && !arrival.has_alarm && arrival.ends_with_step && self.is_news {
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
        self.note_change(times);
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
        if self.phases().all(|phase| phase.status != Status::Running) {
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

    /// Has its events recalled at the next examination.
    pub(crate) fn doubt_records(&mut self) {
        for record in self.records.values_mut() {
            record.is_recalled = false;
        }
    }

    /// Has the events of the records written again for which `is_erased` returns `true`, given the key.
    pub(crate) fn note_erasure(&mut self, is_erased: impl Fn(u64, &Record) -> bool, now: Timestamp) {
        let mut has_erased = false;
        for (_, record) in self.records.iter_mut().filter(|(key, record)| is_erased(**key, record)) {
            record.note_erasure();
            has_erased = true;
        }
        if has_erased {
            self.since = self.locator.first;
            self.request(now);
        }
    }

    /// Returns `true` if its events say that it has not ended.
    pub(crate) fn is_open(&self) -> bool {
        self.phases().any(|phase| !phase.has_ended)
    }

    /// Returns from when on no retry can make the end in `verdict` harmless.
    pub(crate) fn retry_deadline(&self, verdict: &Verdict, now: Timestamp) -> Timestamp {
        if !verdict.may_be_retried {
            return Timestamp::MIN;
        }
        // The clock of the run may be ahead.
        let end =
            if verdict.times.end <= now { verdict.times.end } else { self.report_at.max(self.found_at) };
        end.plus(RETRY_GRACE + DELIVERY)
    }

    /// Returns from when on the silence of one execution can be believed, which was first seen at `since`.
    pub(crate) fn silence_settled_at(since: Timestamp, interval: Duration) -> Timestamp {
        since.plus(interval.mul_f64(SETTLING))
    }

    /// Returns from when on a silence is not that of an agent which has yet to reconnect, or to deliver the rest of what it holds.
    /// The monitor has followed the tenant since `followed_since`.
    pub(crate) fn caught_up_at(&self, followed_since: Timestamp, interval: Duration) -> Timestamp {
        if self.novelty() == Novelty::History {
            return 0;
        }
        followed_since.max(self.backlog_at).plus(interval * RECONNECTION)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + 2 * self.locator.query.len()
            + self.records.values().map(Record::memory_bytes).sum::<usize>()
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

        let has_open_executions = self.records.values().any(|record| record.has_open_executions);
        // The steps of one execution or trial hide the silence of another.
        let while_hidden = interval * 2 * SILENT_PERIOD;
        if has_open_executions {
            due = due.min(self.examined_at.plus(while_hidden));
        }

        let open =
            self.records.values().filter_map(|record| record.latest).filter(|own| !own.state.phase.has_ended);
        let Some(oldest_event) = open.clone().map(|latest| latest.stamp.time).min() else { return due };
        let status_due = oldest_event.plus(STATUS_INTERVAL).max(self.examined_at.plus(interval));
        let is_idle = |latest: Milestone| match latest.state.phase.status {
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
        let routine = if open.count() > 1 {
            while_hidden
        } else {
            (interval * ROUTINE_PERIOD).max(self.locator.last.since(self.locator.first) / 12)
        };

        due.min(self.examined_at.plus(while_silent).max(last_work.plus(LONG_SILENCE)))
            .min(self.examined_at.plus(routine.max(while_silent)))
            .min(status_due)
    }

    /// Returns its place in the queue. Old lines that are found again make it due in the past, which must not starve the others.
    pub(crate) fn waiting_since(&self, interval: Duration) -> Timestamp {
        self.due_at(interval).max(self.examined_at).minus(if self.is_suspect {
            HEAD_START
        } else {
            Duration::ZERO
        })
    }

    /// Returns from when on the new `phase` of the run can be believed. `has_peers` tells whether other trials log beside it.
    pub(crate) fn settled_at(
        &self,
        description: &Description,
        phase: Phase,
        has_peers: bool,
        interval: Duration,
        now: Timestamp,
    ) -> Timestamp {
        let run = &description.run;
        let mut held_at = self.held_at.unwrap_or(now);
        // Until the run is in a crash loop, the crash of each attempt has to settle anew.
        if phase.status == Status::Failed && (1..CRASH_LOOP).contains(&run.own_restarts()) {
            held_at = held_at.max(description.cause_time.saturating_add(self.skew));
        }

        let since = match phase.status {
            Status::Running => return 0,
            _ if run.platform.as_ref().is_some_and(|platform| platform.state.is_final())
                || matches!(phase.status, Status::Waiting | Status::Retrying) =>
            {
                let is_new = self.report_at > self.examined_at;
                return if is_new { self.report_at } else { self.line_at.min(held_at) }.plus(interval / 2);
            }
            // While old steps or reports arrive, an agent is catching up.
            Status::Stalled | Status::Lost | Status::Stopped
                if !has_peers && self.own_time(now).since(self.newest) > LONG_SILENCE =>
            {
                self.line_at.max(self.report_at)
            }
            Status::Failed if self.alarm_at > 0 && (has_peers || self.alarm_at >= self.step_at) => {
                self.alarm_at.min(held_at)
            }
            Status::Diverged => return 0,
            _ => self.line_at.min(held_at),
        };
        since.plus(interval.mul_f64(SETTLING))
    }

    /// Records an examination. `held_until` is set if it has found a change that has not settled.
    pub(crate) fn set_examined(&mut self, held_until: Option<Timestamp>, now: Timestamp) {
        self.examined_at = now;
        self.has_new_lines = false;
        self.requested_at = held_until;
        self.held_at = held_until.and(self.held_at.or(Some(now)));
        self.is_recheck = false;
        self.is_suspect &= held_until.is_some();
        let is_recent = |latest: Milestone| now.since(latest.stamp.time) < PROCESS_MEMORY;
        if self.records.len() > 1 {
            self.records.retain(|_, record| !record.has_ended() || record.latest.is_some_and(is_recent));
        }
    }

    /// Returns `true` if only a silence or a routine can make it due.
    pub(crate) fn is_idle(&self) -> bool {
        self.requested_at.is_none() && self.examined_at > 0 && self.alarm_at < self.examined_at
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
    use skald_diagnosis::Run;
    use skald_model::Labels;
    use skald_model::time::MINUTE;

    use super::*;
    use crate::lifecycle::{Stamp, State};

    const FAILED: Phase = Phase { status: Status::Failed, has_ended: true, needs_action: false };

    fn record(phase: Phase) -> Record {
        let stamp = Stamp { time: 1, is_history: false, is_late: false };
        let mut record = Record::default();
        record.latest = Some(Milestone { state: State::new(&Run::default(), phase), stamp, execution: None });
        record
    }

    fn report(time: Timestamp) -> StreamArrival {
        let labels = Labels::from_pairs([("stream", "run_state")]);
        StreamArrival {
            substream: labels.clone(),
            labels,
            times: TimeRange::inclusive(time, time),
            has_step: false,
            ends_with_step: false,
            has_alarm: false,
            is_history: false,
            lateness: Duration::ZERO,
            late_at: 0,
            serial: 0,
        }
    }

    #[test]
    fn a_silence_counts_five_minutes_after_the_start_of_the_monitor_and_after_the_last_old_entry() {
        let interval = Duration::from_secs(10);
        let mut tracker = Tracker { is_news: true, ..Tracker::default() };
        assert_eq!(tracker.caught_up_at(50 * MINUTE, interval), 55 * MINUTE);

        tracker.add_arrival(&report(30 * MINUTE), interval, 60 * MINUTE);
        assert_eq!(tracker.caught_up_at(50 * MINUTE, interval), 65 * MINUTE);

        tracker.add_arrival(&report(62 * MINUTE), interval, 62 * MINUTE);
        assert_eq!(tracker.caught_up_at(50 * MINUTE, interval), 65 * MINUTE);
    }

    #[test]
    fn the_crash_of_each_attempt_settles_anew_until_the_run_is_in_a_crash_loop() {
        let tracker = Tracker { held_at: Some(MINUTE), alarm_at: 2 * MINUTE, ..Tracker::default() };
        let settled_at = |restarts| {
            let mut description = Description::default();
            description.run.restarts = restarts;
            description.cause_time = 2 * MINUTE;
            tracker.settled_at(&description, FAILED, false, Duration::from_secs(40), 2 * MINUTE) / MINUTE
        };
        assert_eq!([0, 2, CRASH_LOOP].map(settled_at), [4, 5, 4]);
    }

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
    fn a_suspect_goes_first_until_its_examination_is_complete() {
        let interval = Duration::from_secs(10);
        let mut healthy = Tracker::default();
        healthy.request(60 * MINUTE);

        let mut suspect = Tracker { is_suspect: true, ..Tracker::default() };
        suspect.set_examined(Some(71 * MINUTE), 70 * MINUTE);
        assert!(suspect.waiting_since(interval) < healthy.waiting_since(interval));

        suspect.set_examined(None, 71 * MINUTE);
        suspect.request(72 * MINUTE);
        assert!(suspect.waiting_since(interval) > healthy.waiting_since(interval));
    }

    #[test]
    fn a_waiting_run_is_examined_only_when_its_reports_stop() {
        let interval = Duration::from_secs(10);
        let phase = Phase { status: Status::Waiting, has_ended: false, needs_action: false };
        let record = record(phase);
        let mut tracker = Tracker { report_at: 1, records: [(0, record)].into(), ..Tracker::default() };
        tracker.locator.last = Timestamp::default().plus(Duration::from_mins(20));
        assert_eq!(tracker.due_at(interval), tracker.locator.last.plus(MIN_HANG_TIME + interval));
    }

    #[test]
    fn repeated_report_has_a_run_examined_only_if_it_was_thought_to_be_over() {
        let interval = Duration::from_secs(10);
        let repetition = report(MINUTE);
        for phase in [FAILED, Phase { status: Status::Running, has_ended: false, ..FAILED }] {
            let record = record(phase);
            let mut tracker = Tracker { records: [(0, record)].into(), ..Tracker::default() };
            tracker.add_arrival(&repetition, interval, MINUTE);
            assert_eq!(tracker.requested_at.is_some(), phase.has_ended);
        }
    }

    #[test]
    fn after_its_end_a_report_of_a_change_makes_all_its_live_executions_news_again() {
        let mut tracker = Tracker { records: [(0, record(FAILED))].into(), ..Tracker::default() };
        tracker.locator.last = 100;
        tracker.add_novelty(Novelty::News, 50);
        tracker.close_news();

        tracker.add_arrival(&StreamArrival { has_alarm: true, ..report(90) }, Duration::from_secs(10), 200);
        assert_eq!([40, 50].map(|time| tracker.novelty_at(time)), [Novelty::History, Novelty::News]);
    }

    #[test]
    fn after_its_end_only_an_arrival_makes_a_change_news() {
        let mut tracker = Tracker { records: [(0, record(FAILED))].into(), ..Tracker::default() };
        tracker.locator.last = 100;
        tracker.add_novelty(Novelty::News, 50);
        assert_eq!([40, 50].map(|time| tracker.novelty_at(time)), [Novelty::History, Novelty::News]);

        tracker.close_news();
        assert_eq!(tracker.novelty_at(100), Novelty::History);
        tracker.add_novelty(Novelty::News, 10);
        assert_eq!(tracker.novelty_at(40), Novelty::News);
    }
}
