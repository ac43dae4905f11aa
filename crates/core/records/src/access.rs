//! Reads the access logs of web servers: the common and the combined format, and that of ingress-nginx, which extends them.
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

use memchr::{memchr, memchr_iter, memrchr};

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

/// Returns `false` if `text` is no line of an access log. It looks at no letter or digit, so it also applies to line templates.
pub fn may_be_request(text: &[u8]) -> bool {
    time_end(text).is_some()
}

fn time_end(line: &[u8]) -> Option<usize> {
    memchr_iter(b']', line).find(|end| matches!(line[end + 1..], [b' ', b'"', ..] | [b' ', b'\\', b'"', ..]))
}

impl<'l> Request<'l> {
    /// Returns `None` if `line` is not from an access log.
    pub fn parse(line: &'l [u8]) -> Option<Self> {
        let end = time_end(line)?;
        let start = memrchr(b'[', &line[..end])?;
        if !matches!(line[start + 1..end], [b'0'..=b'3', b'0'..=b'9', b'/' | b'\\', ..]) {
            return None;
        }

        let rest = &line[end + "] ".len()..];
        let mut request =
            Self { values: [&[]; FIELDS.len()], count: 0, rest, quote: &rest[..=memchr(b'"', rest)?] };
        request.read_client(&line[..start]);
        request.read_common()?;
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

    fn read_client(&mut self, before_time: &'l [u8]) {
        let mut words = before_time.trim_ascii_end().rsplit(|byte| b" \"".contains(byte));
        let user = words.next();
        let address = words
            .nth(1)
            .filter(|word| word.iter().all(|byte| byte.is_ascii_alphanumeric() || b"_.:-".contains(byte)));
        self.push(address.unwrap_or_default());
        self.push(address.and(user).unwrap_or_default());
    }

    fn read_common(&mut self) -> Option<()> {
        // A client may send anything in place of a request.
        let line = self.quoted()?;
        let mut words = line.splitn(3, |byte| *byte == b' ');
        let method = words.next().filter(|method| method.iter().all(u8::is_ascii_uppercase));
        let mut target = words.next().unwrap_or_default().splitn(2, |byte| *byte == b'?');
        for value in [method, target.next(), target.next(), words.next()] {
            self.push(method.and(value).unwrap_or_default());
        }

        let status =
            self.word().filter(|status| status.len() == 3 && status.iter().all(u8::is_ascii_digit))?;
        self.push(status);
        let bytes = self.word().unwrap_or_default();
        self.push(bytes);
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
        let text = self.rest.strip_prefix(b" ")?;
        let (word, rest) = text.split_at(text.iter().take_while(|byte| !b" \"\\\r\n".contains(byte)).count());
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
