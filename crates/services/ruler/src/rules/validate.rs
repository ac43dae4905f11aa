//! Rule validation. Error messages match Loki's.

use std::collections::BTreeSet;

use anyhow::{Result, anyhow, bail, ensure};
use skald_model::label_text::is_label_name;

use super::expression::parse_expression;
use super::subscription::ANNOTATION;
use super::{MUTED_ANNOTATION, Rule, RuleGroup};
use crate::template::NamedTemplate;

/// Validates the rule groups of a request or file.
///
/// # Errors
/// Returns all errors, with at most one per rule, and commas between them.
pub fn validate_groups(groups: &[RuleGroup]) -> Result<()> {
    let mut names = BTreeSet::new();
    let mut errors = vec![];
    for (index, group) in groups.iter().enumerate() {
        if group.name.is_empty() {
            errors.push(anyhow!("group {index}: Groupname must not be empty"));
        }
        if !names.insert(&group.name) {
            errors.push(anyhow!("groupname: \"{}\" is repeated in the same file", group.name));
        }
        errors.extend(validate_labels(group.labels.keys()).err());
        errors.extend(group.rules.iter().filter_map(|rule| validate_rule(rule, &group.name).err()));
    }

    let messages: Vec<_> = errors.iter().map(ToString::to_string).collect();
    ensure!(messages.is_empty(), messages.join(", "));
    Ok(())
}

fn validate_rule(rule: &Rule, group: &str) -> Result<()> {
    let is_recording = !rule.record.is_empty();
    ensure!(!(is_recording && rule.is_alerting()), "only one of 'record' and 'alert' must be set");
    ensure!(is_recording || rule.is_alerting(), "one of 'record' or 'alert' must be set");

    validate_expression(rule, group)?;
    if is_recording {
        validate_recording_rule(rule)?;
    }

    validate_labels(rule.labels.keys())?;
    if let Some(name) = rule.annotations.keys().find(|name| !is_label_name(name)) {
        bail!("invalid annotation name: {name}");
    }
    if rule.annotations.contains_key(MUTED_ANNOTATION) && rule.muted_until().is_none() {
        bail!("annotation \"{MUTED_ANNOTATION}\": expected a time such as 2026-01-31T12:00:00Z");
    }
    if rule.annotations.contains_key(ANNOTATION) {
        let expected = "expected `all` or `new`, in a rule with a log query and without `for`";
        let is_valid = rule.subscription().is_some() && rule.hold_duration.is_none();
        ensure!(is_valid, "annotation \"{ANNOTATION}\": {expected}");
        let has_templates = rule.labels.values().any(|value| value.contains("{{"));
        ensure!(!has_templates, "the labels of a subscription cannot be templates");
    }
    validate_templates(rule)
}

fn validate_expression(rule: &Rule, group: &str) -> Result<()> {
    ensure!(!rule.expr.is_empty(), "field 'expr' must be set in rule");

    parse_expression(&rule.expr).map_err(|error| {
        let kind = if rule.is_alerting() { "alert" } else { "record" };
        let name = rule.name();
        anyhow!("could not parse expression for {kind} '{name}' in group '{group}': {error}")
    })?;
    Ok(())
}

fn validate_recording_rule(rule: &Rule) -> Result<()> {
    let fields = [
        ("annotations", !rule.annotations.is_empty()),
        ("for", rule.hold_duration.is_some()),
        ("keep_firing_for", rule.keep_firing_for.is_some()),
    ];
    if let Some((field, _)) = fields.iter().find(|(_, is_set)| *is_set) {
        bail!("invalid field '{field}' in recording rule");
    }

    // Metric names follow the label name syntax, but may also contain colons.
    ensure!(is_label_name(&rule.record.replace(':', "_")), "invalid recording rule name: {}", rule.record);
    Ok(())
}

fn validate_labels<'a>(mut names: impl Iterator<Item = &'a String>) -> Result<()> {
    match names.find(|name| !is_label_name(name) || *name == "__name__") {
        Some(name) => bail!("invalid label name: {name}"),
        None => Ok(()),
    }
}

fn validate_templates(rule: &Rule) -> Result<()> {
    if !rule.is_alerting() {
        return Ok(());
    }

    let labels = rule.labels.iter().map(|pair| ("label", pair));
    let annotations = rule.annotations.iter().map(|pair| ("annotation", pair));
    for (kind, (name, text)) in labels.chain(annotations) {
        NamedTemplate::parse(&rule.alert, name, text)
            .map_err(|cause| anyhow!("{kind} \"{name}\": {cause}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXPR: &str = "count_over_time({a=\"b\"}[5m]) > 0";

    #[track_caller]
    fn assert_validation(modify: impl FnOnce(&mut Rule), expected: &str) {
        let mut rule = Rule { alert: "A".into(), expr: EXPR.into(), ..Rule::default() };
        modify(&mut rule);
        let group = RuleGroup { name: "g".into(), rules: vec![rule], ..RuleGroup::default() };
        assert_eq!(validate_groups(&[group]).err().map_or_default(|e| e.to_string()), expected);
    }

    fn pairs(name: &str, value: &str) -> super::super::Pairs {
        [(name.to_owned(), value.to_owned())].into()
    }

    #[test]
    fn reports_first_error_per_rule() {
        assert_validation(|_| {}, "");
        assert_validation(|r| r.record = "r".into(), "only one of 'record' and 'alert' must be set");
        assert_validation(|r| r.alert.clear(), "one of 'record' or 'alert' must be set");
        assert_validation(|r| r.expr.clear(), "field 'expr' must be set in rule");
        assert_validation(
            |r| r.expr = "up == 0".into(),
            "could not parse expression for alert 'A' in group 'g': parse error at line 1, col 1: syntax error: unexpected IDENTIFIER",
        );
        assert_validation(|r| r.labels = pairs("a-b", "c"), "invalid label name: a-b");
        assert_validation(|r| r.labels = pairs("__name__", "c"), "invalid label name: __name__");
        assert_validation(|r| r.annotations = pairs("a b", "c"), "invalid annotation name: a b");
    }

    #[test]
    fn parses_templates() {
        assert_validation(
            |r| r.annotations = pairs("a", "{{ $externalURL }} {{ samples 3 }} {{ query \"x\" }}"),
            "",
        );
        let labels = pairs("a", "{{ nofunc 1 }}");
        let rule = Rule { alert: "A".into(), expr: EXPR.into(), labels, ..Rule::default() };
        let group = RuleGroup { name: "g".into(), rules: vec![rule], ..RuleGroup::default() };
        let error = validate_groups(&[group]).unwrap_err().to_string();
        assert!(error.starts_with("label \"a\": template: "), "{error}");
    }

    #[test]
    fn validates_recording_rules() {
        let record = |name: &str| {
            let name = name.to_owned();
            move |r: &mut Rule| (r.alert, r.record) = (String::new(), name)
        };
        assert_validation(record("a:b_c1"), "");
        assert_validation(record("a-b"), "invalid recording rule name: a-b");
        assert_validation(record("1a"), "invalid recording rule name: 1a");
        let with_hold_duration = |r: &mut Rule| {
            record("a")(r);
            r.hold_duration = Some(std::time::Duration::from_secs(1));
        };
        assert_validation(with_hold_duration, "invalid field 'for' in recording rule");
    }
}
