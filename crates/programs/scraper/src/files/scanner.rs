//! Scans for files that match the targets' glob patterns.
//!
//! Scans are incremental: they visit only new targets and the paths reported by file events, so their cost
//! does not depend on the total number of files. Full scans catch missed events, and are rarer the more they
//! cost.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustc_hash::FxHashSet;

use super::blind_spots::BlindSpots;
use super::dir_cache::DirCache;
use super::events::{FileWatcher, WatchStatus};
use super::identity::FileId;
use super::targets::FileTarget;
use super::tracker::Match;

/// Full scans visit about this many files, directories and targets per `sync_period`, on average.
const PATHS_PER_PERIOD: usize = 500;

/// Maximum number of `sync_period`s between full scans.
const MAX_FULL_SCAN_PERIODS: usize = 60;

type Targets = Arc<Vec<Arc<FileTarget>>>;

/// Finds the files of a job's targets.
#[derive(Default)]
pub(super) struct Scanner {
    targets: Targets,
    target_hashes: FxHashSet<u64>,
    /// Targets that were added or removed since the last scan. The latter are scanned a last time.
    changed_targets: Vec<Arc<FileTarget>>,
    /// Paths at or below which files may have appeared since the last scan.
    dirty_paths: BTreeSet<PathBuf>,
    /// Whether the next scan should run early instead of waiting for the scan interval.
    pub(super) needs_scan: bool,
    /// Number of periods until the next full scan.
    periods_left: usize,
    /// Watched directories whose parent is not. A watch follows the inode, so no event tells when such a
    /// directory or one of its ancestors is replaced.
    roots: BTreeMap<PathBuf, Option<FileId>>,
    dir_cache: DirCache,
    blind_spots: BlindSpots,
}

impl Scanner {
    /// Replaces the targets with the latest discovery result. Returns the new ones.
    pub(super) fn set_targets(&mut self, targets: Targets) -> Vec<Arc<FileTarget>> {
        let target_hashes = targets.iter().map(|target| target.hash).collect();
        let previous = std::mem::replace(&mut self.target_hashes, target_hashes);

        let added: Vec<_> =
            targets.iter().filter(|target| !previous.contains(&target.hash)).cloned().collect();
        let removed = self.targets.iter().filter(|target| !self.target_hashes.contains(&target.hash));
        self.changed_targets.extend(added.iter().chain(removed).cloned());

        self.blind_spots.update_targets(&added, &self.target_hashes);
        self.needs_scan |= !self.changed_targets.is_empty();
        self.targets = targets;
        added
    }

    /// Returns `true` if a target with this hash exists.
    pub(super) fn has_target(&self, target: u64) -> bool {
        self.target_hashes.contains(&target)
    }

    /// Returns `true` if the match is of a removed target, and a current target selects its path.
    pub(super) fn is_superseded(&self, found: &Match) -> bool {
        !self.has_target(found.target.hash) && self.targets.iter().any(|target| target.selects(&found.path))
    }

    /// Schedules `path` for the next scan.
    pub(super) fn mark_dirty(&mut self, path: PathBuf) {
        self.dirty_paths.insert(path);
        self.needs_scan = true;
    }

    /// Makes the next scan a full scan.
    pub(super) fn request_full_scan(&mut self) {
        self.periods_left = 0;
        self.needs_scan = true;
    }

    /// Returns `true` if the next scan will visit all directories.
    pub(super) fn is_full_scan_due(&self) -> bool {
        self.periods_left == 0
    }

    /// Notes that a `sync_period` has passed, and schedules replaced directories for the next scan.
    pub(super) fn start_period(&mut self) {
        for target in self.blind_spots.start_period() {
            let hint =
                if Path::new(&target.path).is_dir() { "; it is a directory, so add /* to it" } else { "" };
            tracing::warn!(path = target.path, "no file matches the path of a target yet{hint}");
        }

        self.periods_left = self.periods_left.saturating_sub(1);
        let replaced = self.roots.extract_if(.., |path, id| dir_id(path) != *id);
        self.dirty_paths.extend(replaced.map(|(path, _)| path));
        self.needs_scan = true;
    }

