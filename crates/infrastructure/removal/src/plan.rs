//! A dry run of retention. It takes the compactor's verdict on each block, and counts the entries that have expired.
//!
//! Block footers give the counts of streams that have expired entirely. Only a block with a partly expired stream is read.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use skald_config::units::{format_bytes, format_nanos};
use skald_model::retention::Retention;
use skald_model::{Error, LabelsRef, Limits, Result, StreamId, TenantId, Timestamp, Verdict};
use skald_storage::block::{self, StreamInfo};
use skald_storage::table::{BlockEntry, Catalog};

use crate::expiry::{has_expired_stream, read_error};
use crate::rewrite::RewriteRules;
use crate::rules::RemovalRules;

/// The entries of a tenant's table that one retention rule would remove.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuleImpact {
    /// The rule, formatted like its setting in the limits.
    pub rule: String,
    /// The number of streams that would lose entries.
    pub streams: u64,
    /// The number of entries.
    pub entries: u64,
    /// The uncompressed size of their lines.
    pub bytes: u64,
}

/// The effect that retention would have on a tenant's table now.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RetentionPlan {
    /// The entries that each rule would remove.
    pub by_rule: Vec<RuleImpact>,
    /// The number of blocks that would be dropped entirely.
    pub dropped_blocks: u64,
    /// The total file size of the dropped blocks.
    pub dropped_bytes: u64,
    /// The number of blocks that would be rewritten without some of their entries.
    pub rewritten_blocks: u64,
    /// The total file size of the rewritten blocks.
    pub rewritten_bytes: u64,
    /// The number of blocks that would be unchanged for now. Queries hide their expired entries.
    pub kept_blocks: u64,
    /// The total file size of the unchanged blocks.
    pub kept_bytes: u64,
}

impl RetentionPlan {
    fn add_block(&mut self, verdict: &Verdict, bytes: u64) {
        match verdict {
            Verdict::Keep => {
                self.kept_blocks += 1;
                self.kept_bytes += bytes;
            }
            Verdict::Check(()) => {
                self.rewritten_blocks += 1;
                self.rewritten_bytes += bytes;
            }
            Verdict::Drop => {
                self.dropped_blocks += 1;
                self.dropped_bytes += bytes;
            }
        }
    }
}

/// One of a tenant's retention rules. Rules sort in the order of [`RetentionPlan::by_rule`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rule {
    /// The `retention_stream` rule at this position in the order of precedence.
    Stream(usize),
    /// `retention_period`, for the streams that no other rule matches.
    DefaultPeriod,
    /// `retention_bytes`.
    SizeLimit,
}

impl Rule {
    fn for_stream(retention: &Retention, labels: LabelsRef<'_>) -> Self {
        let position = retention.rules().iter().position(|rule| rule.selector.matches(labels));
        position.map_or(Self::DefaultPeriod, Self::Stream)
    }

    /// Formats the rule like its setting.
    fn describe(self, retention: &Retention, limits: &Limits) -> String {
        match self {
            Self::Stream(index) => {
                let rule = &retention.rules()[index];
                format!("retention_stream {} period {}", rule.selector, format_nanos(rule.period))
            }
            Self::DefaultPeriod => format!("retention_period {}", format_nanos(retention.period())),
            Self::SizeLimit => format!("retention_bytes {}", format_bytes(limits.retention_bytes)),
        }
    }
}

/// Computes what retention under `limits` would remove at `now`, without modifying the table.
///
/// # Errors
/// Fails if the retention rules are invalid, or if the table or a block cannot be read.
pub async fn plan(
    catalog: &Catalog,
    tenant: &TenantId,
    limits: &Limits,
    now: Timestamp,
) -> Result<RetentionPlan> {
    let table = catalog.view(tenant).await?;
    let retention = Retention::from_limits(limits).map_err(|error| Error::invalid(error.to_string()))?;
    // A dry run ignores delete requests, so it uses the empty list, whose generation is 0.
    let applied = RemovalRules::new(0, Arc::default(), &retention, now);
    let applied = applied.with_table_size_limit(&table, limits.retention_bytes).await?;
    let rules = RewriteRules { applied, ..RewriteRules::default() };

    let mut census =
        Census { catalog, tenant, retention: &retention, rules: &rules.applied, totals: BTreeMap::new() };
    let mut plan = RetentionPlan::default();
    for block in table.load_all().await?.blocks.iter() {
        if rules.applied.block_verdict(block) != Verdict::Keep {
            census.add_block(block).await?;
        }
        let verdict = match rules.block_verdict(block) {
            Verdict::Drop => Verdict::Drop,
            Verdict::Check(_) if has_expired_stream(catalog, tenant, block, &rules.applied).await? => {
                Verdict::Check(())
            }
            Verdict::Check(_) | Verdict::Keep => Verdict::Keep,
        };
        plan.add_block(&verdict, block.size());
    }

    for (rule, RuleTotals { streams, entries, bytes }) in census.totals {
        let rule = rule.describe(&retention, limits);
        plan.by_rule.push(RuleImpact { rule, streams: streams.len() as u64, entries, bytes });
    }
    Ok(plan)
}

/// Counts the expired entries of a table by rule.
struct Census<'a> {
    catalog: &'a Catalog,
    tenant: &'a TenantId,
    retention: &'a Retention,
    rules: &'a RemovalRules,
    totals: BTreeMap<Rule, RuleTotals>,
}

/// Accumulates a [`RuleImpact`].
#[derive(Default)]
struct RuleTotals {
    streams: HashSet<StreamId>,
    entries: u64,
    bytes: u64,
}

/// A stream that has entries on both sides of its cutoff.
struct PartlyExpired {
    rule: Rule,
    id: StreamId,
    cutoff: Timestamp,
}

