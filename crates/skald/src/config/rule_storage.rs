//! Resolves the rule storage of a Loki configuration file.
//!
//! Loki supports three layouts: `ruler_storage`, `ruler.storage`, and
//! `common.storage.filesystem.rules_directory`.

use serde_json::{Map, Value};

use super::keys::ensure_object;
use super::storage::normalize_keys;

/// Moves the rule storage settings to `ruler_storage`.
///
/// # Errors
/// Fails if the file selects an unsupported backend.
pub(super) fn normalize(tree: &mut Value) -> Result<(), String> {
    let legacy =
        tree.get_mut("ruler").and_then(Value::as_object_mut).and_then(|ruler| ruler.remove("storage"));
    let filesystem = tree.pointer_mut("/common/storage/filesystem").and_then(Value::as_object_mut);
    let directory = filesystem.and_then(|filesystem| filesystem.remove("rules_directory"));
    let current = tree.get_mut("ruler_storage").map(Value::take);
    // Each layout has its own key for the backend. The current layout takes precedence.
    let sections = [(current, "backend"), (legacy, "type")];
    let configured = sections.into_iter().find_map(|(section, key)| match section {
        Some(Value::Object(section)) if !section.is_empty() => Some((section, key)),
        _ => None,
    });
    let section = match (configured, directory) {
        (Some((section, key)), _) => normalize_section(section, key)?,
        (None, Some(Value::String(directory))) if !directory.is_empty() => {
            serde_json::json!({ "type": "local", "local": { "directory": directory } })
        }
        (None, _) => return Ok(()),
    };
    *ensure_object(tree, "ruler_storage") = section;
    Ok(())
}

/// Reduces `section` to the backend selected by `kind_key` and converts its keys to Skald's names.
fn normalize_section(mut section: Map<String, Value>, kind_key: &str) -> Result<Value, String> {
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
        other => {
            return Err(format!(
                "unsupported ruler_storage.{kind_key} {other:?}: expected local, filesystem, s3, gcs or azure"
            ));
        }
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
            json!({"type": "s3", "s3": {"bucketnames": "b"}, "prefix": "p"}),
        );
        check(
            json!({"ruler_storage": {"backend": "filesystem", "filesystem": {"dir": "/d"}}}),
            json!({"type": "filesystem", "filesystem": {"chunks_directory": "/d"}}),
        );
        check(json!({"ruler": {"enable_api": true}}), Value::Null);
        assert!(normalize(&mut json!({"ruler_storage": {"backend": "swift"}})).is_err());
    }
}
