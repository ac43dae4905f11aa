//! Finds the object store that a Loki configuration file selects, and moves its settings to `common.storage`.
//! Every layout must be recognized, because Skald stores logs on the local disk if it finds no bucket.
//!
//! Loki has two *layouts*, with different key names: the legacy one, and the Thanos-style `object_store`. Each can be in
//! `common.storage` or in `storage_config`, whose keys take precedence, and each can have `named_stores`. The latest period
//! in `schema_config` selects the active store. If both layouts say where that is, `use_thanos_objstore` decides, and
//! defaults to true as in Loki 4.0.
//!
//! The *kind* of a store is Skald's name for its backend: `s3`, `gcs`, `azure` or `filesystem`. For example:
//!
//! ```text
//! schema_config.configs[last].object_store: aws   becomes   common.storage.type: s3
//! storage_config.aws.bucketnames: logs            becomes   common.storage.s3.bucketnames: logs
//! ```

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::keys::{MovedSection, is_off, is_true};
use super::precedence::{Precedence, slot, take, take_section};
use super::{s3_url, storage_class};

/// The section from which Skald reads its store.
const COMMON: &str = "common.storage";
/// The setting that chooses between the layouts.
const SWITCH: &str = "storage_config.use_thanos_objstore";

/// The sections that can hold stores, in order of precedence within each layout.
const PARENTS: [&str; 4] =
    ["storage_config.object_store", "common.storage.object_store", "storage_config", COMMON];

/// Loki's backends, some of which Skald does not support.
const BACKENDS: [&str; 9] =
    ["aws", "s3", "gcs", "azure", "filesystem", "swift", "bos", "cos", "alibabacloud"];

/// The keys that say where a store is, in any layout and backend.
const LOCATION_KEYS: [&str; 8] =
    ["bucketnames", "bucket_name", "bucket", "s3", "container_name", "chunks_directory", "directory", "dir"];

/// Keys that have a different name in `common.storage`: kind, dotted alias, dotted Skald key.
const KEY_ALIASES: [(&str, &str, &str); 7] = [
    ("filesystem", "dir", "chunks_directory"),
    ("filesystem", "directory", "chunks_directory"),
    ("s3", "bucket_name", "bucketnames"),
    ("s3", "http.insecure_skip_verify", "http_config.insecure_skip_verify"),
    ("s3", "http.tls_ca_path", "http_config.ca_file"),
    ("azure", "az_tenant_id", "tenant_id"),
    ("azure", "user_assigned_id", "client_id"),
];

/// Endpoint suffixes of Azure's sovereign clouds.
const AZURE_CLOUDS: [(&str, &str); 3] = [
    ("AzureChinaCloud", "blob.core.chinacloudapi.cn"),
    ("AzureGermanCloud", "blob.core.cloudapi.de"),
    ("AzureUSGovernment", "blob.core.usgovcloudapi.net"),
];

/// The settings of one store in the file.
struct Store {
    /// One of [`PARENTS`].
    parent: &'static str,
    path: String,
    backend: String,
    /// Its name in `named_stores`.
    name: Option<String>,
    keys: Value,
}

impl Store {
    fn is_thanos_style(&self) -> bool {
        self.parent.ends_with("object_store")
    }

    fn has_location(&self) -> bool {
        has_location(&self.backend, &self.keys)
    }

    /// Returns `true` if a period with this `object_store` means the store.
    fn is_selected_by(&self, active: &str) -> bool {
        match &self.name {
            Some(name) => name == active,
            None => kind(active).is_some() && kind(active) == kind(&self.backend),
        }
    }
}

