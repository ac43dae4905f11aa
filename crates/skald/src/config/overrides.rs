//! The limits of single tenants in `runtime_config.file`, which is read again while the process runs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use prometheus::{IntGauge, Registry};
use serde_json::{Map, Value};
use skald_model::limits::TenantLimits;
use skald_model::{Limits, TenantId};
use skald_runtime::reload::{FileSource, FileWatcher};
use skald_runtime::{Instruments, Tasks};

use super::{Config, Error, LimitsSection, RuntimeConfig, as_tree, keys, read, secrets, yaml, yaml_of};

/// Knows the limits of each tenant. While a file cannot be read or is wrong, the last good one counts.
pub(crate) struct Overrides(Arc<FileWatcher<Files>>);

/// The files, and the limits that they change.
struct Files {
    base: LimitsSection,
    paths: Vec<PathBuf>,
    usable: IntGauge,
    set_aside: IntGauge,
}

#[derive(Default)]
struct Tenants {
    limits: HashMap<TenantId, Arc<Limits>>,
    /// The limits that differ from those of all tenants, as the files have them.
    changes: BTreeMap<TenantId, Changes>,
}

/// The limits that `/runtime_config` shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LimitsView {
    /// All limits of each tenant that has limits of its own.
    All,
    /// Only the limits that a tenant has of its own.
    Own,
}

impl Overrides {
    /// Reads the files for the first time. The limits of a tenant that are wrong are set aside, so that the others can work.
    ///
    /// # Errors
    /// Fails if a file cannot be read or has no tenants, because there is no earlier one to go on with.
    pub(crate) fn load(
        base: LimitsSection,
        config: &RuntimeConfig,
        registry: &Registry,
    ) -> Result<Arc<Self>, Error> {
        let paths =
            config.file.split(',').map(str::trim).filter(|f| !f.is_empty()).map(PathBuf::from).collect();
        let gauge = |name, help| Instruments(registry).gauge(name, help).map_err(|e| Error(e.to_string()));
        let usable = gauge(
            "loki_runtime_config_last_reload_successful",
            "Whether the last reading of runtime_config.file succeeded.",
        )?;
        let set_aside = gauge(
            "skald_runtime_config_tenants_set_aside",
            "Tenants whose limits in runtime_config.file were wrong at the start, and do not count.",
        )?;
        let files = FileWatcher::load(Files { base, paths, usable, set_aside })?;
        Ok(Arc::new(Self(Arc::new(files))))
    }

    /// Checks the files as a reload does, which accepts no tenant with invalid limits.
    ///
    /// # Errors
    /// Fails if a file cannot be read, or with the first invalid limit.
    pub(crate) fn verify(&self) -> Result<(), Error> {
        let files = self.0.source();
        files.make(&files.read()?).map(drop)
    }

    /// Reads the files again when they change, as long as `tasks` live.
    pub(crate) fn watch(&self, tasks: &Tasks, period: std::time::Duration) {
        if !self.0.source().paths.is_empty() && !period.is_zero() {
            self.0.clone().watch(tasks, period);
        }
    }

    /// Returns the limits of one tenant as YAML.
    pub(crate) fn limits_to_yaml(&self, tenant: &TenantId) -> String {
        yaml_of(&secrets::masked(Value::Object(LimitsSection::to_text(&self.of(tenant)))))
    }

    /// Returns the limits of all tenants that have some of their own, as YAML.
    pub(crate) fn to_yaml(&self, shown: LimitsView) -> String {
        let tenants = self.0.current();
        let limits = |(tenant, changes): (&TenantId, &Changes)| {
            let shown = match shown {
                LimitsView::All => LimitsSection::to_text(&self.of(tenant)),
                LimitsView::Own => changes.clone(),
            };
            (tenant.to_string(), Value::Object(shown))
        };
        let overrides: Map<String, Value> = tenants.changes.iter().map(limits).collect();
        let tree = Map::from_iter([("overrides".to_owned(), Value::Object(overrides))]);
        yaml_of(&secrets::masked(Value::Object(tree)))
    }
}

impl FileSource for Files {
    type Files = Vec<String>;
    type Value = Tenants;
    type Error = Error;

    fn setting(&self) -> &str {
        "runtime_config.file"
    }

    fn read(&self) -> Result<Vec<String>, Error> {
        self.paths.iter().map(|f| read(f)).collect()
    }

    fn make(&self, texts: &Vec<String>) -> Result<Tenants, Error> {
        let tenants = self.tenants(texts, &mut |_, error| Err(error))?;
        self.set_aside.set(0);
        Ok(tenants)
    }

