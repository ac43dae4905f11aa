//! Extracts fields with the `json` and `logfmt` parsers, so that storage can write them to field columns.

use skald_model::{FieldReader, FieldReaderFactory, LineFormat};

use super::extract::{LabelSink, Stop};
use super::json_scan::skip_whitespace;
use super::keys::{Key, label_name};
use super::labels::{DUPLICATE_SUFFIX, ERROR, ERROR_DETAILS, NameId, NameInterner};
use super::logfmt_scan::Scanner;
use super::parsers::{ParserCache, parse_json, parse_logfmt};

/// Returns a factory for readers that extract the same fields as the `json` and `logfmt` stages.
pub fn field_readers() -> FieldReaderFactory {
    FieldReaderFactory(|| Box::<ParserFieldReader>::default())
}

#[derive(Default)]
struct ParserFieldReader {
    fields: FieldTable,
    json: ParserCache,
    logfmt: ParserCache,
}

/// The field names seen so far.
#[derive(Default)]
struct FieldTable {
    names: NameInterner,
    /// The number of the last line that contained each field, indexed by [`NameId`].
    last_seen: Vec<u32>,
    line_number: u32,
}

/// Sentinel in [`FieldTable::last_seen`] for fields that the visitor chose to skip.
const IGNORED: u32 = u32::MAX;

/// A [`LabelSink`] that forwards one line's fields to a visitor.
struct FieldSink<'a> {
    fields: &'a mut FieldTable,
    visit: &'a mut dyn FnMut(&str, Option<&str>) -> bool,
    /// Whether fields were skipped because the names exceeded their memory limit.
    is_incomplete: bool,
}

impl LabelSink for FieldSink<'_> {
    fn resolve_key(&mut self, prefix: Option<NameId>, raw: &[u8]) -> Key {
        let FieldTable { names, last_seen, .. } = &mut *self.fields;
        // Nested keys repeat their parents' names, so flattened names can be far larger than the line.
        self.is_incomplete |= names.is_over_hard_limit();
        if self.is_incomplete {
            return Key::IGNORED;
        }
        names.charge_bytes(raw.len());
        let Some(name) = label_name(prefix, raw, names) else { return Key::IGNORED };
        let id = names.intern(&name);
        last_seen.resize(last_seen.len().max(id as usize + 1), 0);
        Key { name: Some(id), object: None, needs_value: true, needs_children: true }
    }

    fn target_label(&mut self, name: NameId) -> Option<NameId> {
        let FieldTable { last_seen, line_number, .. } = &mut *self.fields;
        let last = &mut last_seen[name as usize];
        if *last == *line_number || *last == IGNORED {
            return None;
        }
        *last = *line_number;
        Some(name)
    }

    fn set(&mut self, id: NameId, value: &[u8]) -> Result<(), Stop> {
        let FieldTable { names, last_seen, .. } = &mut *self.fields;
        let name = names.name(id);
        // These names can collide with a suffixed or error label, so queries must parse this line themselves.
        if name.ends_with(DUPLICATE_SUFFIX) || name == ERROR || name == ERROR_DETAILS {
            return Err(Stop::Complete);
        }
        let value = std::str::from_utf8(value).ok().filter(|value| is_escape_free(value));
        if !(self.visit)(name, value) {
            last_seen[id as usize] = IGNORED;
        }
        Ok(())
    }

    // No rollback is needed: the caller discards all fields of a line that fails to parse.
    fn touched_count(&self) -> usize {
        0
    }

    fn remove_touched_since(&mut self, _: usize) {}
}

impl FieldReader for ParserFieldReader {
    fn read(&mut self, line: &[u8], visit: &mut dyn FnMut(&str, Option<&str>) -> bool) -> LineFormat {
        let is_object = skip_whitespace(line, 0).is_some_and(|at| line[at] == b'{');
        let starts_with_pair = || memchr::memchr2(b'=', b' ', line).is_some_and(|at| line[at] == b'=');
        if self.is_full() {
            return LineFormat::Unknown;
        }
        self.fields.line_number += 1;
        let mut sink = FieldSink { fields: &mut self.fields, visit, is_incomplete: false };
        let (format, result) = if is_object {
            (LineFormat::Json, parse_json(line, &mut sink, &mut self.json))
        } else if starts_with_pair() {
            let result = parse_logfmt(&mut Scanner::new(line), false, false, &mut sink, &mut self.logfmt);
            (LineFormat::Logfmt, result)
        } else {
            return LineFormat::Text;
        };
        if result.is_ok() && !sink.is_incomplete { format } else { LineFormat::Unknown }
    }

    fn is_full(&self) -> bool {
        self.fields.names.is_over_soft_limit()
    }
}

/// Returns `true` if `value` can be quoted without escaping in both JSON and logfmt.
fn is_escape_free(value: &str) -> bool {
    let is_safe_ascii = |b: u8| (b' '..0x7f).contains(&b) && b != b'"' && b != b'\\';
    let needs_escape = |c: char| matches!(c, '"' | '\\' | char::REPLACEMENT_CHARACTER) || c.is_control();
    // Fast path for short ASCII strings, the common case. Long values never get a field column.
    value.bytes().all(is_safe_ascii) || !value.contains(needs_escape)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the line's format and the visited fields.
    fn read(reader: &mut dyn FieldReader, line: &str, ignored: &str) -> (LineFormat, String) {
        let mut visited = Vec::new();
        let format = reader.read(line.as_bytes(), &mut |name, value| {
            visited.push(format!("{name}={}", value.unwrap_or("?")));
            name != ignored
        });
        (format, visited.join(" "))
    }

    #[test]
    fn visits_ignored_field_only_once() {
        let mut reader = (field_readers().0)();
        let json_fields = |fields: &str| (LineFormat::Json, fields.to_owned());
        assert_eq!(
            read(&mut *reader, r#"{"a":1,"b.c":2,"b":{"c":3},"d":"\""}"#, "b_c"),
            json_fields("a=1 b_c=2 d=?")
        );
        assert_eq!(read(&mut *reader, r#"{"b":{"c":3},"b_c":2,"a":1}"#, ""), json_fields("a=1"));
        assert_eq!(read(&mut *reader, "b_c=1 a=2 a=3", ""), (LineFormat::Logfmt, "a=2".to_owned()));
    }

    #[test]
    fn bounds_name_memory_within_one_line() {
        let mut reader = (field_readers().0)();
        let inner = (0..10_000).map(|n| format!(r#""{n}":1"#)).collect::<Vec<_>>().join(",");
        let line = format!(r#"{{"{}":{{{inner}}}}}"#, "x".repeat(100_000));
        let (format, visited) = read(&mut *reader, &line, "");
        assert_eq!(format, LineFormat::Unknown);
        assert!(visited.len() < 40 << 20, "{}", visited.len());
        assert!(reader.is_full());
        assert_eq!(read(&mut *reader, r#"{"a":1}"#, "").0, LineFormat::Unknown);
    }
}
