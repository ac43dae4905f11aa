//! The LogQL lexer. It reproduces Go's `text/scanner`, including source positions, and adds LogQL's tokens.
//!
//! Tokens that extend past what Go's scanner consumes (durations, byte sizes, ranges and multi-character
//! operators) report line 0. Loki does the same, and the line number appears in its error messages.

use skald_gotext::strings::unquote;
use skald_model::label_text::name_char;

use super::grammar::{Grammar, Token};
use crate::error::ParseError;
use crate::units;

/// A token with its source position and value.
#[derive(Clone, Debug)]
pub(crate) struct Lexeme<'a> {
    pub token: Token,
    pub line: usize,
    pub column: usize,
    pub value: Value<'a>,
}

/// The value of a token.
#[derive(Clone, Debug)]
pub(crate) enum Value<'a> {
    /// The text of an identifier, number, flag or operator.
    Text(&'a str),
    /// A string literal, unquoted and unescaped.
    String(String),
    /// A duration in nanoseconds.
    Duration(i64),
    /// A byte size.
    Bytes(u64),
}

/// Splits a query into tokens.
pub(crate) struct Lexer<'a> {
    grammar: &'a Grammar,
    source: &'a str,
    offset: usize,
    line: usize,
    /// The number of characters consumed on the current line.
    column: usize,
}

/// The token classes of Go's scanner.
enum TokenKind {
    End,
    Identifier,
    Number,
    String,
    Other,
}

impl<'a> Lexer<'a> {
    pub(crate) fn new(grammar: &'a Grammar, source: &'a str) -> Self {
        Self { grammar, source, offset: 0, line: 1, column: 0 }
    }

