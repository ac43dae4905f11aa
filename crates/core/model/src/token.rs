//! Where tokens begin and end. A *token* is a run of ASCII letters and digits.
//!
//! Searches and indexes share these rules. They ignore ASCII case.

use memchr::memmem::Finder;

use crate::ansi::ESCAPE;

/// Shorter text, such as `3`, is a token of too many labels to be searched for there.
pub const MIN_LABEL_TOKEN_BYTES: usize = 3;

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

/// Returns `true` if a token can start after `text`. The letter that ends a color or an escape, such as `\n` or `%3D`, is
/// not a part of it.
#[inline]
pub fn starts_after(text: &[u8]) -> bool {
    match text {
        [.., b'0'..=b'9'] => false,
        [.., b'\\', _] | [.., b'%', b'0'..=b'9', _] | [.., b'\\', b'u' | b'U', b'0', b'0', _, _] => true,
        [before @ .., b'm' | b'M'] => ends_within_color(before),
        [.., last] => !last.is_ascii_alphabetic(),
        [] => true,
    }
}

fn ends_within_color(text: &[u8]) -> bool {
    let parameters = text.iter().rev().take_while(|byte| matches!(byte, b'0'..=b'9' | b':' | b';')).count();
    // JSON writes the escape character as `\u001b`, and rsyslog as `#033`.
    matches!(
        text[..text.len() - parameters],
        [.., ESCAPE, b'['] | [.., b'1', b'b' | b'B', b'['] | [.., b'0', b'3', b'3', b'[']
    )
}
