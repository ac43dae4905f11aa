//! Splits a run into tasks and attempts, and combines their outcomes.
//!
//! A *run* is one execution of a job or workflow. A workflow has several *tasks*, and each restart of a task begins
//! a new *attempt*. A task has the outcome of its last attempt, and a run has the outcome of its worst task.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skald_model::Timestamp;
use skald_records::pattern::Pattern;

use crate::events::event::{Claim, Event, Kind, Role, Severity, Verdict};
use crate::outcome::recovery::Faults;
use crate::outcome::timeline::{Liveness, MAX_SHUTDOWN_TIME, Timeline};
use crate::outcome::{self, Circumstances, Outcome, handlers};
use crate::reading::evidence::{ACCOUNTING_FILE, Evidence};
use crate::reading::job::Usage;
use crate::reading::paths::RunFile;
use crate::reading::workers::{Roster, WorkerId, WorkerStats};
use crate::report::next;
use crate::report::run::{Category, Diagnosis, Finding, Status, signature};

const MAX_FINDINGS: usize = 64;
/// Twice the longest time for which the kubelet waits before it restarts a container.
const MAX_BACKOFF: Duration = Duration::from_mins(10);

static TASK_ID: Pattern = Pattern::new(r"task_id=([\w.-]*\w)");

/// What the tasks of a run share.
struct Context<'a> {
    evidence: &'a Evidence,
    workers: &'a BTreeMap<WorkerId, WorkerStats>,
    /// The times at which containers were replaced.
    replacements: &'a [Timestamp],
    has_several_tasks: bool,
    now: Timestamp,
}

