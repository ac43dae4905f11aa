//! Parses request parameters from the query string and form body, like Go's `net/http`.

use std::sync::Arc;

use axum::extract::Request;
use http::request::Parts;
use http::{Method, header};
use skald_model::Error;

use crate::body::BodyLimit;
use crate::body::budget::{BodyBudget, BodyReservation};
use crate::push::encoding::media_type;

/// Maximum size of a form body, as in Go.
const FORM_LIMIT: BodyLimit = BodyLimit { bytes: 10 << 20, setting: "for form size (fixed at 10 MiB)" };

/// Maximum number of parameters per request.
const MAX_PARAMETERS: usize = 10_000;

/// The parameters of a request. Form parameters precede URL parameters, and so take precedence.
#[derive(Debug, Default)]
pub struct Params {
    pairs: Vec<(String, String)>,
    /// Holds the form's memory in the [`FormBudget`] until the parameters are dropped.
    _reservation: Option<BodyReservation>,
}

/// The memory budget for form bodies, passed to handlers as a request extension.
#[derive(Clone, Debug)]
pub(crate) struct FormBudget(pub(crate) Arc<BodyBudget>);

impl Params {
    /// Parses the form body, if there is one, and the query string.
    ///
    /// # Errors
    /// Fails on malformed escapes (with Go's messages), too many parameters, or a form that exceeds the size
    /// limit or the memory budget.
    pub async fn from_request(request: Request) -> Result<(Parts, Self), Error> {
        let (parts, body) = request.into_parts();
        let (mut pairs, mut memory) = (Vec::new(), None);
        let has_form = matches!(parts.method, Method::POST | Method::PUT | Method::PATCH)
            && parts.headers.contains_key(header::CONTENT_TYPE)
            && media_type(&parts.headers)? == "application/x-www-form-urlencoded";
        if has_form {
            let budget = parts
                .extensions
                .get::<FormBudget>()
                .ok_or_else(|| Error::internal("missing form budget request extension"))?;
            let mut reservation = budget.0.empty_reservation();
            let form = reservation.read_body(&parts.headers, body, FORM_LIMIT).await?;
            // Reserve memory for both the raw form and the parsed pairs.
            reservation.grow_to(2 * form.len()).await?;
            let parsed = reservation.run_cpu_bound(move || parse(&form, Vec::new())).await?;
            (pairs, memory) = (parsed?, Some(reservation));
        }
        let pairs = parse(parts.uri.query().unwrap_or("").as_bytes(), pairs)?;
        let params = Self { pairs, _reservation: memory };
        crate::audit::note_params(&parts.extensions, &params);
        Ok((parts, params))
    }

    /// Parses only the query string.
    ///
    /// # Errors
    /// Fails on malformed escapes (with Go's messages) or too many parameters.
    pub fn from_uri(uri: &http::Uri) -> Result<Self, Error> {
        let pairs = parse(uri.query().unwrap_or("").as_bytes(), Vec::new())?;
        Ok(Self { pairs, _reservation: None })
    }

    /// Returns the first value of `name`, or an empty string. Empty and missing parameters are equivalent.
    pub fn first(&self, name: &str) -> &str {
        self.all(name).next().unwrap_or("")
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

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::Body;

    async fn read(
        method: &str,
        uri: &str,
        content_type: Option<&str>,
        body: &'static str,
    ) -> Result<Params, String> {
        let mut request = Request::builder().method(method).uri(uri);
        if let Some(content_type) = content_type {
            request = request.header("content-type", content_type);
        }
        let budget = FormBudget(crate::body::budget::tests::budget(1 << 20));
        let request = request.extension(budget).body(Body::from(body)).unwrap();
        Params::from_request(request).await.map(|(_, p)| p).map_err(|e| e.message)
    }

    const FORM: Option<&str> = Some("application/x-www-form-urlencoded; charset=utf-8");

    #[tokio::test]
    async fn form_takes_precedence_over_url() {
        let p = read("POST", "/?limit=3&a=%7Bx%3D%22y%22%7D&b", FORM, "limit=1&query=a+b%2B").await.unwrap();
        assert_eq!(p.first("limit"), "1");
        assert_eq!(p.all("limit").collect::<Vec<_>>(), ["1", "3"]);
        assert_eq!(
            (p.first("query"), p.first("a"), p.first("b"), p.first("c")),
            ("a b+", "{x=\"y\"}", "", "")
        );
    }

    #[tokio::test]
    async fn ignores_non_form_bodies() {
        for (method, content_type) in [("GET", FORM), ("POST", None), ("POST", Some("application/json"))] {
            assert_eq!(read(method, "/?limit=3", content_type, "limit=1").await.unwrap().first("limit"), "3");
        }
    }

    #[tokio::test]
    async fn rejects_malformed_escapes() {
        assert_eq!(read("GET", "/?a=%zz", None, "").await.unwrap_err(), "invalid URL escape \"%zz\"");
        assert_eq!(read("GET", "/?a=%2", None, "").await.unwrap_err(), "invalid URL escape \"%2\"");
        assert_eq!(read("GET", "/?a;b", None, "").await.unwrap_err(), "invalid semicolon separator in query");
        assert!(read("POST", "/", Some("a/b/c"), "").await.unwrap_err().starts_with("mime: "));
    }
}
