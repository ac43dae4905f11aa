//! Finds the object store that a Loki configuration file selects, and moves its settings to `common.storage`.
//! Every layout must be recognized, because Skald stores logs on the local disk if it finds no bucket.
//!
//! Loki supports three layouts: `common.storage`; `storage_config`, whose keys override those of
//! `common.storage`; and the Thanos-style `object_store`, which uses different key names and is enabled by
//! `use_thanos_objstore`. Stores can also be defined in `named_stores`. The latest period in `schema_config`
//! selects the active store.
//!
//! The *kind* of a store is Skald's name for its backend: `s3`, `gcs`, `azure` or `filesystem`. For example:
//!
//! ```text
//! schema_config.configs[last].object_store: aws   becomes   common.storage.type: s3
//! storage_config.aws.bucketnames: logs            becomes   common.storage.s3.bucketnames: logs
//! ```

use anyhow::{Context as _, Result, bail};
use serde_json::{Map, Value};

use super::keys::{MovedSection, ensure_object, is_off};
use super::s3_url;

/// Pairs of a Loki backend name and the corresponding subsection of `common.storage`.
const BACKENDS: [(&str, &str); 5] =
    [("s3", "s3"), ("aws", "s3"), ("gcs", "gcs"), ("azure", "azure"), ("filesystem", "filesystem")];

/// Loki's backends that Skald does not support.
const UNSUPPORTED_BACKENDS: [&str; 4] = ["swift", "bos", "cos", "alibabacloud"];

/// Keys that have a different name in `common.storage`: backend, dotted alias, dotted Skald key.
const KEY_ALIASES: [(&str, &str, &str); 6] = [
    ("filesystem", "dir", "chunks_directory"),
    ("filesystem", "directory", "chunks_directory"),
    ("s3", "bucket_name", "bucketnames"),
    ("s3", "http.insecure_skip_verify", "http_config.insecure_skip_verify"),
    ("s3", "http.tls_ca_path", "http_config.ca_file"),
    ("azure", "az_tenant_id", "tenant_id"),
];

/// Endpoint suffixes of Azure's sovereign clouds.
const AZURE_CLOUDS: [(&str, &str); 3] = [
    ("AzureChinaCloud", "blob.core.chinacloudapi.cn"),
    ("AzureGermanCloud", "blob.core.cloudapi.de"),
    ("AzureUSGovernment", "blob.core.usgovcloudapi.net"),
];

/// The settings of one store in the file.
struct StoreSection {
    /// The corresponding subsection of `common.storage`.
    kind: &'static str,
    /// The dotted path within the parent section.
    path: String,
    keys: Map<String, Value>,
}

impl StoreSection {
    /// Returns `None` unless `settings` is a map with at least one key.
    fn new(kind: &'static str, path: &str, settings: Value) -> Option<Self> {
        match settings {
            Value::Object(keys) if !keys.is_empty() => Some(Self { kind, path: path.to_owned(), keys }),
            _ => None,
        }
    }
}

/// The active store, once its settings are in `common.storage`.
struct ResolvedStore {
    /// The backend, if the file determines it.
    kind: Option<&'static str>,
    moved: Option<MovedSection>,
}

/// Moves the settings of the active store to `common.storage`. Returns the move if a whole section moved.
///
/// # Errors
/// Fails if the store is unsupported or ambiguous, or if an S3 URL is invalid.
pub(crate) fn normalize(tree: &mut Value) -> Result<Option<MovedSection>> {
    let active_store = active_store_name(tree);
    let use_object_store = take_key(tree, "/storage_config", "use_thanos_objstore");

    let ResolvedStore { kind, moved } = if use_object_store.as_ref().is_some_and(is_true) {
        resolve_object_store(tree, active_store.as_deref())?
    } else {
        resolve_storage_config(tree, active_store.as_deref())?
    };
    if let Some(kind) = kind {
        ensure_object(ensure_object(tree, "common"), "storage")["type"] = kind.into();
    }

    if let Some(storage) = tree.pointer_mut("/common/storage").and_then(Value::as_object_mut) {
        if active_store.is_some() {
            storage.retain(|name, section| kind == Some(name.as_str()) || !is_unused_backend(name, section));
        }
        for (backend, section) in storage.iter_mut() {
            if let Value::Object(section) = section {
                normalize_keys(backend, section)?;
            }
        }
    }
    Ok(moved)
}

/// Returns `true` if the section of an inactive backend can be dropped. A configuration that Loki has printed
/// contains defaults for every backend, so an Azure section only counts as configured if it names an account.
fn is_unused_backend(name: &str, section: &Value) -> bool {
    UNSUPPORTED_BACKENDS.contains(&name) || (name == "azure" && is_off(&section["account_name"]))
}

