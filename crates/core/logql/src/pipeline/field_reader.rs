//! Extracts fields with the `json` and `logfmt` parsers, so that storage can write them to columns.
//!
//! Queries read the stored [fields](skald_model::line_fields) instead of parsing the line, so both must give
//! the same result. If they might not, the reader returns no fields and reports the line as *unparsed*
//! (`LineFormat::Unknown` or `LineFormat::UnparsedText`), which makes queries parse the line itself.
//!
//! A *key* is a name as it occurs in a line. Several keys can yield one field: both `{"a":{"b":1}}` and `{"a_b":1}`
//! yield `a_b`. A field records its *JSON path* only while that is unambiguous, in which case the field can also
//! answer `json label="a.b"`.

use rustc_hash::FxHashMap;
use skald_model::line_fields::{Field, PATH_TERMINATOR, SpanUse, ValueSpan};
use skald_model::{FieldReader, FieldReaderFactory, FieldValues, LineFormat, StringInterner};

use super::extract::{LabelSink, Stop};
use super::json_scan::{Kind, block_end, object_start};
use super::keys::{Key, label_name};
use super::labels::{DUPLICATE_SUFFIX, ERROR, ERROR_DETAILS, NameId};
use super::logfmt_scan::Scanner;
use super::parsers::{LogfmtFlags, ParserCache, parse_json, parse_logfmt};

/// Maximum number of distinct JSON keys.
const MAX_JSON_KEYS: usize = 1024;
/// Maximum number of distinct logfmt keys. Unstructured lines and URLs produce many spurious ones.
const MAX_LOGFMT_KEYS: usize = 256;
/// Maximum length of a field name or a JSON path, in bytes.
const MAX_NAME_BYTES: usize = 256;
/// A parser is no longer used once its key cache has this size.
const MAX_KEY_BYTES: usize = 4 << 20;
/// The total length of the overwriting keys that are recorded. In prose, every word after a pair is one.
const MAX_OVERWRITING_BYTES: usize = 512;
/// Stands for all keys that cannot be stored.
const UNSUPPORTED_KEY: NameId = NameId::MAX;
/// The [`FieldTable::last_line`] of a skipped field. It exceeds every line number, so the field always appears to have
/// a value already.
const SKIPPED: u32 = u32::MAX;

/// Returns a factory for readers that extract the same fields as the `json` and `logfmt` stages.
pub fn field_readers() -> FieldReaderFactory {
    FieldReaderFactory(|| Box::<ParserFieldReader>::default())
}

#[derive(Default)]
struct ParserFieldReader {
    table: FieldTable,
    json: ParserKeys,
    logfmt: ParserKeys,
}

/// The state of one parser.
#[derive(Default)]
struct ParserKeys {
    cache: ParserCache,
    keys: KeyTable,
}

/// The fields seen so far.
#[derive(Default)]
struct FieldTable {
    fields: Vec<Field>,
    ids: FxHashMap<String, u32>,
    /// For each field, the number of the last line with a value, or [`SKIPPED`].
    last_line: Vec<u32>,
    /// The number of the current line, starting at 1.
    line: u32,
    /// The number of the last line with any value.
    last_line_with_value: u32,
    overwriting: OverwritingKeys,
}

/// The keys of [`FieldReader::overwriting_keys`], which are incomplete beyond [`MAX_OVERWRITING_BYTES`].
#[derive(Default)]
struct OverwritingKeys {
    keys: StringInterner,
    bytes: usize,
}

impl OverwritingKeys {
    #[inline]
    fn insert(&mut self, key: &[u8]) {
        if self.is_complete() && self.keys.find(key).is_none() {
            self.keys.intern(key);
            self.bytes += key.len();
        }
    }

    fn is_complete(&self) -> bool {
        self.bytes <= MAX_OVERWRITING_BYTES
    }
}

/// The keys that one parser has seen. The parser's name IDs are indexes into it.
#[derive(Default)]
struct KeyTable {
    entries: Vec<KeyEntry>,
    cached_bytes: usize,
}

