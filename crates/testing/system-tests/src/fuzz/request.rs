//! Malformed HTTP requests, written to a raw TCP socket so that no client library can normalize them.

use std::fmt;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result};
use skald_harness::random::Random;

use super::{TENANT, compressed, push, query};

/// Timeout for sending a request and for reading its response.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The pseudo status of a truncated request that got no response, as nginx logs it.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// A raw HTTP request.
#[derive(Clone, Debug, Default)]
pub(super) struct Request {
    /// The category of its defect, for the report.
    pub(super) family: &'static str,
    pub(super) method: String,
    pub(super) target: String,
    pub(super) headers: Vec<(String, Vec<u8>)>,
    pub(super) body: Vec<u8>,
    /// Send the body with `Transfer-Encoding: chunked` instead of `Content-Length`.
    pub(super) chunked: bool,
    /// A `Content-Length` to send instead of the real one.
    pub(super) content_length: Option<String>,
    /// Bytes to send instead of the request line and headers.
    pub(super) raw_headers: Option<Vec<u8>>,
    /// Close the write half after sending. The server then need not respond.
    pub(super) closes_early: bool,
    /// Require an error message in the response body. Requests that are not valid HTTP get only a status.
    pub(super) expects_message: bool,
}

#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) body: String,
}

/// Generates the request with this number.
pub(super) fn generate(seed: u64, number: u64) -> Request {
    let mut random = Random::new(seed, number);
    match random.within(0..100) {
        0..8 => bad_http(&mut random),
        8..16 => bad_route(&mut random),
        16..22 => bad_tenant(&mut random),
        22..52 => push::generate(&mut random),
        52..60 => compressed::generate(&mut random),
        _ => query::generate(&mut random),
    }
}

impl Request {
    pub(super) fn new(family: &'static str, method: &str, target: impl Into<String>) -> Self {
        let method = method.into();
        let target = target.into();
        let request = Self { family, method, target, expects_message: true, ..Self::default() };
        request.with_header("X-Scope-OrgID", TENANT)
    }

    pub(super) fn with_header(mut self, name: &str, value: impl AsRef<[u8]>) -> Self {
        self = self.without_header(name);
        self.headers.push((name.into(), value.as_ref().to_vec()));
        self
    }

    pub(super) fn without_header(mut self, name: &str) -> Self {
        self.headers.retain(|(n, _)| !n.eq_ignore_ascii_case(name));
        self
    }

    pub(super) fn body(mut self, body: impl Into<Vec<u8>>) -> Self {
        self.body = body.into();
        self
    }

    /// Replaces the request line, and drops all headers except `Host`.
    fn set_request_line(&mut self, line: &str) {
        self.raw_headers = Some(format!("{line}\r\nHost: x\r\n\r\n").into_bytes());
    }

    fn encode_headers(&self) -> Vec<u8> {
        if let Some(raw) = &self.raw_headers {
            return raw.clone();
        }

        let mut bytes =
            format!("{} {} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n", self.method, self.target)
                .into_bytes();
        for (name, value) in &self.headers {
            bytes.extend([name.as_bytes(), b": ", value.as_slice(), b"\r\n"].concat());
        }

        let length = match (&self.content_length, self.chunked) {
            (Some(text), _) => format!("Content-Length: {text}\r\n"),
            (None, true) => "Transfer-Encoding: chunked\r\n".into(),
            (None, false) => format!("Content-Length: {}\r\n", self.body.len()),
        };
        bytes.extend_from_slice(length.as_bytes());
        bytes.extend_from_slice(b"\r\n");
        bytes
    }

    /// Sends the request to `port` on localhost and reads the response.
    pub(super) fn send(&self, port: u16) -> Result<Response> {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).context("failed to connect")?;
        stream.set_read_timeout(Some(TIMEOUT)).context("failed to set a timeout")?;
        stream.set_write_timeout(Some(TIMEOUT)).context("failed to set a timeout")?;

        // The server may legitimately respond and close before it has read the whole request.
        let sent = self.write(&mut stream);
        if self.closes_early {
            stream.shutdown(Shutdown::Write).context("failed to close the write half")?;
        }

        let mut bytes = Vec::new();
        let read = stream.read_to_end(&mut bytes);
        match (sent, read) {
            _ if !bytes.is_empty() => parse_response(&bytes),
            _ if self.closes_early => Ok(Response { status: CLIENT_CLOSED_REQUEST, body: String::new() }),
            (Err(error), _) => Err(error).context("failed to send"),
            (_, Err(error)) => Err(error).context("failed to read the response"),
            _ => anyhow::bail!("the server closed the connection without a response"),
        }
    }

    fn write(&self, stream: &mut TcpStream) -> std::io::Result<()> {
        let mut bytes = self.encode_headers();
        if self.chunked {
            for chunk in self.body.chunks(1000) {
                bytes.extend_from_slice(format!("{:x}\r\n", chunk.len()).as_bytes());
                bytes.extend_from_slice(chunk);
                bytes.extend_from_slice(b"\r\n");
            }
            bytes.extend_from_slice(b"0\r\n\r\n");
        } else {
            bytes.extend_from_slice(&self.body);
        }

        match stream.write_all(&bytes) {
            Err(error) if matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) => {
                Ok(())
            }
            outcome => outcome,
        }
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", truncate(&self.encode_headers(), 600))?;
        write!(f, " with {} bytes: {}", self.body.len(), truncate(&self.body, 300))
    }
}

