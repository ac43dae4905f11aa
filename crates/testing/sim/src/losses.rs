//! Losses that replication does not cover: how the simulated ingesters record them, and what their warnings excuse.

use skald_cluster::AbsentIngester;
use skald_model::{TimeRange, rfc3339};
use skald_storage::registry::{Registration, Registry};

use crate::cluster::Cluster;
use crate::history::ExpectedIds;
use crate::invariants::Violation;
use crate::trace::trace_event;

impl Cluster {
    /// Returns the lost periods in the registry.
    pub fn lost_periods(&self) -> Vec<TimeRange> {
        self.0.lost_periods.lock().clone()
    }

    /// Lets each running ingester record the WALs that are unrecoverable according to its own view, however outdated that is.
    /// It is a violation if one still exists, or if there are too few to hold the only copies of an entry.
    pub(crate) async fn record_unrecoverable_wals(&self) {
        for observer in self.running() {
            let Some(view) = self.update_member(&observer, |member| member.topology.view()) else { continue };
            let wals = view.unrecoverable_wals();
            for AbsentIngester { name, .. } in wals {
                let Some(is_disk_lost) = self.update_member(name, |member| member.is_disk_lost) else {
                    continue;
                };
                if is_disk_lost && wals.len() >= view.write_quorum().size {
                    self.deregister_as_lost(name).await;
                } else {
                    self.check(Err(Violation::FalseLoss(name.clone())));
                }
            }
        }
    }

    async fn deregister_as_lost(&self, name: &str) {
        trace_event!(self.0.trace, "{name} is recorded as lost");
        let registry = Registry::new(self.0.store.clone());
        registry.record_loss(&Registration::default(), self.now()).await.expect("this store has no faults");
        let listing = registry.list_all().await.expect("this store has no faults");
        *self.0.lost_periods.lock() = listing.lost_periods;
        self.deregister(name);
    }

    /// Allows a result to lack the entries that one of its `warnings` names, if they predate a loss.
    pub(crate) fn excuse_warned(&self, expected: &mut ExpectedIds, warnings: &[String]) {
        let warned: Vec<_> = warnings.iter().filter_map(|warning| named_period(warning)).collect();
        let lost = self.lost_periods();
        let history = self.0.history.lock();
        expected.visible.retain(|id| {
            let time = history.entries()[*id as usize].entry.timestamp;
            let is_within = |periods: &[TimeRange]| periods.iter().any(|period| period.contains(time));
            !(is_within(&warned) && is_within(&lost))
        });
    }
}

fn named_period(warning: &str) -> Option<TimeRange> {
    let times: Vec<_> = warning.split(' ').filter_map(|word| rfc3339::parse(word.as_bytes())).collect();
    match times[..] {
        [end] => Some(TimeRange::new(0, end)),
        [start, end] => Some(TimeRange::new(start, end)),
        _ => None,
    }
}
