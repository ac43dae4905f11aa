//! Adds up many runs by node, owner or category: how many failed or hung, and the GPU hours that this cost.
//!
//! # Example
//! ```
//! use skald_diagnosis::summary::{GroupBy, Tally};
//! use skald_diagnosis::{Category, Run, Status};
//!
//! let mut tally = Tally::new(GroupBy::Category);
//! tally.add(&Run { status: Status::Failed, category: Some(Category::Code), ..Run::default() });
//! let summary = tally.finish();
//! assert_eq!((summary.groups[0].name.as_str(), summary.groups[0].totals.failed), ("code", 1));
//! ```

mod suspects;

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::suspects::Suspicion;
use self::suspects::Trials;
use crate::outcome::finding::Status;
use crate::reading::job::round;
use crate::reading::known::Category;
use crate::report::run::Run;

/// What runs are grouped by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GroupBy {
    /// Each of its nodes. A run with several is in several groups, and its GPU hours are divided among them.
    Node,
    /// The user who submitted it.
    Owner,
    /// The category of its failure, `hang`, or else its status.
    Category,
}

impl fmt::Display for GroupBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The response of `/api/v1/runs/summary`.
#[derive(Debug, Serialize, Deserialize)]
pub struct RunSummary {
    /// What the groups are.
    pub group_by: GroupBy,
    /// The totals of all runs.
    pub totals: Totals,
    /// The most suspect nodes first, and otherwise the groups that lost the most.
    pub groups: Vec<Group>,
    /// Reasons why the result is incomplete.
    pub warnings: Vec<String>,
}

/// The runs of one node, owner or category.
#[derive(Debug, Serialize, Deserialize)]
pub struct Group {
    /// The node, owner or category. Empty for the runs that have none.
    pub name: String,
    /// Their totals. A node is not charged with the failures whose cause is known to lie on another.
    #[serde(flatten)]
    pub totals: Totals,
    /// For a node, how its failures compare with those of the same people elsewhere.
    pub suspicion: Option<Suspicion>,
}

/// Sums over runs. See [`Usage`](crate::Usage) for the hours.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Totals {
    /// The number of runs.
    pub runs: u64,
    /// Those that failed or diverged, without a hang.
    pub failed: u64,
    /// Those that hang, or did until they ended.
    pub hung: u64,
    /// Those about which no scheduler has told, so that their GPU hours are unknown.
    pub unmetered: u64,
    /// All GPU hours.
    pub gpu_hours: f64,
    /// Those that were lost to failures and hangs.
    pub lost_gpu_hours: f64,
    /// The part of the lost ones that was spent hanging.
    pub hung_gpu_hours: f64,
}

/// Builds a [`RunSummary`] without keeping the runs.
#[derive(Debug)]
pub struct Tally {
    group_by: GroupBy,
    totals: Totals,
    groups: BTreeMap<String, Totals>,
    trials: Trials,
}

impl Tally {
    /// Creates an empty tally.
    pub fn new(group_by: GroupBy) -> Self {
        Self { group_by, totals: Totals::default(), groups: BTreeMap::new(), trials: Trials::default() }
    }

    /// Adds a run, which must not have been added before.
    pub fn add(&mut self, run: &Run) {
        self.totals.add(run, Share::WHOLE);
        match self.group_by {
            GroupBy::Node if !run.nodes.is_empty() => {
                self.add_to_nodes(run);
                self.add_to_failed_nodes(run);
            }
            GroupBy::Node => self.group("").add(run, Share::WHOLE),
            GroupBy::Owner => self.group(&run.usage.owner).add(run, Share::WHOLE),
            GroupBy::Category => self.group(&category(run)).add(run, Share::WHOLE),
        }
    }

    fn add_to_nodes(&mut self, run: &Run) {
        // The program's own errors occur on the node of whichever rank comes first.
        let is_own_error =
            matches!(run.category, Some(Category::Code | Category::Data | Category::OutOfMemory));
        let culprit = if is_own_error { None } else { run.nodes.get(&run.node) };

        let hours = 1.0 / run.nodes.len() as f64;
        for node in &run.nodes {
            let loss = match culprit {
                _ if !is_troubled(run) => 0.0,
                Some(culprit) => f64::from(u8::from(culprit == node)),
                None => hours,
            };
            self.group(node).add(run, Share { hours, loss });
        }
        self.trials.add(run, culprit.map(String::as_str));
    }

    /// Charges the nodes whose failure has requeued `run`. Its earlier attempts count on no others.
    fn add_to_failed_nodes(&mut self, run: &Run) {
        let nodes = &run.usage.failed_nodes;
        let lost = if is_troubled(run) { 0.0 } else { run.usage.lost_gpu_hours };
        for node in nodes {
            let totals = self.group(node);
            totals.runs += u64::from(!run.nodes.contains(node));
            totals.failed += 1;
            totals.lost_gpu_hours += lost / nodes.len() as f64;
            self.trials.add_failed_attempt(run, node);
        }
    }

    fn group(&mut self, name: &str) -> &mut Totals {
        self.groups.entry(name.to_owned()).or_default()
    }

    /// Returns the summary, without warnings.
    pub fn finish(self) -> RunSummary {
        let mut suspicions = self.trials.judge();
        let mut groups = Vec::new();
        for (name, totals) in self.groups {
            groups.push(Group { suspicion: suspicions.remove(&name), name, totals: totals.rounded() });
        }

        groups.sort_by(|a, b| {
            let by_chance = a.chance().total_cmp(&b.chance());
            let by_loss = b.totals.lost_gpu_hours.total_cmp(&a.totals.lost_gpu_hours);
            by_chance.then(by_loss).then(b.totals.troubled().cmp(&a.totals.troubled()))
        });
        RunSummary { group_by: self.group_by, totals: self.totals.rounded(), groups, warnings: Vec::new() }
    }
}

/// The fractions of a run's GPU hours and of its loss that fall to a group.
#[derive(Clone, Copy)]
struct Share {
    hours: f64,
    loss: f64,
}

impl Share {
    const WHOLE: Self = Self { hours: 1.0, loss: 1.0 };
}

impl Totals {
    fn add(&mut self, run: &Run, share: Share) {
        self.runs += 1;
        self.unmetered += u64::from(run.usage.job_state.is_none());
        self.gpu_hours += share.hours * run.usage.gpu_hours;
        if share.loss == 0.0 {
            return;
        }

        self.hung += u64::from(run.has_hung());
        self.failed += u64::from(run.status.is_failure() && !run.has_hung());
        self.lost_gpu_hours += share.loss * run.usage.lost_gpu_hours;
        self.hung_gpu_hours += share.loss * run.usage.hung_gpu_hours;
    }

    fn troubled(&self) -> u64 {
        self.failed + self.hung
    }

    fn rounded(self) -> Self {
        Self {
            gpu_hours: round(self.gpu_hours),
            lost_gpu_hours: round(self.lost_gpu_hours),
            hung_gpu_hours: round(self.hung_gpu_hours),
            ..self
        }
    }
}

impl Group {
    fn chance(&self) -> f64 {
        self.suspicion.as_ref().map_or(1.0, |suspicion| suspicion.chance)
    }
}

fn is_troubled(run: &Run) -> bool {
    run.status.is_failure() || run.has_hung()
}

fn category(run: &Run) -> String {
    match run.category {
        _ if run.has_hung() => "hang".to_owned(),
        Some(category) => category.to_string(),
        None if run.status == Status::Unknown => String::new(),
        None => run.status.to_string(),
    }
}

#[cfg(test)]
mod tests;