/// Returns the first `max_chars` characters of `bytes`, escaped for printing.
fn truncate(bytes: &[u8], max_chars: usize) -> String {
    let text: String = String::from_utf8_lossy(bytes).chars().take(max_chars).collect();
    text.escape_debug().to_string()
}

fn parse_response(bytes: &[u8]) -> Result<Response> {
    let text = String::from_utf8_lossy(bytes);
    let (headers, body) = text.split_once("\r\n\r\n").context("response headers are incomplete")?;
    let status = headers.split(' ').nth(1).and_then(|code| code.parse().ok());
    Ok(Response { status: status.context("response has no status code")?, body: body.to_owned() })
}

/// Generates a request that is invalid HTTP or is truncated.
fn bad_http(random: &mut Random) -> Request {
    let mut request =
        Request::new("http", "POST", "/loki/api/v1/push").with_header("Content-Type", "application/json");
    request.expects_message = false;
    request.body = b"{\"streams\":[]}".to_vec();

    match random.within(0..10) {
        0 => request.set_request_line("GET"),
        1 => request.set_request_line("GET /ready HTTP/9.9"),
        2 => request.set_request_line("G\u{1}T /ready HTTP/1.1"),
        3 => request.set_request_line("GET /a\u{7f}b HTTP/1.1"),
        4 => {
            request.raw_headers =
                Some((0..200).map(|_| random.next() as u8 | 0x80).chain(*b"\r\n\r\n").collect());
        }
        5 => request = request.with_header("Bad Name", "x"),
        6 => request = request.with_header("X-Bad", b"a\x00b"),
        7 => {
            let invalid = ["-1", "abc", "99999999999999999999999", "1, 2", ""];
            request.content_length = Some(random.pick(&invalid).to_owned());
        }
        8 => {
            for i in 0..300 {
                request = request.with_header(&format!("X-Many-{i}"), "x");
            }
        }
        _ => {
            request.content_length = Some((request.body.len() as u64 + random.within(1..1000)).to_string());
            request.closes_early = true;
        }
    }
    request
}

/// The API paths and the methods that they accept.
const ROUTES: [(&str, &[&str]); 19] = [
    ("/loki/api/v1/push", &["POST"]),
    ("/api/prom/push", &["POST"]),
    ("/otlp/v1/logs", &["POST"]),
    ("/flush/tenant", &["POST"]),
    ("/ready", &["GET"]),
    ("/metrics", &["GET"]),
    ("/services", &["GET"]),
    ("/config", &["GET"]),
    ("/config/tenant/v1/limits", &["GET"]),
    ("/loki/api/v1/status/buildinfo", &["GET"]),
    ("/loki/api/v1/query", &["GET", "POST"]),
    ("/loki/api/v1/query_range", &["GET", "POST"]),
    ("/loki/api/v1/labels", &["GET", "POST"]),
    ("/loki/api/v1/label/a/values", &["GET", "POST"]),
    ("/loki/api/v1/series", &["GET", "POST"]),
    ("/loki/api/v1/format_query", &["GET", "POST"]),
    ("/api/prom/query", &["GET", "POST"]),
    ("/api/prom/label", &["GET", "POST"]),
    ("/flush", &["GET", "POST"]),
];

/// Generates a request with an unknown path or an unsupported method.
fn bad_route(random: &mut Random) -> Request {
    if random.percent(50) {
        let (path, methods) = random.pick(&ROUTES);
        let all = ["GET", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "TRACE", "PROPFIND", "X"];
        let others: Vec<&str> = all.into_iter().filter(|method| !methods.contains(method)).collect();
        return Request::new("method", random.pick(&others), path);
    }

    let (path, _) = random.pick(&ROUTES);
    let path = match random.within(0..6) {
        0 => format!("{path}/"),
        1 => format!("/{path}"),
        2 => path.to_uppercase(),
        3 => format!("{path}/../{}", random.next()),
        4 => format!("{path}%00"),
        _ => format!("/{}", "x/".repeat(random.within(1..500) as usize)),
    };
    Request::new("path", random.pick(&["GET", "POST", "PUT"]), path)
}

/// Generates a request with a missing or invalid tenant ID.
fn bad_tenant(random: &mut Random) -> Request {
    let target = random.pick(&["/loki/api/v1/push", "/otlp/v1/logs", "/api/prom/push"]);
    let body = r#"{"streams":[{"stream":{"a":"b"},"values":[["1","x"]]}]}"#;
    let request =
        Request::new("tenant", "POST", target).with_header("Content-Type", "application/json").body(body);
    let read_path =
        random.pick(&["/loki/api/v1/labels", "/loki/api/v1/series", "/loki/api/v1/query?query=vector(1)"]);
    let request = if random.percent(40) { Request::new("tenant", "GET", read_path) } else { request };

    let long = "x".repeat(random.within(151..5000) as usize);
    match random.within(0..4) {
        0 => request.without_header("X-Scope-OrgID"),
        1 => request.with_header("X-Scope-OrgID", long),
        2 => request.with_header(
            "X-Scope-OrgID",
            random.pick(&["", ".", "..", "a/b", "a b", "../../etc", "a\\b", "%2e"]),
        ),
        _ => request.with_header("X-Scope-OrgID", [b'a', random.within(0x80..0x100) as u8]),
    }
}
