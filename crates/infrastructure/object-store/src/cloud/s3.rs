//! The client of S3 and S3-compatible stores.
//!
//! The order of sources follows "Standardized credential providers" and "Service-specific endpoints" in the AWS SDKs
//! and Tools Reference Guide: the configuration, then variables, then the profile, then the container or the instance.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, S3ConditionalPut};
use object_store::client::{HttpConnector as _, ReqwestConnector};
use object_store::{Certificate, ClientOptions};
use reqsign_aws_core::{ECSCredentialProvider, ProcessCredentialProvider, SSOCredentialProvider};
use skald_secret::SecretUrl;

use super::aws_profile::Profile;
use super::aws_session::{Session, Source};
use super::{Access, Client, Environment, client_options, required, retry_config};
use crate::{EncryptionConfig, Error, Result, S3Config};

/// The options that are not simply passed on from the environment, because they have other sources too.
const RESOLVED_KEYS: [Key; 8] = [
    Key::AccessKeyId,
    Key::SecretAccessKey,
    Key::Token,
    Key::SkipSignature,
    Key::Endpoint,
    Key::S3Endpoint,
    Key::Region,
    Key::DefaultRegion,
];

/// Where a setting may come from, in order of precedence.
struct Sources<'a> {
    config: &'a S3Config,
    environment: &'a Environment,
    /// `None` if it is unreadable, which is an error only if the credentials should come from it.
    profile: Option<Profile>,
}

/// The options that select one source of credentials.
struct Credentials {
    source: String,
    options: Vec<(Key, String)>,
    /// Set for a source that `object_store` does not have.
    session: Option<Source>,
}

impl S3Config {
    /// Checks the settings, without reading a file or a variable.
    ///
    /// # Errors
    /// Fails with the first invalid setting.
    pub fn validate(&self) -> Result<()> {
        with_encryption(AmazonS3Builder::new(), &self.sse)?;
        let url = endpoint_url(self.endpoint.expose(), self.insecure);
        check_endpoint(&url)?;

        let bucket = &self.bucketnames;
        if url.contains(&format!("://{bucket}.s3")) && url.contains(".amazonaws.com") {
            return Err(Error::Config(format!(
                "s3.endpoint must not name the bucket; remove \"{bucket}.\" from it. If the bucket already has tables in a \
                 directory {bucket}, also begin the prefix with that"
            )));
        }
        Ok(())
    }
}

/// Configures the client.
///
/// # Errors
/// Fails if a setting is invalid, a file is unreadable, or the source of credentials is not supported.
pub(crate) fn client(config: &S3Config, environment: &Environment) -> Result<Client<AmazonS3Builder>> {
    let bucket = required("s3.bucketnames", &config.bucketnames)?;
    if bucket.contains(',') {
        return Err(Error::Config(format!(
            "s3.bucketnames must name one bucket, not several (got {bucket:?})"
        )));
    }

    let sources = Sources { config, environment, profile: Profile::read(environment).ok() };
    let region = sources.region();
    let endpoint = sources.endpoint()?;
    let credentials = sources.credentials()?;

    // The client options come first, because setting them resets those that variables have set.
    let mut builder = AmazonS3Builder::new().with_client_options(sources.client_options()?);
    for (key, value) in environment.options("AWS_").filter(|(key, _)| !RESOLVED_KEYS.contains(key)) {
        builder = builder.with_config(key, value);
    }
    for (key, value) in credentials.options {
        builder = builder.with_config(key, value);
    }
    if let Some(source) = credentials.session {
        builder = builder.with_credentials(Arc::new(Session::new(
            credentials.source.clone(),
            source,
            sources.session_context()?,
        )));
    }

    builder = builder
        .with_bucket_name(bucket)
        .with_region(region)
        .with_conditional_put(S3ConditionalPut::ETagMatch)
        .with_retry(retry_config());
    if let Some(endpoint) = &endpoint {
        builder = with_endpoint(builder, endpoint, config);
    }
    builder = with_encryption(builder, &config.sse)?;
    check_headers(&builder)?;

    let endpoint = endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
    let access = Access { endpoint, bucket: bucket.to_owned(), credentials: credentials.source };
    Ok(Client { builder, access })
}

