//! Splits a run into tasks and attempts.
//!
//! A *run* is one execution of a job or workflow. A workflow has several *tasks*, and each restart of a task begins
//! a new *attempt*.
//!
//! One rule covers what follows a fault: a process that has crashed makes no steps, so its steps after a crash are those of
//! a new attempt. An attempt without steps shows only by how it opens, by a new container, or because the scheduler announces it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skald_model::{LabelsRef, Timestamp};
use skald_records::Record;
use skald_records::pattern::Pattern;

use crate::events::event::{Claim, Event, Kind, Role, Severity, Verdict, signature};
use crate::events::messages::{Meaning, Meanings};
use crate::events::platform;
use crate::outcome::recovery::{Faults, shared_step};
use crate::outcome::timeline::{
    Liveness, MAX_SHUTDOWN_LINES, MAX_SHUTDOWN_TIME, MIN_RESTART_TIME, Timeline, after,
};
use crate::reading::known::Category;
use crate::reading::paths::RunFile;

/// Twice the longest time for which the kubelet waits before it restarts a container.
const MAX_BACKOFF: Duration = Duration::from_mins(10);

static TASK_ID: Pattern = Pattern::new(r"task_id=([\w.-]*\w)");

/// Returns the events of each task, by its name, in the order of its attempts. An event whose source names no task belongs to the
/// task that the next verdict names, so the events are visited backward. Those for which `is_past` holds come first.
pub(crate) fn split_tasks<'a>(
    events: Vec<Event<'a>>,
    is_past: impl Fn(&Event<'_>) -> bool,
) -> BTreeMap<&'a str, Vec<Event<'a>>> {
    let mut named = events.iter().rev().find_map(verdict_task).unwrap_or_default();
    let mut tasks = BTreeMap::<&str, Vec<Event<'_>>>::new();
    for event in events.into_iter().rev() {
        named = verdict_task(&event).unwrap_or(named);
        let own = event.line.source.task.as_str();
        let task = if own.is_empty() { named } else { own };
        tasks.entry(task).or_default().push(event);
    }

    for events in tasks.values_mut() {
        events.reverse();
        events.sort_by_key(|event| (!is_past(event), event.line.source.attempt));
        for (index, event) in events.iter_mut().enumerate() {
            event.index = index;
        }
    }
    if tasks.is_empty() {
        tasks.insert("", Vec::new());
    }
    tasks
}

fn verdict_task<'a>(event: &Event<'a>) -> Option<&'a str> {
    if matches!(event.kind, Kind::Verdict(_)) { TASK_ID.capture(event.line.stored()) } else { None }
}

