//! Parses the expressions of `json` and `logfmt` stages: paths such as `a.b[0]["c"]`, and bare keys.

use std::borrow::Cow;

use skald_literals::strings::unquote;
use skald_model::label_text::name_char;

use super::error::StageError;

/// One step of a JSON path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Key(String),
    Index(usize),
}

/// A syntax error in an expression. Tokens have the names that Loki's grammar gives them.
struct ExpressionError(String);

impl ExpressionError {
    fn unexpected(token: &str) -> Self {
        Self(format!("syntax error: unexpected {token}"))
    }

    fn in_expression(&self, expression: &str) -> StageError {
        StageError(format!("cannot parse expression [{expression}]: {}", self.0))
    }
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
    fn instead_of(&self, expected: &'static str) -> ExpressionError {
        ExpressionError::unexpected(&format!("{}, expecting {expected}", self.name()))
    }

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
pub(crate) fn parse_json_path(expression: &str) -> Result<Vec<Step>, StageError> {
    let steps = parse(expression).map_err(|reason| reason.in_expression(expression))?;
    if steps.len() > MAX_STEPS {
        return Err(StageError(format!("JSON expression has {} steps (limit {MAX_STEPS})", steps.len())));
    }
    Ok(steps)
}

fn parse(expression: &str) -> Result<Vec<Step>, ExpressionError> {
    let mut rest = expression;
    let mut steps = vec![];
    match next_token(&mut rest)? {
        Token::Field(name) => steps.push(Step::Key(name)),
        Token::LeftBracket => steps.push(parse_subscript(&mut rest)?),
        other => return Err(other.instead_of("LSB or FIELD")),
    }

    loop {
        match next_token(&mut rest)? {
            Token::End => return Ok(steps),
            Token::LeftBracket => steps.push(parse_subscript(&mut rest)?),
            Token::Dot => match next_token(&mut rest)? {
                Token::Field(name) => steps.push(Step::Key(name)),
                other => return Err(other.instead_of("FIELD")),
            },
            // Loki lists no expected tokens where the expression may end.
            other => return Err(ExpressionError::unexpected(other.name())),
        }
    }
}

fn parse_subscript(rest: &mut &str) -> Result<Step, ExpressionError> {
    let step = match next_token(rest)? {
        Token::String(name) => Step::Key(name),
        Token::Index(i) => Step::Index(i),
        other => return Err(other.instead_of("STRING or INDEX")),
    };
    match next_token(rest)? {
        Token::RightBracket => Ok(step),
        other => Err(other.instead_of("RSB")),
    }
}

fn next_token(rest: &mut &str) -> Result<Token, ExpressionError> {
    *rest = rest.trim_start();
    let Some(first) = rest.chars().next() else { return Ok(Token::End) };

    let punctuation = match first {
        '.' => Token::Dot,
        '[' => Token::LeftBracket,
        ']' => Token::RightBracket,
        '"' => return Ok(take_string(rest).map_or(Token::End, Token::String)),
        '0'..='9' => {
            let digits = take_while(rest, |c| c.is_ascii_digit());
            return Ok(Token::Index(digits.parse().unwrap_or(usize::MAX)));
        }
        _ if first.is_alphabetic() || first == '_' => {
            let name = take_while(rest, |c| c.is_alphanumeric() || name_char(c) == c);
            return Ok(Token::Field(name.to_owned()));
        }
        _ => return Err(ExpressionError(format!("unexpected char {first}"))),
    };
    *rest = &rest[1..];
    Ok(punctuation)
}

fn take_while<'t>(rest: &mut &'t str, predicate: impl Fn(char) -> bool) -> &'t str {
    let len = rest.find(|c| !predicate(c)).unwrap_or(rest.len());
    let (taken, after) = rest.split_at(len);
    *rest = after;
    taken
}

/// Consumes a quoted string, unless it is unterminated. With an invalid escape, its content is taken verbatim.
fn take_string(rest: &mut &str) -> Option<String> {
    let text = *rest;
    let mut is_escaped = false;
    for (offset, c) in text.char_indices().skip(1) {
        if c == '"' && !is_escaped {
            *rest = &text[offset + 1..];
            return Some(unquote(&text[..=offset]).unwrap_or_else(|| text[1..offset].to_owned()));
        }
        is_escaped = c == '\\' && !is_escaped;
    }
    None
}

/// Parses a logfmt expression: a single, optionally quoted key. Error messages match Loki's.
pub(crate) fn parse_logfmt_key(expression: &str) -> Result<Cow<'_, str>, StageError> {
    let text = expression.trim();
    if text.starts_with('"')
        && let Some(key) = unquote(text)
    {
        return Ok(key.into());
    }

    let mut words = text.split_whitespace();
    let reason = match (words.next(), words.next()) {
        (Some(key), None) if !key.contains(['=', '"']) => return Ok(key.into()),
        (None, _) => Token::End.instead_of("STRING or KEY"),
        (Some(_), Some(_)) => ExpressionError::unexpected("KEY"),
        (Some(_), None) => ExpressionError::unexpected("$unk"),
    };
    Err(reason.in_expression(expression))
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
        let error = |t: &str| parse_json_path(t).unwrap_err().to_string();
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
            parse_logfmt_key("b c").unwrap_err().to_string(),
            "cannot parse expression [b c]: syntax error: unexpected KEY"
        );
        assert_eq!(
            parse_logfmt_key("").unwrap_err().to_string(),
            "cannot parse expression []: syntax error: unexpected $end, expecting STRING or KEY"
        );
        assert_eq!(parse_logfmt_key(" \"b c\"").unwrap(), "b c");
    }
}
