//! Starts and stops the roles of a process. Each role is wired up in its own submodule.
//!
//! To add a role, write a submodule with a `create` function and call it from [`Roles::start`].

mod compactor;
mod distributor;
pub(super) mod ingester;
mod querier;
mod query_frontend;
mod ruler;

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use skald_auth::Auth;
use skald_cluster::Role;
use skald_ingester::Ingester;
use skald_model::TenantId;
use skald_rpc::grpc::Services;
use skald_rpc::health::Condition;
use skald_rpc::{Compaction, Rules};
use skald_server_config::Config;
use skald_server_config::target::Targets;
use skald_storage::notice::DeletedTenant;

use super::context::NodeContext;

pub(super) use ruler::verify_kubernetes_rules;

/// The roles that run in this process.
#[derive(Default)]
pub(super) struct Roles {
    /// In start order.
    pub(super) running: Vec<Arc<dyn RunningRole>>,
    pub(super) handles: RoleHandles,
}

/// Handles to the running roles, from which the HTTP and gRPC routes are built.
#[derive(Clone, Default)]
pub(super) struct RoleHandles {
    pub(super) services: Services,
    pub(super) ingester: Option<Arc<Ingester>>,
    pub(super) compaction: Option<Arc<dyn Compaction>>,
    pub(super) rules: Option<Arc<dyn Rules>>,
}

/// A started role, which runs until the process shuts down.
#[async_trait]
pub(super) trait RunningRole: Send + Sync {
    /// Adds this role's services to `handles`.
    fn register(self: Arc<Self>, handles: &mut RoleHandles);

    /// Returns what the role knows to be wrong. It does no I/O.
    fn conditions(&self) -> Vec<Condition> {
        Vec::new()
    }

    /// Catches up with a command's change to a tenant's table or rules.
    fn reload_tenant(&self, _tenant: &TenantId) {}

    /// Erases what the role holds of a deleted tenant. Must be idempotent, and leave what the tenant got since.
    async fn erase_tenant(&self, _tenant: &TenantId, _deleted: &DeletedTenant) -> skald_model::Result<()> {
        Ok(())
    }

    /// Closes unbounded streaming responses, such as tails, so that requests can drain.
    fn close_streams(&self) {}

    /// Finishes or persists accepted work. Called after requests have drained.
    async fn stop(&self) {}
}

impl Roles {
    /// Starts the roles selected by `config.target`. Returns after WAL replay. `address` is that of the HTTP API.
    pub(super) async fn start(
        config: &Config,
        context: &NodeContext,
        accounts: Option<Arc<Auth>>,
        address: SocketAddr,
    ) -> Result<Self> {
        // The configuration is destructured exhaustively, here and in the roles, so that an unwired setting
        // is a compile error.
        let Config {
            // Used by the process, the HTTP API or `NodeContext`.
            target: _,
            auth_enabled: _,
            lbac: _,
            storage_config: _,
            chunk_store_config: _,
            auth: _,
            audit: _,
            server,
            common,
            memberlist: _,
            limits_config: _,
            runtime_config: _,
            ingester_client: _,
            tracing: _,
            pattern_ingester: _,
            table,
            no_auth_tenant,
            // Used by the roles.
            distributor,
            ingester,
            querier,
            query_range,
            frontend,
            compactor,
            ruler,
            ruler_storage,
        } = config;

        let only_tenant = if config.is_multi_tenant() { None } else { Some(no_auth_tenant.clone()) };
        let audience = ruler::Audience {
            no_auth_tenant,
            only_tenant,
            accounts,
            own_url: ruler::own_url(server, address),
        };
        let storage = &common.storage;
        let zone = &ingester.lifecycler.availability_zone;

        // Roles stop in reverse order.
        let mut starter = RoleStarter { targets: &context.targets, roles: Self::default() };
        starter.add(Role::Ingester, ingester::create(ingester, compactor, context)).await?;
        starter.add(Role::Querier, querier::create(querier, query_range, context)).await?;
        starter.add(Role::Compactor, compactor::create(compactor, storage, table, ingester, context)).await?;
        starter.add(Role::Distributor, distributor::create(distributor, context)).await?;
        starter
            .add(Role::QueryFrontend, query_frontend::create(frontend, querier, query_range, zone, context))
            .await?;
        starter.add(Role::Ruler, ruler::create(ruler, ruler_storage, distributor, audience, context)).await?;
        Ok(starter.roles)
    }

    /// Closes the unbounded streaming responses of all roles.
    pub(super) fn close_streams(&self) {
        for role in &self.running {
            role.close_streams();
        }
    }

    /// Stops the roles in reverse start order.
    pub(super) async fn stop(self) {
        for role in self.running.iter().rev() {
            role.stop().await;
        }
    }
}

/// Starts a role only if it is a target of this process.
struct RoleStarter<'a> {
    targets: &'a Targets,
    roles: Roles,
}

impl RoleStarter<'_> {
    async fn add<R: RunningRole + 'static>(
        &mut self,
        role: Role,
        create: impl Future<Output = Result<Arc<R>>>,
    ) -> Result<()> {
        // Futures are lazy, so dropping `create` creates nothing.
        if self.targets.has(role) {
            let running = Box::pin(create).await?;
            running.clone().register(&mut self.roles.handles);
            self.roles.running.push(running);
        }
        Ok(())
    }
}
