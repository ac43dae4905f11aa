//! The parser stages: `json`, `logfmt`, `regexp`, `pattern` and `unpack`.

use skald_model::LineFormat;
use skald_regex::Regex;

use super::ParserHints;
use super::columnar::{NeedsLine, RowFields};
use super::extract::{Extractor, LabelSink, Stop};
use super::json_scan::{
    self, INVALID_ESCAPE, Kind, MALFORMED_ARRAY, MALFORMED_JSON, MALFORMED_OBJECT, Visit, block_end,
    skip_whitespace, string_end, unescape,
};
use super::keys::KeyCache;
use super::labels::{Category, EntryState, NameId};
use super::logfmt_scan::{Scanner, Value};
use super::path::Step;
use super::pattern::Pattern;

const JSON_ERROR: &str = "JSONParserErr";
const LOGFMT_ERROR: &str = "LogfmtParserErr";
const REGEXP_ERROR: &str = "RegexpParserErr";
/// The key that holds the original line in a packed entry.
const PACKED_ENTRY_KEY: &[u8] = b"_entry";

/// A compiled parser.
#[derive(Debug)]
pub(crate) enum Parser {
    Json,
    JsonPaths(Vec<(NameId, Vec<Step>)>),
    Logfmt {
        strict: bool,
        keep_empty: bool,
    },
    /// `logfmt` with parameters: pairs of target label and source key.
    LogfmtKeys {
        strict: bool,
        keys: Vec<(NameId, String)>,
    },
    /// The regex, with the index and target label of each named capture group.
    Regexp(Regex, Vec<(usize, NameId)>),
    Pattern(Pattern, Vec<NameId>),
    Unpack,
}

/// The result of parsing one line.
pub(crate) enum Outcome {
    Done,
    /// A pushed-down filter rejected the line.
    Drop,
    /// The parser wrote a replacement line to the caller's buffer.
    LineReplaced,
}

/// The state that a parser reuses across lines.
#[derive(Debug, Default)]
pub(crate) struct ParserCache {
    keys: KeyCache,
    captures: Option<regex_automata::util::captures::Captures>,
    scratch: Vec<u8>,
}

/// Objects nested deeper than this are skipped.
const MAX_DEPTH: usize = 64;

impl Parser {
    /// Parses `line` into labels in `state`. `new_line` is an empty buffer for the output of `unpack`.
    pub(crate) fn run(
        &self,
        line: &[u8],
        state: &mut EntryState,
        cache: &mut ParserCache,
        hints: &ParserHints,
        new_line: &mut Vec<u8>,
    ) -> Outcome {
        let mut extractor = Extractor::new(state, hints);
        if extractor.is_complete() && !self.overwrites(hints, extractor.state) {
            return Outcome::Done;
        }
        let result = match self {
            Parser::Json => parse_json(line, &mut extractor, cache),
            Parser::JsonPaths(paths) => {
                parse_json_paths(line, paths, &mut extractor, &mut cache.scratch);
                Ok(())
            }
            Parser::Logfmt { strict, keep_empty } => {
                let mut scanner = Scanner::new(line);
                let result = parse_logfmt(&mut scanner, *strict, *keep_empty, &mut extractor, cache);
                if *strict && result.is_ok() {
                    record_logfmt_error(&scanner, &mut extractor);
                }
                result
            }
            Parser::LogfmtKeys { strict, keys } => {
                parse_logfmt_keys(line, *strict, keys, &mut extractor, cache);
                Ok(())
            }
            Parser::Regexp(regex, groups) => parse_regexp(line, regex, groups, &mut extractor, cache),
            Parser::Pattern(pattern, names) => {
                let mut result = Ok(());
                pattern.captures(line, |i, value| {
                    if let Some(id) = extractor.target_label(names[i]) {
                        result = extractor.set(id, value);
                    }
                    result.is_ok()
                });
                result
            }
            Parser::Unpack => return unpack(line, &mut extractor, cache, new_line),
        };
        to_outcome(&result, state)
    }

