//! Rules in Kubernetes manifests: the Prometheus Operator's `PrometheusRule`, and the Loki Operator's
//! `AlertingRule` and `RecordingRule`.

use anyhow::{Result, anyhow};
use skald_config::yaml::{self, Node, Options};

use super::RuleGroup;
use super::yaml::{parse_groups, reject_unknown_fields};

/// The Kubernetes kinds that contain rules.
const KINDS: [&str; 3] = ["PrometheusRule", "AlertingRule", "RecordingRule"];

/// The rule groups of one YAML document: a rule file or a Kubernetes object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuleDocument {
    /// The file's `namespace` key, or the object's name.
    pub namespace: Option<String>,
    /// The validated rule groups.
    pub groups: Vec<RuleGroup>,
    /// Whether it has a list of groups, even an empty one. A file that was cut off may lack it.
    pub has_group_list: bool,
}

/// Parses a rule file or a multi-document Kubernetes manifest. Skips objects of unrelated kinds.
///
/// # Errors
/// Fails on malformed YAML or invalid rules.
pub fn parse_documents(text: &str) -> Result<Vec<RuleDocument>> {
    let mut documents = vec![];
    for document in yaml::documents(text, Options::default()) {
        let value = document?;
        let kind = value.get("kind").and_then(Node::as_str);
        match kind {
            Some(kind) if KINDS.contains(&kind) => documents.push(parse_object(&value)?),
            Some(_) => {}
            None if value.is_null() => {}
            None => documents.push(parse_file_document(&value)?),
        }
    }
    Ok(documents)
}

fn parse_file_document(value: &Node) -> Result<RuleDocument> {
    reject_unknown_fields(value)?;
    let groups = parse_groups(value)?;
    let namespace = value.get("namespace").and_then(Node::as_str).map(str::to_owned);
    Ok(RuleDocument { namespace, groups, has_group_list: has_group_list(value) })
}

fn parse_object(object: &Node) -> Result<RuleDocument> {
    let name = object.get("metadata").and_then(|metadata| metadata.get("name")?.as_str()).unwrap_or_default();
    let groups = parse_spec(name, &object.get("spec").cloned().unwrap_or_default())?;
    Ok(RuleDocument {
        namespace: Some(name.to_owned()),
        groups,
        has_group_list: object.get("spec").is_some_and(has_group_list),
    })
}

fn has_group_list(parent: &Node) -> bool {
    parent.get("groups").is_some_and(|groups| !groups.is_null())
}

/// Parses and validates the rule groups in the `spec` of a Kubernetes object. An error begins with the object's `name`.
pub(crate) fn parse_spec(name: &str, spec: &Node) -> Result<Vec<RuleGroup>> {
    parse_groups(spec).map_err(|cause| anyhow!("{name}: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_files_and_objects_to_same_groups() {
        let groups = "groups:\n  - name: g\n    rules:\n    - {record: r, expr: '1', labels: {a: 1}}\n";
        let object =
            |kind: &str| format!("kind: {kind}\nmetadata: {{name: n}}\nspec:\n  tenantID: t\n  {groups}");
        let [file] = &parse_documents(&format!("namespace: ns\n{groups}")).unwrap()[..] else { panic!() };
        assert_eq!(
            (file.namespace.as_deref(), file.groups[0].rules[0].labels["a"].as_str()),
            (Some("ns"), "1")
        );
        let text = format!("{}---\n{}---\n", object("PrometheusRule"), object("ConfigMap"));
        let [document] = &parse_documents(&text).unwrap()[..] else { panic!() };
        assert_eq!(document.namespace.as_deref(), Some("n"));
        assert_eq!(document.groups, file.groups);
        let invalid = object("AlertingRule").replace("expr: '1'", "expr: 'x'");
        let error = parse_documents(&invalid).unwrap_err().to_string();
        assert!(error.starts_with("n: could not parse expression for record 'r'"));
    }
}
