//! What a platform knows about a run: the *fold* of its [state reports](skald_formats::state_report).
//!
//! The result depends only on the set of reports, so they may be repeated, late and in any order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skald_formats::state_report::{REPEAT_INTERVAL, State, StateReport, TERMINATED};
use skald_model::time::{SECOND, TimestampExt as _};
use skald_model::{TimeRange, Timestamp};
use skald_records::pattern::Pattern;

use crate::reading::line::Line;

/// A program that has crashed this many times is in a *crash loop*, which is an incident although the program is started again.
pub const CRASH_LOOP: usize = 10;
/// The platform whose parts are pods.
pub(crate) const KUBERNETES: &str = "Kubernetes";
const DEADLINE_EXCEEDED: &str = "DeadlineExceeded";
/// Bounds the expansion of a list such as `gpu[1-999999999]`.
const MAX_NODES: usize = 16_384;
const MAX_NODE_NAME_BYTES: usize = 64;
/// For this long after it was observed, a state is taken to hold still.
const MAX_STATE_AGE: Duration = REPEAT_INTERVAL.saturating_add(Duration::from_mins(1));

/// One name of a host list, with its ranges.
static HOST_RANGE: Pattern = Pattern::new(r"(?:[^,\[]|\[[^\]]*\])+");

/// A run as its platform sees it, with its attempts and parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    latest: StateReport,
    /// The report of the part that has failed first, of those that ran last.
    pub(crate) failed_part: Option<StateReport>,
    /// The latest attempts of the whole run, and of the parts that ran last.
    current: Vec<StateReport>,
    /// All other attempts.
    past: Vec<StateReport>,
    aftermath: Option<Aftermath>,
    /// When it was submitted, if an earlier run had its labels.
    pub reused_at: Option<Timestamp>,
    /// When the command began whose failure decides the run, or when the run was started again after it had ended. Earlier lines do not
    /// explain its state, even if its reports count no attempts.
    launch: Option<Timestamp>,
    /// Whether each command, by its ID, still runs.
    pub commands: BTreeMap<String, bool>,
    /// When each command ended that has been started again since. Its lines until then do not explain the state, even if it has exited
    /// with 0 after a crash.
    pub(crate) retried: BTreeMap<String, Timestamp>,
    /// How many of those have failed since the last requeue.
    pub(crate) retries: usize,
    /// The *intermissions*, in which the run may have had an outcome that a later start has replaced, oldest first. Each lasts from the
    /// failure of a command, or from the end of a job, until the next start. A command that has been retried has none.
    pub intermissions: Vec<TimeRange>,
    /// Whether a command has failed [`CRASH_LOOP`] times since it last succeeded.
    pub is_crash_loop: bool,
    /// When its state was last known to hold.
    pub observed: Timestamp,
    /// Whether it was followed while it ran, so that its lines have the times at which they were written.
    pub(crate) was_followed: bool,
    /// Whether its reports are repeated until it ends, so that their absence means something.
    pub(crate) is_repeated: bool,
}

/// What began after the failure that decides a run: a restart that the platform has cut short, or the next command of a script.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Aftermath {
    /// The pod, or empty for all hosts.
    host: String,
    start: Timestamp,
}

/// The latest report of one attempt.
struct Attempt {
    report: StateReport,
    /// When the attempt appeared, in Unix seconds.
    first_second: i64,
    /// The time of its last [launch](is_launch).
    launch: Option<Timestamp>,
    /// The time of `report`.
    observed: Timestamp,
}

