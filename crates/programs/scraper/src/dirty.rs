//! Tracks which file records have changed, so that a save visits only those.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

/// A queue of the keys of changed records. Clones share the queue.
#[derive(Clone, Debug, Default)]
pub(crate) struct DirtyKeys(Arc<Mutex<Vec<u64>>>);

/// The dirty flag of one record. Setting it adds the record's key to [`DirtyKeys`].
#[derive(Debug)]
pub(crate) struct DirtyFlag {
    key: u64,
    /// Whether the key has been queued since the flag was last cleared.
    is_dirty: AtomicBool,
    queue: DirtyKeys,
}

impl DirtyKeys {
    pub(crate) fn new_flag(&self, key: u64) -> DirtyFlag {
        DirtyFlag { key, is_dirty: AtomicBool::new(false), queue: self.clone() }
    }

    pub(crate) fn push(&self, key: u64) {
        self.0.lock().push(key);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Returns the keys queued since the last call. The result may contain duplicates.
    pub(crate) fn take(&self) -> Vec<u64> {
        std::mem::take(&mut self.0.lock())
    }
}

impl DirtyFlag {
    /// Marks the record as dirty. Call this after every change.
    pub(crate) fn set(&self) {
        if !self.is_dirty.swap(true, Ordering::AcqRel) {
            self.queue.push(self.key);
        }
    }

    /// Clears the flag. Call this before reading the record, so that a concurrent change queues the key again.
    pub(crate) fn clear(&self) {
        self.is_dirty.swap(false, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_key_once_until_flag_is_cleared() {
        let keys = DirtyKeys::default();
        let a = keys.new_flag(1);
        let b = keys.new_flag(2);
        assert!(keys.take().is_empty());
        [&a, &b, &a].into_iter().for_each(DirtyFlag::set);
        assert_eq!(keys.take(), [1, 2]);
        a.clear();
        // The flag of `b` is still set, so only `a` is queued again.
        [&a, &b].into_iter().for_each(DirtyFlag::set);
        assert_eq!(keys.take(), [1]);
    }
}