    /// Like [`Parser::run`], but takes the fields that were extracted from the line when it was stored.
    pub(super) fn run_on_fields(
        &self,
        fields: &RowFields<'_>,
        state: &mut EntryState,
        hints: &ParserHints,
    ) -> Result<Outcome, NeedsLine> {
        use LineFormat::{Json, JsonWithPairs, Text, UnparsedText};
        let mut extractor = Extractor::new(state, hints);
        let mut result = Ok(());
        match (self, fields.format) {
            _ if extractor.is_complete() && !self.overwrites(hints, extractor.state) => {}
            (Parser::Json, Json | JsonWithPairs) | (Parser::Logfmt { .. }, Text) => {
                for (name, value) in fields.named() {
                    let name = extractor.state.names.intern(name);
                    if result.is_ok()
                        && let Some(label) = extractor.target_label(name)
                        && let Some(value) = value?
                    {
                        result = extractor.set(label, value);
                    }
                }
            }
            (Parser::Json, Text | UnparsedText) => result = Err(Stop::Error(MALFORMED_OBJECT)),
            (Parser::Logfmt { .. }, Json) => {}
            (Parser::JsonPaths(paths), Json | JsonWithPairs) => {
                for (name, path) in paths {
                    let Some(value) = fields.at_path(state.names.name(*name), path) else { continue };
                    let value = value?;
                    let label = state.parsed_name(*name);
                    // The column holds null both for a JSON null and for a missing key. Either normally sets
                    // the label to the empty string. If the entry already has a label of this name, however,
                    // only a JSON null sets anything, and only the line can tell the two apart.
                    if value.is_none() && (label != *name || state.get(label).is_some()) {
                        return Err(NeedsLine);
                    }
                    state.set(Category::Parsed, label, value.unwrap_or_default());
                }
            }
            _ => return Err(NeedsLine),
        }
        Ok(to_outcome(&result, state))
    }

    /// Returns `true` if the parser may replace the line or the existing value of a required label.
    fn overwrites(&self, hints: &ParserHints, state: &mut EntryState) -> bool {
        let mut is_required = |id: &NameId| {
            let labels = [*id, state.parsed_name(*id)];
            hints.required.as_ref().is_none_or(|required| labels.iter().any(|label| required.contains(label)))
        };
        match self {
            Parser::JsonPaths(paths) => paths.iter().any(|(id, _)| is_required(id)),
            Parser::LogfmtKeys { keys, .. } => keys.iter().any(|(id, _)| is_required(id)),
            Parser::Unpack => true,
            Parser::Json | Parser::Logfmt { .. } | Parser::Regexp(..) | Parser::Pattern(..) => false,
        }
    }
}

fn to_outcome(result: &Result<(), Stop>, state: &mut EntryState) -> Outcome {
    match *result {
        Ok(()) | Err(Stop::Complete) => Outcome::Done,
        Err(Stop::Drop) => Outcome::Drop,
        Err(Stop::Error(e)) => {
            state.set_error(JSON_ERROR, Some(e));
            Outcome::Done
        }
    }
}

/// Parses `data` as a JSON object and flattens it into labels.
pub(super) fn parse_json(
    data: &[u8],
    sink: &mut impl LabelSink,
    cache: &mut ParserCache,
) -> Result<(), Stop> {
    match skip_whitespace(data, 0) {
        Some(pos) if data[pos] == b'{' => {
            parse_json_object(data, pos + 1, sink, cache, 0, None, 0).map(|_| ())
        }
        _ => Err(Stop::Error(MALFORMED_OBJECT)),
    }
}

