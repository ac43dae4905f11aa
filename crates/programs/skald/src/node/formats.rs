//! Raises the [format level](crate::format_level) of the store once all members read it, and reports the members that an upgrade has left behind.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use prometheus::IntGauge;
use skald_cluster::{MemberInfo, Role};
use skald_runtime::Metric;
use skald_storage::announcements::FALLBACK_INTERVAL;
use skald_storage::table::Catalog;
use tokio::time::{Instant, sleep};

use super::cluster::Cluster;
use super::context::NodeContext;
use crate::format_level::{LEVEL, Recorded};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A member that has just started may not have found all others.
const DISCOVERY_TIME: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// What a process knows of the formats in use.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Usage {
    /// Whether this process has had the time to find all members.
    knows_members: bool,
    /// The names of the members that read less than this release.
    behind: Vec<String>,
}

struct Watcher {
    catalog: Arc<Catalog>,
    archive: Option<Arc<Catalog>>,
    cluster: Option<Arc<Cluster>>,
    /// Whether this process is to protect the existing tables, which would otherwise wait for their next compaction.
    has_tables_to_protect: bool,
    started: Instant,
    behind: IntGauge,
}

/// Starts the task that does so.
pub(super) fn watch(context: &NodeContext) -> Result<()> {
    let watcher = Watcher {
        catalog: context.catalog.clone(),
        archive: context.archive.clone(),
        cluster: context.cluster.clone(),
        has_tables_to_protect: context.was_store_behind && context.targets.has(Role::Compactor),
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
    async fn run(mut self) {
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
                // Another member may have raised the level, so the record is also compared when nothing has changed here.
                due = Instant::now() + if result.is_ok() { FALLBACK_INTERVAL } else { RETRY_INTERVAL };
                previous = Some(usage);
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn observe(&self) -> Usage {
        let members = self.cluster.as_ref().map_or_default(|cluster| cluster.live_members());
        let knows_members = self.cluster.is_none() || self.started.elapsed() >= DISCOVERY_TIME;
        Usage { knows_members, behind: members_behind(&members) }
    }

    fn report(&self, Usage { behind, .. }: &Usage) {
        self.behind.set(behind.len() as i64);
        if !behind.is_empty() {
            let members = behind.join(",");
            tracing::warn!(members, "members run an older release; upgrade them too");
        }
    }

    async fn record(&mut self, usage: &Usage) -> object_store::Result<()> {
        let store = self.catalog.store();
        let recorded = Recorded::load(store).await?;
        let may_raise = usage.knows_members && usage.behind.is_empty();
        if may_raise || !recorded.is_behind() {
            recorded.raise(store).await?;
            for catalog in self.archive.iter().chain([&self.catalog]) {
                catalog.set_protecting(true);
            }
            if std::mem::take(&mut self.has_tables_to_protect) {
                for catalog in self.archive.iter().chain([&self.catalog]) {
                    protect_all(catalog).await;
                }
            }
        }
        Ok(())
    }
}

/// The compactor reports a table that fails here, and tries again.
async fn protect_all(catalog: &Catalog) {
    for tenant in catalog.tenants().await.unwrap_or_default() {
        if let Err(error) = catalog.protect(&tenant).await {
            tracing::debug!(%tenant, %error, "failed to protect the table");
        }
    }
}

fn members_behind(members: &[MemberInfo]) -> Vec<String> {
    let behind = members.iter().filter(|member| member.state.is_running() && member.read_level < LEVEL);
    behind.map(|member| member.name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, role: Role, read_level: u32) -> MemberInfo {
        MemberInfo { read_level, ..MemberInfo::new(name, 1, ([127, 0, 0, 1], 7946).into(), &[role]) }
    }

    #[test]
    fn names_the_members_of_an_older_release() {
        let members = [
            member("new", Role::Distributor, 9),
            member("a", Role::Querier, 1),
            member("b", Role::Distributor, 1),
        ];
        assert_eq!(members_behind(&members), ["a", "b"]);
    }
}
