//! Tokenizer that splits a line into words, separators and variables.
//!
//! Tokens are non-empty, contiguous and cover the whole line. A template that replaces some of them with
//! `<_>`, which matches one or more bytes, therefore still matches the line.

use std::hash::Hasher as _;

use memchr::memmem;
use rustc_hash::FxHasher;

/// A byte range of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Token {
    pub(super) start: u32,
    pub(super) end: u32,
    pub(super) kind: TokenKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TokenKind {
    /// Letters and other characters that can occur in identifiers.
    Word,
    /// Whitespace and punctuation between words.
    Separator,
    /// Numbers, timestamps, IDs and other values that vary between lines.
    Variable,
}

/// After this many tokens, the rest of the line becomes a single variable.
pub(super) const MAX_TOKENS: usize = 96;
/// After this many bytes, the rest of the line becomes a single variable.
const MAX_BYTES: usize = 1024;
/// Longer words are assumed to be encoded data and become variables.
const MAX_WORD_BYTES: usize = 64;
/// A word with digits becomes a variable, unless it starts with a letter and is at most this long (`v1`,
/// `p99`, `s3`).
const MAX_NAME_BYTES: usize = 3;

/// JSON keys that hold the human-readable message, as in Loki.
const MESSAGE_KEYS: [&str; 5] = ["\"message\"", "\"msg\"", "\"msg_\"", "\"_msg\"", "\"content\""];

/// Splits lines into tokens, reusing its buffer between lines.
#[derive(Debug)]
pub(super) struct Tokenizer {
    tokens: Vec<Token>,
    message_keys: Vec<memmem::Finder<'static>>,
}

impl Default for Tokenizer {
    fn default() -> Self {
        let message_keys = MESSAGE_KEYS.iter().map(memmem::Finder::new).collect();
        Self { tokens: Vec::with_capacity(MAX_TOKENS + 4), message_keys }
    }
}

impl Tokenizer {
    /// Tokenizes a non-empty line. For a JSON line with a message field, only the message is tokenized; the
    /// other fields become variables.
    pub(super) fn tokenize(&mut self, line: &[u8]) -> &[Token] {
        self.tokens.clear();
        match self.find_json_message(line) {
            Some((key_start, value_start, value_end)) => {
                self.push(0, key_start, TokenKind::Variable);
                self.push(key_start, value_start, TokenKind::Separator);
                self.scan(line, value_start, value_end);
                self.push(value_end, value_end + 1, TokenKind::Separator);
                self.push(value_end + 1, line.len(), TokenKind::Variable);
            }
            None => self.scan(line, 0, line.len()),
        }
        &self.tokens
    }

    /// Locates the message field of a JSON line. Returns the byte offsets
    /// `(key_start, value_start, value_end)`; the value excludes its quotes.
    fn find_json_message(&self, line: &[u8]) -> Option<(usize, usize, usize)> {
        if line.first() != Some(&b'{') {
            return None;
        }
        let prefix = &line[..line.len().min(4 * MAX_BYTES)];
        self.message_keys.iter().find_map(|finder| {
            let key_start = finder.find(prefix)?;
            let mut pos = key_start + finder.needle().len();
            pos += leading_spaces(&line[pos..]);
            (line.get(pos) == Some(&b':')).then_some(())?;
            pos += 1 + leading_spaces(&line[pos + 1..]);
            (line.get(pos) == Some(&b'"')).then_some(())?;
            let value_start = pos + 1;
            let mut end = value_start;
            loop {
                end += memchr::memchr2(b'"', b'\\', line.get(end..)?)?;
                if line[end] == b'"' {
                    return Some((key_start, value_start, end));
                }
                end += 2;
            }
        })
    }