/// Recursively parses the object whose members start at `start`, and returns the index after its closing
/// brace. `object` is its index in the key cache, and `prefix` is its flattened name.
fn parse_json_object(
    data: &[u8],
    start: usize,
    sink: &mut impl LabelSink,
    cache: &mut ParserCache,
    object: u32,
    prefix: Option<NameId>,
    depth: usize,
) -> Result<usize, Stop> {
    let mut pos = skip_whitespace(data, start).ok_or(MALFORMED_JSON)?;
    if data[pos] == b'}' {
        return Ok(pos + 1);
    }
    let mut unescaped = Vec::new();
    for key_position in 0.. {
        match data[pos] {
            b'"' => pos += 1,
            b'}' => return Ok(pos + 1),
            _ => return Err(Stop::Error(MALFORMED_OBJECT)),
        }
        let (end, escaped) = string_end(data, pos).ok_or(MALFORMED_JSON)?;
        let mut raw = &data[pos..end - 1];
        let colon = skip_whitespace(data, end).ok_or(MALFORMED_JSON)?;
        if escaped {
            unescaped.clear();
            if !unescape(raw, &mut unescaped) {
                return Err(Stop::Error(INVALID_ESCAPE));
            }
            raw = &unescaped;
        }
        if data[colon] != b':' {
            return Err(Stop::Error(MALFORMED_JSON));
        }
        let (key_id, key) =
            cache.keys.get_or_resolve(object, key_position, raw, || sink.resolve_key(prefix, raw));
        let value_start = skip_whitespace(data, colon + 1).ok_or(MALFORMED_JSON)?;
        if data[value_start] == b'{' {
            sink.inspect_json_value(key.name, Kind::Object, b"");
        }
        pos = match (data[value_start], key.name) {
            (b'{', Some(name)) if key.needs_children && depth < MAX_DEPTH => {
                let child = key.object.unwrap_or_else(|| cache.keys.child_object(object, key_id));
                let touched_count = sink.touched_count();
                match parse_json_object(data, value_start + 1, sink, cache, child, Some(name), depth + 1) {
                    // Loki finds an object's end before parsing it, so an unterminated object yields no labels.
                    // That also holds if one of those labels made the parser stop early.
                    Err(_) if block_end(data, value_start, b'{', b'}').is_none() => {
                        sink.remove_touched_since(touched_count);
                        return Err(Stop::Error(MALFORMED_OBJECT));
                    }
                    result => result?,
                }
            }
            (b'{', _) => block_end(data, value_start, b'{', b'}').ok_or(MALFORMED_OBJECT)?,
            (_, name) => {
                let (text, kind, after) = json_scan::scan_value(data, value_start)?;
                sink.inspect_json_value(name, kind, text);
                if key.needs_value
                    && matches!(kind, Kind::String | Kind::Number | Kind::Boolean)
                    && let Some(id) = name.and_then(|name| sink.target_label(name))
                {
                    set_json_value(sink, id, text, kind, &mut cache.scratch)?;
                }
                after
            }
        };
        pos = skip_whitespace(data, pos).ok_or(MALFORMED_ARRAY)?;
        match data[pos] {
            b'}' => return Ok(pos + 1),
            b',' => pos = skip_whitespace(data, pos + 1).ok_or(MALFORMED_ARRAY)?,
            _ => return Err(Stop::Error(MALFORMED_OBJECT)),
        }
    }
    Ok(pos)
}

/// Sets a label to a JSON value. Strings are unescaped; other values are copied verbatim.
fn set_json_value(
    sink: &mut impl LabelSink,
    id: NameId,
    value: &[u8],
    kind: Kind,
    scratch: &mut Vec<u8>,
) -> Result<(), Stop> {
    if kind != Kind::String {
        return sink.set(id, value);
    }
    scratch.clear();
    sink.set(id, decode_json_string(value, scratch))
}

/// Returns `false` if `value` has neither a backslash nor 0xef, the first byte of U+FFFD.
#[inline]
fn may_need_decoding(value: &[u8]) -> bool {
    // Without an early exit, the loop is vectorized.
    value.iter().fold(false, |found, byte| found | (*byte == b'\\') | (*byte == 0xef))
}

/// Unescapes a JSON string and replaces U+FFFD with spaces. An invalid escape yields an empty string.
fn decode_json_string<'v>(value: &'v [u8], scratch: &'v mut Vec<u8>) -> &'v [u8] {
    let replacement = "\u{fffd}";
    if !may_need_decoding(value) {
        return value;
    }
    if !unescape(value, scratch) {
        return b"";
    }
    if memchr::memmem::find(scratch, replacement.as_bytes()).is_some() {
        *scratch = String::from_utf8_lossy(scratch).replace(replacement, " ").into_bytes();
    }
    scratch
}