/// A key with the field that it yields, its JSON path, and the number of the last line that had it.
struct KeyEntry {
    field: u32,
    path: String,
    last_line: u32,
}

/// A [`LabelSink`] that collects one line's fields.
struct FieldSink<'a> {
    table: &'a mut FieldTable,
    keys: &'a mut KeyTable,
    values: &'a mut FieldValues,
    is_json: bool,
    /// Cleared if the fields cannot stand in for the line, which is then reported as unparsed.
    can_replace_line: bool,
    spans: Option<Spans<'a>>,
}

/// Collects the [`ValueSpan`]s of a line.
struct Spans<'a> {
    line: &'a [u8],
    found: &'a mut Vec<ValueSpan>,
}

impl FieldReader for ParserFieldReader {
    fn read(&mut self, line: &[u8], values: &mut FieldValues) -> LineFormat {
        values.clear();
        let is_json = object_start(line).is_some();
        let may_have_pairs = memchr::memchr(b'=', line).is_some();
        if !is_json && !may_have_pairs {
            return LineFormat::Text;
        }

        self.table.line += 1;
        let ParserKeys { cache, keys } = if is_json { &mut self.json } else { &mut self.logfmt };
        let sink =
            FieldSink { table: &mut self.table, keys, values, is_json, can_replace_line: true, spans: None };
        if sink.try_parse(line, cache) != Some(true) {
            values.clear();
            return if is_json { LineFormat::Unknown } else { LineFormat::UnparsedText };
        }

        if !is_json {
            LineFormat::Text
        } else if may_have_pairs && has_logfmt_pair(line) {
            LineFormat::JsonWithPairs
        } else {
            LineFormat::Json
        }
    }

    fn value_spans(&mut self, line: &[u8]) -> Option<Vec<ValueSpan>> {
        object_start(line)?;
        // Whether `logfmt` finds a pair depends on whether an escape is valid, and that on the digits in it.
        if line.contains(&b'=') && line.contains(&b'\\') {
            return None;
        }

        self.table.line += 1;
        let mut found = Vec::new();
        let sink = FieldSink {
            table: &mut self.table,
            keys: &mut self.json.keys,
            values: &mut FieldValues::default(),
            is_json: true,
            can_replace_line: true,
            spans: Some(Spans { line, found: &mut found }),
        };
        if !sink.try_parse(line, &mut self.json.cache)? {
            for span in &mut found {
                span.usage = SpanUse::Ignored;
            }
        }
        Some(found)
    }

    fn is_exhausted(&self) -> bool {
        self.json.keys.cached_bytes >= MAX_KEY_BYTES
    }

    fn fields(&self) -> &[Field] {
        &self.table.fields
    }

    fn overwriting_keys(&self) -> Option<Vec<String>> {
        let overwriting = &self.table.overwriting;
        overwriting
            .is_complete()
            .then(|| overwriting.keys.iter().filter_map(|key| label_name(None, key)).collect())
    }

    fn skip(&mut self, field: u32) {
        self.table.last_line[field as usize] = SKIPPED;
    }
}

/// Returns `true` if `logfmt` would extract a value from `line`, as it may from within a JSON string.
fn has_logfmt_pair(line: &[u8]) -> bool {
    let mut scanner = Scanner::new(line);
    while !scanner.is_done() {
        scanner.skip_bare_keys();
        if scanner.next_pair().is_some_and(|(_, value)| !value.is_empty()) {
            return true;
        }
    }
    false
}

impl FieldSink<'_> {
    /// Collects the fields of `line`. Returns whether they can stand in for it, or `None` if it was not parsed to its end.
    #[inline]
    fn try_parse(mut self, line: &[u8], cache: &mut ParserCache) -> Option<bool> {
        if self.keys.cached_bytes >= MAX_KEY_BYTES {
            return None;
        }
        let result = if self.is_json {
            parse_json(line, &mut self, cache)
        } else {
            parse_logfmt(&mut Scanner::new(line), LogfmtFlags::default(), &mut self, cache)
        };
        result.is_ok().then_some(self.can_replace_line)
    }
}

