//! Finds fields by name in JSON and logfmt lines.
//!
//! Lines are not parsed. A substring search finds the field names, and the surrounding bytes show whether a
//! match is a key. Braces are counted only to check the nesting depth of a JSON key.

use aho_corasick::packed::{Config, MatchKind, Searcher};
use aho_corasick::{AhoCorasick, Match, Span};

/// Maximum number of matches to verify per line. Each costs a pass over the text before it.
const MAX_MATCHES: usize = 16;
/// A longer value is not a level, and is cut off.
const MAX_SCALAR_BYTES: usize = 32;

/// Finds the fields that have one of a list of names.
#[derive(Debug)]
pub(super) struct FieldFinder {
    /// Matches `"name"`.
    json: Option<MultiSearcher>,
    /// Matches `name=`.
    logfmt: Option<MultiSearcher>,
    /// Maximum JSON nesting depth; 0 means unlimited.
    max_depth: usize,
}

/// A field of a line.
pub(super) struct Field<'a> {
    /// Index into the list of names.
    pub(super) name: usize,
    /// Nesting depth; 1 at the top level.
    pub(super) depth: usize,
    /// The rest of the line, from the start of the value.
    pub(super) rest: &'a [u8],
}

impl<'a> Field<'a> {
    /// Returns a short scalar value: a string without its quotes, or an unquoted token.
    pub(super) fn scalar(&self) -> &'a [u8] {
        let (rest, terminators): (&[u8], &[u8]) = match self.rest {
            [b'"' | b'\'', unquoted @ ..] => (unquoted, b"\"'"),
            _ => (self.rest, b" ,}]\t\r\n"),
        };
        let len = rest.iter().take(MAX_SCALAR_BYTES).take_while(|b| !terminators.contains(b)).count();
        &rest[..len]
    }
}

impl FieldFinder {
    pub(super) fn new(names: &[&str], max_depth: usize) -> Self {
        let quoted: Vec<String> = names.iter().map(|n| format!("\"{n}\"")).collect();
        let assigned: Vec<String> = names.iter().map(|n| format!("{n}=")).collect();
        Self { json: MultiSearcher::new(&quoted), logfmt: MultiSearcher::new(&assigned), max_depth }
    }

    /// Returns the matching fields of a JSON object, other than those inside arrays.
    pub(super) fn json_fields<'a>(&self, line: &'a [u8]) -> impl Iterator<Item = Field<'a>> {
        matches(self.json.as_ref(), line).filter_map(move |found| {
            let before = &line[..found.start()];
            let after = &line[found.end()..];
            // Quotes inside strings are escaped, so a quote that follows a brace or a comma can start a key.
            if !matches!(before.trim_ascii_end().last(), Some(b'{' | b',')) {
                return None;
            }

            let rest = after.trim_ascii_start().strip_prefix(b":")?.trim_ascii_start();
            let depth = json_depth(before).filter(|depth| self.max_depth == 0 || *depth <= self.max_depth)?;
            Some(Field { name: found.pattern().as_usize(), depth, rest })
        })
    }

    /// Returns the matching `name=value` pairs.
    pub(super) fn logfmt_fields<'a>(&self, line: &'a [u8]) -> impl Iterator<Item = Field<'a>> {
        matches(self.logfmt.as_ref(), line).filter_map(move |found| {
            let before = &line[..found.start()];
            let rest = &line[found.end()..];
            let is_key = before.last().is_none_or(u8::is_ascii_whitespace) && !ends_inside_quotes(before);
            is_key.then(|| Field { name: found.pattern().as_usize(), depth: 1, rest })
        })
    }
}

fn matches(searcher: Option<&MultiSearcher>, line: &[u8]) -> impl Iterator<Item = Match> {
    let mut from = 0;
    let all = std::iter::from_fn(move || {
        let found = searcher?.find(line, from)?;
        from = found.end();
        Some(found)
    });
    all.take(MAX_MATCHES)
}

