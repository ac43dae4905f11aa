//! The parser stages: `json`, `logfmt`, `regexp`, `pattern`, `field` and `unpack`.
//!
//! Parsers pass labels to a [`LabelSink`], which knows the labels that the query *requires* and the filters that
//! follow. The sink ends a parse early by returning a [`Stop`]: `Complete` once it has all required labels, or
//! `Drop` once a value fails a filter. Only `Stop::Error` is a syntax error.

use skald_model::line_fields::is_same_name;
use skald_records::text_fields;
use skald_regex::Regex;

use super::ParserHints;
use super::extract::{Extractor, LabelSink, Stop};
use super::json_scan::{self, Kind, RawValue, ScanError, Visit, block_end, skip_whitespace, unescape};
use super::keys::{CachedKey, KeyCache, TOP_LEVEL};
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
    /// The name of the field, and its target label.
    Field(String, NameId),
    Unpack,
}

/// The flags of a `logfmt` stage.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LogfmtFlags {
    /// Stop at the first syntax error.
    strict: bool,
    /// Also extract keys without a value.
    keep_empty: bool,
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
                let flags = LogfmtFlags { strict: *strict, keep_empty: *keep_empty };
                let result = parse_logfmt(&mut scanner, flags, &mut extractor, cache);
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
                pattern.captures(line, |index, value| match extractor.target_label(names[index]) {
                    Some(id) => extractor.set(id, value),
                    None => Ok(()),
                })
            }
            Parser::Field(name, label) => {
                let field =
                    text_fields::read(line).find(|(key, _)| is_same_name(key.as_bytes(), name.as_bytes()));
                field
                    .zip(extractor.target_label(*label))
                    .map_or(Ok(()), |((_, value), id)| extractor.set(id, value))
            }
            Parser::Unpack => return unpack(line, &mut extractor, cache, new_line),
        };
        to_outcome(result, state)
    }

    /// Returns `true` if the parser may replace the line or the existing value of a required label.
    pub(super) fn overwrites(&self, hints: &ParserHints, state: &mut EntryState) -> bool {
        match self {
            Parser::JsonPaths(paths) => paths.iter().any(|(id, _)| is_required(*id, hints, state)),
            Parser::LogfmtKeys { keys, .. } => keys.iter().any(|(id, _)| is_required(*id, hints, state)),
            Parser::Unpack => true,
            Parser::Json
            | Parser::Logfmt { .. }
            | Parser::Regexp(..)
            | Parser::Pattern(..)
            | Parser::Field(..) => false,
        }
    }
}

/// Returns `true` if the label `id` is required, under this name or the one it gets after a collision.
#[inline]
fn is_required(id: NameId, hints: &ParserHints, state: &mut EntryState) -> bool {
    let parsed = state.parsed_name(id);
    hints.required.as_ref().is_none_or(|required| required.contains(&id) || required.contains(&parsed))
}

/// Converts the result of a parse. A syntax error is recorded in `state`, and does not drop the entry.
pub(super) fn to_outcome(result: Result<(), Stop>, state: &mut EntryState) -> Outcome {
    match result {
        Ok(()) | Err(Stop::Complete) => Outcome::Done,
        Err(Stop::Drop) => Outcome::Drop,
        Err(Stop::Error(error)) => {
            state.set_error(JSON_ERROR, Some(error.message()));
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
    let start = json_scan::object_start(data).ok_or(ScanError::MalformedObject)?;
    let root = JsonObject { start, cache_index: TOP_LEVEL, name: None, depth: 0 };
    parse_json_object(data, root, sink, cache)?;
    Ok(())
}

/// An object in a JSON line.
#[derive(Clone, Copy)]
struct JsonObject {
    /// The index of the opening brace.
    start: usize,
    /// The object's index in the key cache.
    cache_index: u32,
    /// The flattened name, which prefixes the labels of the members.
    name: Option<NameId>,
    depth: usize,
}

/// Recursively parses `object`, and returns the index after its closing brace.
fn parse_json_object(
    data: &[u8],
    object: JsonObject,
    sink: &mut impl LabelSink,
    cache: &mut ParserCache,
) -> Result<usize, Stop> {
    let mut pos = skip_whitespace(data, object.start + 1).ok_or(ScanError::MalformedJson)?;
    let mut unescaped = Vec::new();
    let mut key_position = 0;

    while data[pos] != b'}' {
        let raw = json_scan::scan_key(data, pos, &mut unescaped)?;
        let cached = cache.keys.get_or_resolve(object.cache_index, key_position, raw.text, || {
            sink.resolve_key(object.name, raw.text)
        });
        key_position += 1;

        let value_start = skip_whitespace(data, raw.end).ok_or(ScanError::MalformedJson)?;
        let value_end = if data[value_start] == b'{' {
            parse_nested_object(data, value_start, object, cached, sink, cache)?
        } else {
            let RawValue { text, kind, end } = json_scan::scan_value(data, value_start)?;
            sink.inspect_json_value(cached.key.name, kind, text);
            if cached.key.needs_value
                && matches!(kind, Kind::String | Kind::Number | Kind::Boolean)
                && let Some(id) = cached.key.name.and_then(|name| sink.target_label(name))
            {
                set_json_value(sink, id, text, kind, &mut cache.scratch)?;
            }
            end
        };
        pos = json_scan::next_member(data, value_end)?;
    }
    Ok(pos + 1)
}

/// Parses or skips the object at `start`, a member of `parent`. Returns the index after its closing brace.
#[inline]
fn parse_nested_object(
    data: &[u8],
    start: usize,
    parent: JsonObject,
    CachedKey { id, key }: CachedKey,
    sink: &mut impl LabelSink,
    cache: &mut ParserCache,
) -> Result<usize, Stop> {
    sink.inspect_json_value(key.name, Kind::Object, b"");
    if key.name.is_none() || !key.needs_children || parent.depth >= MAX_DEPTH {
        return block_end(data, start, b'{', b'}').ok_or(Stop::Error(ScanError::MalformedObject));
    }

    let cache_index = key.object.unwrap_or_else(|| cache.keys.child_object(parent.cache_index, id));
    let child = JsonObject { start, cache_index, name: key.name, depth: parent.depth + 1 };
    let touched_count = sink.touched_count();
    let result = parse_json_object(data, child, sink, cache);

    // Loki finds an object's end before parsing it, so an unterminated object yields no labels. That also holds if
    // one of those labels made the parser stop early.
    if result.is_err() && block_end(data, start, b'{', b'}').is_none() {
        sink.remove_touched_since(touched_count);
        return Err(Stop::Error(ScanError::MalformedObject));
    }
    result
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
        let found = find_path(line, steps);
        if let Err(error) = found {
            extractor.state.set_error(JSON_ERROR, Some(error.message()));
        }

        if let Ok(Some(value)) = found {
            scratch.clear();
            let text = match value.kind {
                Kind::Null => b"",
                Kind::Object => value.text,
                Kind::String | Kind::Number | Kind::Boolean | Kind::Array => {
                    decode_json_string(value.text, scratch)
                }
            };
            extractor.state.set(Category::Parsed, id, text);
        } else if extractor.state.get(*name).is_none() {
            extractor.state.set(Category::Parsed, *name, b"");
        }
    }
}

/// Returns the value at a path. Fails only if the value itself may be malformed.
fn find_path<'d>(data: &'d [u8], steps: &[Step]) -> Result<Option<RawValue<'d>>, ScanError> {
    let Some((step, rest)) = steps.split_first() else {
        return json_scan::scan_value(data, 0).map(Some);
    };

    let found = match step {
        Step::Index(index) => json_scan::nth_element(data, *index),
        Step::Key(key) => find_member(data, key.as_bytes())?,
    };
    match found {
        Some(value) if rest.is_empty() => Ok(Some(value)),
        Some(RawValue { text, kind: Kind::Object | Kind::Array, .. }) => find_path(text, rest),
        _ => Ok(None),
    }
}

