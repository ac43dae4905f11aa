//! Credentials that cannot be printed by accident.
//!
//! The `Debug`, `Display` and `Serialize` implementations of [`Secret`] and [`SecretUrl`] redact, and their
//! deserialization errors omit the input. Only `expose` returns the value. Comparison and hashing use the
//! value, so a reload notices a rotated credential.
//!
//! Serialization is lossy. Never serialize a value that contains these types in order to read it back.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The text that stands for a redacted value, as in Prometheus.
pub const REDACTED: &str = "<secret>";

/// The path segments of well-known APIs. Any other segment may be a token, as in the URL of a webhook.
const PUBLIC_SEGMENTS: &str = "alertmanager alerts api flush insert logs loki metrics oauth oauth2 otlp prom \
                               prometheus push ready receive token traces v1 v2 write";

/// A password, token, key or header value. It prints as `<secret>`, or as nothing if it is empty.
///
/// # Example
/// ```
/// let password = skald_secret::Secret::new("hunter2");
/// assert_eq!(password.to_string(), "<secret>");
/// assert_eq!(password.expose(), "hunter2");
/// ```
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Secret(String);

/// The text of a URL that may contain credentials, or of a comma-separated list of such URLs.
///
/// It prints the scheme, the host, the port and the path segments of well-known APIs. The user information,
/// all other segments, the query and the fragment are redacted. The text need not be a valid URL, so an error
/// message may print it. Different URLs may print alike.
///
/// # Example
/// ```
/// let url = skald_secret::SecretUrl::new("https://me:hunter2@example.com/T0KEN/api/v1/push?key=1");
/// assert_eq!(url.to_string(), "https://<secret>@example.com/<secret>/api/v1/push?<secret>");
/// ```
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct SecretUrl(String);

macro_rules! impl_redacted {
    ($name:ident) => {
        impl $name {
            /// Wraps `value`.
            pub fn new(value: impl Into<String>) -> Self {
                Self(value.into())
            }

            /// Returns the unredacted value. Pass it only to the peer that it is meant for.
            pub fn expose(&self) -> &str {
                &self.0
            }

            /// Returns `true` if the value is not set.
            pub fn is_empty(&self) -> bool {
                self.0.is_empty()
            }
        }

        impl From<&str> for $name {
            fn from(value: &str) -> Self {
                Self::new(value)
            }
        }

        impl From<String> for $name {
            fn from(value: String) -> Self {
                Self(value)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "\"{self}\"")
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                // The original error quotes the input, as in "invalid type: integer `1234`".
                String::deserialize(deserializer)
                    .map(Self)
                    .map_err(|_| serde::de::Error::custom("invalid type: expected a string"))
            }
        }
    };
}

impl_redacted!(Secret);
impl_redacted!(SecretUrl);

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "" } else { REDACTED })
    }
}

impl SecretUrl {
    /// Returns `true` if the URL prints in full.
    pub fn is_public(&self) -> bool {
        self.to_string() == self.0
    }

    /// Splits a comma-separated list. A comma separates only if a scheme or nothing follows it, because a
    /// password or a query may contain commas.
    pub fn split_list(&self) -> Vec<Self> {
        let mut urls = Vec::new();
        let mut start = 0;
        for (comma, _) in self.0.match_indices(',') {
            let rest = self.0[comma..].trim_start_matches(|c: char| c == ',' || c.is_whitespace());
            if rest.is_empty() || scheme_prefix(rest).is_some() {
                urls.push(&self.0[start..comma]);
                start = comma + 1;
            }
        }
        urls.push(&self.0[start..]);

        urls.into_iter().map(str::trim).filter(|url| !url.is_empty()).map(Self::new).collect()
    }
}

impl fmt::Display for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let urls: Vec<_> = self.split_list().iter().map(|url| redact_url(&url.0)).collect();
        f.write_str(&urls.join(","))
    }
}

/// Removes the input that a serde error quotes, for a document that contains credentials.
///
/// A misplaced credential never reaches its own type: the error for `basic_auth: me:hunter2` comes from the
/// struct, as `invalid type: string "me:hunter2", expected struct BasicAuth`.
pub fn omit_input(error: impl fmt::Display) -> String {
    let message = error.to_string();
    let input_start = ["invalid type", "invalid value"]
        .into_iter()
        .filter_map(|kind| Some(message.find(kind)? + kind.len()))
        .min();
    let input_end = message.rfind(", expected ");

    match (input_start, input_end) {
        (Some(start), Some(end)) if start < end => format!("{}{}", &message[..start], &message[end..]),
        _ => message,
    }
}

