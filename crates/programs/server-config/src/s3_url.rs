//! Loki's URL shorthand for an S3 section: `s3: s3://key:secret@host-or-region/bucket`.

use serde_json::Value;
use skald_storage::store::S3Config;

use super::precedence::take;

/// The URL has no `s3`, `http` or `https` scheme. The message omits the URL, which may contain a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid S3 URL in key s3: expected s3://key:secret@region/bucket or http://key:secret@host:9000/bucket"
)]
pub(crate) struct InvalidS3Url;

/// The parts of the shorthand. An absent part is empty.
struct S3Url<'a> {
    scheme: &'a str,
    /// `key:secret`, percent-encoded.
    credentials: &'a str,
    host_or_region: &'a str,
    bucket: &'a str,
}

/// Removes the `s3` URL from `section`, and returns the equivalent individual keys with their values.
///
/// # Errors
/// Fails if the URL has no `s3`, `http` or `https` scheme.
pub(crate) fn take_keys(section: &mut Value) -> Result<Vec<(&'static str, String)>, InvalidS3Url> {
    let url = take(section, "s3").unwrap_or_default();
    let url = url.as_str().unwrap_or_default().trim();
    if url.is_empty() {
        return Ok(Vec::new());
    }
    let url = S3Url::parse(url, section["bucketnames"].as_str().unwrap_or_default())?;

    let mut keys = vec![("bucketnames", url.bucket.to_owned())];
    if let Some((key, secret)) = url.credentials.split_once(':') {
        keys.extend([("access_key_id", percent_decode(key)), ("secret_access_key", percent_decode(secret))]);
    }
    if !url.host_or_region.is_empty() {
        keys.push(match url.endpoint(section) {
            Some(endpoint) => ("endpoint", endpoint),
            None => ("region", url.host_or_region.to_owned()),
        });
    }
    keys.retain(|(_, value)| !value.is_empty());
    Ok(keys)
}

impl<'a> S3Url<'a> {
    /// `bucket` is the value of `bucketnames`, which may be empty.
    fn parse(url: &'a str, bucket: &str) -> Result<Self, InvalidS3Url> {
        let (scheme, rest) = url.split_once("://").ok_or(InvalidS3Url)?;
        if !["s3", "http", "https"].contains(&scheme) {
            return Err(InvalidS3Url);
        }

        let (credentials, location) = rest.rsplit_once('@').unwrap_or(("", rest));
        // In Loki, a URL without a path has no bucket. `s3://logs` is accepted too, if it cannot mean anything else.
        let is_bucket = scheme == "s3"
            && (location == bucket || (bucket.is_empty() && !is_clearly_host_or_region(location)));
        let (host_or_region, bucket) =
            location.split_once('/').unwrap_or(if is_bucket { ("", location) } else { (location, "") });
        Ok(Self { scheme, credentials, host_or_region, bucket: bucket.trim_matches('/') })
    }

    /// Returns the endpoint, or `None` if the URL names a region. The TLS settings in `section` affect the scheme.
    fn endpoint(&self, section: &Value) -> Option<String> {
        let host = self.host_or_region;
        if self.scheme != "s3" {
            return Some(format!("{}://{host}", self.scheme));
        }

        match host.rsplit_once(':') {
            // Loki treats a host with a port as a self-hosted service that uses plain HTTP.
            Some((_, port)) if port != "443" && !has_tls_settings(section) => Some(format!("http://{host}")),
            Some(_) => Some(format!("https://{host}")),
            None if host.contains('.') => Some(host.to_owned()),
            None => None,
        }
    }
}

/// Returns `true` for a host with a port, a host of AWS, or a name of the form of `eu-central-1`.
fn is_clearly_host_or_region(name: &str) -> bool {
    let parts: Vec<_> = name.split('-').collect();
    let is_region =
        matches!(parts[..], [area, _, .., number] if area.len() == 2 && number.parse::<u8>().is_ok());
    is_region || name.contains(':') || name.ends_with(".amazonaws.com")
}

/// Strips the credentials from the endpoint URL and uses them as the access key, unless one is already set.
pub(crate) fn extract_credentials(s3: &mut S3Config) {
    let endpoint = s3.endpoint.clone();
    let url = endpoint.expose();
    let scheme_len = url.find("://").map_or(0, |name_len| name_len + "://".len());
    let (scheme, rest) = url.split_at(scheme_len);

    // Split at the last `@` and not at the first `/`, because a secret key may contain slashes. An `@` after `?`
    // or `#` is part of the query or fragment instead.
    let Some((credentials, location)) = rest.rsplit_once('@') else { return };
    if credentials.contains(['?', '#']) {
        return;
    }

    s3.endpoint = format!("{scheme}{location}").into();
    if s3.access_key_id.is_empty()
        && let Some((key, secret)) = credentials.split_once(':')
    {
        s3.access_key_id = percent_decode(key);
        s3.secret_access_key = percent_decode(secret).into();
    }
}

