//! DNS service discovery (`dns_sd_configs`) with A, AAAA and SRV records.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use skald_http_client::{SrvRecord, lookup_srv};
use skald_relabel::TargetLabels;

use super::GroupSink;
use crate::config::{DnsDiscovery, TargetGroup};

/// Resolves the configured names periodically.
pub(super) struct DnsDiscoverer(pub(super) DnsDiscovery);

impl DnsDiscoverer {
    /// Refreshes the targets until the future is dropped. A name that fails to resolve keeps its targets.
    pub(super) async fn run(self, sink: GroupSink) {
        let mut groups_per_name: Vec<Vec<Arc<TargetGroup>>> = vec![vec![]; self.0.names.len()];
        loop {
            for (name, groups) in self.0.names.iter().zip(&mut groups_per_name) {
                match self.resolve(name).await {
                    Ok(resolved) => *groups = resolved,
                    Err(error) => tracing::warn!(name, %error, "failed to resolve DNS name"),
                }
            }
            sink.update(groups_per_name.iter().flatten().cloned().collect());
            tokio::time::sleep(self.0.refresh_interval.0.max(Duration::from_secs(1))).await;
        }
    }

    async fn resolve(&self, name: &str) -> io::Result<Vec<Arc<TargetGroup>>> {
        let group = |address: String, mut labels: TargetLabels| {
            labels.insert("__meta_dns_name".into(), name.to_owned());
            Arc::new(TargetGroup { targets: vec![address], labels })
        };
        if self.0.kind == "SRV" {
            let srv_group = |record: SrvRecord| {
                let host = record.host.trim_end_matches('.');
                let labels = [
                    ("__meta_dns_srv_record_target".to_owned(), record.host.clone()),
                    ("__meta_dns_srv_record_port".to_owned(), record.port.to_string()),
                ];
                group(super::join_host_port(host, record.port), labels.into())
            };
            return Ok(lookup_srv(name).await?.into_iter().map(srv_group).collect());
        }
        let is_ipv6 = self.0.kind == "AAAA";
        let addresses = tokio::net::lookup_host((name, self.0.port)).await?;
        let addresses = addresses.filter(|address| address.is_ipv6() == is_ipv6);
        Ok(addresses.map(|address| group(address.to_string(), TargetLabels::new())).collect())
    }
}
