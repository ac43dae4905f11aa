//! Loki's URL shorthand for an S3 section: `s3: s3://key:secret@host-or-region/bucket`.

use serde_json::{Map, Value};
use skald_storage::store::S3Config;

const INVALID_URL: &str = "invalid S3 URL in key s3: expected s3://key:secret@region/bucket or \
                           http://key:secret@host:9000/bucket";

/// Replaces the `s3` URL in `section` with the equivalent individual keys. Keys that are already set take
/// precedence.
///
/// # Errors
/// Fails if the URL has no `s3`, `http` or `https` scheme.
pub(super) fn expand(section: &mut Map<String, Value>) -> Result<(), String> {
    let Some(url) = section.remove("s3") else { return Ok(()) };
    let url = url.as_str().unwrap_or_default().trim();
    if url.is_empty() {
        return Ok(());
    }
    let (scheme, rest) = url.split_once("://").ok_or(INVALID_URL)?;
    if !["s3", "http", "https"].contains(&scheme) {
        return Err(INVALID_URL.into());
    }
    let (credentials, location) = match rest.rsplit_once('@') {
        Some((credentials, location)) => (Some(credentials), location),
        None => (None, rest),
    };
    let (host, bucket) = location.split_once('/').unwrap_or(("", location));
    let has_tls_settings = has_tls_settings(section);
    let mut set = |key: &str, value: &str| {
        let slot = section.entry(key).or_insert(Value::Null);
        if slot.is_null() || slot == "" {
            *slot = Value::from(value);
        }
    };
    if let Some((key, secret)) = credentials.and_then(|c| c.split_once(':')) {
        set("access_key_id", &percent_decode(key));
        set("secret_access_key", &percent_decode(secret));
    }
    let bucket = bucket.trim_matches('/');
    if !bucket.is_empty() {
        set("bucketnames", bucket);
    }
    match (scheme, host.rsplit_once(':')) {
        (_, _) if host.is_empty() => {}
        ("http" | "https", _) => set("endpoint", &format!("{scheme}://{host}")),
        // Loki treats a host with a port as a self-hosted service that uses plain HTTP.
        (_, Some((_, port))) if port != "443" && !has_tls_settings => {
            set("endpoint", &format!("http://{host}"))
        }
        (_, Some(_)) => set("endpoint", &format!("https://{host}")),
        (_, None) if host.contains('.') => set("endpoint", host),
        (_, None) => set("region", host),
    }
    Ok(())
}

/// Strips the credentials from the endpoint URL and uses them as the access key, unless one is already set.
pub(super) fn extract_credentials(s3: &mut S3Config) {
    let endpoint = s3.endpoint.clone();
    let url = endpoint.expose();
    let (scheme, rest) = url.split_at(url.find("://").map_or(0, |end| end + 3));
    // A secret key may contain `/`. An `@` in a query does not end credentials.
    let Some((credentials, location)) =
        rest.rsplit_once('@').filter(|(start, _)| !start.contains(['?', '#']))
    else {
        return;
    };
    s3.endpoint = format!("{scheme}{location}").into();
    if let Some((key, secret)) = credentials.split_once(':').filter(|_| s3.access_key_id.is_empty()) {
        s3.access_key_id = percent_decode(key);
        s3.secret_access_key = percent_decode(secret).into();
    }
}

/// Returns `true` if the section has settings that imply TLS.
fn has_tls_settings(section: &Map<String, Value>) -> bool {
    let http = section.get("http_config").and_then(Value::as_object);
    http.is_some_and(|http| {
        http.get("ca_file").is_some_and(|file| file != "")
            || http.get("insecure_skip_verify").is_some_and(|skip| skip == true)
    })
}

/// Decodes percent escapes such as `%2F`.
fn percent_decode(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[track_caller]
    fn check(input: Value, expected: &Value) {
        let Value::Object(mut section) = input else { panic!("expected an object") };
        expand(&mut section).unwrap();
        assert_eq!(&Value::Object(section), expected);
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
    fn host_with_port_defaults_to_http() {
        let endpoint = |url: &str, http_config: Value| {
            let Value::Object(mut section) = json!({"s3": url, "http_config": http_config}) else { panic!() };
            expand(&mut section).unwrap();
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
            let Value::Object(mut section) = json!({"s3": url}) else { panic!() };
            assert_eq!(expand(&mut section), Err(INVALID_URL.to_owned()), "{url}");
        }
    }
}