impl Job {
    /// Folds `reports`, each with the time at which it was observed. Returns `None` if there are none.
    pub fn new(reports: impl IntoIterator<Item = (Timestamp, StateReport)>) -> Option<Self> {
        let mut reports = Vec::from_iter(reports);
        reports.sort();
        let intermissions = find_intermissions(&reports);
        let is_crash_loop = stop_at_crash_loop(&mut reports);
        let reused_at = keep_newest_run(&mut reports).max(keep_newest_job(&mut reports));
        let launches = reports.iter().filter(|(time, report)| is_launch(*time, report));
        let launches = Vec::from_iter(launches.map(|(time, _)| *time));
        let mut launch = find_relaunch(&reports, &launches);
        let last_attempt = reports.iter().map(|(_, report)| report.attempt).max()?;
        let mut commands = BTreeMap::new();
        let mut retried = BTreeMap::new();
        let mut successes = BTreeMap::new();
        let mut repeated = BTreeMap::new();
        for (time, report) in reports.iter().filter(|(_, report)| is_command(report)) {
            commands.insert(report.command_id.clone(), false);
            if report.state == State::Failed {
                retried.insert(report.command_id.clone(), (*time, report.attempt));
            } else if report.state == State::Succeeded {
                successes.insert(&report.part, (report.command_id.clone(), *time));
            } else if is_launch(*time, report) {
                repeated.extend(successes.remove(&report.part));
            }
        }
        let observed = reports.last()?.0;
        let was_followed =
            reports.iter().any(|(time, report)| report.state == State::Running && *time < observed);

        let mut past = Vec::new();
        let mut attempts = latest_attempts(reports, &mut past);
        share_reasons(&mut attempts);
        let whole = attempts.first().filter(|first| first.report.part.is_empty());
        let end = whole.filter(|whole| whole.report.state.is_final()).map(Attempt::last_second);
        // A deadline ends the parts that run, however earlier ones have failed.
        let has_failed = whole.is_some_and(|whole| {
            whole.report.state == State::Failed && whole.report.reason != DEADLINE_EXCEEDED
        });
        let has_whole = whole.is_some();
        let mut aftermath = if has_failed { take_cut_attempt(&mut attempts, &mut past) } else { None };
        past.extend(take_replaced_parts(&mut attempts, has_failed));
        drop_repeated_commands(&mut attempts, observed);

        let failed = attempts.iter().filter(|part| is_failed_part(&part.report));
        let failed = failed.min_by_key(|part| (part.report.end_second.unwrap_or(i64::MAX), part.observed));
        let aftermath_start = failed.and_then(|part| part.find_aftermath(&launches));
        let failed_launch = failed.filter(|part| part.is_lone_command()).and_then(|part| part.launch);
        let failed_part = failed.map(|part| part.report.clone());

        let mut current = Vec::from_iter(attempts.into_iter().map(|attempt| attempt.report));
        for part in current.iter().filter(|part| is_command(part)) {
            if part.state == State::Running {
                commands.insert(part.command_id.clone(), true);
            } else if part.state != State::Succeeded {
                retried.remove(&part.command_id);
            }
        }
        for (id, (time, _)) in &retried {
            repeated.entry(id.clone()).and_modify(|end| *end = *time.max(end)).or_insert(*time);
        }
        let mut latest = summarize(&current, &past, failed_part.as_ref())?;
        if (!has_whole || is_command(&latest)) && latest.state == State::Failed {
            aftermath = aftermath_start.map(|start| Aftermath { host: String::new(), start });
            // The first command needs no boundary, which lines with timestamps of their own could precede.
            launch = failed_launch.filter(|time| launches.first() < Some(time));
        }
        latest.end_second = latest.end_second.or(end);
        for part in current.iter_mut().filter(|part| part.state == State::Running) {
            part.end_second = part.end_second.or(end);
        }
        Some(Self {
            latest,
            failed_part,
            current,
            past,
            aftermath,
            reused_at,
            launch,
            commands,
            retries: retried.values().filter(|(_, attempt)| *attempt == last_attempt).count(),
            retried: repeated,
            intermissions,
            is_crash_loop,
            observed,
            was_followed,
            is_repeated: false,
        })
    }

    /// Declares that its reports are repeated until it ends.
    #[must_use]
    pub fn repeated(self) -> Self {
        Self { is_repeated: true, ..self }
    }

    /// Returns the state of the whole run. Its `part` is the one that has given it that state, if any has.
    pub fn latest(&self) -> &StateReport {
        &self.latest
    }

    /// Returns the containers whose lines do not explain its state.
    pub fn sidecars(&self) -> &BTreeSet<String> {
        let newest = || self.current.iter().max_by_key(|part| part.start_second);
        &self.failed_part.as_ref().or_else(newest).unwrap_or(&self.latest).sidecars
    }

    /// Returns how often the platform has started it again. Parts that restart together count once.
    pub(crate) fn restarts(&self) -> usize {
        let replaced = self.past.iter().filter(|part| is_failed_part(part)).count();
        let parts = self.current.iter().filter(|part| !part.part.is_empty()).count();
        replaced.div_ceil(parts.max(1)).max(self.latest.attempt as usize)
    }

