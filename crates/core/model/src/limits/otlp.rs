//! `otlp_config`: maps OpenTelemetry attributes to labels or structured metadata.

use serde::{Deserialize, Serialize};

/// Mapping rules for OTLP resource, scope and log attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OtlpConfig {
    /// Rules for resource attributes.
    pub resource_attributes: ResourceAttributes,
    /// Rules for scope attributes, in the same format.
    pub scope_attributes: Vec<AttributeRule>,
    /// Rules for log record attributes, in the same format.
    pub log_attributes: Vec<AttributeRule>,
    /// Store the severity text as a label.
    pub severity_text_as_label: bool,
}

/// Mapping rules for resource attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ResourceAttributes {
    /// Do not convert Loki's default set of resource attributes to labels.
    pub ignore_defaults: bool,
    /// Rules for resource attributes, as `[{action, attributes, regex}]`. The action is `index_label`,
    /// `structured_metadata` or `drop`. The first matching rule applies.
    pub attributes_config: Vec<AttributeRule>,
}

/// Applies an action to matching attributes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AttributeRule {
    /// The action to apply.
    pub action: OtlpAction,
    /// Attribute names to match exactly.
    #[serde(default)]
    pub attributes: Vec<String>,
    /// An anchored regular expression for attribute names, in addition to or instead of `attributes`.
    #[serde(default)]
    pub regex: String,
}

/// How an attribute is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OtlpAction {
    /// Store it as a stream label.
    IndexLabel,
    /// Store it as structured metadata.
    StructuredMetadata,
    /// Discard it.
    Drop,
}