impl Sources<'_> {
    /// Returns the option `key` under any of the names that `object_store` has for its variable.
    fn variable(&self, key: Key) -> Option<&str> {
        self.environment
            .options::<Key>("AWS_")
            .filter(|(other, _)| *other == key)
            .last()
            .map(|(_, value)| value)
    }

    fn profile_setting(&self, key: &str) -> Option<&str> {
        self.profile.as_ref()?.get(key)
    }

    fn region(&self) -> &str {
        if !self.config.region.is_empty() {
            return &self.config.region;
        }

        let variable = self.variable(Key::Region).or(self.variable(Key::DefaultRegion));
        variable.or(self.profile_setting("region")).unwrap_or("us-east-1")
    }

    /// Returns the URL of the endpoint, or `None` for that of the region.
    fn endpoint(&self) -> Result<Option<String>> {
        let configured = Some(self.config.endpoint.expose()).filter(|endpoint| !endpoint.is_empty());
        let inherited = if self.environment.is_true("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS") {
            None
        } else {
            let variable = self.variable(Key::S3Endpoint).or(self.variable(Key::Endpoint));
            variable.or(self.profile_setting("endpoint_url"))
        };

        if let Some(endpoint) = configured.or(inherited) {
            let url = endpoint_url(endpoint, self.config.insecure);
            check_endpoint(&url)?;
            return Ok(Some(url));
        }

        let is_special = self.is_enabled("use_fips_endpoint") || self.is_enabled("use_dualstack_endpoint");
        if is_special || self.profile_setting("services").is_some() {
            return Err(Error::Config(
                "FIPS and dual-stack endpoints, and the services of an AWS profile, are not supported; set s3.endpoint".into(),
            ));
        }

        // `object_store` knows only the domain of the other regions.
        let region = self.region();
        Ok(region.starts_with("cn-").then(|| format!("https://s3.{region}.amazonaws.com.cn")))
    }

    /// Returns `true` if the profile's `setting`, or the variable that overrides it, is true.
    fn is_enabled(&self, setting: &str) -> bool {
        let variable = self.environment.get(&format!("AWS_{}", setting.to_ascii_uppercase()));
        variable.or(self.profile_setting(setting)).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    fn credentials(&self) -> Result<Credentials> {
        let S3Config { access_key_id, secret_access_key, session_token, .. } = self.config;
        let token = Some(session_token.expose()).filter(|token| !token.is_empty());
        if !access_key_id.is_empty() {
            return Ok(Credentials::from_key(
                "the configuration",
                access_key_id,
                secret_access_key.expose(),
                token,
            ));
        }

        match (self.variable(Key::AccessKeyId), self.variable(Key::SecretAccessKey)) {
            (Some(id), Some(secret)) => {
                let token = token.or(self.variable(Key::Token));
                return Ok(Credentials::from_key("AWS_ACCESS_KEY_ID", id, secret, token));
            }
            (None, None) => {}
            _ => {
                return Err(Error::Config(
                    "set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or neither".into(),
                ));
            }
        }

        if self.environment.is_true("AWS_SKIP_SIGNATURE") {
            let options = vec![(Key::SkipSignature, "true".into())];
            return Ok(Credentials { source: "none (AWS_SKIP_SIGNATURE)".into(), options, session: None });
        }
        if self.variable(Key::WebIdentityTokenFile).is_some() {
            required("AWS_ROLE_ARN", self.variable(Key::RoleArn).unwrap_or_default())?;
            return Ok(Credentials::from_variables("web identity (AWS_WEB_IDENTITY_TOKEN_FILE)"));
        }

        match Credentials::from_profile(&Profile::read(self.environment)?)? {
            Some(credentials) => Ok(credentials),
            None => self.machine_credentials(),
        }
    }

    /// Returns the role of the container or of the instance.
    fn machine_credentials(&self) -> Result<Credentials> {
        if self.variable(Key::ContainerCredentialsRelativeUri).is_some() {
            return Ok(Credentials::from_variables("the container's role"));
        }
        if self.variable(Key::ContainerCredentialsFullUri).is_some() {
            // The file takes precedence over the token's variable, because it is rotated.
            let mut provider = ECSCredentialProvider::new();
            if let Some(file) = self.variable(Key::ContainerAuthorizationTokenFile) {
                provider = provider.with_auth_token_file(file);
            }
            return Ok(Credentials::from_session("the container's role", Source::Container(provider)));
        }

        if self.environment.is_true("AWS_EC2_METADATA_DISABLED") {
            return Err(Error::Config(
                "found no credentials, and AWS_EC2_METADATA_DISABLED rules out the instance role".into(),
            ));
        }
        let endpoint = self
            .variable(Key::MetadataEndpoint)
            .or(self.environment.get("AWS_EC2_METADATA_SERVICE_ENDPOINT"));
        let option =
            endpoint.map(|endpoint| (Key::MetadataEndpoint, endpoint.trim_end_matches('/').to_owned()));
        Ok(Credentials {
            source: "the instance role".into(),
            options: option.into_iter().collect(),
            session: None,
        })
    }

    /// Returns the context in which `reqsign` finds the same profile and region as this module.
    fn session_context(&self) -> Result<reqsign_core::Context> {
        let mut environment = self.environment.clone();
        environment.0.insert("AWS_REGION".into(), self.region().into());
        environment
            .0
            .extend(self.profile.as_ref().map(|profile| ("AWS_PROFILE".into(), profile.name.clone())));

        let http = ReqwestConnector::default().connect(&self.client_options()?.with_allow_http(true));
        let http = http.map_err(|error| {
            Error::Config(format!("failed to create the client for credentials: {error}"))
        })?;
        Ok(super::aws_host::context(environment, http))
    }

    fn client_options(&self) -> Result<ClientOptions> {
        let tls = &self.config.http_config;
        let options = client_options().with_allow_invalid_certificates(tls.insecure_skip_verify);

        let bundle = self.environment.get("AWS_CA_BUNDLE").or(self.profile_setting("ca_bundle"));
        let certificates = if !tls.ca_file.is_empty() {
            read_certificates("s3.http_config.ca_file", &tls.ca_file)?
        } else if let Some(bundle) = bundle {
            read_certificates("AWS_CA_BUNDLE", Path::new(bundle))?
        } else {
            Vec::new()
        };
        Ok(certificates.into_iter().fold(options, ClientOptions::with_root_certificate))
    }
}

