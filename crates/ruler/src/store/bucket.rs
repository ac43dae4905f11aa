//! Rules in an object store, laid out as Loki does: `rules/<tenant>/<namespace>/<group>`, the last two in base64 for URLs.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _};
use parking_lot::Mutex;
use skald_model::{Error, Result, TenantId};
use skald_storage::store::{delete_if_there, read_if_there};

use super::{NamespaceRules, RuleStore, message, no_group, no_namespace};
use crate::rules::RuleGroup;

const FOLDER: &str = "rules";
/// Objects that are read at a time.
const READS_MAX: usize = 16;

/// Keeps rules in an object store.
pub struct BucketRules {
    store: Arc<dyn ObjectStore>,
    /// The groups that were read, with the versions of their objects.
    known: Mutex<HashMap<Path, (String, Arc<RuleGroup>)>>,
}

impl BucketRules {
    /// Keeps rules in `store`.
    pub fn new(store: Arc<dyn ObjectStore>) -> Self {
        Self { store, known: Mutex::default() }
    }

    /// Returns the group of an object, which is read if it has changed; `None` if it was deleted since it was listed.
    async fn load(&self, object: &ObjectMeta) -> object_store::Result<Option<NamespaceGroup>> {
        let version = format!("{:?} {:?} {}", object.e_tag, object.last_modified, object.size);
        let known = self.known.lock().get(&object.location).filter(|(known, _)| *known == version).cloned();
        if let Some((_, group)) = known {
            return Ok(Some(Ok(group)));
        }
        let Some(bytes) = read_if_there(&self.store, &object.location).await? else { return Ok(None) };
        let group = match message::decode(&bytes) {
            Ok(group) => Arc::new(group),
            Err(error) => {
                return Ok(Some(Err(format!("the group at {} is damaged: {error}", object.location))));
            }
        };
        self.known.lock().insert(object.location.clone(), (version, group.clone()));
        Ok(Some(Ok(group)))
    }

    async fn list(&self, folder: Path) -> Result<Vec<ObjectMeta>> {
        self.store.list(Some(&folder)).try_collect().await.map_err(|e| failed("list", &folder, &e))
    }
}

type NamespaceGroup = std::result::Result<Arc<RuleGroup>, String>;

#[async_trait]
impl RuleStore for BucketRules {
    async fn tenants(&self) -> Result<Vec<TenantId>> {
        let folder = Path::from(FOLDER);
        let listed = self.store.list_with_delimiter(Some(&folder)).await;
        let folders = listed.map_err(|e| failed("list", &folder, &e))?.common_prefixes;
        let name = |folder: &Path| TenantId::new(folder.parts().next_back()?.as_ref()).ok();
        Ok(folders.iter().filter_map(name).collect())
    }

    async fn groups(&self, tenant: &TenantId) -> Result<BTreeMap<String, NamespaceRules>> {
        let objects = self.list(folder(tenant)).await?;
        self.known.lock().retain(|at, _| {
            !at.prefix_matches(&folder(tenant)) || objects.iter().any(|object| object.location == *at)
        });
        let named: Vec<_> = objects.into_iter().filter_map(|o| Some((names(&o.location)?, o))).collect();
        let loads = named.into_iter().map(|(names, object)| async move {
            let group = self.load(&object).await.map_err(|e| failed("read", &object.location, &e))?;
            Ok::<_, Error>((names, group))
        });
        let loaded: Vec<_> = futures::stream::iter(loads).buffer_unordered(READS_MAX).try_collect().await?;
        let loaded: BTreeMap<_, _> = loaded.into_iter().collect();
        let mut all = BTreeMap::<String, NamespaceRules>::new();
        for ((namespace, _), group) in loaded {
            let Some(group) = group else { continue };
            let groups = all.entry(namespace).or_insert_with(|| Ok(vec![]));
            match (groups.as_mut(), group) {
                (Ok(groups), Ok(group)) => groups.push(group),
                (Ok(_), Err(error)) => *groups = Err(error),
                (Err(_), _) => {}
            }
        }
        Ok(all)
    }

    async fn group(&self, tenant: &TenantId, namespace: &str, name: &str) -> Result<Arc<RuleGroup>> {
        let at = location(tenant, namespace, name);
        let bytes = read_if_there(&self.store, &at).await.map_err(|e| failed("read", &at, &e))?;
        let group = message::decode(&bytes.ok_or_else(no_group)?);
        group.map(Arc::new).map_err(|e| Error::internal(format!("the group at {at} is damaged: {e}")))
    }

    async fn set(&self, tenant: &TenantId, namespace: &str, group: &RuleGroup) -> Result<()> {
        let at = location(tenant, namespace, &group.name);
        let bytes = message::encode(tenant.as_str(), namespace, group);
        self.store.put(&at, bytes.into()).await.map(drop).map_err(|e| failed("write", &at, &e))
    }

