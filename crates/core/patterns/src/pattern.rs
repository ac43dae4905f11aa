//! Patterns: their syntax, and the lines that they match.
//!
//! A pattern matches the shape of a line. In memory, each placeholder is one control character, called a
//! *marker*. `MASK` (`<#>`) and `CUT` (`<...>`) also occur in shapes and match only themselves. `WORD` (`<_>`)
//! and `ANY` (`<*>`) are the wildcards.
//!
//! ```text
//! line      read 512 bytes from /etc/hosts
//! shape     read <#> bytes from /etc/hosts
//! pattern   read <#> bytes from <_>
//! ```

use std::cell::RefCell;
use std::cmp::Reverse;
use std::fmt::{self, Write as _};

use crate::Shaper;
use crate::shape::{CUT, MASK, MAX_SHAPE_BYTES, is_unprintable};

/// The wildcard that matches one or more bytes other than blanks.
pub(crate) const WORD: u8 = 3;
/// The wildcard that matches one or more arbitrary bytes.
pub(crate) const ANY: u8 = 4;

/// A marker byte, and the name that stands for it between `<` and `>`.
struct Placeholder {
    marker: u8,
    name: &'static str,
}

const PLACEHOLDERS: [Placeholder; 4] = [
    Placeholder { marker: MASK, name: "#" },
    Placeholder { marker: CUT, name: "..." },
    Placeholder { marker: WORD, name: "_" },
    Placeholder { marker: ANY, name: "*" },
];

/// Shorter literals are not worth a search.
const MIN_LITERAL_BYTES: usize = 3;
const MAX_LITERALS: usize = 4;
/// A regular expression that reaches this length ignores the rest of the line.
const MAX_REGEX_BYTES: usize = 4096;
/// Matches a masked value up to a digit: any punctuation and names such as `Jan` or `Mon`, then the start of a word.
const NUMBER_REGEX: &str = r"(?:\W|[A-Z][a-z]{2}\b)*[\w./+-]*\d";

/// A pattern of lines: a shape, parts of which may be wildcards. `Display` prints the text that
/// [`Pattern::parse`] reads.
///
/// | Placeholder | Matches |
/// |---|---|
/// | `<#>` | A masked value |
/// | `<_>` | Text without blanks, except within masked values |
/// | `<*>` | Any text |
/// | `<...>` | The part of a long or redrawn line that its shape omits |
///
/// No placeholder matches empty text. A backslash after `<` makes a placeholder literal: `<\_>`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Pattern(pub(crate) String);

/// Why no line could match the text of a pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParsePatternError {
    /// Shapes mask this character.
    #[error("invalid pattern: write <#> instead of the value that contains {0:?}")]
    MaskedCharacter(char),
    /// The pattern has this many bytes, more than any shape.
    #[error("invalid pattern: {0} bytes exceed the limit of {MAX_SHAPE_BYTES}")]
    TooLong(usize),
}

/// Matches patterns against shapes. It holds only buffers.
#[derive(Debug, Default)]
pub(crate) struct Matcher {
    /// The offsets in the shape at which the part of the pattern so far can end, in ascending order.
    ends: Vec<usize>,
    next_ends: Vec<usize>,
}

impl Pattern {
    /// Parses the argument of LogQL's `pattern("…")` line filter.
    ///
    /// # Errors
    /// Returns the reason if no line could match `text`.
    pub fn parse(text: &str) -> Result<Self, ParsePatternError> {
        if let Some(masked) = text.chars().find(|c| c.is_ascii_digit() || is_unprintable(*c)) {
            return Err(ParsePatternError::MaskedCharacter(masked));
        }

        let mut pattern = String::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('<') {
            pattern.push_str(before);
            rest = match placeholder(after) {
                Some(_) if after.starts_with('\\') => {
                    pattern.push('<');
                    &after[1..]
                }
                Some(Placeholder { marker, name }) => {
                    pattern.push(marker.into());
                    &after[name.len() + 1..]
                }
                None => {
                    pattern.push('<');
                    after
                }
            };
        }
        pattern.push_str(rest);

        if pattern.len() > MAX_SHAPE_BYTES {
            return Err(ParsePatternError::TooLong(pattern.len()));
        }
        Ok(Self(pattern))
    }

    /// Returns `true` if the pattern matches the whole shape of `line`.
    pub fn matches(&self, line: &[u8]) -> bool {
        thread_local!(static BUFFERS: RefCell<(Shaper, Matcher)> = RefCell::default());
        BUFFERS.with_borrow_mut(|(shaper, matcher)| matcher.matches(self, shaper.shape(line)))
    }

    /// Returns a few substrings that every matching line contains, longest first.
    pub fn literals(&self) -> Vec<Vec<u8>> {
        let mut literals: Vec<_> =
            self.0.split(is_marker).filter(|text| text.len() >= MIN_LITERAL_BYTES).collect();
        literals.sort_unstable_by_key(|text| (Reverse(text.len()), *text));
        literals.dedup();
        literals.into_iter().take(MAX_LITERALS).map(Vec::from).collect()
    }

    /// Returns the pattern in the syntax of Loki's `|>` filter, which may match more lines.
    pub fn to_loki(&self) -> String {
        let mut text = String::new();
        let mut rest = self.0.as_str();
        while let Some(character) = rest.chars().next() {
            rest = &rest[character.len_utf8()..];
            if is_marker(character) {
                rest = rest.trim_start_matches(is_marker);
                text.push_str("<_>");
                continue;
            }

            text.push(character);
            // Loki would read a literal `<nil>` as a capture, and has no escapes.
            if character == '<' {
                let after_name = rest.trim_start_matches(|c: char| c.is_ascii_alphabetic() || c == '_');
                if after_name.len() < rest.len() && after_name.starts_with('>') {
                    text.push_str("<_>");
                    rest = after_name;
                }
            }
        }
        text
    }

