//! The jobs that the Slurm source knows: which facts are due, and which files are followed.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_formats::job_facts::{JobFacts, Occasion, REPEAT_INTERVAL, State};
use skald_model::Timestamp;
use skald_model::time::{SECOND, TimestampExt as _};

/// How long files are followed after the end of their job. NFS shows the last lines up to a minute late.
const LINGER: Duration = Duration::from_secs(90);
/// The same for a file without the ID in its path, which the owner's next job may overwrite.
const LINGER_WITHOUT_ID: Duration = Duration::from_secs(5);

/// A batch job.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Job {
    pub(super) facts: JobFacts,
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

impl QueuedJob {
    /// Returns `true` if it describes an attempt that runs or has run.
    fn has_nodes(&self) -> bool {
        !self.is_in_transition && !self.job.facts.nodes.is_empty() && self.job.facts.state != State::Requeued
    }
}

/// How a job ended, according to the accounting.
#[derive(Clone, Copy)]
pub(super) struct Ending {
    pub(super) state: State,
    /// In Unix seconds.
    pub(super) second: i64,
}

/// The jobs that have started, by ID.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Jobs(BTreeMap<String, Known>);

#[derive(Debug, Serialize, Deserialize)]
struct Known {
    job: Job,
    /// When its facts were last written.
    reported_at: Timestamp,
    /// Whether it has ended and its files are no longer followed.
    is_retired: bool,
}

impl Jobs {
    /// Returns the IDs of the active jobs that `queue` lacks.
    pub(super) fn missing_from(&self, queue: &[QueuedJob]) -> Vec<String> {
        let listed: HashSet<_> = queue.iter().map(|queued| &queued.job.facts.job).collect();
        let missing =
            self.0.iter().filter(|(id, known)| known.job.facts.state.is_active() && !listed.contains(id));
        missing.map(|(id, _)| id.clone()).collect()
    }

    /// Takes over the current `queue`, and returns the jobs whose facts are due, in the order of their attempts.
    pub(super) fn update(
        &mut self,
        queue: Vec<QueuedJob>,
        endings: &HashMap<String, Ending>,
        now: Timestamp,
    ) -> Vec<(Job, Occasion)> {
        let mut unlisted = std::mem::take(&mut self.0);
        let mut due = Vec::new();
        for queued in queue {
            let known = unlisted.remove(&queued.job.facts.job);
            // A job can start again between two refreshes.
            if let Some(Known { job: earlier, .. }) = &known
                && earlier.facts.state == State::Running
                && queued.has_nodes()
                && queued.job.facts.requeues > earlier.facts.requeues
            {
                let facts = JobFacts {
                    state: State::Requeued,
                    end_second: queued.job.facts.start_second,
                    ..earlier.facts.clone()
                };
                due.push((Job { facts, ..earlier.clone() }, Occasion::Change));
            }
            if let Some(job) = current(queued, known.as_ref().map(|known| &known.job), now) {
                due.extend(self.insert(job, known, now));
            }
        }

        for (id, known) in unlisted.into_iter().filter(|(_, known)| !known.is_retired) {
            let mut job = known.job.clone();
            if job.facts.state.is_active() {
                let last_seen = Ending { state: State::Ended, second: known.reported_at / SECOND };
                let ending = endings.get(&id).unwrap_or(&last_seen);
                job.facts.state = ending.state;
                job.facts.end_second.get_or_insert(ending.second);
            }
            due.extend(self.insert(job, Some(known), now));
        }
        due
    }

    /// Stops following the files of ended jobs. The server has all lines that were read before `delivered_until`.
    pub(super) fn retire(&mut self, delivered_until: Timestamp) {
        for known in self.0.values_mut().filter(|known| !known.job.facts.state.is_active()) {
            let number = known.job.facts.job.split(['_', '+']).next().unwrap_or_default();
            let has_id = known.job.outputs.first().is_some_and(|output| output.contains(number));
            let linger = if has_id { LINGER } else { LINGER_WITHOUT_ID };
            known.is_retired |= known.reported_at <= delivered_until.minus(linger);
        }
    }

