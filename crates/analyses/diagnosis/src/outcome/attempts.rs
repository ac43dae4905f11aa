//! Splits a run into tasks and attempts.
//!
//! A *run* is one execution of a job or workflow. A workflow has several *tasks*, and each restart of a task begins
//! a new *attempt*.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skald_model::Timestamp;
use skald_records::pattern::Pattern;

use crate::events::event::{Claim, Event, Kind, Role, Severity, Verdict, signature};
use crate::events::messages::{Meaning, Meanings};
use crate::outcome::recovery::Faults;
use crate::outcome::timeline::{Liveness, MAX_SHUTDOWN_LINES, MAX_SHUTDOWN_TIME, Timeline, after};
use crate::reading::evidence::{ACCOUNTING_FILE, Evidence};
use crate::reading::known::Category;
use crate::reading::paths::RunFile;

/// Twice the longest time for which the kubelet waits before it restarts a container.
const MAX_BACKOFF: Duration = Duration::from_mins(10);

static TASK_ID: Pattern = Pattern::new(r"task_id=([\w.-]*\w)");

/// Returns the events of each task in the order of its attempts. An event whose source names no task belongs to the
/// task that the next verdict names, so the events are visited backward.
pub(crate) fn split_tasks(events: Vec<Event<'_>>) -> Vec<Vec<Event<'_>>> {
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

/// Returns the index of the first event of each attempt of a task. `replacements` are the times at which containers were replaced.
pub(crate) fn starts(events: &[Event<'_>], evidence: &Evidence, replacements: &[Timestamp]) -> Vec<usize> {
    let restarts = [
        announced_starts(events),
        relaunches(events, evidence),
        if replacements.is_empty() { appended_runs(events) } else { Vec::new() },
        resubmissions(events),
        new_containers(events, replacements),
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
fn new_containers(events: &[Event<'_>], replacements: &[Timestamp]) -> Vec<usize> {
    let last_work = events.iter().rposition(shows_work).unwrap_or_default();
    let is_fresh =
        |start: usize| events[start].since(&events[start - 1]) > MAX_BACKOFF && may_open_job(&events[start]);
    let is_attempt =
        |start: &usize| (1..events.len()).contains(start) && (*start <= last_work || is_fresh(*start));

    let starts = replacements.iter().map(|time| events.partition_point(|event| event.time() < *time));
    let mut starts: Vec<_> = starts.filter(is_attempt).collect();
    starts.dedup();
    starts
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
    let is_about_peers =
        || event.category() == Category::Network && Meanings::details(&event.text).has(Meaning::Distributed);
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
    ends.extend(events.iter().filter(|event| is_requeue(event) && is_resumed(&timeline, event)));
    ends.extend(
        events
            .iter()
            .filter(|event| is_outlived(event, evidence) && timeline.source(event).advances_after(event)),
    );
    // A script that requeues itself has nothing left to stop, so what follows is the next attempt.
    let own_requeues = events.windows(3).filter(|three| {
        three[0].has_role(Role::Exit)
            && Meanings::details(&three[1].text).has(Meaning::Requeue)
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

/// Returns `true` if `event` put the job back into the queue, and the accounting shows that it left it again.
pub(crate) fn is_outlived(event: &Event<'_>, evidence: &Evidence) -> bool {
    event.kind == Kind::Verdict(Verdict::Ended)
        && evidence.job.as_ref().is_some_and(|job| job.has_outlived(event.time()))
        && matches!(event.category(), Category::Preempted | Category::Hardware)
}

/// Returns `true` if the job ran again after `verdict`. A job that is being stopped may still log a few steps, so
/// after a stop, it must go on for many lines or a long time.
pub(crate) fn is_resumed(timeline: &Timeline<'_>, verdict: &Event<'_>) -> bool {
    let source = timeline.source(verdict);
    let is_stop = matches!(verdict.kind, Kind::Verdict(Verdict::Cancelled | Verdict::Ended));
    let goes_far = after(&source.routine, verdict).len() > MAX_SHUTDOWN_LINES
        || source.completes_after(verdict, Claim::Sentence);
    // Time is measured from the next progress, because in a file, a verdict has the timestamp of the line before it.
    let goes_long = after(&source.progress, verdict).first().is_some_and(|next| source.outlasts(next));
    source.advances_after(verdict) && (!is_stop || goes_far || goes_long)
}

/// Returns the signature of the last crash of a task, if an earlier attempt ended with the same and got as far.
pub(crate) fn repeated_crash(events: &[Event<'_>], has_restarted: bool) -> Option<String> {
    let mut crashes = events
        .iter()
        .rev()
        .filter(|event| event.is_at_least(Severity::Crash) && event.has_role(Role::Specific));
    let last = crashes.next()?;
    let wanted = signature(&last.message());

    // The ranks of one attempt crash alike, too.
    let opening = signature(&events.first()?.text);
    let exit = events[..last.index]
        .iter()
        .rfind(|event| event.is_exit() || event.line.source.attempt < last.line.source.attempt)?;
    let starts_again = events[exit.index..last.index]
        .iter()
        .any(|event| event.is_routine() && signature(&event.text) == opening);
    let earlier = crashes.find(|crash| {
        crash.index <= exit.index
            && (crash.source == last.source || crash.line.source.attempt < last.line.source.attempt)
    })?;

    let (before, after) = events.split_at(exit.index);
    let has_progressed = position(after) > position(before)
        || (position(after).is_none() && after.iter().any(|event| event.progress.is_some()));
    ((has_restarted || starts_again) && !has_progressed && signature(&earlier.message()) == wanted)
        .then_some(wanted)
}

/// Returns the counters of the last step, outermost first.
fn position(events: &[Event<'_>]) -> Option<Vec<u64>> {
    let progress = events
        .iter()
        .filter_map(|event| event.progress.as_ref())
        .rfind(|progress| !progress.counters.is_empty())?;
    let mut counters = progress.counters.clone();
    counters.sort_by_key(|counter| std::cmp::Reverse(counter.unit));
    Some(counters.iter().map(|counter| counter.position).collect())
}
