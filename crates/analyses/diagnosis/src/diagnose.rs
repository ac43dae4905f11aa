//! Runs the stages up to the cause, for each task and attempt of a run.
//!
//! A task has the outcome of its last [attempt](attempts), and a run has the outcome of its worst task.

use std::collections::BTreeMap;

use skald_formats::state_report::State;
use skald_model::Timestamp;

use crate::cause::diagnosis::Diagnosis;
use crate::cause::nodes::Placement;
use crate::cause::{self, Explanation};
use crate::events::event::{Event, Severity};
use crate::outcome::circumstances::Circumstances;
use crate::outcome::finding::{Finding, Rfc3339, Status};
use crate::outcome::task::{Task, Try};
use crate::outcome::timeline::Timeline;
use crate::outcome::usage::Usage;
use crate::outcome::{attempts, handlers, silent_run};
use crate::reading::evidence::Evidence;
use crate::reading::job::Job;
use crate::reading::normalize;
use crate::reading::workers::{Roster, WorkerId, WorkerStats};
use crate::{events, outcome};

const MAX_FINDINGS: usize = 64;

/// What the tasks of a run share.
struct Context<'a> {
    evidence: &'a Evidence,
    workers: &'a BTreeMap<WorkerId, WorkerStats>,
    has_several_tasks: bool,
    reported: Option<State>,
    now: Timestamp,
}

impl Evidence {
    /// Diagnoses the run as of `now`.
    pub fn diagnose(&self, now: Timestamp) -> Diagnosis {
        let roster = Roster::new(&self.activities, &self.lines);
        let rows = normalize::rows(&self.lines);
        let placement = Placement::new(&rows, self);
        let events = events::events(rows, &roster, &self.site);

        let mut diagnosis = diagnose_tasks(self, &roster, events, now);
        diagnosis.classify(&self.site);
        diagnosis.hints.extend(silent_run::buffering_hint(self));
        placement.locate(self, &mut diagnosis);
        if let Some(mut job) = self.job.clone() {
            for line in self.lines.iter().filter(|line| line.text.contains("DUE TO NODE FAILURE")) {
                job.add_node_failure(line.time);
            }
            diagnosis.restarts = diagnosis.restarts.max(job.restarts());
            diagnosis.usage = Usage::new(&job, diagnosis.status, &diagnosis.findings, now);
        }
        diagnosis
    }
}

fn diagnose_tasks(
    evidence: &Evidence,
    roster: &Roster,
    mut events: Vec<Event<'_>>,
    now: Timestamp,
) -> Diagnosis {
    if let Some(job) = &evidence.job {
        events.retain(|event| !job.is_after_failure(&event.line.origin.host, event.time()));
    }

    let mut workers = roster.stats(&evidence.activities);
    for event in &events {
        record_event(&mut workers, event);
    }

    let last_progress =
        events.iter().rfind(|event| event.progress.is_some()).map_or(Timestamp::MIN, Event::time);
    let job = evidence.job.as_ref().filter(|job| job.latest().state != State::Ended);
    let attempt_starts = job.map_or_default(Job::attempt_starts);
    let is_past = |event: &Event<'_>| {
        let start = attempt_starts.get(event.line.origin.host.as_str()).or(attempt_starts.get(""));
        let failure = job.and_then(|job| job.retried.get(&event.line.source.command));
        start.is_some_and(|start| event.time() < *start) || failure.is_some_and(|end| event.time() <= *end)
    };

    let mut events_by_task = attempts::split_tasks(events, is_past);
    for events in events_by_task.values_mut() {
        handlers::mark_caught(events);
    }

    let followed = job.filter(|job| job.is_repeated);
    let replacements = if followed.is_some() { Vec::new() } else { roster.restarts(&evidence.activities) };
    let reported = job.map(|job| job.latest().state);
    let context =
        Context { evidence, workers: &workers, has_several_tasks: events_by_task.len() > 1, reported, now };

    let mut restarts = replacements.len();
    let mut outcomes = Vec::new();
    let mut tasks = Vec::new();
    let mut repeated = None;
    let was_requeued = evidence.job.as_ref().is_some_and(|job| job.restarts() > 0);
    for (name, mut events) in events_by_task {
        let boundary = events.partition_point(is_past);
        events.extend(job.map(|job| events::platform::event(job, &evidence.job_line, roster, events.len())));

        // The lines only add the restarts within the platform's last attempt.
        let mut starts = attempts::starts(&events[boundary..], &replacements);
        starts.retain(|start| *start > boundary);
        restarts = restarts.max(starts.len() + followed.map_or(0, |job| job.restarts() + job.retries));
        starts.splice(..0, [0, boundary]);
        starts.dedup();

        repeated =
            repeated.or_else(|| attempts::repeated_crash(&events, &starts, restarts > 0 || was_requeued));
        let outcome = context.explain_task(&events, &starts);
        if !name.is_empty() {
            tasks.push(context.describe_task(name, &events, &starts, &outcome));
        }
        outcomes.push((name, outcome));
    }
    tasks.sort_by_key(|task| task.tries.first().map(|first| first.first));

    // The worst status sorts first, and among equals, the earliest cause.
    outcomes
        .sort_by_key(|(_, outcome)| (outcome.status, outcome.findings.first().map(|finding| finding.time)));
    let status = outcomes.first().map_or(Status::Stopped, |(_, outcome)| outcome.status);
    let task = outcomes.iter().find(|(_, outcome)| !outcome.findings.is_empty()).map_or("", |(name, _)| name);
    let findings =
        outcomes.into_iter().flat_map(|(_, outcome)| outcome.findings).take(MAX_FINDINGS).collect();
    Diagnosis {
        status,
        reported,
        repeated,
        findings,
        workers,
        tasks,
        task: task.to_owned(),
        restarts,
        last_progress,
        ..Diagnosis::default()
    }
}

