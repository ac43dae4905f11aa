//! Attribute rules from the tenant's `otlp_config`: an attribute becomes a label or structured metadata, or
//! is dropped.

use std::sync::Arc;

use parking_lot::Mutex;
use skald_model::Limits;
use skald_model::limits::{AttributeRule, OtlpAction, PushDecoding};
use skald_regex::{Mode, Regex};

/// Resource attributes that become labels by default, as in Loki.
const DEFAULT_LABEL_ATTRIBUTES: [&str; 18] = [
    "service.name",
    "service.namespace",
    "service.instance.id",
    "deployment.environment",
    "deployment.environment.name",
    "cloud.region",
    "cloud.availability_zone",
    "k8s.cluster.name",
    "k8s.namespace.name",
    "k8s.pod.name",
    "k8s.container.name",
    "container.name",
    "k8s.replicaset.name",
    "k8s.deployment.name",
    "k8s.statefulset.name",
    "k8s.daemonset.name",
    "k8s.cronjob.name",
    "k8s.job.name",
];

/// The tenant's `otlp_config` with compiled regular expressions.
#[derive(Debug)]
pub struct OtlpRules {
    resource: Vec<CompiledRule>,
    ignore_defaults: bool,
    scope: Vec<CompiledRule>,
    log: Vec<CompiledRule>,
    /// Stores a record's `severity_text` as a label instead of structured metadata.
    pub(super) severity_text_as_label: bool,
    /// Whether empty and repeated records are kept.
    pub(super) decoding: PushDecoding,
}

#[derive(Debug)]
struct CompiledRule {
    action: OtlpAction,
    attributes: Vec<String>,
    regex: Option<Regex>,
}

impl OtlpRules {
    /// Compiles the rules. Invalid regexes are ignored; config validation has already rejected them.
    pub(super) fn new(limits: &Limits) -> Self {
        let config = &limits.otlp_config;
        Self {
            resource: compile(&config.resource_attributes.attributes_config),
            ignore_defaults: config.resource_attributes.ignore_defaults,
            scope: compile(&config.scope_attributes),
            log: compile(&config.log_attributes),
            severity_text_as_label: config.severity_text_as_label,
            decoding: limits.behavior.decoding,
        }
    }

    pub(super) fn resource_action(&self, attribute: &[u8]) -> OtlpAction {
        let is_default_label =
            !self.ignore_defaults && DEFAULT_LABEL_ATTRIBUTES.iter().any(|name| name.as_bytes() == attribute);
        let fallback = if is_default_label { OtlpAction::IndexLabel } else { OtlpAction::StructuredMetadata };
        first_match(&self.resource, attribute).unwrap_or(fallback)
    }

    pub(super) fn scope_action(&self, attribute: &[u8]) -> OtlpAction {
        first_match(&self.scope, attribute).unwrap_or(OtlpAction::StructuredMetadata)
    }

    pub(super) fn record_action(&self, attribute: &[u8]) -> OtlpAction {
        first_match(&self.log, attribute).unwrap_or(OtlpAction::StructuredMetadata)
    }
}

fn compile(rules: &[AttributeRule]) -> Vec<CompiledRule> {
    rules.iter().map(CompiledRule::new).collect()
}

fn first_match(rules: &[CompiledRule], attribute: &[u8]) -> Option<OtlpAction> {
    rules.iter().find(|rule| rule.matches(attribute)).map(|rule| rule.action)
}

impl CompiledRule {
    fn new(rule: &AttributeRule) -> Self {
        let AttributeRule { action, attributes, regex } = rule;
        let regex = if regex.is_empty() { None } else { Regex::new(regex, Mode::Anchored).ok() };
        Self { action: *action, attributes: attributes.clone(), regex }
    }

    fn matches(&self, attribute: &[u8]) -> bool {
        self.attributes.iter().any(|a| a.as_bytes() == attribute)
            || self.regex.as_ref().is_some_and(|r| r.is_match(attribute))
    }
}

/// FIFO cache of compiled rules, keyed by the address of the `Arc<Limits>`. Most tenants share one.
#[derive(Debug, Default)]
pub struct RuleCache(Mutex<Vec<CachedRules>>);

#[derive(Debug)]
struct CachedRules {
    limits: Arc<Limits>,
    rules: Arc<OtlpRules>,
}

/// Capacity of a [`RuleCache`], in entries.
const MAX_CACHED: usize = 32;

impl RuleCache {
    /// Returns the compiled rules for `limits`, compiling them on a cache miss.
    pub fn get_or_compile(&self, limits: &Arc<Limits>) -> Arc<OtlpRules> {
        let mut cache = self.0.lock();
        if let Some(cached) = cache.iter().find(|cached| Arc::ptr_eq(&cached.limits, limits)) {
            return cached.rules.clone();
        }

        let rules = Arc::new(OtlpRules::new(limits));
        if cache.len() == MAX_CACHED {
            cache.remove(0);
        }
        cache.push(CachedRules { limits: limits.clone(), rules: rules.clone() });
        rules
    }
}