    /// Returns the files that may have appeared since the last scan, and watches the visited directories.
    pub(super) fn scan(&mut self, watcher: &mut FileWatcher) -> Vec<Match> {
        self.needs_scan = false;
        self.dir_cache.start_round();
        let found = self.find_matches();

        self.blind_spots.record_matches(&found);
        for (path, error) in self.blind_spots.record_unreadable(self.dir_cache.unreadable()) {
            tracing::warn!(path = %path.display(), %error, "failed to look for log files, so any that are there are not collected");
        }

        if self.is_full_scan_due() {
            self.blind_spots.retain_unreadable(self.dir_cache.unreadable());
            let paths = found.len() + self.dir_cache.visited_dirs().count() + self.targets.len();
            self.periods_left = paths.div_ceil(PATHS_PER_PERIOD).clamp(1, MAX_FULL_SCAN_PERIODS);
            self.roots.clear();
        }

        self.watch_visited_dirs(watcher);
        self.dirty_paths.extend(self.dir_cache.dangling_links().iter().cloned());
        found
    }

    fn find_matches(&mut self) -> Vec<Match> {
        let dirty_paths = std::mem::take(&mut self.dirty_paths);
        let changed_targets = std::mem::take(&mut self.changed_targets);

        let mut found = vec![];
        for target in &changed_targets {
            let paths = target.find_files(&mut self.dir_cache);
            found.extend(paths.into_iter().map(|path| Match {
                path,
                target: target.clone(),
                is_initial: true,
            }));
        }

        let changed: FxHashSet<u64> = changed_targets.iter().map(|target| target.hash).collect();
        for target in self.targets.iter().filter(|target| !changed.contains(&target.hash)) {
            let paths = if self.is_full_scan_due() {
                target.find_files(&mut self.dir_cache)
            } else {
                outermost_paths(&dirty_paths)
                    .flat_map(|path| target.find_files_under(path, &mut self.dir_cache))
                    .collect()
            };
            found.extend(paths.into_iter().map(|path| Match {
                path,
                target: target.clone(),
                is_initial: false,
            }));
        }
        found
    }

    /// Watches the directories of this scan, and schedules those whose changes an event may not report.
    fn watch_visited_dirs(&mut self, watcher: &mut FileWatcher) {
        let dirs: FxHashSet<&Path> = self.dir_cache.visited_dirs().collect();
        for &dir in &dirs {
            let status = watcher.watch_dir(dir);
            if status != WatchStatus::Unsupported && is_root(dir, &dirs) {
                self.roots.insert(dir.to_owned(), dir_id(dir));
            }

            match status {
                WatchStatus::Existing => continue,
                WatchStatus::Added if self.dir_cache.is_unchanged(dir) => continue,
                // A file may have been created between listing the directory and adding the watch.
                WatchStatus::Added => self.needs_scan = true,
                // No events arrive for this directory, so every scan has to list it again.
                WatchStatus::Unsupported => {}
            }
            self.dirty_paths.insert(dir.to_owned());
        }
    }
}

/// Returns `true` if no watch on `watched_dirs` reports that `dir` was replaced.
fn is_root(dir: &Path, watched_dirs: &FxHashSet<&Path>) -> bool {
    dir.parent().is_none_or(|parent| !watched_dirs.contains(parent)) || dir.is_symlink()
}

fn dir_id(path: &Path) -> Option<FileId> {
    fs::metadata(path).ok().map(|metadata| FileId::from_metadata(&metadata))
}

