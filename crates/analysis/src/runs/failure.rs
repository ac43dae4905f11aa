//! Decides which errors a run did not recover from, and which of them caused the others.
//!
//! When one rank fails, the others fail too, and often more loudly. Time alone does not identify the cause: clocks
//! differ between hosts, and a rank that is killed or hangs logs nothing. The kind of each worker's first error does.

use std::collections::BTreeMap;

use skald_model::Timestamp;
use skald_model::time::SECOND;

use super::events::{Event, Kind, json_message};
use super::workers::WorkerId;
use super::{Finding, FindingKind};
use crate::Rfc3339;

/// The assumed bound on clock differences and on the reordering of stdout and stderr.
pub(super) const MAX_CLOCK_SKEW: i64 = 2 * SECOND;
/// A process that still logs this long after an error has survived it.
pub(super) const MAX_SHUTDOWN_TIME: i64 = 60 * SECOND;
/// A worker is behind if the others continued for this many of its logging intervals.
const MAX_LAG_INTERVALS: u32 = 3;
/// PyTorch aborts a process whose collective timed out.
const ABORTED: Kind = Kind::Exit(-6);
const MAX_FOLLOW_UPS: usize = 32;
const MAX_SILENT_WORKERS: usize = 8;
const LAST_LINES: usize = 5;

/// The events of a run, or of one attempt between restarts.
pub(super) struct Attempt<'a> {
    events: &'a [Event],
    trails: BTreeMap<&'a WorkerId, Trail<'a>>,
    /// The trail of all workers together.
    overall: Trail<'a>,
}

