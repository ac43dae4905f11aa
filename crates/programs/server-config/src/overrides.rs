//! Per-tenant limit overrides from `runtime_config.file`, reloaded at runtime.
//!
//! Losing an override can shorten a tenant's retention period, and expired entries cannot be recovered. Retention
//! is therefore *paused* for a grace period when a retention override disappears or a file looks truncated at
//! startup: the affected tenants temporarily get limits under which nothing expires.

mod known_failures;
mod retention_grace;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Error, Result, anyhow, ensure};
use parking_lot::Mutex;
use prometheus::{IntGauge, Registry};
use serde_json::{Map, Value};
use skald_model::limits::{RuleAction, TenantLimits};
use skald_model::{Limits, TenantId};
use skald_runtime::reload::{FileSource, FileWatcher};
use skald_runtime::{Metric, Tasks};
use tokio::time::Instant;

use self::known_failures::KnownFailuresFile;
use self::retention_grace::{GRACE_PERIOD, Paused, RetentionGrace, without_retention};
use super::file::{ConfigFile, read_file};
use super::limits::{RULER_SETTINGS, to_config_map};
use super::{Config, LimitsSection, RuntimeConfig, keys, to_tree, tree_to_yaml};

/// The top-level keys of a file. Only the first has an effect: Loki's other runtime settings, such as
/// per-tenant logging in `configs`, do not apply to Skald.
const KNOWN_SECTIONS: [&str; 3] = ["overrides", "configs", "multi_kv_config"];
/// The HTTP status on which clients keep a push and send it again.
const RETRYABLE_STATUS: u16 = 503;

/// Provides the limits of each tenant. If a reload fails, the last valid overrides stay in effect.
pub struct Overrides {
    files: Arc<FileWatcher<OverrideFiles>>,
    known_failures: Option<Arc<FileWatcher<KnownFailuresFile>>>,
}

/// The override files and the default limits that they apply to.
struct OverrideFiles {
    base: LimitsSection,
    audit_base: LimitsSection,
    paths: Vec<PathBuf>,
    last_reload_successful: IntGauge,
    invalid_tenants: IntGauge,
    grace: Mutex<RetentionGrace>,
    /// The names of the masks that are in force, for each tenant with overrides.
    masks: Mutex<BTreeMap<TenantId, BTreeSet<String>>>,
}

#[derive(Default)]
struct TenantOverrides {
    limits: HashMap<TenantId, Arc<Limits>>,
    /// Each tenant's overrides, in the file format. The ruler's settings are not redacted.
    overrides: BTreeMap<TenantId, LimitOverrides>,
    /// Temporary limits for the tenants whose retention override has recently disappeared.
    paused: HashMap<TenantId, Paused>,
    /// Temporary limits for all tenants without overrides. Set if a file looked truncated at startup, because any
    /// tenant may then be missing from it.
    paused_default: Option<Paused>,
}

/// The limits that `/runtime_config` shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitsView {
    /// All effective limits of each tenant that has overrides.
    All,
    /// Only the overridden limits.
    Diff,
}

impl Overrides {
    /// Loads the files at startup. Invalid overrides of one tenant are skipped so that they do not affect
    /// other tenants.
    ///
    /// # Errors
    /// Fails if a file cannot be read or parsed, because there is no earlier version to fall back to.
    pub fn load(base: LimitsSection, config: &RuntimeConfig, registry: &Registry) -> Result<Arc<Self>> {
        let last_reload_successful = Metric::new(
            "loki_runtime_config_last_reload_successful",
            "Whether the last reload of runtime_config.file succeeded.",
        )
        .register(registry)?;
        let invalid_tenants = Metric::new("skald_runtime_config_invalid_tenants", "Number of tenants whose overrides in runtime_config.file were invalid at startup and are ignored.").register(registry)?;

        let audit_base = base.for_audit().map_err(|error| anyhow!("audit.retention_period: {error}"))?;
        let files = FileWatcher::load(OverrideFiles {
            base,
            audit_base,
            paths: config.paths(),
            last_reload_successful,
            invalid_tenants,
            grace: Mutex::default(),
            masks: Mutex::default(),
        })?;

        let last_reload_successful: IntGauge = Metric::new(
            "skald_known_failures_last_reload_successful",
            "Whether the last reload of runtime_config.known_failures_file succeeded.",
        )
        .register(registry)?;
        last_reload_successful.set(1);
        let known_failures = match config.known_failures_file.as_str() {
            "" => None,
            path => Some(Arc::new(FileWatcher::load(KnownFailuresFile {
                path: path.into(),
                last_reload_successful,
            })?)),
        };
        Ok(Arc::new(Self { files: Arc::new(files), known_failures }))
    }

