//! Finds the retries of executions, and the crash loops. All times are those of the reports.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use skald_formats::state_report::{REPEAT_INTERVAL, State};
use skald_model::Timestamp;
use skald_model::time::{TimestampExt as _, epoch_day};
use xxhash_rust::xxh3::xxh3_64;

use super::unit::{Blame, Execution};
use crate::reading::launch::{Launch, MAX_STATE_AGE};

/// A program that has crashed this many times in a row is in a *crash loop*, which is an incident although the program is started again.
pub const CRASH_LOOP: usize = 10;
/// A failure is no incident if the same part starts again within this time.
pub const RETRY_GRACE: Duration = Duration::from_secs(10);
/// What a platform says of a job within this time after a command has failed is about that failure.
pub(super) const SHUTDOWN_TIME: Duration = Duration::from_mins(2);
/// A crash loop is an incident again after this time.
const LOOP_PERIOD: Duration = Duration::from_mins(15);

/// The failures of one command since its last success.
#[derive(Default)]
struct Streak {
    /// The start of that success.
    after: Option<Timestamp>,
    failures: usize,
    recoveries: i64,
    /// The end of the failure that has made it a loop.
    loop_start: Option<Timestamp>,
}

/// The starts of each part of a command, oldest first, with the positions of their executions.
struct Starts(BTreeMap<String, Vec<(Timestamp, usize)>>);

/// Marks the failures that are part of a crash loop. A loop goes on until a start has succeeded or lasted, so a start that has only just
/// been reported is removed. Returns when the newest failure began that stands in this way.
pub(super) fn hold_loop(all: &mut Vec<Execution>) -> Option<Timestamp> {
    let mut streaks = BTreeMap::<_, Streak>::new();
    let mut newest = BTreeMap::new();
    let mut restarts = BTreeMap::new();
    for (position, own) in all.iter_mut().enumerate().filter(|(_, own)| own.is_command()) {
        let part = lead_part(own).to_owned();
        let streak = streaks.entry(part.clone()).or_default();
        match own.report.state {
            State::Succeeded => *streak = Streak { after: Some(own.first), ..Streak::default() },
            State::Failed => own.blame = streak.add_failure(&part, own.first, own.last),
            _ => {}
        }

        if streak.loop_start.is_some() && own.launches.iter().all(Launch::has_just_started) {
            restarts.insert(part, position);
        } else {
            restarts.remove(&part);
            newest.insert(part, is_in_loop(own).then_some(own.first));
        }
    }

    let restarts = BTreeSet::from_iter(restarts.into_values());
    let held = all.iter().enumerate().filter(|(position, _)| restarts.contains(position));
    let start = held.filter_map(|(_, own)| *newest.get(lead_part(own))?).max();
    let mut positions = 0..;
    all.retain(|_| positions.next().is_some_and(|position| !restarts.contains(&position)));
    start
}

fn is_in_loop(execution: &Execution) -> bool {
    matches!(execution.blame, Blame::Loop { .. })
}

fn lead_part(execution: &Execution) -> &str {
    execution.launches.iter().map(|launch| launch.report.part.as_str()).min().unwrap_or_default()
}

impl Streak {
    fn add_failure(&mut self, part: &str, start: Timestamp, end: Timestamp) -> Blame {
        self.failures += 1;
        if self.failures < CRASH_LOOP {
            return Blame::Own;
        }

        // A start that has lasted has resolved the incident, so its failure is another.
        self.recoveries += i64::from(self.loop_start.is_some() && end.since(start) >= REPEAT_INTERVAL);
        // The late report of an early failure moves the start of the loop a little, which must not change its identity.
        let start = *self.loop_start.get_or_insert(end);
        Blame::Loop {
            streak: xxh3_64(format!("{part}\0{}\0{}", self.after.unwrap_or(0), epoch_day(start)).as_bytes()),
            period: self.recoveries + (end.since(start).as_secs() / LOOP_PERIOD.as_secs()) as i64,
        }
    }
}

/// Finds the latest retry of each execution, and excuses those that were retried at once. `observed` is the time of the last report.
pub(super) fn link(all: &mut [Execution], observed: Timestamp) {
    let starts = Starts::new(all);
    let mut attempts = BTreeMap::<_, BTreeMap<_, Attempt>>::new();
    let mut jobs = BTreeMap::<_, Vec<_>>::new();
    for (position, own) in all.iter().enumerate() {
        attempts.entry(own.report.id.clone()).or_default().entry(own.attempt).or_default().add(position, own);
        if !own.is_command() {
            jobs.entry(own.report.id.clone()).or_default().push(position);
        }
    }

    for position in 0..all.len() {
        if all[position].is_command() {
            link_command(all, position, &starts, observed);
            let attempts = &attempts[&all[position].report.id];
            link_requeue(&mut all[position], attempts);
        }
    }
    for mut positions in jobs.into_values() {
        positions.sort_by_key(|position| all[*position].attempt);
        let latest = *positions.last().expect("a job has an execution");
        for &[position, next] in positions.array_windows() {
            let failed = &all[position];
            let next = &all[next];
            let is_requeued =
                next.attempt > failed.attempt && next.times().start.since(failed.last) <= SHUTDOWN_TIME;
            let is_restarted = next.start().is_some_and(|start| start.since(failed.last) <= RETRY_GRACE);

            let own = &mut all[position];
            own.latest_retry = Some(latest);
            if !own.report.state.is_final() || is_requeued || is_restarted {
                own.blame = Blame::Retried;
            }
        }
    }
}