    async fn delete(&self, tenant: &TenantId, namespace: &str, group: Option<&str>) -> Result<()> {
        let objects = match group {
            Some(name) => {
                // The group is not decoded, so that a corrupt one can be deleted.
                let at = location(tenant, namespace, name);
                read_if_there(&self.store, &at)
                    .await
                    .map_err(|e| failed("read", &at, &e))?
                    .ok_or_else(no_group)?;
                vec![at]
            }
            None => {
                let all = self.list(folder(tenant).join(URL_SAFE.encode(namespace))).await?;
                all.into_iter().map(|object| object.location).filter(|at| names(at).is_some()).collect()
            }
        };
        if objects.is_empty() {
            return Err(no_namespace());
        }
        for at in objects {
            delete_if_there(&self.store, &at).await.map_err(|e| failed("delete", &at, &e))?;
        }
        Ok(())
    }
}

fn folder(tenant: &TenantId) -> Path {
    Path::from_iter([FOLDER, tenant.as_str()])
}

fn location(tenant: &TenantId, namespace: &str, name: &str) -> Path {
    folder(tenant).join(URL_SAFE.encode(namespace)).join(URL_SAFE.encode(name))
}

/// Returns the namespace and the name of the group at a location; `None` if something else lies there.
fn names(location: &Path) -> Option<(String, String)> {
    let decoded = |part: Option<object_store::path::PathPart<'_>>| {
        String::from_utf8(URL_SAFE.decode(part?.as_ref()).ok()?).ok()
    };
    let mut parts = location.parts().skip(2);
    let names = (decoded(parts.next())?, decoded(parts.next())?);
    parts.next().is_none().then_some(names)
}

fn failed(what: &str, at: &Path, error: &object_store::Error) -> Error {
    Error::unavailable(format!("failed to {what} rules at {at}: {error}"))
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;
    use skald_model::Kind;

    use super::*;

    fn group(name: &str) -> RuleGroup {
        RuleGroup { name: name.into(), ..RuleGroup::default() }
    }

    #[tokio::test]
    async fn groups_are_kept_by_tenant_and_namespace() {
        let rules = BucketRules::new(Arc::new(InMemory::new()));
        let [a, b] = ["a", "b"].map(|name| TenantId::new(name).unwrap());
        for (tenant, namespace, name) in
            [(&a, "ns/ü", "two"), (&a, "ns/ü", "one"), (&a, "m", "x"), (&b, "m", "x")]
        {
            rules.set(tenant, namespace, &group(name)).await.unwrap();
        }
        assert_eq!(rules.tenants().await.unwrap(), [a.clone(), b.clone()]);
        let names = |groups: BTreeMap<String, NamespaceRules>| -> Vec<String> {
            let name = |(ns, groups): (String, NamespaceRules)| {
                groups.unwrap().iter().map(|group| format!("{ns}:{}", group.name)).collect::<Vec<_>>()
            };
            groups.into_iter().flat_map(name).collect()
        };
        assert_eq!(names(rules.groups(&a).await.unwrap()), ["m:x", "ns/ü:one", "ns/ü:two"]);
        rules.delete(&a, "ns/ü", Some("one")).await.unwrap();
        let missing = rules.delete(&a, "ns/ü", Some("one")).await.unwrap_err();
        assert_eq!((missing.kind, missing.message.as_str()), (Kind::NotFound, "group does not exist"));
        rules.delete(&a, "m", None).await.unwrap();
        assert_eq!(rules.delete(&a, "m", None).await.unwrap_err().message, "group namespace does not exist");
        assert_eq!(names(rules.groups(&a).await.unwrap()), ["ns/ü:two"]);
        assert_eq!(names(rules.groups(&b).await.unwrap()), ["m:x"]);
    }

    #[tokio::test]
    async fn a_changed_group_is_read_again_and_a_damaged_one_is_told() {
        let store = Arc::new(InMemory::new());
        let rules = BucketRules::new(store.clone());
        let tenant = TenantId::new("a").unwrap();
        rules.set(&tenant, "m", &group("x")).await.unwrap();
        rules.groups(&tenant).await.unwrap();
        rules.set(&tenant, "m", &RuleGroup { limit: 7, ..group("x") }).await.unwrap();
        assert_eq!(rules.groups(&tenant).await.unwrap()["m"].as_ref().unwrap()[0].limit, 7);
        store.put(&location(&tenant, "n", "y"), "x".into()).await.unwrap();
        let groups = rules.groups(&tenant).await.unwrap();
        assert!(groups["m"].is_ok() && groups["n"].as_ref().unwrap_err().contains("damaged"));
    }
}