    /// Returns the time before which the lines of each pod are those of earlier attempts. The empty name stands for any other host.
    pub(crate) fn attempt_starts(&self) -> BTreeMap<&str, Timestamp> {
        let mut starts = BTreeMap::new();
        // The output of `sacct` is about files, whose lines may have any time.
        if !self.is_repeated {
            return starts;
        }

        // The last attempt counts, and it begins with the first of its commands and ranks.
        let mut attempts = Vec::from_iter(self.past.iter().chain(&self.current));
        attempts.sort_by_key(|attempt| (attempt.attempt, Reverse(attempt.start_second)));
        for attempt in attempts {
            let host = if attempt.platform == KUBERNETES { attempt.part.as_str() } else { "" };
            if !host.is_empty() && self.current.binary_search_by_key(&host, |part| &part.part).is_err() {
                starts.insert(host, Timestamp::MAX);
            } else if attempt.attempt > 0
                && let Some(second) = attempt.start_second
            {
                starts.insert(host, second.saturating_mul(SECOND));
            }
        }
        starts.extend(self.launch.map(|time| ("", time)));
        starts
    }

    /// Returns `true` for a line of an attempt or a command that began after the run's fate was decided.
    pub(crate) fn is_after_failure(&self, host: &str, time: Timestamp) -> bool {
        let aftermath = self.aftermath.as_ref();
        aftermath.is_some_and(|after| time >= after.start && (after.host.is_empty() || after.host == host))
    }

    /// Returns `true` for a line of a command that no longer runs.
    pub(crate) fn has_ended(&self, line: &Line) -> bool {
        self.commands.get(&line.source.command) == Some(&false)
    }

    /// Returns `true` if `rank` has done its work in all commands.
    pub(crate) fn has_finished(&self, rank: u32) -> bool {
        let states = self.current.iter().filter(|part| part.rank == Some(rank)).map(|part| part.state);
        BTreeSet::from_iter(states) == [State::Succeeded].into()
    }

    /// Returns `true` if a command has seen it requeued. Nobody repeats that report while the job waits in the queue.
    pub(crate) fn is_unattended(&self) -> bool {
        self.latest.state == State::Retrying && is_command(&self.latest)
    }

    /// Returns the latest time up to `now` at which the job is known to have been in its state.
    pub(crate) fn known_until(&self, now: Timestamp) -> Timestamp {
        if now.since(self.observed) <= MAX_STATE_AGE { now } else { self.observed }
    }

    /// Returns when the latest attempt got its nodes.
    pub(crate) fn start(&self) -> Option<Timestamp> {
        Some(self.latest().start_second?.saturating_mul(SECOND))
    }

    /// Returns when the latest attempt released them.
    pub(crate) fn end(&self) -> Option<Timestamp> {
        Some(self.latest().end_second?.saturating_mul(SECOND))
    }

    pub(crate) fn nodes(&self) -> BTreeSet<String> {
        expand_lists(self.current.iter().map(|part| part.nodes.as_str()))
    }

    /// Returns the nodes that were down when the latest attempt ended.
    pub(crate) fn down_nodes(&self) -> BTreeSet<String> {
        expand_lists([self.latest().down_nodes.as_str()])
    }

    /// Blames the nodes of the attempt in whose output Slurm reported a failed node at `time`, unless a report names one. A node
    /// can be back before the collector asks.
    pub(crate) fn add_node_failure(&mut self, time: Timestamp) {
        let attempt = self
            .past
            .iter_mut()
            .chain(&mut self.current)
            .rfind(|part| part.start_second.is_some_and(|start| start <= time.div_euclid(SECOND)));
        if let Some(attempt) = attempt.filter(|attempt| attempt.down_nodes.is_empty()) {
            attempt.down_nodes.clone_from(&attempt.nodes);
        }
    }

    /// Iterates over the attempts that were requeued because a node failed.
    pub(crate) fn interrupted_parts(&self) -> impl Iterator<Item = &StateReport> {
        let requeued =
            self.past.iter().chain(self.current.iter().filter(|part| part.state == State::Retrying));
        requeued.filter(|part| part.reason == "NODE_FAIL" || !part.down_nodes.is_empty())
    }

    pub(crate) fn gpus(&self) -> u32 {
        self.current.iter().map(|part| part.gpus).fold(0, u32::saturating_add)
    }

    /// Returns the GPU hours between `start` and `now`.
    pub(crate) fn gpu_hours(&self, start: Timestamp, now: Timestamp) -> f64 {
        self.gpu_hours_of(self.past.iter().chain(&self.current), start, now)
    }

