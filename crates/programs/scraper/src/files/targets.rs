//! File targets: relabels discovered target groups, and tracks each job's targets and read progress.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus::IntGauge;
use rustc_hash::FxHasher;
use serde::{Deserialize, Serialize};
use skald_model::Timestamp;
use skald_relabel::{Relabeling, TargetLabels};

use super::dir_cache::DirCache;
use super::glob::{ExcludePattern, GlobPattern, find_files};
use super::identity::Selection;

/// The label that restricts a target to the files of one user, by numeric ID.
pub const OWNER_LABEL: &str = "__owner__";

/// Targets with common labels, from `static_configs` or from a `file_sd_configs` file.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct TargetGroup {
    /// The addresses. None stands for `localhost`.
    pub targets: Vec<String>,
    /// The labels before relabeling.
    pub labels: BTreeMap<String, String>,
}

/// A set of files, selected by a glob pattern, that share the same labels.
#[derive(Clone, Debug)]
pub struct FileTarget {
    /// Identifies the target. Stable across restarts.
    pub hash: u64,
    /// The labels, excluding internal ones that start with `__`.
    pub labels: Arc<TargetLabels>,
    /// The glob pattern.
    pub path: String,
    /// The user ID that its files must belong to, from the label `__owner__`.
    pub(crate) owner: Option<u32>,
    pattern: GlobPattern,
    exclude: Option<ExcludePattern>,
}

impl FileTarget {
    pub(super) fn new(labels: &TargetLabels) -> Result<Self, DropReason> {
        let path = labels.get("__path__").cloned().ok_or(DropReason::NoPath)?;
        let excluded = labels.get("__path_exclude__");
        let exclude = excluded.map(|pattern| ExcludePattern::new(pattern)).transpose()?;

        let owner = labels.get(OWNER_LABEL).map(|owner| owner.parse()).transpose()?;

        let mut labels = labels.clone();
        labels.retain(|name, _| !name.starts_with("__"));
        // `FxHasher` has no random seed, so the hash is stable across restarts.
        let mut hasher = FxHasher::default();
        (&labels, &path, excluded).hash(&mut hasher);
        if let Some(owner) = owner {
            hasher.write_u32(owner);
        }

        let labels = Arc::new(labels);
        let pattern = GlobPattern::new(&path)?;
        Ok(Self { hash: hasher.finish(), labels, owner, pattern, path, exclude })
    }

    /// Returns `true` if `path` matches the target and is not excluded.
    pub(crate) fn selects(&self, path: &Path) -> bool {
        self.select(path) == Selection::Selected
    }

    /// Matches `path` against the target's patterns.
    pub(crate) fn select(&self, path: &Path) -> Selection {
        if self.exclude.as_ref().is_some_and(|exclude| exclude.matches(path)) {
            Selection::Excluded
        } else if path.is_absolute() == self.path.starts_with('/') && self.pattern.matches(path) {
            Selection::Selected
        } else {
            Selection::Unmatched
        }
    }

    /// Returns all files that match the target.
    pub(crate) fn find_files(&self, dir_cache: &mut DirCache) -> Vec<PathBuf> {
        self.without_excluded(self.pattern.find_files(Path::new(&self.path).is_absolute(), dir_cache))
    }

    /// Returns the matching paths that exist, or with which the name of a file begins, as `app.log.1.gz` begins with `app.log`.
    pub(super) fn find_past_and_present_files(&self) -> BTreeSet<PathBuf> {
        let files = find_files(&format!("{}*", self.path.trim_end_matches('*')));
        let logs = files.iter().filter_map(|file| {
            let file = file.to_str()?;
            let shorter = file.rmatch_indices(['.', '-']).map(|(end, _)| &file[..end]);
            [file].into_iter().chain(shorter).map(PathBuf::from).find(|log| self.selects(log))
        });
        logs.collect()
    }

    /// Returns the matching files at or below `root`.
    pub(crate) fn find_files_under(&self, root: &Path, dir_cache: &mut DirCache) -> Vec<PathBuf> {
        if root.is_absolute() != Path::new(&self.path).is_absolute() {
            return vec![];
        }
        self.without_excluded(self.pattern.find_files_under(root, dir_cache))
    }

    fn without_excluded(&self, mut files: Vec<PathBuf>) -> Vec<PathBuf> {
        files.retain(|file| self.exclude.as_ref().is_none_or(|exclude| !exclude.matches(file)));
        files
    }
}

