//! Entry filters: the operands `anywhere("…")` and `field("…")`, which Skald adds to line filters.
//!
//! They test the entry as it is stored: its line, its structured metadata and its stream labels. No stage
//! affects them, so a pipeline evaluates them first, and storage can prune by their text. They ignore ASCII
//! case, and extract no labels.

use memchr::memmem::Finder;
use skald_gotext::strings::to_bytes;
use skald_model::LabelsRef;

use super::json_scan::{self, Kind, ScanError, Visit};
use crate::ast::{self, Comparison, LineOp, LineOperand};
use crate::units;

/// Shorter text must match whole tokens of a label value. Otherwise `500` would match many random IDs.
const MIN_INFIX_BYTES: usize = 6;
/// The maximum length of a field name. It bounds the recursion into JSON objects.
const MAX_NAME_BYTES: usize = 128;
/// Only this much of a value is read as a quantity, so that a line is searched in linear time.
const MAX_QUANTITY_BYTES: usize = 64;
/// The length of an ANSI code that sets two 24-bit colors and a style.
const MAX_COLOR_BYTES: usize = 40;

/// A compiled line filter whose operands are `anywhere("…")` or `field("…")`.
#[derive(Debug)]
pub(crate) struct EntryFilter {
    alternatives: Vec<Operand>,
    is_negated: bool,
}

#[derive(Debug)]
struct Operand {
    /// The lowercase argument.
    text: Finder<'static>,
    /// `None` for `anywhere`.
    field: Option<Field>,
}

/// The argument of `field`, such as `status=500` or `took>2s`.
#[derive(Debug)]
struct Field {
    name: Vec<u8>,
    /// Finds the last word of the name, which is the same in all of its spellings.
    last_word: Finder<'static>,
    condition: Condition,
}

#[derive(Debug)]
enum Condition {
    Equals(Vec<u8>),
    /// Compares the quantity that the function reads from a value.
    Compares(fn(&str) -> Option<f64>, Comparison, f64),
}

impl EntryFilter {
    /// Compiles a filter for which [`ast::LineFilter::is_entry_filter`] holds.
    pub(crate) fn new(filter: &ast::LineFilter) -> Result<Self, String> {
        if !matches!(filter.op, LineOp::Contains | LineOp::NotContains) {
            return Err("anywhere() and field() require the operator |= or !=".to_owned());
        }
        let compile = |operand: &LineOperand| {
            let (text, field) = match operand {
                LineOperand::Anywhere(text) => (text, None),
                LineOperand::Field(text) => (text, Some(Field::parse(text)?)),
                _ => return Err("anywhere() and field() cannot be combined with other operands".to_owned()),
            };
            Ok(Operand { text: Finder::new(&to_bytes(text).to_ascii_lowercase()).into_owned(), field })
        };
        let alternatives = filter.alternatives.iter().map(compile).collect::<Result<_, String>>()?;
        Ok(Self { alternatives, is_negated: filter.op.is_negated() })
    }

    /// Returns lowercase text that every passing entry has in its line or in the value of a label.
    pub(crate) fn required_text(&self) -> Option<&[u8]> {
        let mut texts = self.alternatives.iter().map(|operand| match &operand.field {
            None => Some(operand.text.needle()),
            Some(Field { condition: Condition::Equals(value), .. }) => Some(&value[..]),
            Some(_) => None,
        });
        let first = texts.next()??;
        (!self.is_negated && texts.all(|text| text == Some(first))).then_some(first)
    }

    /// Returns `true` if an entry passes all `filters`.
    pub(crate) fn all_match(
        filters: &[Self],
        line: &[u8],
        stream: LabelsRef<'_>,
        metadata: LabelsRef<'_>,
        scratch: &mut Vec<u8>,
    ) -> bool {
        scratch.clear();
        for part in [line, stream.packed(), metadata.packed()] {
            scratch.extend(part.iter().map(u8::to_ascii_lowercase));
        }
        let (line, packed) = scratch.split_at(line.len());
        let pairs = || stream.iter_bytes().chain(metadata.iter_bytes());
        let matches = |operand: &Operand| match &operand.field {
            None => {
                // One search of the packed labels rejects most entries without a visit to each value.
                operand.text.find(line).is_some()
                    || (operand.text.find(packed).is_some()
                        && pairs().any(|(_, value)| value_contains(value, &operand.text)))
            }
            Some(field) => {
                pairs().any(|(name, value)| is_same_name(name, &field.name) && field.accepts(value))
                    || field.is_in_line(line, &operand.text)
            }
        };
        filters.iter().all(|filter| filter.alternatives.iter().any(matches) != filter.is_negated)
    }
}