    pub(crate) fn gpu_hours_of<'a>(
        &self,
        parts: impl Iterator<Item = &'a StateReport>,
        start: Timestamp,
        now: Timestamp,
    ) -> f64 {
        let mut gpu_seconds = 0.0;
        for part in parts {
            let still_running =
                (part.state == State::Running).then(|| self.known_until(now).div_euclid(SECOND));
            let Some((began, ended)) = part.start_second.zip(part.end_second.or(still_running)) else {
                continue;
            };
            let seconds = ended.saturating_sub(began.max(start.div_euclid(SECOND))).max(0);
            gpu_seconds += f64::from(part.gpus) * seconds as f64;
        }
        round(gpu_seconds / 3600.0)
    }
}

impl Attempt {
    /// Returns from when on no line can explain its failure. The peers of a rank or a task still can, until the next command starts.
    fn find_aftermath(&self, launches: &[Timestamp]) -> Option<Timestamp> {
        if self.is_lone_command() {
            return Some(self.observed.saturating_add(1));
        }
        launches.iter().copied().find(|time| *time > self.observed)
    }

    fn is_lone_command(&self) -> bool {
        is_command(&self.report) && !self.report.has_peers
    }

    fn last_second(&self) -> i64 {
        self.observed.div_euclid(SECOND)
    }
}

/// Keeps the reports of the run that was submitted last. Returns when that was, if there were others.
fn keep_newest_run(reports: &mut Vec<(Timestamp, StateReport)>) -> Option<Timestamp> {
    let mut ids = BTreeSet::new();
    let wholes = reports.iter().map(|(_, report)| report).filter(|report| report.part.is_empty());
    let newest = Vec::from_iter(wholes.filter(|whole| ids.insert(whole.id.clone()))).pop()?.id.clone();
    reports.retain(|(_, report)| report.id == newest);

    let starts = reports.iter().filter_map(|(_, report)| Some(report.start_second?.saturating_mul(SECOND)));
    if ids.len() > 1 { starts.chain([reports.first()?.0]).min() } else { None }
}

/// Keeps the reports from the last time that a command of another job started while no command ran. Returns that time, if there was one.
fn keep_newest_job(reports: &mut Vec<(Timestamp, StateReport)>) -> Option<Timestamp> {
    let mut ids = BTreeSet::new();
    let mut running_until = BTreeMap::new();
    let mut start = None;
    for (time, report) in reports.iter().filter(|(_, report)| is_command(report)) {
        let is_another_job = !ids.is_empty() && !ids.contains(&report.id);
        if is_another_job && is_launch(*time, report) && running_until.values().all(|until| until <= time) {
            ids.clear();
            running_until.clear();
            start = Some(*time);
        }
        ids.insert(&report.id);
        let until = if report.state == State::Running { time.plus(MAX_STATE_AGE) } else { *time };
        running_until.insert((&report.part, &report.command_id), until);
    }
    reports.retain(|(time, _)| Some(*time) >= start);
    start
}

/// Returns `true` if the command that failed last is in a [crash loop](CRASH_LOOP). If that command has only just been started again,
/// removes the reports of commands since its failure, which thus stands until a second report shows that the start has lasted or succeeded.
fn stop_at_crash_loop(reports: &mut Vec<(Timestamp, StateReport)>) -> bool {
    let commands = reports.iter().rev().filter(|(_, report)| is_command(report));
    let Some((end, failure)) = commands.clone().find(|(_, report)| report.state == State::Failed) else {
        return false;
    };
    let mut own = commands.filter(|(_, report)| report.part == failure.part);

    let streak = own.clone().map(|(_, report)| report).take_while(|report| report.state != State::Succeeded);
    let crashes = streak.filter(|report| report.state == State::Failed).map(|report| &report.command_id);
    let is_crash_loop = BTreeSet::from_iter(crashes).len() >= CRASH_LOOP;
    if is_crash_loop && own.next().is_some_and(|(time, report)| is_launch(*time, report)) {
        let end = *end;
        reports.retain(|(time, report)| *time <= end || !is_command(report));
    }
    is_crash_loop
}

/// Returns `true` for a report that was written as its attempt started, whose `time` is more exact than `start_second`.
fn is_launch(time: Timestamp, report: &StateReport) -> bool {
    report.state == State::Running && report.start_second == Some(time.div_euclid(SECOND))
}

/// Returns the latest start of the whole run, if an earlier start has led to a final state.
fn find_relaunch(reports: &[(Timestamp, StateReport)], launches: &[Timestamp]) -> Option<Timestamp> {
    let mut wholes = reports.iter().map(|(_, report)| report).filter(|report| report.part.is_empty());
    let last = wholes.clone().filter_map(|whole| whole.start_second).max()?;
    let has_ended =
        wholes.any(|whole| whole.state.is_final() && whole.start_second.is_some_and(|start| start < last));
    let exact = launches.iter().copied().rfind(|time| time.div_euclid(SECOND) == last);
    has_ended.then(|| exact.unwrap_or(last.saturating_mul(SECOND)))
}

