//! Extracts the level field from JSON and logfmt lines.
//!
//! Lines are not parsed. A substring search finds the field names, and the surrounding bytes show whether a
//! match is a key. Braces are counted only to check the nesting depth of a JSON key.

use aho_corasick::packed::{Config, MatchKind, Searcher};
use aho_corasick::{AhoCorasick, Span};

/// Finds the value of the first field with one of the configured names.
#[derive(Debug)]
pub(super) struct FieldFinder {
    /// Matches `"name"`.
    json: Option<MultiSearcher>,
    /// Matches `name=`.
    logfmt: Option<MultiSearcher>,
    /// Maximum JSON nesting depth; 0 means unlimited.
    max_depth: usize,
}

/// Multi-pattern substring search with leftmost-longest semantics.
#[derive(Debug)]
enum MultiSearcher {
    /// SIMD search. Requires CPU support and a small number of patterns.
    Packed(Searcher),
    Automaton(Box<AhoCorasick>),
}

impl MultiSearcher {
    /// Returns `None` if `patterns` is empty.
    fn new(patterns: &[String]) -> Option<Self> {
        if patterns.is_empty() {
            return None;
        }
        let packed = Config::new().match_kind(MatchKind::LeftmostLongest).builder().extend(patterns).build();
        match packed {
            Some(searcher) => Some(Self::Packed(searcher)),
            None => AhoCorasick::builder()
                .match_kind(aho_corasick::MatchKind::LeftmostLongest)
                .build(patterns)
                .ok()
                .map(|a| Self::Automaton(Box::new(a))),
        }
    }

    fn find(&self, line: &[u8], from: usize) -> Option<(usize, usize)> {
        let found = match self {
            MultiSearcher::Packed(searcher) => searcher.find_in(line, Span { start: from, end: line.len() }),
            MultiSearcher::Automaton(automaton) => {
                automaton.find(aho_corasick::Input::new(line).range(from..))
            }
        };
        found.map(|m| (m.start(), m.end()))
    }
}

impl FieldFinder {
    pub(super) fn new(names: &[String], max_depth: usize) -> Self {
        let names: Vec<&String> = names.iter().filter(|n| !n.is_empty()).collect();
        let quoted: Vec<String> = names.iter().map(|n| format!("\"{n}\"")).collect();
        let assigned: Vec<String> = names.iter().map(|n| format!("{n}=")).collect();
        Self { json: MultiSearcher::new(&quoted), logfmt: MultiSearcher::new(&assigned), max_depth }
    }

    /// Returns the value of the first matching field, or `None` if there is none or the line is neither JSON
    /// nor logfmt.
    pub(super) fn find_value<'a>(&self, line: &'a [u8]) -> Option<&'a [u8]> {
        let line = line.trim_ascii();
        match line.first()? {
            b'{' if line.last() == Some(&b'}') => self.find_in_json(line),
            _ if is_logfmt(line) => self.find_in_logfmt(line),
            _ => None,
        }
    }

    fn find_in_json<'a>(&self, line: &'a [u8]) -> Option<&'a [u8]> {
        let searcher = self.json.as_ref()?;
        let mut from = 1;
        while let Some((start, end)) = searcher.find(line, from) {
            // If the match is not a key, its closing quote may open the next match.
            from = end - 1;
            // Quotes inside strings are escaped, so a quote that follows a brace or a comma can start a key.
            let before = line[..start].trim_ascii_end().last();
            if !matches!(before, Some(b'{' | b',')) {
                continue;
            }
            let Some(value) = line[end..].trim_ascii_start().strip_prefix(b":") else { continue };
            if self.max_depth == 0 || json_depth(&line[..start]).is_some_and(|d| d <= self.max_depth) {
                return Some(json_scalar(value.trim_ascii_start()));
            }
        }
        None
    }

    fn find_in_logfmt<'a>(&self, line: &'a [u8]) -> Option<&'a [u8]> {
        let searcher = self.logfmt.as_ref()?;
        let mut from = 0;
        while let Some((start, end)) = searcher.find(line, from) {
            from = end;
            let at_key_start = start == 0 || line[start - 1].is_ascii_whitespace();
            // After an odd number of quotes, the match is inside a quoted value.
            if !at_key_start || memchr::memchr_iter(b'"', &line[..start]).count() % 2 == 1 {
                continue;
            }
            let value = &line[end..];
            let value = value.strip_prefix(b"\"").unwrap_or(value);
            let len = value.iter().take_while(|b| !matches!(b, b' ' | b'\t' | b'"')).count();
            return Some(&value[..len]);
        }
        None
    }
}

/// Returns `true` if the line starts with `key=`.
fn is_logfmt(line: &[u8]) -> bool {
    memchr::memchr2(b'=', b' ', line).is_some_and(|pos| pos > 0 && line[pos] == b'=')
}

/// Returns the JSON scalar at the start of `rest`: a string without its quotes, or an unquoted token.
fn json_scalar(rest: &[u8]) -> &[u8] {
    let (rest, terminators): (&[u8], &[u8]) = match rest.strip_prefix(b"\"") {
        Some(unquoted) => (unquoted, b"\""),
        None => (rest, b",} \t"),
    };
    &rest[..rest.iter().take_while(|b| !terminators.contains(b)).count()]
}

/// Returns the object nesting depth at the end of a JSON prefix, or `None` if that is inside an array.
fn json_depth(prefix: &[u8]) -> Option<usize> {
    // The fast path counts all braces and brackets, including those inside strings, where they are usually
    // balanced. Its result is trusted only in the common case: a depth of 1 or 2, outside any array. In all
    // other cases, `exact_depth` counts again and skips the strings.
    let (objects, arrays) = bracket_balance(prefix);
    if arrays == 0 && (1..=2).contains(&objects) { Some(objects as usize) } else { exact_depth(prefix) }
}

/// Returns the number of opening minus closing braces, and the same for brackets, including those inside
/// strings. The loop is written to be auto-vectorized.
fn bracket_balance(bytes: &[u8]) -> (i32, i32) {
    let (mut objects, mut arrays) = (0, 0);
    // An `i8` counter cannot overflow within 127 bytes.
    for chunk in bytes.chunks(127) {
        let (mut o, mut a) = (0i8, 0i8);
        for b in chunk {
            o += i8::from(*b == b'{') - i8::from(*b == b'}');
            a += i8::from(*b == b'[') - i8::from(*b == b']');
        }
        objects += i32::from(o);
        arrays += i32::from(a);
    }
    (objects, arrays)
}

fn exact_depth(prefix: &[u8]) -> Option<usize> {
    let (mut objects, mut arrays, mut pos) = (0usize, 0usize, 0);
    while let Some(b) = prefix.get(pos) {
        pos += 1;
        match b {
            b'{' => objects += 1,
            b'}' => objects = objects.saturating_sub(1),
            b'[' => arrays += 1,
            b']' => arrays = arrays.saturating_sub(1),
            b'"' => pos += json_string_len(&prefix[pos..]),
            _ => {}
        }
    }
    (arrays == 0).then_some(objects)
}

/// Returns the length of a JSON string, including its closing quote. `rest` starts after the opening quote.
fn json_string_len(rest: &[u8]) -> usize {
    let mut pos = 0;
    while let Some(next) = memchr::memchr2(b'"', b'\\', &rest[pos..]) {
        pos += next + 1;
        if rest[pos - 1] == b'"' {
            return pos;
        }
        pos = (pos + 1).min(rest.len());
    }
    rest.len()
}
