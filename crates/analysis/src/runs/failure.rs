//! Decides which errors a run did not recover from, and which of them caused the others.
//!
//! When one rank fails, the others fail too, and often more loudly. Time alone does not identify the cause: clocks
//! differ between hosts, and a rank that is killed or hangs logs nothing. The kind of each worker's first error does.

use std::collections::{BTreeMap, BTreeSet};

use skald_model::Timestamp;
use skald_model::time::SECOND;

use super::events::{Event, Kind, TaskState, json_message};
use super::workers::WorkerId;
use super::{Finding, FindingKind};
use crate::Rfc3339;

/// The assumed bound on clock differences and on the reordering of stdout and stderr.
pub(super) const MAX_CLOCK_SKEW: i64 = 2 * SECOND;
/// A process that still logs this long after an error has survived it.
pub(super) const MAX_SHUTDOWN_TIME: i64 = 60 * SECOND;
/// The number of lines after [`MAX_SHUTDOWN_TIME`] that show it. A wrapper script may add one or two.
const MIN_SURVIVAL_LINES: usize = 3;
/// A worker is behind if the others continued for this many of its logging intervals.
const MAX_LAG_INTERVALS: u32 = 3;
/// PyTorch aborts a process whose collective timed out.
const ABORTED: Kind = Kind::Exit(-6);
const MAX_FOLLOW_UPS: usize = 32;
const MAX_SILENT_WORKERS: usize = 8;
const MAX_SURVIVED_CRASHES: usize = 8;
const LAST_LINES: usize = 5;

/// The events of a run, or of one attempt between restarts.
pub(super) struct Attempt<'a> {
    events: &'a [Event],
    trails: BTreeMap<&'a WorkerId, Trail<'a>>,
    /// The trail of all workers together.
    overall: Trail<'a>,
    /// The reports of failed tasks, and for each whether a retry has superseded it.
    task_failures: Vec<(&'a Event, bool)>,
}

