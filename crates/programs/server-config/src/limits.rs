//! The `limits_config` section: converts [`Limits`] to and from the file format, where durations and sizes
//! have units.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use chrono::{DateTime, SecondsFormat};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};
use skald_config::{units, yaml};
use skald_ingestion_rules::RuleSet;
use skald_model::label_text::parse_selector;
use skald_model::limits::Enforcement;
use skald_model::{Limits, Retention};
use skald_regex::{Mode, Regex};

use super::keys::is_true;

/// Durations, which `Limits` stores in nanoseconds.
const DURATIONS: [&str; 9] = [
    "reject_old_samples_max_age",
    "creation_grace_period",
    "max_query_length",
    "max_query_lookback",
    "max_query_range",
    "query_timeout",
    "split_queries_by_interval",
    "retention_period",
    "ruler_evaluation_delay_duration",
];

/// Sizes, which `Limits` stores in bytes.
const SIZES: [&str; 8] = [
    "max_line_size",
    "max_structured_metadata_size",
    "per_stream_rate_limit",
    "per_stream_rate_limit_burst",
    "max_query_bytes_read",
    "max_querier_bytes_read",
    "shard_streams.desired_rate",
    "retention_bytes",
];

/// The list of retention rules. Each rule has a duration named `period`.
const RETENTION_RULES: &str = "retention_stream";

/// Timestamps or maps of timestamps, which `Limits` stores in nanoseconds since the Unix epoch.
const TIMESTAMPS: [&str; 2] = ["block_ingestion_until", "block_ingestion_policy_until"];

/// Per-tenant ruler settings, which `Limits` stores as a secret JSON string (empty if unset).
pub(crate) const RULER_SETTINGS: [&str; 3] =
    ["ruler_alertmanager_config", "ruler_remote_write_config", "ruler_channels"];

/// Nested sections, which are merged key by key instead of being replaced.
const SECTIONS: [&str; 2] = ["shard_streams", "otlp_config"];

/// The default limits, for tenants without overrides.
#[derive(Clone, Debug, Default)]
pub struct LimitsSection {
    /// The limits that apply.
    pub limits: Arc<Limits>,
    /// The keys that the configuration sets, in the file format. The defaults of the other keys depend on them,
    /// and on a tenant's overrides.
    explicit: Map<String, Value>,
    /// A copy of `audit.retention_period`.
    pub(crate) audit_retention: Duration,
}

impl LimitsSection {
    /// Returns the limits of the tenant that stores the audit log. They ignore the configured limits, so that no
    /// limit meant for ordinary tenants can reject, change or expire an audit event.
    pub(crate) fn for_audit(&self) -> Result<Self, serde_json::Error> {
        Self::deserialize(serde_json::json!({
            "reject_old_samples": false,
            "max_line_size": "8MB",
            "discover_service_name": [],
            "discover_log_levels": false,
            // A retry could otherwise reach another shard, where it is not deduplicated.
            "shard_streams": {"enabled": false},
            "deletion_mode": "disabled",
            "retention_period": units::format_duration(self.audit_retention),
        }))
    }

    /// Returns these limits with `overrides` applied. The overrides are in the file format.
    ///
    /// # Errors
    /// Fails if a value is invalid. The error names the limit.
    pub fn with_overrides(&self, overrides: &Map<String, Value>) -> Result<Limits> {
        let mut map = self.explicit.clone();
        for (key, value) in overrides {
            match map.get_mut(key) {
                Some(section) if SECTIONS.contains(&key.as_str()) => merge(section, value),
                _ => {
                    map.insert(key.clone(), value.clone());
                }
            }
        }
        from_config_map(map)
    }
}

/// Sections are equal if their effective limits are.
impl PartialEq for LimitsSection {
    fn eq(&self, other: &Self) -> bool {
        self.limits == other.limits
    }
}

