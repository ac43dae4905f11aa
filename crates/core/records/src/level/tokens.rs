//! Splits the start of a line into tokens, and classifies them by shape.
//!
//! A token ends at whitespace, brackets and separators such as `:` and `|`. It does not end at `/`, `.`, `_`
//! or `-`, so a path or a dotted name is one token, and never equals a level name that it contains.

use super::search::string_len;

// Byte classes. A token's shape follows from the union of the classes of its bytes.
const LOWER: u8 = 1;
const UPPER: u8 = 1 << 1;
const DIGIT: u8 = 1 << 2;
/// Any other byte of a token.
const SYMBOL: u8 = 1 << 3;
/// Separates tokens.
const GAP: u8 = 1 << 4;
/// Ends a header: a quote or a newline.
const STOP: u8 = 1 << 5;
/// Occurs in numbers, dates and times. Combined with another class.
const NUMERIC: u8 = 1 << 6;

const CLASSES: [u8; 256] = {
    let mut classes = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        classes[byte] = match byte as u8 {
            b'a'..=b'z' => LOWER,
            b'A'..=b'Z' => UPPER,
            b'0'..=b'9' => DIGIT | NUMERIC,
            b'.' | b'-' | b'+' | b'/' => SYMBOL | NUMERIC,
            b':' | b',' => GAP | NUMERIC,
            b'"' | b'\'' | b'`' | b'\n' => STOP,
            b'[' | b']' | b'(' | b')' | b'<' | b'>' | b'{' | b'}' => GAP,
            0..=b' ' | b'|' | b';' | b'=' | b'!' | b'*' | b'#' => GAP,
            _ => SYMBOL,
        };
        byte += 1;
    }
    classes
};

/// The shape of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    /// A date or a time.
    Timestamp,
    /// Any other number.
    Number,
    /// Lowercase letters.
    Lowercase,
    /// Uppercase letters.
    Uppercase,
    /// Letters of both cases.
    MixedCase,
    /// Anything else, such as a path, a host name or a dash.
    Other,
}

/// A token and its context.
#[derive(Clone, Copy, Debug)]
pub(super) struct Token<'a> {
    /// The bytes between the previous token and this one.
    pub(super) gap: &'a [u8],
    pub(super) text: &'a [u8],
    /// All text after the token.
    pub(super) rest: &'a [u8],
    pub(super) shape: Shape,
}

/// Iterates over the tokens before the first quote or newline.
pub(super) struct Tokens<'a> {
    rest: &'a [u8],
}

impl<'a> Tokens<'a> {
    pub(super) fn new(text: &'a [u8]) -> Self {
        Self { rest: text }
    }

    /// Skips `=value` if it follows the last token. Returns `true` if it does, so that token is a key.
    #[inline]
    pub(super) fn skip_value(&mut self) -> bool {
        let value = match self.rest {
            [b'=', b'=' | b'>', ..] => return false,
            [b'=', value @ ..] | [b' ', b'=', b' ', value @ ..] => value,
            _ => return false,
        };

        let len = match value {
            [b'"', string @ ..] => string_len(string).map(|len| len + 1),
            _ => value.iter().position(|b| matches!(b, b' ' | b'\t' | b'\n' | b']' | b')' | b'|')),
        };
        self.rest = &value[len.unwrap_or(value.len())..];
        true
    }

    /// Returns the JSON object at which the tokens end, if any.
    pub(super) fn json_object(&self) -> Option<&'a [u8]> {
        let gap = &self.rest[..run_len(self.rest, GAP)];
        let object = &self.rest[gap.iter().rposition(|b| *b == b'{')?..];
        is_json_object(object).then_some(object)
    }
}

impl<'a> Iterator for Tokens<'a> {
    type Item = Token<'a>;

