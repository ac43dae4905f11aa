//! Service discovery: runs the discoverers (`*_sd_configs`) of a job and publishes their target groups.
//!
//! A *target group* is a list of addresses with common labels. Relabeling turns it into *targets*: file
//! patterns with the labels of their lines.

mod consul;
mod dns;
mod files;
mod groups;
mod kubernetes;
mod slurm;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::{BoxFuture, join_all};
use prometheus::IntGauge;
use skald_relabel::Relabeling;
use skald_runtime::{CancellationToken, blocking};
use skald_scraper::TargetRegistry;
use tokio::sync::Notify;

use crate::config::ScrapeConfig;
use consul::ConsulDiscoverer;
use files::FileDiscoverer;
use groups::{GroupSink, SharedGroups};
use kubernetes::KubernetesDiscoverer;
pub(crate) use kubernetes::pod_labels;
pub(crate) use slurm::SlurmDiscoverer;

/// Minimum time between publications. Updates within this interval are coalesced.
const MIN_PUBLISH_INTERVAL: Duration = Duration::from_millis(50);

/// The lower bound of `refresh_interval` for discoverers that query a server.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Discovers the targets of one job and publishes them to its [`TargetRegistry`].
pub(crate) struct Discovery {
    shared: Arc<SharedGroups>,
    discoverers: Vec<BoxFuture<'static, ()>>,
    publisher: Publisher,
}

/// Relabels target groups and stores the resulting targets in the registry.
struct Publisher {
    relabeling: Relabeling,
    host: String,
    registry: Arc<TargetRegistry>,
    active_targets: IntGauge,
}

impl Discovery {
    /// Creates the configured discoverers. `host` is the name of this node.
    pub(crate) fn new(
        scrape: &ScrapeConfig,
        relabeling: Relabeling,
        host: &str,
        registry: Arc<TargetRegistry>,
        active_targets: IntGauge,
    ) -> Result<Self> {
        let publisher = Publisher { relabeling, host: host.to_owned(), registry, active_targets };
        let mut discovery = Self { shared: Arc::default(), discoverers: vec![], publisher };

        // This also makes the first publication happen without waiting for a discoverer.
        discovery.shared.new_sink().update(scrape.static_configs.iter().cloned().map(Arc::new).collect());
        if !scrape.file_sd_configs.is_empty() {
            discovery.add(|sink| FileDiscoverer::new(scrape.file_sd_configs.clone()).run(sink));
        }
        for config in &scrape.kubernetes_sd_configs {
            let kubernetes = KubernetesDiscoverer::new(config, host).context("kubernetes_sd_configs")?;
            discovery.add(|sink| kubernetes.run(sink));
        }
        for config in &scrape.consul_sd_configs {
            let consul = ConsulDiscoverer::new(config).context("consul_sd_configs")?;
            discovery.add(|sink| consul.run(sink));
        }
        for config in &scrape.dns_sd_configs {
            discovery.add(|sink| dns::run(config.clone(), sink));
        }
        Ok(discovery)
    }

    /// Adds a discoverer, which reports its target groups to a sink of its own.
    pub(crate) fn add<F: Future<Output = ()> + Send + 'static>(&mut self, run: impl FnOnce(GroupSink) -> F) {
        self.discoverers.push(Box::pin(run(self.shared.new_sink())));
    }

    /// Runs discovery until `stop` is cancelled. Notifies `wake` after each update of the targets.
    pub(crate) async fn run(self, wake: Arc<Notify>, stop: CancellationToken) {
        let publish = self.publisher.run(&self.shared, &wake);
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            _ = futures::future::join(publish, join_all(self.discoverers)) => {}
        }
    }
}

impl Publisher {
    /// Publishes all target groups whenever a discoverer updates its list.
    async fn run(self, shared: &SharedGroups, wake: &Notify) {
        let publisher = Arc::new(self);
        loop {
            shared.changed.notified().await;
            let groups: Vec<_> = shared.groups.lock().iter().flatten().cloned().collect();

            let publisher = publisher.clone();
            let published = blocking(move || {
                publisher.registry.sync(
                    &groups,
                    &publisher.relabeling,
                    &publisher.host,
                    &publisher.active_targets,
                );
            });
            if published.await.is_err() {
                return;
            }

            wake.notify_one();
            tokio::time::sleep(MIN_PUBLISH_INTERVAL).await;
        }
    }
}
