//! Parses `Content-Type`.

use std::collections::BTreeSet;

use http::{HeaderMap, HeaderValue, header};
use skald_model::Error;

/// The printable characters that a token cannot contain (RFC 1521).
const SPECIALS: &[u8] = b"()<>@,;:\\\"/[]?=";

/// Why a `Content-Type` is malformed, in the words of Go's `mime` package.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct SyntaxError(&'static str);

const INVALID_PARAMETER: &str = "invalid media parameter";

/// Returns the media type of a request in lower case, without its parameters.
///
/// # Errors
/// Fails if `Content-Type` is missing or malformed, with the same messages as Go's `mime` package.
pub fn media_type(headers: &HeaderMap) -> Result<String, Error> {
    let value = headers.get(header::CONTENT_TYPE).map_or_default(HeaderValue::as_bytes);
    parse_media_type(&String::from_utf8_lossy(value)).map_err(|e| Error::invalid(format!("mime: {e}")))
}

fn parse_media_type(value: &str) -> Result<String, SyntaxError> {
    let (media_type, parameters) = value.split_once(';').unwrap_or((value, ""));
    let media_type = media_type.trim();

    check_type(media_type)?;
    check_parameters(parameters)?;
    Ok(media_type.to_ascii_lowercase())
}

/// Checks for `type` or `type/subtype`.
fn check_type(text: &str) -> Result<(), SyntaxError> {
    let main_type = leading_token(text);
    if main_type.is_empty() {
        return Err(SyntaxError("no media type"));
    }
    if main_type.len() == text.len() {
        return Ok(());
    }

    let rest =
        text[main_type.len()..].strip_prefix('/').ok_or(SyntaxError("expected slash after first token"))?;
    let subtype = leading_token(rest);
    if subtype.is_empty() {
        return Err(SyntaxError("expected token after slash"));
    }
    if subtype.len() < rest.len() {
        return Err(SyntaxError("unexpected content after media subtype"));
    }
    Ok(())
}

/// Checks for a list of `name=value`, separated by semicolons.
fn check_parameters(mut rest: &str) -> Result<(), SyntaxError> {
    let mut names = BTreeSet::new();
    loop {
        rest = rest.trim_start();
        if rest.is_empty() {
            return Ok(());
        }

        let name = leading_token(rest);
        rest = rest[name.len()..].trim_start();
        rest = rest.strip_prefix('=').ok_or(SyntaxError(INVALID_PARAMETER))?.trim_start();
        let value_len = match rest.strip_prefix('"') {
            Some(quoted) => quoted_len(quoted).ok_or(SyntaxError(INVALID_PARAMETER))? + 1,
            None => leading_token(rest).len(),
        };

        if name.is_empty() || value_len == 0 {
            return Err(SyntaxError(INVALID_PARAMETER));
        }
        if !names.insert(name.to_ascii_lowercase()) {
            return Err(SyntaxError("duplicate parameter name"));
        }

        rest = rest[value_len..].trim_start();
        match rest.strip_prefix(';') {
            Some(tail) => rest = tail,
            None if rest.is_empty() => {}
            None => return Err(SyntaxError(INVALID_PARAMETER)),
        }
    }
}

/// Returns the length of a quoted string, excluding the opening quote and including the closing one.
fn quoted_len(input: &str) -> Option<usize> {
    let mut escaped = false;
    for (offset, byte) in input.bytes().enumerate() {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = true,
            b'"' => return Some(offset + 1),
            _ => {}
        }
    }
    None
}

/// Returns the longest prefix of `input` that is a token (RFC 1521).
fn leading_token(input: &str) -> &str {
    let len = input.bytes().take_while(|byte| byte.is_ascii_graphic() && !SPECIALS.contains(byte)).count();
    &input[..len]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_like_go() {
        for (value, expected) in [
            ("APPLICATION/JSON; charset=utf-8", Ok("application/json")),
            ("application/json;", Ok("application/json")),
            (r#"application/json; charset="a;\"b" ; x=y"#, Ok("application/json")),
            ("text", Ok("text")),
            ("; charset=utf-8", Err("no media type")),
            ("a b", Err("expected slash after first token")),
            ("garbage/;;", Err("expected token after slash")),
            ("a/b/c", Err("unexpected content after media subtype")),
            ("a/b; c", Err("invalid media parameter")),
            ("a/b; c=1; C=2", Err("duplicate parameter name")),
        ] {
            let parsed = parse_media_type(value).map_err(|error| error.to_string());
            assert_eq!(parsed.as_deref().map_err(String::as_str), expected, "{value}");
        }
    }
}
