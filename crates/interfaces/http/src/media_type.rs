//! Parses `Content-Type`.

use http::{HeaderMap, HeaderName, HeaderValue, header};
use skald_model::Error;

/// Returns the media type of a request in lower case. Its parameters, such as `charset`, are ignored.
///
/// # Errors
/// Fails if `Content-Type` is missing, or is neither `type` nor `type/subtype`. The messages are those of Loki's recorded responses.
pub fn media_type(headers: &HeaderMap) -> Result<String, Error> {
    let value =
        String::from_utf8_lossy(headers.get(header::CONTENT_TYPE).map_or_default(HeaderValue::as_bytes));
    let media_type = value.split(';').next().unwrap_or_default().trim();

    // The name of a header is a token too (RFC 9110, section 5.1).
    match media_type.splitn(2, '/').position(|token| HeaderName::try_from(token).is_err()) {
        None => Ok(media_type.to_ascii_lowercase()),
        Some(0) => Err(Error::invalid("mime: no media type")),
        Some(_) => Err(Error::invalid("mime: expected token after slash")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_the_type_and_ignores_parameters() {
        for (value, expected) in [
            ("APPLICATION/JSON; charset=utf-8", Ok("application/json")),
            ("application/json;", Ok("application/json")),
            (r#"application/json; charset="a;\"b" ; x"#, Ok("application/json")),
            ("text", Ok("text")),
            ("; charset=utf-8", Err("mime: no media type")),
            ("a b", Err("mime: no media type")),
            ("garbage/;;", Err("mime: expected token after slash")),
            ("a/b/c", Err("mime: expected token after slash")),
        ] {
            let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, HeaderValue::from_static(value))]);
            let parsed = media_type(&headers).map_err(|error| error.message);
            assert_eq!(parsed.as_deref().map_err(String::as_str), expected, "{value}");
        }
    }
}