/// The latest signs of life, with their positions among the events.
#[derive(Default)]
struct Trail<'a> {
    progress: Option<(usize, &'a Event)>,
    /// The latest progress at another step.
    previous: Option<(usize, &'a Event)>,
    /// The latest progress with each label.
    loops: BTreeMap<String, (usize, &'a Event)>,
    /// The latest progress from which its loop advanced.
    advanced: Option<usize>,
    others: Vec<(usize, &'a Event)>,
    done: Option<usize>,
    verdict: Option<usize>,
    has_crashed: bool,
}

impl<'a> Attempt<'a> {
    pub(super) fn new(events: &'a [Event]) -> Self {
        let (mut trails, mut overall) = (BTreeMap::<_, Trail<'_>>::new(), Trail::default());
        for (index, event) in events.iter().enumerate() {
            trails.entry(&event.worker).or_default().add(index, event);
            overall.add(index, event);
        }
        // The lines of different workers differ without any of them advancing.
        overall.advanced = trails.values().filter_map(|trail| trail.advanced).max();
        let (mut task_failures, mut succeeded) = (Vec::new(), BTreeSet::new());
        for (index, event) in events.iter().enumerate().rev() {
            let Some((state, id)) = event.task() else { continue };
            let task = id.ok_or(&event.worker);
            if state == TaskState::Success {
                succeeded.insert(task);
            } else {
                let is_retrying =
                    state == TaskState::UpForRetry && trails[&event.worker].continues_after(index);
                task_failures.push((event, is_retrying || succeeded.contains(&task)));
            }
        }
        task_failures.reverse();
        Self { events, trails, overall, task_failures }
    }

    /// Returns the time of the first task failure that no retry has superseded.
    pub(super) fn first_task_failure(&self) -> Option<Timestamp> {
        self.task_failures.iter().find(|(_, is_superseded)| !is_superseded).map(|(report, _)| report.time)
    }

    /// Returns the faults with their positions, and for each whether the run recovered from it.
    pub(super) fn faults(&self) -> Vec<(usize, &'a Event, bool)> {
        let faults = || self.events.iter().enumerate().filter(|(_, event)| event.is_fault());
        let last_severe = faults().rfind(|(_, event)| event.kind != Kind::Error).map(|(index, _)| index);
        let survived = |index: usize, fault: &Event| {
            let (trail, overall) = (&self.trails[&fault.worker], &self.overall);
            let later = |sign: Option<(usize, &Event)>, delay: i64| {
                sign.is_some_and(|(position, sign)| position > index && sign.time - fault.time >= delay)
            };
            if fault.kind == Kind::Error
                && (later(trail.other(0), 0) || later(trail.progress, 0) || overall.done > last_severe)
            {
                return true;
            }
            // A wrapper script announces the end after a crash too, so that alone proves nothing.
            let is_completed = |trail: &Trail<'_>| {
                let done = trail.done.filter(|_| trail.done > last_severe && fault.may_be_handled());
                done.is_some_and(|done| {
                    later(trail.progress, 0) || self.events[done].text.contains("success")
                })
            };
            let is_spoken_for = trail.progress.is_none() && later(overall.progress, 0);
            trail.continues_after(index)
                || trail.verdict > Some(index)
                || (trail.done > last_severe && self.completes_despite(index, fault))
                || is_completed(if is_spoken_for { overall } else { trail })
                || (overall.progress.is_none()
                    && later(trail.other(MIN_SURVIVAL_LINES - 1), MAX_SHUTDOWN_TIME))
                || (is_spoken_for
                    && overall.continues_after(index)
                    && later(overall.progress, MAX_SHUTDOWN_TIME))
        };
        let mut faults: Vec<_> =
            faults().map(|(index, fault)| (index, fault, survived(index, fault))).collect();
        // Often only rank 0 logs progress, and so speaks for the others.
        let last_open = faults.iter().rfind(|(_, _, is_recovered)| !is_recovered);
        let is_continued = last_open.is_some_and(|(index, ..)| self.overall.continues_after(*index));
        for (_, fault, is_recovered) in &mut faults {
            *is_recovered |= is_continued && self.trails[&fault.worker].progress.is_none();
            // What other tasks do says nothing about the errors that ended a task.
            let task = self.task_failures.iter().find(|(report, _)| {
                (-MAX_CLOCK_SKEW..MAX_SHUTDOWN_TIME).contains(&(report.time - fault.time))
                    && (report.worker == fault.worker || fault.worker.rank.is_some())
            });
            let own = self.task_failures.iter().find(|(report, _)| std::ptr::eq(*report, *fault));
            *is_recovered = own.or(task).map_or(*is_recovered, |(_, is_superseded)| *is_superseded);
        }
        faults
    }

    /// Returns `true` if the rank of `fault`, the event at `index`, says that it completed training. A wrapper script
    /// could say so too, so the rank must have announced that it goes on, or a rank without faults must agree.
    fn completes_despite(&self, index: usize, fault: &Event) -> bool {
        let trail = &self.trails[&fault.worker];
        let completion = |trail: &Trail<'_>| trail.done.map(|done| self.events[done].text.to_lowercase());
        let is_explicit = |trail: &Trail<'_>| completion(trail).is_some_and(|text| text.contains("training"));
        let before = trail.others[..trail.others.partition_point(|(position, _)| *position < index)].last();
        let is_announced = fault.carries_on()
            || before.is_some_and(|(_, line)| fault.time - line.time <= MAX_CLOCK_SKEW && line.carries_on());
        fault.worker.rank.is_some()
            && !fault.is_fatal()
            && matches!(fault.kind, Kind::Crash | Kind::Peer)
            && is_explicit(trail)
            && (is_announced
                || self
                    .trails
                    .iter()
                    .any(|(id, other)| id.rank.is_some() && !other.has_crashed && is_explicit(other)))
    }

    /// Returns the distinct crashes that the attempt recovered from, latest first.
    pub(super) fn survived_crashes(&self) -> Vec<Finding> {
        let (mut faults, mut seen) = (self.faults(), BTreeSet::new());
        faults.reverse();
        faults.retain(|&(_, fault, is_recovered)| {
            is_recovered && fault.kind == Kind::Crash && seen.insert(&fault.message)
        });
        let crashes = faults.iter().take(MAX_SURVIVED_CRASHES);
        let findings = crashes.map(|(_, crash, _)| self.finding(FindingKind::Error, crash, &crash.worker));
        findings.map(|finding| Finding { recovered: true, ..finding }).collect()
    }

    /// Returns `true` if a worker logged its completion and training did not go on afterward.
    pub(super) fn is_done(&self) -> bool {
        // A rank completes together with the others, but a task does not.
        let is_final = |(worker, trail): (&&WorkerId, &Trail<'_>)| {
            let scope = if worker.rank.is_some() { trail } else { &self.overall };
            trail.done.is_some_and(|index| !scope.continues_after(index)) && self.overtakers(trail).is_empty()
        };
        self.trails.iter().any(is_final) || self.events.last().is_some_and(|last| last.kind == Kind::Exit(0))
    }

    /// Returns `true` if `worker` has completed its own work, even if others have more to do. A completion that
    /// workers log and then train on is only that of a stage.
    pub(super) fn has_completed(&self, worker: &WorkerId) -> bool {
        let resumes = |trail: &Trail<'_>| trail.done.is_some_and(|index| trail.continues_after(index));
        self.trails.get(worker).is_some_and(|trail| {
            trail.done.is_some()
                && !self.overtakers(trail).iter().any(|other| resumes(trail) || resumes(other))
        })
    }

    /// Returns the trails that went further in the last loop of `trail` after its completion.
    fn overtakers(&self, trail: &Trail<'_>) -> Vec<&Trail<'a>> {
        let Some((done, (_, last))) = trail.done.zip(trail.progress) else { return Vec::new() };
        let (label, time) = (last.progress_label(), self.events[done].time);
        let is_further = |event: &Event| event.time - time > MAX_CLOCK_SKEW && event.advances(last);
        let others = self.trails.values().filter(|other| other.continues_after(done));
        others.filter(|other| other.loops.get(&label).is_some_and(|(_, event)| is_further(event))).collect()
    }

    /// Returns the cause of the attempt's failure and the follow-up errors, or nothing if it did not fail.
    pub(super) fn explain(&self, workers: &[&WorkerId]) -> Vec<Finding> {
        let open: Vec<_> = self.faults().into_iter().filter(|fault| !fault.2).map(|fault| fault.1).collect();
        // The fault that describes each worker best.
        let mut faults = BTreeMap::<&WorkerId, &Event>::new();
        for fault in &open {
            let best = faults.entry(&fault.worker).or_insert(fault);
            if vagueness(fault) < vagueness(best) {
                *best = fault;
            }
        }
        let mut ordered: Vec<_> = faults.values().copied().collect();
        ordered.sort_by_key(|fault| fault.time);
        let Some(first) = ordered.iter().min_by_key(|fault| vagueness(fault)) else { return Vec::new() };
        let is_quiet =
            |worker: &WorkerId| faults.get(worker).is_none_or(|fault| fault.kind == Kind::Terminated);
        let find =
            |predicate: &dyn Fn(&Event) -> bool| ordered.iter().copied().find(|fault| predicate(fault));
        let peer = find(&|fault| fault.kind == Kind::Peer);
        let exit = find(&|fault| matches!(fault.kind, Kind::Exit(_)) && fault.worker.is_known());
        // A launcher notices a killed process only after its peers did.
        let own = ordered.iter().copied().filter(|fault| fault.kind == Kind::Crash || is_killed(fault));
        let own = own
            .min_by_key(|fault| {
                let is_late = is_killed(fault) && fault.worker.is_known();
                fault.time.saturating_sub(if is_late { MAX_CLOCK_SKEW } else { 0 })
            })
            .or_else(|| {
                // A collective fails because of an error elsewhere, whatever the clocks say.
                let collective = find(&|fault| fault.kind == Kind::Peer && !fault.is_external());
                collective.and(find(&|fault| fault.is_external() && fault.worker.is_known()))
            })
            .or_else(|| {
                find(&|fault| fault.kind == Kind::Error && (peer.is_none() || fault.worker.is_known()))
            })
            .or(exit.filter(|_| peer.is_none_or(|peer| peer.worker.is_known())));

        let mut silent = self.lagging();
        silent.retain(|worker| is_quiet(worker));
        // An error that names no rank may be the last word of the silent one.
        if silent.is_empty()
            && peer.is_some()
            && own.is_none_or(|own| is_killed(own) && !own.worker.is_known())
        {
            silent = self.suspects(workers, &open, &is_quiet);
        }
        let cause = own.unwrap_or(first);
        let mut findings = Vec::new();
        // A worker that made progress without the silent ones did not need them. Their silence explains its error
        // only if that is a timeout, or if several workers have one.
        let crashes = ordered.iter().filter(|fault| fault.kind == Kind::Crash).count();
        let is_independent = own.is_some_and(|own| {
            own.worker.is_known()
                && own.kind == Kind::Crash
                && (own.is_fatal() || (crashes == 1 && !own.is_timeout()))
        });
        let is_own_first =
            is_independent || own.is_some_and(|own| !own.worker.is_known()) || silent.is_empty();
        if is_own_first {
            // The launcher or the silence tells whose error it is.
            let exited = exit.map(|exit| &exit.worker).filter(|_| own.is_some());
            let known = Some(&cause.worker).filter(|worker| worker.is_known());
            let worker = known.or(exited).or(silent.first()).unwrap_or(&cause.worker);
            let kind = if is_killed(cause) { FindingKind::Killed } else { FindingKind::Error };
            findings.push(self.finding(kind, cause, worker));
            ordered.retain(|fault| !std::ptr::eq(*fault, cause) && fault.worker != *worker);
            // The only worker without an error is not healthy: it may have died before the others noticed.
            let spared: Vec<&WorkerId> =
                workers.iter().copied().filter(|other| !faults.contains_key(other)).collect();
            if is_independent && !silent.is_empty() {
                findings.extend(silent.iter().take(MAX_SILENT_WORKERS).map(|worker| self.silence(worker)));
            } else if let ([spared], 3..) = (&spared[..], workers.len())
                && self.trails.get(spared).is_none_or(|trail| trail.done.is_none())
                && *spared != worker
                && cause.kind == Kind::Crash
                && peer.is_none()
            {
                findings.push(self.silence(spared));
            }
        } else {
            findings.extend(silent.iter().take(MAX_SILENT_WORKERS).map(|worker| self.silence(worker)));
            ordered.retain(|fault| !silent.contains(&fault.worker));
        }
        let follow_ups = ordered.iter().take(MAX_FOLLOW_UPS);
        findings.extend(follow_ups.map(|fault| self.finding(FindingKind::FollowUp, fault, &fault.worker)));
        findings
    }

    /// Returns the workers that stopped logging progress while others continued, earliest first.
    pub(super) fn lagging(&self) -> Vec<WorkerId> {
        let (Some((_, latest)), top_step) = (self.overall.progress, self.top_step()) else {
            return Vec::new();
        };
        let lagging = self.trails.iter().filter_map(|(worker, trail)| {
            let ((_, last), (_, previous)) = trail.progress.zip(trail.previous)?;
            let is_behind = if let (Some(step), Some(previous), Some(top)) =
                (last.step, previous.step, top_step)
            {
                top.saturating_sub(step) >= step.abs_diff(previous).saturating_mul(MAX_LAG_INTERVALS.into())
            } else {
                false
            };
            let max_delay = (last.time - previous.time).saturating_mul(MAX_LAG_INTERVALS.into());
            let alive = trail.other(0).map_or(last.time, |(_, other)| other.time.max(last.time));
            let is_late = latest.time - alive > max_delay.max(5 * MAX_CLOCK_SKEW)
                && last.step.is_none_or(|step| Some(step) != top_step);
            let is_silent = (is_behind || is_late) && worker.is_known() && !self.has_completed(worker);
            is_silent.then_some((alive, *worker))
        });
        let mut lagging: Vec<_> = lagging.collect();
        // If all workers but one stop at the same step, the program logs on only one of them from there on.
        let steps: BTreeSet<_> = lagging.iter().map(|(_, worker)| self.step(worker)).collect();
        let logging = self.trails.values().filter(|trail| trail.progress.is_some()).count();
        if lagging.len() > 1 && lagging.len() + 1 == logging && steps.len() == 1 {
            return Vec::new();
        }
        lagging.sort();
        lagging.into_iter().map(|(_, worker)| worker.clone()).collect()
    }

    /// Returns the time that the last step of `worker` took, or `None` if it logged fewer than two.
    pub(super) fn step_interval(&self, worker: &WorkerId) -> Option<i64> {
        let trail = self.trails.get(worker)?;
        trail.progress.zip(trail.previous).map(|((_, last), (_, previous))| last.time - previous.time)
    }

    /// Returns the only worker that has not reached the step of all others.
    pub(super) fn straggler(&self) -> Option<&'a WorkerId> {
        let known = self.trails.keys().filter(|worker| worker.is_known());
        let mut steps: Vec<_> = known.filter_map(|worker| Some((self.step(worker)?, *worker))).collect();
        steps.sort();
        match steps[..] {
            [(lowest, worker), (next, _), _, ..] if lowest < next => Some(worker),
            _ => None,
        }
    }

    /// Returns the workers that the others were probably waiting for.
    fn suspects(
        &self,
        workers: &[&WorkerId],
        faults: &[&Event],
        is_quiet: &dyn Fn(&WorkerId) -> bool,
    ) -> Vec<WorkerId> {
        let with_rank = |rank| WorkerId { rank: Some(rank), host: String::new() };
        if let Some(rank) = faults.iter().find_map(|fault| fault.blamed_rank()) {
            return vec![with_rank(rank)];
        }
        let mut quiet: Vec<_> = workers.iter().copied().filter(|worker| is_quiet(worker)).cloned().collect();
        if let Some(straggler) = self.straggler().filter(|worker| quiet.is_empty() || is_quiet(worker)) {
            return vec![straggler.clone()];
        }
        // A rank may have logged nothing at all.
        if quiet.is_empty() && workers.iter().all(|worker| worker.host.is_empty()) {
            let stated = self.events.iter().filter_map(Event::world_size).max();
            let size = stated.max(workers.iter().filter_map(|worker| worker.rank).max()).unwrap_or_default();
            let missing = (0..size).map(with_rank).filter(|worker| workers.binary_search(&worker).is_err());
            quiet.extend(missing.take(workers.len() + 1));
        }
        if quiet.is_empty() {
            quiet.extend(
                workers.iter().copied().filter(|worker| self.last_warning(worker).is_some()).cloned(),
            );
            return if quiet.len() * 2 <= workers.len() { quiet } else { Vec::new() };
        }
        // If most workers report nothing, their silence means nothing.
        let vocal = workers.iter().filter(|worker| !is_quiet(worker)).count();
        if quiet.len() <= vocal { quiet } else { Vec::new() }
    }

    /// Returns the warning that `worker` logged when progress ended, if that is its last line before the first
    /// error about a peer.
    fn last_warning(&self, worker: &WorkerId) -> Option<&'a Event> {
        let (_, progress) = self.overall.progress?;
        let since = self.events.partition_point(|event| event.time < progress.time - MAX_CLOCK_SKEW);
        let before = self.events[since..].iter().take_while(|event| event.kind != Kind::Peer);
        before.filter(|event| event.worker == *worker).last().filter(|event| event.is_warning())
    }

    /// Returns the last line of `worker` apart from crashes and exits, unless it is routine progress.
    fn last_words(&self, worker: &WorkerId) -> Option<&'a Event> {
        let own = self.events.iter().filter(|event| event.worker == *worker);
        let mut own: Vec<_> = own.filter(|event| !event.is_fault() || event.kind == Kind::Error).collect();
        let last = own.pop()?;
        let label = last.progress_label();
        let is_routine = last.is_progress()
            && own.iter().any(|event| event.is_progress() && event.progress_label() == label);
        (!is_routine).then_some(last)
    }

    pub(super) fn step(&self, worker: &WorkerId) -> Option<u64> {
        self.trails.get(worker)?.progress?.1.step
    }

    fn top_step(&self) -> Option<u64> {
        self.trails.keys().filter_map(|worker| self.step(worker)).max()
    }

    pub(super) fn silence(&self, worker: &WorkerId) -> Finding {
        let warning = self.last_warning(worker);
        let words = self.last_words(worker).map(|last| format!("; its last line: {}", last.message));
        let ending = |otherwise: &str| words.clone().unwrap_or_else(|| otherwise.to_owned());
        let message = match (self.step(worker), self.top_step(), warning) {
            (Some(step), Some(top), _) if step < top => {
                format!("went silent after step {step}, while the others reached step {top}{}", ending(""))
            }
            (.., Some(warning)) => format!("went silent after a warning: {}", warning.message),
            (Some(step), ..) => format!("went silent after step {step}{}", ending(", without an error")),
            (None, ..) => format!("went silent{}", ending(" without an error")),
        };
        let end = warning.map_or(Timestamp::MAX, |warning| warning.time);
        let (time, text) = self.last_lines(|event| event.worker == *worker && event.time <= end);
        let first_peer = || self.events.iter().find(|event| event.kind == Kind::Peer).map(|event| event.time);
        let time = Rfc3339(time.or_else(first_peer).unwrap_or_default());
        Finding {
            kind: FindingKind::Silent,
            worker: worker.to_string(),
            time,
            message,
            text,
            recovered: false,
        }
    }

    pub(super) fn finding(&self, kind: FindingKind, event: &Event, worker: &WorkerId) -> Finding {
        let text = match event.kind {
            Kind::Exit(_) => {
                // Unless the launcher prefixes its output, a worker's last words name no rank.
                let is_prefixed = self.trails.get(worker).is_some_and(|trail| trail.progress.is_some());
                let (_, lines) = self.last_lines(|line| {
                    let may_be_own = !is_prefixed && !line.worker.is_known() && line.time <= event.time;
                    line.worker == *worker || (may_be_own && !line.is_from_launcher())
                });
                format!("{lines}\n{}", event.text).trim().to_owned()
            }
            _ => json_message(&event.text).filter(|text| text.contains('\n')).unwrap_or(event.text.clone()),
        };
        let (worker, time, message) = (worker.to_string(), Rfc3339(event.time), event.message.clone());
        Finding { kind, worker, time, message, text, recovered: false }
    }

    /// Returns the time of the last line that `is_own` accepts, and the last such lines.
    fn last_lines(&self, is_own: impl Fn(&Event) -> bool) -> (Option<Timestamp>, String) {
        let own = self.events.iter().rev().filter(|event| is_own(event));
        let own = own.filter(|event| !matches!(event.kind, Kind::Exit(_) | Kind::Terminated));
        let last: Vec<_> = own.take(LAST_LINES).collect();
        let rows: Vec<_> = last.iter().rev().map(|event| event.text.as_str()).collect();
        (last.first().map(|event| event.time), rows.join("\n"))
    }
}

impl<'a> Trail<'a> {
    fn add(&mut self, index: usize, event: &'a Event) {
        self.has_crashed |= event.is_fault() && event.kind != Kind::Error;
        if event.is_progress() {
            if self.progress.is_some_and(|(_, last)| last.step.is_none() || last.step != event.step) {
                self.previous = self.progress;
            }
            self.progress = Some((index, event));
            let last = self.loops.insert(event.progress_label(), (index, event));
            let advanced = last.filter(|(_, last)| event.advances(last)).map(|(position, _)| position);
            self.advanced = self.advanced.max(advanced);
        } else if event.kind == Kind::Done {
            self.done = Some(index);
            self.verdict = event.is_verdict().then_some(index).or(self.verdict);
        } else if event.kind == Kind::Other {
            self.others.push((index, event));
        }
    }

    /// Returns the ordinary line that `skip` others follow.
    fn other(&self, skip: usize) -> Option<(usize, &'a Event)> {
        self.others.iter().rev().nth(skip).copied()
    }

    /// Returns `true` if a loop advances after the event at `index`. A single line proves nothing: it may have been
    /// written before, or only mention a step.
    fn continues_after(&self, index: usize) -> bool {
        self.advanced > Some(index)
    }
}

fn is_killed(fault: &Event) -> bool {
    matches!(fault.kind, Kind::Exit(..0)) && fault.kind != ABORTED
}

/// Orders faults by how little they say about why a worker ended.
fn vagueness(fault: &Event) -> u8 {
    match fault.kind {
        // Unattributed lines can come from several processes, so an earlier error hides nothing.
        Kind::Peer if !fault.worker.is_known() => 1,
        Kind::Crash | Kind::Peer => 0,
        _ if is_killed(fault) => 0,
        Kind::Error => 2,
        Kind::Exit(_) => 3,
        Kind::Terminated => 4,
        _ => 5,
    }
}
