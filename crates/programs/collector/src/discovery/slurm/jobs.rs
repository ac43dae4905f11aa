//! The jobs that the Slurm source knows: which reports are due, and which files are followed.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_formats::state_report::{Occasion, REPEAT_INTERVAL, State, StateReport};
use skald_model::Timestamp;
use skald_model::time::{SECOND, TimestampExt as _};

/// How long files are followed after the end of their job. NFS shows the last lines up to a minute late.
const LINGER: Duration = Duration::from_secs(90);
/// The same for a file without the ID in its path, which the owner's next job may overwrite.
const LINGER_WITHOUT_ID: Duration = Duration::from_secs(5);
/// How many jobs are reported before they start, since each costs a stream. As many again may need action.
const MAX_QUEUED_JOBS: usize = 1000;
/// The same for one user, so that a sweep leaves room for the others.
const MAX_QUEUED_JOBS_PER_USER: usize = 100;

/// A batch job.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Job {
    pub(super) report: StateReport,
    /// Whether any attempt has got nodes. Until then, its files are not its own.
    pub(super) has_started: bool,
    pub(super) user_id: u32,
    pub(super) cluster: String,
    pub(super) partition: String,
    /// Absolute glob patterns.
    pub(super) outputs: Vec<String>,
    /// The ID of its array, if the lines in its output may be those of any task.
    pub(super) shared_by_array: Option<String>,
}

/// A job as `squeue` lists it.
pub(super) struct QueuedJob {
    pub(super) job: Job,
    /// Whether it is in a state such as `COMPLETING`, in which its nodes and its verdict are not final.
    pub(super) is_in_transition: bool,
}

/// How a job ended, according to the accounting.
pub(super) struct Ending {
    pub(super) state: State,
    pub(super) reason: String,
    pub(super) exit_code: Option<i32>,
    /// In Unix seconds.
    pub(super) second: i64,
}

/// The jobs that are reported, by ID.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Jobs(BTreeMap<String, Known>);

#[derive(Debug, Serialize, Deserialize)]
struct Known {
    job: Job,
    /// When its report was last written.
    reported_at: Timestamp,
    /// Whether it has ended and its files are no longer followed.
    is_retired: bool,
}

impl Jobs {
    /// Returns a filter for the queue. It accepts the jobs that are known or have started, and queued ones while there is room.
    pub(super) fn admission(&self) -> impl FnMut(&QueuedJob) -> bool {
        let mut counts = HashMap::<_, usize>::new();
        let mut take_place = move |job: &Job| {
            let of_user = (job.report.needs_action, Some(job.user_id));
            let of_all = (job.report.needs_action, None);
            let count = |key| counts.get(key).copied().unwrap_or(0);
            let has_room = count(&of_user) < MAX_QUEUED_JOBS_PER_USER && count(&of_all) < MAX_QUEUED_JOBS;
            if has_room {
                *counts.entry(of_user).or_default() += 1;
                *counts.entry(of_all).or_default() += 1;
            }
            has_room
        };
        for known in self.0.values().filter(|known| !known.job.has_started) {
            take_place(&known.job);
        }

        move |QueuedJob { job, .. }| {
            job.has_started
                || self.0.contains_key(&job.report.id)
                || (!job.report.state.is_final() && take_place(job))
        }
    }

    /// Returns the IDs of the jobs that `queue` lacks, though they have not ended.
    pub(super) fn missing_from(&self, queue: &[QueuedJob]) -> Vec<String> {
        let listed: HashSet<_> = queue.iter().map(|queued| &queued.job.report.id).collect();
        let missing =
            self.0.iter().filter(|(id, known)| !known.job.report.state.is_final() && !listed.contains(id));
        missing.map(|(id, _)| id.clone()).collect()
    }

    /// Takes over the current `queue`, and returns the jobs whose reports are due, in the order of their attempts.
    pub(super) fn update(
        &mut self,
        queue: Vec<QueuedJob>,
        endings: &HashMap<String, Ending>,
        now: Timestamp,
    ) -> Vec<(Job, Occasion)> {
        let mut unlisted = std::mem::take(&mut self.0);
        let mut due = Vec::new();
        for queued in queue {
            let known = unlisted.remove(&queued.job.report.id);
            let earlier = known.as_ref().map(|known| &known.job);
            let Some(job) = current(queued, earlier, now) else { continue };

            // A job can get to its next attempt between two refreshes.
            if let Some(earlier) = earlier
                && earlier.report.state == State::Running
                && job.report.attempt > earlier.report.attempt
            {
                due.push((
                    requeued(earlier, job.report.start_second.unwrap_or(now / SECOND)),
                    Occasion::Change,
                ));
            }
            due.extend(self.insert(job, known, now));
        }

        for (id, known) in unlisted.into_iter().filter(|(_, known)| !known.is_retired) {
            let mut job = known.job.clone();
            let report = &mut job.report;
            if !report.state.is_final() {
                let ending = endings.get(&id);
                report.state = ending.map_or(State::Ended, |ending| ending.state);
                report.reason = ending.map_or_default(|ending| ending.reason.clone());
                report.exit_code = ending.and_then(|ending| ending.exit_code);
                report.needs_action = false;
                report
                    .end_second
                    .get_or_insert(ending.map_or(known.reported_at / SECOND, |ending| ending.second));
            }
            due.extend(self.insert(job, Some(known), now));
        }
        due
    }