/// Returns the paths that have no ancestor in the set.
fn outermost_paths(dirty_paths: &BTreeSet<PathBuf>) -> impl Iterator<Item = &Path> {
    let mut root: Option<&Path> = None;
    dirty_paths.iter().map(PathBuf::as_path).filter(move |path| {
        let is_root = root.is_none_or(|root| !path.starts_with(root));
        if is_root {
            root = Some(path);
        }
        is_root
    })
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::os::unix::fs::symlink;

    use prometheus::IntGauge;

    use super::*;
    use crate::files::TargetGroup;
    use crate::files::TargetRegistry;
    use skald_relabel::Relabeling;

    /// A scanner for one pattern in a temporary directory.
    struct Fixture {
        dir: tempfile::TempDir,
        scanner: Scanner,
        watcher: FileWatcher,
    }

    impl Fixture {
        fn new(pattern: &str) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let path = ("__path__".to_owned(), dir.path().join(pattern).display().to_string());
            let group = TargetGroup { targets: vec![], labels: [path].into() };
            let registry = TargetRegistry::default();
            let active = IntGauge::new("a", "a").unwrap();
            registry.sync(&[Arc::new(group)], &Relabeling::default(), "", &active);
            let mut scanner = Scanner::default();
            scanner.set_targets(registry.targets().targets);
            Self { dir, scanner, watcher: FileWatcher::new() }
        }

        fn write(&self, name: &str) {
            let path = self.dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }

        /// Scans until no further scan is needed. Returns the files found and the directories listed.
        fn scan(&mut self) -> (BTreeSet<String>, BTreeSet<String>) {
            let mut files = BTreeSet::new();
            let mut dirs = BTreeSet::new();
            let name = |path: &Path| path.strip_prefix(self.dir.path()).unwrap().display().to_string();
            loop {
                self.watcher.take_events().paths.into_iter().for_each(|path| self.scanner.mark_dirty(path));
                files.extend(self.scanner.scan(&mut self.watcher).iter().map(|found| name(&found.path)));
                dirs.extend(self.scanner.dir_cache.visited_dirs().map(name));
                if !self.scanner.needs_scan {
                    return (files, dirs);
                }
            }
        }
    }

    fn names<const N: usize>(names: [&str; N]) -> BTreeSet<String> {
        names.map(ToOwned::to_owned).into()
    }

    #[test]
    fn incremental_scan_lists_only_new_dirs() {
        let mut fixture = Fixture::new("*/*.log");
        for name in ["a/0.log", "b/0.log"].iter() {
            fixture.write(name);
        }
        assert_eq!(fixture.scan(), (names(["a/0.log", "b/0.log"]), names(["", "a", "b"])));
        fixture.write("c/0.log");
        assert_eq!(fixture.scan(), (names(["c/0.log"]), names(["c"])));
        fixture.write("a/1.log");
        assert_eq!(fixture.scan(), (names(["a/1.log"]), names([])));
        assert_eq!(fixture.scan(), (names([]), names([])));
    }

    #[test]
    fn notices_replaced_ancestor_without_full_scan() {
        let mut fixture = Fixture::new("a/b/*.log");
        fixture.write("a/b/0.log");
        fixture.scan();
        fixture.scanner.periods_left = MAX_FULL_SCAN_PERIODS;
        fs::rename(fixture.dir.path().join("a"), fixture.dir.path().join("old")).unwrap();
        fixture.scanner.start_period();
        assert_eq!(fixture.scan().0, names([]));
        fixture.write("a/b/1.log");
        assert_eq!(fixture.scan().0, names(["a/b/1.log"]));
    }

    #[test]
    fn finds_dirs_and_symlink_targets_created_later() {
        let mut fixture = Fixture::new("a/b/*.log");
        assert_eq!(fixture.scan().0, names([]));
        fixture.write("a/b/0.log");
        assert_eq!(fixture.scan().0, names(["a/b/0.log"]));
        fs::remove_dir_all(fixture.dir.path().join("a")).unwrap();
        assert_eq!(fixture.scan().0, names([]));
        fixture.write("a/b/1.log");
        assert_eq!(fixture.scan().0, names(["a/b/1.log"]));
        symlink("../../elsewhere", fixture.dir.path().join("a/b/2.log")).unwrap();
        assert_eq!(fixture.scan().0, names([]));
        fixture.write("elsewhere");
        assert_eq!(fixture.scan().0, names(["a/b/2.log"]));
    }
}