impl Spans<'_> {
    fn add(&mut self, kind: Kind, text: &[u8]) {
        if let Some(start) = text.first().and_then(|first| self.line.element_offset(first))
            && matches!(kind, Kind::String | Kind::Number | Kind::Array)
        {
            let range = start..start + text.len();
            self.found.push(ValueSpan { range, is_number: kind == Kind::Number, usage: SpanUse::Ignored });
        } else {
            // It has no digits.
            let end = self.found.last().map_or(0, |last| last.range.end);
            self.found.push(ValueSpan { range: end..end, is_number: false, usage: SpanUse::Ignored });
        }
    }

    /// Notes that the last span yields the `value` of `field`.
    fn set(&mut self, field: u32, value: &[u8]) {
        if let Some(span) = self.found.last_mut() {
            let is_verbatim = std::ptr::eq(&self.line[span.range.clone()], value);
            span.usage = if is_verbatim { SpanUse::Verbatim(field) } else { SpanUse::Decoded };
        }
    }
}

impl FieldTable {
    /// Returns the ID of the field `name`, adding it if necessary.
    fn intern(&mut self, name: String) -> u32 {
        *self.ids.entry(name).or_insert_with_key(|name| {
            self.fields.push(Field { name: name.clone(), json_path: Some(String::new()) });
            self.last_line.push(0);
            self.fields.len() as u32 - 1
        })
    }

    /// Records that the JSON key at `path` yields `field`. A field has a path only while a single key yields it:
    /// the path starts out empty, the first key sets it, and a second key removes it.
    fn add_json_path(&mut self, field: u32, path: &str) {
        match &mut self.fields[field as usize].json_path {
            Some(known) if known.is_empty() => known.push_str(path),
            json_path => *json_path = None,
        }
    }
}