/// Returns the index of the first event of each attempt of a task. `replacements` are the times at which containers were replaced.
pub(crate) fn starts(events: &[Event<'_>], replacements: &[Timestamp]) -> Vec<usize> {
    let lines = without_report(events);
    let restarts = [
        announced_starts(lines),
        resumptions(events),
        reopenings(lines, !replacements.is_empty()),
        new_containers(lines, replacements),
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

/// Returns `events` without the platform's report, which is the last.
pub(crate) fn without_report<'e, 'a>(events: &'e [Event<'a>]) -> &'e [Event<'a>] {
    &events[..events.partition_point(|event| event.source != platform::SOURCE)]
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
        Kind::Completion(Claim::Sentence | Claim::Framework) | Kind::Verdict(Verdict::Succeeded) => true,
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

/// Returns where the attempts begin that made steps after a crash, an exit or a requeue.
fn resumptions(events: &[Event<'_>]) -> Vec<usize> {
    let ends: Vec<_> = events.iter().filter(|event| is_end(event)).collect();
    if ends.is_empty() || !has_one_source(without_report(events)) {
        return Vec::new();
    }

    let timeline = Timeline::new(events);
    let faults = Faults::new(&timeline, Liveness::Final);
    let next_step = |end| next_step(&timeline, &faults, end);

    // All that ends before the same step is one failure, such as the crashes of all ranks and their exits.
    let last_end = |step: usize| ends[ends.partition_point(|end| end.index < step) - 1];
    let steps = ends.iter().copied().filter_map(next_step);
    let starts: BTreeSet<_> = steps.map(|step| last_end(step).index + 1).collect();
    starts.into_iter().collect()
}

fn is_end(event: &Event<'_>) -> bool {
    event.is_at_least(Severity::Fatal) || event.kind == Kind::Verdict(Verdict::Ended)
}

/// Returns the index of the first step of the attempt that follows `end`, if there is one.
fn next_step<'a>(timeline: &Timeline<'a>, faults: &Faults<'a>, end: &'a Event<'a>) -> Option<usize> {
    let source = timeline.source(end);
    let is_overtaken = faults.overtaken.binary_search_by_key(&end.index, |fault| fault.index).is_ok();
    if end.fault().is_none() || end.is_exit() {
        let is_requeued = end.fault().is_none() && is_resumed(timeline, end);
        let step = after(&source.progress, end).first()?;
        return (is_overtaken || is_requeued).then_some(step.index);
    }

    // The steps of another worker say nothing about the one that crashed, and a restart of one worker mends no other.
    let own = timeline.process(end);
    let step = match after(&own.progress, end).first() {
        Some(&step) if is_overtaken => step,
        _ => shared_step(timeline, end)?,
    };
    let is_still_down = |fault: &&Event<'_>| fault.is_at_least(Severity::Fatal) && fault.worker != end.worker;
    let has_casualty = faults.standing.iter().take_while(|fault| fault.index < step.index).any(is_still_down);
    // If the steps go on at once, the crash was that of a helper or a sidecar.
    let is_unbroken = own.has_real_times() && step.since(end) < MIN_RESTART_TIME && own.counts_on_after(end);
    (!has_casualty && !is_unbroken).then_some(step.index)
}

/// Returns where a program opens again after a crash: with its first line, in a new pod, or in a stream with its next crash.
fn reopenings(events: &[Event<'_>], has_new_containers: bool) -> Vec<usize> {
    let output = events.iter().filter(|event| event.is_routine() || event.fault().is_some());
    let Some(first) = output.clone().next() else { return Vec::new() };
    let last_lines: BTreeMap<_, _> =
        output.clone().map(|event| (&event.line.origin.host, event.index)).collect();
    // In reverse, the first line of each container is inserted last.
    let routine = events.iter().rev().filter(|event| event.is_routine());
    let mut openings = BTreeMap::new();
    openings.extend(routine.map(|event| (event.line.container, event)));
    let last_crash =
        events.iter().rfind(|event| event.is_at_least(Severity::Fatal) && event.has_role(Role::Specific));

    // `nohup` appends all runs to one file. In any other, a script may have gone on to its next program, so time must have passed.
    let file = &first.line.source.file;
    let is_nohup = file.contains("nohup");
    let is_appended =
        !has_new_containers && has_one_source(events) && (is_nohup || !RunFile::new(file).is_scheduled);

    let mut starts = Vec::new();
    let mut busy_until = 0;
    let mut ranks = BTreeSet::from([0]);
    let mut crash: Option<&Event<'_>> = None;
    for event in output {
        let has_host = !event.line.origin.host.is_empty();
        let opening = openings.get(&event.line.container).copied();
        let is_late = crash.is_some_and(|crash| event.since(crash) > MAX_SHUTDOWN_TIME);
        // The lines of a sidecar do not show that the container has started again.
        let is_appended =
            is_appended && crash.is_some_and(|crash| crash.line.container == event.line.container);
        // The error of a rank that has not logged before may be a late one of the old job.
        let is_new_rank = event.worker.rank.is_some_and(|rank| ranks.insert(rank));
        let is_new_pod = has_host && event.index > busy_until && !(is_new_rank && event.fault().is_some());
        let crashes_again = is_appended
            && file.is_empty()
            && [crash, last_crash, opening].iter().flatten().all(|other| other.worker == event.worker)
            && last_crash.is_some_and(|last| last.index >= event.index);
        let may_reopen = is_appended
            && (is_late || is_nohup)
            && crash.is_some_and(|crash| crash.worker == event.worker || event.progress.is_none());

        if (is_late && (is_new_pod || crashes_again) && may_open_job(event))
            || (may_reopen && opening.is_some_and(|opening| event.repeats(opening)))
        {
            starts.push(event.index);
            crash = None;
        }
        if event.is_at_least(Severity::Fatal) {
            crash = Some(event);
        }
        if has_host {
            busy_until = busy_until.max(last_lines[&event.line.origin.host]);
        }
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
    events.iter().all(|event| event.source == events[0].source)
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

/// Returns the signature of the last crash of a task, if an earlier attempt ended with the same kind of error and got as far.
pub(crate) fn repeated_crash(events: &[Event<'_>], starts: &[usize], has_restarted: bool) -> Option<String> {
    let events = without_report(events);
    let is_crash = |event: &&Event<'_>| event.is_at_least(Severity::Crash) && event.has_role(Role::Specific);
    let last = events.iter().rfind(is_crash)?;

    // The ranks of one attempt crash alike, too.
    let end =
        events[..last.index].iter().rfind(|event| event.is_exit() || starts.contains(&(event.index + 1)))?;
    let starts_again = events[end.index..last.index].iter().any(|event| event.repeats(&events[0]));
    let earlier = events[..=end.index]
        .iter()
        .filter(is_crash)
        .rfind(|crash| crash.source == last.source || crash.line.source.attempt < last.line.source.attempt)?;

    let (before, after) = events.split_at(end.index + 1);
    let has_progressed = position(after) > position(before)
        || (position(after).is_none() && after.iter().any(|event| event.progress.is_some()));
    let kind = |crash: &Event<'_>| Record::read(&crash.text, LabelsRef::EMPTY).signature();
    let is_repeated = (has_restarted || starts_again) && !has_progressed && kind(earlier) == kind(last);
    is_repeated.then(|| signature(&last.message()))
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
