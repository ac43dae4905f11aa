//! Keeps the [format levels](crate::format_level) in the store true, and reports the members that an upgrade has left behind.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use object_store::ObjectStore;
use prometheus::IntGauge;
use skald_cluster::{MemberInfo, Role};
use skald_runtime::MetricFactory;
use skald_server_config::{Overrides, Storage};
use skald_storage::announcements::{Announcements, FALLBACK_INTERVAL};
use tokio::time::{Instant, sleep};

use super::cluster::Cluster;
use super::context::NodeContext;
use crate::format_level::{INGESTION_RULES, Levels, RELEASE, Recorded};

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
    /// Those of them that ignore ingestion rules, if there are any.
    unmasking: Vec<String>,
    /// Whether ingestion rules are configured. `None` unless this process is a distributor.
    has_ingestion_rules: Option<bool>,
}

struct Watcher {
    store: Arc<dyn ObjectStore>,
    cluster: Option<Arc<Cluster>>,
    /// Set if this process is a distributor.
    limits: Option<Arc<Overrides>>,
    announcements: Arc<Announcements>,
    are_requests_free: bool,
    started: Instant,
    behind: IntGauge,
    unmasking: IntGauge,
}

/// Starts the task that does so.
pub(super) fn watch(context: &NodeContext, limits: Arc<Overrides>, storage: &Storage) -> Result<()> {
    let metrics = MetricFactory(&context.registry);
    let watcher = Watcher {
        store: context.catalog.store().clone(),
        cluster: context.cluster.clone(),
        limits: context.targets.has(Role::Distributor).then_some(limits),
        announcements: context.announcements.clone(),
        are_requests_free: storage.directory().is_some(),
        started: Instant::now(),
        behind: metrics.gauge(
            "skald_cluster_members_behind",
            "Members whose release reads older formats than this one.",
        )?,
        unmasking: metrics.gauge(
            "skald_cluster_unmasking_distributors",
            "Distributors whose release ignores the configured ingestion rules.",
        )?,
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
                // Version 0.2 announces nothing, and expects frequent heartbeats.
                self.announcements.set_eager(self.are_requests_free || !usage.behind.is_empty());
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
        let has_ingestion_rules = self.limits.as_ref().map(|limits| limits.has_ingestion_rules());
        let members = self.cluster.as_ref().map(|cluster| cluster.live_members()).unwrap_or_default();
        let usage = Usage::new(&members, has_ingestion_rules);

        let knows_members = self.cluster.is_none() || self.started.elapsed() >= DISCOVERY_TIME;
        if knows_members { usage } else { Usage { read_level: None, ..usage } }
    }

    fn report(&self, Usage { behind, unmasking, .. }: &Usage) {
        self.behind.set(behind.len() as i64);
        self.unmasking.set(unmasking.len() as i64);
        if !behind.is_empty() {
            let members = behind.join(",");
            tracing::warn!(
                members,
                "members run an older release; some features wait until the upgrade is finished"
            );
        }
        if !unmasking.is_empty() {
            let members = unmasking.join(",");
            tracing::error!(
                members,
                "distributors run a release that ignores ingestion rules, and store entries unmasked; upgrade them"
            );
        }
    }

    async fn record(&self, usage: &Usage) -> object_store::Result<()> {
        let recorded = Recorded::load(&self.store).await?;
        let levels =
            usage.read_level.map_or(recorded.at_most_known(RELEASE), |reads| Levels { reads, ..RELEASE });
        recorded.update(&self.store, levels).await?;

        match usage.has_ingestion_rules {
            Some(are_used) => recorded.set_ingestion_rules(&self.store, are_used).await,
            None => Ok(()),
        }
    }
}

impl Usage {
    fn new(members: &[MemberInfo], has_ingestion_rules: Option<bool>) -> Self {
        let running = || members.iter().filter(|member| member.state.is_running());
        let names = |is_listed: &dyn Fn(&MemberInfo) -> bool| {
            running().filter(|member| is_listed(member)).map(|member| member.name.clone()).collect()
        };
        let ignores_rules =
            |member: &MemberInfo| member.has_role(Role::Distributor) && member.read_level < INGESTION_RULES;

        Self {
            read_level: running().map(|member| member.read_level).chain([RELEASE.reads]).min(),
            behind: names(&|member| member.read_level < RELEASE.reads),
            unmasking: names(&|member| has_ingestion_rules == Some(true) && ignores_rules(member)),
            has_ingestion_rules,
        }
    }
}

#[cfg(test)]
mod tests {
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
        let usage = Usage::new(&members, Some(true));
        assert_eq!(usage.read_level, Some(1));
        assert_eq!(usage.behind, ["a", "b"]);
        assert_eq!(usage.unmasking, ["b"]);
        assert!(Usage::new(&members, Some(false)).unmasking.is_empty());
    }
}
