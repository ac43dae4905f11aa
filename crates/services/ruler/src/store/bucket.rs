//! Rule store on object storage, with Loki's layout: `rules/<tenant>/<namespace>/<group>`. The namespace and
//! group name are encoded as URL-safe base64.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _};
use parking_lot::Mutex;
use skald_model::{Error, Kind, Result, TenantId};
use skald_rpc::Precondition;
use skald_storage::layout::RULES_DIRECTORY;
use skald_storage::store::{delete_if_exists, put_if_unchanged, read_for_update, read_if_exists};

use super::{
    AsOf, NamespaceError, NamespaceRules, RuleStore, check_version, group_not_found, namespace_not_found,
    proto,
};
use crate::rules::{GroupName, GroupsByName, RuleGroup};

/// In Base64, a longer name would not fit in a file name.
const MAX_NAME_BYTES: usize = 180;
const MAX_CONCURRENT_READS: usize = 16;

/// A [`RuleStore`] with one object per rule group.
pub struct BucketRuleStore {
    store: Arc<dyn ObjectStore>,
    cache: Mutex<HashMap<Path, CachedGroup>>,
    last_listing: Mutex<BTreeMap<TenantId, Vec<ObjectMeta>>>,
}

struct CachedGroup {
    /// The version of the object that the group was decoded from.
    version: String,
    group: Arc<RuleGroup>,
}

type DecodedGroup = std::result::Result<Arc<RuleGroup>, NamespaceError>;

impl BucketRuleStore {
    /// Creates a rule store under the `rules/` prefix of `store`.
    pub fn new(store: Arc<dyn ObjectStore>) -> Self {
        Self { store, cache: Mutex::default(), last_listing: Mutex::default() }
    }

    /// Evicts the tenant's cached groups that its full listing `objects` lacks.
    fn evict_deleted(&self, tenant: &TenantId, objects: &[ObjectMeta]) {
        let listed: HashSet<_> = objects.iter().map(|object| &object.location).collect();
        let prefix = tenant_prefix(tenant);
        self.cache.lock().retain(|path, _| listed.contains(path) || !path.prefix_matches(&prefix));
    }

    /// Loads those of `objects` that are rule groups, concurrently. Omits groups that were deleted in the meantime.
    async fn load_all(&self, objects: Vec<ObjectMeta>) -> Result<GroupsByName<DecodedGroup>> {
        let mut loads = vec![];
        for object in objects {
            let Some(name) = parse_group_path(&object.location) else { continue };
            loads.push((name, object));
        }

        let loaded: GroupsByName<_> = futures::stream::iter(loads)
            .map(|(name, object)| async move { self.load(&object).await.map(|group| (name, group)) })
            .buffer_unordered(MAX_CONCURRENT_READS)
            .try_collect()
            .await?;
        Ok(loaded.into_iter().filter_map(|(name, group)| Some((name, group?))).collect())
    }

    /// Returns an object's group, from the cache if the object is unchanged. Returns `None` if it was deleted
    /// after it was listed.
    async fn load(&self, object: &ObjectMeta) -> Result<Option<DecodedGroup>> {
        let path = &object.location;
        let version = format!("{:?} {:?} {}", object.e_tag, object.last_modified, object.size);
        if let Some(cached) = self.cache.lock().get(path)
            && cached.version == version
        {
            return Ok(Some(Ok(cached.group.clone())));
        }

        let Some(bytes) = self.read(path).await? else { return Ok(None) };
        let decoded = decode_object(path, &bytes);
        if let Ok(group) = &decoded {
            self.cache.lock().insert(path.clone(), CachedGroup { version, group: group.clone() });
        }
        Ok(Some(decoded))
    }

    async fn read(&self, path: &Path) -> Result<Option<bytes::Bytes>> {
        read_if_exists(&self.store, path).await.map_err(|e| store_error("read", path, &e))
    }

    async fn list(&self, prefix: Path) -> Result<Vec<ObjectMeta>> {
        self.store.list(Some(&prefix)).try_collect().await.map_err(|e| store_error("list", &prefix, &e))
    }
}

