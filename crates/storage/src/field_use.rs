//! The use of fields: how many queries have looked at each field of lines.
//!
//! Each query frontend keeps one small object for each tenant, `_skald/fields/<tenant>/<frontend>.json`. A frontend adds what it has
//! counted to its own object now and then. Compactors add up the objects of all frontends. The use of a field loses half of its
//! weight every two days. So a field that one query looked at is forgotten after a week, and one that a busy dashboard looked at after
//! two.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _, Result};
use serde::{Deserialize, Serialize};
use skald_model::TenantId;

use crate::store::{delete_if_there, read_if_there};

/// The folder of the objects. No tenant can have this name.
const FOLDER: &str = "_skald/fields";
/// The most fields of a tenant whose use is known.
pub const FIELDS_MAX: usize = 64;
/// The seconds after which a use has half of its weight.
const HALF_LIFE: f64 = 2.0 * 86_400.0;
/// A use with less weight is forgotten.
const FORGOTTEN: f64 = 0.1;
/// An object that nobody has written for so many seconds is forgotten. Frontends may get new names at each start, so many would
/// be left.
const KEPT: i64 = 14 * 86_400;
/// The number of objects that are read at a time.
const READ_AT_ONCE: usize = 8;

/// The use of each field.
type Uses = BTreeMap<String, f64>;

/// An object as it is stored.
#[derive(Debug, Default, Serialize, Deserialize)]
struct StoredUse {
    /// The second for which the uses are right.
    at: i64,
    uses: Uses,
}

impl StoredUse {
    fn parse(at: &Path, text: &[u8]) -> Self {
        serde_json::from_slice(text).unwrap_or_else(|error| {
            tracing::warn!(%at, %error, "a count of the fields that queries look at is damaged; it begins anew");
            Self::default()
        })
    }

    /// Returns the uses with the weight that they have at second `now`.
    fn faded(self, now: i64) -> impl Iterator<Item = (String, f64)> {
        let weight = 0.5f64.powf(now.saturating_sub(self.at).max(0) as f64 / HALF_LIFE);
        self.uses.into_iter().map(move |(name, used)| (name, used * weight))
    }
}

/// The use of fields in the store.
#[derive(Clone, Debug)]
pub struct FieldUse {
    store: Arc<dyn ObjectStore>,
}

impl FieldUse {
    /// The use of fields in `store`.
    pub fn new(store: Arc<dyn ObjectStore>) -> Self {
        Self { store }
    }

    /// Adds the numbers of queries that looked at fields since `frontend` has added some before. `now` is in seconds.
    ///
    /// # Errors
    /// Fails if the store fails. Nothing is added then, or all.
    pub async fn add(
        &self,
        tenant: &TenantId,
        frontend: &str,
        counts: impl IntoIterator<Item = (String, u64)>,
        now: i64,
    ) -> Result<()> {
        let at = folder(tenant).join(format!("{frontend}.json"));
        let before = read_if_there(&self.store, &at).await?;
        let mut uses = Uses::new();
        add(
            &mut uses,
            before.map_or_else(StoredUse::default, |text| StoredUse::parse(&at, &text)).faded(now),
        );
        add(&mut uses, counts.into_iter().map(|(name, count)| (name, count as f64)));
        let stored = StoredUse { at: now, uses: most_used(uses).into_iter().collect() };
        let text = serde_json::to_vec(&stored)
            .map_err(|e| object_store::Error::Generic { store: "field use", source: e.into() })?;
        self.store.put(&at, text.into()).await.map(drop)
    }

    /// Returns the fields that the tenant's queries look at and their use, the most used first. `now` is in seconds.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn load(&self, tenant: &TenantId, now: i64) -> Result<Vec<(String, f64)>> {
        let objects: Vec<ObjectMeta> = self.store.list(Some(&folder(tenant))).try_collect().await?;
        let (old, current): (Vec<_>, Vec<_>) = objects
            .into_iter()
            .filter(|object| object.location.extension() == Some("json"))
            .partition(|object| object.last_modified.timestamp() < now - KEPT);
        for ObjectMeta { location, .. } in old {
            if let Err(error) = delete_if_there(&self.store, &location).await {
                tracing::warn!(%location, %error, "failed to delete what a query frontend counted that is gone");
            }
        }
        let read = |object: ObjectMeta| async move {
            let text = read_if_there(&self.store, &object.location).await;
            text.map(|text| text.map(|text| StoredUse::parse(&object.location, &text)))
        };
        let read: Vec<Option<StoredUse>> =
            stream::iter(current.into_iter().map(read)).buffer_unordered(READ_AT_ONCE).try_collect().await?;
        let mut uses = Uses::new();
        read.into_iter().flatten().for_each(|stored| add(&mut uses, stored.faded(now)));
        Ok(most_used(uses))
    }
}