/// Moves the settings of the active store to `common.storage`. Returns the move if they all come from one section.
///
/// # Errors
/// Fails if the store is unsupported or ambiguous, or if an S3 URL is invalid.
pub(crate) fn normalize(tree: &mut Value, precedence: &mut Precedence) -> Result<Option<MovedSection>> {
    let switch = take(tree, SWITCH);
    let mut stores = take_stores(tree);
    let in_schema = active_store_name(tree);
    // What the other stores lose to if the active one has no section.
    let selector = if in_schema.is_some() { "the store in schema_config" } else { COMMON };
    let active = match in_schema {
        Some(name) => Some(name),
        None => only_moved_kind(&stores)?,
    };
    ensure!(
        active.is_some() || !switch.as_ref().is_some_and(is_true),
        "storage_config.use_thanos_objstore is enabled, but storage_config.object_store does not define the store to use"
    );

    let prefers_thanos = switch.as_ref().is_none_or(is_true);
    let chosen = active.as_ref().map_or_default(|active| take_chosen(&mut stores, active, prefers_thanos));
    let winner = chosen.first().map_or_else(|| selector.to_owned(), |store| store.path.clone());
    move_prefix(tree, chosen.first().is_some_and(Store::is_thanos_style), &winner, precedence);

    for mut store in stores {
        // Validation then refuses a bucket that contradicts the schema, instead of using the local disk.
        let stays = active.is_none() || (store.has_location() && kind(&store.backend).is_some());
        let is_rival = active.as_ref().is_some_and(|active| store.is_selected_by(active));
        if chosen.is_empty() && store.parent == COMMON && stays {
            normalize_keys(&store.backend, &store.path, &mut store.keys, precedence)?;
            *slot(tree, &store.path) = store.keys;
            continue;
        }

        if store.keys["storage_class"].as_str().is_some_and(storage_class::is_chosen) {
            precedence.report(&winner, &format!("{}.storage_class", store.path));
        }
        if store.has_location() || (is_rival && store.keys.get("endpoint").is_some_and(is_set)) {
            // Only the switch can keep every section of the active store from being chosen.
            precedence.report(if is_rival && chosen.is_empty() { SWITCH } else { &winner }, &store.path);
        }
    }
    let Some(active) = active else { return Ok(None) };

    let backend = chosen.first().map_or(active, |store| store.backend.clone());
    let kind = kind(&backend).with_context(|| {
        format!(
            "unsupported schema_config.configs.object_store {backend:?}: expected a store in named_stores, or \
             filesystem, s3, gcs or azure"
        )
    })?;
    let declared = std::mem::replace(slot(tree, "common.storage.type"), kind.into());
    if !is_off(&declared) && declared != kind {
        precedence.report("the store in schema_config or storage_config", "common.storage.type");
    }

    let to = format!("{COMMON}.{kind}");
    let is_single = chosen.len() == 1;
    *slot(tree, &to) = merge(kind, &winner, chosen, precedence)?;
    Ok(is_single.then_some(MovedSection { from: winner, to }))
}

/// Removes all stores from `tree`, and returns them in the order of [`PARENTS`].
fn take_stores(tree: &mut Value) -> Vec<Store> {
    let mut stores = Vec::new();
    for parent in PARENTS {
        let named = take(tree, &format!("{parent}.named_stores")).unwrap_or_default();
        for (backend, names) in named.as_object().into_iter().flatten() {
            for (name, keys) in names.as_object().into_iter().flatten() {
                let path = format!("{parent}.named_stores.{backend}.{name}");
                let name = Some(name.clone());
                stores.push(Store { parent, path, backend: backend.clone(), name, keys: keys.clone() });
            }
        }

        for backend in BACKENDS {
            let path = format!("{parent}.{backend}");
            if let Some(keys) = take_section(tree, &path) {
                stores.push(Store { parent, path, backend: backend.to_owned(), name: None, keys });
            }
        }
    }
    stores
}

/// Returns the kind of the stores that are not in Skald's own section, for a file without a schema.
fn only_moved_kind(stores: &[Store]) -> Result<Option<String>> {
    let moved =
        stores.iter().filter(|store| store.parent != COMMON && store.name.is_none() && !is_off(&store.keys));
    let mut kinds: Vec<_> = moved.filter_map(|store| kind(&store.backend)).collect();
    kinds.dedup();
    ensure!(kinds.len() <= 1, "storage_config has multiple stores, and schema_config does not select one");
    Ok(kinds.pop().map(str::to_owned))
}

/// Takes the sections of the `active` store from one layout: one that has its location, if any does.
fn take_chosen(stores: &mut Vec<Store>, active: &str, prefers_thanos: bool) -> Vec<Store> {
    // The legacy filesystem has a default directory, so it needs no location to be meant.
    let allows_thanos = prefers_thanos || kind(active) != Some("filesystem");
    let is_candidate = |store: &Store| {
        store.is_selected_by(active) && !is_off(&store.keys) && (allows_thanos || !store.is_thanos_style())
    };
    let rank = |store: &&Store| (!store.has_location(), store.is_thanos_style() != prefers_thanos);
    let layout =
        stores.iter().filter(|store| is_candidate(store)).min_by_key(rank).map(Store::is_thanos_style);
    stores.extract_if(.., |store| is_candidate(store) && Some(store.is_thanos_style()) == layout).collect()
}

/// Moves the prefix of the chosen layout to `common.storage.prefix`. That of the other one loses to the store `winner`.
fn move_prefix(tree: &mut Value, is_thanos_style: bool, winner: &str, precedence: &mut Precedence) {
    for key in [
        "storage_config.object_store.storage_prefix",
        "common.storage.object_store.storage_prefix",
        "storage_config.object_prefix",
    ] {
        let Some(prefix) = take(tree, key).filter(|prefix| !is_off(prefix)) else { continue };
        if key.ends_with("storage_prefix") == is_thanos_style {
            precedence.assign(tree, "", "common.storage.prefix", prefix, key);
        } else {
            precedence.report(winner, key);
        }
    }
}