/// Returns the [`Job::intermissions`] of the sorted `reports`.
fn find_intermissions(reports: &[(Timestamp, StateReport)]) -> Vec<TimeRange> {
    let mut restarted = BTreeSet::new();
    let mut next = None;
    let mut intermissions = Vec::new();
    for (time, report) in reports.iter().rev() {
        if is_launch(*time, report) {
            restarted.insert(&report.part);
            next = Some((*time, &report.id));
        } else if let Some((start, id)) = next
            && !restarted.contains(&report.part)
            && (report.state == State::Failed || (report.state.is_final() && *id != report.id))
        {
            intermissions.push(TimeRange::new(*time, start));
            next = None;
        }
    }
    intermissions.reverse();
    intermissions
}

/// Returns the latest attempt of the whole run and of each part, by name, and adds the others to `past`. `reports` are sorted.
fn latest_attempts(reports: Vec<(Timestamp, StateReport)>, past: &mut Vec<StateReport>) -> Vec<Attempt> {
    // The time of an end may be before that at which its source saw the attempt run.
    let advance = |report: &StateReport| {
        let StateReport { start_second, state, end_second, .. } = *report;
        (start_second, state.is_final(), state != State::Ended, end_second.is_some())
    };

    let mut attempts = BTreeMap::<_, Attempt>::new();
    for (time, mut report) in reports {
        let key = (report.part.clone(), report.attempt, report.command_id.clone());
        let known = attempts.get(&key);
        if report.state.is_final() {
            report.start_second = report.start_second.or(known.and_then(|known| known.report.start_second));
        }
        if known.is_none_or(|known| advance(&report) >= advance(&known.report)) {
            let start = report.start_second.unwrap_or(time.div_euclid(SECOND));
            let first_second = known.map_or(start, |known| known.first_second);
            let launch =
                if is_launch(time, &report) { Some(time) } else { known.and_then(|known| known.launch) };
            attempts.insert(key, Attempt { report, first_second, launch, observed: time });
        }
    }

    let mut latest = Vec::<Attempt>::new();
    for mut next in attempts.into_values() {
        let is_earlier = |last: &mut Attempt| {
            last.report.part == next.report.part && last.report.attempt < next.report.attempt
        };
        if let Some(Attempt { mut report, .. }) = latest.pop_if(is_earlier) {
            // Slurm forgets the end of an attempt when it requeues the job.
            report.end_second.get_or_insert(next.first_second);
            if next.report.state == State::Waiting
                && next.report.start_second.is_none()
                && !next.report.needs_action
            {
                next.report.state = State::Retrying;
                next.report.reason.clone_from(&report.reason);
                next.report.message.clone_from(&report.message);
                next.report.exit_code = report.exit_code;
            }
            past.push(report);
        }
        latest.push(next);
    }
    latest
}

/// Gives the ranks that `SIGTERM` has ended the outcome of the one that has asked Slurm for the reason.
fn share_reasons(attempts: &mut [Attempt]) {
    let reports = attempts.iter().map(|attempt| &attempt.report);
    let informed =
        reports.filter(|part| part.state != State::Running && !["", TERMINATED].contains(&&*part.reason));
    let outcomes = BTreeMap::from_iter(
        informed.map(|part| (part.command_id.clone(), (part.state, part.reason.clone()))),
    );

    for Attempt { report, .. } in attempts.iter_mut().filter(|attempt| attempt.report.reason == TERMINATED) {
        if let Some(outcome) = outcomes.get(&report.command_id) {
            (report.state, report.reason) = outcome.clone();
        }
    }
}

/// Takes back the last restart of a failed run in which no part's latest attempt has failed.
///
/// Kubernetes counts the restarts of a container instead of its crashes. A Job with `restartPolicy: OnFailure` therefore fails just
/// after its container has started again, and the crash that explains the failure is that of the attempt before.
fn take_cut_attempt(attempts: &mut [Attempt], past: &mut Vec<StateReport>) -> Option<Aftermath> {
    if attempts.iter().any(|attempt| is_failed_part(&attempt.report)) {
        return None;
    }

    let crashes =
        past.iter().enumerate().filter(|(_, part)| part.platform == KUBERNETES && is_failed_part(part));
    let (index, crash) = crashes.max_by_key(|(_, part)| part.end_second)?;
    let cut = attempts.iter_mut().find(|cut| cut.report.part == crash.part)?;
    let cut = std::mem::replace(&mut cut.report, past.remove(index));
    // The crash may be in the same second as the restart.
    Some(Aftermath { host: cut.part, start: cut.start_second?.saturating_add(1).saturating_mul(SECOND) })
}

