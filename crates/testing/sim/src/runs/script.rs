//! Generates *scripts*: jobs that start each of their commands with `skald push --exec`.

pub(super) mod events;
pub(super) mod messages;
pub(super) mod spool;
mod transcript;
mod truth;

use std::fmt;

use skald_model::time::{MINUTE, SECOND};
use skald_model::{TenantId, Timestamp};

use self::spool::{Arrival, Spool};
use super::deletes::SECRET;
use crate::rng;

/// The commands of a long sweep. They write more reports than a page has.
const LONG_SWEEP: usize = 5400;
/// The memory that `docs/analyses.md` states for examining them.
const LONG_SWEEP_BYTES: u64 = LONG_SWEEP as u64 * (2 << 10);
/// The seconds before a retry, on both sides of the grace time.
const PAUSES: [i64; 7] = [1, 3, 9, 11, 20, 45, 180];

pub(super) struct Script {
    /// Its `job_id`, which occurs in the key of no other run.
    pub(super) name: String,
    pub(super) tenant: TenantId,
    setting: Setting,
    plot: Plot,
    /// The number of processes of each launch.
    ranks: u32,
    /// In the order of their starts.
    launches: Vec<Launch>,
    start: Timestamp,
    end: Timestamp,
    job_ending: JobEnding,
    pub(super) spool: Spool,
}

/// Where a script runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Setting {
    /// Without a scheduler, under `-l job_id=…`.
    Named,
    /// In a Slurm job, of which only its commands report.
    Slurm,
    /// The collector also reports on that job, and may store its output a second time.
    Followed { has_copy: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Plot {
    /// Different commands, one after the other.
    Sequence,
    /// Different commands at the same time.
    Trials,
    /// One command starts again after each failure, and another may run beside it.
    Retries,
    /// The same about ten times or more, without a pause.
    CrashLoop,
    /// Many short commands, of which several crash with one cause.
    Sweep,
    /// Thousands of quiet commands after one that crashes.
    LongSweep,
    /// Slurm stops the job during its last command.
    TimeLimit,
}

/// One start of a command, with all its ranks.
struct Launch {
    /// Its position in the script.
    index: usize,
    /// The same for a command and its retries.
    command: usize,
    command_id: String,
    start: Timestamp,
    end: Timestamp,
    ending: Ending,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Succeeds,
    /// It succeeds without any output.
    IsQuiet,
    /// One rank raises the exception, and the others get `SIGTERM`.
    Crashes(Exception),
    /// It exits with 0 after the exception.
    HidesCrash(Exception),
    /// It exits with 0 after its loss has become NaN.
    Diverges,
    /// It gets `SIGTERM` at the time limit.
    IsTerminated,
}

/// A cause. Its message has a number that tells the launches apart, but not their causes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Exception {
    EmptyShard,
    WrongShape,
    /// A delete request may erase its message.
    NamesCustomer,
}

/// What Slurm says of the job in the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JobEnding {
    Completed,
    Failed,
    Timeout,
}

impl Script {
    /// Returns the scripts of a seed, each in one of `tenants`. Each can be examined within `max_query_bytes`.
    pub(super) fn generate(now: Timestamp, tenants: &[TenantId], max_query_bytes: u64) -> Vec<Self> {
        let count = tenants.len().max(1 + rng::index(3));
        let scripts = tenants.iter().cycle().take(count).enumerate();
        scripts
            .map(|(index, tenant)| Self::new(format!("4712{index:03}"), tenant.clone(), now, max_query_bytes))
            .collect()
    }

    fn new(name: String, tenant: TenantId, now: Timestamp, max_query_bytes: u64) -> Self {
        let plot = match rng::below(200) {
            0..40 => Plot::Sequence,
            40..90 => Plot::Trials,
            90..140 => Plot::Retries,
            140..165 => Plot::CrashLoop,
            184 if max_query_bytes >= LONG_SWEEP_BYTES => Plot::LongSweep,
            165..=184 => Plot::Sweep,
            _ => Plot::TimeLimit,
        };
        let followed = Setting::Followed { has_copy: rng::chance(0.5) };
        let setting = if plot == Plot::TimeLimit {
            followed
        } else {
            rng::pick(&[Setting::Named, Setting::Slurm, followed])
        };
        let may_have_ranks = setting != Setting::Named && !matches!(plot, Plot::Sweep | Plot::LongSweep);

        let arrival = Arrival::generate();
        let begins_at = now + (30 + rng::below(120) as i64) * SECOND;
        let start = begins_at - arrival.age();
        let mut script = Self {
            name,
            tenant,
            setting,
            plot,
            ranks: if may_have_ranks { rng::pick(&[1, 1, 2, 3]) } else { 1 },
            launches: Vec::new(),
            start,
            end: start,
            job_ending: JobEnding::Completed,
            spool: Spool::default(),
        };
        script.play();
        script.spool = Spool::new(transcript::sources(&script), arrival, begins_at);
        script
    }

    fn play(&mut self) {
        match self.plot {
            Plot::Sequence => self.play_sequence(),
            Plot::Trials => self.play_trials(),
            Plot::Retries => self.play_retries(),
            Plot::CrashLoop => self.play_crash_loop(),
            Plot::Sweep => self.play_sweep(),
            Plot::LongSweep => self.play_long_sweep(),
            Plot::TimeLimit => self.play_time_limit(),
        }
        self.end += SECOND;
    }

    fn play_sequence(&mut self) {
        for command in 0..2 + rng::index(3) {
            let ending = self.draw_ending();
            self.append(command, rng::pick(&[0, 2, 30]) * SECOND, draw_duration(), ending);
        }
        // The script has the exit code of its last command, or fails by itself.
        if self.last_has_crashed() || rng::chance(0.2) {
            self.job_ending = JobEnding::Failed;
        }
    }

