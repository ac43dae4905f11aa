//! What the scheduler knows about a run, from its [facts](skald_formats::job_facts) or its [accounting](crate::Accounting).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skald_formats::job_facts::{JobFacts, REPEAT_INTERVAL, State};
use skald_model::Timestamp;
use skald_model::time::{SECOND, TimestampExt as _};
use skald_records::pattern::Pattern;

/// Bounds the expansion of a list such as `gpu[1-999999999]`.
const MAX_NODES: usize = 16_384;
const MAX_NODE_NAME_BYTES: usize = 64;
/// For this long after it was observed, a state is taken to hold still.
const MAX_STATE_AGE: Duration = REPEAT_INTERVAL.saturating_add(Duration::from_mins(1));

/// One name of a host list, with its ranges.
static HOST_RANGE: Pattern = Pattern::new(r"(?:[^,\[]|\[[^\]]*\])+");

/// A Slurm job with its attempts, or the pods of a run.
#[derive(Clone, Debug)]
pub struct Job {
    /// One element for each attempt or pod, the latest last.
    parts: Vec<JobFacts>,
    /// When the facts were last known to hold.
    pub observed: Timestamp,
    /// Whether it was followed while it ran, so that its lines have the times at which they were written.
    pub(crate) was_followed: bool,
    /// Whether the facts are repeated while it runs, so that their absence means something.
    pub(crate) is_repeated: bool,
}

impl Job {
    /// Combines `facts`, each with the time at which it was observed, oldest first. Returns `None` if there are none.
    pub fn new(facts: impl IntoIterator<Item = (Timestamp, JobFacts)>) -> Option<Self> {
        let mut attempts = BTreeMap::<_, JobFacts>::new();
        let mut observed = None;
        let mut was_running = false;
        let mut was_followed = false;
        for (time, facts) in facts {
            was_followed = was_running;
            was_running |= facts.state == State::Running;
            observed = Some(time);
            // Slurm forgets the end of an attempt when it requeues the job.
            if let Some(previous) = facts.requeues.checked_sub(1)
                && let Some(previous) = attempts.get_mut(&(facts.job.clone(), previous))
                && previous.end_second.is_none()
            {
                previous.state = State::Requeued;
                previous.end_second = Some(facts.start_second.unwrap_or(time.div_euclid(SECOND)));
            }

            // The end of a pod has the time at which it occurred, which may be before the collector saw the pod run.
            let key = (facts.job.clone(), facts.requeues);
            let has_ended =
                |known: &JobFacts| known.state == State::Ended && known.start_second == facts.start_second;
            if facts.state != State::Running || !attempts.get(&key).is_some_and(has_ended) {
                attempts.insert(key, facts);
            }
        }

        let mut parts: Vec<_> = attempts.into_values().collect();
        parts.sort_by_key(|part| (part.requeues, part.state == State::Running, part.start_second));
        Some(Self { parts, observed: observed?, was_followed, is_repeated: false })
    }

    /// Declares that its facts are repeated for as long as it runs.
    #[must_use]
    pub fn repeated(self) -> Self {
        Self { is_repeated: true, ..self }
    }

    /// Returns the facts of the latest attempt, or of the pod that is the last to run.
    pub fn latest(&self) -> &JobFacts {
        self.parts.last().expect("a job has facts")
    }

    /// Returns the state as a line, which `messages.txt` knows as a verdict.
    pub(crate) fn verdict(&self) -> Option<String> {
        let JobFacts { job, state, .. } = self.latest();
        (*state != State::Ended).then(|| format!("Slurm: job {job} has the state {state}"))
    }

    /// Returns `true` if the job has gone back to the queue after a requeue, preemption or failure of a node at `time`.
    pub(crate) fn has_outlived(&self, time: Timestamp) -> bool {
        match self.latest().state {
            State::Completed | State::Timeout => true,
            State::Running | State::Pending | State::Requeued => self.observed >= time,
            _ => false,
        }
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
        expand_lists(self.current_parts().map(|part| part.nodes.as_str()))
    }

    /// Returns the nodes that were down when the latest attempt ended.
    pub(crate) fn down_nodes(&self) -> BTreeSet<String> {
        expand_lists([self.latest().down_nodes.as_str()])
    }

    /// Blames the nodes of the attempt in whose output Slurm reported a failed node at `time`, unless the facts name one. A node
    /// can be back before the collector asks.
    pub(crate) fn add_node_failure(&mut self, time: Timestamp) {
        let attempt = self.parts.iter_mut().rfind(|part| part.start_second <= Some(time.div_euclid(SECOND)));
        if let Some(attempt) = attempt.filter(|attempt| attempt.down_nodes.is_empty()) {
            attempt.down_nodes.clone_from(&attempt.nodes);
        }
    }

    /// Iterates over the attempts that were requeued because a node failed.
    pub(crate) fn interrupted_parts(&self) -> impl Iterator<Item = &JobFacts> {
        let latest = self.latest();
        let requeued =
            self.parts.iter().filter(|part| part.requeues < latest.requeues || part.state == State::Requeued);
        requeued.filter(|part| part.state == State::NodeFail || !part.down_nodes.is_empty())
    }

    /// Iterates over the latest attempt, or over the pods that ran beside the latest.
    pub(crate) fn current_parts(&self) -> impl Iterator<Item = &JobFacts> {
        let latest = self.latest();
        self.parts.iter().filter(move |part| {
            let overlaps = part.end_second.is_none() || part.end_second > latest.start_second;
            part.requeues == latest.requeues && (part.job == latest.job || overlaps)
        })
    }

    /// Returns the GPU hours between `start` and `now`.
    pub(crate) fn gpu_hours(&self, start: Timestamp, now: Timestamp) -> f64 {
        self.gpu_hours_of(self.parts.iter(), start, now)
    }

    pub(crate) fn gpu_hours_of<'a>(
        &self,
        parts: impl Iterator<Item = &'a JobFacts>,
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

    fn running(job: &str, nodes: &str, start: i64) -> (Timestamp, JobFacts) {
        let facts = JobFacts {
            job: job.to_owned(),
            state: State::Running,
            nodes: nodes.to_owned(),
            gpus: 2,
            start_second: Some(start),
            ..JobFacts::default()
        };
        (start * SECOND, facts)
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
        let queued = JobFacts { job: "7".into(), state: State::Pending, requeues: 1, ..JobFacts::default() };
        let (time, second) = running("7", "b", 5 * HOUR);
        let second = JobFacts { requeues: 1, end_second: Some(7 * HOUR), ..second };
        let job = Job::new([running("7", "a", 0), (HOUR * SECOND, queued), (time, second)]).unwrap();

        assert_eq!(job.gpu_hours(0, Timestamp::MAX), 2.0 + 4.0);
        assert_eq!(Vec::from_iter(job.nodes()), ["b"]);
    }

    #[test]
    fn run_of_pods_has_the_nodes_of_those_that_ran_together() {
        let (time, first) = running("a", "n1", 0);
        let replaced = JobFacts { state: State::Ended, end_second: Some(10), ..first };
        let job = Job::new([(time, replaced), running("b", "n2", 0), running("c", "n3", 20)]).unwrap();
        assert_eq!(Vec::from_iter(job.nodes()), ["n2", "n3"]);
        assert_eq!(job.latest().state, State::Running);
    }
}