/// Removes the parts that had ended before the last one started. If the run `has_failed`, that is the last one that failed.
fn take_replaced_parts(attempts: &mut Vec<Attempt>, has_failed: bool) -> Vec<StateReport> {
    let parts = attempts.iter().filter(|attempt| !attempt.report.part.is_empty());
    let starts = parts.filter(|part| !has_failed || is_failure(&part.report)).filter_map(|part| {
        let start = part.report.start_second.or(is_failure(&part.report).then_some(part.last_second()))?;
        Some((start, part.report.attempt))
    });
    let Some((last_start, last_attempt)) = starts.max() else { return Vec::new() };

    let replaced = attempts.extract_if(.., |attempt| {
        let report = &attempt.report;
        let last = attempt.last_second();
        let end = report.end_second.unwrap_or(last).max(report.start_second.unwrap_or(last));
        // Within an attempt, a later command is a peer or the next step of a script. A failed node reports no end of its commands.
        // A command that has only announced a requeue may never start again.
        let is_earlier = if is_command(report) {
            report.attempt < last_attempt || (report.start_second.is_none() && last < last_start)
        } else {
            end < last_start && report.state.is_final()
        };
        is_earlier && !report.part.is_empty()
    });
    replaced.map(|attempt| attempt.report).collect()
}

/// Removes each command, with all its ranks, that has not succeeded and has been retried. `now` is the time of the last report.
///
/// A command is retried if one of its parts starts again after its last report, or if the run is submitted again after that, which gives
/// it another `id`. A command that runs is only the twin of the new one, unless its reports have stopped.
fn drop_repeated_commands(attempts: &mut Vec<Attempt>, now: Timestamp) {
    let mut starts = BTreeMap::new();
    let mut submissions = BTreeMap::new();
    let mut ends = BTreeMap::new();
    let mut unfinished = BTreeSet::new();
    for Attempt { report, launch, observed, .. } in attempts.iter() {
        let start = launch.or(report.start_second.map(|second| second.saturating_mul(SECOND).min(*observed)));
        if let Some(start) = start {
            starts.entry(&report.part).and_modify(|last| *last = start.max(*last)).or_insert(start);
            submissions.entry(&report.id).and_modify(|first| *first = start.min(*first)).or_insert(start);
        }
        ends.entry(&report.command_id).and_modify(|last| *last = *observed.max(last)).or_insert(*observed);

        let runs = report.state == State::Running && now.since(*observed) <= MAX_STATE_AGE;
        if is_command(report) && !runs && report.state != State::Succeeded {
            unfinished.insert(&report.command_id);
        }
    }

    let last_submission = submissions.values().max();
    let is_retried = |part: &&StateReport| {
        let restart = starts.get(&part.part).max(last_submission);
        unfinished.contains(&part.command_id) && restart > ends.get(&part.command_id)
    };
    let repeated = attempts.iter().map(|attempt| &attempt.report).filter(is_retried);
    let repeated = BTreeSet::from_iter(repeated.map(|part| part.command_id.clone()));
    attempts.retain(|attempt| !repeated.contains(&attempt.report.command_id));
}

