//! Decides when a run is examined.
//!
//! An examination costs some milliseconds, which is too much for every run that has new lines. What a sighting tells for free makes
//! one *urgent*: new errors, new facts of the scheduler, or a silence that is unusual for the run. All else is *routine*, for which
//! each pass has a fixed number of examinations. With few runs, that covers each of them twice a minute.

use std::time::Duration;

use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use skald_runs::watch::{Locator, Reach, RunKey, Sighting};

/// The shortest silence that may be the end of a run.
const MIN_SILENCE: Duration = Duration::from_secs(15);
/// From this silence on, the status of a run can change without a line.
const LONG_SILENCE: Duration = Duration::from_mins(5);
/// A silence is unusual if it is this many times as long as the run's recent gaps.
const GAP_FACTOR: u32 = 2;
/// The number of routine examinations in a pass.
const ROUTINE_EXAMINATIONS: usize = 10;
/// The time between two routine examinations.
const ROUTINE_INTERVAL: Duration = Duration::from_secs(30);
/// How long news waits after one examination in vain. The time doubles with each further one.
const FIRST_BACKOFF: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_mins(5);
/// The same for what may be a service.
const MAX_DOUBTFUL_BACKOFF: Duration = Duration::from_hours(1);
/// How much of a long run is examined first, to tell whether its state has changed.
const RECENT: Reach = Reach::Recent(Duration::from_mins(20));
/// A run that has ended is forgotten when it has not been sighted for this long.
const MEMORY: Duration = Duration::from_mins(15);

/// The order in which due runs are examined.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    Urgent,
    Routine,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Due {
    pub(crate) priority: Priority,
    pub(crate) reach: Reach,
}

/// A run that awaits an examination.
pub(crate) struct DueRun {
    pub(crate) key: RunKey,
    pub(crate) due: Due,
    pub(crate) examined_at: Timestamp,
    /// See [`Sighting::is_named_in_lines`].
    pub(crate) is_named_in_lines: bool,
}

/// What the last examination found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// There was none.
    New,
    /// It may be a service.
    Doubtful,
    /// Its state can change without a sighting.
    Open,
    Ended,
}

/// What decides when a run is examined next.
#[derive(Debug)]
pub(crate) struct Schedule {
    pub(crate) locator: Locator,
    pub(crate) standing: Standing,
    latest: Marks,
    /// `latest` as of the last examination.
    examined: Marks,
    pub(crate) examined_at: Timestamp,
    sighted_at: Timestamp,
    /// The longest recent gap between its lines.
    gap: Duration,
    /// The number of examinations in a row that news has caused in vain.
    false_alarms: u32,
    /// The time of an examination that has been asked for.
    follow_up: Option<Timestamp>,
}

/// The times of the newest lines of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Marks {
    output: Timestamp,
    error: Timestamp,
    fact_change: Timestamp,
}

impl Marks {
    const NONE: Self = Self { output: Timestamp::MIN, error: Timestamp::MIN, fact_change: Timestamp::MIN };
}

/// Returns the `runs` that a pass examines as long as it has time, in order.
pub(crate) fn plan_pass(mut runs: Vec<DueRun>) -> Vec<DueRun> {
    runs.sort_by_key(|run| (run.due.priority, run.examined_at));
    let urgent = runs.partition_point(|run| run.due.priority == Priority::Urgent);
    runs.truncate(urgent + ROUTINE_EXAMINATIONS);

    // Many quiet processes of a service can name more IDs than there is time for, without any of them being crowded.
    runs.sort_by_key(|run| run.is_named_in_lines);
    runs
}

impl Schedule {
    pub(crate) fn new(locator: Locator, standing: Standing, now: Timestamp) -> Self {
        Self {
            locator,
            standing,
            latest: Marks::NONE,
            examined: Marks::NONE,
            examined_at: Timestamp::MIN,
            sighted_at: now,
            gap: Duration::ZERO,
            false_alarms: 0,
            follow_up: None,
        }
    }

    pub(crate) fn add_sighting(&mut self, sighting: &Sighting, now: Timestamp) {
        let Locator { query, first, last, ranks, .. } = &sighting.locator;
        self.locator.query.clone_from(query);
        self.locator.first = self.locator.first.min(*first);
        self.locator.last = self.locator.last.max(*last);
        self.locator.ranks = self.locator.ranks.max(*ranks);

        self.add_output(sighting.output.last);
        self.latest.error = self.latest.error.max(sighting.errors.last);
        self.latest.fact_change = self.latest.fact_change.max(sighting.fact_changes.last);
        self.sighted_at = now;
    }

    pub(crate) fn add_output(&mut self, last: Timestamp) {
        if last > self.latest.output && self.latest.output > Timestamp::MIN {
            // One checkpoint must not hide the end of a run for long.
            self.gap = last.since(self.latest.output).max(self.gap.mul_f64(0.8));
        }
        self.latest.output = self.latest.output.max(last);
    }

    pub(crate) fn last_output(&self) -> Timestamp {
        self.latest.output
    }

    /// Asks for an examination of the whole run at `time`.
    pub(crate) fn follow_up(&mut self, time: Timestamp) {
        self.follow_up = Some(time);
    }

    /// Records an examination. `has_changed` tells whether it led to an event.
    pub(crate) fn set_examined(&mut self, standing: Standing, has_changed: bool, now: Timestamp) {
        if has_changed {
            self.false_alarms = 0;
        } else if self.has_news() {
            self.false_alarms = self.false_alarms.saturating_add(1);
        } else {
            self.false_alarms = self.false_alarms.saturating_sub(1);
        }

        self.standing = standing;
        self.examined = self.latest;
        self.examined_at = now;
        self.follow_up.take_if(|time| *time <= now);
    }

