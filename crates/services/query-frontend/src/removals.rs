//! The removal rules of a read (delete requests, retention and `max_query_lookback`), block pruning by them,
//! and the rules left for tasks to apply.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use skald_model::time::TimestampExt as _;
use skald_model::{RemovalSpec, Result, TenantId, TimeRange, Verdict};
use skald_removal::RemovalRules;
use skald_storage::table::{BlockEntry, TableView};

use crate::Frontend;

impl Frontend {
    /// Returns the rules for a read of `snapshot`.
    #[tracing::instrument(name = "removal::Resolver", level = "trace", skip_all)]
    pub(crate) async fn query_rules(&self, tenant: &TenantId, snapshot: &TableView) -> Result<RemovalRules> {
        let rules = self.resolver.query_rules(tenant, snapshot, self.clock.now()).await?;
        Ok(self.limit_lookback(tenant, rules))
    }

    /// Hides the entries beyond `max_query_lookback` as if they had expired. Clamping a request's time range is
    /// not enough, because range selectors, offsets and label queries read outside of it.
    pub(crate) fn limit_lookback(&self, tenant: &TenantId, rules: RemovalRules) -> RemovalRules {
        match self.limits.for_tenant(tenant).max_query_lookback {
            Duration::ZERO => rules,
            lookback => rules.with_min_cutoff(self.clock.now().minus(lookback)),
        }
    }
}

/// The blocks that a query must read: those that are not entirely deleted or expired.
pub(crate) struct RemainingBlocks<'a> {
    pub(crate) blocks: Vec<&'a Arc<BlockEntry>>,
    /// The rules that tasks must apply to these blocks. `None` if no rule affects any of them.
    pub(crate) removals: Option<Arc<RemovalSpec>>,
    /// The rules that apply within the time range.
    pub(crate) rules: RemovalRules,
}

impl<'a> RemainingBlocks<'a> {
    /// Prunes the `blocks` that are entirely deleted or expired, using the rules that apply within `range`.
    pub(crate) fn new(
        blocks: impl Iterator<Item = &'a Arc<BlockEntry>>,
        rules: &RemovalRules,
        range: TimeRange,
    ) -> Self {
        let rules = rules.within(range);
        let mut remaining = Vec::new();
        let mut needs_filter = false;
        for block in blocks {
            match rules.block_verdict(block) {
                Verdict::Keep => remaining.push(block),
                Verdict::Drop => {}
                Verdict::Check(()) => {
                    needs_filter = true;
                    remaining.push(block);
                }
            }
        }

        let removals = if needs_filter { rules.to_spec() } else { None };
        Self { blocks: remaining, removals, rules }
    }

    /// Hashes the path of each block and the version of the delete requests already applied to it, for use in
    /// cache keys.
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for block in &self.blocks {
            block.path.hash(&mut hasher);
            block.origin.delete_generation.hash(&mut hasher);
        }
        hasher.finish()
    }
}

#[cfg(test)]
mod tests;