/// Returns the state of the run whose latest attempts are `current`.
fn summarize(
    current: &[StateReport],
    past: &[StateReport],
    failed: Option<&StateReport>,
) -> Option<StateReport> {
    let whole = current.first().filter(|first| first.part.is_empty());
    let parts = &current[usize::from(whole.is_some())..];
    let find =
        |state| parts.iter().filter(|part| part.state == state).max_by_key(|part| !part.reason.is_empty());
    let blocked = current.iter().find(|part| part.needs_action && part.state == State::Waiting);
    let active = blocked.or(find(State::Running));
    // A run that gets nodes itself, as a Slurm job does, knows better than the commands in it.
    let has_nodes =
        past.iter().chain(whole).any(|report| report.part.is_empty() && report.start_second.is_some());
    // One rank may have the job requeued, which ends the others.
    let is_retried = |failed: &StateReport| {
        current.iter().any(|part| part.state == State::Retrying || part.attempt > failed.attempt)
    };
    let final_failure = failed.filter(|failed| !is_retried(failed));
    // Slurm looks only at the exit code of the script. That script may itself have sent `SIGTERM` to a command.
    let crash = final_failure.filter(|part| is_command(part) && part.reason != TERMINATED);

    let missed = whole.and_then(|whole| find_missed_start(whole, current));

    let decisive = match whole {
        Some(whole) if matches!(whole.state, State::Succeeded | State::Cancelled) => {
            missed.or(crash).unwrap_or(whole)
        }
        Some(whole) if whole.state.is_final() || has_nodes => missed.unwrap_or(whole),
        Some(whole) => active.or(failed).or(find(State::Waiting)).unwrap_or(whole),
        None => {
            let rest = [
                State::Retrying,
                State::Waiting,
                State::Failed,
                State::Cancelled,
                State::Ended,
                State::Succeeded,
            ];
            final_failure.or(active).or(rest.into_iter().find_map(find))?
        }
    };
    let state = match decisive.state {
        State::Retrying if decisive.needs_action => State::Failed,
        State::Cancelled if missed.is_some() => State::Failed,
        State::Failed if whole.is_some_and(|whole| !whole.state.is_final()) => State::Retrying,
        // Its parts are done, and the platform is about to say so.
        State::Waiting
            if decisive.part.is_empty() && decisive.reason.is_empty() && find(State::Succeeded).is_some() =>
        {
            State::Running
        }
        state => state,
    };

    let newest = current.iter().max_by_key(|part| part.start_second)?;
    let failed = if state == State::Failed { failed } else { None };
    let run = whole.or(failed).unwrap_or(newest).clone();
    Some(StateReport {
        state,
        needs_action: decisive.needs_action && state == State::Waiting,
        exit_code: decisive.exit_code.or(failed.and_then(|part| part.exit_code)),
        part: failed.unwrap_or(decisive).part.clone(),
        start_second: run.start_second.or(newest.start_second),
        owner: if run.owner.is_empty() { newest.owner.clone() } else { run.owner },
        id: run.id,
        name: run.name,
        schedule: run.schedule,
        links: run.links,
        ..decisive.clone()
    })
}

/// Returns the attempt that could not start, if a deadline or the next run of a schedule has ended the run before that was reported.
fn find_missed_start<'a>(whole: &StateReport, current: &'a [StateReport]) -> Option<&'a StateReport> {
    let is_replaced = whole.state == State::Cancelled && !whole.schedule.is_empty();
    if !is_replaced && whole.reason != DEADLINE_EXCEEDED {
        return None;
    }
    current.iter().find(|part| part.needs_action && part.state == State::Cancelled)
}

fn is_command(report: &StateReport) -> bool {
    !report.command_id.is_empty()
}

fn is_failed_part(report: &StateReport) -> bool {
    !report.part.is_empty() && is_failure(report)
}

fn is_failure(report: &StateReport) -> bool {
    matches!(report.state, State::Failed | State::Retrying)
}

/// Rounds to four decimals, which is less than a second of one GPU.
pub(crate) fn round(hours: f64) -> f64 {
    (hours * 1e4).round() / 1e4
}

pub(crate) fn expand_lists<'a>(lists: impl IntoIterator<Item = &'a str>) -> BTreeSet<String> {
    let names =
        lists.into_iter().flat_map(|list| HOST_RANGE.find_all(list).flat_map(|name| expand(&list[name])));
    names.take(MAX_NODES).collect()
}

/// Expands a name with lists of ranges, such as `rack[1-2]gpu[01-04,9]`.
fn expand(pattern: &str) -> Vec<String> {
    let mut names = vec![String::new()];
    for part in pattern.split_inclusive(']') {
        let endings: Vec<_> = match part.trim_end_matches(']').split_once('[') {
            _ if names[0].len() + part.find('[').unwrap_or(part.len()) > MAX_NODE_NAME_BYTES => {
                return Vec::new();
            }
            Some((text, ranges)) => {
                numbers(ranges).map(|number| format!("{text}{number}")).take(MAX_NODES).collect()
            }
            None => vec![part.to_owned()],
        };

        let longer =
            names.iter().flat_map(|name| endings.iter().map(move |ending| format!("{name}{ending}")));
        names = longer.take(MAX_NODES).collect();
        if names.is_empty() {
            break;
        }
    }
    names
}