/// Converts the keys of one backend's section to Skald's names and formats.
///
/// # Errors
/// Fails if an S3 URL is invalid.
pub(crate) fn normalize_keys(kind: &str, section: &mut Map<String, Value>) -> Result<()> {
    // Only the Thanos-style sections of S3 have `bucket_name`, and they choose the style of URLs by the endpoint.
    let is_thanos_style = section.contains_key("bucket_name") && !section.contains_key("s3forcepathstyle");
    let default_lookup = is_thanos_style.then(|| Value::from("auto"));

    for (_, from, to) in KEY_ALIASES.iter().filter(|(alias_kind, ..)| *alias_kind == kind) {
        if let Some(value) = remove_path(section, from) {
            insert_if_unset(section, to, value);
        }
    }

    if kind == "s3" {
        s3_url::expand(section)?;
        if let Some(style) = section.remove("bucket_lookup_type").or(default_lookup) {
            let endpoint = section.get("endpoint").and_then(Value::as_str).unwrap_or_default();
            let is_path_style = style == "path" || (style == "auto" && is_self_hosted(endpoint));
            section.insert("s3forcepathstyle".into(), is_path_style.into());
        }
        if section.remove("sse_encryption").as_ref().is_some_and(is_true) {
            insert_if_unset(section, "sse.type", "SSE-S3".into());
        }
    }

    if kind == "azure" {
        let cloud = section.get("environment").and_then(Value::as_str);
        if let Some((_, suffix)) = AZURE_CLOUDS.iter().find(|(name, _)| Some(*name) == cloud) {
            insert_if_unset(section, "endpoint_suffix", (*suffix).into());
        }
        if let Some(identity) = section.remove("user_assigned_id") {
            insert_if_unset(section, "client_id", identity);
        }
    }
    Ok(())
}

/// Returns `true` unless `endpoint` belongs to a cloud that is known to give each bucket a host name.
fn is_self_hosted(endpoint: &str) -> bool {
    let domains = [".amazonaws.com", ".googleapis.com", ".aliyuncs.com"];
    !endpoint.is_empty() && !domains.iter().any(|domain| endpoint.contains(domain))
}

/// Removes `key` from the section at the JSON pointer `section`, and returns its value.
pub(crate) fn take_key(tree: &mut Value, section: &str, key: &str) -> Option<Value> {
    tree.pointer_mut(section)?.as_object_mut()?.remove(key)
}

/// Removes `key` or `inner.key` from `section`.
fn remove_path(section: &mut Map<String, Value>, key: &str) -> Option<Value> {
    match key.split_once('.') {
        Some((inner, key)) => section.get_mut(inner)?.as_object_mut()?.remove(key),
        None => section.remove(key),
    }
}

/// Sets `key` or `inner.key` if it is missing, empty, zero or false.
fn insert_if_unset(section: &mut Map<String, Value>, key: &str, value: Value) {
    if let Some((inner, key)) = key.split_once('.') {
        if let Value::Object(inner) = section.entry(inner).or_insert_with(|| Value::Object(Map::new())) {
            insert_if_unset(inner, key, value);
        }
        return;
    }

    let slot = section.entry(key).or_insert(Value::Null);
    if is_off(slot) {
        *slot = value;
    }
}

/// Replaces `common.storage` with the active store from `object_store`, because Loki ignores all other stores
/// in this mode. Searches `storage_config` first, then `common.storage`.
fn resolve_object_store(tree: &mut Value, active_store: Option<&str>) -> Result<ResolvedStore> {
    let mut parent = "storage_config";
    let mut section = take_object_store(tree, "/storage_config");
    if section.is_empty() {
        parent = "common.storage";
        section = take_object_store(tree, "/common/storage");
    }

    let prefix = section.remove("storage_prefix");
    let Some(StoreSection { kind, path, keys }) = take_active_store(&mut section, active_store)? else {
        bail!(
            "storage_config.use_thanos_objstore is enabled, but storage_config.object_store does not define the \
             store {}",
            active_store.unwrap_or("to use")
        );
    };

    let storage = ensure_object(ensure_object(tree, "common"), "storage");
    *storage = Value::Object(Map::from_iter([(kind.to_owned(), Value::Object(keys))]));
    if let Some(prefix) = prefix {
        storage["prefix"] = prefix;
    }

    let moved =
        MovedSection { from: format!("{parent}.object_store.{path}"), to: format!("common.storage.{kind}") };
    Ok(ResolvedStore { kind: Some(kind), moved: Some(moved) })
}