/// Returns `true` if `text` is a valid argument of `field("…")`.
pub fn is_field_condition(text: &str) -> bool {
    Field::parse(text).is_ok()
}

fn value_contains(value: &[u8], text: &Finder<'_>) -> bool {
    let value = value.to_ascii_lowercase();
    let len = text.needle().len();
    let is_token = |start: usize| {
        [value[..start].last(), value.get(start + len)]
            .into_iter()
            .flatten()
            .all(|b| !b.is_ascii_alphanumeric())
    };
    text.find_iter(&value).any(|start| len >= MIN_INFIX_BYTES || is_token(start))
}

impl Field {
    fn parse(text: &str) -> Result<Self, String> {
        let invalid = || "field() expects a condition such as status=500 or duration>2s".to_owned();
        let (name, rest) = text.split_at(text.find(['=', '<', '>']).ok_or_else(invalid)?);
        let is_separator = |c: char| matches!(c, '_' | '.' | '-' | '@');
        let last_word = name.trim_end_matches('_').rsplit(is_separator).next().unwrap_or_default();
        let is_name = name.len() <= MAX_NAME_BYTES
            && name.starts_with(|c: char| c.is_ascii_alphabetic() || matches!(c, '_' | '@'))
            && name.chars().all(|c| c.is_ascii_alphanumeric() || is_separator(c));
        if !is_name || last_word.is_empty() {
            return Err(invalid());
        }
        let condition = match rest.strip_prefix('=') {
            Some(value) => Condition::Equals(to_bytes(value).to_ascii_lowercase()),
            None => {
                let (symbol, operand) = rest.split_at(if rest[1..].starts_with('=') { 2 } else { 1 });
                let op = Comparison::parse(symbol).ok_or_else(invalid)?;
                let operand = operand.to_ascii_lowercase();
                let is_number = operand.parse::<f64>().is_ok();
                let readers: &[fn(&str) -> Option<f64>] =
                    if is_number { &[number] } else { &[duration, bytes] };
                let compare =
                    readers.iter().find_map(|read| Some(Condition::Compares(*read, op, read(&operand)?)));
                compare.ok_or_else(invalid)?
            }
        };
        // The last word keeps trailing underscores, so that it ends where the name does.
        let suffix = &name[name.trim_end_matches('_').len() - last_word.len()..];
        let last_word = Finder::new(&suffix.to_ascii_lowercase()).into_owned();
        Ok(Self { name: name.into(), last_word, condition })
    }

    /// Tests a complete value.
    fn accepts(&self, value: &[u8]) -> bool {
        match &self.condition {
            Condition::Equals(expected) => value.eq_ignore_ascii_case(expected),
            Condition::Compares(read, op, operand) => {
                let quantity = std::str::from_utf8(value).ok().and_then(read);
                quantity.is_some_and(|quantity| op.compare(&quantity, operand))
            }
        }
    }

    /// Searches a lowercase line for `name=value`, `name: value` and their quoted forms, which covers JSON,
    /// logfmt, Python's dictionaries and prose. `text` is the condition, which may also occur literally.
    fn is_in_line(&self, line: &[u8], text: &Finder<'_>) -> bool {
        let mut is_nested = false;
        for end in self.last_word.find_iter(line).map(|start| start + self.last_word.needle().len()) {
            let start = end.saturating_sub(self.name.len());
            let follows_word = line[..start].last().is_some_and(|b| b.is_ascii_alphanumeric() || *b == b'_')
                && !ends_with_color(&line[..start]);
            if !is_same_name(&line[start..end], &self.name) {
                is_nested = true;
            } else if !follows_word
                && (value_after_name(&line[end..]).is_some_and(|rest| self.accepts_start(rest))
                    || line[start..].strip_prefix(text.needle()).is_some_and(is_value_end))
            {
                return true;
            }
        }
        is_nested && self.is_in_object(line, &self.name)
    }

