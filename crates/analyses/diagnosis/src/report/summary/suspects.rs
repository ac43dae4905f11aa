//! Finds the nodes on which runs fail more often than chance explains.
//!
//! A *trial* is one finished run on one node. It is expected to fail as often as the trials of the same owner do on other nodes. A
//! node's failures are then tested against the binomial distribution with the mean of those rates. Its tail is at least as
//! heavy as that of the unequal rates (Hoeffding, 1956), so the test errs towards chance.
//!
//! Three rules keep one person's faulty code from making a node suspect:
//!
//! 1. A program that fails in the same way on the same node counts once a day.
//! 2. The node's worst *source* is left out. A source is a program, or all programs of an owner who has never succeeded.
//! 3. The probability is multiplied by the number of nodes (Bonferroni's correction).

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{BuildHasher as _, Hash};

use rustc_hash::{FxBuildHasher, FxHashMap, FxHashSet};
use serde::{Deserialize, Serialize};
use skald_model::time::epoch_day;

use crate::outcome::finding::Status;
use crate::reading::job::round;
use crate::reading::known::{Category, RetryVerdict};
use crate::report::run::Run;

/// A node is suspect if chance would make fewer than this fraction of clusters look as bad.
const MAX_CHANCE: f64 = 0.01;
/// A rate from few trials is drawn towards a broader one, which weighs as much as this many.
const PRIOR_TRIALS: f64 = 5.0;

/// Whether a node's failures are more than chance explains.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Suspicion {
    /// Whether they are.
    pub is_suspect: bool,
    /// The failures and hangs that count. Time limits and preemptions do not, nor do repetitions within a day.
    pub failures: u64,
    /// The number that the owners' runs on other nodes would suggest.
    pub expected: f64,
    /// The number of owners or programs with such failures.
    pub sources: u64,
    /// The probability that one of this many sound nodes has so many failures, even without those of its worst source.
    pub chance: f64,
}

/// The hash of an owner or of a program.
type Id = u64;

#[derive(Debug, Default)]
pub(super) struct Trials {
    nodes: BTreeMap<String, FxHashMap<Program, Counts>>,
    /// The failures that have been counted, by node, program, signature and day.
    counted: FxHashSet<u64>,
    successful_owners: FxHashSet<Id>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Program {
    /// For a run without an owner, this is its program.
    owner: Id,
    name: Id,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    trials: f64,
    failures: f64,
}

/// The trials of one source on one node.
#[derive(Clone, Copy, Default)]
struct Record {
    counts: Counts,
    expected: f64,
}

/// The trials of all nodes.
#[derive(Default)]
struct Baseline {
    all: Counts,
    by_owner: FxHashMap<Id, Counts>,
}

impl Trials {
    /// Adds the trials of `run`. If it failed, only `culprit` is blamed, or all its nodes if that is unknown.
    pub(super) fn add(&mut self, run: &Run, culprit: Option<&str>) {
        let is_schedulers_choice = matches!(run.category, Some(Category::TimeLimit | Category::Preempted));
        if run.next.verdict == Some(RetryVerdict::FixFirst) && run.category == Some(Category::Code) {
            return;
        }
        let has_failed = run.has_hung() || (run.status.is_failure() && !is_schedulers_choice);
        if !has_failed && matches!(run.status, Status::Running | Status::Unknown) {
            return;
        }

        let program = Program::new(run);
        if !has_failed {
            self.successful_owners.insert(program.owner);
        }
        for node in &run.nodes {
            let is_blamed = has_failed && culprit.is_none_or(|culprit| culprit == node);
            if is_blamed && !self.counted.insert(hash((node, program, &run.signature, epoch_day(run.last.0))))
            {
                continue;
            }
            let counts = self.nodes.entry(node.clone()).or_default().entry(program).or_default();
            counts.add(Counts { trials: 1.0, failures: f64::from(u8::from(is_blamed)) });
        }
    }

    /// Adds the trial of an earlier attempt of `run`, which ended because `node` failed.
    pub(super) fn add_failed_attempt(&mut self, run: &Run, node: &str) {
        let program = Program::new(run);
        if self.counted.insert(hash((node, program, epoch_day(run.last.0)))) {
            self.nodes
                .entry(node.to_owned())
                .or_default()
                .entry(program)
                .or_default()
                .add(Counts { trials: 1.0, failures: 1.0 });
        }
    }