    fn play_trials(&mut self) {
        for command in 0..2 + rng::index(3) {
            let ending = self.draw_ending();
            self.launch(command, self.start + (1 + 4 * command as i64) * SECOND, draw_duration(), ending);
        }
    }

    fn play_retries(&mut self) {
        let crash = Ending::Crashes(Exception::draw());
        self.append(0, SECOND, draw_duration(), crash);
        let first_start = self.launches[0].start;
        for _ in 0..rng::below(3) {
            self.append(0, rng::pick(&PAUSES) * SECOND, draw_duration(), crash);
        }
        self.append(0, rng::pick(&PAUSES) * SECOND, draw_duration(), rng::pick(&[Ending::Succeeds, crash]));
        if self.last_has_crashed() {
            self.job_ending = JobEnding::Failed;
        }

        if rng::chance(0.4) {
            let ending = self.draw_ending();
            self.launch(1, first_start + 5 * SECOND, draw_duration(), ending);
            self.launches.sort_by_key(|launch| launch.start);
        }
    }

    fn play_crash_loop(&mut self) {
        let crash = Ending::Crashes(Exception::EmptyShard);
        let is_long = rng::chance(0.1);
        let failures = if is_long { 30 } else { rng::pick(&[9, 10, 11, 14]) };
        let duration = if is_long { 55 * SECOND } else { rng::pick(&[2, 8]) * SECOND };
        for _ in 0..failures {
            self.append(0, SECOND, duration, crash);
        }

        if rng::chance(0.5) {
            self.append(0, SECOND, draw_duration(), Ending::Succeeds);
        } else {
            self.job_ending = JobEnding::Failed;
        }
    }

    fn play_sweep(&mut self) {
        let crash_rate = rng::pick(&[0.1, 0.3]);
        for command in 0..10 + rng::index(15) {
            let crash = Ending::Crashes(Exception::WrongShape);
            let ending = if rng::chance(crash_rate) { crash } else { Ending::Succeeds };
            self.append(command, SECOND / 10, 3 * SECOND, ending);
        }
    }

    fn play_long_sweep(&mut self) {
        self.append(0, SECOND, 3 * SECOND, Ending::Crashes(Exception::WrongShape));
        for command in 1..LONG_SWEEP {
            self.append(command, SECOND / 1000, SECOND / 200, Ending::IsQuiet);
        }
    }

    fn play_time_limit(&mut self) {
        let first = rng::pick(&[Ending::Succeeds, Ending::Crashes(Exception::EmptyShard)]);
        self.append(0, SECOND, draw_duration(), first);
        self.append(1, SECOND, rng::pick(&[30 * SECOND, 4 * MINUTE]), Ending::IsTerminated);
        self.job_ending = JobEnding::Timeout;
    }

    /// At most one launch diverges, because nothing in that cause would tell two apart.
    fn draw_ending(&self) -> Ending {
        match rng::below(10) {
            0..4 => Ending::Crashes(Exception::draw()),
            4 => Ending::HidesCrash(rng::pick(&[Exception::EmptyShard, Exception::WrongShape])),
            5 if self.launches.iter().all(|launch| launch.ending != Ending::Diverges) => Ending::Diverges,
            _ => Ending::Succeeds,
        }
    }

    /// Starts `command` when all earlier launches have ended, and `pause` has passed.
    fn append(&mut self, command: usize, pause: i64, duration: i64, ending: Ending) {
        self.launch(command, self.end + pause.max(SECOND / 1000), duration, ending);
    }

    fn launch(&mut self, command: usize, start: Timestamp, duration: i64, ending: Ending) {
        let index = self.launches.len();
        // The suffix is the process ID, or the step of the job.
        let command_id = format!("{:x}-{}", 0xc0de_0000 + command, 10_000 + index);
        self.launches.push(Launch { index, command, command_id, start, end: start + duration, ending });
        self.end = self.end.max(start + duration);
    }

    fn last_has_crashed(&self) -> bool {
        self.launches.last().is_some_and(|launch| matches!(launch.ending, Ending::Crashes(_)))
    }

    fn is_followed(&self) -> bool {
        matches!(self.setting, Setting::Followed { .. })
    }
}

fn draw_duration() -> i64 {
    (20 + rng::below(60) as i64) * SECOND
}

impl Launch {
    /// Returns the last line of its traceback, if it has one.
    fn exception(&self) -> Option<String> {
        let (Ending::Crashes(exception) | Ending::HidesCrash(exception)) = self.ending else { return None };
        let index = self.index;
        Some(match exception {
            Exception::EmptyShard => format!("ValueError: shard {index} is empty"),
            Exception::WrongShape => format!("RuntimeError: batch {index} has the wrong shape"),
            Exception::NamesCustomer => format!("LookupError: order {index} of {SECRET} is unknown"),
        })
    }
}

impl Exception {
    fn draw() -> Self {
        rng::pick(&[Self::EmptyShard, Self::EmptyShard, Self::WrongShape, Self::NamesCustomer])
    }
}

impl fmt::Display for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, tenant, setting, plot, ranks, job_ending, spool, .. } = self;
        write!(f, "{plot:?} {name} in {tenant} ({setting:?}, {ranks} ranks, {:?}", spool.arrival)?;
        if self.is_followed() {
            write!(f, ", job {job_ending:?}")?;
        }
        write!(f, ")")?;

        let second = |time: Timestamp| (time - self.start) / SECOND;
        for launch in self.launches.iter().filter(|launch| launch.ending != Ending::IsQuiet) {
            let Launch { command_id, ending, .. } = launch;
            write!(f, " [{command_id} {}-{} s {ending:?}]", second(launch.start), second(launch.end))?;
        }
        Ok(())
    }
}
