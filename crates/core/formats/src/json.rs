//! A JSON pull parser (RFC 8259). The caller reads what it expects and skips the rest; no tree is built.
//!
//! By default it is as strict as Go's decoders. [`Reader::lenient`] accepts common mistakes of log producers.

use std::ops::Range;

use memchr::memchr2;
use skald_model::Timestamp;

/// Maximum nesting depth of skipped values.
const MAX_DEPTH: u32 = 1000;

/// The UTF-16 code units that start a surrogate pair.
pub(crate) const HIGH_SURROGATES: Range<u32> = 0xd800..0xdc00;
/// The UTF-16 code units that end a surrogate pair.
pub(crate) const LOW_SURROGATES: Range<u32> = 0xdc00..0xe000;

/// A JSON syntax error: the byte offset and a description of the expected token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed JSON at byte {offset}: expected {expected}")]
pub(crate) struct SyntaxError {
    offset: usize,
    expected: &'static str,
}

impl SyntaxError {
    pub(crate) fn new(offset: usize, expected: &'static str) -> Self {
        Self { offset, expected }
    }
}

/// A cursor over JSON input. It passes invalid UTF-8 through.
#[derive(Clone)]
pub(crate) struct Reader<'a> {
    input: &'a [u8],
    offset: usize,
    is_lenient: bool,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(input: &'a [u8]) -> Self {
        Self { input, offset: 0, is_lenient: false }
    }

    /// Creates a reader that also accepts `NaN`, `Infinity` and `-Infinity`, as Python writes them. In strings, it
    /// keeps raw control characters and invalid escapes, and replaces unpaired surrogates with U+FFFD.
    pub(crate) fn lenient(input: &'a [u8]) -> Self {
        Self { is_lenient: true, ..Self::new(input) }
    }

    /// Returns the current byte offset.
    pub(crate) fn offset(&self) -> usize {
        self.offset
    }

    /// Returns the total length of the input, in bytes.
    pub(crate) fn len(&self) -> usize {
        self.input.len()
    }

    /// Consumes `byte`, or fails with `expected` as the description.
    pub(crate) fn expect_byte(&mut self, byte: u8, expected: &'static str) -> Result<(), SyntaxError> {
        if self.peek() != Some(byte) {
            return Err(self.error(expected));
        }
        self.offset += 1;
        Ok(())
    }

    /// Advances within an array or object. Returns `true` if another element follows, or consumes `close` and
    /// returns `false`. Before every element but the `first`, consumes a comma.
    #[inline]
    pub(crate) fn next_element(&mut self, close: u8, first: &mut bool) -> Result<bool, SyntaxError> {
        match self.peek() {
            Some(b) if b == close => {
                self.offset += 1;
                Ok(false)
            }
            Some(_) if std::mem::take(first) => Ok(true),
            Some(b',') => {
                self.offset += 1;
                Ok(true)
            }
            _ => Err(self.error("a comma or the closing bracket")),
        }
    }

    /// Checks that only whitespace remains.
    pub(crate) fn expect_end(&mut self) -> Result<(), SyntaxError> {
        if self.peek().is_some() { Err(self.error("end of input")) } else { Ok(()) }
    }

    /// Consumes the colon after a key.
    pub(crate) fn expect_colon(&mut self) -> Result<(), SyntaxError> {
        self.expect_byte(b':', "a colon")
    }

    /// Consumes `null` if it is the next token, and returns whether it was.
    pub(crate) fn consume_null(&mut self) -> Result<bool, SyntaxError> {
        if self.peek() != Some(b'n') {
            return Ok(false);
        }
        self.expect_literal(b"null")?;
        Ok(true)
    }

    /// Returns `true` if the next token is a string.
    pub(crate) fn is_at_string(&mut self) -> bool {
        self.peek() == Some(b'"')
    }

    /// Reads a string and appends its unescaped content to `out`.
    #[inline]
    pub(crate) fn read_string(
        &mut self,
        out: &mut Vec<u8>,
        expected: &'static str,
    ) -> Result<(), SyntaxError> {
        self.expect_byte(b'"', expected)?;
        loop {
            let chunk = self.read_unescaped()?;
            out.extend_from_slice(chunk);
            if self.input[self.offset - 1] == b'"' {
                return Ok(());
            }
            self.read_escape(out)?;
            self.read_dense_quotes(out);
        }
    }

    /// A fast path for strings with many `\"` escapes, such as a log line that is itself JSON. There, calling
    /// `memchr` and `memcpy` for the few bytes between two escapes would be slow.
    ///
    /// It copies one *word* of eight bytes at a time, and then truncates `out` to the part before the first special
    /// byte. It returns to the general path at any special byte other than `\"`, or when the escapes become rare.
    fn read_dense_quotes(&mut self, out: &mut Vec<u8>) {
        /// The number of consecutive words without an escape after which the general path takes over.
        const MAX_PLAIN_WORDS: usize = 6;

        let mut rest = &self.input[self.offset..];
        let mut plain_words = 0;
        while plain_words < MAX_PLAIN_WORDS
            && let Some(word) = rest.first_chunk::<8>()
        {
            let plain_len = plain_prefix_len(*word);
            let start = out.len();
            out.extend_from_slice(word);
            rest = &rest[plain_len..];

            if plain_len == word.len() {
                plain_words += 1;
            } else if let [b'\\', b'"', after @ ..] = rest {
                out[start + plain_len] = b'"';
                out.truncate(start + plain_len + 1);
                rest = after;
                plain_words = 0;
            } else {
                out.truncate(start + plain_len);
                break;
            }
        }
        self.offset = self.input.len() - rest.len();
    }

    /// Consumes input through the next quote or backslash, and returns the bytes before it.
    #[inline]
    fn read_unescaped(&mut self) -> Result<&'a [u8], SyntaxError> {
        let rest = &self.input[self.offset..];
        let Some(len) = memchr2(b'"', b'\\', rest) else {
            self.offset = self.input.len();
            return Err(self.error("the end of a string"));
        };

        let chunk = &rest[..len];
        // `fold` does not short-circuit like `any`, so the compiler can vectorize it.
        if !self.is_lenient && chunk.iter().fold(false, |found, b| found | (*b < 0x20)) {
            return Err(self.error("no control character in a string"));
        }
        self.offset += len + 1;
        Ok(chunk)
    }

    /// Reads an escape sequence whose backslash has been consumed.
    fn read_escape(&mut self, out: &mut Vec<u8>) -> Result<(), SyntaxError> {
        let b = self.input.get(self.offset).copied().ok_or(self.error("an escape"))?;
        self.offset += 1;

        let byte = match b {
            b'"' | b'\\' | b'/' => b,
            b'b' => 0x08, // Backspace.
            b'f' => 0x0c, // Form feed.
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            b'u' => return self.read_unicode_escape(out),
            _ if self.is_lenient => {
                // Keep the backslash, and read the byte after it as ordinary text.
                self.offset -= 1;
                b'\\'
            }
            _ => return Err(self.error("a valid escape sequence")),
        };
        out.push(byte);
        Ok(())
    }

    fn read_unicode_escape(&mut self, out: &mut Vec<u8>) -> Result<(), SyntaxError> {
        let start = self.offset;
        match self.read_escaped_char() {
            Ok(c) => out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
            Err(error) if !self.is_lenient => return Err(error),
            Err(_) => {
                // Four valid digits are an unpaired surrogate, which is replaced. Anything else is kept as text.
                self.offset = start;
                let text = if self.read_hex4().is_ok() { "\u{fffd}" } else { "\\u" };
                out.extend_from_slice(text.as_bytes());
            }
        }
        Ok(())
    }

    fn read_escaped_char(&mut self) -> Result<char, SyntaxError> {
        let mut code = self.read_hex4()?;
        // A UTF-16 high surrogate combines with the low surrogate in the next escape.
        if HIGH_SURROGATES.contains(&code) && self.input[self.offset..].starts_with(b"\\u") {
            self.offset += 2;
            let low = self.read_hex4()?;
            if !LOW_SURROGATES.contains(&low) {
                return Err(self.error("a surrogate pair"));
            }
            code = 0x10000 + ((code - HIGH_SURROGATES.start) << 10) + (low - LOW_SURROGATES.start);
        }
        char::from_u32(code).ok_or(self.error("a surrogate pair"))
    }

    fn read_hex4(&mut self) -> Result<u32, SyntaxError> {
        let digits =
            self.input.get(self.offset..self.offset + 4).ok_or(self.error("four hexadecimal digits"))?;
        let mut code = 0;
        for &digit in digits {
            let value = char::from(digit).to_digit(16).ok_or(self.error("four hexadecimal digits"))?;
            code = code * 16 + value;
        }
        self.offset += 4;
        Ok(code)
    }

    /// Reads a string that holds a decimal integer.
    #[inline]
    pub(crate) fn read_quoted_integer(&mut self, expected: &'static str) -> Result<Timestamp, SyntaxError> {
        self.expect_byte(b'"', expected)?;
        let start = self.offset;
        let negative = self.consume_any(b"-");
        let digits_start = self.offset;

        // A timestamp has nineteen digits. Read the first sixteen of a positive number without overflow checks,
        // which they do not need.
        let mut value = 0i64;
        if let Some(digits) = self.input[self.offset..].first_chunk::<16>()
            && digits.iter().fold(!negative, |all, digit| all & digit.is_ascii_digit())
        {
            value = digits.iter().fold(0, |value, digit| 10 * value + i64::from(digit - b'0'));
            self.offset += digits.len();
        }

        while let Some(d) = self.input.get(self.offset).filter(|b| b.is_ascii_digit()) {
            let digit = i64::from(d - b'0');
            value = value
                .checked_mul(10)
                .and_then(|v| if negative { v.checked_sub(digit) } else { v.checked_add(digit) })
                .ok_or(SyntaxError::new(start, expected))?;
            self.offset += 1;
        }

        if self.offset == digits_start || self.input.get(self.offset) != Some(&b'"') {
            return Err(SyntaxError::new(start, expected));
        }
        self.offset += 1;
        Ok(value)
    }

    /// Reads a value of any type and returns its raw JSON.
    pub(crate) fn read_raw(&mut self) -> Result<&'a [u8], SyntaxError> {
        // Skip whitespace.
        self.peek();
        let start = self.offset;
        self.skip_value()?;
        Ok(&self.input[start..self.offset])
    }

    /// Like [`Self::read_raw`], but checks only where the value ends. Any word is a literal, and nesting is unlimited.
    pub(crate) fn read_unvalidated(&mut self) -> Result<&'a [u8], SyntaxError> {
        let rest = self.rest();
        match rest {
            [b'"', ..] => self.skip_string()?,
            [b'{' | b'[', ..] => self.skip_brackets()?,
            _ => match rest.iter().take_while(|b| b.is_ascii_alphanumeric() || b"+-.".contains(b)).count() {
                0 => return Err(self.error("a value")),
                len => self.offset += len,
            },
        }
        Ok(self.consumed_since(rest))
    }

    fn skip_brackets(&mut self) -> Result<(), SyntaxError> {
        let mut depth = 0_usize;
        loop {
            match self.peek().ok_or(self.error("the closing bracket"))? {
                b'"' => {
                    self.skip_string()?;
                    continue;
                }
                b'{' | b'[' => depth += 1,
                b'}' | b']' => depth -= 1,
                _ => {}
            }

            self.offset += 1;
            if depth == 0 {
                return Ok(());
            }
        }
    }

    /// Skips whitespace and returns the remaining input.
    #[inline]
    pub(crate) fn rest(&mut self) -> &'a [u8] {
        self.peek();
        &self.input[self.offset..]
    }

    /// Returns the input that was consumed since [`Self::rest`] returned `earlier`.
    pub(crate) fn consumed_since(&self, earlier: &'a [u8]) -> &'a [u8] {
        &self.input[self.input.len() - earlier.len()..self.offset]
    }

    /// Consumes `token` if it is next, and returns whether it was.
    #[inline]
    pub(crate) fn consume(&mut self, token: &[u8]) -> bool {
        let is_next = self.rest().starts_with(token);
        if is_next {
            self.offset += token.len();
        }
        is_next
    }

    /// Validates and skips a value of any type.
    pub(crate) fn skip_value(&mut self) -> Result<(), SyntaxError> {
        self.skip_nested(0)
    }

    fn skip_nested(&mut self, depth: u32) -> Result<(), SyntaxError> {
        if depth > MAX_DEPTH {
            return Err(self.error("less nesting"));
        }

        match self.peek() {
            Some(b'"') => self.skip_string(),
            Some(b'{') => self.skip_object(depth),
            Some(b'[') => self.skip_array(depth),
            Some(b't') => self.expect_literal(b"true"),
            Some(b'f') => self.expect_literal(b"false"),
            Some(b'n') => self.expect_literal(b"null"),
            Some(b'N') if self.is_lenient => self.expect_literal(b"NaN"),
            Some(b'I') if self.is_lenient => self.expect_literal(b"Infinity"),
            Some(b'-') if self.is_lenient && self.input.get(self.offset + 1) == Some(&b'I') => {
                self.expect_literal(b"-Infinity")
            }
            Some(b'-' | b'0'..=b'9') => self.skip_number(),
            _ => Err(self.error("a value")),
        }
    }

    #[inline]
    fn skip_object(&mut self, depth: u32) -> Result<(), SyntaxError> {
        self.offset += 1;
        let mut first = true;
        while self.next_element(b'}', &mut first)? {
            if !self.is_at_string() {
                return Err(self.error("a key"));
            }
            self.skip_string()?;
            self.expect_colon()?;
            self.skip_nested(depth + 1)?;
        }
        Ok(())
    }

    #[inline]
    fn skip_array(&mut self, depth: u32) -> Result<(), SyntaxError> {
        self.offset += 1;
        let mut first = true;
        while self.next_element(b']', &mut first)? {
            self.skip_nested(depth + 1)?;
        }
        Ok(())
    }

    fn skip_string(&mut self) -> Result<(), SyntaxError> {
        self.offset += 1;
        let mut sink = Vec::new();
        loop {
            self.read_unescaped()?;
            if self.input[self.offset - 1] == b'"' {
                return Ok(());
            }
            sink.clear();
            self.read_escape(&mut sink)?;
        }
    }

    fn skip_number(&mut self) -> Result<(), SyntaxError> {
        self.consume_any(b"-");
        if !self.consume_any(b"0") {
            self.skip_digits()?;
        }

        if self.consume_any(b".") {
            self.skip_digits()?;
        }
        if self.consume_any(b"eE") {
            self.consume_any(b"+-");
            self.skip_digits()?;
        }
        Ok(())
    }

    #[inline]
    fn skip_digits(&mut self) -> Result<(), SyntaxError> {
        let len = self.input[self.offset..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        if len == 0 {
            return Err(self.error("a digit"));
        }
        self.offset += len;
        Ok(())
    }

    /// Consumes the next byte if it is one of `bytes`, and returns whether it was. Skips no whitespace.
    #[inline]
    fn consume_any<const N: usize>(&mut self, bytes: &[u8; N]) -> bool {
        let is_next = self.input.get(self.offset).is_some_and(|next| bytes.contains(next));
        if is_next {
            self.offset += 1;
        }
        is_next
    }

    fn expect_literal(&mut self, literal: &[u8]) -> Result<(), SyntaxError> {
        if !self.input[self.offset..].starts_with(literal) {
            return Err(self.error("a value"));
        }
        self.offset += literal.len();
        Ok(())
    }

    /// Skips whitespace and returns the next byte without consuming it.
    #[inline]
    fn peek(&mut self) -> Option<u8> {
        loop {
            let b = *self.input.get(self.offset)?;
            if !matches!(b, b' ' | b'\t' | b'\n' | b'\r') {
                return Some(b);
            }
            self.offset += 1;
        }
    }

    pub(crate) fn error(&self, expected: &'static str) -> SyntaxError {
        SyntaxError { offset: self.offset, expected }
    }
}

/// Returns the number of bytes before the first quote, backslash or control character.
#[inline]
fn plain_prefix_len(bytes: [u8; 8]) -> usize {
    let word = u64::from_le_bytes(bytes);
    let special = bytes_equal(word, b'"') | bytes_equal(word, b'\\') | bytes_below(word, b' ');
    special.trailing_zeros() as usize / 8
}

/// Returns a mask whose lowest set bit is the high bit of the first byte of `word` that equals `byte`.
#[inline]
fn bytes_equal(word: u64, byte: u8) -> u64 {
    bytes_below(word ^ repeated(byte), 1)
}

/// Returns a mask whose lowest set bit is the high bit of the first byte of `word` that is below `limit`.
#[inline]
fn bytes_below(word: u64, limit: u8) -> u64 {
    // Tests all eight bytes at once. The subtraction sets the high bit of a byte that is below `limit`, and `!word`
    // excludes bytes whose high bit was already set. A borrow can only falsify the bytes after the first match.
    word.wrapping_sub(repeated(limit)) & !word & repeated(0x80)
}

#[inline]
fn repeated(byte: u8) -> u64 {
    u64::from_le_bytes([byte; 8])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn reads_strings_like_serde(content in r#"(\\"|\\"|\\"|[a-z !#é]{1,60}|[:,]|\\\\|\\n|\\u00e9){0,30}\x1f?"#) {
            let json = format!("\"{content}\"");
            let input = format!("{json},\"the next value\"");

            let mut text = Vec::new();
            let result = Reader::new(input.as_bytes()).read_string(&mut text, "a string");
            let expected = serde_json::from_str::<String>(&json).ok().map(String::into_bytes);
            prop_assert_eq!(result.is_ok().then_some(text), expected);
        }

        #[test]
        fn reads_integers_like_std(digits in "-?[0-9]{1,21}") {
            let input = format!("\"{digits}\",\"1234567890123456\"");
            prop_assert_eq!(Reader::new(input.as_bytes()).read_quoted_integer("a number").ok(), digits.parse().ok());
        }
    }
}