impl Serialize for LimitsSection {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        to_config_map(&self.limits).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for LimitsSection {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let explicit = Map::<String, Value>::deserialize(deserializer)?;
        let limits = from_config_map(explicit.clone()).map_err(serde::de::Error::custom)?;
        Ok(Self { limits: Arc::new(limits), explicit, audit_retention: Duration::ZERO })
    }
}

/// Recursively merges `changes` into `value`.
fn merge(value: &mut Value, changes: &Value) {
    match (value, changes) {
        (Value::Object(map), Value::Object(changes)) => {
            for (key, change) in changes {
                merge(map.entry(key.clone()).or_insert(Value::Null), change);
            }
        }
        (value, change) => *value = change.clone(),
    }
}

/// Looks up `key` or `section.key`.
fn get_path_mut<'a>(map: &'a mut Map<String, Value>, key: &str) -> Option<&'a mut Value> {
    match key.split_once('.') {
        Some((section, key)) => map.get_mut(section)?.get_mut(key),
        None => map.get_mut(key),
    }
}

/// Converts `limits` to the file format, with secrets redacted.
pub(crate) fn to_config_map(limits: &Limits) -> Map<String, Value> {
    let Ok(Value::Object(mut map)) = serde_json::to_value(limits) else { return Map::new() };

    for key in DURATIONS {
        if let Some(value) = get_path_mut(&mut map, key) {
            *value = value.as_i64().map(units::format_nanos).into();
        }
    }
    for key in SIZES {
        if let Some(value) = get_path_mut(&mut map, key) {
            *value = value.as_u64().map(units::format_bytes).into();
        }
    }
    for period in retention_periods_mut(&mut map) {
        *period = period.as_i64().map(units::format_nanos).into();
    }

    for (key, settings) in redacted_ruler_settings(limits) {
        map.insert(key.to_owned(), settings.unwrap_or_default());
    }

    for key in TIMESTAMPS {
        match map.get_mut(key) {
            Some(Value::Object(times)) => times.values_mut().for_each(format_timestamp),
            Some(time) => format_timestamp(time),
            None => {}
        }
    }
    map
}

/// Returns each of [`RULER_SETTINGS`] with its printable value, or the reason why it is invalid.
fn redacted_ruler_settings(
    limits: &Limits,
) -> impl Iterator<Item = (&'static str, Result<Value, skald_ruler::InvalidOverride>)> {
    RULER_SETTINGS.into_iter().zip([
        skald_ruler::redacted_alertmanager_overrides(&limits.ruler_alertmanager_config),
        skald_ruler::redacted_remote_write_overrides(&limits.ruler_remote_write_config),
        skald_ruler::redacted_channel_overrides(&limits.ruler_channels),
    ])
}

/// Formats a timestamp as RFC 3339. As in Loki, an unset timestamp becomes Go's zero time.
fn format_timestamp(value: &mut Value) {
    let use_z_suffix = true;
    let text = match value.as_i64().unwrap_or_default() {
        0 => "0001-01-01T00:00:00Z".to_owned(),
        nanos => DateTime::from_timestamp_nanos(nanos).to_rfc3339_opts(SecondsFormat::AutoSi, use_z_suffix),
    };
    *value = text.into();
}

fn parse_timestamp(text: &str) -> Result<Value> {
    let time = DateTime::parse_from_rfc3339(text.trim()).with_context(|| {
        format!("invalid timestamp {text:?}: expected RFC 3339, such as 2026-01-31T12:00:00Z")
    })?;

    // A time up to the Unix epoch, such as Go's zero time, means that the timestamp is unset.
    if time.timestamp() <= 0 {
        return Ok(0.into());
    }
    let nanos = time.timestamp_nanos_opt().with_context(|| format!("{text:?} is after the year 2262"))?;
    Ok(nanos.into())
}

