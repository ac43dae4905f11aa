//! Scans for files that match the targets' glob patterns.
//!
//! Scans are incremental: they visit only new targets and the paths reported by file events, so their cost
//! does not depend on the total number of files. A periodic full scan catches missed events.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustc_hash::FxHashSet;
use skald_model::Timestamp;

use super::dir_cache::DirCache;
use super::events::{FileWatcher, WatchStatus};
use crate::targets::FileTarget;

/// Interval between full scans, in nanoseconds.
const FULL_SCAN_INTERVAL: i64 = 600_000_000_000;

type Targets = Arc<Vec<Arc<FileTarget>>>;

/// Finds the files of a job's targets.
#[derive(Default)]
pub(super) struct Scanner {
    targets: Targets,
    target_hashes: FxHashSet<u64>,
    /// Targets added since the last scan.
    new_targets: Vec<Arc<FileTarget>>,
    /// Paths at or below which files may have appeared since the last scan.
    dirty_paths: BTreeSet<PathBuf>,
    /// Whether the next scan should run early instead of waiting for the scan interval.
    pub(super) needs_scan: bool,
    next_full_scan: Timestamp,
    dir_cache: DirCache,
}

/// A file and the target whose pattern it matches.
pub(super) type FileMatch = (PathBuf, Arc<FileTarget>);

impl Scanner {
    /// Replaces the targets with the latest discovery result. Returns `true` if any target was removed.
    pub(super) fn set_targets(&mut self, targets: Targets) -> bool {
        let target_hashes = targets.iter().map(|target| target.hash).collect();
        let previous = std::mem::replace(&mut self.target_hashes, target_hashes);
        let is_new = |target: &&Arc<FileTarget>| !previous.contains(&target.hash);
        self.new_targets.extend(targets.iter().filter(is_new).cloned());
        self.needs_scan |= !self.new_targets.is_empty();
        self.targets = targets;
        !previous.is_subset(&self.target_hashes)
    }

    /// Returns `true` if a target with this hash exists.
    pub(super) fn has_target(&self, target: u64) -> bool {
        self.target_hashes.contains(&target)
    }

    /// Schedules `path` for the next scan.
    pub(super) fn mark_dirty(&mut self, path: PathBuf) {
        self.dirty_paths.insert(path);
        self.needs_scan = true;
    }

    /// Makes the next scan a full scan.
    pub(super) fn request_full_scan(&mut self) {
        (self.next_full_scan, self.needs_scan) = (0, true);
    }

    /// Returns `true` if the next scan will visit all directories.
    pub(super) fn is_full_scan_due(&self, now: Timestamp) -> bool {
        now >= self.next_full_scan
    }

    /// Returns the files that may have appeared since the last scan, and watches the visited directories.
    pub(super) fn scan(&mut self, watcher: &mut FileWatcher, now: Timestamp) -> Vec<FileMatch> {
        let dirty_paths = std::mem::take(&mut self.dirty_paths);
        let new_targets = std::mem::take(&mut self.new_targets);
        self.needs_scan = false;
        self.dir_cache.start_round();
        let mut found = vec![];
        let is_full_scan = self.is_full_scan_due(now);
        let targets = if is_full_scan { &**self.targets } else { &new_targets };
        for target in targets {
            found.extend(
                target.find_files(&mut self.dir_cache).into_iter().map(|path| (path, target.clone())),
            );
        }
        if is_full_scan {
            self.next_full_scan = now + FULL_SCAN_INTERVAL;
        } else {
            for dirty_path in outermost_paths(&dirty_paths) {
                for target in self.targets.iter() {
                    let files = target.find_files_under(dirty_path, &mut self.dir_cache);
                    found.extend(files.into_iter().map(|path| (path, target.clone())));
                }
            }
        }
        for dir in self.dir_cache.visited_dirs() {
            match watcher.watch_dir(dir) {
                WatchStatus::Existing => continue,
                WatchStatus::Added if self.dir_cache.is_unchanged(dir) => continue,
                // A file may have been created between listing the directory and adding the watch.
                WatchStatus::Added => self.needs_scan = true,
                // No events arrive for this directory, so every scan has to list it again.
                WatchStatus::Unsupported => {}
            }
            self.dirty_paths.insert(dir.to_owned());
        }
        self.dirty_paths.extend(self.dir_cache.dangling_links().iter().cloned());
        found
    }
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
    use std::fs;
    use std::os::unix::fs::symlink;

    use prometheus::IntGauge;

    use super::*;
    use crate::config::TargetGroup;
    use crate::relabel::Relabeling;
    use crate::targets::TargetRegistry;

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
            let (registry, active) = (TargetRegistry::default(), IntGauge::new("a", "a").unwrap());
            registry.sync(&[Arc::new(group)], &Relabeling::default(), "", &active);
            let mut scanner = Scanner::default();
            scanner.set_targets(registry.targets().1);
            Self { dir, scanner, watcher: FileWatcher::new() }
        }

        fn write(&self, name: &str) {
            let path = self.dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }

        /// Scans until no further scan is needed. Returns the files found and the directories listed.
        fn scan(&mut self) -> (BTreeSet<String>, BTreeSet<String>) {
            let (mut files, mut dirs) = (BTreeSet::new(), BTreeSet::new());
            let name = |path: &Path| path.strip_prefix(self.dir.path()).unwrap().display().to_string();
            loop {
                self.watcher.take_events().paths.into_iter().for_each(|path| self.scanner.mark_dirty(path));
                files.extend(self.scanner.scan(&mut self.watcher, 0).iter().map(|(path, _)| name(path)));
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
        ["a/0.log", "b/0.log"].iter().for_each(|name| fixture.write(name));
        assert_eq!(fixture.scan(), (names(["a/0.log", "b/0.log"]), names(["", "a", "b"])));
        fixture.write("c/0.log");
        assert_eq!(fixture.scan(), (names(["c/0.log"]), names(["c"])));
        fixture.write("a/1.log");
        assert_eq!(fixture.scan(), (names(["a/1.log"]), names([])));
        assert_eq!(fixture.scan(), (names([]), names([])));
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
