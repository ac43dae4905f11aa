//! Tracks which log files have a changed read position. The collector saves these positions to disk
//! periodically, and each save visits only the paths that are marked dirty here.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

/// A queue of changed paths. Clones share the queue.
#[derive(Clone, Debug, Default)]
pub(crate) struct DirtyPaths(Arc<Mutex<Vec<Arc<str>>>>);

/// The dirty flag of one path. Setting it adds the path to [`DirtyPaths`].
#[derive(Debug)]
pub(crate) struct DirtyFlag {
    path: Arc<str>,
    /// Whether the path has been queued since the flag was last cleared.
    is_dirty: AtomicBool,
    dirty_paths: DirtyPaths,
}

impl DirtyPaths {
    pub(crate) fn new_flag(&self, path: Arc<str>) -> DirtyFlag {
        DirtyFlag { path, is_dirty: AtomicBool::new(false), dirty_paths: self.clone() }
    }

    /// Returns the paths queued since the last call. The result may contain duplicates.
    pub(crate) fn take(&self) -> Vec<Arc<str>> {
        std::mem::take(&mut self.0.lock())
    }
}

impl DirtyFlag {
    /// Marks the path as dirty. Call this after every change.
    pub(crate) fn set(&self) {
        if !self.is_dirty.swap(true, Ordering::AcqRel) {
            self.dirty_paths.0.lock().push(self.path.clone());
        }
    }

    /// Clears the flag and returns whether it was set. Call this before reading the path's state, so that a
    /// concurrent change queues the path again.
    pub(crate) fn clear(&self) -> bool {
        self.is_dirty.swap(false, Ordering::AcqRel)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_path_once_until_flag_is_cleared() {
        let dirty_paths = DirtyPaths::default();
        let (a, b) = (dirty_paths.new_flag("a".into()), dirty_paths.new_flag("b".into()));
        assert!(dirty_paths.take().is_empty());
        [&a, &b, &a].into_iter().for_each(DirtyFlag::set);
        assert_eq!(dirty_paths.take(), ["a".into(), "b".into()]);
        assert!(a.clear() && !a.clear());
        // The flag of `b` is still set, so only `a` is queued again.
        [&a, &b].into_iter().for_each(DirtyFlag::set);
        assert_eq!(dirty_paths.take(), ["a".into()]);
    }
}