/// Converts the keys that a configuration sets, and fills in the defaults of the others.
fn from_config_map(mut map: Map<String, Value>) -> Result<Limits> {
    parse_units(&mut map)?;
    encode_ruler_settings(&mut map)?;
    parse_retention_periods(&mut map)?;
    parse_timestamps(&mut map)?;

    let mut limits = deserialize_limits(&map)?;
    if limits.behavior.enforcement == Enforcement::Skald {
        complete_rate_limits(&mut limits, |key| map.contains_key(key));
    }
    validate(&limits)?;
    Ok(limits)
}

fn parse_units(map: &mut Map<String, Value>) -> Result<()> {
    for key in DURATIONS {
        parse_in_place(map, key, |text| Ok(units::parse_nanos(text)?.into()))?;
    }
    for key in SIZES {
        parse_in_place(map, key, |text| Ok(units::parse_bytes(text)?.into()))?;
    }
    Ok(())
}

fn encode_ruler_settings(map: &mut Map<String, Value>) -> Result<()> {
    for key in RULER_SETTINGS {
        let text = match map.get(key) {
            // A string is already JSON, and is validated later.
            None | Some(Value::String(_)) => continue,
            Some(Value::Object(settings)) if settings.is_empty() => String::new(),
            Some(settings @ Value::Object(_)) => settings.to_string(),
            Some(_) => bail!("{key}: expected a map"),
        };
        map[key] = text.into();
    }
    Ok(())
}

fn parse_retention_periods(map: &mut Map<String, Value>) -> Result<()> {
    for period in retention_periods_mut(map) {
        if let Value::String(text) = &*period {
            let nanos = parse_signed_nanos(text).map_err(|e| anyhow!("{RETENTION_RULES}: period: {e}"))?;
            *period = nanos.into();
        }
    }
    Ok(())
}

fn parse_timestamps(map: &mut Map<String, Value>) -> Result<()> {
    for key in TIMESTAMPS {
        if let Some(Value::Object(times)) = map.get_mut(key) {
            let policies: Vec<String> = times.keys().cloned().collect();
            for policy in policies {
                parse_in_place(times, &policy, parse_timestamp).map_err(|e| anyhow!("{key}.{e}"))?;
            }
        } else {
            parse_in_place(map, key, parse_timestamp)?;
        }
    }
    Ok(())
}

/// Derives a rate from its burst size, or the reverse, if only one of them is set. The derived value is never
/// below Loki's default, and is large enough not to throttle what the explicit value allows: a derived burst holds
/// two seconds of the rate, and a derived rate refills the burst in one second.
fn complete_rate_limits(limits: &mut Limits, is_set: impl Fn(&str) -> bool) {
    let loki = Limits::loki();
    match (is_set("ingestion_rate_mb"), is_set("ingestion_burst_size_mb")) {
        (true, false) => {
            limits.ingestion_burst_size_mb = loki.ingestion_burst_size_mb.max(2.0 * limits.ingestion_rate_mb);
        }
        (false, true) => {
            limits.ingestion_rate_mb = loki.ingestion_rate_mb.max(limits.ingestion_burst_size_mb);
        }
        _ => {}
    }

    match (is_set("per_stream_rate_limit"), is_set("per_stream_rate_limit_burst")) {
        (true, false) => {
            limits.per_stream_rate_limit_burst =
                loki.per_stream_rate_limit_burst.max(limits.per_stream_rate_limit.saturating_mul(2));
        }
        (false, true) => {
            limits.per_stream_rate_limit = loki.per_stream_rate_limit.max(limits.per_stream_rate_limit_burst);
        }
        _ => {}
    }
}

