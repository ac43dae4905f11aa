//! What a platform says about a run now: the state, the nodes and the attempts of its newest job.
//!
//! This is what a list shows. Which failures are told is decided for each [execution](crate::Executions).

mod attempts;
mod state;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use skald_formats::state_report::{State, StateReport};
use skald_model::Timestamp;
use skald_model::time::{SECOND, TimestampExt as _};

pub(crate) use self::attempts::KUBERNETES;
use self::attempts::{
    Aftermath, is_failed_part, last_second, latest_attempts, share_reasons, take_cut_attempt,
    take_replaced_parts,
};
use self::state::{DEADLINE_EXCEEDED, summarize};
use crate::reading::host_list;
use crate::reading::launch::{Launch, MAX_STATE_AGE, Reports, Subject};
use crate::reading::line::Line;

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
    commands: BTreeMap<String, bool>,
    /// When each command ended that has been started again since. Its lines until then do not explain the state, even if it has exited
    /// with 0 after a crash.
    pub(crate) retried: BTreeMap<String, Timestamp>,
    /// How many of those have failed since the last requeue.
    pub(crate) retries: usize,
    /// When its state was last known to hold.
    pub observed: Timestamp,
    /// Whether it was followed while it ran, so that its lines have the times at which they were written.
    pub(crate) was_followed: bool,
    /// Whether its reports are repeated until it ends, so that their absence means something.
    pub(crate) is_repeated: bool,
}

impl Job {
    /// Folds the `reports` of one job without repeated commands, each with the time at which it was observed. Returns `None` if there
    /// are none.
    pub fn new(reports: impl IntoIterator<Item = (Timestamp, StateReport)>) -> Option<Self> {
        Self::from_launches(Reports::from_iter(reports).into_launches(), None)
    }

