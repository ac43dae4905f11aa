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
use skald_scraper::{TargetGroup, TargetRegistry};
use tokio::sync::Notify;

use crate::config::ScrapeConfig;
use consul::ConsulDiscoverer;
use dns::DnsDiscoverer;
use files::FileDiscoverer;
use groups::SharedGroups;
use kubernetes::KubernetesDiscoverer;
pub(crate) use kubernetes::pod_labels;
pub(crate) use slurm::SlurmDiscoverer;

/// Minimum time between publications. Updates within this interval are coalesced.
const MIN_PUBLISH_INTERVAL: Duration = Duration::from_millis(50);

/// The lower bound of `refresh_interval` for discoverers that query a server.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Discovers the targets of one job and publishes them to its [`TargetRegistry`].
pub(crate) struct Discovery {
    static_groups: Vec<Arc<TargetGroup>>,
    files: FileDiscoverer,
    kubernetes: Vec<KubernetesDiscoverer>,
    consul: Vec<ConsulDiscoverer>,
    dns: Vec<DnsDiscoverer>,
    pub(crate) slurm: Option<SlurmDiscoverer>,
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
        let kubernetes =
            scrape.kubernetes_sd_configs.iter().map(|config| KubernetesDiscoverer::new(config, host));
        let consul = scrape.consul_sd_configs.iter().map(ConsulDiscoverer::new);
        Ok(Self {
            static_groups: scrape.static_configs.iter().cloned().map(Arc::new).collect(),
            files: FileDiscoverer::new(scrape.file_sd_configs.clone()),
            kubernetes: kubernetes.collect::<Result<_>>().context("kubernetes_sd_configs")?,
            consul: consul.collect::<Result<_>>().context("consul_sd_configs")?,
            dns: scrape.dns_sd_configs.iter().cloned().map(DnsDiscoverer::new).collect(),
            slurm: None,
            publisher: Publisher { relabeling, host: host.to_owned(), registry, active_targets },
        })
    }

    /// Runs discovery until `stop` is cancelled. Notifies `wake` after each update of the targets.
    pub(crate) async fn run(self, wake: Arc<Notify>, stop: CancellationToken) {
        let shared = Arc::new(SharedGroups::default());
        shared.groups.lock().push(self.static_groups);

        let mut discoverers: Vec<BoxFuture<'_, ()>> = vec![];
        if !self.files.is_empty() {
            discoverers.push(Box::pin(self.files.run(shared.new_sink())));
        }
        for kubernetes in self.kubernetes {
            discoverers.push(Box::pin(kubernetes.run(shared.new_sink())));
        }
        for consul in self.consul {
            discoverers.push(Box::pin(consul.run(shared.new_sink())));
        }
        for dns in self.dns {
            discoverers.push(Box::pin(dns.run(shared.new_sink())));
        }
        if let Some(slurm) = self.slurm {
            discoverers.push(Box::pin(slurm.run(shared.new_sink())));
        }

        // Publish the static groups without waiting for a discoverer.
        shared.changed.notify_one();
        let publish = self.publisher.run(&shared, &wake);
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            _ = futures::future::join(publish, join_all(discoverers)) => {}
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
