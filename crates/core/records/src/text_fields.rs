//! Reads the fields within the text of a line: those of an [access log](crate::access), and *pairs* such as `user=eve` and `time: 0.24`.
//!
//! A search has a name, and takes whatever [follows](value_after_name) it. Field detection and the LogQL stage `field` have to tell
//! pairs from prose, so they [`read`] a subset of what searches find.
//!
//! ```
//! let line = b"Response status: unknown, user=eve time: 0.24";
//! let fields = Vec::from_iter(skald_records::text_fields::read(line));
//! assert_eq!(fields, [("user", &b"eve"[..]), ("time", b"0.24")]);
//! ```

use skald_model::ansi;

use crate::access::Request;
use crate::level::Level;

/// Only this many fields of a line are read.
const MAX_FIELDS: usize = 256;
const MAX_NAME_BYTES: usize = 64;
const MAX_NAME_DIGITS: usize = 2;
/// Only this much of a value without quotes is read, so that a line takes linear time.
const MAX_UNQUOTED_BYTES: usize = 1024;

/// The start of a value.
#[derive(Clone, Copy, Debug)]
pub struct Value<'l> {
    /// Its opening quote, with the backslash that an envelope puts before it.
    pub quote: Option<&'l [u8]>,
    /// The line after that quote.
    pub rest: &'l [u8],
}

/// Returns the names and values in `line`. A name may occur several times. The members of a JSON line are left to its parser.
pub fn read(line: &[u8]) -> impl Iterator<Item = (&str, &[u8])> {
    let request = Request::parse(line).into_iter().flat_map(|request| request.fields());
    let is_json = line.trim_ascii_start().starts_with(b"{");
    let mut rest = line;
    let pairs = std::iter::from_fn(move || next_pair(&mut rest, is_json));
    request.map(|(name, value)| (name as &str, value)).chain(pairs).take(MAX_FIELDS)
}

/// Advances `rest` to the end of the next pair's name.
fn next_pair<'l>(rest: &mut &'l [u8], is_json: bool) -> Option<(&'l str, &'l [u8])> {
    let is_name_byte =
        |byte: &&u8| byte.is_ascii_alphanumeric() || !byte.is_ascii() || b"_.-@".contains(byte);
    let mut previous = b' ';
    while let [first, after_first @ ..] = *rest {
        let (word, after) = rest.split_at(rest.iter().take_while(is_name_byte).count());
        if word.is_empty() {
            previous = *first;
            *rest = ansi::skip_color(rest).unwrap_or(after_first);
            continue;
        }

        *rest = after;
        let is_member = is_json && after.starts_with(b"\"");
        if !is_member && let Some(pair) = pair(previous, word, after) {
            return Some(pair);
        }
    }
    None
}

/// Returns the pair that `word` begins, unless it is prose, or a part of a URL or an address. It is between `previous` and `after`.
fn pair<'l>(previous: u8, word: &'l [u8], after: &'l [u8]) -> Option<(&'l str, &'l [u8])> {
    let start = value_after_name(after)?;
    let name = str::from_utf8(word).ok()?.trim_start_matches('-');
    let is_name = name.len() <= MAX_NAME_BYTES
        && name.is_ascii()
        && name.starts_with(char::is_alphabetic)
        && name.ends_with(char::is_alphanumeric);
    if !is_name || b"/?&=%#\\".contains(&previous) || matches!(start, [b'[' | b'{', ..]) {
        return None;
    }

    let value = Value::new(start);
    let text = value.text();
    // In `pgmap v19797: 5 pgs`, the word before the colon is itself a value.
    let is_number = str::from_utf8(text).is_ok_and(|text| trim_unit(text).parse::<f64>().is_ok())
        && name.bytes().filter(u8::is_ascii_digit).count() <= MAX_NAME_DIGITS;
    let is_pair = match *ansi::plain_bytes(&after[..after.len() - start.len()]) {
        [b'='] => !text.is_empty(),
        [b':'] => is_number && previous != b':' && !name.contains('.'),
        [b'"' | b'\'' | b'\\', ..] => is_number || (value.quote.is_some() && !text.is_empty()),
        _ => is_number && Level::from_name(name).is_none(),
    };
    is_pair.then_some((name, text))
}

impl<'l> Value<'l> {
    /// Reads the opening quote of `text`, which is the line from the start of the value.
    #[inline]
    pub fn new(text: &'l [u8]) -> Self {
        let quote = [&b"\""[..], b"'", b"\\\""].into_iter().find(|quote| text.starts_with(quote));
        Self { quote, rest: &text[quote.map_or(0, <[u8]>::len)..] }
    }

    /// Returns the value without its quotes. Escapes are not decoded.
    pub fn text(self) -> &'l [u8] {
        let Self { quote, rest } = self;
        let Some(quote) = quote else {
            let max_len = rest.len().min(MAX_UNQUOTED_BYTES);
            return &rest[..(0..max_len).find(|len| is_value_end(&rest[*len..])).unwrap_or(max_len)];
        };

        let mut len = 0;
        while len < rest.len() && !rest[len..].starts_with(quote) {
            len += if rest[len] == b'\\' { 2 } else { 1 };
        }
        &rest[..len.min(rest.len())]
    }
}

/// Removes the unit after a number.
pub fn trim_unit(text: &str) -> &str {
    text.trim_end_matches(|c: char| c.is_alphabetic() || c == '%')
}

/// Skips the closing quote and the `=`, `==` or `:` that follow a name.
#[inline]
pub fn value_after_name(text: &[u8]) -> Option<&[u8]> {
    // The quote takes two bytes if it is escaped, as in JSON within a JSON string.
    let quotes = text.iter().take(2).take_while(|b| b"\\\"'".contains(b)).count();
    match skip_blanks(&text[quotes..]) {
        [b'=', b'=', rest @ ..] | [b'=' | b':', rest @ ..] => Some(skip_blanks(rest)),
        _ => None,
    }
}

/// Skips whitespace and ANSI color codes.
#[inline]
fn skip_blanks(mut text: &[u8]) -> &[u8] {
    while let Some(rest) = ansi::skip_color(text.trim_ascii_start()) {
        text = rest;
    }
    text.trim_ascii_start()
}

/// Returns `true` if an unquoted value ends before `rest`. A period or colon ends it only at the end of a
/// word, so `500` is not the value in `500.5`.
#[inline]
pub fn is_value_end(rest: &[u8]) -> bool {
    match rest {
        [b'.' | b':' | b'!', after @ ..] => after.first().is_none_or(is_delimiter),
        _ => rest.first().is_none_or(is_delimiter),
    }
}

/// Returns `true` for a byte that no unquoted value contains.
#[inline]
pub fn is_delimiter(byte: &u8) -> bool {
    *byte <= b' ' || b",;&|()]}<>\"'\\".contains(byte)
}