    /// Keeps the `down_nodes` of a requeue for its repetitions.
    pub(super) fn set_down_nodes(&mut self, report: &StateReport) {
        if let Some(known) =
            self.0.get_mut(&report.id).filter(|known| known.job.report.state == State::Retrying)
        {
            known.job.report.down_nodes.clone_from(&report.down_nodes);
        }
    }

    /// Stops following the files of ended jobs. The server has all lines that were read before `delivered_until`.
    pub(super) fn retire(&mut self, delivered_until: Timestamp) {
        for known in self.0.values_mut().filter(|known| known.job.report.state.is_final()) {
            let number = known.job.report.id.split(['_', '+']).next().unwrap_or_default();
            let has_id = known.job.outputs.first().is_some_and(|output| output.contains(number));
            let linger = if has_id { LINGER } else { LINGER_WITHOUT_ID };
            known.is_retired |= known.reported_at <= delivered_until.minus(linger);
        }
    }

    /// Returns the files to follow for each job. A file that several jobs of a user name belongs to the active one that started last.
    pub(super) fn outputs(&self) -> impl Iterator<Item = (&Job, Vec<&String>)> {
        let mut known: Vec<_> = self.0.values().filter(|known| known.job.has_started).collect();
        known.sort_by_key(|Known { job: Job { report, .. }, .. }| {
            (report.state == State::Running, report.start_second, report.id.len())
        });

        let mut taken = HashSet::new();
        known.into_iter().rev().filter_map(move |Known { job, is_retired, .. }| {
            let outputs: Vec<_> =
                job.outputs.iter().filter(|output| taken.insert((job.user_id, *output))).collect();
            (!is_retired && !outputs.is_empty()).then_some((job, outputs))
        })
    }

    fn insert(&mut self, job: Job, known: Option<Known>, now: Timestamp) -> Option<(Job, Occasion)> {
        let id = job.report.id.clone();
        let occasion = match known {
            Some(known) if known.job.report == job.report => {
                if job.report.state.is_final() || known.reported_at > now.minus(REPEAT_INTERVAL) {
                    self.0.insert(id, known);
                    return None;
                }
                Occasion::Repetition
            }
            _ => Occasion::Change,
        };

        self.0.insert(id, Known { job: job.clone(), reported_at: now, is_retired: false });
        Some((job, occasion))
    }
}

/// Returns what is now true of a job that was `known`, or `None` if there is nothing to say yet.
fn current(queued: QueuedJob, known: Option<&Job>, now: Timestamp) -> Option<Job> {
    let QueuedJob { job, is_in_transition } = queued;
    if job.has_started && !is_in_transition {
        return Some(job);
    }
    let Some(known) = known else { return (!is_in_transition).then_some(job) };

    // Slurm forgets the nodes and times of an attempt when it requeues the job.
    let last = &known.report;
    let is_requeued = job.report.attempt > last.attempt && !last.nodes.is_empty() && !last.state.is_final();
    if is_requeued && !job.report.state.is_final() && !job.report.needs_action {
        return Some(requeued(known, now / SECOND));
    }

    if is_in_transition {
        Some(known.clone())
    } else if known.has_started {
        Some(Job { report: job.report, ..known.clone() })
    } else {
        Some(job)
    }
}

