//! Resolves the rule storage of a Loki configuration file.
//!
//! Loki has three places for it: `ruler_storage`, `ruler.storage`, and `common.storage.filesystem.rules_directory`. Skald
//! uses the first that says where the rules are. The first two inherit the keys that they do not set from the common
//! section of their [layout](super::storage).

use anyhow::{Result, bail};
use serde_json::{Map, Value, json};

use super::keys::is_off;
use super::precedence::{Precedence, get, take, take_section};
use super::storage::{has_location, is_set, normalize_keys};

const CURRENT: &str = "ruler_storage";
const LEGACY: &str = "ruler.storage";
const DIRECTORY: &str = "common.storage.filesystem.rules_directory";

/// Moves the rule storage settings to `ruler_storage`.
///
/// # Errors
/// Fails if the file selects an unsupported backend.
pub(crate) fn normalize(tree: &mut Value, precedence: &mut Precedence) -> Result<()> {
    let mut sections = Vec::new();
    for (path, common) in [(CURRENT, "common.storage.object_store"), (LEGACY, "common.storage")] {
        let Some(mut section) = take_section(tree, path) else { continue };
        // A configuration that Loki has printed has these defaults in the section that it does not use.
        let is_default = section["backend"] == "filesystem" || section["type"] == "" || section == json!({});
        if let Some(backend) = take(&mut section, "backend") {
            precedence.assign(&mut section, path, "type", backend, &format!("{path}.backend"));
        }

        inherit_bucket(path, &mut section, get(tree, common), precedence)?;
        if names_store(&section) || !is_default {
            sections.push((path, section));
        }
    }
    let directory = take(tree, DIRECTORY).filter(|path| !is_off(path));
    sections.extend(directory.is_some().then(|| (DIRECTORY, json!({"type": "local"}))));

    sections.sort_by_key(|(_, section)| !names_store(section));
    let Some(((path, section), losers)) = sections.split_first() else { return Ok(()) };
    for (loser, _) in losers.iter().filter(|(_, section)| names_store(section)) {
        precedence.report(path, loser);
    }

    let mut section = normalize_section(path, section, precedence)?;
    match directory {
        Some(directory) if section["type"] == "local" => {
            precedence.assign(&mut section, path, "local.directory", directory, DIRECTORY);
        }
        Some(_) => precedence.report(path, DIRECTORY),
        None => {}
    }
    tree[CURRENT] = section;
    Ok(())
}

/// Returns `true` if the backend that `section` selects has a location. Without a `type`, any backend counts.
fn names_store(section: &Value) -> bool {
    let mut backends = section.as_object().into_iter().flatten();
    backends.any(|(name, keys)| {
        has_location(name, keys) && (is_off(&section["type"]) || section["type"] == *name)
    })
}

/// Fills the unset keys of the bucket in `section` from the same backend in `common`. Without a `type`, that is the
/// backend which has keys in both.
fn inherit_bucket(
    path: &str,
    section: &mut Value,
    common: &Value,
    precedence: &mut Precedence,
) -> Result<()> {
    let is_selected = |kind: &&str| match section.get("type").filter(|selected| !is_off(selected)) {
        Some(selected) => selected == kind,
        None => !is_off(&common[kind]) && !is_off(&section[kind]),
    };
    let kind = ["s3", "gcs", "azure"].into_iter().find(is_selected);
    let Some(kind) = kind.filter(|kind| common[kind].is_object()) else { return Ok(()) };

    let mut inherited = common[kind].clone();
    take(&mut inherited, "storage_class");
    let mut own = section[kind].take();
    if path == LEGACY {
        // Conflicts within the common section are reported with the store of the tables.
        normalize_keys(kind, "", &mut inherited, &mut Precedence::default())?;
        normalize_keys(kind, &format!("{path}.{kind}"), &mut own, precedence)?;
    }
    for (key, value) in own.as_object().into_iter().flatten().filter(|(_, value)| is_set(value)) {
        inherited[key] = value.clone();
    }
    section[kind] = inherited;
    section["type"] = kind.into();
    Ok(())
}

/// Reduces the `section` at `path` to the backend that it selects, and converts its keys to Skald's names.
fn normalize_section(path: &str, section: &Value, precedence: &mut Precedence) -> Result<Value> {
    let kind = section["type"].as_str().unwrap_or_default();
    if !matches!(kind, "" | "local" | "s3" | "gcs" | "azure" | "filesystem") {
        bail!("unsupported backend {kind:?} in {path}: expected local, filesystem, s3, gcs or azure");
    }

    let mut normalized = Value::Object(Map::new());
    for (key, value) in section.as_object().into_iter().flatten() {
        let name = format!("{path}.{key}");
        if key == "storage_prefix" || key == "prefix" {
            precedence.assign(&mut normalized, path, "prefix", value.clone(), &name);
        } else if kind.is_empty() || key == kind || key == "type" {
            normalized[key] = value.clone();
            normalize_keys(key, &name, &mut normalized[key], precedence)?;
        } else if has_location(key, value) {
            precedence.report(&format!("{path}.{kind}"), &name);
        }
    }
    Ok(normalized)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    #[expect(clippy::needless_pass_by_value, reason = "keeps call sites short")]
    fn check(mut file: Value, expected: Value) {
        normalize(&mut file, &mut Precedence::default()).unwrap();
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
        assert!(
            normalize(&mut json!({"ruler_storage": {"backend": "swift"}}), &mut Precedence::default())
                .is_err()
        );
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

        let store = json!({"s3": {"bucket_name": "chunks", "endpoint": "minio:9000"}});
        let rules = json!({"backend": "s3", "s3": {"bucket_name": "rules"}});
        check(
            json!({"common": {"storage": {"object_store": store}}, "ruler_storage": rules}),
            json!({"type": "s3", "s3": {"bucketnames": "rules", "endpoint": "minio:9000", "s3forcepathstyle": true}}),
        );
    }
}
