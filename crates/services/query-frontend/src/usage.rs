//! Counts how often queries use each field and each leaf, and adds the counts to the [stored ones](skald_storage::usage).

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use skald_logql::ast::Expr;
use skald_logql::used_fields;
use skald_model::time::SECOND;
use skald_model::{Direction, Error, Result, TenantId, TimeRange};
use skald_runtime::CancellationToken;
use skald_storage::table::Snapshot;
use skald_storage::usage::{MAX_FIELDS, MAX_LEAVES, UsageStore};

use crate::{Frontend, batches};

const SAVE_INTERVAL: Duration = Duration::from_secs(15 * 60);
/// Timeout of the save at shutdown.
const FINAL_SAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of tenants tracked between two saves.
const MAX_TENANTS: usize = 1000;
/// Maximum number of tenants saved concurrently.
const SAVE_CONCURRENCY: usize = 8;
/// Longer field names are not counted.
const MAX_NAME_BYTES: usize = 128;
/// Leaves with a longer query are not counted, and nor are new ones once all tenants together have this much text.
const MAX_LEAF_BYTES: usize = 8 << 10;
const MAX_TOTAL_BYTES: usize = 8 << 20;
/// Number of most recent blocks inspected to decide whether a name is a stream label.
const LABEL_SAMPLE_BLOCKS: usize = 16;

/// Query counts since the last save.
#[derive(Default)]
pub(crate) struct Usage {
    fields: Mutex<TenantCounts>,
    leaves: Mutex<TenantCounts>,
    /// Held while counts are saved.
    saving: tokio::sync::Mutex<()>,
}

/// What is counted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subject {
    Fields,
    Leaves,
}

#[derive(Default)]
struct TenantCounts {
    tenants: BTreeMap<TenantId, Counts>,
    /// The total length of the names.
    bytes: usize,
}

type Counts = HashMap<String, u64>;

impl Usage {
    /// Increments the count of each field that `query` references.
    pub(crate) fn record_fields(&self, tenant: &TenantId, query: &Expr) {
        for field in used_fields(query).into_iter().filter(|field| field.len() <= MAX_NAME_BYTES) {
            for tenant in tenant.tenants() {
                self.fields.lock().increment(&tenant, field, MAX_FIELDS);
            }
        }
    }

    /// Increments the count of the leaf with this canonical query.
    pub(crate) fn record_leaf(&self, tenant: &TenantId, leaf: &str) {
        if leaf.len() <= MAX_LEAF_BYTES {
            self.leaves.lock().increment(tenant, leaf, MAX_LEAVES);
        }
    }

    /// Drops the counts of `tenant`, and waits for a save in progress.
    pub(crate) async fn forget(&self, tenant: &TenantId) {
        for counts in [&self.fields, &self.leaves] {
            counts.lock().tenants.remove(tenant);
        }
        drop(self.saving.lock().await);
    }

    fn take(&self, subject: Subject) -> BTreeMap<TenantId, Counts> {
        let counts = if subject == Subject::Fields { &self.fields } else { &self.leaves };
        std::mem::take(&mut *counts.lock()).tenants
    }
}

impl TenantCounts {
    fn increment(&mut self, tenant: &TenantId, name: &str, max_names: usize) {
        if self.tenants.len() >= MAX_TENANTS && !self.tenants.contains_key(tenant) {
            return;
        }

        let counts = self.tenants.entry(tenant.clone()).or_default();
        if let Some(count) = counts.get_mut(name) {
            *count += 1;
        } else if counts.len() < max_names && self.bytes < MAX_TOTAL_BYTES {
            counts.insert(name.to_owned(), 1);
            self.bytes += name.len();
        }
    }
}

impl Frontend {
    /// Saves the counts of fields every 15 minutes, and all counts when `token` is cancelled. The refresher saves those of
    /// leaves before each pass. `name` identifies this frontend in the store.
    pub(crate) async fn run_usage_saver(self, name: String, token: CancellationToken) {
        while token.run_until_cancelled(tokio::time::sleep(SAVE_INTERVAL)).await.is_some() {
            self.save_usage(Subject::Fields, &name).await;
        }

        let saves = futures::future::join(
            self.save_usage(Subject::Fields, &name),
            self.save_usage(Subject::Leaves, &name),
        );
        if tokio::time::timeout(FINAL_SAVE_TIMEOUT, saves).await.is_err() {
            tracing::debug!("timed out saving usage statistics at shutdown");
        }
    }

    /// Saves and resets the counts. Counts that fail to save are discarded, because later queries yield similar ones.
    pub(crate) async fn save_usage(&self, subject: Subject, name: &str) {
        let _saving = self.usage.saving.lock().await;
        stream::iter(self.usage.take(subject))
            .for_each_concurrent(SAVE_CONCURRENCY, |(tenant, counts)| async move {
                if let Err(error) = self.save_counts(subject, name, &tenant, counts).await {
                    tracing::warn!(%tenant, %error, "failed to save usage statistics");
                }
            })
            .await;
    }

