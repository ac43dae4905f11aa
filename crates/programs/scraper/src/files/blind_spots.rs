//! Decides when to warn of the places from which a job collects nothing: unreadable paths, and targets without a file.
//!
//! Each is reported once. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

use rustc_hash::FxHashSet;

use super::targets::FileTarget;
use super::tracker::Match;

/// The `sync_period`s in which a target should find a file.
const GRACE_PERIODS: u32 = 2;
/// The same for a target that a working job discovers, such as a pod that still pulls its image.
const DISCOVERED_GRACE_PERIODS: u32 = 90;
/// Further warnings wait for the next scan.
const MAX_WARNINGS: usize = 20;

#[derive(Default)]
pub(super) struct BlindSpots {
    /// The targets that have neither matched nor been reported, by hash.
    unmatched: BTreeMap<u64, Unmatched>,
    has_matched: bool,
    reported: BTreeSet<PathBuf>,
}

struct Unmatched {
    target: Arc<FileTarget>,
    periods_left: u32,
}

impl BlindSpots {
    pub(super) fn update_targets(&mut self, added: &[Arc<FileTarget>], current: &FxHashSet<u64>) {
        self.unmatched.retain(|hash, _| current.contains(hash));
        let periods_left = if self.has_matched { DISCOVERED_GRACE_PERIODS } else { GRACE_PERIODS };
        let added =
            added.iter().map(|target| (target.hash, Unmatched { target: target.clone(), periods_left }));
        self.unmatched.extend(added);
    }

    pub(super) fn record_matches(&mut self, matches: &[Match]) {
        self.has_matched |= !matches.is_empty();
        for found in matches {
            self.unmatched.remove(&found.target.hash);
        }
    }

    /// Returns the targets to report.
    pub(super) fn start_period(&mut self) -> Vec<Arc<FileTarget>> {
        for unmatched in self.unmatched.values_mut() {
            unmatched.periods_left = unmatched.periods_left.saturating_sub(1);
        }
        let due = self.unmatched.extract_if(.., |_, unmatched| unmatched.periods_left == 0);
        due.take(MAX_WARNINGS).map(|(_, unmatched)| unmatched.target).collect()
    }

    /// Returns those of a scan's `unreadable` paths to report.
    pub(super) fn record_unreadable<'u>(
        &mut self,
        unreadable: &'u [(PathBuf, ErrorKind)],
    ) -> Vec<&'u (PathBuf, ErrorKind)> {
        unreadable.iter().filter(|(path, _)| self.reported.insert(path.clone())).take(MAX_WARNINGS).collect()
    }

    /// Forgets the paths that a full scan no longer finds `unreadable`.
    pub(super) fn retain_unreadable(&mut self, unreadable: &[(PathBuf, ErrorKind)]) {
        self.reported = unreadable.iter().filter_map(|(path, _)| self.reported.take(path)).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::dir_cache::DirCache;

    #[test]
    fn reports_an_unreadable_directory_and_an_unmatched_target_once() {
        let dir = tempfile::tempdir().unwrap();
        // Unlike a lack of permissions, a cycle also stops root.
        let closed = dir.path().join("closed");
        std::os::unix::fs::symlink(&closed, &closed).unwrap();
        let pattern = format!("{}/{{closed,missing}}/*.log", dir.path().display());
        let target = Arc::new(FileTarget::new(&[("__path__".to_owned(), pattern)].into()).unwrap());

        let mut cache = DirCache::default();
        target.find_files(&mut cache);
        let mut spots = BlindSpots::default();
        assert!(matches!(spots.record_unreadable(cache.unreadable())[..], [(path, _)] if *path == closed));
        spots.retain_unreadable(cache.unreadable());
        assert!(spots.record_unreadable(cache.unreadable()).is_empty());

        spots.update_targets(&[target], &FxHashSet::default());
        assert_eq!([(); 3].map(|()| spots.start_period().len()), [0, 1, 0]);
    }
}
