//! Attributes lines to the workers of a run, and finds the restarts of their containers.
//!
//! A *worker* is one of a job's parallel processes. Its *global rank* is its number within the job, and its *local
//! rank* is its number on its host. With 8 workers per host, local rank 3 on the second host is global rank 11.
//! A line may state either rank or none, so the [`Roster`] maps what it states, its [`Origin`], to a [`WorkerId`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use skald_model::time::{Timestamp, TimestampExt};
use skald_patterns::Extent;
use skald_records::pattern::Pattern;

use crate::reading::line::{Line, Origin};
use crate::reading::times::MAX_CLOCK_SKEW;

/// A local and a global rank, in nested prefixes or in torchrun's failure report.
static RANK_PAIR: Pattern = Pattern::new(r"^\[[a-z_]+\d+\]:\[rank\d+\]|^ +rank +: \d+ \(local_rank: \d+");

/// The exact extent of a non-empty group of a run's lines.
#[derive(Debug)]
pub struct Activity {
    /// The process that wrote them.
    pub origin: Origin,
    /// The service, the name of the container, and the task.
    pub container: String,
    /// Changes when the container restarts. `None` for Kubernetes events.
    pub instance: Option<String>,
    /// The number and time span of the lines.
    pub extent: Extent,
    /// The number of error lines.
    pub errors: u64,
}

/// A worker. The default stands for the launcher and for lines that cannot be attributed.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WorkerId {
    /// The global rank, if it is known.
    pub rank: Option<u32>,
    /// Empty if the rank identifies the worker.
    pub host: String,
}

/// What a worker logged.
#[derive(Debug, Default)]
pub struct WorkerStats {
    /// The number and time span of the lines.
    pub extent: Extent,
    /// The number of error lines.
    pub errors: u64,
    /// Its last training step among the lines that were read.
    pub step: Option<u64>,
    /// The host of its newest line.
    pub host: String,
    /// How its lines name it.
    pub origins: BTreeSet<Origin>,
}

/// Maps origins to workers.
#[derive(Default)]
pub(crate) struct Roster {
    /// The global rank of each host's first process. torchrun prefixes lines with the local rank.
    offsets: BTreeMap<String, u32>,
    /// The ranks of each host.
    hosts: BTreeMap<String, BTreeSet<u32>>,
    /// Ranks that were active on several hosts at once, and so must be local ranks.
    ambiguous: BTreeSet<u32>,
}

impl Roster {
    pub(crate) fn new(activities: &[Activity], lines: &[Line]) -> Self {
        let offsets = lines.iter().filter_map(|line| Some((line.origin.host.clone(), rank_offset(line)?)));
        let mut roster = Self { offsets: offsets.collect(), ..Self::default() };

        let mut extents = BTreeMap::<u32, BTreeMap<&str, Extent>>::new();
        for Activity { origin, extent, .. } in activities {
            let rank = roster.global_rank(origin);
            roster.hosts.entry(origin.host.clone()).or_default().extend(rank);
            if let Some(rank) = rank {
                extents.entry(rank).or_default().entry(&origin.host).or_default().merge(*extent);
            }
        }

        extents.retain(|_, hosts| any_overlap(hosts.values().copied().collect()));
        roster.ambiguous = extents.into_keys().collect();
        roster
    }

    pub(crate) fn resolve(&self, origin: &Origin) -> WorkerId {
        let ranks = self.hosts.get(&origin.host);
        let is_dedicated = self.hosts.len() > 1 && ranks.is_some_and(|ranks| ranks.len() <= 1);

        let mut rank = self.global_rank(origin);
        if rank.is_none() && is_dedicated {
            // With one pod per rank, every line of the pod is the rank's.
            rank = ranks.and_then(BTreeSet::first).copied();
        }

        match rank {
            Some(rank) if !self.ambiguous.contains(&rank) => WorkerId::for_rank(rank),
            _ if is_dedicated => WorkerId { rank: None, host: origin.host.clone() },
            Some(rank) => WorkerId { rank: Some(rank), host: origin.host.clone() },
            None => WorkerId::default(),
        }
    }

