//! Tenant limits preprocessed for validation, with parsed policy selectors, a level detector and compiled rules.
//!
//! As in Loki, a *policy* is a named group of a tenant's streams (`policy_stream_mapping`). It can have its
//! own enforced labels, and its ingestion can be blocked.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use skald_ingestion_rules::{InvalidRule, RuleSet};
use skald_model::label_text::parse_selector;
use skald_model::{Error, LabelsRef, Limits, Selector, Timestamp};
use skald_records::level::LevelDetector;

/// Configuration key for streams that match no policy.
const NO_POLICY: &str = "*";
/// Maximum number of labels on a stream imported from another store.
const MAX_IMPORT_LABELS: usize = 1000;

/// A tenant's limits and the state derived from them.
#[derive(Debug)]
pub(crate) struct PreparedLimits {
    pub(crate) limits: Arc<Limits>,
    /// `None` if level detection is disabled for the tenant.
    pub(crate) level_detector: Option<LevelDetector>,
    /// Configuration validation rejects invalid rules. If the limits bypassed it, pushes fail rather than go unmasked.
    rules: Result<RuleSet, InvalidRule>,
    /// Sorted by descending priority.
    policies: Vec<PolicySelector>,
    /// Lazily built result of [`Self::for_imports`].
    import_limits: OnceLock<Arc<PreparedLimits>>,
}

/// One of the selectors that assign streams to a policy.
#[derive(Debug)]
struct PolicySelector {
    name: Arc<str>,
    priority: i64,
    selector: Selector,
}

impl PreparedLimits {
    pub(crate) fn new(limits: Arc<Limits>) -> Self {
        let level_detector = limits.detects_levels().then(|| LevelDetector::new(&limits));
        let policies = parse_policies(&limits);
        let rules = RuleSet::new(&limits.ingestion_rules, limits.mask_credentials);
        Self { level_detector, rules, policies, limits, import_limits: OnceLock::new() }
    }

    /// Returns relaxed limits for imported entries, which another store has already accepted. No entry is
    /// rejected or modified because of its size or timestamp. `service_name` and `detected_level` are still
    /// added, so that an imported entry equals the same entry pushed directly.
    pub(crate) fn for_imports(&self) -> &Arc<Self> {
        self.import_limits.get_or_init(|| {
            let limits = Limits {
                reject_old_samples: false,
                creation_grace_period: Duration::MAX,
                max_line_size: 0,
                max_label_name_length: usize::MAX,
                max_label_value_length: usize::MAX,
                max_label_names_per_series: MAX_IMPORT_LABELS,
                discover_log_levels: self.limits.detects_levels(),
                allow_structured_metadata: true,
                max_structured_metadata_size: usize::MAX,
                max_structured_metadata_entries_count: usize::MAX,
                increment_duplicate_timestamp: false,
                enforced_labels: Vec::new(),
                policy_enforced_labels: BTreeMap::new(),
                ..(*self.limits).clone()
            };
            Arc::new(Self::new(Arc::new(limits)))
        })
    }

    /// Returns the limits for events, in any tenant. They are derived from entries that have passed the tenant's limits and rules.
    pub(crate) fn for_events() -> Self {
        let limits = Limits {
            ingestion_rate_mb: -1.0,
            discover_service_name: Vec::new(),
            mask_credentials: false,
            allows_events: true,
            ..Limits::default()
        };
        Self::new(Self::new(Arc::new(limits)).for_imports().limits.clone())
    }

    /// Returns the tenant's ingestion rules.
    pub(crate) fn rules(&self) -> skald_model::Result<&RuleSet> {
        self.rules.as_ref().map_err(|error| Error::internal(error.to_string()))
    }

    /// Returns the highest-priority policy whose selector matches `labels`.
    pub(crate) fn policy_for(&self, labels: LabelsRef<'_>) -> Option<Arc<str>> {
        let policy = self.policies.iter().find(|policy| policy.selector.matches(labels))?;
        Some(policy.name.clone())
    }

    /// Returns until when ingestion is blocked for `policy`, or `None` if it is not blocked at `now`.
    pub(crate) fn policy_blocked_until(&self, policy: Option<&str>, now: Timestamp) -> Option<Timestamp> {
        let until = *self.limits.block_ingestion_policy_until.get(policy.unwrap_or(NO_POLICY))?;
        (now < until).then_some(until)
    }

    /// Returns the enforced labels, tenant-wide or for `policy`, that are missing from `labels`.
    pub(crate) fn missing_labels<'a>(&'a self, policy: Option<&str>, labels: LabelsRef<'_>) -> Vec<&'a str> {
        let policy_labels = self.limits.policy_enforced_labels.get(policy.unwrap_or(NO_POLICY));
        let enforced = self.limits.enforced_labels.iter().chain(policy_labels.into_iter().flatten());

        let mut missing: Vec<&str> =
            enforced.map(String::as_str).filter(|name| labels.get(name).is_none()).collect();
        missing.sort_unstable();
        missing.dedup();
        missing
    }
}