    pub(crate) fn due(&self, now: Timestamp) -> Option<Due> {
        let urgent = |reach| Some(Due { priority: Priority::Urgent, reach });
        let routine = Some(Due { priority: Priority::Routine, reach: RECENT });
        let waited = now.since(self.examined_at);
        let has_news = self.has_news() && waited >= self.backoff();

        match self.standing {
            Standing::New => urgent(Reach::Unknown),
            Standing::Doubtful if has_news => routine,
            Standing::Doubtful => None,
            _ if self.follow_up.is_some_and(|time| time <= now) => urgent(Reach::Whole),
            _ if self.latest.fact_change > self.examined.fact_change => urgent(Reach::Whole),
            Standing::Open if self.is_unusually_silent(now) => urgent(Reach::Whole),
            _ if has_news => urgent(RECENT),
            Standing::Open
                if waited >= ROUTINE_INTERVAL.max(self.silence(now).min(MAX_DOUBTFUL_BACKOFF) / 10) =>
            {
                routine
            }
            Standing::Open | Standing::Ended => None,
        }
    }

    /// Returns `true` if nothing more is expected of the run.
    pub(crate) fn is_over(&self, now: Timestamp) -> bool {
        let is_settled = matches!(self.standing, Standing::Ended | Standing::Doubtful)
            && !self.has_news()
            && self.follow_up.is_none();
        is_settled && now.since(self.sighted_at) > MEMORY
    }

    /// Returns `true` if lines have come that may change the run's state.
    fn has_news(&self) -> bool {
        match self.standing {
            Standing::Open => self.latest.error > self.examined.error,
            _ => self.latest != self.examined,
        }
    }

    fn backoff(&self) -> Duration {
        let max = if self.standing == Standing::Doubtful { MAX_DOUBTFUL_BACKOFF } else { MAX_BACKOFF };
        FIRST_BACKOFF.saturating_mul(2u32.saturating_pow(self.false_alarms)).min(max)
    }

    fn silence(&self, now: Timestamp) -> Duration {
        now.since(self.latest.output)
    }

    /// Returns `true` once the silence is unusual, again once it is long, and then whenever it has grown by a fifth.
    fn is_unusually_silent(&self, now: Timestamp) -> bool {
        if self.latest.output == Timestamp::MIN {
            return false;
        }

        let unusual = MIN_SILENCE.max(self.gap.saturating_mul(GAP_FACTOR));
        let examined = self.silence(self.examined_at);
        let next = if examined < unusual { unusual } else { LONG_SILENCE.max(examined + examined / 5) };
        self.silence(now) >= next
    }
}

#[cfg(test)]
mod tests {
    use skald_model::time::{DAY, SECOND};

    use super::*;

    const START: Timestamp = 100 * DAY;
    const PASS_SECONDS: usize = 10;

    #[test]
    fn jobs_do_not_wait_for_ids_in_lines() {
        let run = |name: &str, priority, examined_at| DueRun {
            key: RunKey { run: name.to_owned(), ..RunKey::default() },
            due: Due { priority, reach: Reach::Whole },
            examined_at,
            is_named_in_lines: name == "request",
        };
        let planned = plan_pass(vec![
            run("request", Priority::Urgent, Timestamp::MIN),
            run("quiet job", Priority::Routine, START),
            run("failed job", Priority::Urgent, START),
        ]);

        let names: Vec<_> = planned.iter().map(|run| &run.key.run).collect();
        assert_eq!(names, ["failed job", "quiet job", "request"]);
    }

    /// Returns the seconds of the urgent examinations of an open run that logs at the seconds for which `logs` is true.
    fn urgent_seconds(seconds: i64, logs: impl Fn(i64) -> bool, is_error: impl Fn(i64) -> bool) -> Vec<i64> {
        let mut schedule = Schedule::new(Locator::default(), Standing::New, START);
        let mut urgent = Vec::new();
        for pass in (10..seconds).step_by(PASS_SECONDS) {
            let now = START + pass * SECOND;
            let mut sighting = Sighting::default();
            for second in (pass - 10..pass).filter(|second| logs(*second)) {
                sighting.output.add(START + second * SECOND);
                if is_error(second) {
                    sighting.errors.add(START + second * SECOND);
                }
            }
            schedule.add_sighting(&sighting, now);

            if schedule.due(now).is_some_and(|due| due.priority == Priority::Urgent) {
                schedule.set_examined(Standing::Open, false, now);
                urgent.push(pass);
            }
        }
        urgent
    }

    #[test]
    fn steady_run_is_not_urgent_at_any_pace() {
        for period in [1, 7, 60, 280, 1800] {
            let urgent = urgent_seconds(86_400, |second| second % period == 0, |_| false);
            assert!(
                urgent.iter().all(|second| *second <= 2 * period.max(10)),
                "every {period} s: {urgent:?}"
            );
        }
    }

    #[test]
    fn silence_is_examined_at_once_and_between_8_and_10_minutes() {
        let urgent = urgent_seconds(86_400, |second| second < 1000, |_| false);
        assert!(urgent[1] <= 1030, "{urgent:?}");
        assert!(urgent.iter().any(|second| (1480..1600).contains(second)), "{urgent:?}");
        assert!(urgent.len() < 40, "{urgent:?}");
    }

    #[test]
    fn error_of_a_slow_run_is_examined_at_once() {
        assert!(urgent_seconds(9000, |second| second % 1000 == 0, |second| second == 5000).contains(&5010));
    }

    #[test]
    fn constant_errors_are_examined_ever_less_often_but_their_end_at_once() {
        let urgent = urgent_seconds(3700, |second| second < 3600, |_| true);
        assert!(urgent.len() < 25, "{urgent:?}");
        assert!(urgent.iter().any(|second| (3610..=3630).contains(second)), "{urgent:?}");
    }
}
