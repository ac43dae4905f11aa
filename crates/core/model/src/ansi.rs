//! ANSI escape sequences.
//!
//! [`strip`] removes exactly what the `decolorize` stages of Loki and Promtail do. All other readers of lines skip sequences as
//! ECMA-48 defines them.

use std::borrow::Cow;
use std::sync::LazyLock;

use skald_regex::{Mode, Regex};

/// The first byte of an escape sequence.
pub const ESCAPE: u8 = 0x1b;
const BELL: u8 = 0x07;
/// The control sequence introducer, a short form of `ESC [`.
const INTRODUCER: &[u8] = "\u{9b}".as_bytes();
const MAX_PARAMETER_DIGITS: usize = 4;

const SEQUENCE_PATTERN: &str = concat!(
    "[\u{1b}\u{9b}][[\\]()#;?]*",
    "(?:(?:(?:[a-zA-Z\\d]*(?:;[a-zA-Z\\d]*)*)?\u{7})",
    "|(?:(?:\\d{1,4}(?:;\\d{0,4})*)?[\\dA-PRZcf-ntqry=><~]))"
);

static SEQUENCE: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(SEQUENCE_PATTERN, Mode::Search).expect("the pattern is valid"));

/// Returns `true` if `text` has a character that starts an escape sequence.
pub fn has_escape(text: &[u8]) -> bool {
    memchr::memchr2_iter(ESCAPE, INTRODUCER[0], text)
        .any(|offset| text[offset] == ESCAPE || text[offset..].starts_with(INTRODUCER))
}

/// Returns what follows the sequence at the start of `text`: a control sequence such as `ESC [2K`, or the selection of a
/// character set, such as the `ESC (B` that `tput sgr0` writes.
#[inline]
pub fn skip_sequence(text: &[u8]) -> Option<&[u8]> {
    let [ESCAPE, b'[' | b'(', rest @ ..] = text else { return None };
    match &rest[rest.iter().take_while(|byte| (b' '..=b'?').contains(byte)).count()..] {
        [b'@'..=b'~', after @ ..] => Some(after),
        _ => None,
    }
}

/// Returns what follows the color or style, such as `ESC [1;31m`, at the start of `text`.
#[inline]
pub fn skip_color(text: &[u8]) -> Option<&[u8]> {
    let rest = text.strip_prefix(&[ESCAPE, b'['])?;
    rest[rest.iter().take_while(|byte| matches!(byte, b'0'..=b'9' | b':' | b';')).count()..]
        .strip_prefix(b"m")
}

/// Returns `text` without the sequences of [`skip_sequence`].
///
/// ```
/// assert_eq!(*skald_model::ansi::plain_bytes(b"\x1b[2K\x1b[1mdone\x1b(B \x1b["), *b"done \x1b[");
/// ```
#[inline]
pub fn plain_bytes(text: &[u8]) -> Cow<'_, [u8]> {
    let mut plain = Vec::new();
    let mut start = 0;
    for escape in memchr::memchr_iter(ESCAPE, text) {
        if let Some(after) = skip_sequence(&text[escape..]) {
            plain.extend_from_slice(&text[start..escape]);
            start = text.len() - after.len();
        }
    }

    if start == 0 {
        return text.into();
    }
    plain.extend_from_slice(&text[start..]);
    plain.into()
}

/// Like [`plain_bytes`], for a string.
pub fn plain_text(text: &str) -> Cow<'_, str> {
    match plain_bytes(text.as_bytes()) {
        Cow::Borrowed(_) => text.into(),
        Cow::Owned(plain) => String::from_utf8(plain).expect("sequences are ASCII").into(),
    }
}

/// Appends `line` without its escape sequences to `out`.
///
/// ```
/// let mut plain = Vec::new();
/// skald_model::ansi::strip(b"\x1b[1;31mERROR\x1b[0m disk full", &mut plain);
/// assert_eq!(plain, b"ERROR disk full");
/// ```
pub fn strip(line: &[u8], out: &mut Vec<u8>) {
    for_each_text(line, |text| out.extend_from_slice(text));
}

/// Calls `visit` with the text before, between and after the escape sequences of `line`.
pub(crate) fn for_each_text(line: &[u8], mut visit: impl FnMut(&[u8])) {
    let mut rest = line;

    // Nearly all sequences are colors, which need no regex. A bell could end a longer sequence that begins like one.
    if memchr::memchr2(BELL, INTRODUCER[1], line).is_none() {
        loop {
            let Some(start) = memchr::memchr(ESCAPE, rest) else { return visit(rest) };
            let Some(after) = skip_short_color(&rest[start..]) else { break };
            visit(&rest[..start]);
            rest = after;
        }
    }

    for span in SEQUENCE.engine().split(rest) {
        visit(&rest[span.range()]);
    }
}

/// Like [`skip_color`], but only for the colors that [`SEQUENCE`] matches whole.
fn skip_short_color(text: &[u8]) -> Option<&[u8]> {
    let mut rest = text.strip_prefix(&[ESCAPE, b'['])?;
    loop {
        let digits = rest.iter().take(MAX_PARAMETER_DIGITS).take_while(|byte| byte.is_ascii_digit()).count();
        match &rest[digits..] {
            [b';', after @ ..] => rest = after,
            [b'm', after @ ..] => return Some(after),
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn strips_what_the_pattern_matches(line in "(\x1b\\[[1;]{0,6}m|\x1b\\[|[\x1b\u{9b}\x07a1;mK ]){0,8}") {
            let expected: String = SEQUENCE.engine().split(&line).map(|span| &line[span.range()]).collect();
            let mut stripped = Vec::new();
            strip(line.as_bytes(), &mut stripped);
            prop_assert_eq!(stripped, expected.into_bytes());
        }
    }
}
