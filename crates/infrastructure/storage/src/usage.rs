//! Usage statistics: exponentially decayed counts of the queries that use each field, and each leaf.
//!
//! Compaction gives the most used fields a column, and query frontends keep the stored aggregates of the most used leaves
//! current.
//!
//! Each query frontend periodically adds its counts to its own objects, `_skald/fields/<tenant>/<frontend>.json` and
//! `_skald/leaves/<tenant>/<frontend>.json`. Readers sum the objects of all frontends. Scores have a half-life of two days.
//! A name used by one query expires after a week, and one used by a busy dashboard after two weeks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _, Result};
use serde::{Deserialize, Serialize};
use skald_model::TenantId;

use crate::layout::Content;
use crate::store::{delete_if_exists, read_if_exists};

/// Maximum number of fields tracked per tenant.
pub const MAX_FIELDS: usize = 64;
/// Maximum number of leaves tracked per tenant.
pub const MAX_LEAVES: usize = 256;
const HALF_LIFE: Duration = Duration::from_secs(2 * 86_400);
/// Names with a lower score are dropped.
const MIN_SCORE: f64 = 0.1;
/// Files that are not updated for this long are deleted. They would otherwise accumulate, because a
/// frontend's name may change on every restart.
const TTL: Duration = Duration::from_secs(14 * 86_400);
const READ_CONCURRENCY: usize = 8;

/// Decayed query count by name.
type Scores = BTreeMap<String, f64>;

/// The JSON content of one frontend's file.
#[derive(Debug, Default, Serialize, Deserialize)]
struct UsageFile {
    /// When the scores were computed, in Unix seconds.
    at: i64,
    uses: Scores,
}

impl UsageFile {
    fn parse(path: &Path, bytes: &[u8]) -> Self {
        serde_json::from_slice(bytes).unwrap_or_else(|error| {
            tracing::warn!(%path, %error, "corrupt usage file, resetting it");
            Self::default()
        })
    }

    /// Returns the scores decayed to `now` (Unix seconds).
    fn decayed(self, now: i64) -> impl Iterator<Item = (String, f64)> {
        let age_seconds = now.saturating_sub(self.at).max(0) as f64;
        let weight = 0.5f64.powf(age_seconds / HALF_LIFE.as_secs_f64());
        self.uses.into_iter().map(move |(name, score)| (name, score * weight))
    }
}

/// Reads and writes one kind of usage statistics in the object store.
#[derive(Clone, Debug)]
pub struct UsageStore {
    store: Arc<dyn ObjectStore>,
    directory: &'static str,
    max_names: usize,
}

impl UsageStore {
    /// Creates a handle to the usage of fields.
    pub fn for_fields(store: Arc<dyn ObjectStore>) -> Self {
        Self { store, directory: Content::FieldUsage.path(), max_names: MAX_FIELDS }
    }

    /// Creates a handle to the usage of leaves, whose names are their canonical queries.
    pub fn for_leaves(store: Arc<dyn ObjectStore>) -> Self {
        Self { store, directory: Content::LeafUsage.path(), max_names: MAX_LEAVES }
    }

    /// Adds the query counts that `frontend` collected since its last call. `now` is in Unix seconds.
    ///
    /// # Errors
    /// Fails if the object store fails. The update is atomic, but may or may not have been applied.
    pub async fn record(
        &self,
        tenant: &TenantId,
        frontend: &str,
        counts: impl IntoIterator<Item = (String, u64)>,
        now: i64,
    ) -> Result<()> {
        let path = self.tenant_directory(tenant).join(format!("{frontend}.json"));
        let previous = self.read(&path).await?;

        let mut scores = Scores::new();
        add_scores(&mut scores, previous.decayed(now));
        add_scores(&mut scores, counts.into_iter().map(|(name, count)| (name, count as f64)));

        let stored = UsageFile { at: now, uses: self.most_used(scores).into_iter().collect() };
        let bytes = serde_json::to_vec(&stored)
            .map_err(|e| object_store::Error::Generic { store: "usage", source: e.into() })?;
        self.store.put(&path, bytes.into()).await?;
        Ok(())
    }

    /// Returns the tenant's names by descending score, and deletes expired files. `now` is in Unix seconds.
    ///
    /// # Errors
    /// Fails if the object store fails.
    pub async fn load(&self, tenant: &TenantId, now: i64) -> Result<Vec<(String, f64)>> {
        let mut files = stream::iter(self.list_unexpired(&self.tenant_directory(tenant), now).await?)
            .map(|object| async move { self.read(&object.location).await })
            .buffer_unordered(READ_CONCURRENCY);
        let mut scores = Scores::new();
        while let Some(file) = files.try_next().await? {
            add_scores(&mut scores, file.decayed(now));
        }
        Ok(self.most_used(scores))
    }

    /// Returns the tenants that have statistics, and deletes expired files. `now` is in Unix seconds.
    ///
    /// # Errors
    /// Fails if the object store fails.
    pub async fn tenants(&self, now: i64) -> Result<BTreeSet<TenantId>> {
        let files = self.list_unexpired(&self.directory.into(), now).await?;
        Ok(files
            .iter()
            .filter_map(|file| TenantId::new(file.location.as_ref().rsplit('/').nth(1)?).ok())
            .collect())
    }