fn folder(tenant: &TenantId) -> Path {
    Path::from(FOLDER).join(tenant.as_str())
}

fn add(uses: &mut Uses, more: impl Iterator<Item = (String, f64)>) {
    more.for_each(|(name, used)| *uses.entry(name).or_default() += used);
}

/// Returns the fields that are not forgotten, the most used first.
fn most_used(uses: Uses) -> Vec<(String, f64)> {
    let mut fields: Vec<_> = uses.into_iter().filter(|(_, used)| *used >= FORGOTTEN).collect();
    fields.sort_by(|(_, a), (_, b)| b.total_cmp(a));
    fields.truncate(FIELDS_MAX);
    fields
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

    use super::*;

    const DAY: i64 = 86_400;

    fn counts(fields: &[(&str, u64)]) -> Vec<(String, u64)> {
        fields.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect()
    }

    async fn loaded(uses: &FieldUse, now: i64) -> String {
        let fields = uses.load(&TenantId::new("t").unwrap(), now).await.unwrap();
        fields.iter().map(|(name, used)| format!("{name} {used:.1}")).collect::<Vec<_>>().join(", ")
    }

    #[tokio::test]
    async fn the_use_of_all_frontends_is_added_up_and_fades() {
        let uses = FieldUse::new(Arc::new(InMemory::new()));
        let [tenant, other] = ["t", "u"].map(|name| TenantId::new(name).unwrap());
        let now = chrono::Utc::now().timestamp();
        assert_eq!(loaded(&uses, now).await, "");
        uses.add(&tenant, "a", counts(&[("status", 4), ("path", 1)]), now).await.unwrap();
        uses.add(&tenant, "b", counts(&[("path", 9)]), now).await.unwrap();
        uses.add(&other, "b", counts(&[("x", 9)]), now).await.unwrap();
        assert_eq!(loaded(&uses, now).await, "path 10.0, status 4.0");
        uses.add(&tenant, "a", counts(&[("status", 4)]), now + 2 * DAY).await.unwrap();
        assert_eq!(loaded(&uses, now + 2 * DAY).await, "status 6.0, path 5.0");
        assert_eq!(loaded(&uses, now + 13 * DAY).await, "status 0.1, path 0.1");
        assert_eq!(loaded(&uses, now + 15 * DAY).await, "");
    }

    #[tokio::test]
    async fn objects_of_frontends_that_are_gone_go() {
        let store = Arc::new(InMemory::new());
        let uses = FieldUse::new(store.clone());
        let now = chrono::Utc::now().timestamp();
        uses.add(&TenantId::new("t").unwrap(), "a", counts(&[("x", 1)]), now).await.unwrap();
        let left = async || store.list(None).try_collect::<Vec<_>>().await.unwrap().len();
        loaded(&uses, now + KEPT - DAY).await;
        assert_eq!(left().await, 1);
        loaded(&uses, now + KEPT + DAY).await;
        assert_eq!(left().await, 0);
    }

    #[tokio::test]
    async fn damage_and_many_names_do_no_harm() {
        let store = Arc::new(InMemory::new());
        let uses = FieldUse::new(store.clone());
        let tenant = TenantId::new("t").unwrap();
        store.put(&folder(&tenant).join("a.json"), "{".into()).await.unwrap();
        let now = chrono::Utc::now().timestamp();
        assert_eq!(loaded(&uses, now).await, "");
        let many = (0..1000).map(|number| (format!("f{number}"), number));
        uses.add(&tenant, "a", many, now).await.unwrap();
        let fields = uses.load(&tenant, now).await.unwrap();
        assert_eq!((fields.len(), fields[0].0.as_str()), (FIELDS_MAX, "f999"));
    }
}
