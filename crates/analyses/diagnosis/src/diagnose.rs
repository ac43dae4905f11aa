//! Runs the stages up to the cause, for each task and attempt of a run.
//!
//! A task has the outcome of its last [attempt](attempts), and a run has the outcome of its worst task.

use std::collections::{BTreeMap, BTreeSet};

use skald_formats::state_report::State;
use skald_model::Timestamp;

use crate::cause::diagnosis::Diagnosis;
use crate::cause::nodes::Placement;
use crate::cause::{self, Explanation};
use crate::events::event::{Event, Severity};
use crate::outcome::circumstances::Circumstances;
use crate::outcome::finding::{Finding, Status};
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

fn diagnose_tasks(evidence: &Evidence, roster: &Roster, events: Vec<Event<'_>>, now: Timestamp) -> Diagnosis {
    let mut workers = roster.stats(&evidence.activities);
    for event in &events {
        record_event(&mut workers, event);
    }

    let last_progress =
        events.iter().rfind(|event| event.progress.is_some()).map_or(Timestamp::MIN, Event::time);
    // The pod of a workflow's task succeeds even if the task fails.
    let is_workflow = events.iter().any(|event| !event.line.source.task.is_empty());
    let decides =
        |job: &&Job| job.latest().state != State::Ended && !(is_workflow && job.latest().state.is_final());
    let job = evidence.job.as_ref().filter(decides);
    let attempt_starts =
        if is_workflow { BTreeMap::new() } else { job.map(Job::attempt_starts).unwrap_or_default() };
    let is_past = |event: &Event<'_>| {
        let start = attempt_starts.get(event.line.origin.host.as_str()).or(attempt_starts.get(""));
        start.is_some_and(|start| event.time() < *start)
    };

    let mut tasks = attempts::split_tasks(events, is_past);
    for events in &mut tasks {
        handlers::mark_caught(events);
    }

    let followed = job.filter(|job| job.is_repeated && !is_workflow);
    let replacements = if followed.is_some() { Vec::new() } else { roster.restarts(&evidence.activities) };
    let reported = job.map(|job| job.latest().state);
    let context = Context { evidence, workers: &workers, has_several_tasks: tasks.len() > 1, reported, now };

    let mut restarts = replacements.len();
    let mut outcomes = Vec::new();
    let mut repeated = None;
    let was_requeued = evidence.job.as_ref().is_some_and(|job| job.restarts() > 0);
    for mut events in tasks {
        // The lines only add the restarts within the platform's last attempt.
        let boundary = events.partition_point(is_past);
        let mut starts = attempts::starts(&events, &replacements);
        starts.retain(|start| *start > boundary);
        restarts = restarts.max(starts.len() + followed.map_or(0, Job::restarts));
        starts.splice(..0, [0, boundary]);
        starts.dedup();

        repeated =
            repeated.or_else(|| attempts::repeated_crash(&events, &starts, restarts > 0 || was_requeued));
        events.extend(job.map(|job| events::platform::event(job, &evidence.job_line, roster, events.len())));
        outcomes.push(context.explain_task(&events, &starts));
    }

    // The worst status sorts first, and among equals, the earliest cause.
    outcomes.sort_by_key(|outcome| (outcome.status, outcome.findings.first().map(|finding| finding.time)));
    let status = outcomes.first().map_or(Status::Stopped, |outcome| outcome.status);
    let findings = outcomes.into_iter().flat_map(|outcome| outcome.findings).take(MAX_FINDINGS).collect();
    Diagnosis {
        status,
        reported,
        category: None,
        repeated,
        findings,
        workers,
        restarts,
        last_progress,
        nodes: BTreeSet::new(),
        node: String::new(),
        usage: Usage::default(),
        kernel_fault: None,
        hints: Vec::new(),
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
    /// Returns the outcome of the last attempt. If the previous attempt failed, adds its cause as a recovered finding.
    fn explain_task(&self, events: &[Event<'_>], starts: &[usize]) -> Explanation {
        let [.., previous, last] = *starts else { return self.explain_attempt(events, Timestamp::MAX) };

        let mut outcome = self.explain_attempt(&events[last..], Timestamp::MAX);
        // A later attempt shows that this one is over.
        let over = Context { now: Timestamp::MAX, reported: None, ..*self };
        let before = over.explain_attempt(&events[previous..last], events[last - 1].time());
        if before.status == Status::Failed
            && let Some(cause) = before.findings.into_iter().next()
        {
            outcome.findings.push(Finding { recovered: true, ..cause });
        }
        outcome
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