    pub(crate) fn stats(&self, activities: &[Activity]) -> BTreeMap<WorkerId, WorkerStats> {
        let mut workers = BTreeMap::<_, WorkerStats>::new();
        for Activity { origin, extent, errors, .. } in activities {
            let stats = workers.entry(self.resolve(origin)).or_default();
            if extent.last > stats.extent.last {
                stats.host.clone_from(&origin.host);
            }
            stats.extent.merge(*extent);
            stats.errors += errors;
            stats.origins.insert(origin.clone());
        }
        workers
    }

    /// Returns the times at which a new container replaced an earlier one, for the rank that restarted most often.
    pub(crate) fn restarts(&self, activities: &[Activity]) -> Vec<Timestamp> {
        let mut containers = BTreeMap::<_, BTreeMap<_, Extent>>::new();
        for Activity { origin, container, instance, extent, .. } in activities {
            let Some(instance) = instance else { continue };
            let rank = self.resolve(origin).rank;
            // Each instance is grouped twice: across all hosts (`None`), and within its host. Without a rank, a new
            // instance is a restart only if it is in the same pod, or starts well after all other pods ended.
            for host in [None, Some(&origin.host)] {
                let instances = containers.entry((rank, host, container)).or_default();
                instances.entry((&origin.host, instance)).or_default().merge(*extent);
            }
        }

        let restarts = containers.into_iter().map(|((rank, host, _), instances)| {
            let min_gap = if rank.is_none() && host.is_none() { MAX_CLOCK_SKEW } else { Duration::ZERO };
            successors(instances.into_values().collect(), min_gap)
        });
        restarts.max_by_key(Vec::len).unwrap_or_default()
    }

    /// A rank below the first global rank of its host must be a local rank, and is converted.
    fn global_rank(&self, origin: &Origin) -> Option<u32> {
        let offset = self.offsets.get(&origin.host).copied().unwrap_or_default();
        origin.rank.map(|rank| if rank < offset { rank.saturating_add(offset) } else { rank })
    }
}

fn any_overlap(extents: Vec<Extent>) -> bool {
    let count = extents.len();
    // Without overlaps, every extent but the first is a successor.
    successors(extents, Duration::ZERO).len() + 1 < count
}

/// Returns the start of each extent that begins more than `min_gap` after all earlier ones have ended.
fn successors(mut extents: Vec<Extent>, min_gap: Duration) -> Vec<Timestamp> {
    extents.sort_by_key(|extent| extent.first);

    let mut starts = Vec::new();
    let mut end = None::<Timestamp>;
    for extent in extents {
        if end.is_some_and(|end| extent.first.since(end) > min_gap) {
            starts.push(extent.first);
        }
        end = end.max(Some(extent.last));
    }
    starts
}

/// Returns the difference between global and local ranks, if `line` has both ranks of a process. The difference
/// applies to one host, so a line without a host yields `None`.
fn rank_offset(line: &Line) -> Option<u32> {
    if line.origin.host.is_empty() {
        return None;
    }
    let pair = &line.text[RANK_PAIR.find(&line.text)?];
    let mut ranks = pair.split(|c: char| !c.is_ascii_digit()).filter_map(|rank| rank.parse::<u32>().ok());
    Some(ranks.next()?.abs_diff(ranks.next()?))
}

impl Activity {
    /// Returns an empty group for the lines of the process of `line`, which does not run in a container.
    pub fn for_line(line: &Line) -> Self {
        Self {
            origin: line.origin.clone(),
            container: line.source.task.clone(),
            instance: Some(String::new()),
            extent: Extent::default(),
            errors: 0,
        }
    }

    /// Counts `line`.
    pub fn add(&mut self, line: &Line) {
        self.extent.add(line.time);
        if line.level.is_error() {
            self.errors += 1;
        }
    }
}

impl WorkerId {
    pub(crate) fn for_rank(rank: u32) -> Self {
        Self { rank: Some(rank), host: String::new() }
    }

    /// Returns `false` for the launcher, and for lines that cannot be attributed.
    pub fn is_known(&self) -> bool {
        self.rank.is_some() || !self.host.is_empty()
    }
}

impl fmt::Display for WorkerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.rank, self.host.as_str()) {
            (None, host) => f.write_str(host),
            (Some(rank), "") => write!(f, "rank {rank}"),
            (Some(rank), host) => write!(f, "rank {rank} on {host}"),
        }
    }
}
