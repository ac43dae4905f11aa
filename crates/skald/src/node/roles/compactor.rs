//! The role that merges blocks and removes what has to go.

use std::sync::Arc;

use anyhow::Result;
use skald_cluster::Ownership;
use skald_compactor::{Compactor, Dependencies, RetentionAndDeletes};
use skald_storage::table::CatalogConfig;

use super::{Offers, Role, RunningRole};
use crate::config::{CompactorSection, Storage};
use crate::node::foundation::Foundation;

/// Starts the compactor. It counts on ingesters that have the settings of this process.
pub(super) async fn create(
    section: &CompactorSection,
    storage: &Storage,
    table: &CatalogConfig,
    ingester: &skald_ingester::Config,
    base: &Foundation,
) -> Result<Arc<Compactor>> {
    let CompactorSection { compaction, removal, archive: _ } = section;
    let settle_after = skald_compactor::settle_after(
        ingester.flush_interval,
        ingester.max_flush_delay,
        ingester.flush_grace,
        ingester.takeover_after,
    );
    // Whoever flushes without knowing of a request has looked at the table before that.
    let unaware_max = settle_after + table.commit_timeout * 2;
    let (catalog, clock, limits) = (base.catalog.clone(), base.clock.clone(), base.limits.clone());
    let name = base.member_name();
    let parts = Dependencies {
        name: file_name(name),
        clock: clock.clone(),
        catalog: catalog.clone(),
        ownership: Ownership::new(base.topology.clone(), Role::Compactor, name.to_owned()),
        removals: Arc::new(
            RetentionAndDeletes::new(catalog, limits, clock, removal, unaware_max)
                .with_clock_guard(base.clock_guard.clone()),
        ),
        archive: base.archive.clone(),
        settle_after,
    };
    let compactor = Compactor::new(compaction, parts, &base.registry)?;
    compactor.start(&base.tasks);
    crate::node::safeguards::watch_disk(storage, base, compactor.clone());
    Ok(compactor)
}

impl RunningRole for Compactor {
    fn offer(self: Arc<Self>, offers: &mut Offers) {
        offers.compaction = Some(self);
    }
}

/// Returns `name` with only what names of files allow.
pub(super) fn file_name(name: &str) -> String {
    let allowed = |c: char| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '_' };
    name.chars().map(allowed).collect()
}
