use std::path::Path;

use axum::extract::Request;
use futures::FutureExt as _;
use http::StatusCode;
use object_store::aws::AwsCredentialProvider;

use super::MAX_LIFETIME;
use crate::S3Config;
use crate::cloud::{Environment, s3};

const CONFIG: &str = "
[profile process]
credential_process = cat HOME/key.json
[profile broken]
credential_process = false
[profile role]
role_arn = arn:aws:iam::123456789012:role/logs
source_profile = process
[profile broken-role]
role_arn = arn:aws:iam::123456789012:role/logs
source_profile = broken
[profile sso]
sso_session = abc
sso_account_id = 123456789012
sso_role_name = logs
[profile signed-out]
sso_start_url = https://example.com
sso_region = eu-west-1
sso_account_id = 123456789012
sso_role_name = logs
[profile half]
sso_role_name = logs
[sso-session abc]
sso_start_url = https://example.com
sso_region = eu-west-1
";
/// The name is the SHA-1 of `abc`.
const TOKEN_FILE: &str = ".aws/sso/cache/a9993e364706816aba3e25717850c26c9cd0d89d.json";
const EXPIRY: &str = "2200-01-01T00:00:00Z";

fn key(id: &str) -> String {
    format!(
        r#"{{"Version": 1, "AccessKeyId": "{id}", "SecretAccessKey": "s", "Token": "t", "Expiration": "{EXPIRY}"}}"#
    )
}

fn home() -> tempfile::TempDir {
    let home = tempfile::tempdir().unwrap();
    let write = |name, text: String| std::fs::write(home.path().join(name), text).unwrap();
    std::fs::create_dir_all(home.path().join(".aws/sso/cache")).unwrap();
    write(".aws/config", CONFIG.replace("HOME", home.path().to_str().unwrap()));
    write(TOKEN_FILE, format!(r#"{{"accessToken": "signed-in", "expiresAt": "{EXPIRY}"}}"#));
    write("key.json", key("PROCESS"));
    home
}

fn provider(home: &Path, profile: &str, url: &str) -> AwsCredentialProvider {
    let environment = Environment::from_pairs(&[
        ("HOME", home.to_str().unwrap()),
        ("AWS_DEFAULT_PROFILE", profile),
        ("AWS_ENDPOINT_URL", url),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", url),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "pod"),
        ("AWS_EC2_METADATA_DISABLED", "true"),
    ]);
    let client = s3::client(&S3Config { bucketnames: "logs".into(), ..S3Config::default() }, &environment);
    client.unwrap().builder.build().unwrap().credentials().clone()
}

/// Stands in for the container's agent, STS and the sign-on portal.
async fn issue(request: Request) -> Result<String, StatusCode> {
    let has =
        |name, text| request.headers().get(name).is_some_and(|value| value.to_str().unwrap().contains(text));
    if has("authorization", "Credential=PROCESS/") {
        Ok(format!(
            "<AssumeRoleResponse><AssumeRoleResult><Credentials><AccessKeyId>ROLE000000000000</AccessKeyId>\
             <SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken><Expiration>{EXPIRY}</Expiration>\
             </Credentials></AssumeRoleResult></AssumeRoleResponse>"
        ))
    } else if has("x-amz-sso_bearer_token", "signed-in") {
        Ok(r#"{"roleCredentials": {"accessKeyId": "SSO", "secretAccessKey": "s", "sessionToken": "t", "expiration": 1}}"#.into())
    } else if has("authorization", "pod") {
        Ok(key("CONTAINER"))
    } else {
        Err(StatusCode::FORBIDDEN)
    }
}

#[tokio::test]
async fn uses_the_chosen_source_and_never_another() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(issue)).into_future());

    let home = home();
    for (profile, id) in
        [("default", "CONTAINER"), ("process", "PROCESS"), ("role", "ROLE000000000000"), ("sso", "SSO")]
    {
        assert_eq!(provider(home.path(), profile, &url).get_credential().await.unwrap().key_id, id);
    }
    for profile in ["broken", "broken-role", "signed-out", "half"] {
        let error = provider(home.path(), profile, &url).get_credential().await.unwrap_err();
        assert!(error.to_string().contains(profile), "{error}");
    }

    let role = provider(home.path(), "role", &url);
    std::fs::remove_file(home.path().join(".aws/config")).unwrap();
    assert!(role.get_credential().await.is_err());
}

#[tokio::test]
async fn renews_before_the_expiry_and_outlasts_a_failure() {
    let home = home();
    let provider = provider(home.path(), "process", "http://127.0.0.1:1");
    let almost = MAX_LIFETIME - super::RENEWAL_MARGIN;
    for (output, wait, expected) in [
        (key("A"), almost, Some("A")),
        (key("B"), almost / 2, Some("A")),
        (key("B"), almost / 2, Some("B")),
        (String::new(), almost, Some("B")),
        (String::new(), almost, None),
    ] {
        std::fs::write(home.path().join("key.json"), output).unwrap();
        tokio::time::pause();
        tokio::time::advance(wait).await;
        tokio::time::resume();
        assert_eq!(provider.get_credential().await.ok().map(|key| key.key_id.clone()).as_deref(), expected);
    }
}

#[tokio::test]
async fn a_slow_renewal_holds_up_no_other_request() {
    let home = home();
    let provider = provider(home.path(), "process", "http://127.0.0.1:1");
    provider.get_credential().await.unwrap();
    tokio::time::pause();
    tokio::time::advance(MAX_LIFETIME - super::RENEWAL_MARGIN).await;

    let mut renewing = provider.get_credential();
    assert!((&mut renewing).now_or_never().is_none());
    assert!(provider.get_credential().now_or_never().unwrap().is_ok());
}