impl Credentials {
    fn from_key(source: &str, id: &str, secret: &str, token: Option<&str>) -> Self {
        // A secret that was made from a file often ends with a line feed.
        let mut options =
            vec![(Key::AccessKeyId, id.trim().into()), (Key::SecretAccessKey, secret.trim().into())];
        options.extend(token.map(|token| (Key::Token, token.trim().into())));
        Self { source: source.to_owned(), options, session: None }
    }

    /// For a source that `object_store` finds in the variables by itself.
    fn from_variables(source: &str) -> Self {
        Self { source: source.to_owned(), options: Vec::new(), session: None }
    }

    fn from_session(name: &str, source: Source) -> Self {
        Self { session: Some(source), ..Self::from_variables(name) }
    }

    /// Returns `None` if the profile names no credentials.
    fn from_profile(profile: &Profile) -> Result<Option<Self>> {
        let source = format!("the AWS profile {:?}", profile.name);
        let unsupported = |key: &str| {
            Error::Config(format!(
                "{source} has {key}, which is not supported; set s3.access_key_id, or export the credentials with \
                 `aws configure export-credentials --format env`"
            ))
        };
        let has_any = |keys: &[&str]| keys.iter().any(|key| profile.get(key).is_some());
        if profile.get("login_session").is_some() {
            return Err(unsupported("login_session"));
        }

        if has_any(&["source_profile", "credential_source"]) {
            required(&format!("role_arn in {source}"), profile.get("role_arn").unwrap_or_default())?;
            if profile.get("mfa_serial").is_some() {
                return Err(unsupported("mfa_serial"));
            }
            return Ok(Some(Self::from_session(&source, Source::Role(Box::default()))));
        }
        if let Some(role) = profile.get("role_arn") {
            let token_file = profile.get("web_identity_token_file").ok_or_else(|| Error::Config(format!("{source} has role_arn, but no source_profile, credential_source or web_identity_token_file")))?;
            let options = vec![(Key::RoleArn, role.into()), (Key::WebIdentityTokenFile, token_file.into())];
            return Ok(Some(Self { source, options, session: None }));
        }

        if has_any(&["sso_session", "sso_start_url", "sso_account_id", "sso_role_name"]) {
            return Ok(Some(Self::from_session(&source, Source::SignOn(SSOCredentialProvider::new()))));
        }

        let id = profile.get("aws_access_key_id").unwrap_or_default();
        let secret = profile.get("aws_secret_access_key").unwrap_or_default();
        if id.is_empty() && secret.is_empty() {
            let process = profile
                .get("credential_process")
                .map(|command| ProcessCredentialProvider::new().with_command(command));
            return Ok(process.map(|process| Self::from_session(&source, Source::Process(process))));
        }
        required(&format!("aws_access_key_id in {source}"), id)?;
        required(&format!("aws_secret_access_key in {source}"), secret)?;
        Ok(Some(Self::from_key(&source, id, secret, profile.get("aws_session_token"))))
    }
}

