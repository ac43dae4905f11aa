//! A lenient JSON tokenizer. It checks only the structure, so that a bad value does not fail the document.
//!
//! Strings may contain invalid UTF-8, control characters, unknown escapes and unpaired surrogates. Any word
//! is a literal, such as the `NaN` that Python writes. Skipped values may be nested to any depth.

use memchr::{memchr, memchr2};

use crate::push::json::reader::SyntaxError;

/// A cursor over JSON input.
pub(super) struct Scanner<'a> {
    input: &'a [u8],
    offset: usize,
}

/// An unparsed value.
#[derive(Clone, Copy)]
pub(super) enum Token<'a> {
    /// The content of a string, with its escapes.
    String(&'a [u8]),
    /// The JSON text of any other value.
    Raw(&'a [u8]),
}

impl<'a> Token<'a> {
    pub(super) fn bytes(self) -> &'a [u8] {
        let (Self::String(bytes) | Self::Raw(bytes)) = self;
        bytes
    }
}

impl<'a> Scanner<'a> {
    pub(super) fn new(input: &'a [u8]) -> Self {
        Self { input, offset: 0 }
    }

    /// Skips whitespace and returns the remaining input.
    #[inline]
    pub(super) fn rest(&mut self) -> &'a [u8] {
        let rest = self.input[self.offset..].trim_ascii_start();
        self.offset = self.input.len() - rest.len();
        rest
    }

    /// Returns the input that was consumed since [`Self::rest`] returned `earlier`.
    pub(super) fn consumed_since(&self, earlier: &'a [u8]) -> &'a [u8] {
        &self.input[self.input.len() - earlier.len()..self.offset]
    }

    /// Consumes `token` if it is next, and returns whether it was.
    #[inline]
    pub(super) fn consume(&mut self, token: &[u8]) -> bool {
        let is_next = self.rest().starts_with(token);
        self.offset += if is_next { token.len() } else { 0 };
        is_next
    }

    /// Advances within an array or object. Returns `true` if another element follows, or consumes `close`.
    #[inline]
    pub(super) fn next_element(&mut self, close: u8, first: &mut bool) -> Result<bool, SyntaxError> {
        let is_separated = std::mem::take(first) || self.consume(b",");
        match (self.consume(&[close]), is_separated) {
            (false, false) => Err(self.error("a comma or the closing bracket")),
            (is_closed, _) => Ok(!is_closed),
        }
    }

    /// Reads a key and its colon.
    #[inline]
    pub(super) fn read_key(&mut self) -> Result<&'a [u8], SyntaxError> {
        if !self.consume(b"\"") {
            return Err(self.error("a key"));
        }
        let key = self.read_string_content()?;
        if self.consume(b":") { Ok(key) } else { Err(self.error("a colon")) }
    }

    /// Reads a value of any type.
    pub(super) fn read_token(&mut self) -> Result<Token<'a>, SyntaxError> {
        if self.consume(b"\"") {
            return self.read_string_content().map(Token::String);
        }
        let start = self.rest();
        if let [b'{' | b'[', ..] = start {
            self.skip_container()?;
        } else {
            match start.iter().take_while(|b| b.is_ascii_alphanumeric() || b"+-.".contains(b)).count() {
                0 => return Err(self.error("a value")),
                len => self.offset += len,
            }
        }
        Ok(Token::Raw(self.consumed_since(start)))
    }

    fn skip_container(&mut self) -> Result<(), SyntaxError> {
        let mut depth = 0_usize;
        while let Some(byte) = self.input.get(self.offset) {
            self.offset += 1;
            match byte {
                b'"' => drop(self.read_string_content()?),
                b'{' | b'[' => depth += 1,
                b'}' | b']' if depth == 1 => return Ok(()),
                b'}' | b']' => depth -= 1,
                _ => {}
            }
        }
        Err(self.error("the closing bracket"))
    }

    /// Reads a string whose opening quote has been consumed.
    #[inline]
    fn read_string_content(&mut self) -> Result<&'a [u8], SyntaxError> {
        let mut end = self.offset;
        while let Some(len) = self.input.get(end..).and_then(|rest| memchr2(b'"', b'\\', rest)) {
            end += len;
            if self.input[end] == b'"' {
                let start = std::mem::replace(&mut self.offset, end + 1);
                return Ok(&self.input[start..end]);
            }
            end += 2;
        }
        Err(self.error("the end of a string"))
    }

    pub(super) fn error(&self, expected: &'static str) -> SyntaxError {
        SyntaxError::new(self.offset, expected)
    }
}

/// Appends the unescaped content of a string, which is never longer. An unpaired surrogate becomes U+FFFD,
/// and an unknown escape stays as it is.
pub(super) fn unescape(mut text: &[u8], out: &mut Vec<u8>) {
    let code_unit = |text: &[u8]| {
        let digits = text.strip_prefix(b"\\u")?.get(..4)?;
        digits
            .iter()
            .try_fold(0, |unit: u16, digit| Some(unit << 4 | char::from(*digit).to_digit(16)? as u16))
    };
    while let Some(backslash) = memchr(b'\\', text) {
        out.extend_from_slice(&text[..backslash]);
        text = &text[backslash..];
        let (character, len) = match (text.get(1), code_unit(text)) {
            (_, Some(unit)) => match char::decode_utf16([unit, code_unit(&text[6..]).unwrap_or(0)]).next() {
                Some(Ok(character)) => (character, 6 * character.len_utf16()),
                _ => (char::REPLACEMENT_CHARACTER, 6),
            },
            (Some(byte @ (b'"' | b'\\' | b'/')), _) => (char::from(*byte), 2),
            (Some(b'b'), _) => ('\u{8}', 2),
            (Some(b'f'), _) => ('\u{c}', 2),
            (Some(b'n'), _) => ('\n', 2),
            (Some(b'r'), _) => ('\r', 2),
            (Some(b't'), _) => ('\t', 2),
            _ => ('\\', 1),
        };
        out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        text = &text[len..];
    }
    out.extend_from_slice(text);
}