/// Runs `json` with parameters. A path that the line lacks sets its label to the empty string, unless that
/// label has a value.
fn parse_json_paths(
    line: &[u8],
    paths: &[(NameId, Vec<Step>)],
    extractor: &mut Extractor<'_>,
    scratch: &mut Vec<u8>,
) {
    if line.is_empty() {
        return;
    }
    let first = line.iter().find(|b| !matches!(b, b' ' | b'\n' | b'\r' | b'\t'));
    if !matches!(first, Some(b'{' | b'[' | b'"')) {
        extractor.state.set_error(JSON_ERROR, None);
        return;
    }
    for (name, steps) in paths {
        let id = extractor.state.parsed_name(*name);
        match find_path(line, steps) {
            Ok(Some((value, kind))) => {
                scratch.clear();
                let text = match kind {
                    Kind::Null => b"",
                    Kind::Object => value,
                    Kind::String | Kind::Number | Kind::Boolean | Kind::Array => {
                        decode_json_string(value, scratch)
                    }
                };
                extractor.state.set(Category::Parsed, id, text);
            }
            missing => {
                if let Err(e) = missing {
                    extractor.state.set_error(JSON_ERROR, Some(e));
                }
                if extractor.state.get(*name).is_none() {
                    extractor.state.set(Category::Parsed, *name, b"");
                }
            }
        }
    }
}

/// Returns the value at a path. Fails only if the value itself may be malformed.
fn find_path<'d>(data: &'d [u8], steps: &[Step]) -> Result<Option<(&'d [u8], Kind)>, &'static str> {
    let Some((step, rest)) = steps.split_first() else {
        return json_scan::scan_value(data, 0).map(|v| Some((v.0, v.1)));
    };
    let found = match step {
        Step::Index(i) => json_scan::nth_element(data, *i),
        Step::Key(key) => {
            let mut found = None;
            let result: Result<(), &'static str> = json_scan::for_each_pair(data, &mut |k, v, kind| {
                if k == key.as_bytes() {
                    found = Some((v, kind));
                    return Ok(Visit::Stop);
                }
                Ok(Visit::Continue)
            });
            match result {
                // The scanner fails on a malformed value before it reports the key, so that key may be the
                // requested one.
                Err(e @ "Unknown value type") if found.is_none() => return Err(e),
                _ => found,
            }
        }
    };
    match found {
        Some((value, kind)) if rest.is_empty() => Ok(Some((value, kind))),
        Some((value, Kind::Object | Kind::Array)) => find_path(value, rest),
        _ => Ok(None),
    }
}

/// Unescapes a quoted logfmt value, and replaces U+FFFD with spaces in any value.
fn decode_logfmt_value<'v>(value: Value<'v>, scratch: &'v mut Vec<u8>) -> &'v [u8] {
    scratch.clear();
    match value {
        Value::Plain(text)
            if !may_need_decoding(text) || memchr::memmem::find(text, "\u{fffd}".as_bytes()).is_none() =>
        {
            return text;
        }
        Value::Plain(text) => scratch.extend_from_slice(text),
        Value::Escaped(text) => {
            unescape(text, scratch);
        }
    }
    if let Ok(text) = std::str::from_utf8(scratch)
        && text.contains(char::REPLACEMENT_CHARACTER)
    {
        *scratch = text.replace(char::REPLACEMENT_CHARACTER, " ").into_bytes();
    }
    scratch
}

/// Extracts the pairs of a logfmt line. The last syntax error remains available from `scanner`.
pub(super) fn parse_logfmt(
    scanner: &mut Scanner<'_>,
    strict: bool,
    keep_empty: bool,
    sink: &mut impl LabelSink,
    cache: &mut ParserCache,
) -> Result<(), Stop> {
    let mut scratch = std::mem::take(&mut cache.scratch);
    let mut result = Ok(());
    let mut key_position = 0;
    while !scanner.is_done() && result.is_ok() {
        let Some((raw, value)) = scanner.next_pair() else {
            if strict && scanner.error().is_some() {
                break;
            }
            continue;
        };
        if !keep_empty && matches!(value, Value::Plain(b"") | Value::Escaped(b"")) {
            continue;
        }
        let (_, key) = cache.keys.get_or_resolve(0, key_position, raw, || sink.resolve_key(None, raw));
        key_position += 1;
        if key.needs_value
            && let Some(id) = key.name.and_then(|name| sink.target_label(name))
        {
            result = sink.set(id, decode_logfmt_value(value, &mut scratch));
        }
    }
    cache.scratch = scratch;
    result
}

fn record_logfmt_error(scanner: &Scanner<'_>, extractor: &mut Extractor<'_>) {
    if let Some(e) = scanner.error() {
        extractor.state.set_error(LOGFMT_ERROR, Some(&e.to_string()));
    }
}

