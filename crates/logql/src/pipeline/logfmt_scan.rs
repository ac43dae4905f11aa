//! A logfmt scanner that reproduces the errors of Loki's logfmt decoder.

/// A scanner over one line.
pub(crate) struct Scanner<'l> {
    line: &'l [u8],
    pos: usize,
    /// The most recent syntax error.
    error: Option<SyntaxError>,
}

/// A syntax error with its 1-based byte position.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SyntaxError {
    position: usize,
    kind: SyntaxErrorKind,
}

#[derive(Clone, Copy, Debug)]
enum SyntaxErrorKind {
    Unexpected(u8),
    InvalidKey,
    Unterminated,
    InvalidQuoted,
}

impl std::fmt::Display for SyntaxError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "logfmt syntax error at pos {} : ", self.position)?;
        match self.kind {
            SyntaxErrorKind::Unexpected(b) => write!(f, "unexpected '{}'", b as char),
            SyntaxErrorKind::InvalidKey => f.write_str("invalid key"),
            SyntaxErrorKind::Unterminated => f.write_str("unterminated quoted value"),
            SyntaxErrorKind::InvalidQuoted => f.write_str("invalid quoted value"),
        }
    }
}

/// A value without its quotes. `Escaped` values still need unescaping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Value<'l> {
    Plain(&'l [u8]),
    Escaped(&'l [u8]),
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

    fn fail(&mut self, kind: SyntaxErrorKind) -> Option<(&'l [u8], Value<'l>)> {
        self.error = Some(SyntaxError { position: self.pos + 1, kind });
        // Skip to the next whitespace, so that the caller can resume scanning.
        let rest = &self.line[self.pos.min(self.line.len())..];
        self.pos += rest.iter().position(|b| *b <= b' ').unwrap_or(rest.len());
        None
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
        let start = self.pos;
        self.pos = token_end(line, start);
        let key = &line[start..self.pos];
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
        match line.get(self.pos) {
            None => Some((key, Value::Plain(b""))),
            Some(b'"') => self.scan_quoted(key),
            Some(_) => {
                let start = self.pos;
                self.pos = token_end(line, start);
                match line.get(self.pos) {
                    Some(b @ (b'=' | b'"')) => self.fail(SyntaxErrorKind::Unexpected(*b)),
                    _ => Some((key, Value::Plain(&line[start..self.pos]))),
                }
            }
        }
    }

    fn scan_quoted(&mut self, key: &'l [u8]) -> Option<(&'l [u8], Value<'l>)> {
        let start = self.pos + 1;
        let mut from = start;
        let mut escaped = false;
        loop {
            match memchr::memchr2(b'"', b'\\', &self.line[from.min(self.line.len())..]) {
                None => {
                    self.pos = self.line.len();
                    return self.fail(SyntaxErrorKind::Unterminated);
                }
                Some(offset) if self.line[from + offset] == b'\\' => {
                    escaped = true;
                    from += offset + 2;
                }
                Some(offset) => {
                    let end = from + offset;
                    self.pos = end + 1;
                    let body = &self.line[start..end];
                    if !escaped {
                        return Some((key, Value::Plain(body)));
                    }
                    let mut scratch = Vec::new();
                    if !super::json_scan::unescape(body, &mut scratch) {
                        return self.fail(SyntaxErrorKind::InvalidQuoted);
                    }
                    return Some((key, Value::Escaped(body)));
                }
            }
        }
    }
}

/// Returns `true` if `key` is valid UTF-8 without replacement characters.
fn is_valid_key(key: &[u8]) -> bool {
    std::str::from_utf8(key).is_ok_and(|k| !k.contains(char::REPLACEMENT_CHARACTER))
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
