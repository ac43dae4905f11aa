//! Rules in Kubernetes manifests: the Prometheus Operator's `PrometheusRule`, and the Loki Operator's
//! `AlertingRule` and `RecordingRule`.

use std::collections::BTreeSet;

use anyhow::{Result, anyhow, ensure};
use serde::Deserialize as _;
use skald_config::yaml::{self, Node, Options};

use super::yaml::{parse_groups, reject_unknown_fields};
use super::{RuleGroup, language, validate_groups};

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
    /// The names of the groups of a `PrometheusRule` that were left out, because they are for Prometheus.
    pub promql_groups: Vec<String>,
}

/// Like [`parse_documents`], but returns the groups of all documents as those of one namespace.
///
/// # Errors
/// Also fails if two groups have the same name, or if the file has only objects of unrelated kinds.
pub fn parse_file(text: &str) -> Result<Vec<RuleGroup>> {
    let documents = parse_documents(text)?;
    if documents.is_empty() {
        let first = yaml::parse_first(text, Options::default())?;
        ensure!(first.is_null(), "expected a rule file, or an object of the kinds {}", KINDS.join(", "));
    }

    let groups: Vec<_> = documents.into_iter().flat_map(|document| document.groups).collect();
    let mut names = BTreeSet::new();
    for RuleGroup { name, .. } in &groups {
        ensure!(names.insert(name), "groupname: \"{name}\" is repeated in the same file");
    }
    Ok(groups)
}

/// Parses a rule file or a Kubernetes manifest, which may have several documents and lists. Skips objects of unrelated kinds.
///
/// # Errors
/// Fails on malformed YAML or invalid rules.
pub fn parse_documents(text: &str) -> Result<Vec<RuleDocument>> {
    let mut documents = vec![];
    for document in yaml::documents(text, Options::default()) {
        let value = document?;
        match kind(&value) {
            Some(kind) => add_objects(&value, kind, &mut documents)?,
            None if value.is_null() => {}
            None => documents.push(parse_file_document(&value)?),
        }
    }
    Ok(documents)
}

fn kind(object: &Node) -> Option<&str> {
    object.get("kind")?.as_str()
}

/// Adds `object`, or its items if it is a `List` or a typed list such as `PrometheusRuleList`.
fn add_objects(object: &Node, object_kind: &str, documents: &mut Vec<RuleDocument>) -> Result<()> {
    if let Some(item_kind) = object_kind.strip_suffix("List") {
        for item in object.get("items").into_iter().flat_map(Node::items) {
            let kind = kind(item).unwrap_or(item_kind);
            ensure!(!kind.is_empty(), "line {}: an item of a List has no kind", item.line());
            add_objects(item, kind, documents)?;
        }
    } else if KINDS.contains(&object_kind) {
        documents.push(parse_object(object, object_kind)?);
    }
    Ok(())
}

fn parse_file_document(value: &Node) -> Result<RuleDocument> {
    reject_unknown_fields(value)?;
    let groups = parse_groups(value)?;
    let namespace = value.get("namespace").and_then(Node::as_str).map(str::to_owned);
    Ok(RuleDocument { namespace, groups, has_group_list: has_group_list(value), promql_groups: vec![] })
}

fn parse_object(object: &Node, kind: &str) -> Result<RuleDocument> {
    let metadata = object.get("metadata");
    let name = metadata.and_then(|metadata| metadata.get("name")?.as_str()).unwrap_or_default();
    let declared = metadata.and_then(|metadata| metadata.get("labels")?.get(language::LABEL)?.as_str());
    let may_have_promql = kind == "PrometheusRule" && declared != Some(language::LOGQL);

    let spec = object.get("spec").cloned().unwrap_or_default();
    let listed = spec.get("groups").map(Vec::<RuleGroup>::deserialize).transpose();
    let mut groups = listed.map_err(|cause| anyhow!("{name}: {cause}"))?.unwrap_or_default();
    let skipped = groups.extract_if(.., |group| may_have_promql && is_promql(group));
    let promql_groups: Vec<_> = skipped.map(|group| group.name).collect();
    validate_groups(&groups).map_err(|cause| anyhow!("{name}: {cause}"))?;

    // An object that is only for Prometheus must not empty the rule namespace of its name.
    let is_for_prometheus = groups.is_empty() && !promql_groups.is_empty();
    let has_group_list = has_group_list(&spec) && !is_for_prometheus;
    Ok(RuleDocument { namespace: Some(name.to_owned()), groups, has_group_list, promql_groups })
}

fn is_promql(group: &RuleGroup) -> bool {
    let queries: Vec<_> = group.rules.iter().map(|rule| rule.expr.as_str()).collect();
    language::is_promql_group(&queries)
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

    const LOGS: &str = r#"sum(rate({a="b"}[5m])) > 1"#;

    /// Returns a `PrometheusRule` on one line, with a group for each pair of a name and a query.
    fn object(groups: &[(&str, &str)]) -> String {
        let group =
            |(name, expr): &(&str, &str)| format!("{{name: {name}, rules: [{{alert: A, expr: '{expr}'}}]}}");
        let groups: Vec<_> = groups.iter().map(group).collect();
        format!("{{kind: PrometheusRule, metadata: {{name: n}}, spec: {{groups: [{}]}}}}", groups.join(", "))
    }

    fn group_names(text: &str) -> Vec<String> {
        parse_file(text).unwrap().into_iter().map(|group| group.name).collect()
    }

    #[test]
    fn reads_all_documents_and_the_items_of_lists() {
        let [a, b, c] = ["a", "b", "c"].map(|name| object(&[(name, LOGS)]));
        let untyped = c.replace("kind: PrometheusRule, ", "");
        let text = format!(
            "{a}\n---\nkind: List\nitems: [{{kind: Secret}}, {b}]\n---\nkind: PrometheusRuleList\nitems: [{untyped}]"
        );
        assert_eq!(group_names(&text), ["a", "b", "c"]);
    }

    #[test]
    fn refuses_a_file_whose_rules_would_be_lost() {
        let a = object(&[("a", LOGS)]);
        for (text, expected) in [
            (format!("{a}\n---\n{a}"), "repeated"),
            ("kind: ConfigMap".to_owned(), "expected a rule file"),
            ("kind: List\nitems: [{spec: {}}]".to_owned(), "line 2: an item of a List has no kind"),
        ] {
            let error = parse_file(&text).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn skips_promql_but_not_broken_logql() {
        let promql = ("metrics", r#"up{job="a"} == 0"#);
        let mixed = object(&[promql, ("logs", LOGS), ("both", "vector(1)")]);
        assert_eq!(group_names(&mixed), ["logs", "both"]);

        let [only_promql] = &parse_documents(&object(&[promql])).unwrap()[..] else { panic!() };
        assert_eq!(only_promql.promql_groups, ["metrics"]);
        assert!(!only_promql.has_group_list);

        let broken = object(&[("logs", r#"sum(rate({a="b"}[5m]) > 1"#)]);
        let declared = object(&[promql]).replace("name: n", "name: n, labels: {rules: logql}");
        for text in [broken, declared] {
            assert!(parse_file(&text).unwrap_err().to_string().starts_with("n: could not parse"), "{text}");
        }
    }
}
