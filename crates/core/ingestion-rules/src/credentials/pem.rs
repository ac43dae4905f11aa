//! Private keys in PEM form (RFC 7468): rows of Base64 between a `BEGIN` and an `END` marker.

use std::ops::Range;

use memchr::memmem;

use super::values::{is_random, run, short_run};

const DASHES: &[u8] = b"-----";
/// A run of this many Base64 characters is no word.
const MIN_BODY_BYTES: usize = 40;
/// The widths of a full row in RFC 7468, and in OpenSSH.
const ROW_BYTES: [usize; 2] = [64, 70];
/// A block without an end is over after this many lines. An RSA key of 16,384 bits has 197 rows.
const MAX_BLOCK_LINES: u16 = 400;

/// Finds the body of a private key that is in the same text as its header.
pub(super) fn private_key(text: &[u8], anchor: Range<usize>) -> Option<Range<usize>> {
    const LONGEST_HEADER: &str = "BEGIN ENCRYPTED ";

    memmem::find(&text[anchor.start.saturating_sub(LONGEST_HEADER.len())..anchor.start], b"BEGIN ")?;
    let rest = text[anchor.end..].trim_prefix(b" BLOCK").strip_prefix(DASHES)?;
    let start = text.len() - rest.len();

    // Between two markers, anything can stand beside the rows: the headers of an encrypted key, prefixes, or the syntax of a list.
    if let Some(length) = memmem::find(rest, DASHES).filter(|end| rest[*end..].starts_with(b"-----END")) {
        return (longest_run(&rest[..length]).len() >= MIN_BODY_BYTES).then_some(start..start + length);
    }

    let is_part = |byte: u8| is_base64(byte) || b"\\ \t\r\n".contains(&byte);
    if longest_run(short_run(rest, is_part)).len() < MIN_BODY_BYTES {
        return None;
    }
    // A final backslash escapes what follows.
    let length = run(rest, is_part).iter().rposition(|byte| *byte != b'\\')? + 1;
    Some(start..start + length)
}

/// Finds the rows of a private key that is logged line by line.
#[derive(Debug, Default)]
pub(super) struct PemRows {
    block: Option<Block>,
}

/// A PEM block whose end has not been seen.
#[derive(Clone, Copy, Debug)]
struct Block {
    /// `false` for a certificate or a public key.
    is_private: bool,
    remaining_lines: u16,
    /// Where the last full row stood. The final, shorter row has the same place.
    last_row: Option<Place>,
}

#[derive(Clone, Copy, Debug)]
struct Place {
    start: usize,
    suffix_bytes: usize,
}

impl PemRows {
    /// Returns the part of the next `line` that is a row of a private key. `has_anchor` is `false` if the line cannot name one.
    #[inline]
    pub(super) fn find(&mut self, line: &[u8], has_anchor: bool) -> Option<Range<usize>> {
        let line = line.trim_ascii_end();
        if (has_anchor || line.ends_with(DASHES)) && self.read_marker(line) {
            return None;
        }
        // The header may have been in an earlier push. Without it, only a row that has its line to itself is recognized.
        if self.block.is_none()
            && ROW_BYTES.contains(&line.trim_ascii_start().len())
            && is_row(line.trim_ascii_start())
        {
            self.block = Some(Block { is_private: true, remaining_lines: MAX_BLOCK_LINES, last_row: None });
        }

        let block = self.block.as_mut()?;
        let row = block.find_row(line);
        block.remaining_lines -= 1;
        if block.remaining_lines == 0 {
            self.block = None;
        }
        row
    }

    /// Opens or closes a block by the last marker of `line`. Returns `false` if there is none.
    fn read_marker(&mut self, line: &[u8]) -> bool {
        let begin = memmem::rfind(line, b"-----BEGIN ");
        let end = memmem::rfind(line, b"-----END ");
        match begin {
            Some(start) if begin > end => {
                let is_private = memmem::find(&line[start..], b"PRIVATE KEY").is_some();
                self.block = Some(Block { is_private, remaining_lines: MAX_BLOCK_LINES, last_row: None });
            }
            _ if end.is_some() => self.block = None,
            _ => return false,
        }
        true
    }
}