/// Why a discovered target is not tailed.
#[derive(Debug, thiserror::Error)]
pub(super) enum DropReason {
    #[error("dropped by relabeling")]
    Relabeling,
    #[error("ignoring target, wrong host (want {0:?})")]
    WrongHost(String),
    #[error("no path for target")]
    NoPath,
    #[error(transparent)]
    InvalidPattern(#[from] globset::Error),
    #[error("{OWNER_LABEL} is not a numeric user ID")]
    InvalidOwner(#[from] std::num::ParseIntError),
}

/// A discovered target that is not tailed, and the reason.
#[derive(Clone, Debug)]
pub struct DroppedTarget {
    /// For display.
    pub reason: String,
    /// The labels before relabeling.
    pub discovered: TargetLabels,
}

/// The position and size of a file, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct FileProgress {
    /// The offset from which reading would resume.
    pub position: u64,
    /// The size at the last check.
    pub size: u64,
    /// The time since which the oldest unacknowledged line has been pending.
    pub unacknowledged_since: Option<Timestamp>,
}

/// The current targets of a job. Service discovery updates them, the file source tails them and reports its
/// progress, and the HTTP server displays both.
#[derive(Default)]
pub struct TargetRegistry(Mutex<RegistryState>);

#[derive(Default)]
struct RegistryState {
    version: u64,
    targets: Arc<Vec<Arc<FileTarget>>>,
    /// The groups from the last sync, keyed by pointer address, so that only new groups are relabeled.
    relabel_cache: HashMap<usize, RelabeledGroup>,
    discovered: Vec<(u64, TargetLabels)>,
    dropped: Vec<DroppedTarget>,
    /// The files being tailed, keyed by target hash and path.
    files: BTreeMap<(u64, Arc<str>), FileProgress>,
    unacknowledged_since: Option<Timestamp>,
}

#[derive(Clone)]
struct RelabeledGroup {
    /// Keeps the allocation alive, so that its address is not reused while it serves as a cache key.
    _group: Arc<TargetGroup>,
    targets: Arc<Vec<RelabeledTarget>>,
}

struct RelabeledTarget {
    target: Result<Arc<FileTarget>, DropReason>,
    /// The labels before relabeling.
    labels: TargetLabels,
}

/// The targets of a job after one sync.
pub(crate) struct TargetSet {
    /// Increases with every sync.
    pub(crate) version: u64,
    pub(crate) targets: Arc<Vec<Arc<FileTarget>>>,
}

/// A file as one target tails it.
#[derive(Clone)]
pub struct TailedFile {
    /// The hash of the target.
    target: u64,
    /// The `filename` label.
    pub path: Arc<str>,
    /// The progress of the newest file at that path.
    pub progress: FileProgress,
}

/// A point-in-time copy of a [`TargetRegistry`], for the status pages.
#[derive(Clone, Default)]
pub struct RegistrySnapshot {
    /// The targets that are tailed.
    pub targets: Arc<Vec<Arc<FileTarget>>>,
    /// The hash of each target and its labels before relabeling.
    pub discovered: Vec<(u64, TargetLabels)>,
    /// The targets that are not.
    pub dropped: Vec<DroppedTarget>,
    /// Sorted by target hash.
    pub files: Vec<TailedFile>,
}

impl RegistrySnapshot {
    /// Returns the files of the target with the given hash.
    pub fn files_for_target(&self, target: u64) -> &[TailedFile] {
        let first = self.files.partition_point(|file| file.target < target);
        let len = self.files[first..].partition_point(|file| file.target == target);
        &self.files[first..first + len]
    }
}

impl TargetRegistry {
    pub(crate) fn targets(&self) -> TargetSet {
        let state = self.0.lock();
        TargetSet { version: state.version, targets: state.targets.clone() }
    }

    /// Replaces the targets with the relabeled `groups`. Deduplicates targets with equal labels and path.
    pub fn sync(&self, groups: &[Arc<TargetGroup>], relabeling: &Relabeling, host: &str, active: &IntGauge) {
        let previous_cache = std::mem::take(&mut self.0.lock().relabel_cache);
        let mut targets = vec![];
        let mut discovered = vec![];
        let mut dropped = vec![];
        let mut relabel_cache = HashMap::new();
        let mut seen_hashes = HashSet::new();

        for group in groups {
            let address = Arc::as_ptr(group).addr();
            let relabeled = previous_cache.get(&address).cloned();
            let relabeled = relabeled.unwrap_or_else(|| RelabeledGroup::new(group.clone(), relabeling, host));

            for RelabeledTarget { target, labels } in relabeled.targets.iter() {
                match target {
                    Ok(target) if seen_hashes.insert(target.hash) => {
                        discovered.push((target.hash, labels.clone()));
                        targets.push(target.clone());
                    }
                    Ok(_) => {}
                    Err(reason) => {
                        dropped
                            .push(DroppedTarget { reason: reason.to_string(), discovered: labels.clone() });
                    }
                }
            }
            relabel_cache.insert(address, relabeled);
        }

        let mut state = self.0.lock();
        active.add(targets.len() as i64 - state.targets.len() as i64);
        state.version += 1;
        state.targets = Arc::new(targets);
        state.relabel_cache = relabel_cache;
        state.discovered = discovered;
        state.dropped = dropped;
    }

