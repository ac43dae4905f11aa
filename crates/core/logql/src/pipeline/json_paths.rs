//! Maps the labels that the `json` parser extracts back to their JSON paths.

use std::collections::BTreeMap;

use super::json_scan::{self, Kind, RawValue, Visit};
use super::keys::label_name;

/// Maximum object nesting depth, the same as in the `json` parser.
const MAX_DEPTH: usize = 64;
/// Maximum total bytes of collected names and keys. Each nested name repeats its parents' names.
const MAX_BYTES: usize = 4 << 20;

/// Returns the key path of each label that the `json` parser extracts from `line`. Label names have no
/// `_extracted` suffix.
pub(crate) fn json_paths(line: &[u8]) -> BTreeMap<String, Vec<String>> {
    let mut walker = Walker { path: Vec::new(), paths: BTreeMap::new(), remaining_bytes: MAX_BYTES };
    walker.walk_object(line, None);
    walker.paths
}

struct Walker {
    /// The keys that lead to the current value.
    path: Vec<String>,
    /// The first path of each label.
    paths: BTreeMap<String, Vec<String>>,
    remaining_bytes: usize,
}

impl Walker {
    /// Collects the labels under `object`, whose own label name is `prefix`.
    fn walk_object(&mut self, object: &[u8], prefix: Option<&str>) {
        // Ignore errors and keep the keys found before them. The `json` parser has already accepted this line.
        json_scan::for_each_pair(object, |key, value| self.visit_member(prefix, key, value));
    }

    fn visit_member(&mut self, prefix: Option<&str>, key: &[u8], value: RawValue<'_>) -> Visit {
        let Some(name) = label_name(prefix, key) else { return Visit::Continue };
        let key = String::from_utf8_lossy(key);

        let path_bytes: usize = self.path.iter().map(|key| key.len() + size_of::<String>()).sum();
        let bytes = prefix.map_or(0, str::len) + key.len() + path_bytes;
        if bytes > self.remaining_bytes {
            return Visit::Stop;
        }
        self.remaining_bytes -= bytes;

        self.path.push(key.into_owned());
        match value.kind {
            Kind::Object if self.path.len() <= MAX_DEPTH => self.walk_object(value.text, Some(&name)),
            Kind::String | Kind::Number | Kind::Boolean => {
                self.paths.entry(name).or_insert_with(|| self.path.clone());
            }
            Kind::Object | Kind::Array | Kind::Null => {}
        }
        self.path.pop();
        Visit::Continue
    }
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
