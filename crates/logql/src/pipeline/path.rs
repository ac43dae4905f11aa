//! Parses the expressions of `json` and `logfmt` stages: paths such as `a.b[0]["c"]`, and bare keys.

use std::borrow::Cow;

use skald_model::label_text::name_char;

/// One step of a JSON path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Key(String),
    Index(usize),
}

#[derive(Clone, Debug, PartialEq)]
enum Token {
    Dot,
    LeftBracket,
    RightBracket,
    String(String),
    Field(String),
    Index(usize),
    End,
}

impl Token {
    /// Returns the name of the token in Loki's syntax errors.
    fn name(&self) -> &'static str {
        match self {
            Token::Dot => "DOT",
            Token::LeftBracket => "LSB",
            Token::RightBracket => "RSB",
            Token::String(_) => "STRING",
            Token::Field(_) => "FIELD",
            Token::Index(_) => "INDEX",
            Token::End => "$end",
        }
    }
}

/// Maximum steps per path. Each step recurses and rescans the remaining value.
const MAX_STEPS: usize = 128;

/// Parses a JSON path expression. Syntax errors match Loki's.
pub(crate) fn parse_json_path(expression: &str) -> Result<Vec<Step>, String> {
    let steps = parse(expression).map_err(|e| format!("cannot parse expression [{expression}]: {e}"))?;
    if steps.len() > MAX_STEPS {
        return Err(format!("JSON expression has {} steps (limit {MAX_STEPS})", steps.len()));
    }
    Ok(steps)
}

fn parse(expression: &str) -> Result<Vec<Step>, String> {
    let mut rest = expression;
    let mut steps = vec![];
    let unexpected = |t: &Token, expected: &str| format!("syntax error: unexpected {}{expected}", t.name());
    match next_token(&mut rest)? {
        Token::Field(name) => steps.push(Step::Key(name)),
        Token::LeftBracket => steps.push(parse_subscript(&mut rest)?),
        other => return Err(unexpected(&other, ", expecting LSB or FIELD")),
    }
    loop {
        match next_token(&mut rest)? {
            Token::End => return Ok(steps),
            Token::LeftBracket => steps.push(parse_subscript(&mut rest)?),
            Token::Dot => match next_token(&mut rest)? {
                Token::Field(name) => steps.push(Step::Key(name)),
                other => return Err(unexpected(&other, ", expecting FIELD")),
            },
            // Loki lists no expected tokens where the expression may end.
            other => return Err(unexpected(&other, "")),
        }
    }
}

fn parse_subscript(rest: &mut &str) -> Result<Step, String> {
    let step = match next_token(rest)? {
        Token::String(name) => Step::Key(name),
        Token::Index(i) => Step::Index(i),
        other => return Err(format!("syntax error: unexpected {}, expecting STRING or INDEX", other.name())),
    };
    match next_token(rest)? {
        Token::RightBracket => Ok(step),
        other => Err(format!("syntax error: unexpected {}, expecting RSB", other.name())),
    }
}

fn next_token(rest: &mut &str) -> Result<Token, String> {
    *rest = rest.trim_start();
    let text = *rest;
    let Some(c) = text.chars().next() else { return Ok(Token::End) };
    let (token, len) = match c {
        '.' => (Token::Dot, 1),
        '[' => (Token::LeftBracket, 1),
        ']' => (Token::RightBracket, 1),
        '"' => {
            let mut escaped = false;
            let end = text[1..].find(|c| {
                let is_closing_quote = c == '"' && !escaped;
                escaped = c == '\\' && !escaped;
                is_closing_quote
            });
            let Some(end) = end else { return Ok(Token::End) };
            let literal = &text[..end + 2];
            let name = skald_gotext::strings::unquote(literal)
                .unwrap_or_else(|| literal[1..literal.len() - 1].to_owned());
            (Token::String(name), end + 2)
        }
        '0'..='9' => {
            let len = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
            (Token::Index(text[..len].parse().unwrap_or(usize::MAX)), len)
        }
        c if c.is_alphabetic() || c == '_' => {
            let len = text.find(|c: char| !(c.is_alphanumeric() || name_char(c) == c)).unwrap_or(text.len());
            (Token::Field(text[..len].to_owned()), len)
        }
        c => return Err(format!("unexpected char {c}")),
    };
    *rest = &text[len..];
    Ok(token)
}

/// Parses a logfmt expression: a single, optionally quoted key. Error messages match Loki's.
pub(crate) fn parse_logfmt_key(expression: &str) -> Result<Cow<'_, str>, String> {
    let text = expression.trim();
    if text.starts_with('"')
        && let Some(key) = skald_gotext::strings::unquote(text)
    {
        return Ok(key.into());
    }
    let mut words = text.split_whitespace();
    let reason = match (words.next(), words.next()) {
        (Some(key), None) if !key.contains(['=', '"']) => return Ok(key.into()),
        (None, _) => "syntax error: unexpected $end, expecting STRING or KEY",
        (Some(_), Some(_)) => "syntax error: unexpected KEY",
        (Some(_), None) => "syntax error: unexpected $unk",
    };
    Err(format!("cannot parse expression [{expression}]: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_expressions_with_loki_errors() {
        use Step::*;
        let key = |k: &str| Key(k.into());
        assert_eq!(parse_json_path("a.b[0][\"c-d\"]"), Ok(vec![key("a"), key("b"), Index(0), key("c-d")]));
        assert_eq!(parse_json_path("[0]"), Ok(vec![Index(0)]));
        let error = |t: &str| parse_json_path(t).unwrap_err();
        assert_eq!(error(&["a"; 129].join(".")), "JSON expression has 129 steps (limit 128)");
        assert_eq!(
            error("b[x]"),
            "cannot parse expression [b[x]]: syntax error: unexpected FIELD, expecting STRING or INDEX"
        );
        for (text, reason) in [
            ("b[", "unexpected $end, expecting STRING or INDEX"),
            ("b[\"x", "unexpected $end, expecting STRING or INDEX"),
            ("b[0", "unexpected $end, expecting RSB"),
            ("b.", "unexpected $end, expecting FIELD"),
            ("b c", "unexpected FIELD"),
        ] {
            assert_eq!(error(text), format!("cannot parse expression [{text}]: syntax error: {reason}"));
        }
        assert_eq!(
            error(""),
            "cannot parse expression []: syntax error: unexpected $end, expecting LSB or FIELD"
        );
        assert_eq!(
            parse_logfmt_key("b c").unwrap_err(),
            "cannot parse expression [b c]: syntax error: unexpected KEY"
        );
        assert_eq!(
            parse_logfmt_key("").unwrap_err(),
            "cannot parse expression []: syntax error: unexpected $end, expecting STRING or KEY"
        );
        assert_eq!(parse_logfmt_key(" \"b c\"").unwrap(), "b c");
    }
}