    /// Appends the tokens of `line[pos..end]`.
    fn scan(&mut self, line: &[u8], mut pos: usize, end: usize) {
        let start = pos;
        while pos < end {
            if self.tokens.len() >= MAX_TOKENS || pos - start >= MAX_BYTES || line[pos] == b'\n' {
                return self.push(pos, end, TokenKind::Variable);
            }
            let placeholder = placeholder_len(&line[pos..end]);
            if placeholder > 0 {
                self.push(pos, pos + placeholder, TokenKind::Variable);
                pos += placeholder;
                continue;
            }
            // A token is a maximal run of separator bytes or of other bytes.
            let class = BYTE_CLASSES[usize::from(line[pos])];
            let mut digits = class & DIGIT;
            let mut token_end = pos + 1;
            while token_end < end
                && BYTE_CLASSES[usize::from(line[token_end])] & SEPARATOR == class & SEPARATOR
            {
                let b = line[token_end];
                if b == b'\n' || b == b'<' && placeholder_len(&line[token_end..end]) > 0 {
                    break;
                }
                digits |= BYTE_CLASSES[usize::from(b)] & DIGIT;
                token_end += 1;
            }
            let kind = if class & SEPARATOR != 0 {
                TokenKind::Separator
            } else if token_end - pos > MAX_WORD_BYTES {
                TokenKind::Variable
            } else if digits == 0 || (token_end - pos <= MAX_NAME_BYTES && line[pos].is_ascii_alphabetic()) {
                TokenKind::Word
            } else {
                TokenKind::Variable
            };
            self.push(pos, token_end, kind);
            pos = token_end;
        }
    }

    /// Appends a token, merging adjacent variables.
    fn push(&mut self, start: usize, end: usize, kind: TokenKind) {
        if start == end {
            return;
        }
        let token = Token { start: start as u32, end: end as u32, kind };
        if kind == TokenKind::Variable
            && let Some(last) = self.tokens.last_mut()
            && last.kind == TokenKind::Variable
        {
            last.end = token.end;
            return;
        }
        self.tokens.push(token);
    }
}

/// Hashes a tokenized line so that lines that differ only in variables have the same hash.
pub(super) fn shape_hash(line: &[u8], tokens: &[Token]) -> u64 {
    let mut hasher = FxHasher::default();
    // `FxHasher` ignores leading zeros, so start with a nonzero value.
    hasher.write_u32(tokens.len() as u32 + 1);
    for token in tokens {
        match token.kind {
            TokenKind::Variable => hasher.write_u8(0xff),
            _ => hasher.write(&line[token.start as usize..token.end as usize]),
        }
    }
    hasher.finish()
}

fn leading_spaces(bytes: &[u8]) -> usize {
    bytes.iter().take_while(|b| **b == b' ').count()
}

/// Returns the length of a leading `<name>`, or 0. Such text must become a variable, because LogQL would
/// parse it as a placeholder.
fn placeholder_len(bytes: &[u8]) -> usize {
    let Some(b'<') = bytes.first() else { return 0 };
    let name = bytes[1..].iter().take_while(|b| b.is_ascii_alphanumeric() || **b == b'_').count();
    let is_name = name > 0 && !bytes[1].is_ascii_digit() && bytes.get(name + 1) == Some(&b'>');
    if is_name { name + 2 } else { 0 }
}

// Bit flags in `BYTE_CLASSES`.
const SEPARATOR: u8 = 1;
const DIGIT: u8 = 2;

/// Classifies each byte as separator, digit, or word byte (0). Punctuation that occurs within identifiers,
/// numbers and addresses counts as a word byte. So do all non-ASCII bytes, which keeps tokens on UTF-8
/// character boundaries.
const BYTE_CLASSES: [u8; 256] = {
    let mut classes = [0; 256];
    let mut b = 0;
    while b < 128 {
        let byte = b as u8;
        if byte.is_ascii_digit() {
            classes[b] = DIGIT;
        }
        if byte <= b' ' || byte == 127 {
            classes[b] = SEPARATOR;
        }
        b += 1;
    }
    let separators = b"\"'`\\()[]{}<>=,;:/|?&!";
    let mut i = 0;
    while i < separators.len() {
        classes[separators[i] as usize] = SEPARATOR;
        i += 1;
    }
    classes
};
