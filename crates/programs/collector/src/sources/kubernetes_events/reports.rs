//! Decides when the [state reports](skald_formats::state_report) of Jobs and pods are written. This module is pure.

use std::collections::HashMap;
use std::time::Duration;

use skald_formats::state_report::{Occasion, REPEAT_INTERVAL, State, StateReport};
use skald_model::time::{SECOND, TimestampExt as _};
use skald_model::{Timestamp, rfc3339};

use super::{StreamLabels, pods};
use crate::kubernetes::objects::{Event, Pod};

/// How long a Job or a pod is blocked before it needs action. A Secret may be created after its Job, and a registry may recover.
const DEBOUNCE: Duration = Duration::from_mins(2);
/// An obstacle from this time has outlasted [`DEBOUNCE`].
const LONG_AGO: Timestamp = 0;

/// With its escapes, a message of this size stays within the size of a report.
const MAX_MESSAGE_BYTES: usize = 2000;

/// Returns the labels of the reports of a pod.
pub(super) type Labeler<'l> = &'l (dyn Fn(&Pod) -> StreamLabels + Sync);

/// What a Job or a pod says of itself.
pub(super) struct Observation {
    pub(super) report: StateReport,
    /// Since when it is *blocked*: it waits for something that probably only a person can mend.
    pub(super) blocked_since: Option<Timestamp>,
}

/// Why something waits.
#[derive(Clone, Default)]
pub(super) struct Cause {
    pub(super) reason: String,
    pub(super) message: String,
    pub(super) blocked_since: Option<Timestamp>,
}

/// A report that is due, and the labels of its stream.
pub(super) struct Line {
    pub(super) labels: StreamLabels,
    pub(super) timestamp: Timestamp,
    pub(super) text: String,
}

/// The latest report of each Job and pod, by UID.
pub(super) struct Reports {
    /// Earlier ends were already reported, or are too old.
    since: Timestamp,
    tracked: HashMap<String, Tracked>,
}

struct Tracked {
    labels: StreamLabels,
    report: StateReport,
    blocked_since: Option<Timestamp>,
    /// `None` if the report has changed since it was written.
    written_at: Option<Timestamp>,
    /// When to read its events, if it is a pod that still waits on its node then.
    lookup_at: Timestamp,
    is_deleted: bool,
}

impl Reports {
    pub(super) fn new(since: Timestamp) -> Self {
        Self { since, tracked: HashMap::new() }
    }

    /// Notes the state of `pod`, unless it is the pod of a service.
    pub(super) fn update_pod(&mut self, pod: &Pod, now: Timestamp, labeler: Labeler<'_>) {
        if let Some(observation) = pods::observe(pod, now) {
            self.update(&pod.metadata.uid, observation, now, || labeler(pod));
        }
    }

    /// Notes the state of an object. The end of an attempt is reported once, and never revised.
    pub(super) fn update(
        &mut self,
        uid: &str,
        observation: Observation,
        now: Timestamp,
        labels: impl FnOnce() -> StreamLabels,
    ) {
        let Observation { mut report, blocked_since } = observation;
        report.message.truncate(report.message.floor_char_boundary(MAX_MESSAGE_BYTES));
        let Some(known) = self.tracked.get_mut(uid).filter(|known| known.report.attempt == report.attempt)
        else {
            let is_old = end_timestamp(&report).is_some_and(|end| end < self.since);
            let tracked = Tracked {
                labels: if is_old { vec![] } else { labels() },
                lookup_at: report
                    .start_second
                    .map_or(now, |second| second.saturating_mul(SECOND))
                    .plus(DEBOUNCE),
                report,
                blocked_since,
                written_at: is_old.then_some(now),
                is_deleted: false,
            };
            self.tracked.insert(uid.to_owned(), tracked);
            return;
        };
        if known.report.state.is_final() || pods::says_less(&report, &known.report) {
            return;
        }
        if report.state == State::Cancelled {
            report.start_second = known.report.start_second.or(report.start_second);
            return known.cancel(report);
        }

        // The times of an object do not show that it has waited for something else at first, such as a long pull.
        let has_waited = !known.report.reason.is_empty();
        if known.blocked_since.is_none() || blocked_since.is_none() {
            known.blocked_since = blocked_since.map(|since| if has_waited { now } else { since });
            known.lookup_at = known.blocked_since.map_or(known.lookup_at, |since| since.plus(DEBOUNCE));
        }
        report.start_second = known.report.start_second.or(report.start_second);
        report.needs_action = known.report.needs_action;
        if report != known.report {
            known.report = report;
            known.written_at = None;
        }
    }

    /// Gives an object that waits the `cause` that its events name.
    pub(super) fn explain(&mut self, uid: &str, mut cause: Cause) {
        let Some(known) = self.tracked.get_mut(uid).filter(|known| !known.report.state.is_final()) else {
            return;
        };
        cause.message.truncate(cause.message.floor_char_boundary(MAX_MESSAGE_BYTES));
        if known.report.reason != cause.reason || known.report.message != cause.message {
            known.written_at = None;
        }
        known.report.state = State::Waiting;
        known.report.reason = cause.reason;
        known.report.message = cause.message;
        known.blocked_since = cause.blocked_since;
    }