    /// Tests the value at the start of `text`.
    fn accepts_start(&self, text: &[u8]) -> bool {
        let quote = [&b"\""[..], b"'", b"\\\""].into_iter().find(|quote| text.starts_with(quote));
        let unquoted = &text[quote.map_or(0, <[u8]>::len)..];
        if let Condition::Equals(expected) = &self.condition {
            let is_end =
                |rest: &[u8]| quote.map_or_else(|| is_value_end(rest), |quote| rest.starts_with(quote));
            return unquoted.strip_prefix(&expected[..]).is_some_and(is_end)
                || text.strip_prefix(&expected[..]).is_some_and(is_value_end);
        }
        let mut lengths = 0..=unquoted.len().min(MAX_QUANTITY_BYTES);
        lengths.find(|len| is_value_end(&unquoted[*len..])).is_some_and(|len| self.accepts(&unquoted[..len]))
    }

    /// Tests the members of a JSON object whose path is `name`, such as `http.status` or `http_status`.
    fn is_in_object(&self, object: &[u8], name: &[u8]) -> bool {
        let mut is_found = false;
        // The members before a syntax error still count.
        let _ = json_scan::for_each_pair::<ScanError>(object, &mut |key, value, kind| {
            is_found = match name.split_at_checked(key.len()).filter(|(start, _)| is_same_name(key, start)) {
                Some((_, [])) => self.accepts(value),
                Some((_, [b'_' | b'.', rest @ ..])) if kind == Kind::Object => self.is_in_object(value, rest),
                _ => false,
            };
            Ok(if is_found { Visit::Stop } else { Visit::Continue })
        });
        is_found
    }
}

/// Compares names without regard to case. As in label names, `_` stands for any separator.
fn is_same_name(a: &[u8], b: &[u8]) -> bool {
    let normalize = |byte: &u8| if b".-@".contains(byte) { b'_' } else { byte.to_ascii_lowercase() };
    a.len() == b.len() && a.iter().map(normalize).eq(b.iter().map(normalize))
}

/// Skips the closing quote and the `=`, `==` or `:` that follow a name.
fn value_after_name(text: &[u8]) -> Option<&[u8]> {
    let quotes = text.iter().take(2).take_while(|b| b"\\\"'".contains(b)).count();
    match skip_blanks(&text[quotes..]) {
        [b'=', b'=', rest @ ..] | [b'=' | b':', rest @ ..] => Some(skip_blanks(rest)),
        _ => None,
    }
}

/// Skips whitespace and ANSI color codes.
fn skip_blanks(mut text: &[u8]) -> &[u8] {
    while let Some(rest) = strip_color(text.trim_ascii_start()) {
        text = rest;
    }
    text.trim_ascii_start()
}

fn strip_color(text: &[u8]) -> Option<&[u8]> {
    let rest = text.strip_prefix(b"\x1b[")?;
    rest[rest.iter().take_while(|b| b.is_ascii_digit() || **b == b';').count()..].strip_prefix(b"m")
}

fn ends_with_color(text: &[u8]) -> bool {
    let tail = &text[text.len().saturating_sub(MAX_COLOR_BYTES)..];
    memchr::memrchr(0x1b, tail).and_then(|start| strip_color(&tail[start..])).is_some_and(<[u8]>::is_empty)
}

/// Returns `true` if an unquoted value ends before `rest`. A period or colon ends it only at the end of a
/// word, so `500` is not the value in `500.5`.
fn is_value_end(rest: &[u8]) -> bool {
    let is_delimiter = |byte: &u8| *byte <= b' ' || b",;&|()]}<>\"'\\".contains(byte);
    match rest {
        [b'.' | b':' | b'!', after @ ..] => after.first().is_none_or(is_delimiter),
        _ => rest.first().is_none_or(is_delimiter),
    }
}

/// Reads a number, and ignores a unit after it.
fn number(text: &str) -> Option<f64> {
    text.parse().or_else(|_| text.trim_end_matches(|c: char| c.is_alphabetic() || c == '%').parse()).ok()
}

fn duration(text: &str) -> Option<f64> {
    units::parse_go_duration(text).ok().map(units::duration_seconds)
}

fn bytes(text: &str) -> Option<f64> {
    units::parse_bytes(text).ok().map(|bytes| bytes as f64)
}

#[cfg(test)]
mod tests {
    use skald_model::Labels;

    use crate::ast::Expr;
    use crate::plan::LogQuery;

    fn compile(stages: &str) -> LogQuery {
        let Expr::Log(log) = crate::parse(&format!("{{}} {stages}")).unwrap() else { panic!("{stages}") };
        LogQuery::compile(&log)
    }

