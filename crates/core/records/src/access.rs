//! Reads the access logs of web servers: the common and the combined format, that of ingress-nginx, which extends them,
//! and any line with a quoted request and its status, as uvicorn and OpenStack write it.
//!
//! Each value is a part of the stored line, also within an envelope, so the indexes of lines can look it up.
//!
//! ```
//! use skald_records::access::Request;
//!
//! let line = br#"192.0.2.7 - - [02/Jan/2027:03:04:05 +0000] "GET /a?b=1 HTTP/1.1" 404 153"#;
//! let request = Request::parse(line).unwrap();
//! assert_eq!([request.get("path"), request.get("status")], [Some(&b"/a"[..]), Some(b"404")]);
//! ```

use std::net::IpAddr;

use memchr::{memchr, memchr_iter, memmem, memrchr};

/// What follows the target of a request.
const PROTOCOL: &[u8] = b" HTTP/";
/// The length of the longest IPv6 address.
const MAX_ADDRESS_BYTES: usize = 45;

/// The names of the fields, in the order of the line.
pub const FIELDS: [&str; 19] = [
    "remote_addr",
    "remote_user",
    "method",
    "path",
    "query",
    "protocol",
    "status",
    "bytes",
    "referer",
    "user_agent",
    "request_length",
    "request_time",
    "upstream_name",
    "alternative_upstream_name",
    "upstream_addr",
    "upstream_response_length",
    "upstream_response_time",
    "upstream_status",
    "request_id",
];

/// The names that nginx, Logstash and OpenTelemetry have for them.
const ALIASES: [(&str, &[&str]); 8] = [
    ("remote_addr", &["ip", "client", "client_ip", "clientip"]),
    ("remote_user", &["user"]),
    ("method", &["request_method", "verb"]),
    ("path", &["uri", "url"]),
    ("status", &["status_code", "response"]),
    ("bytes", &["size", "body_bytes_sent"]),
    ("referer", &["referrer", "http_referer"]),
    ("user_agent", &["agent", "http_user_agent"]),
];

/// The fields of one line.
#[derive(Debug)]
pub struct Request<'l> {
    values: [&'l [u8]; FIELDS.len()],
    count: usize,
    rest: &'l [u8],
    /// A quote, with the backslash that an envelope puts before it.
    quote: &'l [u8],
}

/// Returns the field that `name` means, if any.
pub fn field_name(name: &str) -> Option<&'static str> {
    let name = name.to_ascii_lowercase();
    let alias = ALIASES.iter().find(|(_, aliases)| aliases.contains(&name.as_str()));
    alias.map(|(field, _)| *field).or_else(|| FIELDS.into_iter().find(|field| *field == name))
}

/// Returns `false` if `text` is no line of an access log. It looks at no digit, so it also applies to line templates.
pub fn may_be_request(text: &[u8]) -> bool {
    time_end(text).is_some() || memmem::find(text, PROTOCOL).is_some()
}

fn time_end(line: &[u8]) -> Option<usize> {
    memchr_iter(b']', line).find(|end| matches!(line[end + 1..], [b' ', b'"', ..] | [b' ', b'\\', b'"', ..]))
}

/// Returns the IP address at the end of `text`, without the port that uvicorn appends.
fn trailing_address(text: &[u8]) -> Option<&[u8]> {
    let text = match text.strip_suffix(b" - ") {
        Some(with_port) => &with_port[..memrchr(b':', with_port)?],
        None => text.trim_ascii_end(),
    };
    let is_start = |start: &usize| !text[..*start].last().is_some_and(u8::is_ascii_alphanumeric);
    let starts = (text.len().saturating_sub(MAX_ADDRESS_BYTES)..text.len()).filter(is_start);
    starts
        .map(|start| &text[start..])
        .find(|end| str::from_utf8(end).is_ok_and(|end| end.parse::<IpAddr>().is_ok()))
}

/// Skips color codes, which an envelope may have escaped.
fn skip_colors(mut text: &[u8]) -> &[u8] {
    while let Some(code) = text.strip_prefix(b"\x1b[").or_else(|| text.strip_prefix(br"\u001b[")) {
        text = &code[memchr(b'm', code).map_or(code.len(), |end| end + 1)..];
    }
    text
}

/// Splits `text` at a space, a quote, an escape or a color code.
fn split_word(text: &[u8]) -> (&[u8], &[u8]) {
    text.split_at(text.iter().take_while(|byte| !b" \"\\\r\n\x1b".contains(byte)).count())
}

impl<'l> Request<'l> {
    /// Returns `None` if `line` is not from an access log.
    pub fn parse(line: &'l [u8]) -> Option<Self> {
        let mut request = Self { values: [&[]; FIELDS.len()], count: 0, rest: line, quote: &[] };
        let request_line = request.after_time().or_else(|| request.around_protocol())?;
        request.read_common(request_line)?;
        request.read_extensions();
        Some(request)
    }