fn redact_url(url: &str) -> String {
    let scheme = scheme_prefix(url).unwrap_or_default();
    let (authority, rest) = split_before(&url[scheme.len()..], &['/', '\\', '?', '#']);
    let (path, query_or_fragment) = split_before(rest, &['?', '#']);
    let host = authority.rsplit('@').next().unwrap_or_default();

    // A later `@` may end a password with an unescaped `/`, `?` or `#`, so the host is uncertain.
    if rest.contains('@') || !is_host_and_port(host) {
        return format!("{scheme}{REDACTED}");
    }

    let mut redacted = scheme.to_owned();
    if authority.contains('@') {
        redacted.push_str(REDACTED);
        redacted.push('@');
    }
    redacted.push_str(host);

    if scheme == "unix://" {
        redacted.push_str(path);
    } else {
        let segments: Vec<_> = path.split('/').map(redact_segment).collect();
        redacted.push_str(&segments.join("/"));
    }

    if let Some(delimiter) = query_or_fragment.chars().next() {
        redacted.push(delimiter);
        redacted.push_str(REDACTED);
    }
    redacted
}

fn redact_segment(segment: &str) -> &str {
    let is_public = segment.is_empty() || PUBLIC_SEGMENTS.split(' ').any(|public| public == segment);
    if is_public { segment } else { REDACTED }
}

/// Returns the `scheme://` with which `url` starts.
fn scheme_prefix(url: &str) -> Option<&str> {
    const SEPARATOR: &str = "://";

    let name_len = url.find(|c: char| !c.is_ascii_alphanumeric() && c != '+')?;
    if name_len == 0 || !url[name_len..].starts_with(SEPARATOR) {
        return None;
    }
    Some(&url[..name_len + SEPARATOR.len()])
}

/// Splits `text` before the first of `delimiters`, or at its end.
fn split_before<'a>(text: &'a str, delimiters: &[char]) -> (&'a str, &'a str) {
    text.split_at(text.find(delimiters).unwrap_or(text.len()))
}

fn is_host_and_port(text: &str) -> bool {
    let host = match text.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        _ => text,
    };
    match host.strip_circumfix('[', ']') {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => host.chars().all(|c| c.is_alphanumeric() || matches!(c, '.' | '-' | '_')),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn redacts_in_every_format() {
        let secret: Secret = serde_json::from_str(r#""hush""#).unwrap();
        assert_eq!(secret.expose(), "hush");
        assert_eq!(format!("{secret} {secret:?}"), r#"<secret> "<secret>""#);
        assert_eq!(serde_json::to_string(&[secret, Secret::default()]).unwrap(), r#"["<secret>",""]"#);
        assert!(!serde_json::from_str::<Secret>("987654").unwrap_err().to_string().contains("987654"));
    }

    #[test]
    fn prints_only_public_parts_of_urls() {
        for (url, expected) in [
            ("", ""),
            ("minio:9000", "minio:9000"),
            ("http://[::1]:3100/loki/api/v1/push", "http://[::1]:3100/loki/api/v1/push"),
            ("unix:///run/docker.sock", "unix:///run/docker.sock"),
            ("http://u:p,q@r@h/", "http://<secret>@h/"),
            ("u:p@h:1", "<secret>@h:1"),
            ("http://h/hooks/abc?t=1#f", "http://h/<secret>/<secret>?<secret>"),
            ("http://h#f", "http://h#<secret>"),
            ("http://u:12/34@h", "http://<secret>"),
            ("http://h?t=a@b", "http://<secret>"),
            ("http://u:p", "http://<secret>"),
            ("http://u:p,q@h, https://i?t=1,2,", "http://<secret>@h,https://i?<secret>"),
        ] {
            assert_eq!(SecretUrl::new(url).to_string(), expected, "{url}");
        }
    }

    #[test]
    fn omits_input_from_serde_errors() {
        let error = serde_json::from_str::<Vec<u8>>(r#""hush, expected hush""#).unwrap_err();
        assert_eq!(omit_input(error), "invalid type, expected a sequence at line 1 column 21");
        assert_eq!(omit_input("missing field `url`"), "missing field `url`");
    }

    proptest! {
        #[test]
        fn never_prints_a_credential(before in r"[a1,@/\\#%?:= é]{0,5}", after in r"[a1,@/\\#%?:= é]{0,5}") {
            // `,a://` starts the next URL of a list.
            prop_assume!(!before.contains("://") && !after.contains("://"));
            let token = format!("{before}HUSH{after}");
            for url in [
                format!("http://me:{token}@host/push"),
                format!("http://{token}@host,http://other"),
                format!("http://host/{token}"),
                format!("http://host?key={token}"),
                format!("http://host#{token}"),
            ] {
                let printed = SecretUrl::new(url.as_str()).to_string();
                prop_assert!(!printed.contains("HUSH"), "{} prints as {}", url, printed);
            }
        }
    }
}
