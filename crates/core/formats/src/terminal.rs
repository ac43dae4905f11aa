//! Makes untrusted text safe to print.
//!
//! Anyone who can get a line logged can put escape sequences into it. A terminal obeys them: they set its clipboard and
//! title, or erase what was printed before.
//!
//! ```
//! use skald_formats::terminal::sanitize;
//!
//! assert_eq!(sanitize(b"agent=\x1b]52;c;aGk=\x07"), r"agent=\u001b]52;c;aGk=\u0007");
//! ```

use std::borrow::Cow;
use std::fmt::Write as _;

const RESET: &str = "\x1b[0m";

/// Replaces control characters with `\uXXXX`, which keeps JSON valid, and invalid UTF-8 with U+FFFD.
///
/// Tabs, line ends and color sequences stay. A color ends with its line.
pub fn sanitize(bytes: &[u8]) -> Cow<'_, str> {
    let text = String::from_utf8_lossy(bytes);
    if !text.contains(is_unsafe) {
        return text;
    }

    let mut out = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        let content = line.strip_suffix("\r\n").or(line.strip_suffix('\n')).unwrap_or(line);
        sanitize_line(content, &mut out);
        out.push_str(&line[content.len()..]);
    }
    out.into()
}

fn sanitize_line(mut rest: &str, out: &mut String) {
    let mut is_colored = false;
    while let Some((start, character)) = rest.char_indices().find(|(_, character)| is_unsafe(*character)) {
        out.push_str(&rest[..start]);
        rest = &rest[start..];

        if let Some(color) = leading_color(rest) {
            is_colored = color != RESET;
            out.push_str(color);
            rest = &rest[color.len()..];
        } else {
            // Writing to a string cannot fail.
            let _ = write!(out, "\\u{:04x}", u32::from(character));
            rest = &rest[character.len_utf8()..];
        }
    }

    out.push_str(rest);
    if is_colored {
        out.push_str(RESET);
    }
}

/// Returns `true` for control characters, and for those that reverse the direction of the text after them.
fn is_unsafe(character: char) -> bool {
    (character.is_control() && !matches!(character, '\n' | '\t'))
        || matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns the SGR (Select Graphic Rendition) sequence with which `text` starts.
fn leading_color(text: &str) -> Option<&str> {
    let rest = skald_model::ansi::skip_color(text.as_bytes())?;
    Some(&text[..text.len() - rest.len()])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn escapes_everything_but_colors_tabs_and_line_ends() {
        let cases: [(&[u8], &str); 8] = [
            (b"a\tb\r\nc\n", "a\tb\r\nc\n"),
            (b"\x1b[1;31mred\x1b[0m\n", "\x1b[1;31mred\x1b[0m\n"),
            (b"\x1b[8mhidden\nnext", "\x1b[8mhidden\x1b[0m\nnext"),
            (b"\x1b[2J\x1b[>4;2m", r"\u001b[2J\u001b[>4;2m"),
            (b"real\rfake\x08\x7f", r"real\u000dfake\u0008\u007f"),
            ("\u{9d}0;title\u{9c}".as_bytes(), r"\u009d0;title\u009c"),
            ("a\u{202e}b".as_bytes(), concat!("a\\", "u202eb")),
            (b"\x9b2J", "\u{fffd}2J"),
        ];
        for (input, expected) in cases {
            assert_eq!(sanitize(input), expected);
        }
    }

    proptest! {
        #[test]
        fn is_idempotent(text in "(\x1b|\\[|[0-9;m\r\n\u{9b}é]|\x1b\\[1m){0,30}") {
            let once = sanitize(text.as_bytes());
            prop_assert_eq!(sanitize(once.as_bytes()), &*once);
        }
    }
}
