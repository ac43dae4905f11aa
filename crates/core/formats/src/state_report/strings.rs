//! Finds the strings of a report that masks apply to.

use std::ops::Range;

/// The values that give a report its meaning, and quote nothing. A valid report has a valid `state`.
const KEYWORDS: [(&[u8], Option<&[u8]>); 3] =
    [(b"state", None), (b"level", Some(b"info")), (b"level", Some(b"debug"))];
/// The lengths of `\n`, of `\u0000`, and of a surrogate pair.
const ESCAPE_LENGTHS: [usize; 3] = [2, 6, 12];

/// A JSON string in a report.
#[derive(Debug)]
pub struct ReportString {
    /// Its content, with the escapes resolved.
    pub text: Vec<u8>,
    /// The position in the line of each byte of `text`, and of the closing quote. The bytes of one escape share its position.
    positions: Vec<usize>,
}

/// Returns the strings of the JSON object `line` in their order, apart from its keywords and the names of its fields.
pub fn strings(line: &[u8]) -> Vec<ReportString> {
    let mut values = Vec::new();
    let mut field = Vec::new();
    let mut depth = 0;
    let mut position = 0;
    while let Some(byte) = line.get(position) {
        position += 1;
        depth += i32::from(*byte == b'{') - i32::from(*byte == b'}');
        if *byte != b'"' {
            continue;
        }

        let Some(string) = ReportString::read(line, position) else { break };
        position = string.range().end + 1;
        let text = &string.text[..];
        let is_name = line[position..].trim_ascii_start().starts_with(b":");
        let is_fixed = if is_name && depth == 1 {
            text.clone_into(&mut field);
            text.iter().all(|byte| byte.is_ascii_lowercase() || *byte == b'_')
        } else {
            KEYWORDS.iter().any(|(name, value)| *name == field && value.is_none_or(|value| value == text))
        };
        if !is_fixed {
            values.push(string);
        }
    }
    values
}

impl ReportString {
    /// Reads the string whose content begins at `position`. Returns `None` if it has no end.
    fn read(line: &[u8], mut position: usize) -> Option<Self> {
        let mut text = Vec::new();
        let mut positions = Vec::new();
        loop {
            let length = match *line.get(position)? {
                b'"' => break,
                b'\\' => read_escape(&line[position..], &mut text),
                byte => {
                    text.push(byte);
                    1
                }
            };
            positions.resize(text.len(), position);
            position += length;
        }
        positions.push(position);
        Some(Self { text, positions })
    }

    /// Returns where it is in the line, without its quotes.
    pub fn range(&self) -> Range<usize> {
        self.range_in_line(0..self.text.len())
    }

    /// Returns where the `part` of [`Self::text`] is in the line. The range cuts no escape.
    pub fn range_in_line(&self, part: Range<usize>) -> Range<usize> {
        let end = match part.end.checked_sub(1) {
            Some(last) => self.positions.partition_point(|position| *position <= self.positions[last]),
            None => 0,
        };
        self.positions[part.start]..self.positions[end]
    }

    /// Returns the part of [`Self::text`] that `range` of the line overlaps.
    pub fn part_at(&self, range: &Range<usize>) -> Range<usize> {
        let first = self.positions.partition_point(|position| *position <= range.start).saturating_sub(1);
        let end = self.positions.partition_point(|position| *position < range.end);
        first..end.min(self.text.len())
    }
}

/// Appends the character of the escape that `rest` begins with to `text`, and returns the length of that escape.
fn read_escape(rest: &[u8], text: &mut Vec<u8>) -> usize {
    for length in ESCAPE_LENGTHS {
        if let Some(escape) = rest.get(..length)
            && let Ok(character) = serde_json::from_slice::<char>(&[b"\"", escape, b"\""].concat())
        {
            text.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            return length;
        }
    }

    // A field that Skald does not know may have half of a surrogate pair.
    text.push(b'?');
    if rest.starts_with(br"\u") { ESCAPE_LENGTHS[1] } else { ESCAPE_LENGTHS[0] }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omits_keywords_and_the_names_of_fields() {
        let line = br#"{"level":"info","\u0069d":"7","state":"failed","links":{"a":"b"},"X":["\ud800"]}"#;
        let texts = strings(line).into_iter().map(|string| String::from_utf8(string.text).unwrap());
        assert_eq!(Vec::from_iter(texts), ["7", "a", "b", "X", "?"]);
    }

    #[test]
    fn a_range_cuts_no_escape() {
        let line = r#"{"id":"a\"\ud83d\ude00b"}"#;
        let [string] = &strings(line.as_bytes())[..] else { panic!("one string") };
        assert_eq!(string.text, "a\"😀b".as_bytes());

        assert_eq!(&line[string.range_in_line(1..3)], r#"\"\ud83d\ude00"#);
        assert_eq!(&line[string.range_in_line(string.part_at(&(12..13)))], r"\ud83d\ude00");
        assert_eq!(string.part_at(&(0..line.len())), 0..string.text.len());
    }
}
