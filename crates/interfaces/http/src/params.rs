//! Parses request parameters from the query string and form body, like Go's `net/http`.

use percent_encoding::percent_decode_str;
use skald_gotext::escape::url_unescape;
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
        let mut params = Self::default();
        params.append(form)?;
        params.append(uri.query().unwrap_or("").as_bytes())?;
        Ok(params)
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
        self.iter().filter(move |(key, _)| *key == name).map(|(_, value)| value)
    }

    /// Appends the parameters of the URL-encoded `query`.
    fn append(&mut self, query: &[u8]) -> Result<(), Error> {
        for part in query.split(|byte| *byte == b'&').filter(|part| !part.is_empty()) {
            if self.pairs.len() == MAX_PARAMETERS {
                return Err(Error::invalid(format!("too many request parameters (limit {MAX_PARAMETERS})")));
            }
            if part.contains(&b';') {
                return Err(Error::invalid("invalid semicolon separator in query"));
            }

            let (name, value) = match part.iter().position(|byte| *byte == b'=') {
                Some(index) => (&part[..index], &part[index + 1..]),
                None => (part, &b""[..]),
            };
            self.pairs.push((unescape(name)?, unescape(value)?));
        }
        Ok(())
    }
}

/// Decodes `+` and `%XX`, and replaces invalid UTF-8.
fn unescape(text: &[u8]) -> Result<String, Error> {
    let bytes = url_unescape(text).map_err(|error| Error::invalid(error.to_string()))?;
    match String::from_utf8(bytes) {
        Ok(text) => Ok(text),
        Err(error) => Ok(String::from_utf8_lossy(error.as_bytes()).into_owned()),
    }
}

/// Percent-decodes a path segment a second time, because Loki clients encode a slash as `%252F`.
pub fn decode_segment(segment: &str) -> String {
    match percent_decode_str(segment).decode_utf8() {
        Ok(decoded) => decoded.into_owned(),
        Err(_) => segment.to_owned(),
    }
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
