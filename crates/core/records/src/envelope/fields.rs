//! Reads the fields of a JSON or logfmt record.
//!
//! LogQL's parsers reproduce Loki's. These accept what loggers and shippers write instead, such as `NaN` and single quotes.

use serde_json::{Map, Value};
use skald_model::line_fields::is_same_name;

use crate::pattern::Pattern;
use crate::signature::title;
use crate::trace::PYTHON_START;

/// A longer line is plain text.
const MAX_LINE_BYTES: usize = 1 << 20;
/// Further fields, and those with longer names, are ignored.
const MAX_FIELDS: usize = 512;
const MAX_NAME_BYTES: usize = 128;

/// The numbers that Python writes, and that JSON lacks.
static NOT_FINITE: Pattern = Pattern::new(r#"([^\\]": ?)(NaN|-?Infinity)\b"#);

/// Python writes half of a surrogate pair for each byte of a file name that is not UTF-8.
static SURROGATE: Pattern = Pattern::new(r"\\u[dD][89a-fA-F][0-9a-fA-F]{2}");

/// Names and values. The keys of nested objects are joined with dots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fields(Vec<(String, String)>);

impl Fields {
    /// Returns the value of `name`. Its case and its separators do not matter.
    pub fn get(&self, name: &str) -> Option<&str> {
        Some(&self.0[self.position(name)?].1)
    }

    /// Returns the names and values, those of the innermost envelope first.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    pub(crate) fn push(&mut self, name: String, value: String) {
        if self.0.len() < MAX_FIELDS {
            self.0.push((name, value));
        }
    }

    pub(super) fn take(&mut self, name: &str) -> Option<String> {
        Some(self.0.remove(self.position(name)?).1)
    }

    pub(super) fn prepend(&mut self, inner: Self) {
        self.0.splice(..0, inner.0);
    }

    fn position(&self, name: &str) -> Option<usize> {
        self.0
            .iter()
            .position(|(key, _)| key.len() == name.len() && is_same_name(key.as_bytes(), name.as_bytes()))
    }

    /// Returns `None` unless all of `line` is JSON or logfmt.
    pub(super) fn parse(line: &str) -> Option<Self> {
        if line.len() > MAX_LINE_BYTES {
            return None;
        }
        if !line.strip_prefix('{').is_some_and(|rest| rest.trim_start().starts_with('"')) {
            return Self::parse_logfmt(line.trim_end());
        }

        let object = serde_json::from_str(line).or_else(|_| {
            let finite = NOT_FINITE.replace_all(line, "$1\"$2\"");
            serde_json::from_str(&SURROGATE.replace_all(&finite, r"\ufffd"))
        });
        let mut fields = Self::default();
        fields.flatten("", object.ok()?);
        Some(fields)
    }

    fn flatten(&mut self, parent: &str, object: Map<String, Value>) {
        let mut nested = Vec::new();
        for (key, value) in object.into_iter().filter(|(key, _)| parent.len() + key.len() <= MAX_NAME_BYTES) {
            let name = if parent.is_empty() { key } else { [parent, &key].concat() };
            match value {
                Value::Object(object) => nested.push((name + ".", object)),
                Value::String(text) => self.push(name, text),
                Value::Array(items) => {
                    if let Some(text) = array_text(&name, &items) {
                        self.push(name, text);
                    }
                }
                Value::Number(_) | Value::Bool(_) => self.push(name, value.to_string()),
                Value::Null => {}
            }
        }

        // These come last, so that a large object cannot displace the message.
        for (name, object) in nested {
            self.flatten(&name, object);
        }
    }

    fn parse_logfmt(mut rest: &str) -> Option<Self> {
        let mut fields = Self::default();
        loop {
            let (name, after) = split_key(rest)?;
            let (value, after) = split_value(after)?;
            fields.push(name.to_owned(), value);
            rest = after.trim_start_matches(' ');
            if rest.is_empty() {
                return Some(fields);
            }
        }
    }
}