    fn passes(stages: &str, line: &str) -> bool {
        let stream = Labels::from_pairs([("pod", "API-17"), ("env", "prod")]);
        let metadata = Labels::from_pairs([("parent", "00-4bf92f3577b34da6-01"), ("http_code", "404")]);
        let mut task = compile(stages).pipeline.unwrap().task();
        task.accepts(0, line.as_bytes(), &stream, metadata.as_ref()).unwrap()
    }

    #[test]
    fn anywhere_searches_the_line_and_all_values() {
        for text in ["REQ-8F", "api-17", "17", "4BF92F3577B34DA6", "4bf92f", "404"] {
            assert!(passes(&format!("|= anywhere(`{text}`)"), "id req-8f3a"), "{text}");
            assert!(!passes(&format!("!= anywhere(`{text}`)"), "id req-8f3a"), "{text}");
        }
        for text in ["parent", "357", "40", "req-8f3ab"] {
            assert!(!passes(&format!("|= anywhere(`{text}`)"), "id req-8f3a"), "{text}");
        }
    }

    #[test]
    fn field_finds_values_in_any_format() {
        for (condition, line, expected) in [
            ("status=500", r#"{"status":500}"#, true),
            ("status=500", r#"{"Status" : "500", "a":1}"#, true),
            ("status=500", r#"{"log":"{\"status\":\"500\"}"}"#, true),
            ("status=500", "failed (status=500), retrying", true),
            ("status=500", "\x1b[36mstatus\x1b[0m=\x1b[1m\x1b[35m500\x1b[0m a=b", true),
            ("status=500", "\x1b[36mmstatus\x1b[0m=500", false),
            ("status=500", "GET /?a=b&status=500", true),
            ("status=500", "ended with status: 500.", true),
            ("status=500", "status=5000 status=500.5 http_status=500 status 500", false),
            ("status=500", r#"{"status":"500 times","took":500}"#, false),
            ("msg=disk full", r#"msg="Disk full" a=b"#, true),
            ("http.status=500", r#"{"http":{"a":[1],"status":500}}"#, true),
            ("http_status=500", "http.status=500", true),
            ("http_status=500", r#"{"http":{},"status":500}"#, false),
            ("env=PROD", "", true),
            ("env=pro", "", false),
            ("http.code>=404", "", true),
            ("loss>2", "{'loss': 2.5, 'lr': 1e-05}", true),
            ("lr<0.001", "{'loss': 2.5, 'lr': 1e-05}", true),
            ("loss>2", "loss=nan loss=high loss=1.5 val_loss=3", false),
            ("took>500", "took=750ms", true),
            ("took>500ms", r#"{"took":"2s"}"#, true),
            ("took>500ms", "took=900us", false),
            ("size<=1MB", "size=999KB", true),
            ("size>500", "rejected: size>500", true),
        ] {
            assert_eq!(passes(&format!("|= field(`{condition}`)"), line), expected, "{condition} in {line}");
        }
    }

    #[test]
    fn other_stages_do_not_affect_entry_filters() {
        assert!(passes("| drop env | line_format `x` |= field(`env=prod`) |= anywhere(`abc`)", "abc"));
        assert!(!passes("| label_format a=`b` |= field(`a=b`)", ""));
    }

    #[test]
    fn only_text_that_all_alternatives_share_is_required() {
        let required = |stages| Vec::from_iter(compile(stages).required_values.into_iter().map(|v| v.value));
        assert_eq!(required("| decolorize |= anywhere(`A1`) |= field(`a=B`) or field(`c=b`)"), ["a1", "b"]);
        assert!(required("!= anywhere(`a`) |= field(`a>1`) |= anywhere(`a`) or anywhere(`b`)").is_empty());
    }

    #[test]
    fn rejects_invalid_operands() {
        for stages in ["|~ anywhere(`a`)", "|= `a` or field(`a=b`)", "|= field(`a`)", "|= field(`a>b`)"] {
            assert!(compile(stages).deferred_error.is_some(), "{stages}");
        }
    }

    #[test]
    fn operand_names_are_not_reserved() {
        let query = r#"{field="a"} | anywhere="b" |= field("a=b") != anywhere("c")"#;
        let strict = crate::ParseOptions { loki_strict: true };
        assert_eq!(crate::canonical(&crate::parse_with(query, strict).unwrap()), query);
        assert!(crate::parse("{} |= x").unwrap_err().to_string().ends_with("expecting STRING or ip"));
    }
}