    /// `launches` have the order of [`Reports::into_launches`].
    pub(crate) fn from_launches(mut launches: Vec<Launch>, reused_at: Option<Timestamp>) -> Option<Self> {
        let observed = launches.iter().map(|launch| launch.last_seen).max()?;
        let was_followed =
            launches.iter().filter_map(|launch| launch.running_since).any(|time| time < observed);
        let starts = BTreeSet::from_iter(launches.iter().filter_map(|launch| launch.launched_at));
        let mut launch = find_relaunch(&launches);
        let Commands { mut commands, retried, retries } = Commands::new(&launches);
        // The repetition of a command can belong to another job.
        if launches.iter().any(|launch| !launch.is_repeated) {
            launches.retain(|launch| !launch.is_repeated || launch.report.state == State::Succeeded);
        }

        let mut past = Vec::new();
        let mut attempts = latest_attempts(launches, &mut past);
        share_reasons(&mut attempts);
        let whole = attempts.first().filter(|first| first.subject() == Subject::Job);
        let end = whole.filter(|whole| whole.report.state.is_final()).map(last_second);
        // A deadline ends the parts that run, however earlier ones have failed.
        let has_failed = whole.is_some_and(|whole| {
            whole.report.state == State::Failed && whole.report.reason != DEADLINE_EXCEEDED
        });
        let has_whole = whole.is_some();
        let mut aftermath = if has_failed { take_cut_attempt(&mut attempts, &mut past) } else { None };
        past.extend(take_replaced_parts(&mut attempts, has_failed));

        let failed = attempts.iter().filter(|part| is_failed_part(&part.report));
        let failed = failed.min_by_key(|part| (part.report.end_second.unwrap_or(i64::MAX), part.reported_at));
        let aftermath_start = failed.and_then(|part| find_aftermath(part, &starts));
        let failed_launch = failed.filter(|part| is_lone_command(part)).and_then(|part| part.launched_at);
        let failed_part = failed.map(|part| part.report.clone());

        let mut current = Vec::from_iter(attempts.into_iter().map(|attempt| attempt.report));
        for part in current.iter().filter(|part| part.state == State::Running) {
            commands.entry(part.command_id.clone()).and_modify(|runs| *runs = true);
        }
        let mut latest = summarize(&current, &past, failed_part.as_ref())?;
        if (!has_whole || Subject::new(&latest) == Subject::Command) && latest.state == State::Failed {
            aftermath = aftermath_start.map(|start| Aftermath { host: String::new(), start });
            // The first command needs no boundary, which lines with timestamps of their own could precede.
            launch = failed_launch.filter(|time| starts.first() < Some(time));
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
            launch: launch.max(reused_at),
            commands,
            retried,
            retries,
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

    /// Returns how many failed commands have been started again since the last requeue.
    pub fn retries(&self) -> usize {
        self.retries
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
        starts.extend(self.launch.max(self.replaced_at()).map(|time| ("", time)));
        starts
    }

    /// Returns when the parts began that have replaced a failed one and have not failed themselves, if nobody reports on their job.
    fn replaced_at(&self) -> Option<Timestamp> {
        let is_plain =
            |part: &StateReport| Subject::new(part) == Subject::Part && part.platform != KUBERNETES;
        if self.failed_part.is_some() || !self.current.iter().all(is_plain) {
            return None;
        }
        let start = self.current.iter().map(|part| part.start_second).min()??;
        let is_replaced = |part: &StateReport| is_failed_part(part) && part.start_second < Some(start);
        self.past.iter().any(is_replaced).then(|| start.saturating_mul(SECOND))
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
        self.latest.state == State::Retrying && Subject::new(&self.latest) == Subject::Command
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
        host_list::expand(self.current.iter().map(|part| part.nodes.as_str()))
    }

    /// Returns the nodes that were down when the latest attempt ended.
    pub(crate) fn down_nodes(&self) -> BTreeSet<String> {
        host_list::expand([self.latest().down_nodes.as_str()])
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

/// The fields of a [`Job`] with these names.
struct Commands {
    commands: BTreeMap<String, bool>,
    retried: BTreeMap<String, Timestamp>,
    retries: usize,
}

impl Commands {
    fn new(launches: &[Launch]) -> Self {
        let last_attempt = launches.iter().map(|launch| launch.report.attempt).max();
        let mut commands = BTreeMap::new();
        let mut retried = BTreeMap::new();
        let mut failures = BTreeSet::new();
        for launch in launches.iter().filter(|launch| launch.subject() == Subject::Command) {
            let StateReport { command_id, state, attempt, has_peers, .. } = &launch.report;
            commands.insert(command_id.clone(), false);

            let is_current = Some(*attempt) == last_attempt;
            if launch.is_repeated || (*state == State::Failed && !is_current) {
                let end = retried.entry(command_id.clone()).or_insert(Timestamp::MIN);
                *end = launch.reported_at.max(*end);
            }
            if launch.is_repeated && *state == State::Failed && is_current {
                failures.insert((command_id, if *has_peers { None } else { launch.start() }));
            }
        }
        Self { commands, retried, retries: failures.len() }
    }
}

/// Returns from when on no line can explain a failure. The peers of a rank or a task still can, until the next of the `starts`.
fn find_aftermath(failed: &Launch, starts: &BTreeSet<Timestamp>) -> Option<Timestamp> {
    let after = failed.reported_at.saturating_add(1);
    if is_lone_command(failed) { Some(after) } else { starts.range(after..).next().copied() }
}

fn is_lone_command(launch: &Launch) -> bool {
    launch.subject() == Subject::Command && !launch.report.has_peers
}

/// Returns the latest start of the whole job, if an earlier start has led to a final state.
fn find_relaunch(launches: &[Launch]) -> Option<Timestamp> {
    let wholes = launches.iter().filter(|launch| launch.subject() == Subject::Job);
    let last = wholes.clone().filter_map(Launch::start).max()?;
    let mut ended = wholes.filter(|whole| whole.report.state.is_final()).filter_map(Launch::start);
    ended.any(|start| start < last).then_some(last)
}

/// Rounds to four decimals, which is less than a second of one GPU.
pub(crate) fn round(hours: f64) -> f64 {
    (hours * 1e4).round() / 1e4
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