    /// Records a file's progress. Increments `active` if the file is new.
    pub(crate) fn update_file(
        &self,
        target: u64,
        path: &Arc<str>,
        progress: FileProgress,
        active: &IntGauge,
    ) {
        if self.0.lock().files.insert((target, path.clone()), progress).is_none() {
            active.inc();
        }
    }

    /// Removes a file that is no longer tailed, and decrements `active`.
    pub(crate) fn remove_file(&self, target: u64, path: &Arc<str>, active: &IntGauge) {
        if self.0.lock().files.remove(&(target, path.clone())).is_some() {
            active.dec();
        }
    }

    /// Records the time since which the job's oldest unacknowledged line has been pending.
    pub(crate) fn set_unacknowledged_since(&self, time: Option<Timestamp>) {
        self.0.lock().unacknowledged_since = time;
    }

    /// Returns the time since which the job's oldest unacknowledged line has been pending.
    pub fn unacknowledged_since(&self) -> Option<Timestamp> {
        self.0.lock().unacknowledged_since
    }

    /// Returns `true` if at least one file is being tailed.
    pub fn is_ready(&self) -> bool {
        !self.0.lock().files.is_empty()
    }

    /// Copies the targets and the progress of their files.
    pub fn snapshot(&self) -> RegistrySnapshot {
        let state = self.0.lock();
        let files = state.files.iter().map(|((target, path), progress)| TailedFile {
            target: *target,
            path: path.clone(),
            progress: *progress,
        });
        RegistrySnapshot {
            targets: state.targets.clone(),
            discovered: state.discovered.clone(),
            dropped: state.dropped.clone(),
            files: files.collect(),
        }
    }

    /// Clears the registry and subtracts its targets and files from the gauges.
    pub fn close(&self, targets_active: &IntGauge, files_active: &IntGauge) {
        let mut state = self.0.lock();
        targets_active.sub(state.targets.len() as i64);
        files_active.sub(state.files.len() as i64);
        *state = RegistryState::default();
    }
}

impl RelabeledGroup {
    fn new(group: Arc<TargetGroup>, relabeling: &Relabeling, host: &str) -> Self {
        let targets = expand_group(&group)
            .into_iter()
            .map(|labels| RelabeledTarget { target: relabel(labels.clone(), relabeling, host), labels })
            .collect();
        Self { _group: group, targets: Arc::new(targets) }
    }
}

fn relabel(
    mut labels: TargetLabels,
    relabeling: &Relabeling,
    host: &str,
) -> Result<Arc<FileTarget>, DropReason> {
    // A rule such as `labelkeep` must not lift the restriction.
    let owner = labels.get(OWNER_LABEL).cloned();
    if !relabeling.apply(&mut labels) {
        return Err(DropReason::Relabeling);
    }
    labels.extend(owner.map(|owner| (OWNER_LABEL.to_owned(), owner)));

    if labels.get("__host__").is_some_and(|target_host| target_host != host) {
        return Err(DropReason::WrongHost(host.to_owned()));
    }
    FileTarget::new(&labels).map(Arc::new)
}

/// Returns the labels of each target in a group. A group without addresses has one target, `localhost`.
fn expand_group(group: &TargetGroup) -> Vec<TargetLabels> {
    let localhost = ["localhost".to_owned()];
    let addresses = if group.targets.is_empty() { &localhost[..] } else { &group.targets };

    let mut targets = vec![];
    for address in addresses {
        let mut labels = group.labels.clone();
        labels.retain(|_, value| !value.is_empty());
        labels.entry("__address__".into()).or_insert_with(|| address.clone());
        targets.push(labels);
    }
    targets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_invalid_targets_and_deduplicates() {
        let group = |pairs: &[(&str, &str)]| {
            let labels = pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
            Arc::new(TargetGroup { targets: vec!["a".into(), "b".into()], labels })
        };
        let groups = [
            group(&[("job", "mine"), ("__path__", "/x"), ("__host__", "here")]),
            group(&[("job", "theirs"), ("__path__", "/x"), ("__host__", "there")]),
            group(&[("job", "none")]),
        ];
        let registry = TargetRegistry::default();
        let active = IntGauge::new("a", "a").unwrap();
        registry.sync(&groups, &Relabeling::default(), "here", &active);
        let snapshot = registry.snapshot();
        assert_eq!((snapshot.targets.len(), snapshot.dropped.len(), active.get()), (1, 4, 1));
        assert_eq!(*snapshot.targets[0].labels, [("job".to_owned(), "mine".to_owned())].into());
    }
}
