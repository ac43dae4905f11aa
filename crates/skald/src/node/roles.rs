//! The roles of a process, one file each.
//!
//! A new role is a new file with a `create`, and a line in the table of [`Roles::start`].

mod compactor;
mod distributor;
pub(super) mod ingester;
mod querier;
mod query_frontend;
mod ruler;

use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use skald_ingester::Ingester;
use skald_rpc::grpc::Services;
use skald_rpc::{Compaction, Rules};

use super::foundation::Foundation;
use super::target::{Role, Targets};
use crate::config::Config;

/// The roles that run in this process, and what they offer.
#[derive(Default)]
pub(super) struct Roles {
    /// In the order in which they were started.
    running: Vec<Arc<dyn RunningRole>>,
    pub(super) offers: Offers,
}

/// The services of this process for its HTTP surface and for other processes.
#[derive(Clone, Default)]
pub(super) struct Offers {
    pub(super) services: Services,
    pub(super) ingester: Option<Arc<Ingester>>,
    pub(super) compaction: Option<Arc<dyn Compaction>>,
    pub(super) rules: Option<Arc<dyn Rules>>,
}

/// A role that has been started. It ends with the process.
#[async_trait]
trait RunningRole: Send + Sync {
    /// Adds what this role offers.
    fn offer(self: Arc<Self>, offers: &mut Offers);

    /// Ends the answers that would go on as long as somebody reads them.
    fn end_streams(&self) {}

    /// Brings to rest what this role has accepted. No request comes any more.
    async fn stop(&self) {}
}

impl Roles {
    /// Starts the roles that `config.target` names. Returns when the write-ahead log has been replayed.
    pub(super) async fn start(config: &Config, foundation: &Foundation) -> Result<Self> {
        // The configuration is taken apart by name here and in the roles, so that what nobody wires does not compile.
        let Config {
            // These belong to the whole process, to its HTTP surface, or to what the roles stand on.
            target: _,
            auth_enabled: _,
            storage_config: _,
            chunk_store_config: _,
            auth: _,
            server: _,
            common,
            memberlist: _,
            limits_config: _,
            runtime_config: _,
            ingester_client: _,
            tracing: _,
            table,
            no_auth_tenant,
            // These belong to the roles.
            distributor,
            ingester,
            pattern_ingester,
            querier,
            query_range,
            frontend,
            compactor,
            ruler,
            ruler_storage,
        } = config;
        let (copies, removal, base) = (common.replication_factor, &compactor.removal, foundation);

        let mut roles = RoleStarter { targets: &foundation.targets, roles: Self::default() };
        // They stop in the opposite order.
        roles
            .add(Role::Ingester, ingester::create(ingester, pattern_ingester, copies, compactor, base))
            .await?;
        roles.add(Role::Querier, querier::create(querier, query_range, base)).await?;
        roles
            .add(Role::Compactor, compactor::create(compactor, &common.storage, table, ingester, base))
            .await?;
        roles.add(Role::Distributor, distributor::create(distributor, base)).await?;
        roles.add(Role::QueryFrontend, query_frontend::create(frontend, querier, removal, base)).await?;
        roles.add(Role::Ruler, ruler::create(ruler, ruler_storage, no_auth_tenant, base)).await?;
        Ok(roles.roles)
    }

    /// Ends the answers that would go on as long as somebody reads them.
    pub(super) fn end_streams(&self) {
        self.running.iter().for_each(|role| role.end_streams());
    }

    /// Stops the roles, the last started first.
    pub(super) async fn stop(self) {
        for role in self.running.iter().rev() {
            role.stop().await;
        }
    }
}

/// Starts those roles that are targets of this process.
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
        // A future that is never polled does nothing.
        if self.targets.has(role) {
            let running = Box::pin(create).await?;
            running.clone().offer(&mut self.roles.offers);
            self.roles.running.push(running);
        }
        Ok(())
    }
}
