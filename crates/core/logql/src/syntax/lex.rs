//! The LogQL lexer. It reproduces Go's `text/scanner`, including source positions, and adds LogQL's tokens.
//!
//! Tokens that extend past what Go's scanner consumes (durations, byte sizes, ranges and multi-character
//! operators) report line 0. Loki does the same, and the line number appears in its error messages.

use skald_literals::strings::unquote;
use skald_model::label_text::name_char;

use super::grammar::{Grammar, Token};
use crate::error::ParseError;
use crate::units;

/// The line of a token that extends past what Go's scanner consumes.
const NO_LINE: usize = 0;
/// The letters that may continue a number as a duration.
const DURATION_LETTERS: &str = "nuµmshdwy";
/// The letters that may continue a number as a byte size.
const BYTE_SIZE_LETTERS: &str = "BikKMgGtTpP";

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

/// The errors of Go's scanner.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ScanError(String);

const UNTERMINATED_LITERAL: &str = "literal not terminated";
const INVALID_ESCAPE: &str = "invalid char escape";

/// The notation of a number literal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Radix {
    Decimal,
    /// Octal for an integer, and decimal for a float.
    LeadingZero,
    Binary,
    Octal,
    Hexadecimal,
}

impl Radix {
    fn from_prefix(literal: &str) -> Self {
        match literal.as_bytes() {
            [b'0', b'x' | b'X', ..] => Self::Hexadecimal,
            [b'0', b'o' | b'O', ..] => Self::Octal,
            [b'0', b'b' | b'B', ..] => Self::Binary,
            [b'0', ..] => Self::LeadingZero,
            _ => Self::Decimal,
        }
    }

    fn has_letter_prefix(self) -> bool {
        matches!(self, Self::Binary | Self::Octal | Self::Hexadecimal)
    }

    fn base(self) -> u32 {
        match self {
            Self::Binary => 2,
            Self::LeadingZero | Self::Octal => 8,
            Self::Decimal => 10,
            Self::Hexadecimal => 16,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Binary => "binary",
            Self::LeadingZero | Self::Octal => "octal",
            Self::Decimal => "decimal",
            Self::Hexadecimal => "hexadecimal",
        }
    }
}

impl<'a> Lexer<'a> {
    pub(crate) fn new(grammar: &'a Grammar, source: &'a str) -> Self {
        Self { grammar, source, offset: 0, line: 1, column: 0 }
    }

    /// Returns the next token, or `$end` at the end of the input.
    pub(crate) fn next_lexeme(&mut self) -> Result<Lexeme<'a>, ParseError> {
        if self.source.is_empty() {
            // An empty query has no position to report.
            return Ok(self.lexeme("$end", 0, 0, Value::Text("")));
        }
        self.skip_space_and_comments()?;

        let line = self.line;
        let column = self.column + 1;
        let start = self.offset;
        let kind = self.scan().map_err(|error| ParseError::at(error.to_string(), line, column))?;
        let text = &self.source[start..self.offset];

