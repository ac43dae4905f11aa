//! The `pattern` stage and the pattern filters `|>` and `!>`.
//!
//! The pattern `<ip> - <_> "<method> ` consists of literal text and *captures* in angle brackets. A capture takes the
//! text up to the next literal, and `<_>` discards that text.

use skald_literals::strings::to_bytes;
use skald_model::line_filter::Needle;

use super::StageError;

/// A compiled pattern: alternating literals and captures.
#[derive(Clone, Debug)]
pub(crate) struct Pattern {
    parts: Vec<PatternPart>,
    /// The capture names in order, excluding `<_>`.
    names: Vec<String>,
}

#[derive(Clone, Debug)]
enum PatternPart {
    Literal(Box<Needle>),
    /// A capture with the index of its name; `None` for `<_>`.
    Capture(Option<usize>),
}

impl Pattern {
    /// Compiles the pattern of a `pattern` stage.
    pub(crate) fn for_parser(text: &str) -> Result<Self, StageError> {
        let pattern = Self::compile(text)?;
        if pattern.names.is_empty() {
            return Err(StageError("at least one capture is required".to_owned()));
        }

        let mut seen = std::collections::BTreeSet::new();
        if let Some(name) = pattern.names.iter().find(|n| !seen.insert(n.as_str())) {
            return Err(StageError(format!("duplicate capture name ({name}): invalid expression")));
        }
        Ok(pattern)
    }

    /// Compiles the pattern of a line filter.
    pub(crate) fn for_line_filter(text: &str) -> Result<Self, StageError> {
        if text.is_empty() {
            return Ok(Self { parts: vec![], names: vec![] });
        }
        let pattern = Self::compile(text)?;
        match pattern.names.first() {
            Some(name) => Err(StageError(format!("named captures are not allowed: found '<{name}>'"))),
            None => Ok(pattern),
        }
    }

    fn compile(text: &str) -> Result<Self, StageError> {
        let tokens = tokenize(text);
        if tokens.is_empty() {
            let message = "parse error at line 1, col 1: syntax error: unexpected $end, expecting IDENTIFIER or LITERAL";
            return Err(StageError(message.to_owned()));
        }
        for pair in tokens.windows(2) {
            if let [Token::Capture(first), Token::Capture(second)] = *pair {
                return Err(StageError(format!(
                    "found consecutive capture '<{first}><{second}>': invalid expression"
                )));
            }
        }

        let mut names = vec![];
        let mut parts = vec![];
        for token in tokens {
            parts.push(match token {
                Token::Literal(text) => PatternPart::Literal(Box::new(Needle::new(&to_bytes(text)))),
                Token::Capture("_") => PatternPart::Capture(None),
                Token::Capture(name) => {
                    names.push(name.to_owned());
                    PatternPart::Capture(Some(names.len() - 1))
                }
            });
        }
        Ok(Self { parts, names })
    }

    /// Returns the names of the captures.
    pub(crate) fn names(&self) -> &[String] {
        &self.names
    }

    /// Calls `visit` with the index and value of each named capture, until the line stops matching or `visit`
    /// fails.
    pub(crate) fn captures<'l, E>(
        &self,
        line: &'l [u8],
        mut visit: impl FnMut(usize, &'l [u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut rest = line;
        let mut parts = self.parts.iter();

        // A leading literal is anchored at the start of the line.
        if let Some(PatternPart::Literal(literal)) = self.parts.first() {
            let Some(after) = rest.strip_prefix(literal.bytes()) else { return Ok(()) };
            rest = after;
            parts.next();
        }

        while let Some(PatternPart::Capture(name)) = parts.next() {
            if let Some(PatternPart::Literal(literal)) = parts.next()
                && let Some(offset) = literal.finder().find(rest)
            {
                if let Some(name) = name {
                    visit(*name, &rest[..offset])?;
                }
                rest = &rest[offset + literal.bytes().len()..];
            } else {
                // No literal ends this capture, so it takes the rest of the line.
                if let Some(name) = name {
                    visit(*name, rest)?;
                }
                break;
            }
        }
        Ok(())
    }

    /// Returns `true` if the entire line matches. Each capture must consume at least one byte.
    pub(crate) fn matches(&self, line: &[u8]) -> bool {
        let mut rest = line;
        let mut in_capture = false;
        for (i, part) in self.parts.iter().enumerate() {
            match part {
                PatternPart::Capture(_) => in_capture = true,
                PatternPart::Literal(literal) if !in_capture => match rest.strip_prefix(literal.bytes()) {
                    Some(after) => rest = after,
                    None => return false,
                },
                PatternPart::Literal(literal) => {
                    if i + 1 == self.parts.len() {
                        return rest.len() > literal.bytes().len() && rest.ends_with(literal.bytes());
                    }
                    // The capture consumes at least one byte.
                    match rest.get(1..).and_then(|r| literal.finder().find(r)) {
                        Some(offset) => rest = &rest[1 + offset + literal.bytes().len()..],
                        None => return false,
                    }
                    in_capture = false;
                }
            }
        }

        if in_capture { !rest.is_empty() } else { rest.is_empty() }
    }

    /// Returns the pattern's literals. A matching line contains all of them.
    pub(crate) fn literals(&self) -> impl Iterator<Item = &[u8]> {
        self.parts.iter().filter_map(|part| match part {
            PatternPart::Literal(literal) => Some(literal.bytes()),
            PatternPart::Capture(_) => None,
        })
    }
}

#[derive(Clone, Copy)]
enum Token<'t> {
    Literal(&'t str),
    /// The name between `<` and `>`.
    Capture(&'t str),
}

fn tokenize(text: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    let mut literal_start = 0;
    for (offset, _) in text.match_indices('<') {
        let Some(name) = capture_name(&text[offset + 1..]) else { continue };
        if literal_start < offset {
            tokens.push(Token::Literal(&text[literal_start..offset]));
        }
        tokens.push(Token::Capture(name));
        literal_start = offset + name.len() + "<>".len();
    }

    if literal_start < text.len() {
        tokens.push(Token::Literal(&text[literal_start..]));
    }
    tokens
}

/// Returns the name at the start of `text`, if `>` follows it.
fn capture_name(text: &str) -> Option<&str> {
    let len = text.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_'))?;
    let (name, after) = text.split_at(len);
    let is_identifier = name.starts_with(|c: char| !c.is_ascii_digit());
    (is_identifier && after.starts_with('>')).then_some(name)
}
