//! YAML format of rules: a single group in an API request, or a `groups` list in a rule file.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skald_config::yaml::{self, ErrorKind, Node, Options};
use skald_model::Error;

use super::{RuleGroup, validate_groups};

#[derive(Default, Deserialize)]
#[serde(default)]
struct RuleFile {
    groups: Vec<RuleGroup>,
}

/// How much text the aliases of a group in an API request may add to it.
const MAX_ALIAS_BYTES: usize = 4 << 20;

/// The allowed keys of a file, a group and a rule. Rule tools add the file-level `namespace`.
const FILE_KEYS: &[&str] = &["groups", "namespace"];
const GROUP_KEYS: &[&str] = &["name", "interval", "query_offset", "limit", "labels", "rules"];
const RULE_KEYS: &[&str] = &["record", "alert", "expr", "for", "keep_firing_for", "labels", "annotations"];

/// Parses and validates the rule group in an API request. Ignores unknown keys and any YAML documents after
/// the first.
///
/// # Errors
/// Returns `InvalidArgument` if `text` is not a rule group or contains an invalid rule.
pub fn parse_group(text: &str) -> skald_model::Result<RuleGroup> {
    let group = parse_unvalidated_group(text)?;
    validate_groups(std::slice::from_ref(&group)).map_err(|errors| Error::invalid(errors.to_string()))?;
    Ok(group)
}

/// Like [`parse_group`], but does not compile the group's queries and templates to validate them.
pub(crate) fn parse_unvalidated_group(text: &str) -> skald_model::Result<RuleGroup> {
    let options = Options { max_alias_bytes: MAX_ALIAS_BYTES, ..Options::default() };
    yaml::parse_first(text, options).and_then(|node| RuleGroup::deserialize(&node)).map_err(|error| {
        if let ErrorKind::ExcessiveAliasing(_) = error.kind {
            return Error::invalid(error.to_string());
        }
        tracing::debug!(%error, "failed to parse rule group");
        // The wording, including its grammar, is Loki's.
        Error::invalid("unable to decoded rule group")
    })
}

/// Estimates the memory for parsing `text`. Every YAML node comes with a separator character, so counting those
/// bounds the number of nodes.
pub(crate) fn parse_memory_bytes(text: &str) -> usize {
    const COPIES_OF_TEXT: usize = 4;
    const NODE_BYTES: usize = 512;

    let separators = text.bytes().filter(|byte| b",:-?[{".contains(byte)).count();
    COPIES_OF_TEXT * text.len() + NODE_BYTES * separators
}

/// Deserializes and validates the groups of a rule file or of a Kubernetes object's `spec`.
pub(super) fn parse_groups(node: &Node) -> anyhow::Result<Vec<RuleGroup>> {
    let RuleFile { groups } = RuleFile::deserialize(node)?;
    validate_groups(&groups)?;
    Ok(groups)
}

/// Fails if the file, a group or a rule has an unknown key.
pub(super) fn reject_unknown_fields(file: &Node) -> Result<(), yaml::Error> {
    check_fields(file, FILE_KEYS, "rule file")?;
    for group in file.get("groups").into_iter().flat_map(Node::items) {
        check_fields(group, GROUP_KEYS, "rule group")?;
        for rule in group.get("rules").into_iter().flat_map(Node::items) {
            check_fields(rule, RULE_KEYS, "rule")?;
        }
    }
    Ok(())
}

fn check_fields(node: &Node, keys: &[&str], context: &str) -> Result<(), yaml::Error> {
    for (key, _) in node.pairs() {
        let name = key.as_str().unwrap_or_default();
        if !keys.contains(&name) {
            return Err(yaml::Error::invalid(key.line(), format!("unknown field {name} in {context}")));
        }
    }
    Ok(())
}

/// Serializes a rule group, or a map from namespaces to rule groups, as YAML.
pub fn to_yaml(groups: &impl Serialize) -> String {
    yaml::to_string(groups).expect("rule groups serialize to YAML")
}