    /// Validates the files as strictly as a reload, which rejects invalid overrides of any tenant.
    ///
    /// # Errors
    /// Fails if a file cannot be read, or with the first invalid limit.
    pub fn verify(&self) -> Result<()> {
        let files = self.files.source();
        files.build(&files.read()?)?;
        Ok(())
    }

    /// Polls the files every `period` and reloads them when they change, until `tasks` shuts down.
    pub fn watch(&self, tasks: &Tasks, period: std::time::Duration) {
        if let Some(file) = &self.known_failures
            && !period.is_zero()
        {
            file.clone().watch(tasks, period);
        }
        if !self.files.source().paths.is_empty() && !period.is_zero() {
            self.files.clone().watch(tasks, period);
        }
    }

    /// Returns the limits of one tenant as YAML.
    pub fn limits_to_yaml(&self, tenant: &TenantId) -> String {
        tree_to_yaml(&Value::Object(to_config_map(&self.for_tenant(tenant))))
    }

    /// Returns the limits of all tenants with overrides as YAML.
    pub fn to_yaml(&self, view: LimitsView) -> String {
        let mut tenants = Map::new();
        for (tenant, overrides) in &self.files.current().overrides {
            let effective = to_config_map(&self.for_tenant(tenant));
            let shown = match view {
                LimitsView::All => effective,
                LimitsView::Diff => redact(overrides, &effective),
            };
            tenants.insert(tenant.to_string(), Value::Object(shown));
        }
        tree_to_yaml(&serde_json::json!({ "overrides": tenants }))
    }
}

/// Replaces the ruler's settings in `overrides`, which may contain secrets, with those in `redacted`.
fn redact(overrides: &LimitOverrides, redacted: &Map<String, Value>) -> LimitOverrides {
    let mut overrides = overrides.clone();
    for key in RULER_SETTINGS {
        if let Some(value) = overrides.get_mut(key) {
            *value = redacted[key].clone();
        }
    }
    overrides
}

impl FileSource for OverrideFiles {
    type Files = Vec<String>;
    type Value = TenantOverrides;
    type Error = Error;

    fn setting(&self) -> &str {
        "runtime_config.file"
    }

    fn read(&self) -> Result<Vec<String>> {
        self.paths.iter().map(|path| read_file(path)).collect()
    }

    fn build(&self, contents: &Vec<String>) -> Result<TenantOverrides> {
        let tenants = self.build_overrides(contents, &mut |_, error| Err(error))?;
        self.invalid_tenants.set(0);
        Ok(tenants)
    }

    fn build_initial(&self, contents: &Vec<String>) -> Result<TenantOverrides> {
        let mut invalid = BTreeSet::new();
        let mut tenants = self.build_overrides(contents, &mut |tenant, error| {
            tracing::error!(tenant, %error, "ignoring invalid overrides and disabling retention for tenant");
            invalid.insert(tenant.to_owned());
            Ok(())
        })?;
        self.invalid_tenants.set(invalid.len() as i64);

        // Disable retention: the ignored overrides may specify longer periods than the defaults.
        for tenant in invalid.iter().filter_map(|tenant| TenantId::new(tenant).ok()) {
            let mut fallback = without_retention(&self.base_for(&tenant).limits);
            if self.sets_key(contents, &tenant, &["ruler_chan"])? {
                tracing::error!(%tenant, "sending nothing to channels until the overrides are valid, because they set their own");
                fallback.ruler_channels = "{}".into();
            }
            if self.sets_key(contents, &tenant, &["mask", "ingestion_rule"])? {
                tracing::error!(%tenant, "rejecting pushes until the overrides are valid, because they set ingestion rules");
                fallback.block_ingestion_until = i64::MAX;
                fallback.block_ingestion_status_code = RETRYABLE_STATUS;
            }
            tenants.overrides.remove(&tenant);
            tenants.limits.insert(tenant, Arc::new(fallback));
        }

        if contents.iter().any(|text| looks_truncated(text)) {
            tracing::warn!(
                "runtime_config.file is empty or truncated, so its masks are off, and retention is paused for an hour or until the file changes; if there are no overrides, write `overrides: {{}}`"
            );
            tenants.paused_default = Some(Paused::new(&self.base.limits, Instant::now() + GRACE_PERIOD));
        }
        Ok(tenants)
    }