impl Census<'_> {
    async fn add_block(&mut self, block: &BlockEntry) -> Result<()> {
        let unreadable = |error| read_error(block, &error);
        let meta = self.catalog.open_block(self.tenant, block).await?.map_err(unreadable)?;
        let exceeds_size_limit = block.summary.max_ts <= self.rules.size_cutoff;

        let mut partly_expired = BTreeMap::new();
        for ordinal in 0..meta.streams().len() as u32 {
            let StreamInfo { id, labels, rows, min_ts, max_ts, bytes, .. } =
                meta.streams().get(ordinal).map_err(unreadable)?;
            let rule = Rule::for_stream(self.retention, labels.as_ref());
            let cutoff = self.rules.cutoff_for(labels.as_ref());

            if max_ts < cutoff {
                self.add(rule, id, rows.len() as u64, bytes);
            } else if exceeds_size_limit {
                self.add(Rule::SizeLimit, id, rows.len() as u64, bytes);
            } else if min_ts < cutoff {
                partly_expired.insert(ordinal, PartlyExpired { rule, id, cutoff });
            }
        }
        if partly_expired.is_empty() {
            return Ok(());
        }

        let file = self.catalog.read_range(self.tenant, &block.path, 0..block.size()).await?;
        let scanned = block::scan_all(&meta, file, |row| {
            if let Some(stream) = partly_expired.get(&row.stream)
                && row.timestamp < stream.cutoff
            {
                self.add(stream.rule, stream.id, 1, row.line.len() as u64);
            }
        });
        scanned.map_err(unreadable)
    }

    fn add(&mut self, rule: Rule, stream: StreamId, entries: u64, bytes: u64) {
        let totals = self.totals.entry(rule).or_default();
        totals.streams.insert(stream);
        totals.entries += entries;
        totals.bytes += bytes;
    }
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;
    use prometheus::Registry;
    use skald_model::limits::StreamRetention;
    use skald_model::time::{DAY, SECOND, epoch_day};
    use skald_model::{Labels, LabelsRef};
    use skald_storage::block::{BlockOptions, BlockWriter};
    use skald_storage::table::{BlockOrigin, CatalogConfig, FlushCommit, IngestCommit, NewBlock, block_path};

    use super::*;

    const HOUR: i64 = 3600 * SECOND;
    const DAY_START: Timestamp = 20_000 * DAY;

    /// Creates a table. Each block is a list of `(app, hours)` streams, with one 10-byte line at each hour.
    async fn create_table(tenant: &TenantId, blocks: &[&[(&str, &[i64])]]) -> Catalog {
        let store = Arc::new(InMemory::new());
        let catalog = Catalog::new(&CatalogConfig::default(), store, "", &Registry::new()).unwrap();
        for (version, streams) in (1..).zip(blocks) {
            let mut writer = BlockWriter::new(&BlockOptions::default()).unwrap();
            for (app, hours) in *streams {
                let labels = Labels::from_pairs([("app", *app)]);
                writer.begin_stream(&labels, StreamId::new(tenant, labels.as_ref())).unwrap();
                for hour in *hours {
                    writer.add_row(DAY_START + hour * HOUR, b"ten bytes.", LabelsRef::EMPTY).unwrap();
                }
            }
            let finished = writer.finish().unwrap();
            let date = epoch_day(DAY_START);
            let path = block_path(date, &version.to_string());
            catalog.put_block(tenant, &path, finished.output.into()).await.unwrap();
            let summary = finished.summary;
            let origin = BlockOrigin::default();
            let block = NewBlock { path, date, summary, origin, stream_ids: None };
            let commit = FlushCommit { blocks: vec![block], app_id: "i".into(), app_version: version };
            catalog.commit_after(tenant, &IngestCommit::Flush(commit), None).await.unwrap();
        }
        catalog
    }

    #[tokio::test]
    async fn reports_per_rule_and_counts_streams_once() {
        let tenant = TenantId::new("t").unwrap();
        let blocks: &[&[(&str, &[i64])]] = &[
            &[("gone", &[0, 1])],
            &[("gone", &[2, 3]), ("partly", &[2, 3, 4, 23]), ("stays", &[4])],
            &[("gone", &[4]), ("stays", &[2])],
            &[("stays", &[1])],
        ];
        let catalog = create_table(&tenant, blocks).await;
        let selector = r#"{app=~"gone|partly"}"#.to_owned();
        let rule = StreamRetention { selector, priority: 1, period: 24 * HOUR };
        let limits = Limits { retention_stream: vec![rule], ..Limits::default() };
        let found = plan(&catalog, &tenant, &limits, DAY_START + 29 * HOUR).await.unwrap();
        let [impact] = &found.by_rule[..] else { panic!("{found:?}") };
        // The cutoff is at hour 5, so `gone` loses its 5 entries, and `partly` 3. The compactor keeps the second block until
        // the cutoff has passed its last entry.
        assert_eq!((impact.streams, impact.entries, impact.bytes), (2, 8, 80), "{found:?}");
        assert_eq!((found.dropped_blocks, found.rewritten_blocks, found.kept_blocks), (1, 1, 2));

        let limits = Limits { retention_bytes: 1, ..Limits::default() };
        let found = plan(&catalog, &tenant, &limits, DAY_START + 29 * HOUR).await.unwrap();
        let [impact] = &found.by_rule[..] else { panic!("{found:?}") };
        // The newest block alone exceeds the limit, so the others are dropped.
        assert_eq!((impact.streams, impact.entries, impact.bytes), (2, 5, 50), "{found:?}");
        assert!(impact.rule.starts_with("retention_bytes"), "{found:?}");
        assert_eq!((found.dropped_blocks, found.rewritten_blocks, found.kept_blocks), (3, 0, 1));
    }
}