    /// Returns the value of one of the [`FIELDS`].
    pub fn get(&self, name: &str) -> Option<&'l [u8]> {
        self.fields().find(|(field, _)| *field == name).map(|(_, value)| value)
    }

    /// Returns the fields that have a value.
    pub fn fields(&self) -> impl Iterator<Item = (&'static str, &'l [u8])> + use<'l> {
        FIELDS.into_iter().zip(self.values).filter(|(_, value)| !matches!(value, [] | [b'-']))
    }

    /// Reads the client of the common format, and returns the request line. A client may send anything in place of that.
    fn after_time(&mut self) -> Option<&'l [u8]> {
        let line = self.rest;
        let end = time_end(line)?;
        let start = memrchr(b'[', &line[..end])?;
        if !matches!(line[start + 1..end], [b'0'..=b'3', b'0'..=b'9', b'/' | b'\\', ..]) {
            return None;
        }

        let mut words = line[..start].trim_ascii_end().rsplit(|byte| b" \"".contains(byte));
        let user = words.next();
        let address = words
            .nth(1)
            .filter(|word| word.iter().all(|byte| byte.is_ascii_alphanumeric() || b"_.:-".contains(byte)));
        self.rest = &line[end + "] ".len()..];
        self.quote = &self.rest[..=memchr(b'"', self.rest)?];
        let request_line = self.quoted()?;
        self.push(address.unwrap_or_default());
        self.push(address.and(user).unwrap_or_default());
        Some(request_line)
    }

    /// Reads the client of any other format, and returns the request line. Its target may have quotes, but no space.
    fn around_protocol(&mut self) -> Option<&'l [u8]> {
        let line = self.rest;
        let protocol = memmem::find(line, PROTOCOL)?;
        let open = memrchr(b'"', &line[..memrchr(b' ', &line[..protocol])?])?;
        let close = protocol + memchr(b'"', &line[protocol..])?;
        let before = line[..open].trim_suffix(b"\\");

        self.quote = &line[before.len()..=open];
        self.rest = &line[close + 1..];
        self.push(trailing_address(before).unwrap_or_default());
        self.push(&[]);
        Some(&line[open + 1..close])
    }

    fn read_common(&mut self, request_line: &'l [u8]) -> Option<()> {
        let mut words = skip_colors(request_line).splitn(3, |byte| *byte == b' ');
        let method = words.next().filter(|method| method.iter().all(u8::is_ascii_uppercase));
        let mut target = words.next().unwrap_or_default().splitn(2, |byte| *byte == b'?');
        let protocol = words.next().map(|protocol| split_word(protocol).0);
        for value in [method, target.next(), target.next(), protocol] {
            self.push(method.and(value).unwrap_or_default());
        }

        self.rest = self.rest.trim_prefix(b" status:");
        let status =
            self.word().filter(|status| status.len() == 3 && status.iter().all(u8::is_ascii_digit))?;
        self.push(status);
        let bytes = self.word().filter(|bytes| bytes.iter().all(u8::is_ascii_digit));
        self.push(bytes.unwrap_or_default());
        Some(())
    }

    /// Reads as many of the further fields as there are.
    fn read_extensions(&mut self) -> Option<()> {
        for value in [self.quoted()?, self.quoted().unwrap_or_default()] {
            self.push(value);
        }
        for value in [self.word()?, self.word()?, self.bracketed()?, self.bracketed().unwrap_or_default()] {
            self.push(value);
        }
        while self.count < FIELDS.len() {
            // A request that was retried has a value for each attempt.
            let value = self.word()?;
            if !value.ends_with(b",") {
                self.push(value);
            }
        }
        Some(())
    }

    fn push(&mut self, value: &'l [u8]) {
        self.values[self.count] = value;
        self.count += 1;
    }

    fn word(&mut self) -> Option<&'l [u8]> {
        let (word, rest) = split_word(skip_colors(self.rest.strip_prefix(b" ")?));
        self.rest = rest;
        Some(word)
    }

    fn bracketed(&mut self) -> Option<&'l [u8]> {
        let text = self.rest.strip_prefix(b" [")?;
        let end = memchr(b']', text)?;
        self.rest = &text[end + 1..];
        Some(&text[..end])
    }

    fn quoted(&mut self) -> Option<&'l [u8]> {
        let text = self.rest.trim_ascii_start().strip_prefix(self.quote)?;
        let mut candidates = memchr_iter(b'"', text).filter_map(|end| text[..=end].strip_suffix(self.quote));
        let value = candidates.find(|value| !value.ends_with(b"\\"))?;
        self.rest = &text[value.len() + self.quote.len()..];
        Some(value)
    }
}