#[async_trait]
impl RuleStore for BucketRuleStore {
    async fn tenants(&self) -> Result<Vec<TenantId>> {
        let mut listing = BTreeMap::<_, Vec<_>>::new();
        for object in self.list(Path::from(RULES_DIRECTORY)).await? {
            if let Some(tenant) = parse_tenant(&object.location) {
                listing.entry(tenant).or_default().push(object);
            }
        }

        let tenants = listing.keys().cloned().collect();
        *self.last_listing.lock() = listing;
        Ok(tenants)
    }

    async fn groups_as_of(&self, tenant: &TenantId, as_of: AsOf) -> Result<BTreeMap<String, NamespaceRules>> {
        let objects = match as_of {
            AsOf::Now => self.list(tenant_prefix(tenant)).await?,
            AsOf::LastListing => self.last_listing.lock().get(tenant).cloned().unwrap_or_default(),
        };
        self.evict_deleted(tenant, &objects);

        let mut namespaces = BTreeMap::<String, NamespaceRules>::new();
        for (GroupName { namespace, .. }, decoded) in self.load_all(objects).await? {
            let rules = namespaces.entry(namespace).or_insert_with(|| Ok(vec![]));
            // The first corrupt group makes its whole namespace invalid.
            match (rules.as_mut(), decoded) {
                (Ok(groups), Ok(group)) => groups.push(group),
                (Ok(_), Err(error)) => *rules = Err(error),
                (Err(_), _) => {}
            }
        }
        Ok(namespaces)
    }

    async fn group(&self, tenant: &TenantId, namespace: &str, name: &str) -> Result<Arc<RuleGroup>> {
        let path = group_path(tenant, namespace, name)?;
        let bytes = self.read(&path).await?.ok_or_else(group_not_found)?;
        decode_object(&path, &bytes).map_err(|error| Error::internal(error.message))
    }

    async fn set(
        &self,
        tenant: &TenantId,
        namespace: &str,
        group: &RuleGroup,
        expected: &Precondition,
    ) -> Result<()> {
        let path = group_path(tenant, namespace, &group.name)?;
        let bytes = proto::encode(tenant.as_str(), namespace, group);
        if *expected == Precondition::None {
            self.store.put(&path, bytes.into()).await.map_err(|e| store_error("write", &path, &e))?;
            return Ok(());
        }

        let previous =
            read_for_update(&self.store, &path).await.map_err(|e| store_error("read", &path, &e))?;
        let stored = previous.as_ref().map(|previous| decode_object(&path, &previous.bytes)).transpose();
        let stored = stored.map_err(|error| Error::internal(error.message))?;
        check_version(&group.name, stored.as_deref(), expected)?;

        let written = put_if_unchanged(&self.store, &path, bytes.into(), previous.as_ref()).await;
        if !written.map_err(|e| store_error("write", &path, &e))? {
            let message =
                format!("rule group {:?} has been changed in the meantime; load it again", group.name);
            return Err(Error::new(Kind::Blocked(412), message));
        }
        Ok(())
    }

    async fn delete(&self, tenant: &TenantId, namespace: &str, group: Option<&str>) -> Result<()> {
        let objects = match group {
            Some(name) => {
                // The group is not decoded, so that a corrupt one can be deleted.
                let path = group_path(tenant, namespace, name)?;
                self.read(&path).await?.ok_or_else(group_not_found)?;
                vec![path]
            }
            None => {
                let prefix = tenant_prefix(tenant).join(encode_name("namespace", namespace)?);
                let paths = self.list(prefix).await?.into_iter().map(|object| object.location);
                paths.filter(|path| parse_group_path(path).is_some()).collect()
            }
        };
        if objects.is_empty() {
            return Err(namespace_not_found());
        }

        for path in objects {
            delete_if_exists(&self.store, &path).await.map_err(|e| store_error("delete", &path, &e))?;
        }
        Ok(())
    }
}

fn decode_object(path: &Path, bytes: &[u8]) -> DecodedGroup {
    proto::decode(bytes)
        .map(Arc::new)
        .map_err(|error| NamespaceError::new(format!("corrupt rule group at {path}: {error}")))
}

fn tenant_prefix(tenant: &TenantId) -> Path {
    Path::from_iter([RULES_DIRECTORY, tenant.as_str()])
}

fn group_path(tenant: &TenantId, namespace: &str, name: &str) -> Result<Path> {
    Ok(tenant_prefix(tenant).join(encode_name("namespace", namespace)?).join(encode_name("group", name)?))
}

