//! Parses a YAML configuration file into a JSON tree.

use std::collections::HashMap;

use saphyr_parser::{Event, Parser};
use serde_json::{Map, Value};
use serde_yaml_ng::Value as Yaml;
use skald_model::secret::omit_input;

/// Parses a YAML document. Converts keys to strings, resolves anchors and merge keys, and omits null values.
///
/// # Errors
/// Fails if `text` is not a valid YAML mapping or has a duplicate key. Syntax and duplicate key errors
/// include the line number.
pub(super) fn parse(text: &str) -> Result<Value, String> {
    if let Some(error) = duplicate_key_error(text) {
        return Err(error);
    }
    let mut yaml: Yaml =
        serde_yaml_ng::from_str(text).map_err(|e| format!("invalid YAML: {}", omit_input(e)))?;
    yaml.apply_merge().map_err(|e| format!("invalid YAML: {e}"))?;
    match to_json(yaml)? {
        Value::Null => Ok(Value::Object(Map::new())),
        tree @ Value::Object(_) => Ok(tree),
        _ => Err("expected a mapping at the top level".into()),
    }
}

fn to_json(yaml: Yaml) -> Result<Value, String> {
    Ok(match yaml {
        Yaml::Null => Value::Null,
        Yaml::Bool(b) => b.into(),
        Yaml::Number(n) => serde_json::to_value(&n).unwrap_or_else(|_| n.to_string().into()),
        Yaml::String(s) => s.into(),
        Yaml::Sequence(items) => items.into_iter().map(to_json).collect::<Result<_, _>>()?,
        Yaml::Mapping(map) => {
            let mut out = Map::new();
            for (key, value) in map {
                let key = match key {
                    Yaml::String(s) => s,
                    Yaml::Number(n) => n.to_string(),
                    Yaml::Bool(b) => b.to_string(),
                    _ => return Err("invalid key: expected a string or a number".into()),
                };
                let value = to_json(value)?;
                if !value.is_null() {
                    out.insert(key, value);
                }
            }
            Value::Object(out)
        }
        Yaml::Tagged(tagged) => to_json(tagged.value)?,
    })
}

/// A sequence or mapping that is still being parsed.
enum Container {
    Sequence,
    Mapping {
        /// The line number of each key seen so far.
        keys: HashMap<String, usize>,
        /// Whether the next node is a key rather than a value.
        expects_key: bool,
    },
}

/// Reports the first duplicate key. `serde_yaml_ng` also detects duplicates, but reports the line of the
/// enclosing mapping.
fn duplicate_key_error(text: &str) -> Option<String> {
    let mut stack: Vec<Container> = Vec::new();
    for event in Parser::new_from_str(text) {
        // `serde_yaml_ng` reports syntax errors later.
        let (event, span) = event.ok()?;
        match event {
            Event::Scalar(text, ..) => {
                if let Some(Container::Mapping { keys, expects_key: true }) = stack.last_mut()
                    && text != "<<"
                    && let Some(first_line) = keys.insert(text.to_string(), span.start.line())
                {
                    let line = span.start.line();
                    return Some(format!(
                        "line {line}: duplicate key {text}, first defined on line {first_line}"
                    ));
                }
                finish_node(&mut stack);
            }
            Event::Alias(_) => finish_node(&mut stack),
            Event::SequenceStart(..) => stack.push(Container::Sequence),
            Event::MappingStart(..) => {
                stack.push(Container::Mapping { keys: HashMap::new(), expects_key: true })
            }
            Event::SequenceEnd | Event::MappingEnd => {
                stack.pop();
                finish_node(&mut stack);
            }
            Event::Nothing
            | Event::StreamStart
            | Event::StreamEnd
            | Event::DocumentStart(_)
            | Event::DocumentEnd => {}
        }
    }
    None
}

/// Records the end of a node. The nodes of a mapping alternate between keys and values.
fn finish_node(stack: &mut [Container]) {
    if let Some(Container::Mapping { expects_key, .. }) = stack.last_mut() {
        *expects_key = !*expects_key;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_lines_of_duplicate_key() {
        let text = "server:\n  log_level: info\n  tls: {a: 1, b: [a, a]}\n\n  # again\n  log_level: debug\n";
        let error = parse(text).unwrap_err();
        assert_eq!(error, "line 6: duplicate key log_level, first defined on line 2");
        assert!(parse("a: {x: 1}\nb: {x: 1}\nc: [{x: 1}, {x: 1}]").is_ok());
        assert!(parse("a: &a {x: 1}\nb: &b {y: 2}\nc: {<<: *a, z: *b}").is_ok());
    }

    #[test]
    fn omits_null_values() {
        assert_eq!(parse("a:\nb: ~\nc: ''\n1: x").unwrap(), serde_json::json!({"c": "", "1": "x"}));
        assert_eq!(parse("# nothing").unwrap(), serde_json::json!({}));
        assert!(parse("a: [").unwrap_err().contains("line"));
    }
}