    /// Returns the files to follow for each job. A file that several jobs of a user name belongs to the active one that started last.
    pub(super) fn outputs(&self) -> impl Iterator<Item = (&Job, Vec<&String>)> {
        let mut known: Vec<_> = self.0.values().collect();
        known.sort_by_key(|Known { job: Job { facts, .. }, .. }| {
            (facts.state == State::Running, facts.start_second, facts.job.len())
        });

        let mut taken = HashSet::new();
        known.into_iter().rev().filter_map(move |Known { job, is_retired, .. }| {
            let outputs: Vec<_> =
                job.outputs.iter().filter(|output| taken.insert((job.user_id, *output))).collect();
            (!is_retired && !outputs.is_empty()).then_some((job, outputs))
        })
    }

    fn insert(&mut self, job: Job, known: Option<Known>, now: Timestamp) -> Option<(Job, Occasion)> {
        let id = job.facts.job.clone();
        let occasion = match known {
            Some(known) if known.job.facts == job.facts => {
                if job.facts.state != State::Running || known.reported_at > now.minus(REPEAT_INTERVAL) {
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

/// Returns what is now true of a job that was `known`, or `None` if it has never run.
fn current(queued: QueuedJob, known: Option<&Job>, now: Timestamp) -> Option<Job> {
    if queued.has_nodes() {
        return Some(queued.job);
    }

    let QueuedJob { job, is_in_transition } = queued;
    let is_requeued = known.is_some_and(|known| job.facts.requeues > known.facts.requeues);
    if is_in_transition && !is_requeued {
        return known.cloned();
    }

    // Slurm has forgotten the nodes and times of the last attempt.
    let mut last = known?.clone();
    last.facts.state =
        if is_in_transition || job.facts.state.is_active() { State::Requeued } else { job.facts.state };
    last.facts.end_second.get_or_insert(now / SECOND);
    Some(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queued(id: &str, state: State, nodes: &str, output: &str) -> QueuedJob {
        let start_second = id.parse().ok();
        let facts =
            JobFacts { job: id.into(), state, nodes: nodes.into(), start_second, ..JobFacts::default() };
        QueuedJob {
            job: Job { facts, outputs: vec![output.into()], ..Job::default() },
            is_in_transition: false,
        }
    }

    /// Updates `jobs` as a restarted collector would, and describes the facts that are due.
    fn update(jobs: &mut Jobs, second: i64, queue: Vec<QueuedJob>) -> Vec<String> {
        *jobs = serde_json::from_str(&serde_json::to_string(jobs).unwrap()).unwrap();
        let endings = HashMap::from([("8".to_owned(), Ending { state: State::Timeout, second: 20 })]);
        jobs.retire(second * SECOND);

        let due = jobs.update(queue, &endings, second * SECOND);
        let describe = |(Job { facts, .. }, occasion): &(Job, Occasion)| {
            format!("{occasion:?} {} {} {} {:?}", facts.job, facts.state, facts.nodes, facts.end_second)
        };
        due.iter().map(describe).collect()
    }

    fn followed(jobs: &Jobs) -> Vec<&str> {
        jobs.outputs().map(|(job, _)| job.facts.job.as_str()).collect()
    }

    #[test]
    fn reports_the_life_of_a_requeued_job() {
        let mut jobs = Jobs::default();
        for (second, state, nodes, expected) in [
            (0, State::Pending, "", None),
            (10, State::Running, "g1", Some("Change 7 RUNNING g1 None")),
            (20, State::Running, "g1", None),
            (310, State::Running, "g1", Some("Repetition 7 RUNNING g1 None")),
            (320, State::Pending, "", Some("Change 7 REQUEUED g1 Some(320)")),
            (900, State::Pending, "", None),
            (910, State::Failed, "g2", Some("Change 7 FAILED g2 None")),
            (920, State::Failed, "g2", None),
        ] {
            assert_eq!(
                update(&mut jobs, second, vec![queued("7", state, nodes, "/7.out")]),
                Vec::from_iter(expected)
            );
        }
        assert_eq!(followed(&jobs), ["7"]);

        assert!(update(&mut jobs, 1000, vec![queued("7", State::Failed, "g2", "/7.out")]).is_empty());
        assert!(followed(&jobs).is_empty());
        update(&mut jobs, 1300, vec![]);
        assert!(jobs.0.is_empty());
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
            ["Change 7 ENDED g1 Some(10)", "Change 8 TIMEOUT g1 Some(20)"]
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
