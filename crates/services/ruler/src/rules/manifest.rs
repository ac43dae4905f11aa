//! Rules in Kubernetes manifests: the Prometheus Operator's `PrometheusRule`, and the Loki Operator's
//! `AlertingRule` and `RecordingRule`.

use skald_config::yaml::{self, Node, Options};

use super::yaml::{parse_groups, reject_unknown_fields};
use super::{DocumentError, RuleGroup};

/// The Kubernetes kinds that contain rules.
const KINDS: [&str; 3] = ["PrometheusRule", "AlertingRule", "RecordingRule"];

/// The rule groups of one YAML document: a rule file or a Kubernetes object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuleDocument {
    /// The file's `namespace` key, or the object's name.
    pub namespace: Option<String>,
    /// The object's `spec.tenantID`.
    pub tenant: Option<String>,
    /// The validated rule groups.
    pub groups: Vec<RuleGroup>,
}

/// Parses a rule file or a multi-document Kubernetes manifest. Skips objects of unrelated kinds.
///
/// # Errors
/// Fails on malformed YAML or invalid rules.
pub fn parse_documents(text: &str) -> Result<Vec<RuleDocument>, DocumentError> {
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

fn parse_file_document(value: &Node) -> Result<RuleDocument, DocumentError> {
    reject_unknown_fields(value)?;
    let groups = parse_groups(value)?;
    let namespace = value.get("namespace").and_then(Node::as_str).map(str::to_owned);
    Ok(RuleDocument { namespace, tenant: None, groups })
}

/// Parses and validates the rule groups of a Kubernetes object.
///
/// # Errors
/// Returns the parse or validation error, prefixed with the object's name.
pub fn parse_object(object: &Node) -> Result<RuleDocument, DocumentError> {
    let name = string_field(object, "metadata", "name").unwrap_or_default();
    let tenant = string_field(object, "spec", "tenantID");
    let spec = object.get("spec").cloned().unwrap_or_default();

    match parse_groups(&spec) {
        Ok(groups) => Ok(RuleDocument { namespace: Some(name), tenant, groups }),
        Err(error) => Err(DocumentError::InObject { name, cause: Box::new(error) }),
    }
}

fn string_field(object: &Node, section: &str, key: &str) -> Option<String> {
    object.get(section)?.get(key)?.as_str().map(str::to_owned)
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
        assert_eq!((document.namespace.as_deref(), document.tenant.as_deref()), (Some("n"), Some("t")));
        assert_eq!(document.groups, file.groups);
        let invalid = object("AlertingRule").replace("expr: '1'", "expr: 'x'");
        let error = parse_documents(&invalid).unwrap_err().to_string();
        assert!(error.starts_with("n: could not parse expression for record 'r'"));
    }
}