    fn make_first(&self, texts: &Vec<String>) -> Result<Tenants, Error> {
        let mut wrong = BTreeSet::new();
        let mut tenants = self.tenants(texts, &mut |tenant, error| {
            tracing::error!(tenant, %error, "the limits of a tenant are wrong and do not count; nothing of it expires");
            wrong.insert(tenant.to_owned());
            Ok(())
        })?;
        self.set_aside.set(wrong.len() as i64);
        // Its own periods may be longer than those of all tenants.
        let keeps_all = Limits {
            retention_period: 0,
            retention_bytes: 0,
            retention_stream: vec![],
            ..(*self.base.0).clone()
        };
        let keeps_all = Arc::new(keeps_all);
        for tenant in wrong.iter().filter_map(|tenant| TenantId::new(tenant).ok()) {
            tenants.changes.remove(&tenant);
            tenants.limits.insert(tenant, keeps_all.clone());
        }
        Ok(tenants)
    }

    fn summary(&self, tenants: &Tenants) -> String {
        format!("limits of {} tenants", tenants.limits.len())
    }

    fn checked(&self, usable: bool) {
        self.usable.set(i64::from(usable));
    }
}

impl Files {
    /// Makes the limits of all tenants. `refuse` is told of each tenant whose limits are wrong, and decides whether to go on.
    fn tenants(
        &self,
        texts: &[String],
        refuse: &mut dyn FnMut(&str, Error) -> Result<(), Error>,
    ) -> Result<Tenants, Error> {
        let mut changes = BTreeMap::<TenantId, Changes>::new();
        for (file, text) in self.paths.iter().zip(texts) {
            for (name, limits) in parse(file, text)? {
                match limits {
                    Ok((tenant, limits)) => changes.entry(tenant).or_default().extend(limits),
                    Err(error) => refuse(&name, error)?,
                }
            }
        }
        let mut limits = HashMap::new();
        for (tenant, changes) in &changes {
            match self.base.with(changes) {
                Ok(all) => drop(limits.insert(tenant.clone(), Arc::new(all))),
                Err(e) => refuse(tenant.as_str(), Error(format!("overrides of tenant {tenant}: {e}")))?,
            }
        }
        Ok(Tenants { limits, changes })
    }
}

impl TenantLimits for Overrides {
    fn of(&self, tenant: &TenantId) -> Arc<Limits> {
        self.0.current().limits.get(tenant).unwrap_or(&self.0.source().base.0).clone()
    }
}

/// The limits of a tenant that differ from those of all tenants, as the file has them.
type Changes = Map<String, Value>;

/// The name of a tenant, and its changed limits if they can be read.
type ReadChanges = (String, Result<(TenantId, Changes), Error>);

