//! Functions available in alert templates.
//!
//! Each declaration gives the name, the minimum and maximum number of arguments, and their types.

use skald_gotext::Parameter::{Any, Int, Text};
use skald_gotext::{Function, FunctionResult, Functions, TemplateError, Value, functions};
use skald_logql::template::PROMETHEUS_REGEX_FUNCTIONS;

pub(super) const FUNCTIONS: Functions = Functions(&[
    functions::GO,
    functions::PROMETHEUS,
    PROMETHEUS_REGEX_FUNCTIONS,
    SAMPLE_FUNCTIONS,
    HOST_FUNCTIONS,
]);

/// Returns the result of a metric query as a list of samples.
pub(super) const QUERY: &str = "query";
/// Returns recent log lines that match the alert. A Skald extension.
pub(super) const SAMPLES: &str = "samples";
pub(super) const EXTERNAL_URL: &str = "externalURL";
pub(super) const PATH_PREFIX: &str = "pathPrefix";

/// Functions that need query results or ruler settings. `AlertHost` in the parent module implements them.
const HOST_FUNCTIONS: &[Function] = &[
    Function::from_host(QUERY, 1, 1, &[Text]),
    Function::from_host(SAMPLES, 1, 1, &[Int]),
    Function::from_host(EXTERNAL_URL, 0, 0, &[]),
    Function::from_host(PATH_PREFIX, 0, 0, &[]),
];

/// Functions that operate on `query` results.
const SAMPLE_FUNCTIONS: &[Function] = &[
    Function::new("first", 1, 1, &[Any], |_, args| first(&args[0])),
    Function::new("value", 1, 1, &[Any], |_, args| sample_field(&args[0], "Value")),
    Function::new("label", 2, 2, &[Text, Any], |_, args| label(&args[1], args.text(0))),
    Function::new("strvalue", 1, 1, &[Any], |_, args| label(&args[0], "__value__")),
    Function::new("sortByLabel", 2, 2, &[Text, Any], |_, args| sort_by_label(&args[1], args.text(0))),
];

fn first<'a>(samples: &Value<'a>) -> FunctionResult<'a> {
    let Value::List(list) = samples else {
        return Err(TemplateError::new(format!("first() called on {}", samples.type_name())));
    };
    list.first().cloned().ok_or_else(|| TemplateError::new("first() called on vector with no elements"))
}

fn sort_by_label<'a>(samples: &Value<'a>, name: &str) -> FunctionResult<'a> {
    let Value::List(list) = samples else {
        return Err(TemplateError::new(format!("sortByLabel() called on {}", samples.type_name())));
    };

    let mut keyed = vec![];
    for sample in list.iter() {
        let key = match label(sample, name)? {
            Value::Text(text) => text.bytes().to_vec(),
            _ => vec![],
        };
        keyed.push((key, sample.clone()));
    }

    keyed.sort_by(|(left, _), (right, _)| left.cmp(right));
    Value::list(keyed.into_iter().map(|(_, sample)| sample))
}

/// Returns a field of a sample. A sample is a `Record` inside a list, but a `Map` when passed as an argument.
fn sample_field<'a>(sample: &Value<'a>, name: &str) -> FunctionResult<'a> {
    let field = match sample {
        Value::Record(record) => record.field(name),
        Value::Map(map) => map.get(name).cloned(),
        _ => None,
    };
    field.ok_or_else(|| TemplateError::new(format!("expected a sample; got {}", sample.type_name())))
}

fn label<'a>(sample: &Value<'a>, name: &str) -> FunctionResult<'a> {
    match sample_field(sample, "Labels")? {
        Value::Record(labels) => Ok(labels.field(name).unwrap_or(Value::Nil)),
        Value::Map(labels) => Ok(labels.get(name).cloned().unwrap_or_else(|| Value::text(""))),
        other => Err(TemplateError::new(format!("expected labels; got {}", other.type_name()))),
    }
}