        let token = match kind {
            TokenKind::End => self.grammar.token("$end"),
            TokenKind::Identifier => self.classify_word(text),
            TokenKind::String => {
                let value = unquote(text).ok_or_else(|| ParseError::at("invalid syntax", line, column))?;
                return Ok(self.lexeme("STRING", line, column, Value::String(value)));
            }
            TokenKind::Number => {
                if let Some(quantity) =
                    self.scan_duration(text, column).or_else(|| self.scan_byte_size(text, column))
                {
                    return Ok(quantity);
                }
                self.grammar.token("NUMBER")
            }
            TokenKind::Other if text == "[" => return self.scan_range(column),
            TokenKind::Other => {
                if let Some(longer) = self.extend_symbol(start, column) {
                    return Ok(longer);
                }
                // As in Loki, unrecognized characters are identifiers.
                self.grammar.punctuation(text).unwrap_or_else(|| self.grammar.token("IDENTIFIER"))
            }
        };
        Ok(Lexeme { token, line, column, value: Value::Text(text) })
    }

    /// Tries to extend the symbol scanned since `start` to a flag, a negative duration or a two-character operator.
    fn extend_symbol(&mut self, start: usize, column: usize) -> Option<Lexeme<'a>> {
        let symbol = &self.source[start..self.offset];
        if symbol == "-"
            && let Some(lexeme) = self.scan_flag(column).or_else(|| self.scan_duration(symbol, column))
        {
            return Some(lexeme);
        }

        // The inclusive range adds the next byte to the symbol.
        let operator = self.source.get(start..=self.offset)?;
        let token = self.grammar.punctuation(operator)?;
        self.bump();
        Some(Lexeme { token, line: NO_LINE, column, value: Value::Text(operator) })
    }

    fn lexeme(&self, token: &str, line: usize, column: usize, value: Value<'a>) -> Lexeme<'a> {
        Lexeme { token: self.grammar.token(token), line, column, value }
    }

    pub(crate) fn rest(&self) -> &'a str {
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

    /// Consumes and returns the characters that `accept` matches.
    fn skip_while(&mut self, accept: impl Fn(char) -> bool) -> &'a str {
        let start = self.offset;
        while self.peek().is_some_and(&accept) {
            self.bump();
        }
        &self.source[start..self.offset]
    }

    fn skip_space_and_comments(&mut self) -> Result<(), ParseError> {
        loop {
            self.skip_while(|c| matches!(c, ' ' | '\t' | '\n' | '\r'));
            if self.rest().starts_with("//") || self.rest().starts_with('#') {
                self.skip_while(|c| c != '\n');
            } else if self.rest().starts_with("/*") {
                let line = self.line;
                let column = self.column + 1;
                match self.rest()[2..].find("*/") {
                    Some(len) => self.advance(len + "/**/".len()),
                    None => return Err(ParseError::at("comment not terminated", line, column)),
                }
            } else {
                return Ok(());
            }
        }
    }

    fn scan(&mut self) -> Result<TokenKind, ScanError> {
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
                _ => Err(ScanError("invalid char literal".to_owned())),
            },
            '`' => {
                self.bump();
                self.skip_while(|c| c != '`');
                self.bump().ok_or_else(|| ScanError(UNTERMINATED_LITERAL.to_owned()))?;
                Ok(TokenKind::String)
            }
            '\0' => Err(ScanError("invalid character NUL".to_owned())),
            _ => {
                self.bump();
                Ok(TokenKind::Other)
            }
        }
    }

    /// Scans a string or character literal and returns its length in characters.
    fn scan_quoted(&mut self, quote: char) -> Result<usize, ScanError> {
        self.bump();
        let mut count = 0;
        loop {
            match self.bump() {
                None | Some('\n') => return Err(ScanError(UNTERMINATED_LITERAL.to_owned())),
                Some(c) if c == quote => return Ok(count),
                Some('\\') => self.scan_escape(quote)?,
                Some(_) => {}
            }
            count += 1;
        }
    }

    /// Scans the part of an escape sequence after the backslash.
    fn scan_escape(&mut self, quote: char) -> Result<(), ScanError> {
        match self.bump() {
            Some('a' | 'b' | 'f' | 'n' | 'r' | 't' | 'v' | '\\') => Ok(()),
            Some(c) if c == quote => Ok(()),
            Some('0'..='7') => self.scan_escape_digits(2, Radix::Octal),
            Some('x') => self.scan_escape_digits(2, Radix::Hexadecimal),
            Some('u') => self.scan_escape_digits(4, Radix::Hexadecimal),
            Some('U') => self.scan_escape_digits(8, Radix::Hexadecimal),
            _ => Err(ScanError(INVALID_ESCAPE.to_owned())),
        }
    }

    fn scan_escape_digits(&mut self, count: usize, radix: Radix) -> Result<(), ScanError> {
        for _ in 0..count {
            if !self.bump().is_some_and(|c| c.is_digit(radix.base())) {
                return Err(ScanError(INVALID_ESCAPE.to_owned()));
            }
        }
        Ok(())
    }

    /// Scans a Go number literal.
    fn scan_number(&mut self) -> Result<(), ScanError> {
        let start = self.offset;
        let radix = Radix::from_prefix(self.rest());
        if radix.has_letter_prefix() {
            self.advance(2);
        }

        let mantissa = self.scan_mantissa(radix)?;
        let has_point = mantissa.contains('.');
        if let Some(marker @ ('e' | 'E' | 'p' | 'P')) = self.peek() {
            self.scan_exponent(marker, radix)?;
        } else if has_point && radix == Radix::Hexadecimal {
            return Err(ScanError("hexadecimal mantissa requires a 'p' exponent".to_owned()));
        } else if !has_point
            && let Some(digit) = mantissa.chars().find(|c| *c != '_' && !c.is_digit(radix.base()))
        {
            // This is an error only in an integer: `08` is invalid, but `08.5` is a decimal float.
            return Err(ScanError(format!("invalid digit '{digit}' in {} literal", radix.name())));
        }

        let text = &self.source[start..self.offset];
        if text.contains("__") || text.ends_with('_') || text.contains("_.") || text.contains("._") {
            return Err(ScanError("'_' must separate successive digits".to_owned()));
        }
        Ok(())
    }

    /// Scans digits with an optional radix point, and returns them.
    fn scan_mantissa(&mut self, radix: Radix) -> Result<&'a str, ScanError> {
        let start = self.offset;
        self.skip_digits(radix);
        if self.peek() == Some('.') {
            if matches!(radix, Radix::Binary | Radix::Octal) {
                return Err(ScanError(format!("invalid radix point in {} literal", radix.name())));
            }
            self.bump();
            self.skip_digits(radix);
        }

        let mantissa = &self.source[start..self.offset];
        if mantissa.chars().all(|c| matches!(c, '_' | '.')) {
            return Err(ScanError(format!("{} literal has no digits", radix.name())));
        }
        Ok(mantissa)
    }

    /// Scans the exponent that starts with `marker`, the next character.
    fn scan_exponent(&mut self, marker: char, radix: Radix) -> Result<(), ScanError> {
        match marker {
            'e' | 'E' if radix.has_letter_prefix() => {
                return Err(ScanError(format!("'{marker}' exponent requires decimal mantissa")));
            }
            'p' | 'P' if radix != Radix::Hexadecimal => {
                return Err(ScanError(format!("'{marker}' exponent requires hexadecimal mantissa")));
            }
            _ => {}
        }

        self.bump();
        if matches!(self.peek(), Some('+' | '-')) {
            self.bump();
        }
        if self.skip_digits(Radix::Decimal).is_empty() {
            return Err(ScanError("exponent has no digits".to_owned()));
        }
        Ok(())
    }

    /// Consumes digits and underscores. Decimal digits count in any radix, so that errors can name them.
    fn skip_digits(&mut self, radix: Radix) -> &'a str {
        self.skip_while(|c| c == '_' || c.is_ascii_digit() || c.is_digit(radix.base()))
    }

    /// Tries to extend `number` to a duration, first in the format of Prometheus and then in Go's.
    fn scan_duration(&mut self, number: &str, column: usize) -> Option<Lexeme<'a>> {
        let suffix = self.peek_suffix(DURATION_LETTERS)?;
        let text = format!("{number}{suffix}");
        let nanos =
            units::parse_prometheus_duration(&text).or_else(|_| units::parse_go_duration(&text)).ok()?;

        self.advance(suffix.len());
        Some(self.lexeme("DURATION", NO_LINE, column, Value::Duration(nanos)))
    }

    /// Tries to extend `number` to a byte size.
    fn scan_byte_size(&mut self, number: &str, column: usize) -> Option<Lexeme<'a>> {
        let suffix = self.peek_suffix(BYTE_SIZE_LETTERS)?;
        let bytes = units::parse_bytes(&format!("{number}{suffix}")).ok()?;

        self.advance(suffix.len());
        Some(self.lexeme("BYTES", NO_LINE, column, Value::Bytes(bytes)))
    }

    /// Returns the digits, periods and `letters` that come next, if there are any.
    fn peek_suffix(&self, letters: &str) -> Option<&'a str> {
        let suffix = self.peek_while(|c| c.is_numeric() || c == '.' || letters.contains(c));
        if suffix.is_empty() { None } else { Some(suffix) }
    }

    /// Tries to extend `-` to a flag of `logfmt`.
    fn scan_flag(&mut self, column: usize) -> Option<Lexeme<'a>> {
        let word = self.peek_while(|c| c.is_alphabetic() || c == '-');
        // The first hyphen of the flag has already been consumed.
        let flag = ["--strict", "--keep-empty"].into_iter().find(|flag| flag[1..] == *word)?;

        self.advance(word.len());
        Some(self.lexeme("FUNCTION_FLAG", NO_LINE, column, Value::Text(flag)))
    }

    fn peek_while(&self, accept: impl Fn(char) -> bool) -> &'a str {
        let rest = self.rest();
        &rest[..rest.find(|c| !accept(c)).unwrap_or(rest.len())]
    }

    /// Scans a range such as `[5m]`. The opening bracket has already been consumed.
    fn scan_range(&mut self, column: usize) -> Result<Lexeme<'a>, ParseError> {
        let Some(len) = self.rest().find(']') else {
            self.advance(self.rest().len());
            return Err(ParseError::at("missing closing ']' in duration", NO_LINE, column));
        };

        let text = &self.rest()[..len];
        self.advance(len + 1);
        let nanos = units::parse_prometheus_duration(text)
            .map_err(|error| ParseError::at(error.to_string(), NO_LINE, column))?;
        Ok(self.lexeme("RANGE", NO_LINE, column, Value::Duration(nanos)))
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
