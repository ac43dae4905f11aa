//! Retention dry run: estimates what retention would remove, from the block statistics in the Delta log and
//! the per-stream statistics in block footers.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use skald_config::units::{format_bytes, format_nanos};
use skald_model::removal::NEVER;
use skald_model::retention::{Retention, cutoff};
use skald_model::{Error, LabelsRef, Limits, Result, StreamId, TenantId, Timestamp, Verdict};
use skald_storage::block::{self, StreamInfo};
use skald_storage::table::{BlockEntry, Catalog, Snapshot};

use crate::rules::RemovalRules;

/// The entries of a tenant's table that one retention rule would remove.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuleImpact {
    /// The rule, formatted like its setting in the limits.
    pub rule: String,
    /// The number of streams that would lose entries.
    pub streams: u64,
    /// The number of entries. For partly expired streams, this is an estimate.
    pub entries: u64,
    /// The uncompressed size of their lines, estimated in the same way.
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
    /// The number of blocks that would be unchanged.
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

    /// Returns the time before which entries are too old for the rule.
    fn cutoff(self, retention: &Retention, now: Timestamp) -> Timestamp {
        match self {
            Self::Stream(index) => cutoff(now, retention.rules()[index].period),
            Self::DefaultPeriod => cutoff(now, retention.period()),
            Self::SizeLimit => NEVER,
        }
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

/// Computes what retention under `limits` would remove at `now`, without modifying the table. Reads the
/// footers of the affected blocks sequentially.
///
/// # Errors
/// Fails if the retention rules are invalid, or if the table or a block cannot be read.
pub async fn plan(
    catalog: &Catalog,
    tenant: &TenantId,
    limits: &Limits,
    now: Timestamp,
) -> Result<RetentionPlan> {
    let snapshot: Arc<Snapshot> = catalog.snapshot(tenant).await?;
    let retention = Retention::from_limits(limits).map_err(|error| Error::invalid(error.to_string()))?;
    // A dry run ignores delete requests, so it uses the empty list, whose version is 0.
    let age_rules = RemovalRules::new(0, Arc::default(), &retention, now);
    let size_rules =
        RemovalRules::default().with_size_limit(snapshot.blocks.iter().map(|b| &**b), limits.retention_bytes);

    let mut totals: BTreeMap<Rule, RuleTotals> = BTreeMap::new();
    let mut plan = RetentionPlan::default();
    for entry in snapshot.blocks.iter() {
        let verdict = if size_rules.block_verdict(entry) == Verdict::Drop {
            let rule_totals = totals.entry(Rule::SizeLimit).or_default();
            for_each_stream(catalog, tenant, entry, |stream| rule_totals.add_all(&stream)).await?;
            Verdict::Drop
        } else if age_rules.block_verdict(entry) == Verdict::Keep {
            Verdict::Keep
        } else {
            count_expired(catalog, tenant, entry, &retention, now, &mut totals).await?
        };
        plan.add_block(&verdict, entry.size());
    }

    for (rule, RuleTotals { streams, entries, bytes }) in totals {
        let rule = rule.describe(&retention, limits);
        plan.by_rule.push(RuleImpact { rule, streams: streams.len() as u64, entries, bytes });
    }
    Ok(plan)
}

/// Accumulates a [`RuleImpact`].
#[derive(Default)]
struct RuleTotals {
    streams: HashSet<StreamId>,
    entries: u64,
    bytes: u64,
}

impl RuleTotals {
    fn add_all(&mut self, stream: &StreamInfo) {
        self.add(stream, stream.rows.len() as u64, stream.bytes);
    }

    /// Adds an estimate for a stream whose first entry is before `cutoff`, and whose last one is not.
    fn add_before(&mut self, stream: &StreamInfo, cutoff: Timestamp) {
        let rows = stream.rows.len() as u64;
        // At least the first entry has expired, and at least the last one has not.
        let entries = estimate_before(rows, stream, cutoff).clamp(1, (rows - 1).max(1));
        self.add(stream, entries, estimate_before(stream.bytes, stream, cutoff));
    }

    fn add(&mut self, stream: &StreamInfo, entries: u64, bytes: u64) {
        self.streams.insert(stream.id);
        self.entries += entries;
        self.bytes += bytes;
    }
}

/// Returns whether at least one stream in a block has expired entirely.
///
/// # Errors
/// Fails if the block's footer cannot be read.
pub async fn has_expired_stream(
    catalog: &Catalog,
    tenant: &TenantId,
    entry: &BlockEntry,
    rules: &RemovalRules,
) -> Result<bool> {
    let mut expired = false;
    for_each_stream(catalog, tenant, entry, |stream| {
        expired |= stream.max_ts < rules.cutoff_for(stream.labels.as_ref());
    })
    .await?;
    Ok(expired)
}

/// Reads a block's footer and calls `visit` for each stream.
async fn for_each_stream(
    catalog: &Catalog,
    tenant: &TenantId,
    entry: &BlockEntry,
    mut visit: impl FnMut(StreamInfo),
) -> Result<()> {
    let read_error = |e: block::Error| Error::internal(format!("failed to read block {}: {e}", entry.path));
    let meta = catalog.open_block(tenant, entry).await?.map_err(read_error)?;
    for ordinal in 0..meta.streams().len() as u32 {
        visit(meta.streams().get(ordinal).map_err(read_error)?);
    }
    Ok(())
}

/// Adds the expired entries of one block to `totals`, and returns the verdict for the block.
async fn count_expired(
    catalog: &Catalog,
    tenant: &TenantId,
    entry: &BlockEntry,
    retention: &Retention,
    now: Timestamp,
    totals: &mut BTreeMap<Rule, RuleTotals>,
) -> Result<Verdict> {
    let mut any_expired = false;
    let mut all_expired = true;
    for_each_stream(catalog, tenant, entry, |stream| {
        let rule = Rule::for_stream(retention, stream.labels.as_ref());
        let cutoff = rule.cutoff(retention, now);
        if cutoff == NEVER || stream.min_ts >= cutoff {
            all_expired = false;
            return;
        }

        any_expired = true;
        let rule_totals = totals.entry(rule).or_default();
        if stream.max_ts < cutoff {
            rule_totals.add_all(&stream);
        } else {
            all_expired = false;
            rule_totals.add_before(&stream, cutoff);
        }
    })
    .await?;

    Ok(match (any_expired, all_expired) {
        (false, _) => Verdict::Keep,
        (true, true) => Verdict::Drop,
        (true, false) => Verdict::Check(()),
    })
}

/// Estimates how much of `total` precedes `cutoff`, assuming a uniform distribution over the stream's time
/// range. `cutoff` must be within that range.
fn estimate_before(total: u64, stream: &StreamInfo, cutoff: Timestamp) -> u64 {
    let min = i128::from(stream.min_ts);
    let max = i128::from(stream.max_ts);
    let estimate = i128::from(total) * (i128::from(cutoff) - min) / (max - min + 1);
    u64::try_from(estimate).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;
    use prometheus::Registry;
    use skald_model::limits::StreamRetention;
    use skald_model::time::{DAY, SECOND, epoch_day};
    use skald_model::{Labels, LabelsRef};
    use skald_storage::block::{BlockOptions, BlockWriter};
    use skald_storage::table::{BlockOrigin, CatalogConfig, FlushCommit, NewBlock, block_path};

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
            catalog.commit_flush(tenant, &commit).await.unwrap();
        }
        catalog
    }

    #[tokio::test]
    async fn reports_per_rule_and_counts_streams_once() {
        let tenant = TenantId::new("t").unwrap();
        let blocks: &[&[(&str, &[i64])]] = &[
            &[("gone", &[0, 1])],
            &[("gone", &[2, 3]), ("partly", &[4, 23]), ("stays", &[4])],
            &[("stays", &[1])],
        ];
        let catalog = create_table(&tenant, blocks).await;
        let selector = r#"{app=~"gone|partly"}"#.to_owned();
        let rule = StreamRetention { selector, priority: 1, period: 24 * HOUR };
        let limits = Limits { retention_stream: vec![rule], ..Limits::default() };
        let found = plan(&catalog, &tenant, &limits, DAY_START + 29 * HOUR).await.unwrap();
        let [impact] = &found.by_rule[..] else { panic!("{found:?}") };
        // The cutoff is at hour 5. `gone` loses all of its 4 entries and 40 bytes. For `partly`, 1 of 19
        // hours has expired, so the estimate is 1 entry and 1 of its 20 bytes.
        assert_eq!((impact.streams, impact.entries, impact.bytes), (2, 5, 41), "{found:?}");
        assert_eq!((found.dropped_blocks, found.rewritten_blocks, found.kept_blocks), (1, 1, 1));

        let limits = Limits { retention_bytes: 1, ..Limits::default() };
        let found = plan(&catalog, &tenant, &limits, DAY_START + 29 * HOUR).await.unwrap();
        let [impact] = &found.by_rule[..] else { panic!("{found:?}") };
        // The newest block alone exceeds the limit, so the others are dropped.
        assert_eq!((impact.streams, impact.entries, impact.bytes), (2, 3, 30), "{found:?}");
        assert!(impact.rule.starts_with("retention_bytes"), "{found:?}");
        assert_eq!((found.dropped_blocks, found.rewritten_blocks, found.kept_blocks), (2, 0, 1));
    }
}