    async fn save_counts(
        &self,
        subject: Subject,
        name: &str,
        tenant: &TenantId,
        mut counts: Counts,
    ) -> Result<()> {
        let table = self.catalog.view_for_query(tenant).await?;
        let newest_first = batches::growing(&table, TimeRange::ALL, Direction::Backward);
        let recent_dates = newest_first.into_iter().next().unwrap_or_default();
        let snapshot = table.load(recent_dates).await?;
        // Clients can query arbitrary tenant IDs. Do not create objects for tenants without data.
        if snapshot.blocks.is_empty() {
            return Ok(());
        }

        counts.retain(|field, _| subject == Subject::Leaves || !is_label(&snapshot, field));
        if counts.is_empty() {
            return Ok(());
        }

        let store = match subject {
            Subject::Fields => UsageStore::for_fields(self.catalog.store().clone()),
            Subject::Leaves => UsageStore::for_leaves(self.catalog.store().clone()),
        };
        let now = self.clock.now().div_euclid(SECOND);
        store.record(tenant, name, counts, now).await.map_err(|error| Error::unavailable(error.to_string()))
    }
}

/// Returns `true` if all streams in the most recent blocks have the label `name`. Queries then refer to the
/// label, not to a field.
fn is_label(snapshot: &Snapshot, name: &str) -> bool {
    let mut newest = snapshot.blocks.iter().rev().take(LABEL_SAMPLE_BLOCKS);
    // The empty value represents streams without the label. The values of a high-cardinality label are omitted.
    newest.all(|block| {
        block.summary.label_values.values(name).is_none_or(|mut values| !values.any(str::is_empty))
    })
}

#[cfg(test)]
mod tests {
    use skald_rpc::QueryFrontend as _;
    use skald_rpc::frontend::InstantQuery;

    use super::*;
    use crate::fakes::{FakeEntry, FakeIngester, cluster, tenant};

    #[test]
    fn counts_are_bounded() {
        let usage = Usage::default();
        let record = |tenant: &str, query: &str| {
            usage.record_fields(&TenantId::new(tenant).unwrap(), &skald_logql::parse(query).unwrap());
        };
        for number in 0..2 * MAX_TENANTS {
            record(&format!("t{number}"), "{a=`b`} | json | x=`1`");
        }
        for number in 0..2 * MAX_FIELDS {
            record("t1", &format!("{{a=`b`}} | json | x=`1` | y{number}=`1`"));
        }
        let counts = usage.take(Subject::Fields);
        let tenant_counts = &counts[&TenantId::new("t1").unwrap()];
        assert_eq!((counts.len(), tenant_counts.len()), (MAX_TENANTS, MAX_FIELDS));
        assert_eq!(tenant_counts["x"], 1 + 2 * MAX_FIELDS as u64);
        assert!(usage.take(Subject::Fields).is_empty());
        record("t1", &format!("{{a=`b`}} | json | {}=`1`", "z".repeat(MAX_NAME_BYTES + 1)));
        assert!(usage.take(Subject::Fields).values().all(Counts::is_empty));
    }

    #[tokio::test(start_paused = true)]
    async fn saves_usage_only_for_tenants_with_table() {
        let block = vec![FakeEntry { stream: 0, timestamp: 5, number: 0 }];
        let (frontend, _) = cluster(&[FakeIngester::new([])], &[block], 1).await;
        let [with_table, without_table] = [tenant(), TenantId::new("nobody").unwrap()];
        for tenant in [&with_table, &with_table, &without_table] {
            let query = InstantQuery {
                tenant: tenant.clone(),
                policy: Default::default(),
                query: "sum by (app, status) (count_over_time({pod=`x`} | json | level=`error` [1m]))".into(),
                time: 10,
                limit: 1,
                direction: skald_model::Direction::Backward,
                requester: Default::default(),
            };
            frontend.query(query).await.unwrap();
        }
        let store = UsageStore::for_fields(frontend.catalog.store().clone());
        let now = frontend.clock.now() / SECOND;
        let load = async |tenant| {
            let usage = store.load(tenant, now).await.unwrap();
            usage.into_iter().map(|(name, count)| (name, count.round() as u64)).collect::<Vec<_>>()
        };
        assert_eq!(load(&with_table).await, []);
        let token = CancellationToken::new();
        token.cancel();
        frontend.clone().run_usage_saver("f".into(), token).await;
        assert_eq!(load(&with_table).await, [("level".to_owned(), 2), ("status".to_owned(), 2)]);
        assert_eq!(load(&without_table).await, []);
    }
}