fn deserialize_limits(map: &Map<String, Value>) -> Result<Limits> {
    let is_strict = map.get("loki_strict").is_some_and(is_true);
    let defaults = if is_strict { Limits::loki() } else { Limits::default() };
    let defaults = serde_json::to_value(defaults)?;

    let mut merged = defaults.clone();
    for (key, value) in map {
        match merged.get_mut(key) {
            Some(section) if SECTIONS.contains(&key.as_str()) => merge(section, value),
            Some(slot) => *slot = value.clone(),
            None => {}
        }
    }
    if let Ok(limits) = yaml::from_json(&merged) {
        return Ok(limits);
    }

    // Deserialize the limits one at a time so that the error can name the invalid one.
    for (key, value) in map {
        let mut candidate = defaults.clone();
        let Some(slot) = candidate.get_mut(key) else { continue };
        let default = std::mem::replace(slot, value.clone());
        if let Err(error) = yaml::from_json::<Limits>(&candidate) {
            // A rule may quote the text that it masks.
            ensure!(key != "ingestion_rules", "{key}: {error}; expected a list of {{name, query, action}}");
            bail!("invalid value {value} for {key}: {error}; expected a value like {default}");
        }
    }
    Ok(yaml::from_json(&merged)?)
}

/// Returns the `period` of each retention rule.
fn retention_periods_mut(map: &mut Map<String, Value>) -> impl Iterator<Item = &mut Value> {
    let rules = map.get_mut(RETENTION_RULES).and_then(Value::as_array_mut);
    rules.into_iter().flatten().filter_map(|rule| rule.get_mut("period"))
}

/// Parses a possibly negative duration, so that validation can reject it with a specific error.
fn parse_signed_nanos(text: &str) -> Result<i64, units::ParseError> {
    match text.trim().strip_prefix('-') {
        Some(positive) => units::parse_nanos(positive).map(|n| -n),
        None => units::parse_nanos(text),
    }
}

/// Checks the constraints that the types do not enforce.
fn validate(limits: &Limits) -> Result<()> {
    for (policy, selectors) in &limits.policy_stream_mapping {
        for selector in selectors.iter().map(|mapping| &mapping.selector) {
            parse_selector(selector)
                .map_err(|e| anyhow!("policy_stream_mapping.{policy}: selector {selector}: {e}"))?;
        }
    }

    Retention::from_limits(limits)?;
    limits.parse_run_selectors()?;
    for (name, url) in [("airflow_url", &limits.airflow_url), ("mlflow_url", &limits.mlflow_url)] {
        let is_web_page = ["http://", "https://"].iter().any(|scheme| url.expose().starts_with(scheme));
        if !url.is_empty() && (!is_web_page || url.expose().contains(['@', '?'])) {
            bail!("invalid {name}: expected an HTTP or HTTPS URL without credentials and a query, got {url}");
        }
    }
    RuleSet::new(&limits.ingestion_rules, limits.mask_credentials)?;
    let status = limits.block_ingestion_status_code;
    if !(200..600).contains(&status) {
        bail!("invalid block_ingestion_status_code: expected 200 to 599, got {status}");
    }

    for (key, settings) in redacted_ruler_settings(limits) {
        settings.map_err(|e| anyhow!("{key}: {e}"))?;
    }
    validate_regexes(limits)
}

fn validate_regexes(limits: &Limits) -> Result<()> {
    let otlp = &limits.otlp_config;
    for (key, rules) in [
        ("otlp_config.resource_attributes.attributes_config", &otlp.resource_attributes.attributes_config),
        ("otlp_config.scope_attributes", &otlp.scope_attributes),
        ("otlp_config.log_attributes", &otlp.log_attributes),
    ] {
        for rule in rules.iter().filter(|rule| !rule.regex.is_empty()) {
            validate_regex(key, &rule.regex)?;
        }
    }

    for query in limits.blocked_queries.iter().filter(|query| query.regex) {
        validate_regex("blocked_queries", &query.pattern)?;
    }
    Ok(())
}

fn validate_regex(key: &str, regex: &str) -> Result<()> {
    Regex::new(regex, Mode::Anchored).map_err(|e| anyhow!("{key}: regex {regex:?}: {e}"))?;
    Ok(())
}

