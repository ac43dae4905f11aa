//! Keeps the [format levels](crate::format_level) in the store true, and reports the members that an upgrade has left behind.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use object_store::ObjectStore;
use prometheus::IntGauge;
use skald_cluster::MemberInfo;
use skald_runtime::Metric;
use skald_storage::announcements::FALLBACK_INTERVAL;
use tokio::time::{Instant, sleep};

use super::cluster::Cluster;
use super::context::NodeContext;
use crate::format_level::{Levels, RELEASE, Recorded};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A member that has just started may not have found all others.
const DISCOVERY_TIME: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// What a process knows of the formats in use.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Usage {
    /// The highest level that all members read. `None` until this process knows them.
    read_level: Option<u32>,
    /// The names of the members that read less than this release.
    behind: Vec<String>,
}

struct Watcher {
    store: Arc<dyn ObjectStore>,
    cluster: Option<Arc<Cluster>>,
    started: Instant,
    behind: IntGauge,
}

/// Starts the task that does so.
pub(super) fn watch(context: &NodeContext) -> Result<()> {
    let watcher = Watcher {
        store: context.catalog.store().clone(),
        cluster: context.cluster.clone(),
        started: Instant::now(),
        behind: Metric::new(
            "skald_cluster_members_behind",
            "Members whose release reads older formats than this one.",
        )
        .register(&context.registry)?,
    };
    context.tasks.spawn_cancellable("format-levels", watcher.run());
    Ok(())
}

impl Watcher {
    async fn run(self) {
        let mut previous = None;
        let mut due = Instant::now();
        loop {
            let usage = self.observe();
            if previous.as_ref() != Some(&usage) || Instant::now() >= due {
                self.report(&usage);
                // This fails on a full disk, where queries must still be served.
                let result = self.record(&usage).await;
                if let Err(error) = &result {
                    tracing::warn!(%error, "failed to record the format level in the store, will retry");
                }
                // Another member may have seen something else, so the record is also compared when nothing has changed here.
                due = Instant::now() + if result.is_ok() { FALLBACK_INTERVAL } else { RETRY_INTERVAL };
                previous = Some(usage);
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn observe(&self) -> Usage {
        let members = self.cluster.as_ref().map_or_default(|cluster| cluster.live_members());
        let usage = Usage::new(&members);

        let knows_members = self.cluster.is_none() || self.started.elapsed() >= DISCOVERY_TIME;
        if knows_members { usage } else { Usage { read_level: None, ..usage } }
    }

    fn report(&self, Usage { behind, .. }: &Usage) {
        self.behind.set(behind.len() as i64);
        if !behind.is_empty() {
            let members = behind.join(",");
            tracing::warn!(members, "members run an older release; finish this upgrade before the next one");
        }
    }

    async fn record(&self, usage: &Usage) -> object_store::Result<()> {
        let recorded = Recorded::load(&self.store).await?;
        let levels =
            usage.read_level.map_or(recorded.at_most_known(RELEASE), |reads| Levels { reads, ..RELEASE });
        recorded.update(&self.store, levels).await
    }
}

impl Usage {
    fn new(members: &[MemberInfo]) -> Self {
        let running = || members.iter().filter(|member| member.state.is_running());
        let behind = running().filter(|member| member.read_level < RELEASE.reads);
        Self {
            read_level: running().map(|member| member.read_level).chain([RELEASE.reads]).min(),
            behind: behind.map(|member| member.name.clone()).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use skald_cluster::Role;

    use super::*;

    fn member(name: &str, role: Role, read_level: u32) -> MemberInfo {
        MemberInfo { read_level, ..MemberInfo::new(name, 1, ([127, 0, 0, 1], 7946).into(), &[role]) }
    }

    #[test]
    fn oldest_member_decides_the_level_and_is_named() {
        let members = [
            member("new", Role::Distributor, 9),
            member("a", Role::Querier, 1),
            member("b", Role::Distributor, 1),
        ];
        let usage = Usage::new(&members);
        assert_eq!(usage.read_level, Some(1));
        assert_eq!(usage.behind, ["a", "b"]);
    }
}
