//! Rule group definitions as they appear in rule files and API requests, with parsing and validation.

mod expression;
pub(crate) mod language;
mod manifest;
mod size;
pub(crate) mod subscription;
mod validate;
mod yaml;

pub(crate) use expression::parse_expression;
pub(crate) use manifest::parse_spec;
pub use manifest::{RuleDocument, parse_documents, parse_file};
pub use validate::validate_groups;
pub use yaml::{parse_group, to_yaml};
pub(crate) use yaml::{parse_memory_bytes, parse_unvalidated_group};

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_model::{LabelPolicy, Timestamp, rfc3339};
use skald_rpc::rules::Owner;
use xxhash_rust::xxh3::xxh3_128;

/// The annotation of a rule that mutes it until a time in RFC 3339.
const MUTED_ANNOTATION: &str = "skald_muted_until";

/// Identifies a rule group within its tenant. The Prometheus API lists groups in this order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct GroupName {
    pub(crate) namespace: String,
    pub(crate) group: String,
}

impl GroupName {
    pub(crate) fn new(namespace: &str, group: &str) -> Self {
        Self { namespace: namespace.to_owned(), group: group.to_owned() }
    }
}

pub(crate) type GroupsByName<T> = BTreeMap<GroupName, T>;

/// Labels or annotations of a rule.
pub type Pairs = BTreeMap<String, String>;

/// A Prometheus-style rule group: rules that are evaluated sequentially at a shared interval.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RuleGroup {
    /// The group's name, unique within its namespace.
    pub name: String,
    /// The evaluation interval. Defaults to `ruler.evaluation_interval`.
    #[serde(with = "yaml::duration", skip_serializing_if = "Option::is_none")]
    pub interval: Option<Duration>,
    /// Shifts queries into the past so that late logs are included. Defaults to the tenant's
    /// `ruler_evaluation_delay_duration`.
    #[serde(with = "yaml::duration", skip_serializing_if = "Option::is_none")]
    pub query_offset: Option<Duration>,
    /// Maximum number of alerts or series per rule; 0 means unlimited.
    #[serde(skip_serializing_if = "is_zero")]
    pub limit: i64,
    /// Default labels for all rules in the group. Rule labels take precedence.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: Pairs,
    /// The rules, in evaluation order.
    pub rules: Vec<Rule>,
    /// The streams that the rules may read: the policy of the caller that created the group. It is not part of
    /// the YAML, so a client can neither set nor remove it.
    #[serde(skip)]
    pub policy: LabelPolicy,
    /// The account whose present access also limits the rules. Like the policy, it is not part of the YAML.
    #[serde(skip)]
    pub owner: Option<Owner>,
    /// Whether the owner may no longer read the tenant, so that the rules must not run. This is not stored.
    #[serde(skip)]
    pub is_suspended: bool,
}

impl RuleGroup {
    /// Returns a hash of the group's YAML, which serves as its `ETag`.
    pub fn version(&self) -> String {
        let json = serde_json::to_vec(self).expect("a group serializes to JSON");
        format!("{:032x}", xxh3_128(&json))
    }

    /// Returns the group's *scope*: a text that changes whenever the streams that its rules may read do.
    pub(crate) fn scope(&self) -> String {
        if self.is_suspended { "suspended".to_owned() } else { self.policy.to_string() }
    }
}

/// An alerting rule (`alert` is set) or a recording rule (`record` is set).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rule {
    /// The metric name that a recording rule writes.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub record: String,
    /// The name of an alerting rule, used as the `alertname` label.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub alert: String,
    /// The LogQL query.
    pub expr: String,
    /// How long an alert stays pending before it fires.
    #[serde(rename = "for", with = "yaml::duration", skip_serializing_if = "is_none_or_zero")]
    pub hold_duration: Option<Duration>,
    /// How long an alert keeps firing after its series disappears.
    #[serde(with = "yaml::duration", skip_serializing_if = "is_none_or_zero")]
    pub keep_firing_for: Option<Duration>,
    /// Labels added to the alerts or series. In alerting rules, the values are templates.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: Pairs,
    /// Annotations added to the alerts. The values are templates.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: Pairs,
}

impl Rule {
    /// Returns `true` for an alerting rule and `false` for a recording rule.
    pub fn is_alerting(&self) -> bool {
        !self.alert.is_empty()
    }

    /// Returns the rule's `alert` or `record` name.
    pub fn name(&self) -> &str {
        if self.is_alerting() { &self.alert } else { &self.record }
    }

    /// Returns until when the rule is muted, if it says so. Validation rejects an invalid time.
    pub(crate) fn muted_until(&self) -> Option<Timestamp> {
        rfc3339::parse_saturating(self.annotations.get(MUTED_ANNOTATION)?)
    }

    /// Returns the rule with those of its group's `labels` that it does not set itself.
    pub(crate) fn with_default_labels(&self, labels: &Pairs) -> Self {
        let labels = labels.clone().into_iter().chain(self.labels.clone()).collect();
        Self { labels, ..self.clone() }
    }
}

fn is_zero(limit: &i64) -> bool {
    *limit == 0
}

fn is_none_or_zero(duration: &Option<Duration>) -> bool {
    duration.is_none_or(|duration| duration.is_zero())
}