fn with_endpoint(mut builder: AmazonS3Builder, endpoint: &str, config: &S3Config) -> AmazonS3Builder {
    if endpoint.starts_with("http://") {
        builder = builder.with_allow_http(true);
    }

    // An inherited endpoint is used as it is: in path style, unless a variable says that it names the bucket.
    if config.endpoint.is_empty() {
        return builder.with_endpoint(endpoint);
    }
    if config.s3forcepathstyle || has_ip_host(endpoint) {
        return builder.with_endpoint(endpoint).with_virtual_hosted_style_request(false);
    }
    let host = endpoint.replacen("://", &format!("://{}.", config.bucketnames), 1);
    builder.with_endpoint(host).with_virtual_hosted_style_request(true)
}

fn endpoint_url(endpoint: &str, insecure: bool) -> String {
    let endpoint = endpoint.trim_end_matches('/');
    if endpoint.is_empty() || endpoint.contains("://") {
        return endpoint.to_owned();
    }
    let scheme = if insecure { "http" } else { "https" };
    format!("{scheme}://{endpoint}")
}

/// Checks that `url` contains no secret, because the errors of `object_store` quote it.
fn check_endpoint(url: &str) -> Result<()> {
    // `https://host:port/path` becomes `https://host:port`.
    let origin = url.split('/').take(3).collect::<Vec<_>>().join("/");
    if !url.is_empty() && (url.contains(['@', '?', '#']) || !SecretUrl::new(origin).is_public()) {
        return Err(Error::Config(format!(
            "invalid s3.endpoint {}: expected a host and port without credentials or a query",
            SecretUrl::new(url)
        )));
    }
    Ok(())
}

/// Returns `true` if the URL's host is an IP address, which rules out virtual-hosted-style requests.
fn has_ip_host(endpoint: &str) -> bool {
    let authority = endpoint.split_once("://").map_or(endpoint, |(_, rest)| rest);
    let host = authority.split('/').next().unwrap_or_default();
    host.starts_with('[') || host.split(':').next().is_some_and(|h| h.parse::<Ipv4Addr>().is_ok())
}

