//! Keeps credentials out of request errors.
//!
//! An error names the server and the path, and quotes the response. A server may echo the request in that
//! response, as in `Cannot POST /hooks/TOKEN`, so the credentials that were sent are removed from it.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{CONTENT_TYPE, HeaderMap};
use percent_encoding::percent_decode_str;
use skald_secret::{REDACTED, SecretUrl};
use url::{Position, Url, form_urlencoded};

use crate::Request;

/// Shorter values stay in a response, because they would match parts of ordinary words.
const MIN_SECRET_BYTES: usize = 4;

/// What an HTTP client must not print.
#[derive(Clone, Default)]
pub(crate) struct Redaction {
    /// The credentials that accompany every request.
    secrets: Vec<String>,
    /// The user-configured start of all request URLs, which may hold credentials. What the program appends to
    /// it is public. If `None`, any part of a request's URL or form body may be a credential.
    pub(crate) base: Option<Url>,
}

impl std::fmt::Debug for Redaction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(REDACTED)
    }
}

impl Redaction {
    pub(crate) fn new(headers: &HeaderMap, proxy: Option<&Url>) -> Self {
        let mut secrets = header_secrets(headers);
        secrets.extend(proxy.into_iter().flat_map(url_secrets));
        Self { secrets, base: None }
    }

    /// Returns the printable form of the path of a request.
    pub(crate) fn path(&self, url: &Url) -> String {
        if let Some(base) = &self.base {
            let base_path = base.path().trim_end_matches('/');
            if let Some(public_path) = url.path().strip_prefix(base_path) {
                return format!("{}{public_path}", SecretUrl::new(base_path));
            }
        }
        SecretUrl::new(url.path()).to_string()
    }

    /// Removes the credentials of `request` from a message of the server.
    pub(crate) fn message(&self, request: &Request, message: String) -> String {
        let mut secrets = self.secrets.clone();
        secrets.extend(header_secrets(&request.headers));
        secrets.extend(url_secrets(self.base.as_ref().unwrap_or(&request.url)));
        if self.base.is_none() && has_form_body(request) {
            secrets.extend(form_values(&String::from_utf8_lossy(&request.body)));
        }

        secrets.retain(|secret| secret.len() >= MIN_SECRET_BYTES);
        let escaped: Vec<_> = secrets.iter().flat_map(|secret| json_escaped(secret)).collect();
        secrets.extend(escaped);

        // Replace the longest first. A secret that contains a shorter one would otherwise stay partly
        // visible.
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        secrets.iter().fold(message, |message, secret| message.replace(secret, REDACTED))
    }
}

/// Returns the `host` or `host:port` of `url` for messages and metric labels.
///
/// In `http://user:12/34@host`, the unescaped `/` makes `user:12` parse as the host and port. The result is
/// therefore redacted if an `@` occurs anywhere after it.
pub fn printable_host(url: &Url) -> &str {
    if url[Position::BeforePath..].contains('@') {
        REDACTED
    } else {
        &url[Position::BeforeHost..Position::AfterPort]
    }
}

fn has_form_body(request: &Request) -> bool {
    request.headers.get(CONTENT_TYPE).is_some_and(|kind| kind == "application/x-www-form-urlencoded")
}

/// Returns the sensitive header values, and the token or password in each.
fn header_secrets(headers: &HeaderMap) -> Vec<String> {
    let mut secrets = Vec::new();
    for value in headers.values().filter(|value| value.is_sensitive()) {
        let value = String::from_utf8_lossy(value.as_bytes());
        let basic = value.strip_prefix("Basic ").and_then(|token| STANDARD.decode(token).ok());
        let basic = String::from_utf8_lossy(basic.as_deref().unwrap_or_default());

        // Redact both the username and the password, because some services take a token as the username.
        secrets.extend(basic.splitn(2, ':').map(str::to_owned));
        secrets.extend(value.split_once(' ').map(|(_, token)| token.to_owned()));
        secrets.push(value.into_owned());
    }
    secrets
}

/// Returns the parts of `url` that [`SecretUrl`] redacts, both encoded and decoded.
fn url_secrets(url: &Url) -> Vec<String> {
    let username = url.username();
    let password = url.password().unwrap_or_default();
    let segments = url.path().split('/').filter(|segment| !SecretUrl::new(format!("/{segment}")).is_public());

    let mut secrets = form_values(url.query().unwrap_or_default());
    for part in segments.chain([username, password]) {
        secrets.push(part.to_owned());
        secrets.push(percent_decode(part));
    }
    if !username.is_empty() {
        let basic_credentials = format!("{}:{}", percent_decode(username), percent_decode(password));
        secrets.push(STANDARD.encode(basic_credentials));
    }
    secrets
}

/// Returns the values of a query or form, both encoded and decoded. A key without a value counts as a value.
fn form_values(form: &str) -> Vec<String> {
    let encoded =
        form.split('&').map(|pair| pair.split_once('=').map_or(pair, |(_, value)| value).to_owned());
    let decoded = form_urlencoded::parse(form.as_bytes()).map(|(_, value)| value.into_owned());
    encoded.chain(decoded).collect()
}

/// Returns the spellings that `secret` may have in a JSON response, other than `secret` itself. Beyond the
/// required escapes, PHP's encoder escapes `/`, and Go's escapes `<`, `>` and `&`.
fn json_escaped(secret: &str) -> impl Iterator<Item = String> {
    let quoted = serde_json::Value::from(secret).to_string();
    let minimal = &quoted[1..quoted.len() - 1];
    let php = minimal.replace('/', r"\/");
    let go = minimal.replace('<', r"\u003c").replace('>', r"\u003e").replace('&', r"\u0026");
    [minimal.to_owned(), php, go].into_iter().filter(move |text| text != secret)
}

pub(crate) fn percent_decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(url: &str, headers: HeaderMap) -> Request {
        Request { method: http::Method::POST, url: url.parse().unwrap(), headers, body: bytes::Bytes::new() }
    }

    #[test]
    fn removes_echoed_credentials() {
        let basic = crate::basic_authorization("me", "hush");
        let headers = HeaderMap::from_iter([(http::header::AUTHORIZATION, basic)]);
        let request = request("http://h/T0KEN/push?key=a%2Fbcd", headers);
        let message = "no /T0KEN/push?key=a%2Fbcd (a/bcd) for me:hush, bWU6aHVzaA==";
        assert_eq!(
            Redaction::default().message(&request, message.into()),
            "no /<secret>/push?key=<secret> (<secret>) for me:<secret>, <secret>"
        );
    }

    #[test]
    fn removes_json_escaped_credentials() {
        let request = request("http://h/?key=a%22b%2Fc%26d", HeaderMap::new());
        let message = r#"a\"b/c&d a\"b\/c&d a\"b/c\u0026d"#;
        assert_eq!(Redaction::default().message(&request, message.into()), "<secret> <secret> <secret>");
    }

    #[test]
    fn prints_what_follows_the_base() {
        let redaction = Redaction { base: "http://h/T0KEN/".parse().ok(), ..Redaction::default() };
        let request = request("http://h/T0KEN/labels?query=wrong", HeaderMap::new());
        assert_eq!(redaction.path(&request.url), "/<secret>/labels");
        assert_eq!(redaction.message(&request, "T0KEN: wrong".into()), "<secret>: wrong");
    }

    #[test]
    fn redacts_host_that_may_be_a_password() {
        assert_eq!(printable_host(&"http://u:p@h:1/x".parse().unwrap()), "h:1");
        assert_eq!(printable_host(&"http://u:p@ss/word@h".parse().unwrap()), REDACTED);
    }
}