impl Block {
    fn find_row(&mut self, line: &[u8]) -> Option<Range<usize>> {
        if !self.is_private {
            return None;
        }

        let longest = longest_run(line);
        if longest.len() >= MIN_BODY_BYTES && is_mixed_case(&line[longest.clone()]) {
            self.last_row = Some(Place { start: longest.start, suffix_bytes: line.len() - longest.end });
            return Some(longest);
        }

        let Place { start, suffix_bytes } = self.last_row.take()?;
        let row = run(line.get(start..)?, is_base64);
        let is_final_row = !row.is_empty() && start + row.len() + suffix_bytes == line.len();
        is_final_row.then_some(start..start + row.len())
    }
}

fn is_row(text: &[u8]) -> bool {
    text.iter().all(|byte| is_base64(*byte)) && is_mixed_case(text) && is_random(text)
}

/// Tells Base64 from a hash in hexadecimal, and from most paths.
fn is_mixed_case(text: &[u8]) -> bool {
    text.iter().any(u8::is_ascii_uppercase) && !text.iter().all(u8::is_ascii_hexdigit)
}

fn is_base64(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"+/=".contains(&byte)
}

/// Returns the position of the longest run of Base64 characters.
fn longest_run(text: &[u8]) -> Range<usize> {
    let mut longest = 0..0;
    let mut start = 0;
    for part in text.split(|byte| !is_base64(*byte)) {
        if part.len() > longest.len() {
            longest = start..start + part.len();
        }
        start += part.len() + 1;
    }
    longest
}

#[cfg(test)]
mod tests {
    use crate::MASK;
    use crate::credentials::{mask, mask_lines};

    /// Returns the lines of a made-up block with `label`, and its rows.
    fn block(label: &str, seed: u64) -> (Vec<String>, Vec<String>) {
        let mut random = fastrand::Rng::with_seed(seed);
        let rows =
            [64, 64, 64, 12].map(|length| (0..length).map(|_| random.alphanumeric()).collect::<String>());
        let mut lines = vec![format!("-----BEGIN {label}-----")];
        lines.extend(["Proc-Type: 4,ENCRYPTED".to_owned(), String::new()]);
        lines.extend(rows.clone());
        lines.push(format!("-----END {label}-----"));
        (lines, rows.into())
    }

    fn masked(lines: impl IntoIterator<Item = String>) -> Vec<String> {
        let mut lines = Vec::from_iter(lines);
        mask_lines(lines.iter_mut());
        lines
    }

    #[test]
    fn no_row_of_a_key_remains_in_any_form() {
        for (seed, label) in
            (0..60).zip(["RSA PRIVATE KEY", "PRIVATE KEY", "PGP PRIVATE KEY BLOCK"].iter().cycle())
        {
            let (lines, rows) = block(label, seed);
            let prefixed = lines.iter().map(|line| format!("[rank0]: {line}"));
            let forms = [
                mask(&lines.join("\n")),
                mask(&lines.join("\\n")),
                mask(&format!("{lines:?}")),
                mask(&lines[..lines.len() - 1].join("\n")),
                mask(&lines[3..].join("\n")),
                masked(lines.clone()).join("\n"),
                masked(lines[4..].to_vec()).join("\n"),
                masked(prefixed).join("\n"),
                masked(lines.iter().map(|line| format!(r#"{{"log":"{line}\n"}}"#))).join("\n"),
            ];
            for form in forms {
                assert!(form.contains(MASK) && rows.iter().all(|row| !form.contains(row)), "{form}");
            }
        }
    }

    #[test]
    fn leaves_certificates_hashes_and_the_lines_around_a_key() {
        let (certificate, _) = block("CERTIFICATE", 1);
        assert_eq!(masked(certificate.clone()), certificate);

        let others = ["0123456789abcdef".repeat(4), "done".to_owned(), "step=1 loss=0.5".to_owned()];
        let (key, _) = block("PRIVATE KEY", 1);
        assert_eq!(masked(key.iter().chain(&others).cloned())[key.len()..], others);
        assert_eq!(masked(key[..1].iter().chain(&others).cloned())[1..], others);
    }
}