    /// Returns the next token, or `$end` at the end of the input.
    pub(crate) fn next_lexeme(&mut self) -> Result<Lexeme<'a>, ParseError> {
        loop {
            self.skip_space_and_comments()?;
            let (line, column) = if self.source.is_empty() { (0, 0) } else { (self.line, self.column + 1) };
            let start = self.offset;
            let scanned = self.scan().map_err(|m| ParseError::at(m, line, column))?;
            let text = &self.source[start..self.offset];
            let emit = |token: &str, line: usize, value: Value<'a>| {
                Ok(Lexeme { token: self.grammar.token(token), line, column, value })
            };
            match scanned {
                TokenKind::End => return emit("$end", line, Value::Text("")),
                TokenKind::String => {
                    let value =
                        unquote(text).ok_or_else(|| ParseError::at("invalid syntax", line, column))?;
                    return emit("STRING", line, Value::String(value));
                }
                TokenKind::Number => {
                    if let Some((len, nanos)) = self.peek_duration(text) {
                        self.advance(len);
                        return Ok(self.lexeme("DURATION", 0, column, Value::Duration(nanos)));
                    }
                    if let Some((len, bytes)) = self.peek_byte_size(text) {
                        self.advance(len);
                        return Ok(self.lexeme("BYTES", 0, column, Value::Bytes(bytes)));
                    }
                    return emit("NUMBER", line, Value::Text(text));
                }
                TokenKind::Identifier => {
                    let token = self.classify_word(text);
                    return Ok(Lexeme { token, line, column, value: Value::Text(text) });
                }
                TokenKind::Other => {}
            }
            match text {
                "#" => {
                    let len = self.rest().find('\n').unwrap_or(self.rest().len());
                    self.advance(len);
                    continue;
                }
                "[" => return self.scan_range(column),
                "-" => {
                    if let Some(flag) = ["--strict", "--keep-empty"].into_iter().find(|f| self.is_at_flag(f))
                    {
                        self.advance(flag.len() - 1);
                        return Ok(self.lexeme("FUNCTION_FLAG", 0, column, Value::Text(flag)));
                    }
                    if let Some((len, nanos)) = self.peek_duration(text) {
                        self.advance(len);
                        return Ok(self.lexeme("DURATION", 0, column, Value::Duration(nanos)));
                    }
                }
                _ => {}
            }
            if let Some(next) = self.rest().chars().next() {
                let end = self.offset + next.len_utf8();
                let two_chars = &self.source[start..end];
                if two_chars.len() == 2 && self.grammar.punctuation(two_chars).is_some() {
                    self.advance(next.len_utf8());
                    return Ok(self.lexeme(two_chars, 0, column, Value::Text(two_chars)));
                }
            }
            // As in Loki, unrecognized characters are identifiers.
            let token = self.grammar.punctuation(text).unwrap_or_else(|| self.grammar.token("IDENTIFIER"));
            return Ok(Lexeme { token, line, column, value: Value::Text(text) });
        }
    }

    fn lexeme(&self, token: &str, line: usize, column: usize, value: Value<'a>) -> Lexeme<'a> {
        Lexeme { token: self.grammar.token(token), line, column, value }
    }

    fn rest(&self) -> &'a str {
        &self.source[self.offset..]
    }

    fn peek(&self) -> Option<char> {
        self.rest().chars().next()
    }

    fn bump(&mut self) -> Option<char> {
        let c = self.peek()?;
        self.offset += c.len_utf8();
        if c == '\n' {
            self.line += 1;
            self.column = 0;
        } else {
            self.column += 1;
        }
        Some(c)
    }

    /// Consumes `len` bytes.
    fn advance(&mut self, len: usize) {
        let end = self.offset + len;
        while self.offset < end && self.bump().is_some() {}
    }

    fn skip_while(&mut self, accept: impl Fn(char) -> bool) -> usize {
        let start = self.offset;
        while self.peek().is_some_and(&accept) {
            self.bump();
        }
        self.offset - start
    }

    fn skip_space_and_comments(&mut self) -> Result<(), ParseError> {
        loop {
            self.skip_while(|c| matches!(c, ' ' | '\t' | '\n' | '\r'));
            if self.rest().starts_with("//") {
                self.skip_while(|c| c != '\n');
            } else if self.rest().starts_with("/*") {
                let line = self.line;
                let column = self.column + 1;
                match self.rest()[2..].find("*/") {
                    Some(len) => self.advance(len + 4),
                    None => return Err(ParseError::at("comment not terminated", line, column)),
                }
            } else {
                return Ok(());
            }
        }
    }

    fn scan(&mut self) -> Result<TokenKind, String> {
        let Some(c) = self.peek() else { return Ok(TokenKind::End) };
        match c {
            c if c == '_' || c.is_alphabetic() => {
                self.skip_while(|c| c.is_alphanumeric() || name_char(c) == c);
                Ok(TokenKind::Identifier)
            }
            '0'..='9' => self.scan_number().map(|()| TokenKind::Number),
            '.' if self.rest()[1..].starts_with(|c: char| c.is_ascii_digit()) => {
                self.scan_number().map(|()| TokenKind::Number)
            }
            '"' => self.scan_quoted('"').map(|_| TokenKind::String),
            '\'' => match self.scan_quoted('\'')? {
                1 => Ok(TokenKind::Other),
                _ => Err("invalid char literal".into()),
            },
            '`' => {
                self.bump();
                self.skip_while(|c| c != '`');
                self.bump().map(|_| TokenKind::String).ok_or_else(|| "literal not terminated".into())
            }
            '\0' => Err("invalid character NUL".into()),
            _ => {
                self.bump();
                Ok(TokenKind::Other)
            }
        }
    }

    /// Scans a string or character literal and returns its length in characters.
    fn scan_quoted(&mut self, quote: char) -> Result<usize, String> {
        self.bump();
        let mut count = 0;
        loop {
            match self.peek() {
                None | Some('\n') => return Err("literal not terminated".into()),
                Some(c) if c == quote => {
                    self.bump();
                    return Ok(count);
                }
                Some('\\') => {
                    self.bump();
                    let escape = self.peek();
                    let (digits, base) = match escape {
                        Some('0'..='7') => (3, 8),
                        Some('x') => (2, 16),
                        Some('u') => (4, 16),
                        Some('U') => (8, 16),
                        Some('a' | 'b' | 'f' | 'n' | 'r' | 't' | 'v' | '\\') => (0, 10),
                        Some(c) if c == quote => (0, 10),
                        _ => return Err("invalid char escape".into()),
                    };
                    if base != 8 {
                        self.bump();
                    }
                    for _ in 0..digits {
                        if !self.peek().is_some_and(|c| c.is_digit(base)) {
                            return Err("invalid char escape".into());
                        }
                        self.bump();
                    }
                }
                Some(_) => {
                    self.bump();
                }
            }
            count += 1;
        }
    }

    /// Scans a Go number literal, with the error messages of Go's scanner.
    fn scan_number(&mut self) -> Result<(), String> {
        let start = self.offset;
        let mut base = 10;
        let mut name = "decimal literal";
        let mut has_digits = false;
        if self.peek() == Some('0') {
            self.bump();
            (base, name, has_digits) = match self.peek() {
                Some('x' | 'X') => (16, "hexadecimal literal", false),
                Some('o' | 'O') => (8, "octal literal", false),
                Some('b' | 'B') => (2, "binary literal", false),
                _ => (8, "octal literal", true),
            };
            if !has_digits {
                self.bump();
            }
        }
        let prefixed = base != 10 && !has_digits;
        let is_digit =
            |c: char| if base == 16 { c.is_ascii_hexdigit() } else { c.is_ascii_digit() } || c == '_';
        let integer_start = self.offset;
        self.skip_while(is_digit);
        // An out-of-range digit is an error only in an integer: `08` is invalid, but `08.5` is a decimal
        // float.
        let mut invalid = self.source[integer_start..self.offset]
            .chars()
            .find(|c| base < 10 && c.to_digit(base).is_none() && *c != '_');
        has_digits |= self.source[integer_start..self.offset].contains(|c| c != '_');
        let mut is_float = false;
        if self.peek() == Some('.') {
            self.bump();
            is_float = true;
            if prefixed && base != 16 {
                return Err(format!("invalid radix point in {name}"));
            }
            let fraction_start = self.offset;
            self.skip_while(is_digit);
            has_digits |= self.source[fraction_start..self.offset].contains(|c| c != '_');
        }
        if !has_digits {
            return Err(format!("{name} has no digits"));
        }
        match self.peek() {
            Some(e @ ('e' | 'E')) if prefixed => {
                return Err(format!("'{e}' exponent requires decimal mantissa"));
            }
            Some(e @ ('p' | 'P')) if base != 16 => {
                return Err(format!("'{e}' exponent requires hexadecimal mantissa"));
            }
            Some('e' | 'E' | 'p' | 'P') => {
                self.bump();
                is_float = true;
                if matches!(self.peek(), Some('+' | '-')) {
                    self.bump();
                }
                if self.skip_while(|c| c.is_ascii_digit() || c == '_') == 0 {
                    return Err("exponent has no digits".into());
                }
            }
            _ if base == 16 && is_float => return Err("hexadecimal mantissa requires a 'p' exponent".into()),
            _ => {}
        }
        if is_float {
            invalid = None;
        }
        if let Some(c) = invalid {
            return Err(format!("invalid digit '{c}' in {name}"));
        }
        let text = &self.source[start..self.offset];
        if text.contains("__") || text.ends_with('_') || text.contains("_.") || text.contains("._") {
            return Err("'_' must separate successive digits".into());
        }
        Ok(())
    }

    /// Tries to extend `number` to a duration. Returns the suffix's byte length and the nanoseconds.
    fn peek_duration(&self, number: &str) -> Option<(usize, i64)> {
        let rest = self.rest();
        let is_suffix_char = |c: char| {
            c.is_numeric() || matches!(c, 'n' | 'u' | 'µ' | 'm' | 's' | 'h' | 'd' | 'w' | 'y' | '.')
        };
        let len = rest.find(|c: char| !is_suffix_char(c)).unwrap_or(rest.len());
        if len == 0 {
            return None;
        }
        let text = format!("{number}{}", &rest[..len]);
        // Try the Prometheus duration format first, then Go's.
        let nanos = units::parse_prometheus_duration(&text).or_else(|_| units::parse_go_duration(&text));
        nanos.ok().map(|nanos| (len, nanos))
    }

    /// Tries to extend `number` to a byte size. Returns the suffix length and the parsed size.
    fn peek_byte_size(&self, number: &str) -> Option<(usize, u64)> {
        let rest = self.rest();
        let is_suffix_char = |c: char| {
            c.is_numeric()
                || matches!(c, 'B' | 'i' | 'k' | 'K' | 'M' | 'g' | 'G' | 't' | 'T' | 'p' | 'P' | '.')
        };
        let len = rest.find(|c: char| !is_suffix_char(c)).unwrap_or(rest.len());
        if len == 0 {
            return None;
        }
        units::parse_bytes(&format!("{number}{}", &rest[..len])).ok().map(|bytes| (len, bytes))
    }

    fn is_at_flag(&self, flag: &str) -> bool {
        let rest = self.rest();
        let len = rest.find(|c: char| !c.is_alphabetic() && c != '-').unwrap_or(rest.len());
        rest[..len] == flag[1..]
    }

    /// Scans a range such as `[5m]`. The opening bracket has already been consumed.
    fn scan_range(&mut self, column: usize) -> Result<Lexeme<'a>, ParseError> {
        let Some(len) = self.rest().find(']') else {
            self.advance(self.rest().len());
            return Err(ParseError::at("missing closing ']' in duration", 0, column));
        };
        let text = &self.rest()[..len];
        self.advance(len + 1);
        let nanos =
            units::parse_prometheus_duration(text).map_err(|m| ParseError::at(m.to_string(), 0, column))?;
        Ok(self.lexeme("RANGE", 0, column, Value::Duration(nanos)))
    }

    /// Classifies a word as a function, keyword or identifier. Function names are reserved only in calls.
    fn classify_word(&self, text: &str) -> Token {
        let lower = text.to_lowercase();
        if let Some(token) = self.grammar.function(&lower) {
            return if self.is_call_position() { token } else { self.grammar.token("IDENTIFIER") };
        }
        self.grammar.keyword(&lower).unwrap_or_else(|| self.grammar.token("IDENTIFIER"))
    }

    /// Returns `true` if `(`, `by (` or `without (` follows.
    fn is_call_position(&self) -> bool {
        let rest = self.rest().trim_start();
        if rest.starts_with('(') {
            return true;
        }
        ["by", "without"].into_iter().any(|word| {
            rest.get(..word.len()).is_some_and(|w| w.eq_ignore_ascii_case(word))
                && rest[word.len()..].trim_start().starts_with('(')
        })
    }
}
