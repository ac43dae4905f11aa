//! A logfmt scanner that reproduces the errors of Loki's logfmt decoder.

use super::json_scan::unescape;

/// A scanner over one line.
pub(crate) struct Scanner<'l> {
    line: &'l [u8],
    pos: usize,
    /// The most recent syntax error.
    error: Option<SyntaxError>,
}

/// A syntax error with its 1-based byte position.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("logfmt syntax error at pos {position} : {kind}")]
pub(crate) struct SyntaxError {
    position: usize,
    kind: SyntaxErrorKind,
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
enum SyntaxErrorKind {
    #[error("unexpected '{}'", char::from(*.0))]
    Unexpected(u8),
    #[error("invalid key")]
    InvalidKey,
    #[error("unterminated quoted value")]
    Unterminated,
    #[error("invalid quoted value")]
    InvalidQuoted,
}

/// A value without its quotes. `Escaped` values still need unescaping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Value<'l> {
    Plain(&'l [u8]),
    Escaped(&'l [u8]),
}

impl Value<'_> {
    #[inline]
    pub(crate) fn is_empty(self) -> bool {
        matches!(self, Value::Plain([]) | Value::Escaped([]))
    }
}

/// The bytes that end a key or an unquoted value: `=`, `"`, and all bytes up to and including 0x20.
static IS_DELIMITER: [bool; 256] = {
    let mut table = [false; 256];
    let mut b = 0;
    while b <= b' ' as usize {
        table[b] = true;
        b += 1;
    }
    table[b'=' as usize] = true;
    table[b'"' as usize] = true;
    table
};

/// Returns the index of the first delimiter at or after `start`, or the line's length.
#[inline]
pub(super) fn token_end(line: &[u8], start: usize) -> usize {
    let mut pos = start;
    while pos < line.len() && !IS_DELIMITER[line[pos] as usize] {
        pos += 1;
    }
    pos
}

impl<'l> Scanner<'l> {
    pub(crate) fn new(line: &'l [u8]) -> Self {
        Self { line, pos: 0, error: None }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.pos >= self.line.len()
    }

    pub(crate) fn error(&self) -> Option<&SyntaxError> {
        self.error.as_ref()
    }

    /// Returns the next key and value, or `None` at the end of the line or on a syntax error.
    pub(crate) fn next_pair(&mut self) -> Option<(&'l [u8], Value<'l>)> {
        let line = self.line;
        while self.pos < line.len() && line[self.pos] <= b' ' {
            self.pos += 1;
        }
        if self.is_done() {
            return None;
        }

        let key = self.scan_token();
        let delimiter = line.get(self.pos).copied();
        if delimiter == Some(b'"') {
            return self.fail(SyntaxErrorKind::Unexpected(b'"'));
        }
        if !key.is_ascii() && !is_valid_key(key) {
            return self.fail(SyntaxErrorKind::InvalidKey);
        }
        if delimiter != Some(b'=') {
            return Some((key, Value::Plain(b"")));
        }
        if key.is_empty() {
            return self.fail(SyntaxErrorKind::Unexpected(b'='));
        }

        self.pos += 1;
        let value = match line.get(self.pos) {
            Some(b'"') => self.scan_quoted()?,
            _ => self.scan_unquoted()?,
        };
        Some((key, value))
    }

    /// Skips the words before the next one that may have a value, and their syntax errors. Most of a free text is such words.
    #[inline]
    pub(crate) fn skip_bare_keys(&mut self) {
        let rest = &self.line[self.pos.min(self.line.len())..];
        self.pos += match memchr::memchr2(b'=', b'"', rest) {
            Some(found) => rest[..found].iter().rposition(|byte| *byte <= b' ').unwrap_or(0),
            None => rest.len(),
        };
    }

    #[inline]
    fn scan_unquoted(&mut self) -> Option<Value<'l>> {
        let text = self.scan_token();
        match self.line.get(self.pos) {
            Some(byte @ (b'=' | b'"')) => self.fail(SyntaxErrorKind::Unexpected(*byte)),
            _ => Some(Value::Plain(text)),
        }
    }