/// Updates a worker's statistics with what line counts do not show: its latest step, and crashes without a level.
fn record_event(workers: &mut BTreeMap<WorkerId, WorkerStats>, event: &Event<'_>) {
    if event.fault().is_some() {
        // The worker may have no lines of its own, if only the launcher reports its fault.
        let stats = workers.entry(event.worker.clone()).or_default();
        if event.is_at_least(Severity::Caught) && !event.is_exit() && stats.extent.lines > 0 {
            stats.errors = stats.errors.max(1);
        }
    } else if let Some(step) = event.step()
        && let Some(stats) = workers.get_mut(&event.worker)
    {
        stats.step = Some(step);
    }
}

impl Context<'_> {
    /// Returns the outcome of the last attempt. If that has got past the failure of the previous one, adds its cause as a recovered finding.
    fn explain_task(&self, events: &[Event<'_>], starts: &[usize]) -> Explanation {
        let [.., previous, last] = *starts else { return self.explain_attempt(events, Timestamp::MAX) };

        let mut outcome = self.explain_attempt(&events[last..], Timestamp::MAX);
        let before = self.explain_past_attempt(&events[previous..last]);
        let (Status::Failed, Some(cause)) = (before.status, before.findings.into_iter().next()) else {
            return outcome;
        };

        let has_failed = matches!(outcome.status, Status::Failed | Status::Retrying);
        let has_progress = events[last..].iter().any(|event| event.progress.is_some());
        let is_same = outcome.findings.first().is_some_and(|again| again.signature() == cause.signature());
        if !has_failed || (has_progress && !is_same) {
            outcome.findings.push(Finding { recovered: true, ..cause });
        }
        outcome
    }

    /// `outcome` is that of the task's last attempt.
    fn describe_task(
        &self,
        name: &str,
        events: &[Event<'_>],
        starts: &[usize],
        outcome: &Explanation,
    ) -> Task {
        let ends = starts.iter().skip(1).copied().chain([events.len()]);
        let mut tries = Vec::new();
        for (number, (&start, end)) in (1..).zip(starts.iter().zip(ends)) {
            let own = &events[start..end];
            let Some((first, last)) = own.first().zip(own.last()) else { continue };
            tries.push(Try {
                number: first.line.source.attempt.max(number),
                status: if end == events.len() {
                    outcome.status
                } else {
                    self.explain_past_attempt(own).status
                },
                reason: String::new(),
                first: Rfc3339(first.time()),
                last: Rfc3339(last.time()),
            });
        }

        let cause = outcome.findings.first().filter(|cause| !cause.recovered);
        let cause = cause.map_or_default(|cause| cause.message.clone());
        Task { name: name.to_owned(), tries, cause, query: String::new() }
    }

    /// A later attempt shows that this one is over.
    fn explain_past_attempt(&self, events: &[Event<'_>]) -> Explanation {
        let over = Context { now: Timestamp::MAX, reported: None, ..*self };
        over.explain_attempt(events, events.last().map_or(Timestamp::MAX, Event::time))
    }

    /// A pod whose first line is after `until` is no part of the attempt.
    fn explain_attempt(&self, events: &[Event<'_>], until: Timestamp) -> Explanation {
        let timeline = Timeline::new(events);
        let since = match events.first() {
            Some(first) if first.index > 0 => first.time(),
            _ => Timestamp::MIN,
        };
        let workers = self.workers.iter().filter(|(worker, stats)| {
            if self.has_several_tasks {
                timeline.workers.contains_key(worker)
            } else {
                worker.rank.is_some() || (stats.extent.last >= since && stats.extent.first <= until)
            }
        });

        let circumstances = Circumstances {
            workers: workers.collect(),
            evidence: self.evidence,
            reported: self.reported,
            now: self.now,
        };
        let outcome = outcome::decide(&timeline, &circumstances);
        cause::explain(&timeline, &circumstances, outcome)
    }
}
