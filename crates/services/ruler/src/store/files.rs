//! Read-only rule store on the local file system: one directory per tenant, one file per namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::bail;
use async_trait::async_trait;
use parking_lot::Mutex;
use skald_model::{Error, Result, TenantId};
use skald_rpc::Precondition;

use super::{AsOf, NamespaceError, NamespaceRules, RuleStore};
use crate::rules::{RuleGroup, parse_file};

/// Larger rule files are rejected.
const MAX_FILE_BYTES: u64 = 16 << 20;
/// How deep to look for rule files in a misplaced directory. The bound also ends a loop of symbolic links.
const MAX_MISPLACED_DEPTH: usize = 3;

/// A read-only [`RuleStore`] that loads `<directory>/<tenant>/<namespace>`.
pub struct LocalRuleStore {
    directory: PathBuf,
    /// If multi-tenancy is disabled, the only tenant that has logs.
    only_tenant: Option<String>,
    last_scan: Mutex<Scan>,
}

/// What keeps rules from loading.
#[derive(Default)]
struct Scan {
    /// The misplaced files and directories.
    misplaced: BTreeSet<PathBuf>,
    /// The rule files among them, or the first in each directory.
    misplaced_files: Vec<PathBuf>,
    is_missing: bool,
}

impl LocalRuleStore {
    /// Creates a store rooted at `directory`, which need not exist yet.
    /// It warns about the directories of tenants other than `only_tenant`, whose rules see no logs.
    pub fn new(directory: PathBuf, only_tenant: Option<String>) -> Self {
        Self { directory, only_tenant, last_scan: Mutex::default() }
    }

    /// Warns once about each path whose rules have no effect.
    async fn report_misplaced(&self) {
        let only_tenant = self.only_tenant.clone();
        let search = move |directory: &Path| {
            let misplaced = find_misplaced(directory, only_tenant.as_deref())?;
            let files = misplaced.iter().filter_map(|path| find_rule_file(path, MAX_MISPLACED_DEPTH));
            Ok(Scan { misplaced_files: files.collect(), misplaced, is_missing: !directory.is_dir() })
        };
        // Loading the rules reports the same error.
        let Ok(scan) = self.read_blocking(search).await else { return };

        let expected = self.expected_directory();
        let mut last_scan = self.last_scan.lock();
        for path in scan.misplaced.difference(&last_scan.misplaced) {
            tracing::warn!(path = %path.display(), "rules here have no effect; put their files directly into {}", expected.display());
        }
        *last_scan = scan;
    }

    fn expected_directory(&self) -> PathBuf {
        self.directory.join(self.only_tenant.as_deref().unwrap_or("TENANT"))
    }

    async fn read_blocking<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let directory = self.directory.clone();
        let result = skald_runtime::blocking(move || read(&directory)).await;
        result.map_err(io::Error::other).flatten().map_err(|error| {
            Error::unavailable(format!("failed to read rules from {}: {error}", self.directory.display()))
        })
    }
}

#[async_trait]
impl RuleStore for LocalRuleStore {
    async fn tenants(&self) -> Result<Vec<TenantId>> {
        self.report_misplaced().await;
        self.read_blocking(list_tenants).await
    }

    fn misplaced(&self) -> Vec<String> {
        let expected = self.expected_directory();
        let describe = |path: &PathBuf| {
            format!("{} has no effect unless it is directly in {}", path.display(), expected.display())
        };
        let scan = self.last_scan.lock();
        let missing = format!("the rule directory {} does not exist", self.directory.display());
        scan.misplaced_files.iter().map(describe).chain(scan.is_missing.then_some(missing)).collect()
    }

    async fn groups_as_of(&self, tenant: &TenantId, _: AsOf) -> Result<BTreeMap<String, NamespaceRules>> {
        let tenant = tenant.clone();
        self.read_blocking(move |directory| read_namespaces(&directory.join(tenant.as_str()))).await
    }

    async fn group(&self, _: &TenantId, _: &str, _: &str) -> Result<Arc<RuleGroup>> {
        Err(Error::invalid("GetRuleGroup unsupported in rule local store"))
    }

    async fn set(&self, _: &TenantId, _: &str, _: &RuleGroup, _: &Precondition) -> Result<()> {
        Err(Error::internal("SetRuleGroup unsupported in rule local store"))
    }

    async fn delete(&self, _: &TenantId, _: &str, group: Option<&str>) -> Result<()> {
        let method = if group.is_some() { "DeleteRuleGroup" } else { "DeleteNamespace" };
        Err(Error::internal(format!("{method} unsupported in rule local store")))
    }
}

/// Returns the paths below `directory` that are neither a tenant's directory nor a file in one.
fn find_misplaced(directory: &Path, only_tenant: Option<&str>) -> io::Result<BTreeSet<PathBuf>> {
    let mut misplaced = BTreeSet::new();
    for path in list_visible(directory)? {
        let has_logs = parse_tenant(&path).is_some_and(|tenant| {
            tenant.is_audit() || only_tenant.is_none_or(|only| only == tenant.as_str())
        });
        if has_logs && path.is_dir() {
            misplaced.extend(list_visible(&path)?.into_iter().filter(|path| !is_namespace(path)));
        } else {
            misplaced.insert(path);
        }
    }
    Ok(misplaced)
}

/// Returns the first file with valid rules at or below `path`. Other files, such as a README or `lost+found`, may be anywhere.
fn find_rule_file(path: &Path, depth: usize) -> Option<PathBuf> {
    if path.is_file() {
        return read_file(path).is_ok_and(|groups| !groups.is_empty()).then(|| path.to_owned());
    }
    let depth = depth.checked_sub(1)?;
    list_visible(path).ok()?.iter().find_map(|path| find_rule_file(path, depth))
}