/// `object_store` panics if it cannot put one of these options into a header.
fn check_headers(builder: &AmazonS3Builder) -> Result<()> {
    for key in [Key::AccessKeyId, Key::Token, Key::Region] {
        if builder.get_config_value(&key).is_some_and(|value| value.contains(char::is_control)) {
            return Err(Error::Config(format!(
                "{} contains a line break or another control character",
                key.as_ref()
            )));
        }
    }
    Ok(())
}

/// Configures server-side encryption for all uploads.
fn with_encryption(builder: AmazonS3Builder, config: &EncryptionConfig) -> Result<AmazonS3Builder> {
    let sse_key: Key = "aws_server_side_encryption".parse().expect("valid S3 config key");
    match config.kind.as_str() {
        "" => Ok(builder),
        "SSE-S3" => Ok(builder.with_config(sse_key, "AES256")),
        "SSE-KMS" if config.kms_key_id.is_empty() => {
            Err(Error::Config("s3.sse.type is SSE-KMS, but s3.sse.kms_key_id is not set".into()))
        }
        "SSE-KMS" => Ok(builder.with_sse_kms_encryption(&config.kms_key_id)),
        other => {
            Err(Error::Config(format!("invalid s3.sse.type: expected SSE-S3 or SSE-KMS, got {other:?}")))
        }
    }
}

fn read_certificates(setting: &str, path: &Path) -> Result<Vec<Certificate>> {
    let invalid =
        |error: &dyn std::fmt::Display| Error::Config(format!("{setting} {}: {error}", path.display()));
    let pem = std::fs::read(path).map_err(|error| invalid(&error))?;
    Certificate::from_pem_bundle(&pem).map_err(|error| invalid(&error))
}

#[cfg(test)]
mod tests {
    use object_store::ClientConfigKey;

    use super::*;

