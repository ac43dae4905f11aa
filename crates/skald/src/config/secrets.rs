//! Masks secrets in configuration output, and extracts credentials from URLs.

use serde_json::Value;
use skald_storage::store::{S3Config, Secret};

/// The placeholder for a secret. [`Secret`] values serialize to the same string.
const MASK: &str = "<secret>";

/// Keys of the ruler's Alertmanager and remote-write settings whose entire value is secret.
const SECRET_KEYS: [&str; 5] =
    ["basic_auth_password", "password", "credentials", "client_secret", "bearer_token"];

/// Masks secret keys and the credentials of all URLs: `http://user:password@host` becomes
/// `http://<secret>@host`.
pub(super) fn mask(tree: Value) -> Value {
    match tree {
        Value::Object(map) => map.into_iter().map(|(key, value)| mask_entry(key, value)).collect(),
        Value::Array(items) => items.into_iter().map(mask).collect(),
        // Some settings are comma-separated lists of URLs.
        Value::String(text) => text.split(',').map(mask_url).collect::<Vec<_>>().join(",").into(),
        other => other,
    }
}

/// Masks the value of `key`. Per-tenant settings are untyped, so their secrets are recognized by key name.
fn mask_entry(key: String, value: Value) -> (String, Value) {
    let is_secret =
        SECRET_KEYS.contains(&key.as_str()) && value.as_str().is_some_and(|text| !text.is_empty());
    (key, if is_secret { Value::from(MASK) } else { mask(value) })
}

fn mask_url(text: &str) -> String {
    match credentials_range(text) {
        Some(range) => format!("{}{MASK}{}", &text[..range.start], &text[range.end..]),
        None => text.to_owned(),
    }
}

/// Strips the credentials from the endpoint URL and uses them as the access key, unless one is already set.
pub(super) fn extract_credentials(s3: &mut S3Config) {
    let Some(range) = credentials_range(&s3.endpoint) else { return };
    let userinfo = s3.endpoint[range.clone()].to_owned();
    s3.endpoint.replace_range(range.start..range.end + 1, "");
    if let Some((key, secret)) = userinfo.split_once(':').filter(|_| s3.access_key_id.is_empty()) {
        s3.access_key_id = super::s3_url::percent_decode(key);
        s3.secret_access_key = Secret::new(super::s3_url::percent_decode(secret));
    }
}

/// Returns the byte range of a URL's credentials, excluding the `@`.
fn credentials_range(text: &str) -> Option<std::ops::Range<usize>> {
    let start = text.find("://")? + 3;
    let authority = text[start..].split(['/', '?', '#']).next().unwrap_or_default();
    authority.rfind('@').map(|end| start..start + end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_url_credentials() {
        let tree = serde_json::json!({"a": ["http://u:p@h:1/x?y@z", "https://h/a@b"], "b": {"c": "s3://k:p@q@r/b"}, "d": 1,
            "list": "http://u:p@h,http://i", "password": "x", "credentials": ""});
        let expected = serde_json::json!(
            {"a": ["http://<secret>@h:1/x?y@z", "https://h/a@b"], "b": {"c": "s3://<secret>@r/b"}, "d": 1,
             "list": "http://<secret>@h,http://i", "password": "<secret>", "credentials": ""}
        );
        assert_eq!(mask(tree), expected);
    }

    #[test]
    fn extracts_credentials_from_endpoint() {
        let mut s3 = S3Config { endpoint: "http://key:se%2Fcret@minio:9000".into(), ..S3Config::default() };
        extract_credentials(&mut s3);
        assert_eq!((s3.endpoint.as_str(), s3.access_key_id.as_str()), ("http://minio:9000", "key"));
        assert_eq!(s3.secret_access_key.reveal(), "se/cret");
    }
}
