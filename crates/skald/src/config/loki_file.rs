//! Gives a file for Loki the meaning that it has there: keys in older or more general places, and defaults of Loki's that
//! decide who reaches the process and whose logs it stores.

use serde_json::{Value, json};

use super::keys::{is_off, object};
use super::rule_storage;
use super::sections::{Common, Storage};
use super::storage::{self, Moved};

/// Keys that Loki has, or once had, in other places than Skald. The key in Skald's place wins; of several others, the first.
const ELSEWHERE: [(&str, &str); 13] = [
    // Only the zone of ingesters matters.
    ("common.ring.instance_availability_zone", "ingester.lifecycler.availability_zone"),
    ("ingester.lifecycler.ring.replication_factor", "common.replication_factor"),
    ("common.ring.replication_factor", "common.replication_factor"),
    ("common.storage.hedging", "storage_config.hedging"),
    ("storage_config.object_prefix", "common.storage.prefix"),
    ("tenant_limits_allow_publish", "limits_config.tenant_limits_allow_publish"),
    ("limits_config.per_tenant_override_config", "runtime_config.file"),
    ("limits_config.per_tenant_override_period", "runtime_config.period"),
    ("compactor.deletion_mode", "limits_config.deletion_mode"),
    ("querier.query_timeout", "limits_config.query_timeout"),
    ("querier.engine.timeout", "limits_config.query_timeout"),
    ("query_range.split_queries_by_interval", "limits_config.split_queries_by_interval"),
    ("chunk_store_config.max_look_back_period", "limits_config.max_query_lookback"),
];

/// The attributes of OpenTelemetry that become labels in Loki unless a tenant says otherwise.
const OTLP_LABELS: &str = "distributor.otlp_config.default_resource_attributes_as_index_labels";

/// Rewrites the tree of a file in place. Returns the section that was moved as a whole, for messages.
///
/// # Errors
/// Fails if the file asks for a store that Skald does not have.
pub(super) fn adopt(tree: &mut Value) -> Result<Option<Moved>, String> {
    if is_for_loki(tree) {
        set_defaults(tree);
    }
    for (from, to) in ELSEWHERE {
        if let Some(value) = take(tree, from).filter(|value| !is_off(value)) {
            put(tree, to, value);
        }
    }
    if let Some(attributes) = take(tree, OTLP_LABELS) {
        adopt_otlp_labels(tree, &attributes);
    }
    rule_storage::adopt(tree)?;
    let moved = storage::adopt(tree)?;
    // The store that it names has been found, and it says nothing else that Skald needs.
    drop(take(tree, "schema_config"));
    Ok(moved)
}

/// Returns true if a file is meant for Loki. Loki does not start without this section, and Skald has no use for it.
pub(super) fn is_for_loki(tree: &Value) -> bool {
    tree.get("schema_config").is_some_and(|schema| !is_off(schema))
}

/// Keeps the tables out of the store that Loki's file names, where Loki has a folder for each tenant too. They go below the prefix
/// `skald`, or with `uses_data_flag` into the data directory instead of Loki's local one.
pub(super) fn separate_tables(common: &mut Common, uses_data_flag: bool) {
    let storage = &mut common.storage;
    if !storage.is_named() {
        return;
    }
    common.loki_storage = Some(storage.clone());
    if uses_data_flag && storage.directory().is_some() {
        *storage = Storage::default();
    } else {
        storage.prefix =
            format!("{}/skald", storage.prefix.trim_matches('/')).trim_start_matches('/').to_owned();
    }
}

/// Sets what Loki does if the file says nothing: it listens on every interface, and asks for the tenant of each request.
fn set_defaults(tree: &mut Value) {
    for key in ["http_listen_address", "grpc_listen_address"] {
        let address = &mut object(tree, "server")[key];
        if is_off(address) {
            *address = "0.0.0.0".into();
        }
    }
    if tree["auth_enabled"].is_null() {
        tree["auth_enabled"] = true.into();
    }
}

/// Makes the list of attributes a rule for tenants without their own.
fn adopt_otlp_labels(tree: &mut Value, attributes: &Value) {
    let resource = object(object(object(tree, "limits_config"), "otlp_config"), "resource_attributes");
    if resource["ignore_defaults"] == true {
        return;
    }
    resource["ignore_defaults"] = true.into();
    let rule = json!({"action": "index_label", "attributes": attributes});
    match &mut resource["attributes_config"] {
        Value::Array(rules) => rules.push(rule),
        rules => *rules = Value::Array(vec![rule]),
    }
}

/// Removes the value of a key with dots.
fn take(tree: &mut Value, path: &str) -> Option<Value> {
    let (section, key) = match path.rsplit_once('.') {
        Some((section, key)) => (tree.pointer_mut(&format!("/{}", section.replace('.', "/")))?, key),
        None => (tree, path),
    };
    section.as_object_mut()?.remove(key)
}

/// Sets a key with dots, unless it has a value.
fn put(tree: &mut Value, path: &str, value: Value) {
    let Some((sections, key)) = path.rsplit_once('.') else { return };
    let section = sections.split('.').fold(tree, |at, section| object(at, section));
    let slot = &mut section[key];
    if slot.is_null() {
        *slot = value;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(given: Value, path: &str, expected: &Value) {
        let mut tree = given;
        adopt(&mut tree).unwrap();
        assert_eq!(tree.pointer(path), Some(expected), "{tree}");
    }

    #[test]
    fn keys_are_found_where_loki_has_them() {
        let replicas = json!({"ingester": {"lifecycler": {"ring": {"replication_factor": 2}}}});
        check(replicas, "/common/replication_factor", &json!(2));
        let both = json!({"common": {"replication_factor": 1, "ring": {"replication_factor": 3}}});
        check(both, "/common/replication_factor", &json!(1));
        let overrides = json!({"limits_config": {"per_tenant_override_config": "o.yaml"}});
        check(overrides, "/runtime_config/file", &json!("o.yaml"));
    }

    #[test]
    fn the_list_of_otlp_labels_becomes_a_rule() {
        let list =
            json!({"distributor": {"otlp_config": {"default_resource_attributes_as_index_labels": ["a"]}}});
        let rules = json!([{"action": "index_label", "attributes": ["a"]}]);
        check(list, "/limits_config/otlp_config/resource_attributes/attributes_config", &rules);
    }

    #[test]
    fn only_a_file_for_loki_has_its_defaults() {
        let schema = || json!({"configs": [{"object_store": "filesystem"}]});
        check(json!({"schema_config": schema()}), "/server/http_listen_address", &json!("0.0.0.0"));
        check(json!({"schema_config": schema()}), "/auth_enabled", &json!(true));
        let own = json!({"schema_config": schema(), "auth_enabled": false, "server": {"http_listen_address": "::1"}});
        check(own.clone(), "/server/http_listen_address", &json!("::1"));
        check(own, "/auth_enabled", &json!(false));
        let mut other = json!({"common": {"path_prefix": "/x"}});
        adopt(&mut other).unwrap();
        assert_eq!(other, json!({"common": {"path_prefix": "/x"}}));
    }
}