/// Merges the sections of one layout, of which the first is at `path` and takes precedence.
fn merge(kind: &str, path: &str, stores: Vec<Store>, precedence: &mut Precedence) -> Result<Value> {
    // The legacy sections differ in their key names. In the others, the style of URLs depends on the merged endpoint.
    let is_thanos_style = stores.iter().any(Store::is_thanos_style);
    let mut merged = json!({});
    for mut store in stores {
        if !is_thanos_style {
            normalize_keys(kind, &store.path, &mut store.keys, precedence)?;
        }
        for (key, value) in store.keys.as_object().into_iter().flatten().filter(|(_, value)| is_set(value)) {
            precedence.assign(&mut merged, path, key, value.clone(), &format!("{}.{key}", store.path));
        }
    }

    if is_thanos_style {
        normalize_keys(kind, path, &mut merged, precedence)?;
    }
    Ok(merged)
}

/// Converts the keys of the backend's `section` at `path` to Skald's names and formats.
///
/// # Errors
/// Fails if an S3 URL is invalid.
pub(crate) fn normalize_keys(
    kind: &str,
    path: &str,
    section: &mut Value,
    precedence: &mut Precedence,
) -> Result<()> {
    // Only the Thanos-style sections of S3 have `bucket_name`, and they choose the style of URLs by the endpoint.
    let is_thanos_style = !section["bucket_name"].is_null() && section["s3forcepathstyle"].is_null();
    let mut assign = |section: &mut Value, from: &str, to: &str, value: Value| {
        precedence.assign(section, path, to, value, &format!("{path}.{from}"));
    };

    for (_, from, to) in KEY_ALIASES.iter().filter(|(alias_kind, ..)| *alias_kind == kind) {
        if let Some(value) = take(section, from) {
            assign(section, from, to, value);
        }
    }

    if kind == "s3" {
        for (key, value) in s3_url::take_keys(section)? {
            assign(section, "s3", key, value.into());
        }
        if let Some(style) = take(section, "bucket_lookup_type").or(is_thanos_style.then(|| "auto".into())) {
            let endpoint = section["endpoint"].as_str().unwrap_or_default();
            let is_path_style = style == "path" || (style == "auto" && is_self_hosted(endpoint));
            assign(section, "bucket_lookup_type", "s3forcepathstyle", is_path_style.into());
        }
        if take(section, "sse_encryption").as_ref().is_some_and(is_true) {
            assign(section, "sse_encryption", "sse.type", "SSE-S3".into());
        }
    }

    if let Some((_, suffix)) = AZURE_CLOUDS.iter().find(|(name, _)| section["environment"] == *name) {
        assign(section, "environment", "endpoint_suffix", (*suffix).into());
    }
    Ok(())
}

/// Returns `true` if the `keys` of a backend name a bucket or a directory. A configuration that Loki has printed has a
/// default container for Azure, but no account.
pub(crate) fn has_location(backend: &str, keys: &Value) -> bool {
    let lacks_account =
        backend == "azure" && is_off(&keys["account_name"]) && is_off(&keys["connection_string"]);
    !lacks_account && LOCATION_KEYS.iter().any(|key| !is_off(&keys[key]))
}

/// Returns `true` if `value` overrides an inherited one. Templates and printed configurations are full of empty values.
pub(crate) fn is_set(value: &Value) -> bool {
    value.is_boolean() || !is_off(value)
}

/// Returns `true` unless `endpoint` belongs to a cloud that is known to give each bucket a host name.
fn is_self_hosted(endpoint: &str) -> bool {
    let domains = [".amazonaws.com", ".googleapis.com", ".aliyuncs.com"];
    !endpoint.is_empty() && !domains.iter().any(|domain| endpoint.contains(domain))
}

/// Returns `None` for a backend that Skald does not support.
fn kind(backend: &str) -> Option<&str> {
    match backend {
        "aws" => Some("s3"),
        "s3" | "gcs" | "azure" | "filesystem" => Some(backend),
        _ => None,
    }
}

/// Returns the object store of the latest period in `schema_config`. Falls back to the index store, which is
/// all that very old files specify.
fn active_store_name(tree: &Value) -> Option<String> {
    let periods = tree.pointer("/schema_config/configs")?.as_array()?;
    let latest = periods.iter().max_by_key(|period| period["from"].as_str())?;

    let object_store = latest["object_store"].as_str().filter(|name| !name.is_empty());
    let index_store = latest["store"].as_str().filter(|name| kind(name).is_some());
    object_store.or(index_store).map(str::to_owned)
}