/// Replaces the string or number at `key`, if there is one, with the result of `parse`.
fn parse_in_place(
    map: &mut Map<String, Value>,
    key: &str,
    parse: impl Fn(&str) -> Result<Value>,
) -> Result<()> {
    let Some(value) = get_path_mut(map, key) else { return Ok(()) };
    let text = match &*value {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        _ => return Ok(()),
    };

    *value = parse(&text).map_err(|e| anyhow!("{key}: {e}"))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn apply_overrides(overrides: &Value) -> Result<Limits> {
        LimitsSection::default().with_overrides(overrides.as_object().unwrap())
    }

    #[test]
    fn converted_keys_exist() {
        let Value::Object(mut map) = serde_json::to_value(Limits::default()).unwrap() else { unreachable!() };
        for key in DURATIONS.iter().chain(&SIZES) {
            assert!(get_path_mut(&mut map, key).is_some_and(|v| v.is_number()), "{key}");
        }
        for key in TIMESTAMPS.iter().chain(&SECTIONS) {
            assert!(map.contains_key(*key), "{key}");
        }
    }

    #[test]
    fn durations_and_sizes_round_trip() {
        let limits =
            apply_overrides(&json!({"max_line_size": "1MB", "query_timeout": "5m", "max_query_length": 0}))
                .unwrap();
        assert_eq!((limits.max_line_size, limits.query_timeout.as_nanos()), (1 << 20, 300_000_000_000));
        assert_eq!(limits.max_query_length.as_nanos(), 0);
        let section = LimitsSection { limits: Arc::new(limits.clone()), ..LimitsSection::default() };
        let serialized = serde_json::to_value(section).unwrap();
        assert_eq!(serialized["query_timeout"], "5m");
        let parsed: LimitsSection = serde_json::from_value(serialized).unwrap();
        assert_eq!(*parsed.limits, limits);
    }

    #[test]
    fn nested_limits_round_trip() {
        let limits = apply_overrides(&json!({
            "shard_streams": {"desired_rate": "3MB"},
            "block_ingestion_until": "2030-01-01T00:00:00Z",
            "block_ingestion_policy_until": {"p": "2030-01-01T01:00:00+01:00"},
            "policy_stream_mapping": {"p": [{"selector": "{app=\"x\"}", "priority": 3}]},
            "blocked_queries": [{"pattern": ".*rate.*", "regex": true, "types": "metric, filter"}],
            "otlp_config": {"log_attributes": [{"action": "drop", "regex": "secret.*"}]},
            "retention_period": "31d",
            "retention_bytes": "5GB",
            "retention_stream": [{"selector": "{app=\"x\"}", "priority": 2, "period": "2d"}],
            "deletion_mode": "filter-only",
        }))
        .unwrap();
        assert!(!limits.shard_streams.enabled && limits.shard_streams.desired_rate == 3 << 20);
        assert_eq!(limits.block_ingestion_until, 1_893_456_000_000_000_000);
        assert_eq!(limits.block_ingestion_policy_until["p"], limits.block_ingestion_until);
        assert_eq!(limits.blocked_queries[0].types, ["metric", "filter"]);
        assert_eq!(limits.retention_stream[0].period, 172_800_000_000_000);
        assert_eq!(limits.retention_bytes, 5 << 30);
        assert_eq!(to_config_map(&limits)["retention_stream"][0]["period"], "48h");
        let round_tripped = LimitsSection::default().with_overrides(&to_config_map(&limits)).unwrap();
        assert_eq!(round_tripped, limits);
        assert_eq!(to_config_map(&Limits::default())["block_ingestion_until"], "0001-01-01T00:00:00Z");
    }

    #[test]
    fn validation_error_names_key() {
        let retention =
            |selector, period| json!({"retention_stream": [{"selector": selector, "period": period}]});
        for (invalid, key) in [
            (json!({"policy_stream_mapping": {"p": [{"selector": "{app}"}]}}), "policy_stream_mapping.p"),
            (json!({"block_ingestion_until": "soon"}), "block_ingestion_until"),
            (json!({"block_ingestion_policy_until": {"p": "soon"}}), "block_ingestion_policy_until.p"),
            (json!({"block_ingestion_status_code": 99}), "block_ingestion_status_code"),
            (
                json!({"otlp_config": {"log_attributes": [{"action": "drop", "regex": "("}]}}),
                "log_attributes",
            ),
            (json!({"otlp_config": {"log_attributes": [{"action": "keep"}]}}), "otlp_config"),
            (json!({"shard_streams": {"desired_rte": 1}}), "shard_streams"),
            (json!({"ingestion_rate_strategy": "none"}), "ingestion_rate_strategy"),
            (json!({"blocked_queries": [{"pattern": "(", "regex": true}]}), "blocked_queries"),
            (retention("{app}", "48h"), "invalid labels matchers"),
            (retention("{a=\"b\"}", "5h"), "retention period must be >= 24h was"),
            (retention("{a=\"b\"}", "-48h"), "retention_stream"),
            (retention("{a=\"b\"}", "soon"), "retention_stream"),
            (json!({"retention_stream": [{"selectr": "{a=\"b\"}", "period": "48h"}]}), "retention_stream"),
            (json!({"retention_period": "-1h"}), "retention_period"),
            (json!({"deletion_mode": "sometimes"}), "deletion_mode"),
        ] {
            let error = apply_overrides(&invalid).unwrap_err().to_string();
            assert!(error.contains(key), "{error}");
        }
    }

    #[test]
    fn type_error_shows_value_and_example() {
        let error = apply_overrides(&json!({"max_query_parallelism": "many"})).unwrap_err().to_string();
        assert!(
            error.contains("max_query_parallelism") && error.contains("many") && error.contains("32"),
            "{error}"
        );
        let error = apply_overrides(&json!({"query_timeout": "soon"})).unwrap_err().to_string();
        assert!(error.contains("query_timeout") && error.contains("30s"), "{error}");
    }

    #[test]
    fn loki_strict_selects_defaults_for_unset_keys_of_each_tenant() {
        let tenant = |base: Value, overrides: Value| {
            let base: LimitsSection = serde_json::from_value(base).unwrap();
            base.with_overrides(overrides.as_object().unwrap()).unwrap()
        };
        let strict = || json!({"loki_strict": true});
        assert_eq!(tenant(strict(), json!({})), Limits::loki());
        assert_eq!(tenant(json!({}), strict()), Limits::loki());
        assert_eq!(tenant(strict(), json!({"loki_strict": false})), Limits::default());
        let explicit = || json!({"max_global_streams_per_user": 0, "ingestion_rate_mb": 50});
        let expected = Limits { max_global_streams_per_user: 0, ingestion_rate_mb: 50.0, ..Limits::loki() };
        assert_eq!(tenant(explicit(), strict()), expected);
        assert_eq!(tenant(strict(), explicit()), expected);
    }

    #[test]
    fn derives_missing_rate_or_burst() {
        for (explicit, rate, burst) in [
            (json!({"ingestion_rate_mb": 1}), 1.0, 6.0),
            (json!({"ingestion_rate_mb": 50}), 50.0, 100.0),
            (json!({"ingestion_burst_size_mb": 1}), 4.0, 1.0),
            (json!({"ingestion_burst_size_mb": 50}), 50.0, 50.0),
            (json!({"ingestion_rate_mb": 50, "ingestion_burst_size_mb": 1}), 50.0, 1.0),
        ] {
            let limits = apply_overrides(&explicit).unwrap();
            assert_eq!(
                (limits.ingestion_rate_mb, limits.ingestion_burst_size_mb),
                (rate, burst),
                "{explicit}"
            );
        }
        let limits = apply_overrides(&json!({"per_stream_rate_limit": "50MB"})).unwrap();
        assert_eq!(limits.per_stream_rate_limit_burst, 100 << 20);
        let limits = apply_overrides(&json!({"per_stream_rate_limit_burst": "50MB"})).unwrap();
        assert_eq!(limits.per_stream_rate_limit, 50 << 20);
    }
}
