//! Resolves the rule storage of a Loki configuration file.
//!
//! Loki supports three layouts: `ruler_storage`, `ruler.storage`, and
//! `common.storage.filesystem.rules_directory`. As in Loki, `ruler.storage` inherits the keys that it does not
//! set from `common.storage`.

use anyhow::{Result, bail};
use serde_json::{Map, Value};

use super::keys::{ensure_object, is_off};
use super::storage::{normalize_keys, take_key};

/// Moves the rule storage settings to `ruler_storage`.
///
/// # Errors
/// Fails if the file selects an unsupported backend.
pub(crate) fn normalize(tree: &mut Value) -> Result<()> {
    let mut legacy = take_key(tree, "/ruler", "storage");
    let directory =
        take_key(tree, "/common/storage/filesystem", "rules_directory").filter(|path| !is_off(path));
    if let Some(Value::Object(legacy)) = &mut legacy {
        inherit_bucket(legacy, &tree["common"]["storage"])?;
    }
    let current = tree.get_mut("ruler_storage").map(Value::take);

    // Each layout has its own key for the backend. The current layout takes precedence.
    let mut section = match (current, legacy) {
        (Some(Value::Object(current)), _) if !current.is_empty() => normalize_section(current, "backend")?,
        (_, Some(Value::Object(legacy))) if !legacy.is_empty() => normalize_section(legacy, "type")?,
        _ if directory.is_some() => serde_json::json!({ "type": "local" }),
        _ => return Ok(()),
    };

    if let Some(directory) = directory
        && section["type"] == "local"
        && is_off(&section["local"]["directory"])
    {
        ensure_object(&mut section, "local")["directory"] = directory;
    }
    *ensure_object(tree, "ruler_storage") = section;
    Ok(())
}

/// Fills the unset keys of the bucket in `section` from the same backend in `common`. Without a `type`, that is the
/// backend which has keys in both.
fn inherit_bucket(section: &mut Map<String, Value>, common: &Value) -> Result<()> {
    let is_selected = |kind: &&str| match section.get("type").filter(|selected| !is_off(selected)) {
        Some(selected) => selected == kind,
        None => !is_off(&common[kind]) && section.get(*kind).is_some_and(|own| !is_off(own)),
    };
    let Some(kind) = ["s3", "gcs", "azure"].into_iter().find(is_selected) else { return Ok(()) };
    let Value::Object(mut inherited) = common[kind].clone() else { return Ok(()) };

    normalize_keys(kind, &mut inherited)?;
    if let Some(Value::Object(mut own)) = section.remove(kind) {
        normalize_keys(kind, &mut own)?;
        inherited.extend(own.into_iter().filter(|(_, value)| value.is_boolean() || !is_off(value)));
    }
    section.insert(kind.into(), Value::Object(inherited));
    section.insert("type".into(), kind.into());
    Ok(())
}

/// Reduces `section` to the backend selected by `kind_key` and converts its keys to Skald's names.
fn normalize_section(mut section: Map<String, Value>, kind_key: &str) -> Result<Value> {
    let kind = section.remove(kind_key).or_else(|| section.remove("type"));
    let kind = kind.as_ref().and_then(Value::as_str).unwrap_or_default();

    let mut normalized = Map::new();
    match kind {
        "" => normalized = section.clone(),
        "local" | "s3" | "gcs" | "azure" | "filesystem" => {
            normalized.insert("type".into(), kind.into());
            if let Some(store) = section.get(kind) {
                normalized.insert(kind.into(), store.clone());
            }
        }
        other => bail!(
            "unsupported ruler_storage.{kind_key} {other:?}: expected local, filesystem, s3, gcs or azure"
        ),
    }

    if let Some(prefix) = section.remove("storage_prefix") {
        normalized.remove("storage_prefix");
        normalized.insert("prefix".into(), prefix);
    }
    for (kind, store) in &mut normalized {
        if let Value::Object(store) = store {
            normalize_keys(kind, store)?;
        }
    }
    Ok(Value::Object(normalized))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[track_caller]
    #[expect(clippy::needless_pass_by_value, reason = "keeps call sites short")]
    fn check(mut file: Value, expected: Value) {
        normalize(&mut file).unwrap();
        assert_eq!(file.get("ruler_storage").cloned().unwrap_or_default(), expected);
    }

    #[test]
    fn supports_all_loki_rule_storage_layouts() {
        let files = json!({"type": "local", "local": {"directory": "/r"}});
        check(json!({"ruler_storage": {"backend": "local", "local": {"directory": "/r"}}}), files.clone());
        check(json!({"ruler": {"storage": {"type": "local", "local": {"directory": "/r"}}}}), files.clone());
        check(json!({"common": {"storage": {"filesystem": {"rules_directory": "/r"}}}}), files);
        check(
            json!({"ruler_storage": {"backend": "s3", "s3": {"bucket_name": "b"}, "storage_prefix": "p"}}),
            json!({"type": "s3", "s3": {"bucketnames": "b", "s3forcepathstyle": false}, "prefix": "p"}),
        );
        check(
            json!({"ruler_storage": {"backend": "filesystem", "filesystem": {"dir": "/d"}}}),
            json!({"type": "filesystem", "filesystem": {"chunks_directory": "/d"}}),
        );
        check(json!({"ruler": {"enable_api": true}}), Value::Null);
        assert!(normalize(&mut json!({"ruler_storage": {"backend": "swift"}})).is_err());
    }

    #[test]
    fn inherits_unset_keys_from_common_storage() {
        let common = json!({"storage": {
            "filesystem": {"rules_directory": "/r"},
            "s3": {"bucketnames": "chunks", "region": "r"},
        }});
        let file = |storage| json!({"common": common, "ruler": {"storage": storage}});
        let local = |directory| json!({"type": "local", "local": {"directory": directory}});
        check(file(json!({"type": "local"})), local("/r"));
        check(file(local("")), local("/r"));
        check(file(local("/own")), local("/own"));
        let bucket = json!({"type": "s3", "s3": {"bucketnames": "rules", "region": "r"}});
        check(file(json!({"type": "s3", "s3": {"bucketnames": "rules"}})), bucket.clone());
        check(file(json!({"s3": {"bucketnames": "rules"}})), bucket);
    }
}