/// Iterates over ranges such as `01-04,9`, with their leading zeros.
fn numbers(ranges: &str) -> impl Iterator<Item = String> {
    let ranges = ranges.split(',').filter_map(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let width = first.len().min(MAX_NODE_NAME_BYTES);
        Some((first.parse::<u32>().ok()?..=last.parse().ok()?).map(move |number| format!("{number:0width$}")))
    });
    ranges.flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3600;

    fn running(part: &str, nodes: &str, start: i64) -> (Timestamp, StateReport) {
        let report = StateReport {
            id: "7".to_owned(),
            part: part.to_owned(),
            state: State::Running,
            nodes: nodes.to_owned(),
            gpus: 2,
            start_second: Some(start),
            ..StateReport::default()
        };
        (start * SECOND, report)
    }

    #[test]
    fn expands_host_lists() {
        let nodes = |list: &str| Job::new([running("7", list, 0)]).unwrap().nodes();
        assert_eq!(Vec::from_iter(nodes("g[09-10,3]a,c1")), ["c1", "g09a", "g10a", "g3a"]);
        assert_eq!(Vec::from_iter(nodes("r[1-2]n[1,3]")), ["r1n1", "r1n3", "r2n1", "r2n3"]);
        assert_eq!(nodes("g[1-4000000000]").len(), MAX_NODES);
        assert_eq!(nodes(&format!("{}[1-9]", "g".repeat(99))).len(), 0);
    }

    #[test]
    fn time_in_the_queue_between_attempts_costs_nothing() {
        let queued = StateReport { id: "7".into(), attempt: 1, ..StateReport::default() };
        let (time, second) = running("", "b", 5 * HOUR);
        let second = StateReport { attempt: 1, end_second: Some(7 * HOUR), ..second };
        let job = Job::new([running("", "a", 0), (HOUR * SECOND, queued), (time, second)]).unwrap();

        assert_eq!(job.gpu_hours(0, Timestamp::MAX), 2.0 + 4.0);
        assert_eq!(Vec::from_iter(job.nodes()), ["b"]);
    }

    #[test]
    fn run_of_pods_has_the_nodes_of_those_that_ran_together() {
        let (time, first) = running("a", "n1", 0);
        let replaced = StateReport { state: State::Ended, end_second: Some(10), ..first };
        let job = Job::new([(time, replaced), running("b", "n2", 0), running("c", "n3", 20)]).unwrap();
        assert_eq!(Vec::from_iter(job.nodes()), ["n2", "n3"]);
        assert_eq!(job.latest().state, State::Running);
    }

    #[test]
    fn scheduled_run_that_is_cancelled_while_it_cannot_start_has_failed() {
        let fold = |schedule: &str, needs_action| {
            let whole = StateReport { id: "7".into(), state: State::Cancelled, ..StateReport::default() };
            let pod = StateReport {
                part: "a".into(),
                reason: "ErrImagePull".into(),
                needs_action,
                ..whole.clone()
            };
            let whole = StateReport { schedule: schedule.into(), ..whole };
            let StateReport { state, reason, .. } = Job::new([(0, whole), (SECOND, pod)]).unwrap().latest;
            (state, reason)
        };
        assert_eq!(fold("nightly", true), (State::Failed, "ErrImagePull".to_owned()));
        assert_eq!(fold("nightly", false).0, State::Cancelled);
        assert_eq!(fold("", true).0, State::Cancelled);
    }

    #[test]
    fn restart_that_exhausts_the_retries_does_not_hide_the_crash() {
        let pod = |attempt, state, start| {
            let (time, report) = running("a", "n1", start);
            (time, StateReport { platform: KUBERNETES.into(), attempt, state, ..report })
        };
        let (_, crash) = pod(0, State::Retrying, 0);
        let crash = StateReport { reason: "OOMKilled".into(), end_second: Some(9), ..crash };
        let whole = StateReport { id: "7".into(), state: State::Failed, ..StateReport::default() };
        let job =
            Job::new([(9 * SECOND, crash), pod(1, State::Cancelled, 10), (11 * SECOND, whole)]).unwrap();

        assert_eq!(job.failed_part.as_ref().unwrap().reason, "OOMKilled");
        assert!(job.is_after_failure("a", 11 * SECOND) && !job.is_after_failure("a", 10 * SECOND));
    }

    #[test]
    fn rank_that_starts_late_replaces_no_other() {
        let (time, first) = running("rank 0", "n1", 0);
        let crashed =
            StateReport { state: State::Failed, command_id: "a".into(), end_second: Some(1), ..first };
        let job = Job::new([(time, crashed), running("rank 1", "n2", 2)]).unwrap();
        assert_eq!(job.latest().state, State::Failed);
    }
}
