//! Keeps a [state report](skald_formats::state_report) valid when it is masked.

use std::ops::Range;

/// The fields that identify a run or decide its status. Every other string is *free text*, also that of an unknown field.
const FIXED_FIELDS: [&[u8]; 8] =
    [b"level", b"id", b"state", b"platform", b"reason", b"part", b"nodes", b"down_nodes"];
/// The length of `\u0000`.
const MAX_ESCAPE_BYTES: usize = 6;

/// Returns what `spans` cover of the free text of `line`. A value is masked whole if a span might cut one of its escapes.
pub(crate) fn confine_to_free_text(spans: &[Range<usize>], line: &[u8]) -> Vec<Range<usize>> {
    let mut confined = Vec::new();
    for value in free_text(line) {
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

/// Returns where the free text is in the JSON object `line`. A link keeps its scheme.
fn free_text(line: &[u8]) -> Vec<Range<usize>> {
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
        if is_name && depth == 1 {
            field = text;
        } else if !is_name && !FIXED_FIELDS.contains(&field) {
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