    /// Notes that what a pod waits for is on its way.
    pub(super) fn unblock(&mut self, uid: &str) {
        if let Some(known) = self.tracked.get_mut(uid) {
            known.blocked_since = None;
        }
    }

    /// Returns the UID and the namespace of a pod whose events may say better than its status why it waits.
    pub(super) fn next_lookup(&mut self, now: Timestamp) -> Option<(String, String)> {
        let mut pods = self.tracked.iter_mut();
        let (uid, known) =
            pods.find(|(_, known)| known.lookup_at <= now && pods::is_starting(&known.report))?;
        known.lookup_at = now.plus(REPEAT_INTERVAL);
        Some((uid.clone(), known.report.account.clone()))
    }

    /// Takes the `events` that [`Reports::next_lookup`] has asked for.
    pub(super) fn read_events(&mut self, uid: &str, events: &[Event], now: Timestamp) {
        let Some(known) = self.tracked.get_mut(uid) else { return };
        let events: Vec<&Event> = events.iter().filter(|event| event.involved_object.uid == uid).collect();

        // The status still shows the last failure while the next pull goes well.
        if known.blocked_since.is_some() && !known.report.needs_action && pods::is_pulling(&events, now) {
            known.blocked_since = Some(now);
            known.lookup_at = now.plus(DEBOUNCE);
        } else if let Some(cause) = pods::cause(&known.report, &events, now) {
            let blocked_since = cause.blocked_since.map(|since| known.blocked_since.unwrap_or(since));
            self.explain(uid, Cause { blocked_since, ..cause });
        }
    }

    pub(super) fn contains(&self, uid: &str) -> bool {
        self.tracked.contains_key(uid)
    }

    /// Notes that an object was deleted. That cancels it, unless it has ended.
    pub(super) fn delete(&mut self, uid: &str, now: Timestamp) {
        if let Some(known) = self.tracked.get_mut(uid) {
            known.delete(now);
        }
    }

    /// Deletes the objects that a new list lacks.
    pub(super) fn delete_unlisted(&mut self, is_listed: impl Fn(&str) -> bool, now: Timestamp) {
        self.tracked.iter_mut().filter(|(uid, _)| !is_listed(uid)).for_each(|(_, known)| known.delete(now));
    }

    /// Stops reporting on the pods that a node has taken, since its collector does.
    pub(super) fn hand_over(&mut self, uid: &str) {
        self.tracked.remove(uid);
    }

    /// Hands over the pods that a new list lacks.
    pub(super) fn hand_over_unlisted(&mut self, is_listed: impl Fn(&str) -> bool) {
        self.tracked.retain(|uid, _| is_listed(uid));
    }

    /// Returns the reports that have changed or must be repeated, oldest first.
    pub(super) fn take_due(&mut self, now: Timestamp) -> Vec<Line> {
        let mut lines: Vec<Line> =
            self.tracked.values_mut().filter_map(|known| known.take_due(now)).collect();
        self.tracked.retain(|_, known| !known.is_deleted);
        lines.sort_by_key(|line| line.timestamp);
        lines
    }
}

impl Tracked {
    fn delete(&mut self, now: Timestamp) {
        self.is_deleted = true;
        if !self.report.state.is_final() {
            self.cancel(cancelled(self.report.clone(), now));
        }
    }

    /// Ends the object with `report`. If something has kept the object from starting, and nobody was called yet, the last
    /// report does so: a CronJob may replace each of its Jobs sooner than that.
    fn cancel(&mut self, mut report: StateReport) {
        let is_unreported = self.report.state == State::Waiting && !self.report.needs_action;
        if self.blocked_since.take().is_some() && is_unreported {
            self.blocked_since = Some(LONG_AGO);
            report.reason.clone_from(&self.report.reason);
            report.message.clone_from(&self.report.message);
        }
        self.report = report;
        self.written_at = None;
    }

    fn take_due(&mut self, now: Timestamp) -> Option<Line> {
        let needs_action = self.blocked_since.is_some_and(|since| since.plus(DEBOUNCE) <= now);
        let occasion = match self.written_at {
            None => Occasion::Change,
            Some(_) if needs_action != self.report.needs_action => Occasion::Change,
            Some(time) if time.plus(REPEAT_INTERVAL) <= now && !self.report.state.is_final() => {
                Occasion::Repetition
            }
            Some(_) => return None,
        };

        self.report.needs_action = needs_action;
        self.written_at = Some(now);
        let timestamp = end_timestamp(&self.report).unwrap_or(now);
        Some(Line { labels: self.labels.clone(), timestamp, text: self.report.to_line(occasion) })
    }
}

/// A final report has the time of the end, so a restarted collector repeats the same entry, or skips it as old. Kubernetes rounds that
/// time down.
fn end_timestamp(report: &StateReport) -> Option<Timestamp> {
    let second = report.end_second?;
    report.state.is_final().then_some(second.saturating_add(1).saturating_mul(SECOND))
}

/// Returns `report` for an object that was deleted at `time`, before its end.
pub(super) fn cancelled(report: StateReport, time: Timestamp) -> StateReport {
    StateReport {
        state: State::Cancelled,
        reason: "Deleted".to_owned(),
        message: String::new(),
        exit_code: None,
        end_second: Some(time / SECOND),
        ..report
    }
}

pub(super) fn parse_time(text: &str) -> Option<Timestamp> {
    rfc3339::parse(text.as_bytes())
}