fn find_member<'d>(object: &'d [u8], wanted: &[u8]) -> Result<Option<RawValue<'d>>, ScanError> {
    let mut found = None;
    let error = json_scan::for_each_pair(object, |key, value| {
        if key != wanted {
            return Visit::Continue;
        }
        found = Some(value);
        Visit::Stop
    });

    match error {
        // The scanner fails on a malformed value before it reports the key, so that key may be the wanted one.
        Some(error @ ScanError::UnknownValueType) => Err(error),
        _ => Ok(found),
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

    if let Ok(text) = str::from_utf8(scratch)
        && text.contains(char::REPLACEMENT_CHARACTER)
    {
        *scratch = text.replace(char::REPLACEMENT_CHARACTER, " ").into_bytes();
    }
    scratch
}

/// Extracts the pairs of a logfmt line. The last syntax error remains available from `scanner`.
pub(super) fn parse_logfmt(
    scanner: &mut Scanner<'_>,
    flags: LogfmtFlags,
    sink: &mut impl LabelSink,
    cache: &mut ParserCache,
) -> Result<(), Stop> {
    let mut scratch = std::mem::take(&mut cache.scratch);
    let mut result = Ok(());
    let mut key_position = 0;

    while !scanner.is_done() && result.is_ok() {
        let Some((raw, value)) = scanner.next_pair() else {
            if flags.strict && scanner.error().is_some() {
                break;
            }
            continue;
        };
        if !flags.keep_empty && value.is_empty() {
            if !sink.inspect_empty_key(raw) && !flags.strict {
                scanner.skip_bare_keys();
            }
            continue;
        }

        let CachedKey { key, .. } =
            cache.keys.get_or_resolve(TOP_LEVEL, key_position, raw, || sink.resolve_key(None, raw));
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
    clear_logfmt_labels(keys, extractor.state);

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

        let CachedKey { key, .. } =
            cache.keys.get_or_resolve(TOP_LEVEL, key_position, raw, || extractor.resolve_key(None, raw));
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

pub(super) fn clear_logfmt_labels(keys: &[(NameId, String)], state: &mut EntryState) {
    for (name, _) in keys {
        if !state.has_stream_label(*name) && state.category(*name) != Some(Category::Metadata) {
            state.set(Category::Parsed, *name, b"");
        }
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
        // The message is Loki's.
        extractor.state.set_error(JSON_ERROR, Some("expecting json object(6), but it is not"));
        return Outcome::Done;
    }

    let mut pairs: Vec<(NameId, &[u8])> = vec![];
    let mut entry = None;
    let error = json_scan::for_each_pair(line, |raw, value| {
        if value.kind != Kind::String {
            return Visit::Continue;
        }
        if raw == PACKED_ENTRY_KEY {
            entry = Some(value.text);
            return Visit::Continue;
        }

        let cached =
            cache.keys.get_or_resolve(TOP_LEVEL, pairs.len(), raw, || extractor.resolve_key(None, raw));
        if let Some(name) = cached.key.name {
            pairs.push((name, value.text));
        }
        Visit::Continue
    });
    if let Some(error) = error {
        extractor.state.set_error(JSON_ERROR, Some(error.message()));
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