fn list_tenants(directory: &Path) -> io::Result<Vec<TenantId>> {
    let tenant_dirs = list_visible(directory)?.into_iter().filter(|path| path.is_dir());
    Ok(tenant_dirs.filter_map(|path| parse_tenant(&path)).collect())
}

fn parse_tenant(tenant_dir: &Path) -> Option<TenantId> {
    TenantId::new(tenant_dir.file_name()?.to_str()?).ok()
}

/// A link whose target is gone counts, so that it fails to load instead of vanishing with its rules.
fn is_namespace(path: &Path) -> bool {
    path.is_file() || (path.is_symlink() && !path.exists())
}

fn read_namespaces(tenant_dir: &Path) -> io::Result<BTreeMap<String, NamespaceRules>> {
    let mut namespaces = BTreeMap::new();
    for path in list_visible(tenant_dir)?.iter().filter(|path| is_namespace(path)) {
        let Some(name) = path.file_name() else { continue };
        let rules = read_file(path)
            .map_err(|error| NamespaceError::new(format!("error parsing {}: {error}", path.display())));
        namespaces.insert(name.to_string_lossy().into_owned(), rules);
    }
    Ok(namespaces)
}

fn read_file(path: &Path) -> anyhow::Result<Vec<Arc<RuleGroup>>> {
    let length = fs::metadata(path)?.len();
    if length > MAX_FILE_BYTES {
        bail!("rule file too large: {length} bytes, limit is {MAX_FILE_BYTES}");
    }

    let groups = parse_file(&fs::read_to_string(path)?)?;
    Ok(groups.into_iter().map(Arc::new).collect())
}

/// Lists a directory in sorted order; a missing directory is empty. Skips hidden entries, because Kubernetes
/// mounts a ConfigMap's files as symlinks into a hidden directory.
fn list_visible(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(vec![]),
        Err(error) => return Err(error),
    };

    let mut paths = entries.map(|entry| entry.map(|entry| entry.path())).collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        // Editors and atomic file replacement create temporary files that end in a tilde.
        !name.starts_with('.') && !name.ends_with('~')
    });
    paths.sort();
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn isolates_invalid_file_to_its_namespace() {
        let directory = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = directory.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("t/a.yml", "groups:\n- name: g\n  rules:\n  - record: r\n    expr: '1'\n");
        write("t/b", "groups: [");
        write("t/.hidden", "groups: [");
        write("t/folder/c.yml", "");
        let rules = LocalRuleStore::new(directory.path().to_owned(), None);
        let tenants = rules.tenants().await.unwrap();
        assert_eq!(tenants, [TenantId::new("t").unwrap()]);
        let groups = rules.groups_as_of(&tenants[0], AsOf::Now).await.unwrap();
        assert_eq!(groups.keys().collect::<Vec<_>>(), ["a.yml", "b"]);
        assert_eq!(groups["a.yml"].as_ref().unwrap()[0].name, "g");
        assert!(groups["b"].as_ref().unwrap_err().message.starts_with("error parsing /"));
        assert!(rules.groups_as_of(&TenantId::new("u").unwrap(), AsOf::Now).await.unwrap().is_empty());
        assert!(LocalRuleStore::new("/none".into(), None).tenants().await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn only_a_misplaced_file_with_rules_is_a_fault() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        fs::create_dir_all(root.join("lost+found")).unwrap();
        fs::write(root.join("README"), "Put rules into fake/.").unwrap();
        let rules = LocalRuleStore::new(root.to_owned(), Some("fake".to_owned()));
        rules.tenants().await.unwrap();
        assert!(rules.misplaced().is_empty());

        fs::create_dir_all(root.join("team")).unwrap();
        fs::write(root.join("team/a.yml"), "groups: [{name: g, rules: [{record: r, expr: '1'}]}]").unwrap();
        rules.tenants().await.unwrap();
        let root = root.display();
        assert_eq!(
            rules.misplaced(),
            [format!("{root}/team/a.yml has no effect unless it is directly in {root}/fake")]
        );
    }

    #[tokio::test]
    async fn rules_do_not_vanish_in_silence() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("rules");
        let rules = LocalRuleStore::new(root.clone(), None);
        let missing = [format!("the rule directory {} does not exist", root.display())];
        rules.tenants().await.unwrap();
        assert_eq!(rules.misplaced(), missing);

        fs::create_dir_all(root.join("t")).unwrap();
        std::os::unix::fs::symlink("moved.yml", root.join("t/a.yml")).unwrap();
        let tenants = rules.tenants().await.unwrap();
        assert!(rules.groups_as_of(&tenants[0], AsOf::Now).await.unwrap()["a.yml"].is_err());
        assert!(rules.misplaced().is_empty());

        fs::remove_dir_all(&root).unwrap();
        rules.tenants().await.unwrap();
        assert_eq!(rules.misplaced(), missing);
    }

    #[test]
    fn finds_rules_outside_the_tenant_directory() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        for file in ["fake/a.yaml", "beside.yaml", "fake/nested/a.yaml", "other/a.yaml", "..data/a.yaml"] {
            fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
            fs::write(root.join(file), "").unwrap();
        }

        let mut expected = BTreeSet::from([root.join("beside.yaml"), root.join("fake/nested")]);
        assert_eq!(find_misplaced(root, None).unwrap(), expected);
        expected.insert(root.join("other"));
        assert_eq!(find_misplaced(root, Some("fake")).unwrap(), expected);
    }
}