/// Reads the changed limits of each tenant from a file.
fn parse(file: &Path, text: &str) -> Result<Vec<ReadChanges>, Error> {
    let name = file.display();
    let fail = |text: String| Error(format!("{name}: {text}"));
    let Value::Object(tree) = yaml::parse(text).map_err(fail)? else { return Ok(Vec::new()) };
    // In Loki, `configs` and the like switch on logging for single tenants, which Skald does not have.
    let ignored = ["configs", "multi_kv_config"];
    if let Some(other) = tree.keys().find(|k| *k != "overrides" && !ignored.contains(&k.as_str())) {
        return Err(fail(format!("unknown key {other}; expected overrides")));
    }
    let overrides = match tree.get("overrides") {
        None => return Ok(Vec::new()),
        Some(Value::Object(map)) => map,
        Some(_) => return Err(fail("overrides: expected tenants with their limits".into())),
    };
    let defaults = as_tree(&Config::default());
    let of_tenant = |(tenant, limits): (&String, &Value)| {
        let place = format!("overrides.{tenant}");
        let id = TenantId::new(tenant).map_err(|e| fail(format!("{place}: {e}")))?;
        let mut limits = Value::Object(Map::from_iter([("limits_config".to_owned(), limits.clone())]));
        let unused = keys::check(&mut limits, &defaults, None)
            .map_err(|e| fail(e.replace("limits_config.", &format!("{place}."))))?;
        if !unused.is_empty() {
            let keys: Vec<_> = unused.iter().map(|u| u.name.replace("limits_config.", "")).collect();
            let keys = keys.join(", ");
            tracing::warn!(file = %name, tenant, keys, "limits that have no effect in Skald");
        }
        match limits.get("limits_config") {
            Some(Value::Object(map)) => Ok((id, map.clone())),
            _ => Err(fail(format!("{place}: expected limits with their values"))),
        }
    };
    Ok(overrides.iter().map(|tenant| (tenant.0.clone(), of_tenant(tenant))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tenant(id: &str) -> TenantId {
        TenantId::new(id).unwrap()
    }

    fn overrides(file: &Path) -> Result<Arc<Overrides>, Error> {
        let config = RuntimeConfig { file: file.display().to_string(), ..RuntimeConfig::default() };
        Overrides::load(LimitsSection::default(), &config, &Registry::new())
    }

    #[test]
    fn tenants_have_limits_of_their_own_and_the_last_good_file_counts() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("overrides.yaml");
        std::fs::write(
            &file,
            "overrides:\n  a:\n    max_line_size: 1KB\n    retention_period: 24h\n  \"7\": {}\n",
        )
        .unwrap();
        let limits = overrides(&file).unwrap();
        assert_eq!(limits.of(&tenant("a")).max_line_size, 1024);
        assert_eq!(limits.of(&tenant("b")).max_line_size, 256 << 10);
        assert_eq!(limits.of(&tenant("a")).query_timeout, limits.of(&tenant("b")).query_timeout);

        assert!(limits.limits_to_yaml(&tenant("a")).contains("\nmax_line_size: 1KB\n"));
        assert_eq!(limits.of(&tenant("a")).retention_period, 86_400_000_000_000);
        assert_eq!(
            limits.to_yaml(LimitsView::Own),
            "overrides:\n  '7': {}\n  a:\n    max_line_size: 1KB\n    retention_period: 24h\n"
        );
        assert!(limits.to_yaml(LimitsView::All).contains("query_timeout: 1m"));

        std::fs::write(&file, "overrides:\n  a:\n    max_line_sise: 2KB\n").unwrap();
        assert!(limits.0.look().unwrap().is_none());
        let error = limits.0.look().err().unwrap().to_string();
        assert!(error.contains("overrides.a.max_line_sise") && error.contains("max_line_size"), "{error}");
        let usable = || limits.0.source().usable.get();
        assert_eq!(usable(), 0);
        assert_eq!(limits.of(&tenant("a")).max_line_size, 1024);

        std::fs::write(&file, "overrides:\n  a:\n    max_line_size: 2KB\n").unwrap();
        assert!(limits.0.look().unwrap().is_none() && limits.0.look().unwrap().is_some());
        assert_eq!(limits.of(&tenant("a")).max_line_size, 2048);
        assert_eq!(usable(), 1);
    }

    #[test]
    fn files_are_merged_and_sections_changed_key_by_key() {
        let dir = tempfile::tempdir().unwrap();
        let (one, two) = (dir.path().join("one.yaml"), dir.path().join("two.yaml"));
        std::fs::write(&one, "overrides: {a: {max_line_size: 1KB, shard_streams: {enabled: false}}}")
            .unwrap();
        std::fs::write(&two, "overrides: {a: {max_line_size: 2KB}, b: {policy_enforced_labels: {p: [x]}}}")
            .unwrap();
        let file = format!("{},{}", one.display(), two.display());
        let config = RuntimeConfig { file, ..RuntimeConfig::default() };
        let limits = Overrides::load(LimitsSection::default(), &config, &Registry::new()).unwrap();
        let (a, b) = (limits.of(&tenant("a")), limits.of(&tenant("b")));
        assert_eq!((a.max_line_size, a.shard_streams.enabled), (2048, false));
        assert_eq!(a.shard_streams.desired_rate, 1536 << 10);
        assert_eq!(b.policy_enforced_labels["p"], ["x"]);
    }

    #[test]
    fn a_file_that_is_wrong_at_start_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        assert!(overrides(&dir.path().join("missing.yaml")).is_err());
        let file = dir.path().join("wrong.yaml");
        for text in ["overrides: 7", "tenants: {}", "overrides: {a: {", "\0"] {
            std::fs::write(&file, text).unwrap();
            assert!(overrides(&file).is_err(), "{text}");
        }
    }

    #[test]
    fn a_tenant_whose_limits_are_wrong_at_start_keeps_its_data_and_hinders_nobody() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("wrong.yaml");
        let base =
            LimitsSection(Arc::new(Limits { retention_period: 86_400_000_000_000, ..Limits::default() }));
        for wrong in
            ["a/b: {}", "a: 1", "a: {query_timeout: x}", "a: {max_line_sise: 1}", "a: {blocked_queries: 7}"]
        {
            std::fs::write(&file, format!("overrides: {{{wrong}, b: {{max_line_size: 2KB}}}}")).unwrap();
            let config = RuntimeConfig { file: file.display().to_string(), ..RuntimeConfig::default() };
            let limits = Overrides::load(base.clone(), &config, &Registry::new()).unwrap();
            assert_eq!(limits.of(&tenant("b")).max_line_size, 2048, "{wrong}");
            assert_eq!(limits.of(&tenant("c")).retention_period, base.0.retention_period);
            assert_eq!(limits.0.source().set_aside.get(), 1, "{wrong}");
            assert!(limits.verify().is_err(), "{wrong}");
            if !wrong.starts_with("a/b") {
                assert_eq!(limits.of(&tenant("a")).retention_period, 0, "{wrong}");
            }
        }
    }
}