    fn scan_quoted(&mut self) -> Option<Value<'l>> {
        let start = self.pos + 1;
        let mut from = start;
        let mut has_escapes = false;
        let end = loop {
            let Some(offset) = memchr::memchr2(b'"', b'\\', &self.line[from.min(self.line.len())..]) else {
                self.pos = self.line.len();
                return self.fail(SyntaxErrorKind::Unterminated);
            };
            if self.line[from + offset] == b'"' {
                break from + offset;
            }
            has_escapes = true;
            from += offset + 2;
        };
        self.pos = end + 1;

        let body = &self.line[start..end];
        if !has_escapes {
            Some(Value::Plain(body))
        } else if unescape(body, &mut Vec::new()) {
            Some(Value::Escaped(body))
        } else {
            self.fail(SyntaxErrorKind::InvalidQuoted)
        }
    }

    /// Consumes the bytes up to the next delimiter.
    #[inline]
    fn scan_token(&mut self) -> &'l [u8] {
        let start = self.pos;
        self.pos = token_end(self.line, start);
        &self.line[start..self.pos]
    }

    /// Records an error, and skips to the next whitespace so that the caller can resume scanning.
    fn fail<T>(&mut self, kind: SyntaxErrorKind) -> Option<T> {
        self.error = Some(SyntaxError { position: self.pos + 1, kind });
        let rest = &self.line[self.pos.min(self.line.len())..];
        self.pos += rest.iter().position(|b| *b <= b' ').unwrap_or(rest.len());
        None
    }
}

/// Returns `true` if `key` is valid UTF-8 without replacement characters.
fn is_valid_key(key: &[u8]) -> bool {
    str::from_utf8(key).is_ok_and(|k| !k.contains(char::REPLACEMENT_CHARACTER))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scan(line: &str) -> (Vec<String>, Option<String>) {
        let mut s = Scanner::new(line.as_bytes());
        let mut out = vec![];
        let mut error = None;
        while !s.is_done() {
            match s.next_pair() {
                Some((k, Value::Plain(v) | Value::Escaped(v))) => {
                    out.push(format!("{}={}", String::from_utf8_lossy(k), String::from_utf8_lossy(v)));
                }
                None => error = error.or(s.error().map(|e| e.to_string())),
            }
        }
        (out, error)
    }

    proptest::proptest! {
        #[test]
        fn skipping_bare_keys_loses_no_value(line in r#"[ab=" \\\t\u{fffd}]{0,24}"#) {
            let values = |skips: bool| {
                let mut scanner = Scanner::new(line.as_bytes());
                let mut pairs = Vec::new();
                while !scanner.is_done() {
                    if skips {
                        scanner.skip_bare_keys();
                    }
                    pairs.extend(scanner.next_pair().filter(|(_, value)| !value.is_empty()));
                }
                pairs
            };
            proptest::prop_assert_eq!(values(true), values(false));
        }
    }

    #[test]
    fn resumes_after_syntax_errors() {
        assert_eq!(scan("a=1 b= c").0, ["a=1", "b=", "c="]);
        assert_eq!(
            scan("url=http://h/?a=b&c=d n=5"),
            (vec!["n=5".into()], Some("logfmt syntax error at pos 16 : unexpected '='".into()))
        );
        assert_eq!(
            scan("\"quoted key\"=1 ok=2"),
            (vec!["ok=2".into()], Some("logfmt syntax error at pos 1 : unexpected '\"'".into()))
        );
        assert_eq!(
            scan("level=info msg=\"unterminated"),
            (
                vec!["level=info".into()],
                Some("logfmt syntax error at pos 29 : unterminated quoted value".into())
            )
        );
        assert_eq!(scan("key=\"a\"b=c").0, ["key=a", "b=c"]);
        assert_eq!(scan("=novalue level=warn").0, ["level=warn"]);
    }

    proptest::proptest! {
        #[test]
        fn terminates_on_arbitrary_input(line in "[a=\" \\\\ü\n]{0,30}") {
            let _ = scan(&line);
        }
    }
}