pub(crate) fn diagnose(
    evidence: &Evidence,
    roster: &Roster,
    events: Vec<Event<'_>>,
    now: Timestamp,
) -> Diagnosis {
    let mut workers = roster.stats(&evidence.activities);
    for event in &events {
        record_event(&mut workers, event);
    }

    let last_progress =
        events.iter().rfind(|event| event.progress.is_some()).map_or(Timestamp::MIN, Event::time);
    let mut tasks = split_tasks(events);
    for events in &mut tasks {
        handlers::mark_caught(events);
    }

    let replacements = roster.restarts(&evidence.activities);
    let context = Context {
        evidence,
        workers: &workers,
        replacements: &replacements,
        has_several_tasks: tasks.len() > 1,
        now,
    };

    let mut restarts = replacements.len();
    let mut outcomes = Vec::new();
    for events in &tasks {
        let starts = context.attempt_starts(events);
        restarts = restarts.max(starts.len() - 1);
        outcomes.push(context.task_outcome(events, &starts));
    }

    // The worst status sorts first, and among equals, the earliest cause.
    outcomes.sort_by_key(|outcome| (outcome.status, outcome.findings.first().map(|finding| finding.time)));
    let status = outcomes.first().map_or(Status::Stopped, |outcome| outcome.status);
    let has_restarted = restarts > 0 || evidence.job.as_ref().is_some_and(|job| job.latest().requeues > 0);
    let findings = outcomes.into_iter().flat_map(|outcome| outcome.findings).take(MAX_FINDINGS).collect();
    Diagnosis {
        status,
        category: None,
        repeated: tasks.iter().find_map(|events| next::repeated_crash(events, has_restarted)),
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

/// Returns the events of each task in the order of its attempts. An event whose source names no task belongs to the
/// task that the next verdict names, so the events are visited backward.
fn split_tasks(events: Vec<Event<'_>>) -> Vec<Vec<Event<'_>>> {
    let mut named = events.iter().rev().find_map(verdict_task).unwrap_or_default();
    let mut tasks = BTreeMap::<&str, Vec<Event<'_>>>::new();
    for event in events.into_iter().rev() {
        named = verdict_task(&event).unwrap_or(named);
        let own = event.line.source.task.as_str();
        let task = if own.is_empty() { named } else { own };
        tasks.entry(task).or_default().push(event);
    }

    let mut tasks: Vec<_> = tasks.into_values().collect();
    for events in &mut tasks {
        events.reverse();
        events.sort_by_key(|event| event.line.source.attempt);
        for (index, event) in events.iter_mut().enumerate() {
            event.index = index;
        }
    }
    if tasks.is_empty() {
        tasks.push(Vec::new());
    }
    tasks
}

fn verdict_task<'a>(event: &Event<'a>) -> Option<&'a str> {
    if matches!(event.kind, Kind::Verdict(_)) { TASK_ID.capture(event.line.stored()) } else { None }
}

impl Context<'_> {
    /// Returns the index of the first event of each attempt.
    fn attempt_starts(&self, events: &[Event<'_>]) -> Vec<usize> {
        let restarts = [
            announced_starts(events),
            relaunches(events, self.evidence),
            if self.replacements.is_empty() { appended_runs(events) } else { Vec::new() },
            resubmissions(events),
            self.new_containers(events),
        ];

        // Several methods may detect the same restart at different lines, so their results cannot be merged. Use the
        // method that found the most, but begin the last attempt at the latest restart that any method found.
        let latest = restarts.iter().flatten().max().copied();
        let mut starts = restarts.into_iter().max_by_key(Vec::len).unwrap_or_default();
        starts.pop();
        starts.extend(latest);
        starts.insert(0, 0);
        starts
    }

    /// Returns where a new container took over. It counts as a new attempt if some work follows, or if it is no part of a crash loop.
    fn new_containers(&self, events: &[Event<'_>]) -> Vec<usize> {
        let last_work = events.iter().rposition(shows_work).unwrap_or_default();
        let is_fresh = |start: usize| {
            events[start].since(&events[start - 1]) > MAX_BACKOFF && may_open_job(&events[start])
        };
        let is_attempt =
            |start: &usize| (1..events.len()).contains(start) && (*start <= last_work || is_fresh(*start));

        let starts =
            self.replacements.iter().map(|time| events.partition_point(|event| event.time() < *time));
        let mut starts: Vec<_> = starts.filter(is_attempt).collect();
        starts.dedup();
        starts
    }

    /// Returns the outcome of the last attempt. If the previous attempt failed, adds its cause as a recovered finding.
    fn task_outcome(&self, events: &[Event<'_>], starts: &[usize]) -> Outcome {
        let [.., previous, last] = *starts else { return self.attempt_outcome(events) };

        let mut outcome = self.attempt_outcome(&events[last..]);
        // A later attempt shows that this one is over.
        let before = Context { now: Timestamp::MAX, ..*self }.attempt_outcome(&events[previous..last]);
        if before.status == Status::Failed
            && let Some(cause) = before.findings.into_iter().next()
        {
            outcome.findings.push(Finding { recovered: true, ..cause });
        }
        outcome
    }

    fn attempt_outcome(&self, events: &[Event<'_>]) -> Outcome {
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
        outcome::decide(&timeline, &circumstances)
    }
}

fn shows_work(event: &Event<'_>) -> bool {
    match event.kind {
        Kind::Completion(Claim::Sentence | Claim::Framework)
        | Kind::Verdict(Verdict::Succeeded | Verdict::ContainerCompleted) => true,
        _ => event.progress.is_some(),
    }
}

/// Returns where a new attempt has its own file, or says that it starts.
fn announced_starts(events: &[Event<'_>]) -> Vec<usize> {
    let mut starts = Vec::new();
    let mut started_sources = BTreeSet::new();
    let mut attempt = events.first().map_or(0, |first| first.line.source.attempt);
    for event in events {
        let is_repeated = event.kind == Kind::Start && started_sources.contains(&event.source);
        if is_repeated || event.line.source.attempt > attempt {
            starts.push(event.index);
        }
        if matches!(event.kind, Kind::Start | Kind::Verdict(_)) {
            started_sources.insert(event.source);
        }
        attempt = event.line.source.attempt;
    }
    starts
}

/// Returns where a program that crashed writes its first line again. `nohup` appends all runs to one file. In any other
/// file, a script may have gone on to its next program, so time must have passed, and the file must not be that of one job.
fn appended_runs(events: &[Event<'_>]) -> Vec<usize> {
    let file = events.first().map_or("", |first| &first.line.source.file);
    let is_nohup = file.contains("nohup");
    if !has_one_source(events) || (!is_nohup && RunFile::new(file).is_scheduled) {
        return Vec::new();
    }
    let Some(first) = events.iter().find(|event| event.is_routine()) else {
        return Vec::new();
    };
    let opening = signature(&first.text);
    let last_crash =
        events.iter().rfind(|event| event.is_at_least(Severity::Fatal) && event.has_role(Role::Specific));

    let mut starts = Vec::new();
    let mut crash = None;
    for event in events {
        // In a stream, a process that crashes again is a new one, whatever its first words.
        let crashes_again = file.is_empty()
            && may_open_job(event)
            && [crash, last_crash].iter().flatten().all(|crash| crash.worker == event.worker)
            && last_crash.is_some_and(|crash| crash.index >= event.index);
        let may_start = crash.is_some_and(|crash| is_nohup || event.since(crash) > MAX_SHUTDOWN_TIME);
        if may_start
            && event.worker == first.worker
            && event.index > first.index
            && (crashes_again || signature(&event.text) == opening)
        {
            starts.push(event.index);
            crash = None;
        }
        if event.is_at_least(Severity::Fatal) {
            crash = Some(event);
        }
    }
    starts
}

/// Returns where a new pod begins, after all earlier ones have ended and one of them has crashed.
fn resubmissions(events: &[Event<'_>]) -> Vec<usize> {
    let output = events.iter().filter(|event| {
        !event.line.origin.host.is_empty() && (event.is_routine() || event.fault().is_some())
    });
    let last_lines: BTreeMap<_, _> =
        output.clone().map(|event| (&event.line.origin.host, event.index)).collect();

    let mut starts = Vec::new();
    let mut busy_until = 0;
    let mut ranks = BTreeSet::from([0]);
    let mut crash = None;
    for event in output {
        let is_over = crash.is_some_and(|crash| event.since(crash) > MAX_SHUTDOWN_TIME);
        // The error of a rank that has not logged before may be a late one of the old job.
        let is_late_rank =
            event.fault().is_some() && event.worker.rank.is_some_and(|rank| !ranks.contains(&rank));
        if is_over && event.index > busy_until && may_open_job(event) && !is_late_rank {
            starts.push(event.index);
            crash = None;
        }
        if event.is_at_least(Severity::Fatal) {
            crash = Some(event);
        }
        ranks.extend(event.worker.rank);
        busy_until = busy_until.max(last_lines[&event.line.origin.host]);
    }
    starts
}

/// Returns `false` for what a silent rank of the old job writes when it gives up on the others, or is ended.
fn may_open_job(event: &Event<'_>) -> bool {
    let is_about_peers = || event.category() == Category::Network && event.text.contains("distributed");
    event.is_routine() || (event.has_role(Role::Specific) && !is_about_peers())
}

/// The order of lines across files is unknown, so a restart in one file cannot be located in another.
fn has_one_source(events: &[Event<'_>]) -> bool {
    events.iter().all(|event| event.source == events[0].source || event.line.source.file == ACCOUNTING_FILE)
}

/// Returns where work resumed after an exit or a requeue.
fn relaunches(events: &[Event<'_>], evidence: &Evidence) -> Vec<usize> {
    if !has_one_source(events) || !events.iter().any(|event| event.is_exit() || is_requeue(event)) {
        return Vec::new();
    }

    let timeline = Timeline::new(events);
    // The overtaken faults are those after which the work went on.
    let mut ends = Faults::new(&timeline, Liveness::Final).overtaken;
    ends.retain(|fault| fault.is_exit());
    ends.extend(events.iter().filter(|event| is_requeue(event) && outcome::is_resumed(&timeline, event)));
    ends.extend(events.iter().filter(|event| {
        outcome::is_outlived(event, evidence) && timeline.source(event).advances_after(event)
    }));
    // A script that requeues itself has nothing left to stop, so what follows is the next attempt.
    let own_requeues = events.windows(3).filter(|three| {
        three[0].has_role(Role::Exit)
            && three[1].text.contains("JOB REQUEUE")
            && !three[2].is_exit()
            && !matches!(three[2].kind, Kind::Verdict(_))
    });
    ends.extend(own_requeues.map(|three| &three[1]));
    ends.sort_by_key(|end| end.index);

    // Ranks that exit together count once.
    let failures = ends.chunk_by(|earlier, later| {
        later.since(earlier) < MAX_SHUTDOWN_TIME
            && events[earlier.index..later.index].iter().all(|event| event.progress.is_none())
    });
    failures.filter_map(|ends| Some(ends.last()?.index + 1)).collect()
}

fn is_requeue(event: &Event<'_>) -> bool {
    event.kind == Kind::Verdict(Verdict::Ended)
}