fn take_object_store(tree: &mut Value, parent: &str) -> Map<String, Value> {
    match take_key(tree, parent, "object_store") {
        Some(Value::Object(section)) => section,
        _ => Map::new(),
    }
}

/// Merges the active store's keys from `storage_config`, if any, into `common.storage`.
fn resolve_storage_config(tree: &mut Value, active_store: Option<&str>) -> Result<ResolvedStore> {
    let mut empty = Map::new();
    let section = tree.get_mut("storage_config").and_then(Value::as_object_mut).unwrap_or(&mut empty);
    let Some(StoreSection { kind, path, mut keys }) = take_active_store(section, active_store)? else {
        return Ok(ResolvedStore { kind: active_store.and_then(backend_kind), moved: None });
    };

    let inherits_common = !path.starts_with("named_stores");
    let storage = ensure_object(ensure_object(tree, "common"), "storage");
    let Value::Object(storage) = storage else { return Ok(ResolvedStore { kind: Some(kind), moved: None }) };
    let common = storage.remove(kind).filter(|common| inherits_common && !is_off(common));
    if active_store.is_some() {
        // Other backends are configured for other purposes, such as rules.
        storage.retain(|name, _| !BACKENDS.iter().any(|(_, kind)| kind == name));
    }

    // Messages can only point to `storage_config` if none of the keys came from `common.storage`.
    let moved = common.is_none().then(|| MovedSection {
        from: format!("storage_config.{path}"),
        to: format!("common.storage.{kind}"),
    });

    let mut merged = match common {
        Some(Value::Object(common)) => common,
        _ => Map::new(),
    };
    normalize_keys(kind, &mut merged)?;
    normalize_keys(kind, &mut keys)?;
    merged.extend(keys.into_iter().filter(|(_, value)| !is_off(value)));
    storage.insert(kind.to_owned(), Value::Object(merged));

    Ok(ResolvedStore { kind: Some(kind), moved })
}

/// Removes the active store from `section` and returns it, or `None` if it is not defined there.
/// `active_store` is a name in `named_stores` or a backend. Without it, the only configured store is used.
fn take_active_store(
    section: &mut Map<String, Value>,
    active_store: Option<&str>,
) -> Result<Option<StoreSection>> {
    let named_stores = section.remove("named_stores").unwrap_or_default();
    let Some(active) = active_store else { return take_only_store(section) };

    for (backend, stores) in named_stores.as_object().into_iter().flatten() {
        if let Some(store) = stores.get(active) {
            let path = format!("named_stores.{backend}.{active}");
            return Ok(StoreSection::new(supported_kind(backend)?, &path, store.clone()));
        }
    }

    let active_kind = supported_kind(active)?;
    for (name, kind) in BACKENDS {
        if kind == active_kind
            && let Some(store) = section.remove(name)
        {
            return Ok(StoreSection::new(kind, name, store));
        }
    }
    Ok(None)
}

fn take_only_store(section: &mut Map<String, Value>) -> Result<Option<StoreSection>> {
    let mut configured = BACKENDS.to_vec();
    configured.retain(|(name, _)| section.get(*name).is_some_and(|store| !is_off(store)));

    match configured[..] {
        [] => Ok(None),
        [(name, kind)] => Ok(section.remove(name).and_then(|store| StoreSection::new(kind, name, store))),
        _ => bail!("storage_config has multiple stores, and schema_config does not select one"),
    }
}

fn supported_kind(name: &str) -> Result<&'static str> {
    backend_kind(name).with_context(|| {
        format!(
            "unsupported schema_config.configs.object_store {name:?}: expected a store in named_stores, or \
             filesystem, s3, gcs or azure"
        )
    })
}

fn backend_kind(store_name: &str) -> Option<&'static str> {
    BACKENDS.iter().find(|(name, _)| *name == store_name).map(|(_, kind)| *kind)
}

fn is_true(value: &Value) -> bool {
    value == true || value == "true"
}

/// Returns the object store of the latest period in `schema_config`. Falls back to the index store, which is
/// all that very old files specify.
fn active_store_name(tree: &Value) -> Option<String> {
    let periods = tree.pointer("/schema_config/configs")?.as_array()?;
    let latest = periods.iter().max_by_key(|period| period.get("from").map(value_to_string))?;

    let object_store = latest["object_store"].as_str().filter(|name| !name.is_empty());
    let index_store = latest["store"].as_str().filter(|name| backend_kind(name).is_some());
    object_store.or(index_store).map(str::to_owned)
}

fn value_to_string(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}