/// Returns `job` after Slurm has ended its attempt in order to start another.
fn requeued(job: &Job, end_second: i64) -> Job {
    let mut job = job.clone();
    job.report.state = State::Retrying;
    "REQUEUED".clone_into(&mut job.report.reason);
    job.report.end_second.get_or_insert(end_second);
    job
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queued(id: &str, state: State, nodes: &str, output: &str) -> QueuedJob {
        let start_second = id.parse().ok().filter(|_| !nodes.is_empty());
        let report =
            StateReport { id: id.into(), state, nodes: nodes.into(), start_second, ..StateReport::default() };
        QueuedJob {
            job: Job {
                report,
                has_started: !nodes.is_empty(),
                outputs: vec![output.into()],
                ..Job::default()
            },
            is_in_transition: false,
        }
    }

    /// Updates `jobs` as a restarted collector would, and describes the reports that are due.
    fn update(jobs: &mut Jobs, second: i64, queue: Vec<QueuedJob>) -> Vec<String> {
        *jobs = serde_json::from_str(&serde_json::to_string(jobs).unwrap()).unwrap();
        let ending = Ending { state: State::Failed, reason: "TIMEOUT".into(), exit_code: None, second: 20 };
        let endings = HashMap::from([("8".to_owned(), ending)]);
        jobs.retire(second * SECOND);

        let due = jobs.update(queue, &endings, second * SECOND);
        let describe = |(Job { report, .. }, occasion): &(Job, Occasion)| {
            format!("{occasion:?} {} {} {} {:?}", report.id, report.state, report.nodes, report.end_second)
        };
        due.iter().map(describe).collect()
    }

    fn followed(jobs: &Jobs) -> Vec<&str> {
        jobs.outputs().map(|(job, _)| job.report.id.as_str()).collect()
    }

    #[test]
    fn reports_the_life_of_a_requeued_job() {
        let mut jobs = Jobs::default();
        for (second, state, attempt, nodes, expected) in [
            (0, State::Waiting, 0, "", Some("Change 7 waiting  None")),
            (10, State::Running, 0, "g1", Some("Change 7 running g1 None")),
            (20, State::Running, 0, "g1", None),
            (310, State::Running, 0, "g1", Some("Repetition 7 running g1 None")),
            (320, State::Waiting, 1, "", Some("Change 7 retrying g1 Some(320)")),
            (900, State::Waiting, 1, "", Some("Repetition 7 retrying g1 Some(320)")),
            (910, State::Failed, 1, "g2", Some("Change 7 failed g2 None")),
            (920, State::Failed, 1, "g2", None),
        ] {
            let mut queued = queued("7", state, nodes, "/7.out");
            queued.job.report.attempt = attempt;
            assert_eq!(update(&mut jobs, second, vec![queued]), Vec::from_iter(expected));
            assert_eq!(followed(&jobs).is_empty(), second == 0);
        }
        assert_eq!(followed(&jobs), ["7"]);

        let listed = QueuedJob { job: jobs.0["7"].job.clone(), is_in_transition: false };
        assert!(update(&mut jobs, 1000, vec![listed]).is_empty());
        assert!(followed(&jobs).is_empty());
        update(&mut jobs, 1300, vec![]);
        assert!(jobs.0.is_empty());
    }

    #[test]
    fn a_job_that_is_held_after_a_failed_launch_waits_for_a_person() {
        let mut jobs = Jobs::default();
        update(&mut jobs, 10, vec![queued("7", State::Running, "g1", "/7")]);

        let mut held = queued("7", State::Waiting, "", "/7");
        held.job.report.attempt = 1;
        held.job.report.needs_action = true;
        assert_eq!(
            update(&mut jobs, 20, vec![held]),
            ["Change 7 retrying g1 Some(20)", "Change 7 waiting  None"]
        );
        assert_eq!(followed(&jobs), ["7"]);
    }

    #[test]
    fn a_long_queue_is_bounded_and_hides_no_job_that_runs_or_needs_action() {
        let mut jobs = Jobs::default();
        for expected in [MAX_QUEUED_JOBS + 2, 0] {
            let waiting = |id: u32| {
                let mut queued = queued(&id.to_string(), State::Waiting, "", "/out");
                queued.job.user_id = id / 500;
                queued.job.report.needs_action = id == 9999;
                queued
            };
            let queue = (0..10_000).map(waiting).chain([queued("10000", State::Running, "g1", "/out")]);
            let queue = queue.filter(jobs.admission()).collect();
            assert_eq!(update(&mut jobs, 10, queue).len(), expected);
        }
        assert!(!jobs.0.contains_key(&MAX_QUEUED_JOBS_PER_USER.to_string()));
    }

    #[test]
    fn jobs_that_ended_during_an_outage_get_a_verdict_and_are_read_to_their_end() {
        let mut jobs = Jobs::default();
        update(
            &mut jobs,
            10,
            vec![queued("7", State::Running, "g1", "/7"), queued("8", State::Running, "g1", "/8")],
        );
        assert_eq!(jobs.missing_from(&[]), ["7", "8"]);

        assert_eq!(
            update(&mut jobs, 9000, vec![]),
            ["Change 7 ended g1 Some(10)", "Change 8 failed g1 Some(20)"]
        );
        assert_eq!(followed(&jobs), ["8", "7"]);
    }

    #[test]
    fn a_shared_file_belongs_to_the_latest_job_of_its_owner() {
        let mut queue = ["9", "10", "11"].map(|id| queued(id, State::Running, "g1", "/train.log"));
        queue[2].job.user_id = 1;

        let mut jobs = Jobs::default();
        update(&mut jobs, 20, queue.into());
        assert_eq!(followed(&jobs), ["11", "10"]);
    }
}
