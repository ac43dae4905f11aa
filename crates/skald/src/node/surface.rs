//! The roles as others see them: over HTTP, and over gRPC by the other processes of the cluster.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use axum::Router;
use futures::future::join_all;
use skald_api::auth::Auth;
use skald_api::cluster::{Lifecycle, Members};
use skald_api::{Deletes, Flush, TableFile, TableFiles};
use skald_cluster::Topology;
use skald_model::{AnswerRows, TenantId};
use skald_rpc::grpc::Services;
use skald_runtime::grpc::MessageLimits;
use skald_storage::answer::AnswerFile;

use super::alone::SingleProcess;
use super::foundation::Foundation;
use super::lifecycle::Departure;
use super::process::Process;
use super::roles::Offers;
use crate::config::{Config, Server};

/// Returns the HTTP surface of what the roles offer. It is served at `address`.
pub(super) fn http(
    config: &Config,
    base: &Foundation,
    offers: Offers,
    process: Arc<Process>,
    address: SocketAddr,
    auth: Option<Arc<Auth>>,
    departure: Arc<Departure>,
) -> Result<Router> {
    let flush = flush(base, &offers);
    let Offers { services, ingester, compaction, rules } = offers;
    let deps = skald_api::ApiDeps {
        config: skald_api::Config {
            // A request of a known user acts for a tenant.
            auth_enabled: config.auth_enabled || auth.is_some(),
            no_auth_tenant: config.no_auth_tenant.clone(),
            max_recv_msg_size: config.distributor.max_recv_msg_size,
            max_decompressed_size: config.distributor.max_decompressed_size,
            inflight_bytes_max: config.distributor.inflight_bytes_max,
            inflight_wait: config.distributor.inflight_wait,
            check_hosts: address.ip().is_loopback() && auth.is_none(),
            allowed_hosts: config.server.http_allowed_hosts.clone(),
            allowed_origins: config.server.http_allowed_origins.clone(),
            form_bytes_max: config.server.form_bytes_max,
            body_late_max: config.server.http_server_read_timeout,
            imports_allowed: auth.is_some() || !config.auth_enabled || config.auth.imports_open,
            multi_tenant_queries_enabled: config.querier.multi_tenant_queries_enabled,
            per_request_limits_enabled: config.querier.per_request_limits_enabled,
            compress_responses: config.frontend.compress_responses,
            patterns_enabled: config.pattern_ingester.enabled,
            page_enabled: config.server.page_enabled,
            path_prefix: config.server.http_path_prefix.clone(),
        },
        clock: base.clock.clone(),
        registry: base.registry.clone(),
        node: process,
        limits: base.limits.clone(),
        distributor: services.distributor,
        frontend: services.frontend,
        files: Some(Arc::new(ParquetFiles)),
        deletes: Some(Deletes {
            requests: base.deletes.clone(),
            max_interval: config.compactor.removal.delete_max_interval,
        }),
        flush,
        members: Some(members(base, address)),
        lifecycle: ingester.map(|_| departure as Arc<dyn Lifecycle>),
        compaction,
        rules,
        auth,
        tasks: base.tasks.clone(),
    };
    let router = skald_api::router(deps).context("failed to register the metrics of the HTTP surface")?;
    Ok(match config.server.http_path_prefix.as_str() {
        "" => router,
        prefix => Router::new().nest(prefix, router),
    })
}

/// Returns the services for other processes, which know this one as `name`.
pub(super) fn grpc(config: &Server, services: Services, name: &str) -> Router {
    let limits = MessageLimits {
        receive: config.grpc_server_max_recv_msg_size,
        send: config.grpc_server_max_send_msg_size,
    };
    skald_runtime::grpc::router(services.into_routes(limits, name))
}

fn members(base: &Foundation, address: SocketAddr) -> Arc<dyn Members> {
    match &base.cluster {
        Some(cluster) => cluster.clone(),
        None => Arc::new(SingleProcess {
            topology: base.topology.clone(),
            roles: base.targets.roles(),
            http: address,
            clock: base.clock.clone(),
        }),
    }
}

/// Returns what flushes on request: the ingester of this process, or all of them where pushes or queries come in.
fn flush(base: &Foundation, offers: &Offers) -> Option<Arc<dyn Flush>> {
    let is_door = offers.services.distributor.is_some() || offers.services.frontend.is_some();
    match &offers.ingester {
        _ if is_door && base.cluster.is_some() => Some(Arc::new(FlushAll(base.topology.clone()))),
        Some(ingester) => Some(ingester.clone()),
        None => None,
    }
}

/// Lets the HTTP surface answer with Parquet files, which storage can write.
struct ParquetFiles;

/// A file of [`ParquetFiles`].
struct ParquetFile(AnswerFile);

impl TableFiles for ParquetFiles {
    fn begin(&self, has_lines: bool) -> skald_model::Result<Box<dyn TableFile>> {
        Ok(Box::new(ParquetFile(AnswerFile::new(has_lines).map_err(unwritten)?)))
    }
}

impl TableFile for ParquetFile {
    fn add(&mut self, rows: &AnswerRows) -> skald_model::Result<Vec<u8>> {
        self.0.add(rows).map_err(unwritten)
    }

    fn finish(self: Box<Self>) -> skald_model::Result<Vec<u8>> {
        self.0.finish().map_err(unwritten)
    }
}

fn unwritten(error: impl std::fmt::Display) -> skald_model::Error {
    skald_model::Error::internal(format!("failed to write a Parquet file: {error}"))
}

/// Flushes every ingester of the cluster.
struct FlushAll(Arc<Topology>);

#[async_trait]
impl Flush for FlushAll {
    async fn flush(&self, tenant: Option<TenantId>) -> skald_model::Result<()> {
        let view = self.0.view();
        if view.ingesters().is_empty() {
            return Err(skald_model::Error::unavailable("no ingester is known yet"));
        }
        let flushes = view
            .ingesters()
            .iter()
            .map(|m| async { m.service.flush(tenant.clone()).await.map_err(|e| e.context(&m.name)) });
        // All ingesters flush, even if one of them fails.
        join_all(flushes).await.into_iter().collect()
    }
}