/// Runs `logfmt` with parameters. Labels whose key the line lacks are set to the empty string, unless they
/// are stream labels or structured metadata.
fn parse_logfmt_keys(
    line: &[u8],
    strict: bool,
    keys: &[(NameId, String)],
    extractor: &mut Extractor<'_>,
    cache: &mut ParserCache,
) {
    for (name, _) in keys {
        if !extractor.state.has_stream_label(*name)
            && extractor.state.category(*name) != Some(Category::Metadata)
        {
            extractor.state.set(Category::Parsed, *name, b"");
        }
    }
    let mut scanner = Scanner::new(line);
    let mut scratch = std::mem::take(&mut cache.scratch);
    let mut key_position = 0;
    while !scanner.is_done() {
        let Some((raw, value)) = scanner.next_pair() else {
            if strict && scanner.error().is_some() {
                break;
            }
            continue;
        };
        let (_, key) = cache.keys.get_or_resolve(0, key_position, raw, || extractor.resolve_key(None, raw));
        key_position += 1;
        let Some(key) = key.name else { continue };
        let text = decode_logfmt_value(value, &mut scratch);
        for (name, source) in keys {
            // A key named like the target label also sets that label.
            if *name == key || extractor.state.names.name(key) == source {
                let id = extractor.state.parsed_name(*name);
                extractor.state.set(Category::Parsed, id, text);
            }
        }
    }
    cache.scratch = scratch;
    if strict {
        record_logfmt_error(&scanner, extractor);
    }
}

fn parse_regexp(
    line: &[u8],
    regex: &Regex,
    groups: &[(usize, NameId)],
    extractor: &mut Extractor<'_>,
    cache: &mut ParserCache,
) -> Result<(), Stop> {
    if !regex.can_capture_quickly(line) {
        let reason = format!("regular expression is too complex for a line of {} bytes", line.len());
        extractor.state.set_error(REGEXP_ERROR, Some(&reason));
        return Ok(());
    }
    let captures = cache.captures.get_or_insert_with(|| regex.engine().create_captures());
    regex.engine().captures(line, captures);
    if !captures.is_match() {
        return Ok(());
    }
    for (group, name) in groups {
        let value = captures.get_group(*group).map_or(&b""[..], |span| &line[span.start..span.end]);
        if let Some(id) = extractor.target_label(*name) {
            extractor.set(id, value)?;
        }
    }
    Ok(())
}

/// Reverses Promtail's `pack` stage: `_entry` becomes the line, and the other string members become labels.
fn unpack(
    line: &[u8],
    extractor: &mut Extractor<'_>,
    cache: &mut ParserCache,
    new_line: &mut Vec<u8>,
) -> Outcome {
    if line.is_empty() {
        return Outcome::Done;
    }
    if line[0] != b'{' {
        extractor.state.set_error(JSON_ERROR, Some("expecting json object(6), but it is not"));
        return Outcome::Done;
    }
    let mut pairs: Vec<(NameId, &[u8])> = vec![];
    let mut entry = None;
    let result: Result<(), &'static str> = json_scan::for_each_pair(line, &mut |raw, value, kind| {
        if kind == Kind::String {
            if raw == PACKED_ENTRY_KEY {
                entry = Some(value);
            } else if let Some(name) =
                cache.keys.get_or_resolve(0, pairs.len(), raw, || extractor.resolve_key(None, raw)).1.name
            {
                pairs.push((name, value));
            }
        }
        Ok(Visit::Continue)
    });
    if let Err(e) = result {
        extractor.state.set_error(JSON_ERROR, Some(e));
        return Outcome::Done;
    }
    let Some(entry) = entry else { return Outcome::Done };
    let mut scratch = std::mem::take(&mut cache.scratch);
    let mut outcome = Outcome::LineReplaced;
    for (name, value) in pairs {
        let Some(id) = extractor.target_label(name) else { continue };
        scratch.clear();
        if let Err(Stop::Drop) = extractor.set(id, decode_json_string(value, &mut scratch)) {
            outcome = Outcome::Drop;
            break;
        }
    }
    scratch.clear();
    new_line.extend_from_slice(decode_json_string(entry, &mut scratch));
    cache.scratch = scratch;
    outcome
}