/// Encodes the name of a namespace or a group, as `kind` says, as one segment of a path.
fn encode_name(kind: &str, name: &str) -> Result<String> {
    if name.len() > MAX_NAME_BYTES {
        return Err(Error::invalid(format!(
            "the name of the {kind} has {} bytes; the limit is {MAX_NAME_BYTES}",
            name.len()
        )));
    }
    Ok(URL_SAFE.encode(name))
}

fn parse_tenant(location: &Path) -> Option<TenantId> {
    TenantId::new(location.parts().nth(1)?.as_ref()).ok()
}

/// The inverse of [`group_path`]. Returns `None` if the object is not a rule group.
fn parse_group_path(location: &Path) -> Option<GroupName> {
    let parts: Vec<_> = location.parts().collect();
    let [_prefix, _tenant, namespace, group] = parts.as_slice() else { return None };
    Some(GroupName { namespace: decode_name(namespace.as_ref())?, group: decode_name(group.as_ref())? })
}

fn decode_name(segment: &str) -> Option<String> {
    String::from_utf8(URL_SAFE.decode(segment).ok()?).ok()
}

fn store_error(operation: &str, path: &Path, error: &object_store::Error) -> Error {
    Error::unavailable(format!("failed to {operation} rules at {path}: {error}"))
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

    use super::*;

    fn group(name: &str) -> RuleGroup {
        RuleGroup { name: name.into(), ..RuleGroup::default() }
    }

    #[tokio::test]
    async fn stores_groups_by_tenant_and_namespace() {
        let rules = BucketRuleStore::new(Arc::new(InMemory::new()));
        let [a, b] = ["a", "b"].map(|name| TenantId::new(name).unwrap());
        for (tenant, namespace, name) in
            [(&a, "ns/ü", "two"), (&a, "ns/ü", "one"), (&a, "m", "x"), (&b, "m", "x")]
        {
            rules.set(tenant, namespace, &group(name), &Precondition::None).await.unwrap();
        }
        assert_eq!(rules.tenants().await.unwrap(), [a.clone(), b.clone()]);
        let names = |groups: BTreeMap<String, NamespaceRules>| -> Vec<String> {
            let name = |(ns, groups): (String, NamespaceRules)| {
                groups.unwrap().iter().map(|group| format!("{ns}:{}", group.name)).collect::<Vec<_>>()
            };
            groups.into_iter().flat_map(name).collect()
        };
        assert_eq!(names(rules.groups_as_of(&a, AsOf::Now).await.unwrap()), ["m:x", "ns/ü:one", "ns/ü:two"]);
        rules.delete(&a, "ns/ü", Some("one")).await.unwrap();
        let missing = rules.delete(&a, "ns/ü", Some("one")).await.unwrap_err();
        assert_eq!((missing.kind, missing.message.as_str()), (Kind::NotFound, "group does not exist"));
        rules.delete(&a, "m", None).await.unwrap();
        assert_eq!(rules.delete(&a, "m", None).await.unwrap_err().message, "group namespace does not exist");
        assert_eq!(names(rules.groups_as_of(&a, AsOf::Now).await.unwrap()), ["ns/ü:two"]);
        assert_eq!(names(rules.groups_as_of(&b, AsOf::Now).await.unwrap()), ["m:x"]);
    }

    #[tokio::test]
    async fn reloads_changed_group_and_reports_corrupt_one() {
        let store = Arc::new(InMemory::new());
        let rules = BucketRuleStore::new(store.clone());
        let tenant = TenantId::new("a").unwrap();
        rules.set(&tenant, "m", &group("x"), &Precondition::None).await.unwrap();
        rules.groups_as_of(&tenant, AsOf::Now).await.unwrap();
        rules.set(&tenant, "m", &RuleGroup { limit: 7, ..group("x") }, &Precondition::None).await.unwrap();
        assert_eq!(rules.groups_as_of(&tenant, AsOf::Now).await.unwrap()["m"].as_ref().unwrap()[0].limit, 7);
        store.put(&group_path(&tenant, "n", "y").unwrap(), "x".into()).await.unwrap();
        let groups = rules.groups_as_of(&tenant, AsOf::Now).await.unwrap();
        assert!(groups["m"].is_ok() && groups["n"].as_ref().unwrap_err().message.contains("corrupt"));
    }
}