impl LabelSink for FieldSink<'_> {
    fn resolve_key(&mut self, prefix: Option<NameId>, raw: &[u8]) -> Key {
        self.keys.cached_bytes += raw.len() + size_of::<Key>();
        let parent = prefix.map(|id| &self.keys.entries[id as usize]);
        let parent_name = parent.map(|key| &*self.table.fields[key.field as usize].name);
        let Some(name) = label_name(parent_name, raw) else { return Key::IGNORED };
        let parent_path = parent.map_or("", |key| &key.path);
        let path = format!("{parent_path}{}{PATH_TERMINATOR}", String::from_utf8_lossy(raw));

        // A query can also produce these names itself, by renaming a colliding key or by reporting an error.
        // Which value wins may depend on the order of the keys in the line, and columns do not record that
        // order.
        let can_collide = name.ends_with(DUPLICATE_SUFFIX) || name == ERROR || name == ERROR_DETAILS;
        let max_keys = if self.is_json { MAX_JSON_KEYS } else { MAX_LOGFMT_KEYS };
        if can_collide
            || self.keys.entries.len() == max_keys
            || path.len() > MAX_NAME_BYTES
            || raw.contains(&(PATH_TERMINATOR as u8))
        {
            return Key { name: Some(UNSUPPORTED_KEY), needs_value: true, ..Key::IGNORED };
        }

        let field = self.table.intern(name);
        if self.is_json {
            self.table.add_json_path(field, &path);
        }

        let id = self.keys.entries.len() as NameId;
        self.keys.entries.push(KeyEntry { field, path, last_line: 0 });
        Key { name: Some(id), object: None, needs_value: true, needs_children: true }
    }

    #[inline]
    fn inspect_json_value(&mut self, key: Option<NameId>, kind: Kind, text: &[u8]) {
        if let Some(spans) = &mut self.spans {
            spans.add(kind, text);
        }

        // A query skips an object that it does not need by counting braces, whereas this reader parses every
        // object. A stray quote or brace in a malformed number or array would make the two disagree about
        // where the object ends, so such a line is reported as unparsed.
        self.can_replace_line &= match kind {
            Kind::Number => !text.iter().any(|byte| matches!(byte, b'"' | b'{')),
            Kind::Array if text.iter().any(|byte| matches!(byte, b'{' | b'}')) => {
                // Wrap the array in braces, and check that counting braces ends exactly at the added one.
                block_end(&[b"{", text, b"}"].concat(), 0, b'{', b'}') == Some(text.len() + 2)
            }
            _ => true,
        };

        let Some(key) = key else { return };
        let Some(entry) = self.keys.entries.get_mut(key as usize) else {
            // Only `UNSUPPORTED_KEY` has no entry.
            self.can_replace_line = false;
            return;
        };

        // `json label="path"` takes the first occurrence of a key, even if that is null, an object or an
        // array, whereas a field holds the first string, number or boolean. Where the two may differ, the
        // field loses its path, so that such queries read the line.
        let is_repeated = entry.last_line == self.table.line;
        entry.last_line = self.table.line;
        if is_repeated || matches!(kind, Kind::Object | Kind::Array) {
            self.table.fields[entry.field as usize].json_path = None;
        }
        if is_repeated && kind == Kind::Object {
            self.can_replace_line = false;
        }
    }

    #[inline]
    fn inspect_empty_key(&mut self, raw: &[u8]) -> bool {
        let may_overwrite = self.table.last_line_with_value == self.table.line;
        if may_overwrite {
            self.table.overwriting.insert(raw);
        }
        may_overwrite && self.table.overwriting.is_complete()
    }

    #[inline]
    fn target_label(&mut self, key: NameId) -> Option<NameId> {
        self.can_replace_line &= key != UNSUPPORTED_KEY;
        let field = self.keys.entries.get(key as usize)?.field;
        // The first value of a field wins.
        let last_line = &mut self.table.last_line[field as usize];
        if *last_line >= self.table.line {
            if *last_line == self.table.line && !self.is_json {
                self.table.overwriting.insert(self.table.fields[field as usize].name.as_bytes());
            }
            return None;
        }
        *last_line = self.table.line;
        self.table.last_line_with_value = self.table.line;
        Some(field)
    }

    #[inline]
    fn set(&mut self, field: NameId, value: &[u8]) -> Result<(), Stop> {
        match &mut self.spans {
            Some(spans) => spans.set(field, value),
            None => self.values.push(field, value),
        }
        Ok(())
    }

    // No rollback is needed: all fields of a line that fails to parse are discarded.
    fn touched_count(&self) -> usize {
        0
    }

    fn remove_touched_since(&mut self, _: usize) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the line's format and its fields.
    fn read(reader: &mut dyn FieldReader, line: &str) -> (LineFormat, String) {
        let mut values = FieldValues::default();
        let format = reader.read(line.as_bytes(), &mut values);
        let pair = |(field, value): (u32, &[u8])| {
            format!("{}={}", reader.fields()[field as usize].name, String::from_utf8_lossy(value))
        };
        (format, values.iter().map(pair).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn returns_first_value_of_fields_that_are_not_skipped() {
        let reader = &mut *(field_readers().0)();
        let line = r#"{"a":1,"b.c":2,"b":{"c":3},"d":"\""}"#;
        assert_eq!(read(reader, line), (LineFormat::Json, r#"a=1 b_c=2 d=""#.to_owned()));
        reader.skip(reader.fields().iter().position(|field| field.name == "b_c").unwrap() as u32);
        assert_eq!(read(reader, r#"{"b":{"c":3},"b_c":2,"a":1}"#), (LineFormat::Json, "a=1".to_owned()));
        assert_eq!(read(reader, "b_c=1 a=2 a=3"), (LineFormat::Text, "a=2".to_owned()));
    }

    #[test]
    fn bounds_name_memory_within_one_line() {
        let inner = (0..10_000).map(|n| format!(r#""{n}":1"#)).collect::<Vec<_>>().join(",");
        for prefix_len in [100, 100_000] {
            let reader = &mut *(field_readers().0)();
            let line = format!(r#"{{"{}":{{{inner}}}}}"#, "x".repeat(prefix_len));
            assert_eq!(read(reader, &line), (LineFormat::Unknown, String::new()));
            let name_bytes: usize = reader.fields().iter().map(|field| field.name.len()).sum();
            assert!(name_bytes <= MAX_JSON_KEYS * MAX_NAME_BYTES, "{name_bytes}");
        }
    }
}