pub(super) fn split_key(text: &str) -> Option<(&str, &str)> {
    let is_key_byte = |byte: &u8| byte.is_ascii_alphanumeric() || b"_.-@/".contains(byte);
    let (key, rest) = text.split_at(text.bytes().take(MAX_NAME_BYTES).take_while(is_key_byte).count());
    if key.is_empty() { None } else { Some((key, rest.strip_prefix('=')?)) }
}

/// Not all shippers escape quotes, so only one before the next key or the end closes a value.
fn split_value(text: &str) -> Option<(String, &str)> {
    if text.starts_with(['"', '\'']) {
        return split_quoted(text, |rest| {
            rest.is_empty() || rest.strip_prefix(' ').and_then(split_key).is_some()
        });
    }
    let (value, rest) = text.split_at(text.find([' ', '\n']).unwrap_or(text.len()));
    Some((value.to_owned(), rest))
}

/// Returns the contents of the quoted string with which `text` begins, and the rest. A quote closes it if `closes` accepts the rest.
pub(super) fn split_quoted(text: &str, closes: impl Fn(&str) -> bool) -> Option<(String, &str)> {
    let mut characters = text.chars();
    let quote = characters.next().filter(|first| matches!(first, '\'' | '"'))?;
    let mut value = String::new();
    loop {
        let character = characters.next()?;
        let rest = characters.as_str();
        if character == quote && closes(rest) {
            return Some((value, rest));
        }

        let escaped = if character == '\\' { unescape(rest) } else { None };
        let (character, len) = escaped.unwrap_or((character, 0));
        value.push(character);
        characters = rest[len..].chars();
    }
}

/// Returns the character that the text after a backslash stands for, and the length of that text.
fn unescape(text: &str) -> Option<(char, usize)> {
    let hexadecimal = |len: usize| {
        let code = u32::from_str_radix(text.get(1..len)?, 16).ok()?;
        Some((char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER), len))
    };
    match text.chars().next()? {
        'n' => Some(('\n', 1)),
        'r' => Some(('\r', 1)),
        't' => Some(('\t', 1)),
        'u' => hexadecimal("u001b".len()),
        'x' => hexadecimal("x1b".len()),
        character @ ('"' | '\'' | '\\' | '/') => Some((character, 1)),
        _ => None,
    }
}

/// Returns the text of the arrays that hold one: rows, the journal's bytes, and structlog's exceptions.
pub(super) fn array_text(name: &str, items: &[Value]) -> Option<String> {
    match items.first()? {
        Value::String(_) => {
            Some(Vec::from_iter(items.iter().filter_map(Value::as_str).map(str::trim_end)).join("\n"))
        }
        Value::Number(_) if name == "MESSAGE" => {
            let bytes: Option<Vec<u8>> = items.iter().map(|byte| byte.as_u64()?.try_into().ok()).collect();
            Some(String::from_utf8_lossy(&bytes?).into_owned())
        }
        _ => format_chain(items),
    }
}

/// Formats the exceptions of structlog, which Airflow 3 uses. The outermost comes first.
fn format_chain(chain: &[Value]) -> Option<String> {
    let mut rows = Vec::new();
    for exception in chain.iter().rev() {
        rows.push(format!("{PYTHON_START}:"));
        for frame in exception["frames"].as_array().into_iter().flatten() {
            let function = frame["name"].as_str().unwrap_or_default();
            rows.push(format!("  File {}, line {}, in {function}", frame.get("filename")?, frame["lineno"]));
        }
        // A group only counts its members, so the first one stands for it.
        let member = exception["exceptions"][0].get(0).unwrap_or(exception);
        rows.push(title(member["exc_type"].as_str()?, member["exc_value"].as_str().unwrap_or_default()));

        let link = if exception["is_cause"] == false {
            "During handling of the above exception, another exception occurred:"
        } else {
            "The above exception was the direct cause of the following exception:"
        };
        rows.push(link.to_owned());
    }
    rows.pop();
    Some(rows.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_what_python_writes_beyond_json() {
        let fields = Fields::parse(r#"{"loss": NaN, "file": "caf\udce9.csv"}"#).unwrap();
        assert_eq!((fields.get("loss"), fields.get("file")), (Some("NaN"), Some("caf\u{fffd}.csv")));
    }
}