    async fn list_unexpired(&self, prefix: &Path, now: i64) -> Result<Vec<ObjectMeta>> {
        let objects: Vec<ObjectMeta> = self.store.list(Some(prefix)).try_collect().await?;
        let expiry = now - TTL.as_secs() as i64;
        let (expired, current): (Vec<_>, Vec<_>) = objects
            .into_iter()
            .filter(|object| object.location.extension() == Some("json"))
            .partition(|object| object.last_modified.timestamp() < expiry);

        for ObjectMeta { location, .. } in expired {
            if let Err(error) = delete_if_exists(&self.store, &location).await {
                tracing::warn!(%location, %error, "failed to delete expired usage file");
            }
        }
        Ok(current)
    }

    fn tenant_directory(&self, tenant: &TenantId) -> Path {
        Path::from(self.directory).join(tenant.as_str())
    }

    /// Returns the names that reach [`MIN_SCORE`], by descending score.
    fn most_used(&self, scores: Scores) -> Vec<(String, f64)> {
        let mut names: Vec<_> = scores.into_iter().filter(|(_, score)| *score >= MIN_SCORE).collect();
        names.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        names.truncate(self.max_names);
        names
    }

    /// Reads a file. One that is missing or corrupt has no scores.
    async fn read(&self, path: &Path) -> Result<UsageFile> {
        match read_if_exists(&self.store, path).await? {
            Some(bytes) => Ok(UsageFile::parse(path, &bytes)),
            None => Ok(UsageFile::default()),
        }
    }
}

fn add_scores(scores: &mut Scores, other: impl Iterator<Item = (String, f64)>) {
    for (name, score) in other {
        *scores.entry(name).or_default() += score;
    }
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

    use super::*;

    const DAY: i64 = 86_400;
    const TTL_SECONDS: i64 = TTL.as_secs() as i64;

    fn counts(fields: &[(&str, u64)]) -> Vec<(String, u64)> {
        fields.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect()
    }

    async fn format_scores(usage: &UsageStore, now: i64) -> String {
        let fields = usage.load(&TenantId::new("t").unwrap(), now).await.unwrap();
        fields.iter().map(|(name, score)| format!("{name} {score:.1}")).collect::<Vec<_>>().join(", ")
    }

    #[tokio::test]
    async fn sums_and_decays_scores_across_frontends() {
        let usage = UsageStore::for_fields(Arc::new(InMemory::new()));
        let [tenant, other] = ["t", "u"].map(|name| TenantId::new(name).unwrap());
        let now = chrono::Utc::now().timestamp();
        assert_eq!(format_scores(&usage, now).await, "");
        usage.record(&tenant, "a", counts(&[("status", 4), ("path", 1)]), now).await.unwrap();
        usage.record(&tenant, "b", counts(&[("path", 9)]), now).await.unwrap();
        usage.record(&other, "b", counts(&[("x", 9)]), now).await.unwrap();
        assert_eq!(format_scores(&usage, now).await, "path 10.0, status 4.0");
        usage.record(&tenant, "a", counts(&[("status", 4)]), now + 2 * DAY).await.unwrap();
        assert_eq!(format_scores(&usage, now + 2 * DAY).await, "status 6.0, path 5.0");
        assert_eq!(format_scores(&usage, now + 13 * DAY).await, "status 0.1, path 0.1");
        assert_eq!(format_scores(&usage, now + 15 * DAY).await, "");
    }

    #[tokio::test]
    async fn deletes_expired_files() {
        let store = Arc::new(InMemory::new());
        let usage = UsageStore::for_fields(store.clone());
        let now = chrono::Utc::now().timestamp();
        usage.record(&TenantId::new("t").unwrap(), "a", counts(&[("x", 1)]), now).await.unwrap();
        let object_count = async || store.list(None).try_collect::<Vec<_>>().await.unwrap().len();
        format_scores(&usage, now + TTL_SECONDS - DAY).await;
        assert_eq!(object_count().await, 1);
        format_scores(&usage, now + TTL_SECONDS + DAY).await;
        assert_eq!(object_count().await, 0);
    }

    #[tokio::test]
    async fn tolerates_corruption_and_caps_field_count() {
        let store = Arc::new(InMemory::new());
        let usage = UsageStore::for_fields(store.clone());
        let tenant = TenantId::new("t").unwrap();
        store.put(&usage.tenant_directory(&tenant).join("a.json"), "{".into()).await.unwrap();
        let now = chrono::Utc::now().timestamp();
        assert_eq!(format_scores(&usage, now).await, "");
        let many = (0..1000).map(|number| (format!("f{number}"), number));
        usage.record(&tenant, "a", many, now).await.unwrap();
        let fields = usage.load(&tenant, now).await.unwrap();
        assert_eq!((fields.len(), fields[0].0.as_str()), (MAX_FIELDS, "f999"));
    }
}
