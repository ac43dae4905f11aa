//! Parses request parameters from the query string and form body, like Go's `net/http`.

use percent_encoding::percent_decode_str;
use skald_model::Error;

/// Maximum number of parameters per request.
const MAX_PARAMETERS: usize = 10_000;

/// The parameters of a request. Form parameters precede URL parameters, and so take precedence.
#[derive(Debug, Default)]
pub struct Params {
    pairs: Vec<(String, String)>,
}

impl Params {
    /// Parses only the query string.
    ///
    /// # Errors
    /// Fails on malformed escapes (with Go's messages) or too many parameters.
    pub fn from_uri(uri: &http::Uri) -> Result<Self, Error> {
        Self::parse(b"", uri)
    }

    /// Parses a URL-encoded `form` and the query string.
    ///
    /// # Errors
    /// See [`Self::from_uri`].
    pub fn parse(form: &[u8], uri: &http::Uri) -> Result<Self, Error> {
        let pairs = parse(form, Vec::new())?;
        Ok(Self { pairs: parse(uri.query().unwrap_or("").as_bytes(), pairs)? })
    }

    /// Returns the first value of `name`, or an empty string. Empty and missing parameters are equivalent.
    pub fn first(&self, name: &str) -> &str {
        self.all(name).next().unwrap_or("")
    }

    /// Iterates over all names and values.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.pairs.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Returns all values of `name`.
    pub fn all<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> {
        self.pairs.iter().filter(move |(n, _)| n == name).map(|(_, v)| v.as_str())
    }
}

/// Parses the URL-encoded `query` and appends its parameters to `pairs`.
fn parse(query: &[u8], mut pairs: Vec<(String, String)>) -> Result<Vec<(String, String)>, Error> {
    for part in query.split(|b| *b == b'&').filter(|p| !p.is_empty()) {
        if pairs.len() == MAX_PARAMETERS {
            return Err(Error::invalid(format!("too many request parameters (limit {MAX_PARAMETERS})")));
        }
        if part.contains(&b';') {
            return Err(Error::invalid("invalid semicolon separator in query"));
        }
        let (name, value) = match part.iter().position(|b| *b == b'=') {
            Some(index) => (&part[..index], &part[index + 1..]),
            None => (part, &b""[..]),
        };
        pairs.push((unescape(name)?, unescape(value)?));
    }
    Ok(pairs)
}

fn unescape(text: &[u8]) -> Result<String, Error> {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((b, after)) = rest.split_first() {
        rest = after;
        match b {
            b'+' => out.push(b' '),
            b'%' => {
                let digit = |i: usize| rest.get(i).and_then(|d| (*d as char).to_digit(16));
                let (Some(high), Some(low)) = (digit(0), digit(1)) else {
                    let bad = String::from_utf8_lossy(&rest[..rest.len().min(2)]);
                    return Err(Error::invalid(format!("invalid URL escape \"%{bad}\"")));
                };
                out.push((high * 16 + low) as u8);
                rest = &rest[2..];
            }
            b => out.push(*b),
        }
    }
    Ok(String::from_utf8(out).unwrap_or_else(|e| String::from_utf8_lossy(e.as_bytes()).into_owned()))
}

/// Percent-decodes a path segment a second time, because Loki clients encode a slash as `%252F`.
pub fn decode_segment(segment: &str) -> String {
    percent_decode_str(segment).decode_utf8().map_or_else(|_| segment.to_owned(), Into::into)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_double_encoded_path_segments() {
        for (segment, name) in [("a%2Fb", "a/b"), ("100%", "100%"), ("a+b", "a+b"), ("ü", "ü")] {
            assert_eq!(decode_segment(segment), name);
        }
    }
}