/// Multi-pattern substring search with leftmost-longest semantics.
#[derive(Debug)]
pub(super) enum MultiSearcher {
    /// SIMD search. Requires CPU support and a small number of patterns.
    Packed(Searcher),
    Automaton(Box<AhoCorasick>),
}

impl MultiSearcher {
    /// Returns `None` if `patterns` is empty.
    pub(super) fn new(patterns: &[String]) -> Option<Self> {
        if patterns.is_empty() {
            return None;
        }

        let packed = Config::new().match_kind(MatchKind::LeftmostLongest).builder().extend(patterns).build();
        if let Some(searcher) = packed {
            return Some(Self::Packed(searcher));
        }

        let automaton = AhoCorasick::builder()
            .match_kind(aho_corasick::MatchKind::LeftmostLongest)
            .build(patterns)
            .ok()?;
        Some(Self::Automaton(Box::new(automaton)))
    }

    /// Returns the first match at or after the offset `from`.
    pub(super) fn find(&self, line: &[u8], from: usize) -> Option<Match> {
        match self {
            MultiSearcher::Packed(searcher) => searcher.find_in(line, Span { start: from, end: line.len() }),
            MultiSearcher::Automaton(automaton) => {
                automaton.find(aho_corasick::Input::new(line).range(from..))
            }
        }
    }
}

fn ends_inside_quotes(mut text: &[u8]) -> bool {
    while let Some(quote) = memchr::memchr(b'"', text) {
        let rest = &text[quote + 1..];
        let Some(len) = string_len(rest) else { return true };
        text = &rest[len..];
    }
    false
}

/// Returns the object nesting depth at the end of a JSON prefix, or `None` if that is inside an array.
fn json_depth(prefix: &[u8]) -> Option<usize> {
    // The fast path counts all braces and brackets, including those inside strings, where they are usually
    // balanced. Its result is trusted only in the common case: a depth of 1 or 2, outside any array. In all
    // other cases, `exact_depth` counts again and skips the strings.
    let Balance { objects, arrays } = bracket_balance(prefix);
    if arrays == 0 && (1..=2).contains(&objects) { Some(objects as usize) } else { exact_depth(prefix) }
}

/// The number of opening minus closing brackets of each kind.
struct Balance {
    objects: i32,
    arrays: i32,
}

/// Counts all brackets, including those inside strings. The loop is written to be auto-vectorized.
fn bracket_balance(bytes: &[u8]) -> Balance {
    let mut balance = Balance { objects: 0, arrays: 0 };

    // The `i8` counters cannot overflow within a chunk.
    for chunk in bytes.chunks(i8::MAX as usize) {
        let mut objects = 0i8;
        let mut arrays = 0i8;
        for &byte in chunk {
            objects += i8::from(byte == b'{') - i8::from(byte == b'}');
            arrays += i8::from(byte == b'[') - i8::from(byte == b']');
        }
        balance.objects += i32::from(objects);
        balance.arrays += i32::from(arrays);
    }
    balance
}

fn exact_depth(prefix: &[u8]) -> Option<usize> {
    let mut objects = 0usize;
    let mut arrays = 0usize;
    let mut pos = 0;

    while let Some(b) = prefix.get(pos) {
        pos += 1;
        match b {
            b'{' => objects += 1,
            b'}' => objects = objects.saturating_sub(1),
            b'[' => arrays += 1,
            b']' => arrays = arrays.saturating_sub(1),
            b'"' => pos += string_len(&prefix[pos..])?,
            _ => {}
        }
    }
    (arrays == 0).then_some(objects)
}

/// Returns the length of a quoted string, including its closing quote, or `None` if it has none. `rest` starts
/// after the opening quote.
pub(super) fn string_len(rest: &[u8]) -> Option<usize> {
    let mut pos = 0;
    loop {
        pos += memchr::memchr2(b'"', b'\\', rest.get(pos..)?)? + 1;
        if rest[pos - 1] == b'"' {
            return Some(pos);
        }
        pos += 1;
    }
}