/// Returns `true` if the section has settings that imply TLS.
fn has_tls_settings(section: &Value) -> bool {
    let Some(http) = section.get("http_config") else { return false };
    http.get("ca_file").is_some_and(|file| file != "") || crate::keys::is_true(&http["insecure_skip_verify"])
}

/// Decodes percent escapes such as `%2F`.
fn percent_decode(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn expand(section: &mut Value) {
        crate::storage::normalize_keys("s3", "", section, &mut crate::precedence::Precedence::default())
            .unwrap();
    }

    #[track_caller]
    fn check(mut section: Value, expected: &Value) {
        expand(&mut section);
        assert_eq!(&section, expected);
    }

    #[test]
    fn expands_url_to_keys() {
        check(
            json!({"s3": "s3://AKIA%2FX:se%2Bcret@eu-central-1/logs"}),
            &json!({"access_key_id": "AKIA/X", "secret_access_key": "se+cret", "region": "eu-central-1", "bucketnames": "logs"}),
        );
        check(json!({"s3": "s3://eu-west-1/logs/"}), &json!({"region": "eu-west-1", "bucketnames": "logs"}));
        check(json!({"s3": "s3://logs"}), &json!({"bucketnames": "logs"}));
        check(json!({"s3": "", "bucketnames": "b"}), &json!({"bucketnames": "b"}));
        check(
            json!({"s3": "s3://k:s@r/one", "bucketnames": "two", "access_key_id": ""}),
            &json!({"access_key_id": "k", "secret_access_key": "s", "region": "r", "bucketnames": "two"}),
        );
    }

    #[test]
    fn url_without_path_names_host_or_region() {
        check(json!({"s3": "s3://eu-central-1"}), &json!({"region": "eu-central-1"}));
        check(json!({"s3": "s3://fra", "bucketnames": "b"}), &json!({"region": "fra", "bucketnames": "b"}));
        check(json!({"s3": "s3://b", "bucketnames": "b"}), &json!({"bucketnames": "b"}));
        check(
            json!({"s3": "http://k:s@minio:9000", "bucketnames": "b"}),
            &json!({"access_key_id": "k", "secret_access_key": "s", "endpoint": "http://minio:9000", "bucketnames": "b"}),
        );
    }

    #[test]
    fn host_with_port_defaults_to_http() {
        let endpoint = |url: &str, http_config: Value| {
            let mut section = json!({"s3": url, "http_config": http_config});
            expand(&mut section);
            section["endpoint"].as_str().unwrap().to_owned()
        };
        for (url, expected) in [
            ("s3://k:s@minio:9000/b", "http://minio:9000"),
            ("s3://k:s@minio.:9000/b", "http://minio.:9000"),
            ("s3://k:s@10.0.0.1:9000/b", "http://10.0.0.1:9000"),
            ("s3://k:s@store.example.com:443/b", "https://store.example.com:443"),
            ("s3://k:s@store.example.com/b", "store.example.com"),
            ("http://k:s@minio/b", "http://minio"),
            ("https://k:s@minio:9000/b", "https://minio:9000"),
        ] {
            assert_eq!(endpoint(url, json!({})), expected, "{url}");
        }
        assert_eq!(endpoint("s3://k:s@minio:9000/b", json!({"ca_file": "ca.pem"})), "https://minio:9000");
        assert_eq!(
            endpoint("s3://k:s@minio:9000/b", json!({"insecure_skip_verify": true})),
            "https://minio:9000"
        );
    }

    #[test]
    fn extracts_credentials_from_endpoint() {
        for secret in ["se%2Fc,r@t", "se/c,r@t"] {
            let endpoint = format!("http://key:{secret}@minio:9000").into();
            let mut s3 = S3Config { endpoint, ..S3Config::default() };
            extract_credentials(&mut s3);
            assert_eq!((s3.endpoint.expose(), s3.access_key_id.as_str()), ("http://minio:9000", "key"));
            assert_eq!(s3.secret_access_key.expose(), "se/c,r@t");
        }
    }

    #[test]
    fn rejects_non_s3_url() {
        for url in ["logs", "inmemory:///logs", "gs://logs"] {
            assert_eq!(take_keys(&mut json!({"s3": url})), Err(InvalidS3Url), "{url}");
        }
    }
}