    /// Returns an RE2 expression that matches the pattern's lines and few others, for the collector's stages.
    /// It contains its own anchors, so it is meant for a search. Like any expression, it does not match invalid UTF-8.
    pub fn to_regex(&self) -> String {
        self.to_capturing_regex(&[])
    }

    /// Like [`Self::to_regex`], with a group for each placeholder whose name in `names` is not empty.
    pub fn to_capturing_regex(&self, names: &[String]) -> String {
        // Unicode classes are expensive to compile, and needed only to tell words of other scripts apart.
        let letters = if self.0.is_ascii() { "" } else { r"\pL" };
        // A value consists of words with a digit, characters outside printable ASCII, and the ends of ANSI escape
        // sequences.
        let value = format!(r"(?:{NUMBER_REGEX}[\w./+µ-]*|[^ -~{letters}]|\[[AKm])+");
        // A word has no blanks, except within a masked value.
        let word = format!(r"(?:[^ \t\n]|{NUMBER_REGEX})+");
        format!("(?s){}", self.regex_with(&value, &word, names))
    }

    /// Like [`Self::to_regex`], but short enough to read, with the expression `value` for each masked value. It may miss
    /// lines of the pattern.
    pub fn to_short_regex(&self, value: &str) -> String {
        self.regex_with(value, r"\S+", &[])
    }

    /// Builds an anchored expression, substituting `value` for each `<#>` and `word` for each `<_>`.
    fn regex_with(&self, value: &str, word: &str, names: &[String]) -> String {
        let mut names = names.iter();
        let mut regex = String::from("^");
        for character in self.0.chars() {
            if regex.len() >= MAX_REGEX_BYTES {
                return regex;
            }

            let name = is_marker(character).then(|| names.next()).flatten().filter(|name| !name.is_empty());
            regex.extend(name.map(|name| format!("(?P<{name}>")));
            match u8::try_from(character) {
                Ok(MASK) => regex.push_str(value),
                Ok(WORD) => regex.push_str(word),
                Ok(CUT | ANY) => regex.push_str(".+"),
                Ok(b'\t' | b'\n' | b'\r') => regex.extend(character.escape_default()),
                _ if r"\.+*?()|[]{}^$".contains(character) => regex.extend(['\\', character]),
                _ => regex.push(character),
            }
            regex.extend(name.map(|_| ')'));
        }
        regex + "$"
    }

    pub(crate) fn has_wildcard(&self) -> bool {
        memchr::memchr2(WORD, ANY, self.0.as_bytes()).is_some()
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, character) in self.0.char_indices() {
            match PLACEHOLDERS.iter().find(|placeholder| char::from(placeholder.marker) == character) {
                Some(Placeholder { name, .. }) => write!(f, "<{name}>")?,
                None if character == '<' && placeholder(&self.0[index + 1..]).is_some() => {
                    f.write_str("<\\")?;
                }
                None => f.write_char(character)?,
            }
        }
        Ok(())
    }
}

impl Matcher {
    /// Returns `true` if `pattern` matches all of `shape`. Each wildcard takes one pass over the shape.
    pub(crate) fn matches(&mut self, pattern: &Pattern, shape: &[u8]) -> bool {
        let pattern = pattern.0.as_bytes();
        let mut wildcards = memchr::memchr2_iter(WORD, ANY, pattern).peekable();
        let prefix = &pattern[..wildcards.peek().copied().unwrap_or(pattern.len())];
        if !shape.starts_with(prefix) {
            return false;
        }

        self.ends.clear();
        self.ends.push(prefix.len());
        while let Some(wildcard) = wildcards.next() {
            let literal = &pattern[wildcard + 1..wildcards.peek().copied().unwrap_or(pattern.len())];
            self.advance(pattern[wildcard], literal, shape);
            if self.ends.is_empty() {
                return false;
            }
        }
        self.ends.last() == Some(&shape.len())
    }

    /// Moves `ends` past a `wildcard` and the `literal` after it.
    #[inline]
    fn advance(&mut self, wildcard: u8, literal: &[u8], shape: &[u8]) {
        self.next_ends.clear();
        let mut position = 0;
        for start in &self.ends {
            // Offsets before `position` were tried from an earlier start.
            position = position.max(*start);
            while shape.get(position).is_some_and(|byte| wildcard == ANY || !is_blank(*byte)) {
                position += 1;
                if starts_with(&shape[position..], literal) {
                    self.next_ends.push(position + literal.len());
                }
            }
        }
        std::mem::swap(&mut self.ends, &mut self.next_ends);
    }
}

/// Like the slice method, but rejects most texts by their first byte, without a call to `memcmp`.
#[inline]
fn starts_with(text: &[u8], prefix: &[u8]) -> bool {
    prefix.first().is_none_or(|first| text.first() == Some(first) && text.starts_with(prefix))
}

/// Returns `true` for the bytes of a shape that [`WORD`] does not match.
pub(crate) fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | CUT | ANY)
}

pub(crate) fn is_marker(character: char) -> bool {
    matches!(u8::try_from(character), Ok(MASK | CUT | WORD | ANY))
}

/// Returns the placeholder whose name and `>` are at the start of `text`, after any backslashes.
fn placeholder(text: &str) -> Option<Placeholder> {
    let text = text.trim_start_matches('\\');
    PLACEHOLDERS
        .into_iter()
        .find(|placeholder| text.strip_prefix(placeholder.name).is_some_and(|rest| rest.starts_with('>')))
}