    #[inline]
    fn next(&mut self) -> Option<Token<'a>> {
        let (gap, text) = self.rest.split_at(run_len(self.rest, GAP));
        let Scanned { len, shape } = match class(*text.first()?) {
            STOP => return None,
            // The first byte is a digit.
            first if first & DIGIT != 0 => scan_number(text),
            _ => scan_word(text),
        };

        let (text, rest) = text.split_at(len);
        self.rest = rest;
        Some(Token { gap, text, rest, shape })
    }
}

/// Returns `true` if `text` starts like a JSON object. The end may be missing, as in a truncated line.
pub(super) fn is_json_object(text: &[u8]) -> bool {
    text.strip_prefix(b"{").is_some_and(|rest| rest.trim_ascii_start().starts_with(b"\""))
}

/// The token at the start of a text.
struct Scanned {
    len: usize,
    shape: Shape,
}

#[inline]
fn scan_word(text: &[u8]) -> Scanned {
    let mut len = 0;
    let mut classes = 0;
    while len < text.len() && class(text[len]) & (GAP | STOP) == 0 {
        classes |= class(text[len]);
        len += 1;
    }

    let shape = match classes {
        LOWER => Shape::Lowercase,
        UPPER => Shape::Uppercase,
        _ if classes == LOWER | UPPER => Shape::MixedCase,
        _ => Shape::Other,
    };
    Scanned { len, shape }
}

/// Scans a token that starts with a digit. A timestamp is one token despite its colons.
#[inline]
fn scan_number(text: &[u8]) -> Scanned {
    let mut len = run_len(text, NUMERIC);
    // Include the time of an ISO 8601 timestamp, which follows a `T`.
    if let [b'T', b'0'..=b'9', ..] = text[len..] {
        len += 1 + run_len(&text[len + 1..], NUMERIC);
    }
    // A trailing separator is the gap before the next token.
    while matches!(text[len - 1], b':' | b',') {
        len -= 1;
    }

    let is_timestamp = is_timestamp(&text[..len]);
    let suffix_len = scan_word(&text[len..]).len;
    let shape = match &text[len..len + suffix_len] {
        b"" | b"Z" | b"AM" | b"PM" if is_timestamp => Shape::Timestamp,
        b"" => Shape::Number,
        // Fields that are joined by dashes: `10:11:12-root-INFO-text`.
        _ if is_timestamp && text[len - 1] == b'-' => return Scanned { len, shape: Shape::Timestamp },
        _ => Shape::Other,
    };
    Scanned { len: len + suffix_len, shape }
}

#[inline]
fn is_timestamp(number: &[u8]) -> bool {
    match number {
        // `9:30` or `09:30`.
        [_, b':', _, _] | [_, _, b':', _, _] => true,
        _ if number.len() < "10:11:12".len() => false,
        // A date or a time has a separator within its first 5 bytes, as in `2026-`. Unix seconds have no dot
        // within their first 8 bytes, unlike an IP address or a decimal fraction.
        _ => number[..5].iter().any(|b| matches!(b, b':' | b'-' | b'/')) || !number[..8].contains(&b'.'),
    }
}

/// Returns the number of leading bytes of `text` that belong to one of `classes`.
#[inline]
fn run_len(text: &[u8], classes: u8) -> usize {
    text.iter().position(|b| class(*b) & classes == 0).unwrap_or(text.len())
}

#[inline]
fn class(byte: u8) -> u8 {
    CLASSES[usize::from(byte)]
}

/// Copies as much of `text` as fits into `buffer`, without ANSI control sequences (ECMA-48).
pub(super) fn strip_ansi<'a>(mut text: &[u8], buffer: &'a mut [u8]) -> &'a [u8] {
    let mut len = 0;
    while len < buffer.len() {
        if let Some(rest) = skald_model::ansi::skip_sequence(text) {
            text = rest;
            continue;
        }
        let Some(byte) = text.split_off_first() else { break };
        buffer[len] = *byte;
        len += 1;
    }
    &buffer[..len]
}
