//! What one attempt of a query reads.

use std::sync::Arc;

use futures::future::try_join_all;
use skald_model::{Result, TenantId};
use skald_removal::RemovalRules;
use skald_rpc::Querier;
use skald_rpc::memory::QueryReservation;
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::StreamsTask;
use skald_storage::table::{BlockEntry, Snapshot, TableView};

use crate::Frontend;
use crate::balance::group_by_querier;
use crate::log_query::block_ref;
use crate::removals::RemainingBlocks;
use crate::replicas::Replicas;

/// The ingesters and the table snapshot that together have the entries of a tenant.
pub(crate) struct Sources<'a> {
    pub(crate) frontend: &'a Frontend,
    pub(crate) tenant: &'a TenantId,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) snapshot: TableView,
    /// The delete and retention rules to apply.
    pub(crate) rules: RemovalRules,
}

impl Sources<'_> {
    /// Returns an empty reservation of the tenant's query memory.
    pub(crate) fn reservation(&self) -> QueryReservation {
        self.frontend.memory.new_tenant_reservation(self.tenant)
    }

    /// Returns the blocks of `days` that `task` selects, and that the rules do not hide entirely.
    pub(crate) fn remaining_blocks<'b>(
        &self,
        days: &'b Snapshot,
        task: &'b StreamsTask,
    ) -> RemainingBlocks<'b> {
        RemainingBlocks::new(days.select(task.range, &task.selectors), &self.rules, task.range)
    }

    /// Sends one task to each preferred querier of `blocks`, concurrently, and returns the responses.
    pub(crate) async fn fan_out_to_queriers<'b, T, F>(
        &self,
        blocks: impl IntoIterator<Item = &'b Arc<BlockEntry>>,
        send: impl Fn(Arc<dyn Querier>, Vec<BlockRef>) -> F,
    ) -> Result<Vec<T>>
    where
        F: Future<Output = Result<T>>,
    {
        let requests = group_by_querier(self.replicas.view(), blocks).into_iter().map(|group| {
            let refs: Vec<_> = group.blocks.iter().map(|b| block_ref(b)).collect();
            let send = &send;
            async move {
                self.frontend
                    .queriers
                    .run(group.route(self.tenant), |querier| send(querier, refs.clone()))
                    .await
            }
        });
        Ok(try_join_all(requests).await?.into_iter().map(|completed| completed.result).collect())
    }
}