/// Serde adapter for Prometheus durations such as `1h30m`. Zero deserializes to `None`.
pub(super) mod duration {
    use std::time::Duration;

    use serde::de::Error as _;
    use skald_literals::units::{format_prometheus_duration, parse_prometheus_duration};

    use super::{Deserialize, Deserializer, Serializer};

    pub(in crate::rules) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Duration>, D::Error> {
        let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
        if text.is_empty() {
            return Ok(None);
        }

        match parse_prometheus_duration(&text).map_err(D::Error::custom)? {
            0 => Ok(None),
            nanos => Ok(Some(Duration::from_nanos(nanos.unsigned_abs()))),
        }
    }

    pub(in crate::rules) fn serialize<S: Serializer>(
        duration: &Option<Duration>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let nanos = skald_model::time::nanos(duration.unwrap_or_default());
        serializer.serialize_str(&format_prometheus_duration(nanos))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::parse_file;

    const RULE: &str = "rules:\n- alert: A\n  expr: 'count_over_time({a=\"b\"}[5m]) > 0'\n";

    #[test]
    fn round_trips_with_normalized_durations() {
        let text = format!(
            "name: g\ninterval: 90s\nlimit: 7\nother: x\n{RULE}  for: 1w2d\n  labels: {{a: 1, b: true, c: \"010\", d: }}\n"
        );
        let group = parse_group(&text).unwrap();
        let serialized = to_yaml(&group);
        assert!(serialized.starts_with("name: g\ninterval: 1m30s\nlimit: 7\nrules:\n"), "{serialized}");
        assert!(serialized.contains("for: 9d\n"), "{serialized}");
        let labels = group.rules[0].labels.iter().map(|(k, v)| format!("{k}={v}")).collect::<Vec<_>>();
        assert_eq!(labels, ["a=1", "b=true", "c=010", "d="]);
        assert_eq!(parse_group(&serialized).unwrap(), group);
    }

    #[test]
    fn rejects_malformed_group() {
        for text in
            ["name: [one", "just text", "- a\n- b\n", "name: x\nrules: text\n", "\tname: x", "limit: many"]
        {
            assert_eq!(parse_group(text).unwrap_err().message, "unable to decoded rule group", "{text}");
        }
        for text in ["", "groups: []", "rules: []\n---\nname: later"] {
            let message = parse_group(text).unwrap_err().message;
            assert_eq!(message, "group 0: Groupname must not be empty", "{text}");
        }
    }

    #[test]
    fn bounds_expansion_of_aliases() {
        let group = |aliases: usize| {
            let rules = "- *r\n".repeat(aliases);
            format!(
                "name: g\nrules:\n- &r {{alert: A, expr: '1', labels: {{a: {}}}}}\n{rules}",
                "x".repeat(100_000)
            )
        };
        assert!(parse_group(&group(100)).unwrap_err().message.contains("aliases"));
        assert_eq!(parse_group(&group(10)).unwrap().rules.len(), 11);
    }

    #[test]
    fn file_rejects_duplicate_groups_and_unknown_fields() {
        let group = format!("name: g\n{RULE}").replace('\n', "\n  ");
        let file = format!("groups:\n- {group}");
        assert_eq!(parse_file(&file).unwrap().len(), 1);
        assert!(parse_file("").unwrap().is_empty());
        let duplicated = format!("{}\n- {group}", file.trim_end());
        assert_eq!(
            parse_file(&duplicated).unwrap_err().to_string(),
            "groupname: \"g\" is repeated in the same file"
        );
        for invalid in
            [format!("x: y\n{file}"), format!("{file}\n  x: y"), format!("{}\n    x: y", file.trim_end())]
        {
            let error = parse_file(&invalid).unwrap_err().to_string();
            assert!(error.contains('x'), "{error}");
        }
    }
}
