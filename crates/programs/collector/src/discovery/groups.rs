//! Hands the target groups of a job's discoverers to its publisher.

use std::sync::Arc;

use parking_lot::Mutex;
use skald_scraper::TargetGroup;
use tokio::sync::Notify;

/// The latest target groups of a job: one list for the static groups and one per discoverer.
#[derive(Default)]
pub(super) struct SharedGroups {
    pub(super) groups: Mutex<Vec<Vec<Arc<TargetGroup>>>>,
    pub(super) changed: Notify,
}

impl SharedGroups {
    /// Adds an empty list for a discoverer.
    pub(super) fn new_sink(self: &Arc<Self>) -> GroupSink {
        let mut groups = self.groups.lock();
        groups.push(vec![]);
        GroupSink { shared: self.clone(), index: groups.len() - 1 }
    }
}

/// A discoverer's handle for updating its list in [`SharedGroups`].
pub(crate) struct GroupSink {
    shared: Arc<SharedGroups>,
    index: usize,
}

impl GroupSink {
    /// Replaces the discoverer's target groups and notifies the publisher.
    pub(super) fn update(&self, groups: Vec<Arc<TargetGroup>>) {
        self.shared.groups.lock()[self.index] = groups;
        self.shared.changed.notify_one();
    }
}
