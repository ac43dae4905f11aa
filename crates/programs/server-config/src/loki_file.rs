//! Compatibility with Loki configuration files: resolves legacy and aliased keys, and applies Loki's defaults
//! for listen addresses and multi-tenancy.

use anyhow::Result;
use serde_json::{Value, json};

use super::keys::{MovedSection, is_off};
use super::precedence::{Precedence, get, slot, take};
use super::rule_storage;
use super::sections::{Common, Storage};
use super::storage;

/// Pairs of a current or legacy Loki key and the Skald key that it maps to. If a file sets several keys for
/// one setting, the Skald key takes precedence, followed by the Loki keys in the order of this list.
const KEY_ALIASES: [(&str, &str); 12] = [
    // Loki applies this zone to every ring, but Skald only uses zones for ingesters.
    ("common.ring.instance_availability_zone", "ingester.lifecycler.availability_zone"),
    ("ingester.lifecycler.ring.replication_factor", "common.replication_factor"),
    ("common.ring.replication_factor", "common.replication_factor"),
    ("common.storage.hedging", "storage_config.hedging"),
    ("tenant_limits_allow_publish", "limits_config.tenant_limits_allow_publish"),
    ("limits_config.per_tenant_override_config", "runtime_config.file"),
    ("limits_config.per_tenant_override_period", "runtime_config.period"),
    ("compactor.deletion_mode", "limits_config.deletion_mode"),
    ("querier.query_timeout", "limits_config.query_timeout"),
    ("querier.engine.timeout", "limits_config.query_timeout"),
    ("query_range.split_queries_by_interval", "limits_config.split_queries_by_interval"),
    ("chunk_store_config.max_look_back_period", "limits_config.max_query_lookback"),
];

/// The OpenTelemetry resource attributes that Loki converts to labels unless a tenant overrides them.
const OTLP_LABELS: &str = "distributor.otlp_config.default_resource_attributes_as_index_labels";
const IGNORE_OTLP_LABELS: &str = "limits_config.otlp_config.resource_attributes.ignore_defaults";

const REMOTE_CLIENT: &str = "ruler.remote_write.client";
const REMOTE_CLIENTS: &str = "ruler.remote_write.clients";

/// Rewrites a parsed file to Skald's layout in place. Returns the storage section that was moved, if any, for
/// error messages.
///
/// # Errors
/// Fails if the file selects an unsupported object store.
pub(crate) fn normalize(tree: &mut Value, precedence: &mut Precedence) -> Result<Option<MovedSection>> {
    if is_loki_config(tree) {
        apply_loki_defaults(tree);
    }

    for (from, to) in KEY_ALIASES {
        if let Some(value) = take(tree, from).filter(|value| !is_off(value)) {
            precedence.assign(tree, "", to, value, from);
        }
    }
    // The older form of a remote write client has no name. As in Loki, it applies only if there is no other.
    if let Some(client) = take(tree, REMOTE_CLIENT).filter(|client| !is_off(&client["url"])) {
        if is_off(get(tree, REMOTE_CLIENTS)) {
            *slot(tree, REMOTE_CLIENTS) = json!({"default": client});
        } else {
            precedence.report(REMOTE_CLIENTS, REMOTE_CLIENT);
        }
    }
    if let Some(attributes) = take(tree, OTLP_LABELS) {
        convert_otlp_labels(tree, &attributes, precedence);
    }

    rule_storage::normalize(tree, precedence)?;
    let moved = storage::normalize(tree, precedence)?;
    // Skald only needs the schema to select the object store, which is done by now.
    take(tree, "schema_config");
    Ok(moved)
}

/// Returns `true` for a Loki configuration file. Loki requires `schema_config`, and Skald does not need it.
pub(crate) fn is_loki_config(tree: &Value) -> bool {
    tree.get("schema_config").is_some_and(|schema| !is_off(schema))
}

/// Moves Skald's tables out of the way of Loki's data, because both use one directory per tenant.
///
/// This normally appends `skald` to the storage prefix. If the user passed `--data` (`uses_data_flag`) and
/// Loki's store is a local directory, the tables go into that data directory instead.
pub(crate) fn separate_tables(common: &mut Common, uses_data_flag: bool) {
    let storage = &mut common.storage;
    if !storage.is_configured() {
        return;
    }

    common.loki_storage = Some(storage.clone());
    if uses_data_flag && storage.directory().is_some() {
        *storage = Storage::default();
    } else {
        storage.prefix = match storage.prefix.trim_matches('/') {
            "" => "skald".to_owned(),
            prefix => format!("{prefix}/skald"),
        };
    }
}

