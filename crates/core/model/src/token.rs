//! Where tokens begin and end. A *token* is a run of ASCII letters and digits.
//!
//! Searches and indexes share these rules. They ignore ASCII case.

use memchr::memmem::Finder;

use crate::ansi::ESCAPE;

/// Shorter text, such as `3`, is a token of too many labels to be searched for there.
pub const MIN_LABEL_TOKEN_BYTES: usize = 3;

/// An escape ends with at most this many digits, as `\u0022` does.
pub const MAX_ESCAPE_DIGITS: usize = 4;

/// Returns `true` if `text` has the needle of `finder` as whole tokens.
///
/// ```
/// # use skald_model::token::contains;
/// let job = memchr::memmem::Finder::new("4821");
/// assert!(contains(b"slurm-4821_3.out", &job) && contains(b"\x1b[32m4821\x1b[0m", &job));
/// assert!(!contains(b"48213 a4821", &job));
/// ```
#[inline]
pub fn contains(text: &[u8], finder: &Finder<'_>) -> bool {
    let mut from = 0;
    // Occurrences may overlap.
    while let Some(found) = text.get(from..).and_then(|rest| finder.find(rest)) {
        let start = from + found;
        let next = text.get(start + finder.needle().len());
        if starts_after(&text[..start]) && !next.is_some_and(u8::is_ascii_alphanumeric) {
            return true;
        }
        from = start + 1;
    }
    false
}

/// Returns `true` if a token can start after `text`. The end of a color or an escape, such as `\n` or `%20`, is not a part of it.
#[inline]
pub fn starts_after(text: &[u8]) -> bool {
    match text {
        [] | [.., b'#', b'0', b'1', b'1' | b'2' | b'5'] | [.., ESCAPE, b'(', _] => true,
        [before @ .., b'0', b'x' | b'X'] if !before.last().is_some_and(u8::is_ascii_alphanumeric) => true,
        [.., last] if !last.is_ascii_alphanumeric() => true,
        [.., b'%', a, b] | [.., b'\\', b'x' | b'X', a, b] if is_escaped_byte([*a, *b]) => true,
        [.., b'\\', b'u' | b'U', a, b, c, d] if [a, b, c, d].into_iter().all(u8::is_ascii_hexdigit) => true,
        [before @ .., last] => {
            last.is_ascii_alphabetic() && (before.ends_with(b"\\") || ends_within_color(before))
        }
    }
}

/// Like [`starts_after`], for `text` within which a line may begin anywhere.
#[inline]
pub fn may_start_after(text: &[u8]) -> bool {
    starts_after(text) || matches!(text, [.., b'0', b'x' | b'X'])
}

/// Letters and digits need no escape, so `100%4821` has none.
fn is_escaped_byte(digits: [u8; 2]) -> bool {
    let [Some(high), Some(low)] = digits.map(|digit| char::from(digit).to_digit(16)) else { return false };
    !((high * 16 + low) as u8).is_ascii_alphanumeric()
}

fn ends_within_color(text: &[u8]) -> bool {
    let parameters =
        text.iter().rev().take_while(|byte| matches!(byte, b'0'..=b'9' | b':' | b';' | b'?')).count();
    // JSON writes the escape character as `\u001b`, rsyslog as `#033`, and shells as `^[` or `\e`.
    matches!(
        text[..text.len() - parameters],
        [.., ESCAPE, b'[']
            | [.., b'^', b'[', b'[']
            | [.., b'\\', b'e' | b'E', b'[']
            | [.., b'1', b'b' | b'B', b'[']
            | [.., b'0', b'3', b'3', b'[']
    )
}