    /// Returns the suspicion of each node that has trials.
    pub(super) fn judge(&self) -> BTreeMap<String, Suspicion> {
        let baseline = Baseline::new(self.nodes.values().flatten());
        self.nodes
            .iter()
            .map(|(node, programs)| (node.clone(), self.judge_node(programs, &baseline)))
            .collect()
    }

    fn judge_node(&self, programs: &FxHashMap<Program, Counts>, baseline: &Baseline) -> Suspicion {
        let here = Baseline::new(programs.iter());
        // Half a failure keeps the rate from 0 and 1.
        let cluster_rate = (baseline.all.failures + 0.5) / (baseline.all.trials + 1.0);
        let others = baseline.all.without(here.all);
        let overall_rate = (others.failures + cluster_rate) / (others.trials + 1.0);

        let mut sources = FxHashMap::<_, Record>::default();
        for (program, counts) in programs {
            let elsewhere = baseline.by_owner[&program.owner].without(here.by_owner[&program.owner]);
            let name = self.successful_owners.contains(&program.owner).then_some(program.name);
            let record = Record { counts: *counts, expected: counts.trials * elsewhere.rate(overall_rate) };
            sources.entry((program.owner, name)).or_default().add(record);
        }

        let mut records: Vec<_> = sources.into_values().collect();
        records.sort_by(|a, b| b.excess().total_cmp(&a.excess()));
        let all = Record::sum(&records);
        let rest = Record::sum(records.get(1..).unwrap_or_default());
        let chance = (rest.tail_probability() * self.nodes.len() as f64).min(1.0);

        Suspicion {
            is_suspect: chance < MAX_CHANCE,
            failures: all.counts.failures as u64,
            expected: round(all.expected),
            sources: records.iter().filter(|record| record.counts.failures > 0.0).count() as u64,
            chance,
        }
    }
}

impl Program {
    fn new(run: &Run) -> Self {
        // Names often have the number of the job, or a setting that varies.
        let name = if run.usage.job_name.is_empty() { &run.id } else { &run.usage.job_name };
        let name = hash(name.replace(|c: char| c.is_ascii_digit(), ""));
        Self { owner: if run.usage.owner.is_empty() { name } else { hash(&run.usage.owner) }, name }
    }
}

impl Baseline {
    fn new<'a>(trials: impl Iterator<Item = (&'a Program, &'a Counts)>) -> Self {
        let mut baseline = Self::default();
        for (program, counts) in trials {
            baseline.all.add(*counts);
            baseline.by_owner.entry(program.owner).or_default().add(*counts);
        }
        baseline
    }
}

impl Counts {
    fn add(&mut self, other: Self) {
        self.trials += other.trials;
        self.failures += other.failures;
    }

    fn without(self, part: Self) -> Self {
        Self { trials: self.trials - part.trials, failures: self.failures - part.failures }
    }

    /// Returns the rate of failures, drawn towards `prior` if there are few trials. It is strictly between 0 and 1 if `prior` is.
    fn rate(self, prior: f64) -> f64 {
        (self.failures + PRIOR_TRIALS * prior) / (self.trials + PRIOR_TRIALS)
    }
}

impl Record {
    fn sum(records: &[Self]) -> Self {
        let mut sum = Self::default();
        for record in records {
            sum.add(*record);
        }
        sum
    }

    fn add(&mut self, other: Self) {
        self.counts.add(other.counts);
        self.expected += other.expected;
    }

    fn excess(&self) -> f64 {
        self.counts.failures - self.expected
    }

    /// Returns the binomial probability of at least this many failures.
    fn tail_probability(&self) -> f64 {
        if self.excess() <= 0.0 {
            return 1.0;
        }

        let Counts { trials, failures } = self.counts;
        let rate = self.expected / trials;
        let log_odds = rate.ln() - (-rate).ln_1p();
        // The logarithm of the probability of exactly `count` failures, because the probability itself would underflow.
        let mut log_probability = trials * (-rate).ln_1p();
        let mut tail = 0.0;
        for count in 1..=trials as u64 {
            let count = count as f64;
            log_probability += ((trials - count + 1.0) / count).ln() + log_odds;
            if count >= failures {
                tail += log_probability.exp();
            }
        }
        tail
    }
}

fn hash(value: impl Hash) -> u64 {
    FxBuildHasher.hash_one(value)
}

impl fmt::Display for Suspicion {
    /// Writes the evidence, such as `4 failures of 3 owners or programs, where 0.2 were expected`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { failures, sources, expected, .. } = self;
        write!(f, "{failures} failures of {sources} owners or programs, where {expected:.1} were expected")
    }
}
