//! Maps the labels that the `json` parser extracts back to their JSON paths.

use std::collections::BTreeMap;

use super::json_scan::{self, Kind, ScanError, Visit};
use super::labels::sanitize;

/// Maximum object nesting depth, the same as in the `json` parser.
const MAX_DEPTH: usize = 64;
/// Maximum total bytes of collected names and keys. Each nested name repeats its parents' names.
const MAX_BYTES: usize = 4 << 20;

/// Returns the key path of each label that the `json` parser extracts from `line`. Label names have no
/// `_extracted` suffix.
pub(crate) fn json_paths(line: &[u8]) -> BTreeMap<String, Vec<String>> {
    let mut paths = BTreeMap::new();
    let mut budget = MAX_BYTES;
    walk(line, "", &mut Vec::new(), &mut paths, &mut budget);
    paths
}

fn walk(
    object: &[u8],
    prefix: &str,
    path: &mut Vec<String>,
    paths: &mut BTreeMap<String, Vec<String>>,
    budget: &mut usize,
) {
    // Ignore errors and keep the keys found before them. The `json` parser has already accepted this line.
    let _: Result<(), ScanError> = json_scan::for_each_pair(object, &mut |key, value, kind| {
        let key = String::from_utf8_lossy(key);
        let sanitized = sanitize(&key, path.is_empty());
        if !sanitized.is_empty() {
            let bytes = prefix.len()
                + key.len()
                + path.iter().map(|key| key.len() + size_of::<String>()).sum::<usize>();
            let Some(remaining) = budget.checked_sub(bytes) else { return Ok(Visit::Stop) };
            *budget = remaining;
            let name = if path.is_empty() { sanitized } else { format!("{prefix}_{sanitized}") };
            path.push(key.into_owned());
            match kind {
                Kind::Object if path.len() <= MAX_DEPTH => walk(value, &name, path, paths, budget),
                Kind::String | Kind::Number | Kind::Boolean => {
                    paths.entry(name).or_insert_with(|| path.clone());
                }
                _ => {}
            }
            path.pop();
        }
        Ok(Visit::Continue)
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_keep_unsanitized_keys() {
        let paths = json_paths(r#"{"a b":{"1c":1,"d":[1],"e":null},"1x":true,"a_b_1c":2,"":3}"#.as_bytes());
        let paths: Vec<(&str, String)> = paths.iter().map(|(n, p)| (n.as_str(), p.join("/"))).collect();
        assert_eq!(paths, [("_1x", "1x".to_owned()), ("a_b_1c", "a b/1c".to_owned())]);
    }
}