/// A command is retried if one of its parts starts again after its end. With the same `command_id`, a rank repeats only itself.
fn link_command(all: &mut [Execution], position: usize, starts: &Starts, observed: Timestamp) {
    let own = &all[position];
    // A command that still reports is only the twin of the new one.
    if own.report.state < State::Retrying && observed.since(own.last) <= MAX_STATE_AGE {
        return;
    }

    let restarts = Vec::from_iter(own.launches.iter().map(|launch| starts.after(launch, own.last)));
    let is_new_launch =
        |(_, next): &(Timestamp, usize)| all[*next].report.command_id != own.report.command_id;
    let has_new_launch = restarts.iter().filter_map(|later| later.last()).any(is_new_launch);
    let is_mended =
        |(launch, later): (&Launch, &&[_])| launch.report.state != State::Failed || !later.is_empty();
    let is_retried = has_new_launch || own.launches.iter().zip(&restarts).all(is_mended);

    let next = restarts.iter().filter_map(|later| later.first()).min();
    let latest = restarts.iter().filter_map(|later| later.last()).max();
    let is_same_attempt = next.is_some_and(|(_, next)| all[*next].attempt == own.attempt);
    let own = &mut all[position];
    for (launch, later) in own.launches.iter_mut().zip(&restarts) {
        launch.is_repeated = is_same_attempt && (is_retried || !later.is_empty());
    }

    if is_retried && let Some(((start, _), (_, latest))) = next.zip(latest) {
        own.latest_retry = Some(*latest);
        if !is_in_loop(own) && (start.since(own.last) <= RETRY_GRACE || !own.report.state.is_final()) {
            own.blame = Blame::Retried;
        }
    }
}

/// What is known of all executions with one attempt of a job.
#[derive(Default)]
struct Attempt {
    first_seen: Option<Timestamp>,
    /// When the platform first said that it would be retried.
    retry_announced_at: Option<Timestamp>,
    /// The position of the one that stands for it: the job itself, or else its newest command.
    lead: Option<(bool, usize)>,
}

impl Attempt {
    fn add(&mut self, position: usize, execution: &Execution) {
        let seen = execution.launches.iter().map(|launch| launch.first_seen.min(launch.beginning()));
        self.first_seen = seen.chain(self.first_seen).min();
        if execution.report.state == State::Retrying && !execution.is_announcement() {
            self.retry_announced_at = [execution.last].into_iter().chain(self.retry_announced_at).min();
        }
        self.lead = self.lead.max(Some((!execution.is_command(), position)));
    }
}

/// The next attempt of a job retries all its commands, even those that the script then skips.
fn link_requeue(command: &mut Execution, attempts: &BTreeMap<u32, Attempt>) {
    let mut later =
        attempts.range((Bound::Excluded(command.attempt), Bound::Unbounded)).map(|(_, attempt)| attempt);
    let next_seen = later.clone().find_map(|attempt| attempt.first_seen);
    if let Some((_, lead)) = later.next_back().and_then(|attempt| attempt.lead) {
        command.latest_retry.get_or_insert(lead);
    }

    let announced = attempts[&command.attempt].retry_announced_at.into_iter().chain(next_seen).min();
    let is_requeued = announced.is_some_and(|time| time.since(command.last) <= SHUTDOWN_TIME);
    if (is_requeued || (next_seen.is_some() && !command.report.state.is_final())) && !is_in_loop(command) {
        command.blame = Blame::Retried;
    }
}

impl Starts {
    fn new(all: &[Execution]) -> Self {
        let mut parts = BTreeMap::<_, Vec<_>>::new();
        for (position, own) in all.iter().enumerate().filter(|(_, own)| own.is_command()) {
            for launch in &own.launches {
                parts
                    .entry(launch.report.part.clone())
                    .or_default()
                    .extend(launch.start().zip(Some(position)));
            }
        }
        for starts in parts.values_mut() {
            starts.sort_unstable();
        }
        Self(parts)
    }

    /// Returns the starts of the part of `launch` after `end`.
    fn after(&self, launch: &Launch, end: Timestamp) -> &[(Timestamp, usize)] {
        let starts = &self.0[&launch.report.part];
        let end = end.max(launch.beginning());
        &starts[starts.partition_point(|(start, _)| *start <= end)..]
    }
}
