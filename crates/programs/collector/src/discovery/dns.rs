//! DNS service discovery (`dns_sd_configs`) with A, AAAA and SRV records.

use std::io;
use std::sync::Arc;

use skald_http_client::{SrvRecord, lookup_srv};
use skald_relabel::TargetLabels;
use skald_scraper::TargetGroup;

use super::MIN_REFRESH_INTERVAL;
use super::groups::GroupSink;
use crate::config::DnsDiscovery;
use crate::meta_labels::join_host_port;

/// Refreshes the targets until the future is dropped. A name that fails to resolve keeps its targets.
pub(super) async fn run(config: DnsDiscovery, sink: GroupSink) {
    let mut groups_per_name: Vec<Vec<Arc<TargetGroup>>> = vec![vec![]; config.names.len()];
    loop {
        for (name, groups) in config.names.iter().zip(&mut groups_per_name) {
            match resolve(&config, name).await {
                Ok(resolved) => *groups = resolved,
                Err(error) => tracing::warn!(name, %error, "failed to resolve DNS name"),
            }
        }

        sink.update(groups_per_name.iter().flatten().cloned().collect());
        tokio::time::sleep(config.refresh_interval.0.max(MIN_REFRESH_INTERVAL)).await;
    }
}

async fn resolve(config: &DnsDiscovery, name: &str) -> io::Result<Vec<Arc<TargetGroup>>> {
    if config.kind == "SRV" {
        let records = lookup_srv(name).await?;
        return Ok(records.iter().map(|record| srv_group(name, record)).collect());
    }

    let is_ipv6 = config.kind == "AAAA";
    let addresses = tokio::net::lookup_host((name, config.port)).await?;
    let addresses = addresses.filter(|address| address.is_ipv6() == is_ipv6);
    Ok(addresses.map(|address| target_group(name, address.to_string(), TargetLabels::new())).collect())
}

fn srv_group(name: &str, record: &SrvRecord) -> Arc<TargetGroup> {
    let address = join_host_port(record.host.trim_end_matches('.'), record.port);
    let labels = TargetLabels::from([
        ("__meta_dns_srv_record_target".to_owned(), record.host.clone()),
        ("__meta_dns_srv_record_port".to_owned(), record.port.to_string()),
    ]);
    target_group(name, address, labels)
}

fn target_group(name: &str, address: String, mut labels: TargetLabels) -> Arc<TargetGroup> {
    labels.insert("__meta_dns_name".into(), name.to_owned());
    Arc::new(TargetGroup { targets: vec![address], labels })
}
