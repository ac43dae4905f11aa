//! Builds the public HTTP router and the internal gRPC router from the running roles.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use axum::Router;
use axum::extract::RawQuery;
use axum::http::{StatusCode, header};
use axum::routing::get;
use futures::future::join_all;
use skald_api::cluster::{Lifecycle, Members};
use skald_api::router::{Api, build_api};
use skald_api::{DeleteApi, Flush, HostCheck, ResultEncoder, ResultEncoderFactory};
use skald_auth::{Auth, Exposure};
use skald_cluster::{Role, Topology};
use skald_model::{ResultRows, TenantId};
use skald_query_frontend::SearchStore;
use skald_rpc::grpc::{Services, forwarded_routes};
use skald_runtime::grpc::MessageLimits;
use skald_server_config::{Config, Server};
use skald_storage::response::ParquetResponseWriter;

use super::context::NodeContext;
use super::lifecycle::ShutdownHandler;
use super::process::ProcessStatus;
use super::reporter::ProcessReporter;
use super::roles::{RoleHandles, Roles};
use super::standalone::StandaloneMembers;

/// Builds the HTTP API. `address` is the address that it will be served on.
pub(super) fn http_api(
    config: &Config,
    context: &NodeContext,
    roles: &Roles,
    process: Arc<ProcessStatus>,
    address: SocketAddr,
    auth: Option<Arc<Auth>>,
    shutdown_handler: Arc<ShutdownHandler>,
) -> Result<Api> {
    let flush = flush_handler(context, &roles.handles);
    let RoleHandles { services, ingester, compaction, rules } = roles.handles.clone();
    let lifecycle: Option<Arc<dyn Lifecycle>> =
        if ingester.is_some() { Some(shutdown_handler) } else { None };

    let deps = skald_api::ApiDeps {
        config: api_config(config, address),
        clock: context.clock.clone(),
        registry: context.registry.clone(),
        node: process,
        limits: context.limits.clone(),
        query_memory: context.query_memory.clone(),
        distributor: services.distributor,
        frontend: services.frontend,
        parquet_encoders: Some(Arc::new(ParquetEncoderFactory)),
        deletes: Some(DeleteApi {
            requests: context.deletes.clone(),
            max_interval: config.compactor.removal.delete_max_interval,
        }),
        flush,
        members: members(context, address),
        reporter: Arc::new(ProcessReporter::new(config, context, roles)),
        topology: context.cluster.as_ref().map(|cluster| cluster.topology.clone()),
        lifecycle,
        compaction,
        rules,
        searches: Some(Arc::new(SearchStore::new(context.catalog.store().clone()))),
        auth,
        audit: context.audit.as_ref().map(|audit| audit.log.clone()),
        tasks: context.tasks.clone(),
    };

    let api = build_api(deps).context("failed to register HTTP API metrics")?;
    Ok(Api { router: nest_under_prefix(api.router, &config.server.http_path_prefix), ..api })
}

/// Collects the settings of the HTTP API from the sections in which Loki has them.
fn api_config(config: &Config, address: SocketAddr) -> skald_api::Config {
    let authenticates = config.auth.is_enabled();
    // The gRPC port of a member also takes HTTP requests, which query frontends forward.
    let grpc_address = config.server.grpc_listen_address.as_str();
    let is_grpc_local = !config.is_clustered()
        || grpc_address == "localhost"
        || grpc_address.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let exposure = Exposure {
        is_loopback: address.ip().is_loopback() && is_grpc_local,
        has_retention: config.compactor.removal.retention_enabled,
    };
    skald_api::Config {
        // An authenticated request always acts on behalf of a tenant.
        auth_enabled: config.is_multi_tenant(),
        no_auth_tenant: config.no_auth_tenant.clone(),
        // An import (a push from `skald import`) bypasses most tenant limits. It is denied by default when
        // tenants are identified by a header alone, because any client could then evade its limits.
        imports_allowed: authenticates || !config.auth_enabled || config.auth.imports_open,
        lbac_enabled: config.lbac.enabled,
        metrics_open: config.auth.metrics_open,
        deletes_open: config.auth.admin_open.opens_deletes(exposure),
        operations_open: config.auth.admin_open.opens_operations(exposure),

        host_check: host_check(config, address),
        allowed_hosts: config.server.http_allowed_hosts.clone(),
        allowed_origins: config.server.http_allowed_origins.clone(),
        max_inflight_form_bytes: config.server.max_inflight_form_bytes,
        max_body_lag: config.server.http_server_read_timeout,
        ui_enabled: config.server.ui_enabled,
        ui_field_links: config.server.ui_field_links.clone(),
        path_prefix: config.server.http_path_prefix.clone(),
        is_tls: config.server.http_tls_config.is_enabled(),

        max_recv_msg_size: config.distributor.max_recv_msg_size,
        max_decompressed_size: config.distributor.max_decompressed_size,
        max_inflight_bytes: config.distributor.max_inflight_bytes,
        inflight_wait: config.distributor.inflight_wait,

        multi_tenant_queries_enabled: config.querier.multi_tenant_queries_enabled,
        per_request_limits_enabled: config.querier.per_request_limits_enabled,
        query_expression_bytes: config.querier.query_expression_bytes as usize,
        compress_responses: config.frontend.compress_responses,
        patterns_enabled: config.pattern_ingester.enabled,
    }
}

