//! Keeps a [state report](skald_formats::state_report) valid when it is masked.

use std::ops::Range;

/// The values that give a report its meaning, and quote nothing. A stored report has a valid `state`.
const KEYWORDS: [(&[u8], Option<&[u8]>); 3] =
    [(b"state", None), (b"level", Some(b"info")), (b"level", Some(b"debug"))];
/// The length of `\u0000`.
const MAX_ESCAPE_BYTES: usize = 6;

/// Returns what `spans` cover of the strings of `line`. A value is masked whole if a span might cut one of its escapes.
pub(crate) fn confine_to_strings(spans: &[Range<usize>], line: &[u8]) -> Vec<Range<usize>> {
    let mut confined = Vec::new();
    for value in strings(line) {
        for span in spans {
            let part = span.start.max(value.start)..span.end.min(value.end);
            if !part.is_empty() {
                let lead = part.start.saturating_sub(MAX_ESCAPE_BYTES - 1).max(value.start);
                confined.push(if line[lead..part.end].contains(&b'\\') { value.clone() } else { part });
            }
        }
    }
    confined
}

/// Returns where the strings are in the JSON object `line`, apart from [`KEYWORDS`] and the names of fields. A link keeps its scheme.
fn strings(line: &[u8]) -> Vec<Range<usize>> {
    let mut values = Vec::new();
    let mut field: &[u8] = b"";
    let mut depth = 0;
    let mut bytes = line.iter().copied().enumerate();
    while let Some((position, byte)) = bytes.next() {
        depth += i32::from(byte == b'{') - i32::from(byte == b'}');
        if byte != b'"' {
            continue;
        }

        let Some(end) = find_closing_quote(&mut bytes) else { break };
        let text = &line[position + 1..end];
        let is_name = line[end + 1..].trim_ascii_start().starts_with(b":");
        let is_fixed = if is_name && depth == 1 {
            field = text;
            text.iter().all(|byte| byte.is_ascii_lowercase() || *byte == b'_')
        } else {
            KEYWORDS.iter().any(|(name, value)| *name == field && value.is_none_or(|value| value == text))
        };
        if !is_fixed {
            let scheme =
                ["https://", "http://"].into_iter().find(|scheme| text.starts_with(scheme.as_bytes()));
            values.push(position + 1 + scheme.map_or(0, str::len)..end);
        }
    }
    values
}

fn find_closing_quote(bytes: &mut impl Iterator<Item = (usize, u8)>) -> Option<usize> {
    loop {
        let (position, byte) = bytes.find(|(_, byte)| matches!(byte, b'"' | b'\\'))?;
        if byte == b'"' {
            return Some(position);
        }
        bytes.next();
    }
}
