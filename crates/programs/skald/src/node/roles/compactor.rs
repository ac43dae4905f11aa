//! Wires up the compactor, which merges blocks and applies retention and delete requests.

use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use skald_cluster::Ownership;
use skald_compactor::{Compactor, Dependencies, RetentionAndDeletes};
use skald_model::TenantId;
use skald_rpc::Compaction as _;
use skald_rpc::health::{Condition, Fault};
use skald_runtime::sanitize_file_name;
use skald_server_config::{CompactorSection, Storage};
use skald_storage::notice::DeletedTenant;
use skald_storage::table::CatalogConfig;

use super::{Role, RoleHandles, RunningRole};
use crate::node::context::NodeContext;

/// Starts the compactor. Assumes that all ingesters use the same flush settings as this process.
pub(super) async fn create(
    section: &CompactorSection,
    storage: &Storage,
    table: &CatalogConfig,
    ingester: &skald_ingester::Config,
    context: &NodeContext,
) -> Result<Arc<Compactor>> {
    let CompactorSection { compaction, removal, archive: _ } = section;

    // Several ingesters hold replicas of each push. The push list of a flushed block keeps the other ingesters
    // from flushing its pushes again. A merge discards that list, so the compactor must wait this long for
    // those ingesters to flush.
    let push_list_retention = skald_compactor::push_list_retention(
        ingester.flush_interval,
        ingester.max_flush_delay,
        ingester.flush_grace,
        ingester.takeover_after,
    );

    // A flush that started before a delete request may still commit entries that the request deletes. The
    // compactor waits this long for such flushes before it marks the request as processed.
    let max_request_visibility_delay = push_list_retention + table.commit_timeout * 2;
    let removal_policy = RetentionAndDeletes::new(
        context.catalog.clone(),
        context.limits.clone(),
        context.clock.clone(),
        removal,
        max_request_visibility_delay,
    );

    let name = context.member_name();
    let dependencies = Dependencies {
        name: sanitize_file_name(name),
        clock: context.clock.clone(),
        catalog: context.catalog.clone(),
        ownership: Ownership::new(context.topology.clone(), Role::Compactor, name.to_owned()),
        removal_policy: Arc::new(removal_policy.with_clock_guard(context.clock_guard.clone())),
        archive: context.archive.clone(),
        push_list_retention,
    };

    let compactor = Compactor::new(compaction, dependencies, &context.registry)?;
    compactor.start(&context.tasks);
    crate::node::safeguards::watch_disk(storage, context, compactor.clone());
    Ok(compactor)
}

#[async_trait]
impl RunningRole for Compactor {
    fn register(self: Arc<Self>, handles: &mut RoleHandles) {
        handles.compaction = Some(self);
    }

    fn conditions(&self) -> Vec<Condition> {
        let mut conditions = Vec::new();
        for table in self.tables() {
            // One failure may stem from an outage that has long ended, because the next pass is minutes away.
            if let (Some(since), Some(error)) = (table.failing_since, table.last_error)
                && table.last_run > Some(since)
            {
                conditions.push(Condition::for_tenant(Fault::CompactionFailing, &table.tenant, error, since));
            }
        }
        conditions
    }

    async fn erase_tenant(&self, tenant: &TenantId, _: &DeletedTenant) -> skald_model::Result<()> {
        self.finish_pass(tenant).await;
        Ok(())
    }
}