fn parse_policies(limits: &Limits) -> Vec<PolicySelector> {
    let mut policies = Vec::new();
    for (name, mappings) in &limits.policy_stream_mapping {
        let name: Arc<str> = name.as_str().into();
        for mapping in mappings {
            match parse_selector(&mapping.selector) {
                Ok(selector) => {
                    policies.push(PolicySelector {
                        name: name.clone(),
                        priority: mapping.priority,
                        selector,
                    });
                }
                // Configuration validation rejects invalid selectors. If the limits bypassed it, the selector is
                // ignored.
                Err(error) => {
                    tracing::error!(%name, selector = mapping.selector, %error, "invalid policy selector");
                }
            }
        }
    }

    policies.sort_by_key(|policy| std::cmp::Reverse(policy.priority));
    policies
}

/// Caches [`PreparedLimits`] by the address of their [`Limits`]. Most tenants share one instance.
#[derive(Default)]
pub(crate) struct PreparedLimitsCache(Mutex<FxHashMap<usize, Arc<PreparedLimits>>>);

/// Cache size at which an insert evicts the limits that no tenant references.
const EVICTION_THRESHOLD: usize = 64;

impl PreparedLimitsCache {
    pub(crate) fn get_or_prepare(&self, limits: &Arc<Limits>) -> Arc<PreparedLimits> {
        let key = Arc::as_ptr(limits).addr();
        let mut cache = self.0.lock();
        // The cache keeps its limits alive, so their address cannot be reused.
        if let Some(prepared) = cache.get(&key) {
            return prepared.clone();
        }

        if cache.len() >= EVICTION_THRESHOLD {
            cache.retain(|_, prepared| Arc::strong_count(&prepared.limits) > 1);
        }
        let prepared = Arc::new(PreparedLimits::new(limits.clone()));
        cache.insert(key, prepared.clone());
        prepared
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skald_model::Labels;
    use skald_model::limits::PolicySelector;

    #[test]
    fn highest_priority_selector_determines_policy() {
        let selectors =
            |selector: &str, priority| vec![PolicySelector { selector: selector.into(), priority }];
        let limits = Limits {
            policy_stream_mapping: [
                ("low".to_owned(), selectors(r#"{env=~".+"}"#, 1)),
                ("prod".to_owned(), selectors(r#"{env="prod"}"#, 2)),
            ]
            .into(),
            enforced_labels: vec!["team".into()],
            policy_enforced_labels: [("prod".to_owned(), vec!["app".to_owned()])].into(),
            block_ingestion_policy_until: [("prod".to_owned(), 10), ("*".to_owned(), 20)].into(),
            ..Limits::default()
        };
        let prepared = PreparedLimits::new(limits.into());
        let policy = |env: &str| prepared.policy_for(Labels::from_pairs([("env", env)]).as_ref());
        assert_eq!(policy("prod").as_deref(), Some("prod"));
        assert_eq!(policy("dev").as_deref(), Some("low"));
        assert_eq!(policy(""), None);
        let labels = Labels::from_pairs([("env", "prod")]);
        assert_eq!(prepared.missing_labels(Some("prod"), labels.as_ref()), ["app", "team"]);
        assert_eq!(prepared.missing_labels(None, labels.as_ref()), ["team"]);
        assert_eq!(prepared.policy_blocked_until(Some("prod"), 9), Some(10));
        assert_eq!(prepared.policy_blocked_until(Some("prod"), 10), None);
        assert_eq!(prepared.policy_blocked_until(None, 10), Some(20));
        assert_eq!(prepared.policy_blocked_until(Some("low"), 0), None);
    }

    #[test]
    fn evicts_unreferenced_limits() {
        let cache = PreparedLimitsCache::default();
        let live = Arc::new(Limits::default());
        let first = cache.get_or_prepare(&live);
        for _ in 0..1000 {
            cache.get_or_prepare(&Arc::new(Limits::default()));
        }
        assert!(Arc::ptr_eq(&first, &cache.get_or_prepare(&live)));
        assert!(cache.0.lock().len() <= EVICTION_THRESHOLD + 1);
    }

    #[test]
    fn imports_get_no_levels_where_pushes_get_none() {
        let limits = Limits { allow_structured_metadata: false, ..Limits::default() };
        assert!(PreparedLimits::new(Arc::new(limits)).for_imports().level_detector.is_none());
    }
}
