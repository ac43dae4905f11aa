//! Parses `Content-Type`.

use std::collections::BTreeSet;

use http::{HeaderMap, header};
use skald_model::Error;

/// Returns the media type of a request in lower case, without its parameters.
///
/// # Errors
/// Fails if `Content-Type` is missing or malformed, with the same messages as Go's `mime` package.
pub fn media_type(headers: &HeaderMap) -> Result<String, Error> {
    let value = headers.get(header::CONTENT_TYPE).map_or(&b""[..], |v| v.as_bytes());
    parse_media_type(&String::from_utf8_lossy(value)).map_err(|e| Error::invalid(format!("mime: {e}")))
}

fn parse_media_type(value: &str) -> Result<String, &'static str> {
    let (base, parameters) = value.split_once(';').map_or((value, ""), |(b, p)| (b, p));
    let base = base.trim();
    let main_type = leading_token(base);
    if main_type.is_empty() {
        return Err("no media type");
    }
    if main_type.len() < base.len() {
        let Some(rest) = base[main_type.len()..].strip_prefix('/') else {
            return Err("expected slash after first token");
        };
        let subtype = leading_token(rest);
        if subtype.is_empty() {
            return Err("expected token after slash");
        }
        if subtype.len() < rest.len() {
            return Err("unexpected content after media subtype");
        }
    }
    check_parameters(parameters)?;
    Ok(base.to_ascii_lowercase())
}

fn check_parameters(mut rest: &str) -> Result<(), &'static str> {
    const INVALID: &str = "invalid media parameter";
    let mut names = BTreeSet::new();
    loop {
        rest = rest.trim_start();
        if rest.is_empty() {
            return Ok(());
        }
        let name = leading_token(rest);
        rest = rest[name.len()..].trim_start().strip_prefix('=').ok_or(INVALID)?.trim_start();
        let value_len = match rest.strip_prefix('"') {
            Some(quoted) => quoted_len(quoted).ok_or(INVALID)? + 1,
            None => leading_token(rest).len(),
        };
        if name.is_empty() || value_len == 0 {
            return Err(INVALID);
        }
        if !names.insert(name.to_ascii_lowercase()) {
            return Err("duplicate parameter name");
        }
        rest = rest[value_len..].trim_start();
        match rest.strip_prefix(';') {
            Some(tail) => rest = tail,
            None if rest.is_empty() => {}
            None => return Err(INVALID),
        }
    }
}

/// Returns the length of a quoted string, excluding the opening quote and including the closing one.
fn quoted_len(input: &str) -> Option<usize> {
    let mut escaped = false;
    for (i, b) in input.bytes().enumerate() {
        match b {
            _ if escaped => escaped = false,
            b'\\' => escaped = true,
            b'"' => return Some(i + 1),
            _ => {}
        }
    }
    None
}

/// Returns the longest prefix of `input` that is a token (RFC 1521).
fn leading_token(input: &str) -> &str {
    let len = input.bytes().take_while(|b| b.is_ascii_graphic() && !b"()<>@,;:\\\"/[]?=".contains(b)).count();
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
            assert_eq!(parse_media_type(value), expected.map(str::to_owned), "{value}");
        }
    }
}