/// The latest signs of life, with their positions among the events.
#[derive(Default)]
struct Trail<'a> {
    progress: Option<(usize, &'a Event)>,
    /// The latest progress at another step.
    previous: Option<(usize, &'a Event)>,
    other: Option<(usize, &'a Event)>,
    done: Option<usize>,
}

impl<'a> Attempt<'a> {
    pub(super) fn new(events: &'a [Event]) -> Self {
        let (mut trails, mut overall) = (BTreeMap::<_, Trail<'_>>::new(), Trail::default());
        for (index, event) in events.iter().enumerate() {
            trails.entry(&event.worker).or_default().add(index, event);
            overall.add(index, event);
        }
        Self { events, trails, overall }
    }

    /// Returns the faults with their positions, and for each whether the run recovered from it.
    pub(super) fn faults(&self) -> Vec<(usize, &'a Event, bool)> {
        let faults = || self.events.iter().enumerate().filter(|(_, event)| event.is_fault());
        let last_severe = faults().rfind(|(_, event)| event.kind != Kind::Error).map(|(index, _)| index);
        let is_done = |trail: &Trail<'_>| trail.done > last_severe;
        let survived = |index: usize, fault: &Event| {
            let trail = &self.trails[&fault.worker];
            let later = |sign: Option<(usize, &Event)>, delay: i64| {
                sign.is_some_and(|(position, sign)| position > index && sign.time - fault.time >= delay)
            };
            if fault.kind == Kind::Error
                && (later(trail.other, 0) || later(trail.progress, 0) || is_done(&self.overall))
            {
                return true;
            }
            is_done(trail)
                || trail.continues_after(index, fault)
                || (self.overall.progress.is_none() && later(trail.other, MAX_SHUTDOWN_TIME))
                || (trail.progress.is_none() && later(self.overall.progress, MAX_SHUTDOWN_TIME))
        };
        let mut faults: Vec<_> =
            faults().map(|(index, fault)| (index, fault, survived(index, fault))).collect();
        // Often only rank 0 logs progress, and so speaks for the others.
        let last_open = faults.iter().rfind(|(_, _, is_recovered)| !is_recovered);
        if last_open.is_some_and(|(index, fault, _)| {
            is_done(&self.overall) || self.overall.continues_after(*index, fault)
        }) {
            for (_, fault, is_recovered) in &mut faults {
                *is_recovered |= self.trails[&fault.worker].progress.is_none();
            }
        }
        faults
    }

    /// Returns `true` if a worker logged its completion and made no progress afterward.
    pub(super) fn is_done(&self) -> bool {
        let is_final = |trail: &Trail<'_>| {
            trail.done.is_some_and(|index| !trail.continues_after(index, &self.events[index]))
        };
        self.trails.values().any(is_final)
            || self.events.last().is_some_and(|last| last.kind == Kind::Exit(0))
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
        let is_own_first = own.is_some_and(|own| !own.worker.is_known()) || silent.is_empty();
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
            if let ([spared], 3..) = (&spared[..], workers.len())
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
            let alive = trail.other.map_or(last.time, |(_, other)| other.time.max(last.time));
            let is_late = latest.time - alive > max_delay.max(5 * MAX_CLOCK_SKEW)
                && last.step.is_none_or(|step| Some(step) != top_step);
            let is_silent = (is_behind || is_late) && worker.is_known() && trail.done.is_none();
            is_silent.then_some((alive, *worker))
        });
        let mut lagging: Vec<_> = lagging.collect();
        lagging.sort();
        lagging.into_iter().map(|(_, worker)| worker.clone()).collect()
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
        // If most workers report nothing, their silence means nothing.
        let vocal = workers.iter().filter(|worker| !is_quiet(worker)).count();
        if quiet.len() <= vocal { quiet } else { Vec::new() }
    }

    pub(super) fn step(&self, worker: &WorkerId) -> Option<u64> {
        self.trails.get(worker)?.progress?.1.step
    }

    fn top_step(&self) -> Option<u64> {
        self.trails.keys().filter_map(|worker| self.step(worker)).max()
    }

    pub(super) fn silence(&self, worker: &WorkerId) -> Finding {
        let message = match (self.step(worker), self.top_step()) {
            (Some(step), Some(top)) if step < top => {
                format!("went silent after step {step}, while the others reached step {top}")
            }
            (Some(step), _) => format!("went silent after step {step}, without an error"),
            (None, _) => "went silent without an error".to_owned(),
        };
        let (time, text) = self.last_lines(worker);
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
            Kind::Exit(_) => format!("{}\n{}", self.last_lines(worker).1, event.text).trim().to_owned(),
            _ => json_message(&event.text).filter(|text| text.contains('\n')).unwrap_or(event.text.clone()),
        };
        let (worker, time, message) = (worker.to_string(), Rfc3339(event.time), event.message.clone());
        Finding { kind, worker, time, message, text, recovered: false }
    }

    /// Returns the time of the last line that `worker` wrote, and its last lines.
    fn last_lines(&self, worker: &WorkerId) -> (Option<Timestamp>, String) {
        let own = self.events.iter().rev().filter(|event| event.worker == *worker);
        let own = own.filter(|event| !matches!(event.kind, Kind::Exit(_) | Kind::Terminated));
        let last: Vec<_> = own.take(LAST_LINES).collect();
        let rows: Vec<_> = last.iter().rev().map(|event| event.text.as_str()).collect();
        (last.first().map(|event| event.time), rows.join("\n"))
    }
}

impl<'a> Trail<'a> {
    fn add(&mut self, index: usize, event: &'a Event) {
        if event.is_progress() {
            if self.progress.is_some_and(|(_, last)| last.step.is_none() || last.step != event.step) {
                self.previous = self.progress;
            }
            self.progress = Some((index, event));
        } else if event.kind == Kind::Done {
            self.done = Some(index);
        } else if event.kind == Kind::Other {
            self.other = Some((index, event));
        }
    }

    /// Returns `true` if there is progress after the event at `index`. A single step right after it proves nothing,
    /// because it may have been written before.
    fn continues_after(&self, index: usize, event: &Event) -> bool {
        self.previous.is_some_and(|(position, _)| position > index)
            || self.progress.is_some_and(|(_, last)| last.time - event.time > MAX_CLOCK_SKEW)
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