/// Applies Loki's defaults to unset keys: listen on all interfaces but only on Loki's ports, require a
/// tenant ID in each request, and accept delete requests only with retention.
fn apply_loki_defaults(tree: &mut Value) {
    for key in ["server.http_listen_address", "server.grpc_listen_address"] {
        let address = slot(tree, key);
        if is_off(address) {
            *address = "0.0.0.0".into();
        }
    }

    // An OpenTelemetry Collector beside Loki may need the port.
    let otlp_port = slot(tree, "server.otlp_grpc_listen_port");
    if otlp_port.is_null() {
        *otlp_port = "off".into();
    }

    if tree["auth_enabled"].is_null() {
        tree["auth_enabled"] = true.into();
    }

    let admin_open = slot(tree, "auth.admin_open");
    if admin_open.is_null() {
        *admin_open = "loki".into();
    }

    // In Loki, these default to 0, which disables them. Skald always rejoins, to heal partitions, and always bounds memory.
    for key in ["memberlist.rejoin_interval", "distributor.max_inflight_bytes"] {
        if is_off(get(tree, key)) || get(tree, key) == "0B" {
            take(tree, key);
        }
    }
}

/// Converts `attributes`, the value of the `OTLP_LABELS` key, to an `index_label` rule in the default limits.
/// The rule replaces the built-in attribute list, which `ignore_defaults` turns off. If the file has already
/// set `ignore_defaults`, it does not want default labels, and no rule is added.
fn convert_otlp_labels(tree: &mut Value, attributes: &Value, precedence: &mut Precedence) {
    if super::keys::is_true(&std::mem::replace(slot(tree, IGNORE_OTLP_LABELS), true.into())) {
        precedence.report(IGNORE_OTLP_LABELS, OTLP_LABELS);
        return;
    }

    let rule = json!({"action": "index_label", "attributes": attributes});
    match slot(tree, "limits_config.otlp_config.resource_attributes.attributes_config") {
        Value::Array(rules) => rules.push(rule),
        rules => *rules = Value::Array(vec![rule]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(mut tree: Value, path: &str, expected: &Value) {
        normalize(&mut tree, &mut Precedence::default()).unwrap();
        assert_eq!(tree.pointer(path), Some(expected), "{tree}");
    }

    #[test]
    fn resolves_key_aliases() {
        let replicas = json!({"ingester": {"lifecycler": {"ring": {"replication_factor": 2}}}});
        check(replicas, "/common/replication_factor", &json!(2));
        let both = json!({"common": {"replication_factor": 1, "ring": {"replication_factor": 3}}});
        check(both, "/common/replication_factor", &json!(1));
        let overrides = json!({"limits_config": {"per_tenant_override_config": "o.yaml"}});
        check(overrides, "/runtime_config/file", &json!("o.yaml"));
    }

    #[test]
    fn converts_otlp_labels_to_rule() {
        let list =
            json!({"distributor": {"otlp_config": {"default_resource_attributes_as_index_labels": ["a"]}}});
        let rules = json!([{"action": "index_label", "attributes": ["a"]}]);
        check(list, "/limits_config/otlp_config/resource_attributes/attributes_config", &rules);
    }

    #[test]
    fn applies_loki_defaults_only_to_loki_config() {
        let schema = || json!({"configs": [{"object_store": "filesystem"}]});
        check(json!({"schema_config": schema()}), "/server/http_listen_address", &json!("0.0.0.0"));
        check(json!({"schema_config": schema()}), "/server/otlp_grpc_listen_port", &json!("off"));
        check(json!({"schema_config": schema()}), "/auth_enabled", &json!(true));
        let explicit = json!({"schema_config": schema(), "auth_enabled": false, "server": {"http_listen_address": "::1"}});
        check(explicit.clone(), "/server/http_listen_address", &json!("::1"));
        check(explicit, "/auth_enabled", &json!(false));
        let mut other = json!({"common": {"path_prefix": "/x"}});
        normalize(&mut other, &mut Precedence::default()).unwrap();
        assert_eq!(other, json!({"common": {"path_prefix": "/x"}}));
    }
}