/// Protects a server without authentication from DNS rebinding, and any server whose host names are listed.
fn host_check(config: &Config, address: SocketAddr) -> HostCheck {
    let authenticates = config.auth.is_enabled();
    if authenticates && config.server.http_allowed_hosts.is_empty() {
        HostCheck::Off
    } else if authenticates || !address.ip().is_loopback() {
        HostCheck::Browsers
    } else {
        HostCheck::All
    }
}

/// Moves all routes below `prefix`. OTLP over gRPC also stays where it is, because its path is fixed.
fn nest_under_prefix(router: Router, prefix: &str) -> Router {
    if prefix.is_empty() {
        return router;
    }

    // `nest` serves the start page only without a trailing slash.
    let start_page = prefix.to_owned();
    let redirect = get(move |RawQuery(query): RawQuery| {
        let query = query.map_or_default(|query| format!("?{query}"));
        let location = format!("{start_page}{query}").into_bytes();
        std::future::ready((StatusCode::TEMPORARY_REDIRECT, [(header::LOCATION, location)]))
    });
    super::otlp::router(router.clone()).route(&format!("{prefix}/"), redirect).nest(prefix, router)
}

/// Builds the gRPC router. In a cluster, `local_api` serves the HTTP requests that query frontends forward.
pub(super) fn grpc_router(
    config: &Server,
    context: &NodeContext,
    services: Services,
    local_api: Router,
) -> Router {
    let limits = MessageLimits {
        receive: config.grpc_server_max_recv_msg_size,
        send: config.grpc_server_max_send_msg_size,
    };
    let router = skald_runtime::grpc::router(services.into_routes(limits, context.member_name()));
    if context.cluster.is_none() {
        return router;
    }
    router.merge(forwarded_routes(local_api, context.targets.roles().into_iter().map(Role::name)))
}

fn members(context: &NodeContext, address: SocketAddr) -> Arc<dyn Members> {
    match &context.cluster {
        Some(cluster) => cluster.clone(),
        None => Arc::new(StandaloneMembers {
            topology: context.topology.clone(),
            roles: context.targets.roles(),
            http: address,
            clock: context.clock.clone(),
        }),
    }
}

/// Returns the handler for `/flush`. A clustered distributor or frontend flushes all ingesters; any other
/// process flushes its local ingester, if it has one.
fn flush_handler(context: &NodeContext, handles: &RoleHandles) -> Option<Arc<dyn Flush>> {
    let is_gateway = handles.services.distributor.is_some() || handles.services.frontend.is_some();
    if is_gateway && context.cluster.is_some() {
        return Some(Arc::new(FlushAll(context.topology.clone())));
    }
    let ingester = handles.ingester.clone()?;
    Some(ingester)
}

/// Encodes query results as Parquet. Injected so that the API crate does not depend on the storage crate.
struct ParquetEncoderFactory;

/// Encodes one Parquet response.
struct ParquetEncoder(ParquetResponseWriter);

impl ResultEncoderFactory for ParquetEncoderFactory {
    fn create(&self, has_lines: bool) -> skald_model::Result<Box<dyn ResultEncoder>> {
        Ok(Box::new(ParquetEncoder(ParquetResponseWriter::new(has_lines).map_err(encode_error)?)))
    }
}

impl ResultEncoder for ParquetEncoder {
    fn encode(&mut self, rows: &ResultRows) -> skald_model::Result<Vec<u8>> {
        self.0.write_rows(rows).map_err(encode_error)
    }

    fn finish(self: Box<Self>) -> skald_model::Result<Vec<u8>> {
        self.0.finish().map_err(encode_error)
    }
}

fn encode_error(error: impl std::fmt::Display) -> skald_model::Error {
    skald_model::Error::internal(format!("failed to write a Parquet file: {error}"))
}

/// Flushes every ingester of the cluster.
struct FlushAll(Arc<Topology>);

#[async_trait]
impl Flush for FlushAll {
    async fn flush(&self, tenant: Option<TenantId>) -> skald_model::Result<()> {
        let view = self.0.view();
        if view.ingesters().is_empty() {
            return Err(skald_model::Error::unavailable("no ingester has been discovered yet"));
        }

        let flushes = view.ingesters().iter().map(|member| async {
            member.service.flush(tenant.clone()).await.map_err(|error| error.context(&member.name))
        });
        // Wait for all flushes, even if one fails.
        for result in join_all(flushes).await {
            result?;
        }

        if !view.has_read_quorum_without([]) {
            return Err(skald_model::Error::unavailable(
                "some entries may be only on missing ingesters; see /ring",
            ));
        }
        Ok(())
    }
}