    fn summary(&self, tenants: &TenantOverrides) -> String {
        format!("overrides for {} tenants", tenants.limits.len())
    }

    fn on_poll(&self, succeeded: bool) {
        self.last_reload_successful.set(i64::from(succeeded));
    }
}

impl OverrideFiles {
    /// Returns the limits that the overrides of `tenant` apply to.
    fn base_for(&self, tenant: &TenantId) -> &LimitsSection {
        if tenant.is_audit() { &self.audit_base } else { &self.base }
    }

    /// Returns `true` if the overrides of `tenant` have a key, even a misspelled one, that begins with one of `prefixes`.
    fn sets_key(&self, contents: &[String], tenant: &TenantId, prefixes: &[&str]) -> Result<bool> {
        let is_wanted = |key: &String| prefixes.iter().any(|prefix| key.starts_with(prefix));
        for (path, text) in self.paths.iter().zip(contents) {
            for (name, section) in tenant_sections(&ConfigFile::parse(path, text)?)? {
                if name == tenant.as_str()
                    && section.as_object().is_some_and(|limits| limits.keys().any(is_wanted))
                {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Logs each mask that `limits` turn off. What is then stored cannot be masked later, so a truncated file is refused.
    fn update_masks(&self, contents: &[String], limits: &HashMap<TenantId, Arc<Limits>>) -> Result<()> {
        let mut masks = self.masks.lock();
        let updated: BTreeMap<_, _> =
            limits.iter().map(|(tenant, limits)| (tenant.clone(), mask_names(limits))).collect();

        for tenant in BTreeSet::from_iter(masks.keys().chain(updated.keys())) {
            let defaults = mask_names(&self.base_for(tenant).limits);
            let after = updated.get(tenant).unwrap_or(&defaults);
            for mask in masks.get(tenant).unwrap_or(&defaults).difference(after) {
                ensure!(
                    !masks.contains_key(tenant) || !contents.iter().any(|text| looks_truncated(text)),
                    "the file is empty or truncated, and would turn off the mask {mask} of tenant {tenant}; if there \
                     are no overrides, write `overrides: {{}}`"
                );
                tracing::warn!(%tenant, mask, "runtime_config.file turns off a mask");
            }
        }

        *masks = updated;
        Ok(())
    }

    /// Builds the limits of all tenants. Calls `on_invalid` for each tenant with invalid overrides, and
    /// aborts if it returns an error.
    fn build_overrides(
        &self,
        contents: &[String],
        on_invalid: &mut dyn FnMut(&str, Error) -> Result<()>,
    ) -> Result<TenantOverrides> {
        let mut overrides = BTreeMap::<TenantId, LimitOverrides>::new();
        let mut origins = BTreeMap::<TenantId, Vec<_>>::new();
        let defaults = to_tree(&Config::default());
        let files = self.paths.iter().zip(contents).map(|(path, text)| ConfigFile::parse(path, text));
        let files = files.collect::<Result<Vec<_>>>()?;
        for file in &files {
            for (name, section) in tenant_sections(file)? {
                match parse_tenant(file, &name, &section, &defaults) {
                    Ok(ParsedTenant { id, limits }) => {
                        origins.entry(id.clone()).or_default().push((file, limits.clone()));
                        overrides.entry(id).or_default().extend(limits);
                    }
                    Err(error) => on_invalid(&name, error)?,
                }
            }
        }

        let mut limits = HashMap::new();
        for (tenant, tenant_overrides) in &overrides {
            match self.base_for(tenant).with_overrides(tenant_overrides) {
                Ok(merged) => {
                    limits.insert(tenant.clone(), Arc::new(merged));
                }
                Err(error) => {
                    // Blame the last file that is invalid by itself, or else the last file.
                    let base = self.base_for(tenant);
                    let origins = &origins[tenant];
                    let culprit = origins.iter().rposition(|(_, own)| base.with_overrides(own).is_err());
                    let (file, _) = origins[culprit.unwrap_or(origins.len() - 1)];
                    on_invalid(tenant.as_str(), file.error(format!("overrides.{tenant}: {error}")))?;
                }
            }
        }

        self.update_masks(contents, &limits)?;

        let mut paused = HashMap::new();
        for (tenant, until) in self.grace.lock().update(&overrides, Instant::now()) {
            let current = limits.get(&tenant).unwrap_or(&self.base_for(&tenant).limits);
            paused.insert(tenant, Paused::new(current, until));
        }
        Ok(TenantOverrides { limits, overrides, paused, paused_default: None })
    }
}

impl TenantLimits for Overrides {
    fn known_failures(&self) -> Option<Arc<String>> {
        self.known_failures.as_ref().map(|file| file.current())
    }

    fn for_tenant(&self, tenant: &TenantId) -> Arc<Limits> {
        let tenants = self.files.current();
        if let Some(limits) = tenants.paused.get(tenant).and_then(Paused::limits) {
            return limits;
        }
        if let Some(limits) = tenants.limits.get(tenant) {
            return limits.clone();
        }
        match tenants.paused_default.as_ref().and_then(Paused::limits) {
            Some(limits) if !tenant.is_audit() => limits,
            _ => self.files.source().base_for(tenant).limits.clone(),
        }
    }
}

/// One tenant's overrides, in the file format.
type LimitOverrides = Map<String, Value>;

/// A tenant of one file, with the overrides that have an effect.
struct ParsedTenant {
    id: TenantId,
    limits: LimitOverrides,
}

fn mask_names(limits: &Limits) -> BTreeSet<String> {
    let rules = limits.ingestion_rules.iter().filter(|rule| rule.action == RuleAction::Mask);
    rules
        .map(|rule| rule.name.clone())
        .chain(limits.mask_credentials.then(|| "credentials".to_owned()))
        .collect()
}

/// Returns `true` if a file has no content, or ends with a key that has no value.
fn looks_truncated(text: &str) -> bool {
    let last =
        text.lines().map(str::trim).rfind(|line| !matches!(*line, "" | "---") && !line.starts_with('#'));
    last.is_none_or(|line| line.ends_with(':'))
}

/// Returns the section of each tenant in `file`, by the tenant's name as it is written there.
fn tenant_sections(file: &ConfigFile) -> Result<Map<String, Value>> {
    let Value::Object(mut tree) = file.to_tree()? else { return Ok(Map::new()) };
    if let Some(unknown) = tree.keys().find(|key| !KNOWN_SECTIONS.contains(&key.as_str())) {
        return Err(file.error(format!("unknown key {unknown}; expected overrides")));
    }

    match tree.remove("overrides") {
        None => Ok(Map::new()),
        Some(Value::Object(sections)) => Ok(sections),
        Some(_) => Err(file.error("overrides: expected a map from tenant to limits")),
    }
}

/// Checks the name and the keys of one tenant's `section`.
fn parse_tenant(file: &ConfigFile, tenant: &str, section: &Value, defaults: &Value) -> Result<ParsedTenant> {
    let path = format!("overrides.{tenant}");
    let id = TenantId::new(tenant).map_err(|error| file.error(format!("{path}: {error}")))?;

    // Overrides have the keys of `limits_config`, so check them under that name.
    let mut tree = serde_json::json!({ "limits_config": section });
    let ignored = keys::check(&mut tree, defaults, None)
        .map_err(|errors| file.error(errors.to_string().replace("limits_config.", &format!("{path}."))))?;
    if !ignored.is_empty() {
        let keys: Vec<_> = ignored.iter().map(|setting| setting.name.replace("limits_config.", "")).collect();
        let keys = keys.join(", ");
        tracing::warn!(file = %file.name, tenant, keys, "ignoring limits that have no effect in Skald");
    }

    match tree["limits_config"].take() {
        Value::Object(limits) => Ok(ParsedTenant { id, limits }),
        _ => Err(file.error(format!("{path}: expected a map of limits"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tenant(id: &str) -> TenantId {
        TenantId::new(id).unwrap()
    }

    fn load_overrides(file: &std::path::Path) -> Result<Arc<Overrides>> {
        let config = RuntimeConfig { file: file.display().to_string(), ..RuntimeConfig::default() };
        Overrides::load(LimitsSection::default(), &config, &Registry::new())
    }

    #[test]
    fn applies_overrides_and_keeps_last_valid_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("overrides.yaml");
        let text = "overrides:\n  a:\n    max_line_size: 1KB\n    retention_period: 24h\n  \"7\": {}\n";
        std::fs::write(&file, text).unwrap();
        let limits = load_overrides(&file).unwrap();
        let a = limits.for_tenant(&tenant("a"));
        let b = limits.for_tenant(&tenant("b"));
        assert_eq!(a.max_line_size, 1024);
        assert_eq!(b.max_line_size, 256 << 10);
        assert_eq!(a.query_timeout, b.query_timeout);

        assert!(limits.limits_to_yaml(&tenant("a")).contains("\nmax_line_size: 1KB\n"));
        assert_eq!(limits.for_tenant(&tenant("a")).retention_period, 86_400_000_000_000);
        assert_eq!(
            limits.to_yaml(LimitsView::Diff),
            "overrides:\n  \"7\": {}\n  a:\n    max_line_size: 1KB\n    retention_period: 24h\n"
        );
        assert!(limits.to_yaml(LimitsView::All).contains("query_timeout: 1m"));

        std::fs::write(&file, "overrides:\n  a:\n    max_line_sise: 2KB\n").unwrap();
        // A change takes effect at the second poll that sees it.
        assert!(limits.files.poll().unwrap().is_none());
        let error = limits.files.poll().err().unwrap().to_string();
        assert!(error.contains("overrides.a.max_line_sise") && error.contains("max_line_size"), "{error}");
        let last_reload_successful = || limits.files.source().last_reload_successful.get();
        assert_eq!(last_reload_successful(), 0);
        assert_eq!(limits.for_tenant(&tenant("a")).max_line_size, 1024);

        std::fs::write(&file, "overrides:\n  a:\n    max_line_size: 2KB\n").unwrap();
        assert!(limits.files.poll().unwrap().is_none() && limits.files.poll().unwrap().is_some());
        assert_eq!(limits.for_tenant(&tenant("a")).max_line_size, 2048);
        assert_eq!(last_reload_successful(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn briefly_empty_file_expires_nothing() {
        const DAY: i64 = skald_model::time::DAY;
        const LONG: &str = "overrides: {a: {retention_period: 72h}}";
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("overrides.yaml");
        std::fs::write(&file, "").unwrap();
        let config = RuntimeConfig { file: file.display().to_string(), ..RuntimeConfig::default() };
        let base = serde_json::from_value(serde_json::json!({"retention_period": "24h"})).unwrap();
        let limits = Overrides::load(base, &config, &Registry::new()).unwrap();
        assert_eq!(limits.for_tenant(&tenant("a")).retention_period, 0);

        for (text, period) in [(LONG, 3 * DAY), ("", 0), (LONG, 3 * DAY), ("overrides: {a: {}}", 0)] {
            std::fs::write(&file, text).unwrap();
            assert!(limits.files.poll().unwrap().is_none() && limits.files.poll().unwrap().is_some());
            assert_eq!(limits.for_tenant(&tenant("a")).retention_period, period, "{text}");
            assert_eq!(limits.for_tenant(&tenant("b")).retention_period, DAY, "{text}");
        }

        tokio::time::advance(GRACE_PERIOD).await;
        assert_eq!(limits.for_tenant(&tenant("a")).retention_period, DAY);
    }

    #[test]
    fn merges_files_and_nested_sections() {
        let dir = tempfile::tempdir().unwrap();
        let one = dir.path().join("one.yaml");
        let two = dir.path().join("two.yaml");
        std::fs::write(&one, "overrides: {a: {max_line_size: 1KB, shard_streams: {enabled: false}}}")
            .unwrap();
        std::fs::write(&two, "overrides: {a: {max_line_size: 2KB}, b: {policy_enforced_labels: {p: [x]}}}")
            .unwrap();
        let file = format!("{},{}", one.display(), two.display());
        let config = RuntimeConfig { file, ..RuntimeConfig::default() };
        let limits = Overrides::load(LimitsSection::default(), &config, &Registry::new()).unwrap();
        let a = limits.for_tenant(&tenant("a"));
        let b = limits.for_tenant(&tenant("b"));
        assert_eq!((a.max_line_size, a.shard_streams.enabled), (2048, false));
        assert_eq!(a.shard_streams.desired_rate, 1536 << 10);
        assert_eq!(b.policy_enforced_labels["p"], ["x"]);
    }

    #[test]
    fn audit_tenant_has_its_own_limits_and_retention() {
        let text = r#"{"loki_strict": true, "retention_period": "24h", "retention_bytes": "1MB"}"#;
        let mut config = Config { limits_config: serde_json::from_str(text).unwrap(), ..Config::default() };
        for period in [0, 400 * 86_400_000_000_000] {
            config.audit.retention_period = skald_model::time::duration(period);
            config.derive_defaults();
            let all = Overrides::load(config.limits_config.clone(), &config.runtime_config, &Registry::new());
            let limits = all.unwrap().for_tenant(&TenantId::audit());
            assert_eq!((limits.retention_period, limits.retention_bytes), (period, 0));
            assert_eq!((limits.tenant_rate_limit(), limits.stream_rate_limit()), (None, None));
            assert_eq!((limits.local_stream_limit(|| 1.0), limits.reject_old_samples), (None, false));
        }
    }

    #[test]
    fn rejects_invalid_file_at_startup() {
        let dir = tempfile::tempdir().unwrap();
        assert!(load_overrides(&dir.path().join("missing.yaml")).is_err());
        let file = dir.path().join("wrong.yaml");
        for text in ["overrides: 7", "tenants: {}", "overrides: {a: {", "\0"] {
            std::fs::write(&file, text).unwrap();
            assert!(load_overrides(&file).is_err(), "{text}");
        }
    }

    #[test]
    fn invalid_tenant_at_startup_is_isolated_and_keeps_data() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("wrong.yaml");
        let base = serde_json::from_str::<LimitsSection>(r#"{"retention_period": "24h"}"#).unwrap();
        for invalid in [
            "a/b: {}",
            "a: 1",
            "a: {query_timeout: x}",
            "a: {max_line_sise: 1}",
            "a: {blocked_queries: 7}",
            "a: {ruler_channels: {x: {}}}",
        ] {
            std::fs::write(&file, format!("overrides: {{{invalid}, b: {{max_line_size: 2KB}}}}")).unwrap();
            let config = RuntimeConfig { file: file.display().to_string(), ..RuntimeConfig::default() };
            let limits = Overrides::load(base.clone(), &config, &Registry::new()).unwrap();
            assert_eq!(limits.for_tenant(&tenant("b")).max_line_size, 2048, "{invalid}");
            assert_eq!(limits.for_tenant(&tenant("c")).retention_period, base.limits.retention_period);
            assert_eq!(limits.files.source().invalid_tenants.get(), 1, "{invalid}");
            assert!(limits.verify().is_err(), "{invalid}");
            let shares_channels = limits.for_tenant(&tenant("a")).ruler_channels.is_empty();
            assert_eq!(shares_channels, !invalid.contains("channels"), "{invalid}");
            if !invalid.starts_with("a/b") {
                assert_eq!(limits.for_tenant(&tenant("a")).retention_period, 0, "{invalid}");
            }
        }
    }

    #[test]
    fn only_a_complete_file_turns_off_masks() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("overrides.yaml");
        std::fs::write(&file, "overrides: {a: {mask_credentials: true}}").unwrap();
        let limits = load_overrides(&file).unwrap();

        for (text, is_refused) in [("", true), ("# none\noverrides:\n", true), ("overrides: {}", false)] {
            std::fs::write(&file, text).unwrap();
            limits.files.poll().unwrap();
            assert_eq!(limits.files.poll().is_err(), is_refused, "{text}");
            assert_eq!(limits.for_tenant(&tenant("a")).mask_credentials, is_refused, "{text}");
        }
    }
}