    const KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "VARIABLE"), ("AWS_SECRET_ACCESS_KEY", "s")];
    const CREDENTIALS_FILE: &str = "[default]\naws_access_key_id = DEFAULT\naws_secret_access_key = s\n\
                                    [logs]\nAWS_ACCESS_KEY_ID = PROFILE\naws_secret_access_key = a#b;c=\n\
                                    [half]\naws_secret_access_key = s\n";
    const CONFIG_FILE: &str = "# A comment.\n[profile logs]\nregion = eu-west-3\nendpoint_url = http://profile:9000\n\
                               dynamodb =\n  endpoint_url = http://other\n[profile default]\nregion = cn-north-1\n\
                               [profile login]\nlogin_session = work\n[profile role]\nrole_arn = arn:aws:iam::1:role/a\n";

    fn configure(config: S3Config, variables: &[(&str, &str)]) -> Result<Client<AmazonS3Builder>> {
        let home = tempfile::tempdir().unwrap();
        let directory = home.path().join(".aws");
        std::fs::create_dir(&directory).unwrap();
        std::fs::write(directory.join("credentials"), CREDENTIALS_FILE).unwrap();
        std::fs::write(directory.join("config"), CONFIG_FILE).unwrap();

        let variables = [&[("HOME", home.path().to_str().unwrap())], variables].concat();
        client(&S3Config { bucketnames: "logs".into(), ..config }, &Environment::from_pairs(&variables))
    }

    fn option(config: S3Config, variables: &[(&str, &str)], key: Key) -> String {
        configure(config, variables).unwrap().builder.get_config_value(&key).unwrap_or_default()
    }

    fn with_own_key() -> S3Config {
        S3Config { access_key_id: "OWN".into(), secret_access_key: "s".into(), ..S3Config::default() }
    }

    #[test]
    fn takes_credentials_from_first_source() {
        let profile = ("AWS_PROFILE", "logs");
        let id = |config, variables: &[_]| option(config, variables, Key::AccessKeyId);
        assert_eq!(id(with_own_key(), &[KEYS[0], KEYS[1], ("AWS_PROFILE", "missing")]), "OWN");
        assert_eq!(id(S3Config::default(), &[KEYS[0], KEYS[1], profile]), "VARIABLE");
        assert_eq!(id(S3Config::default(), &[profile]), "PROFILE");
        assert_eq!(id(S3Config::default(), &[]), "DEFAULT");
        assert_eq!(
            id(S3Config::default(), &[("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")]),
            "DEFAULT"
        );
        assert_eq!(
            id(S3Config::default(), &[("AWS_WEB_IDENTITY_TOKEN_FILE", "t"), ("AWS_ROLE_ARN", "r")]),
            ""
        );
        assert_eq!(option(S3Config::default(), &[profile], Key::SecretAccessKey), "a#b;c=");

        let machine = configure(S3Config::default(), &[("HOME", "/dev/null")]).unwrap();
        assert_eq!(machine.access.credentials, "the instance role");
    }

    #[test]
    fn does_not_mix_sources_of_credentials() {
        assert_eq!(option(with_own_key(), &[KEYS[0], KEYS[1], ("AWS_SESSION_TOKEN", "t")], Key::Token), "");
        assert_eq!(option(with_own_key(), &[("AWS_SKIP_SIGNATURE", "true")], Key::SkipSignature), "false");
    }

    #[test]
    fn refuses_credentials_that_it_cannot_use() {
        let no_files = ("HOME", "/dev/null");
        for (variables, expected) in [
            (&[("AWS_PROFILE", "missing")][..], "no readable AWS config"),
            (&[("AWS_PROFILE", "login")], "login_session"),
            (&[("AWS_PROFILE", "role")], "role_arn"),
            (&[("AWS_PROFILE", "half")], "aws_access_key_id in"),
            (&[("AWS_USE_DUALSTACK_ENDPOINT", "true")], "set s3.endpoint"),
            (&[KEYS[0]], "AWS_SECRET_ACCESS_KEY"),
            (&[("AWS_WEB_IDENTITY_TOKEN_FILE", "t")], "AWS_ROLE_ARN"),
            (&[no_files, ("AWS_EC2_METADATA_DISABLED", "true")], "found no credentials"),
        ] {
            let error = configure(S3Config::default(), variables).err().unwrap().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn takes_endpoint_from_first_source() {
        let own = S3Config { endpoint: "http://own".into(), s3forcepathstyle: true, ..S3Config::default() };
        let variables = [
            ("AWS_ENDPOINT_URL_S3", "http://s3"),
            ("AWS_ENDPOINT_URL", "http://any"),
            ("AWS_PROFILE", "logs"),
        ];
        let endpoint = |config, variables: &[_]| option(config, variables, Key::Endpoint);

        assert_eq!(option(own.clone(), &variables, Key::S3Endpoint), "");
        assert_eq!(endpoint(own, &variables), "http://own");
        assert_eq!(endpoint(S3Config::default(), &variables), "http://s3");
        assert_eq!(endpoint(S3Config::default(), &variables[1..]), "http://any");
        assert_eq!(endpoint(S3Config::default(), &variables[2..]), "http://profile:9000");
        assert_eq!(endpoint(S3Config::default(), &[]), "https://s3.cn-north-1.amazonaws.com.cn");
        assert_eq!(option(S3Config::default(), &variables, Key::Region), "eu-west-3");
        assert_eq!(option(S3Config::default(), &variables, Key::Client(ClientConfigKey::AllowHttp)), "true");
    }

    #[test]
    fn keeps_client_options_of_environment() {
        let proxy = Key::Client(ClientConfigKey::ProxyUrl);
        assert_eq!(option(with_own_key(), &[("AWS_PROXY_URL", "http://proxy")], proxy), "http://proxy");
    }
}
