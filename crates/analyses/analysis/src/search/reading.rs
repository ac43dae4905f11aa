//! Says in words how a search was read.

use serde::Serialize;

use super::compile::is_id;
use super::syntax::{Choice, Conjunct, Expression, Field, Value};

/// One of the parts of a search that an entry must all satisfy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Reading {
    /// The part in the syntax of searches.
    pub text: String,
    /// What it selects, such as `contains “timeout” or status is 503`. Empty for the LogQL before a search.
    pub meaning: String,
    /// The name, if the part only selects exact values of one label or field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Those values.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub values: Vec<String>,
}

impl Reading {
    /// `is_label` tells whether the conjunct names a stream label.
    pub(super) fn new(conjunct: &Conjunct, is_label: bool) -> Self {
        let Conjunct { text, expression } = conjunct;
        let mut reading =
            Self { text: text.clone(), meaning: describe(expression, false), ..Self::default() };
        let Some(choice) = expression.as_choice() else { return reading };

        if is_label {
            reading.meaning = format!("label {}", reading.meaning);
        }
        if let Some(values) = selected_values(&choice) {
            reading.name = Some(choice.name.to_owned());
            reading.values = values;
        }
        reading
    }
}

fn selected_values(choice: &Choice<'_>) -> Option<Vec<String>> {
    let values = choice.fields.iter().map(|field| match &field.value {
        Value::Exact(value) if !choice.is_negated => Some(value.clone()),
        _ => None,
    });
    values.collect()
}

fn describe(expression: &Expression, is_negated: bool) -> String {
    let verb = |positive, negative| if is_negated { negative } else { positive };
    match expression {
        Expression::Not(inner) => describe(inner, !is_negated),
        Expression::Text(text) if is_id(text) => {
            format!("{} “{text}” anywhere", verb("has", "does not have"))
        }
        Expression::Text(text) => format!("{} “{text}”", verb("contains", "does not contain")),
        Expression::Token { text, .. } => format!("{} “{text}” as a whole", verb("has", "does not have")),
        Expression::Wildcard(text) => format!("{} a word like {text}", verb("contains", "does not contain")),
        Expression::Regex(pattern) => format!("{} the regex {pattern}", verb("matches", "does not match")),
        Expression::Pattern(term) => format!("{} {}", verb("is like", "is not like"), term.text),
        Expression::Field(field) => describe_field(field, is_negated),
        Expression::All(parts) | Expression::Any(parts) => {
            if let Some(choice) = expression.as_choice()
                && let Some(values) = selected_values(&choice)
            {
                return format!("{} {} {}", choice.name, verb("is one of", "is none of"), values.join(", "));
            }

            let is_conjunction = matches!(expression, Expression::All(_)) != is_negated;
            let parts: Vec<_> = parts.iter().map(|part| describe_part(part, is_negated)).collect();
            parts.join(if is_conjunction { " and " } else { " or " })
        }
    }
}

fn describe_part(part: &Expression, is_negated: bool) -> String {
    match part {
        Expression::Not(inner) => describe_part(inner, !is_negated),
        Expression::All(_) | Expression::Any(_) => format!("({})", describe(part, is_negated)),
        _ => describe(part, is_negated),
    }
}

fn describe_field(field: &Field, is_negated: bool) -> String {
    let Field { name, value, .. } = field;
    let is = if is_negated { "is not" } else { "is" };
    match value {
        Value::Exact(_) if name == "__signature" => format!("{is} this kind of error"),
        Value::Exact(value) if field.is_in_message() => format!("“{value}” {is} in the message"),
        Value::Exact(value) => format!("{name} {is} {value}"),
        Value::Wildcard(pattern) if pattern == "*" => format!("{name} {is} set"),
        Value::Wildcard(pattern) => format!("{name} {is} like {pattern}"),
        Value::Regex(pattern) => format!("{name} {is} a match of the regex {pattern}"),
        Value::Comparison(comparison) => format!("{name} {is} {comparison}"),
    }
}
