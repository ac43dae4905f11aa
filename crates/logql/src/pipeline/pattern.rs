//! The `pattern` stage and the pattern filters `|>` and `!>`.

use skald_model::line_filter::Needle;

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

/// Splits a pattern into captures, `(Some(name), [])`, and literals, `(None, bytes)`.
fn tokenize(text: &str) -> Vec<(Option<String>, Vec<u8>)> {
    let mut out: Vec<(Option<String>, Vec<u8>)> = Vec::new();
    let mut literal = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        if let Some(name) = capture_name(rest) {
            if !literal.is_empty() {
                out.push((None, std::mem::take(&mut literal)));
            }
            out.push((Some(name.to_owned()), vec![]));
            rest = &rest[name.len() + 2..];
            continue;
        }
        let char_len = rest.chars().next().map_or(1, char::len_utf8);
        literal.extend_from_slice(&skald_gotext::strings::to_bytes(&rest[..char_len]));
        rest = &rest[char_len..];
    }
    if !literal.is_empty() {
        out.push((None, literal));
    }
    out
}

/// Returns the name of the capture at the start of `text`, if any.
fn capture_name(text: &str) -> Option<&str> {
    let body = text.strip_prefix('<')?;
    let len = body.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_'))?;
    let valid = len > 0 && !body.starts_with(|c: char| c.is_ascii_digit()) && body[len..].starts_with('>');
    valid.then(|| &body[..len])
}

impl Pattern {
    /// Compiles the pattern of a `pattern` stage.
    pub(crate) fn for_parser(text: &str) -> Result<Self, String> {
        let pattern = Self::compile(text)?;
        if pattern.names.is_empty() {
            return Err("at least one capture is required".into());
        }
        let mut seen = std::collections::BTreeSet::new();
        if let Some(name) = pattern.names.iter().find(|n| !seen.insert(n.as_str())) {
            return Err(format!("duplicate capture name ({name}): invalid expression"));
        }
        Ok(pattern)
    }

    /// Compiles the pattern of a line filter.
    pub(crate) fn for_line_filter(text: &str) -> Result<Self, String> {
        if text.is_empty() {
            return Ok(Self { parts: vec![], names: vec![] });
        }
        let pattern = Self::compile(text)?;
        match pattern.names.first() {
            Some(name) => Err(format!("named captures are not allowed: found '<{name}>'")),
            None => Ok(pattern),
        }
    }

    fn compile(text: &str) -> Result<Self, String> {
        let tokens = tokenize(text);
        if tokens.is_empty() {
            return Err(
                "parse error at line 1, col 1: syntax error: unexpected $end, expecting IDENTIFIER or LITERAL".into()
            );
        }
        for pair in tokens.windows(2) {
            if let [(Some(a), _), (Some(b), _)] = pair {
                return Err(format!("found consecutive capture '<{a}><{b}>': invalid expression"));
            }
        }
        let mut names = vec![];
        let parts = tokens
            .into_iter()
            .map(|(capture, literal)| match capture {
                None => PatternPart::Literal(Box::new(Needle::new(&literal))),
                Some(name) if name == "_" => PatternPart::Capture(None),
                Some(name) => {
                    names.push(name);
                    PatternPart::Capture(Some(names.len() - 1))
                }
            })
            .collect();
        Ok(Self { parts, names })
    }

    /// Returns the names of the captures.
    pub(crate) fn names(&self) -> &[String] {
        &self.names
    }

    /// Calls `visit` with the index and value of each named capture, until the line stops matching or `visit`
    /// returns `false`.
    pub(crate) fn captures<'l>(&self, line: &'l [u8], mut visit: impl FnMut(usize, &'l [u8]) -> bool) {
        let mut rest = line;
        let mut parts = self.parts.iter().peekable();
        // A leading literal is anchored at the start of the line.
        if let Some(PatternPart::Literal(l)) = parts.peek() {
            match rest.strip_prefix(l.bytes()) {
                Some(after) => rest = after,
                None => return,
            }
            parts.next();
        }
        while let Some(part) = parts.next() {
            let PatternPart::Capture(name) = part else { continue };
            let value = match parts.next() {
                Some(PatternPart::Literal(l)) => match l.finder().find(rest) {
                    Some(offset) => {
                        let value = &rest[..offset];
                        rest = &rest[offset + l.bytes().len()..];
                        value
                    }
                    // The literal is missing, so this capture takes the rest of the line.
                    None => {
                        let value = std::mem::take(&mut rest);
                        if let Some(name) = name {
                            visit(*name, value);
                        }
                        return;
                    }
                },
                _ => std::mem::take(&mut rest),
            };
            if let Some(name) = name
                && !visit(*name, value)
            {
                return;
            }
        }
    }

    /// Returns `true` if the entire line matches. Each capture must consume at least one byte.
    pub(crate) fn matches(&self, line: &[u8]) -> bool {
        let mut rest = line;
        let mut in_capture = false;
        for (i, part) in self.parts.iter().enumerate() {
            match part {
                PatternPart::Capture(_) => in_capture = true,
                PatternPart::Literal(l) if !in_capture => match rest.strip_prefix(l.bytes()) {
                    Some(after) => rest = after,
                    None => return false,
                },
                PatternPart::Literal(l) => {
                    if i + 1 == self.parts.len() {
                        return rest.len() > l.bytes().len() && rest.ends_with(l.bytes());
                    }
                    // The capture consumes at least one byte.
                    match rest.get(1..).and_then(|r| l.finder().find(r)) {
                        Some(offset) => rest = &rest[1 + offset + l.bytes().len()..],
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
        self.parts.iter().filter_map(|p| if let PatternPart::Literal(l) = p { Some(l.bytes()) } else { None })
    }
}
