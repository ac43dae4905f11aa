//! Runs the stages up to the cause, for each task and attempt of a run.
//!
//! A task has the outcome of its last [attempt](attempts), and a run has the outcome of its worst task.

use std::collections::{BTreeMap, BTreeSet};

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
use crate::reading::normalize;
use crate::reading::workers::{Roster, WorkerId, WorkerStats};
use crate::{events, outcome};

const MAX_FINDINGS: usize = 64;

/// What the tasks of a run share.
struct Context<'a> {
    evidence: &'a Evidence,
    workers: &'a BTreeMap<WorkerId, WorkerStats>,
    has_several_tasks: bool,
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
        if matches!(diagnosis.status, Status::Stalled | Status::Lost)
            && let [node] = &Vec::from_iter(diagnosis.nodes.clone())[..]
            && silent_run::has_lost_node(self, diagnosis.last_progress)
        {
            diagnosis.blame_sender(node);
        }
        if let Some(mut job) = self.job.clone() {
            for line in self.lines.iter().filter(|line| line.text.contains("DUE TO NODE FAILURE")) {
                job.add_node_failure(line.time);
            }
            diagnosis.restarts = diagnosis.restarts.max(job.latest().requeues as usize);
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
    let mut tasks = attempts::split_tasks(events);
    for events in &mut tasks {
        handlers::mark_caught(events);
    }

    let replacements = roster.restarts(&evidence.activities);
    let context = Context { evidence, workers: &workers, has_several_tasks: tasks.len() > 1, now };

    let mut restarts = replacements.len();
    let mut outcomes = Vec::new();
    let mut repeated = None;
    let was_requeued = evidence.job.as_ref().is_some_and(|job| job.latest().requeues > 0);
    for events in &tasks {
        let starts = attempts::starts(events, evidence, &replacements);
        restarts = restarts.max(starts.len() - 1);
        repeated =
            repeated.or_else(|| attempts::repeated_crash(events, &starts, restarts > 0 || was_requeued));
        outcomes.push(context.explain_task(events, &starts));
    }

    // The worst status sorts first, and among equals, the earliest cause.
    outcomes.sort_by_key(|outcome| (outcome.status, outcome.findings.first().map(|finding| finding.time)));
    let status = outcomes.first().map_or(Status::Stopped, |outcome| outcome.status);
    let findings = outcomes.into_iter().flat_map(|outcome| outcome.findings).take(MAX_FINDINGS).collect();
    Diagnosis {
        status,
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
        let [.., previous, last] = *starts else { return self.explain_attempt(events) };

        let mut outcome = self.explain_attempt(&events[last..]);
        // A later attempt shows that this one is over.
        let before = Context { now: Timestamp::MAX, ..*self }.explain_attempt(&events[previous..last]);
        if before.status == Status::Failed
            && let Some(cause) = before.findings.into_iter().next()
        {
            outcome.findings.push(Finding { recovered: true, ..cause });
        }
        outcome
    }

    fn explain_attempt(&self, events: &[Event<'_>]) -> Explanation {
        let timeline = Timeline::new(events);
        let since = match events.first() {
            Some(first) if first.index > 0 => first.time(),
            _ => Timestamp::MIN,
        };
        let workers = self.workers.iter().filter(|(worker, stats)| {
            if self.has_several_tasks {
                timeline.workers.contains_key(worker)
            } else {
                worker.rank.is_some() || stats.extent.last >= since
            }
        });

        let circumstances =
            Circumstances { workers: workers.collect(), evidence: self.evidence, now: self.now };
        let outcome = outcome::decide(&timeline, &circumstances);
        cause::explain(&timeline, &circumstances, outcome)
    }
}
