//! Builds the object store stack and probes the backend at startup.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum, S3ConditionalPut};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    BackoffConfig, Certificate, ClientOptions, ObjectStore, ObjectStoreExt, PutMode, RetryConfig,
};
use prometheus::Registry;
use skald_runtime::Backoff;
use skald_secret::{SecretUrl, omit_input};

use super::config::{AzureConfig, EncryptionConfig, GcsConfig, S3Config, S3TlsConfig, StoreConfig};
use super::fault::FaultStore;
use super::hedge::HedgingConfig;
use super::instrumented::{InstrumentedStore, StoreMetrics};
use super::local::LocalStore;
use super::retry::{RetryPolicy, RetryStore};
use super::{Error, FilesystemConfig, Result};

/// Backoff between attempts to open an unavailable bucket.
const OPEN_BACKOFF: Backoff = Backoff { min: Duration::from_millis(500), max: Duration::from_secs(10) };

/// Opens the configured store with all its layers, and registers its metrics in `registry`.
///
/// Unless `config.read_only` is set, a probe object is created twice and then deleted. This detects a
/// read-only directory or a bucket without conditional put at startup instead of at the first flush.
///
/// # Errors
/// Fails if the configuration is invalid or the probe fails.
pub async fn open(config: &StoreConfig, registry: &Registry) -> Result<Arc<dyn ObjectStore>> {
    Ok(open_with_metrics(config, registry).await?.store)
}

/// A store, and the metrics of its requests.
#[derive(Debug)]
pub struct MeteredStore {
    /// The store with all its layers.
    pub store: Arc<dyn ObjectStore>,
    /// Counts each attempt of a request.
    pub metrics: StoreMetrics,
}

async fn open_with_metrics(config: &StoreConfig, registry: &Registry) -> Result<MeteredStore> {
    let mut backend = open_backend(config).await?;
    // Register the metrics only after the backend is open, so that a failed call can be retried.
    let metrics = StoreMetrics::new(registry).map_err(|e| Error::Config(e.to_string()))?;
    if !config.prefix.is_empty() {
        backend = Arc::new(PrefixStore::new(backend, config.prefix.as_str()));
    }
    Ok(MeteredStore { store: add_layers(backend, config, metrics.clone()), metrics })
}

/// Like [`open()`], but retries indefinitely while the bucket is unavailable or does not exist yet. Calls
/// `on_failure` after each failed attempt.
///
/// # Errors
/// Fails if the configuration is invalid, a local directory is unusable, or the bucket does not support
/// conditional put.
pub async fn open_when_usable(
    config: &StoreConfig,
    registry: &Registry,
    on_failure: impl Fn(&Error),
) -> Result<MeteredStore> {
    let mut failures = 0;
    loop {
        match open_with_metrics(config, registry).await {
            Err(error @ Error::Unusable { .. }) => on_failure(&error),
            opened => return opened,
        }
        failures += 1;
        tokio::time::sleep(OPEN_BACKOFF.delay(failures)).await;
    }
}

/// Wraps the backend in fault injection (if configured), metrics, and retries with hedging.
fn add_layers(
    backend: Arc<dyn ObjectStore>,
    config: &StoreConfig,
    metrics: StoreMetrics,
) -> Arc<dyn ObjectStore> {
    let backend = match &config.faults {
        Some(faults) => {
            tracing::warn!(faults = %String::from(faults.clone()), "injecting faults into the object store");
            Arc::new(FaultStore::new(backend, faults.clone()))
        }
        None => backend,
    };
    let hedging = if config.is_directory() { HedgingConfig::OFF } else { config.hedging };
    let instrumented = InstrumentedStore::new(backend, metrics);
    Arc::new(RetryStore::new(instrumented, RetryPolicy::default()).with_hedging(hedging))
}

async fn open_backend(config: &StoreConfig) -> Result<Arc<dyn ObjectStore>> {
    match (&config.filesystem, &config.s3, &config.gcs, &config.azure) {
        (None, None, None, None) => open_directory(&FilesystemConfig::default(), config.read_only).await,
        (Some(filesystem), None, None, None) => open_directory(filesystem, config.read_only).await,
        (None, Some(s3), None, None) => open_s3(s3, config).await,
        (None, None, Some(gcs), None) => open_gcs(gcs, config).await,
        (None, None, None, Some(azure)) => open_azure(azure, config).await,
        _ => Err(Error::Config("set only one of filesystem, s3, gcs and azure under common.storage".into())),
    }
}

async fn open_directory(config: &FilesystemConfig, read_only: bool) -> Result<Arc<dyn ObjectStore>> {
    if read_only {
        let store = LocalStore::open_existing(&config.directory).map_err(|e| directory_error(config, e))?;
        return Ok(Arc::new(store));
    }

    let directory = config.directory.clone();
    let opened = skald_runtime::blocking(move || LocalStore::open(&directory)).await;
    let opened = opened.map_err(|e| directory_error(config, e))?;
    let store = opened.map_err(|e| directory_error(config, e))?;

    match probe(&store, "").await {
        Ok(()) => Ok(Arc::new(store)),
        Err(ProbeError::Failed(error)) => Err(directory_error(config, error)),
        Err(ProbeError::NoConditionalPut(outcome)) => {
            Err(directory_error(config, format!("a second create of the same file {outcome}")))
        }
    }
}

fn directory_error(
    config: &FilesystemConfig,
    source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> Error {
    Error::Directory { path: config.directory.display().to_string(), source: source.into() }
}

async fn open_s3(config: &S3Config, store: &StoreConfig) -> Result<Arc<dyn ObjectStore>> {
    let bucket = required("s3.bucketnames", &config.bucketnames)?;
    if bucket.contains(',') {
        return Err(Error::Config(format!(
            "s3.bucketnames must name one bucket, not several (got {bucket:?})"
        )));
    }

    let mut builder = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_conditional_put(S3ConditionalPut::ETagMatch)
        .with_client_options(s3_client_options(&config.http_config)?)
        .with_retry(client_retry_config());
    if !config.region.is_empty() {
        builder = builder.with_region(&config.region);
    }
    builder = with_endpoint(builder, config, bucket)?;
    builder = with_credentials(builder, config)?;
    builder = with_encryption(builder, &config.sse)?;

    let name = format!("bucket {bucket:?}");
    match verify_bucket(name.clone(), "common.storage.s3", builder.clone().build(), store).await {
        // A bucket with Object Lock rejects uploads without a checksum, so retry with checksums. They are not the
        // default, because some S3-compatible stores reject them. `object_store` reports the status only as text.
        Err(Error::Unusable { cause, .. }) if cause.to_string().contains("400 Bad Request") => {
            let builder = builder.with_checksum_algorithm(Checksum::SHA256);
            verify_bucket(name, "common.storage.s3", builder.build(), store).await
        }
        opened => opened,
    }
}

/// Configures the endpoint, and checks that it contains no secret.
fn with_endpoint(mut builder: AmazonS3Builder, config: &S3Config, bucket: &str) -> Result<AmazonS3Builder> {
    if !config.endpoint.is_empty() {
        let endpoint = endpoint_url(config.endpoint.expose(), config.insecure);
        builder = builder.with_allow_http(endpoint.starts_with("http://"));
        builder = if config.s3forcepathstyle || has_ip_host(&endpoint) {
            builder.with_endpoint(endpoint).with_virtual_hosted_style_request(false)
        } else {
            let host = endpoint.replacen("://", &format!("://{bucket}."), 1);
            builder.with_endpoint(host).with_virtual_hosted_style_request(true)
        };
    }

    // The errors of `object_store` quote the request URL. The endpoint may also come from the environment.
    let keys = [AmazonS3ConfigKey::Endpoint, AmazonS3ConfigKey::S3Endpoint];
    for endpoint in keys.iter().filter_map(|key| builder.get_config_value(key)).map(SecretUrl::new) {
        // `https://host:port/path` becomes `https://host:port`.
        let origin = endpoint.expose().split('/').take(3).collect::<Vec<_>>().join("/");
        if endpoint.expose().contains(['@', '?', '#']) || !SecretUrl::new(origin).is_public() {
            return Err(Error::Config(format!(
                "invalid s3.endpoint {endpoint}: expected a host and port without credentials or a query"
            )));
        }
    }
    Ok(builder)
}

/// Configures static credentials, and checks that they can be sent.
fn with_credentials(mut builder: AmazonS3Builder, config: &S3Config) -> Result<AmazonS3Builder> {
    // A secret that was made from a file often ends with a line feed.
    if !config.access_key_id.is_empty() {
        builder = builder
            .with_access_key_id(config.access_key_id.trim())
            .with_secret_access_key(config.secret_access_key.expose().trim());
    }
    if !config.session_token.is_empty() {
        builder = builder.with_token(config.session_token.expose().trim());
    }

    // `object_store` panics if it cannot put these into a header.
    for key in [AmazonS3ConfigKey::AccessKeyId, AmazonS3ConfigKey::Token, AmazonS3ConfigKey::Region] {
        if builder.get_config_value(&key).is_some_and(|value| value.contains(char::is_control)) {
            return Err(Error::Config(format!(
                "{} contains a line break or another control character",
                key.as_ref()
            )));
        }
    }
    Ok(builder)
}

/// Configures server-side encryption for all uploads.
fn with_encryption(builder: AmazonS3Builder, config: &EncryptionConfig) -> Result<AmazonS3Builder> {
    let sse_key: AmazonS3ConfigKey = "aws_server_side_encryption".parse().expect("valid S3 config key");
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

fn s3_client_options(config: &S3TlsConfig) -> Result<ClientOptions> {
    let options = client_options().with_allow_invalid_certificates(config.insecure_skip_verify);
    if config.ca_file.as_os_str().is_empty() {
        return Ok(options);
    }

    let pem = std::fs::read(&config.ca_file).map_err(|e| ca_file_error(config, e))?;
    let certificates = Certificate::from_pem_bundle(&pem).map_err(|e| ca_file_error(config, e))?;
    Ok(certificates.into_iter().fold(options, ClientOptions::with_root_certificate))
}

fn ca_file_error(config: &S3TlsConfig, error: impl std::fmt::Display) -> Error {
    Error::Config(format!("s3.http_config.ca_file {}: {error}", config.ca_file.display()))
}

/// Returns `true` if the URL's host is an IP address, which rules out virtual-hosted-style requests.
fn has_ip_host(endpoint: &str) -> bool {
    let authority = endpoint.split_once("://").map_or(endpoint, |(_, rest)| rest);
    let host = authority.split('/').next().unwrap_or_default();
    host.starts_with('[') || host.split(':').next().is_some_and(|h| h.parse::<Ipv4Addr>().is_ok())
}

async fn open_gcs(config: &GcsConfig, store: &StoreConfig) -> Result<Arc<dyn ObjectStore>> {
    let bucket = required("gcs.bucket_name", &config.bucket_name)?;
    let mut builder = GoogleCloudStorageBuilder::from_env()
        .with_bucket_name(bucket)
        .with_client_options(client_options())
        .with_retry(client_retry_config());
    if !config.service_account.is_empty() {
        builder = builder.with_service_account_key(config.service_account.expose());
    }
    verify_bucket(format!("bucket {bucket:?}"), "common.storage.gcs", builder.build(), store).await
}

async fn open_azure(config: &AzureConfig, store: &StoreConfig) -> Result<Arc<dyn ObjectStore>> {
    let container = required("azure.container_name", &config.container_name)?;
    let account = required("azure.account_name", &config.account_name)?;
    let mut builder = MicrosoftAzureBuilder::from_env()
        .with_account(account)
        .with_container_name(container)
        .with_client_options(client_options())
        .with_retry(client_retry_config());

    if !config.account_key.is_empty() {
        builder = builder.with_access_key(config.account_key.expose());
    } else if !config.client_secret.is_empty() {
        let AzureConfig { client_id, client_secret, tenant_id, .. } = config;
        builder = builder.with_client_secret_authorization(client_id, client_secret.expose(), tenant_id);
    } else if !config.client_id.is_empty() {
        builder = builder.with_client_id(&config.client_id);
    }
    if !config.endpoint_suffix.is_empty() {
        builder = builder.with_endpoint(format!("https://{account}.{}", config.endpoint_suffix));
    }

    verify_bucket(format!("container {container:?}"), "common.storage.azure", builder.build(), store).await
}

async fn verify_bucket<S: ObjectStore>(
    bucket: String,
    setting: &'static str,
    built: object_store::Result<S>,
    config: &StoreConfig,
) -> Result<Arc<dyn ObjectStore>> {
    let store = built.map_err(|e| Error::Config(format!("{setting}: {}", omit_input(e))))?;
    if config.read_only {
        return Ok(Arc::new(store));
    }

    match probe(&store, &config.prefix).await {
        Ok(()) => Ok(Arc::new(store)),
        Err(ProbeError::Failed(cause)) => Err(Error::Unusable { bucket, setting, cause }),
        Err(ProbeError::NoConditionalPut(outcome)) => Err(Error::NoConditionalPut { bucket, outcome }),
    }
}

fn required<'a>(name: &str, value: &'a str) -> Result<&'a str> {
    if value.is_empty() {
        return Err(Error::Config(format!("{name} is not set")));
    }
    Ok(value)
}

fn endpoint_url(endpoint: &str, insecure: bool) -> String {
    let endpoint = endpoint.trim_end_matches('/');
    if endpoint.contains("://") {
        return endpoint.to_owned();
    }
    let scheme = if insecure { "http" } else { "https" };
    format!("{scheme}://{endpoint}")
}

fn client_options() -> ClientOptions {
    ClientOptions::new()
        .with_connect_timeout(Duration::from_secs(5))
        .with_timeout(Duration::from_secs(30))
        .with_pool_idle_timeout(Duration::from_secs(90))
}

/// Retry settings of the HTTP clients. The timeout is far below the default of three minutes, so that a
/// failing commit is reported promptly.
fn client_retry_config() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig {
            init_backoff: Duration::from_millis(50),
            max_backoff: Duration::from_secs(2),
            base: 2.0,
        },
        max_retries: 5,
        retry_timeout: Duration::from_secs(15),
    }
}

/// Why a probe failed.
enum ProbeError {
    Failed(object_store::Error),
    NoConditionalPut(String),
}

/// Checks conditional put: creates an object under `prefix`, expects a second create to fail, and deletes it.
async fn probe(store: &dyn ObjectStore, prefix: &str) -> std::result::Result<(), ProbeError> {
    let nonce = skald_runtime::random();
    let path = Path::from(format!("{prefix}/.skald-probe-{}-{nonce:016x}", std::process::id()));

    store.put_opts(&path, "first".into(), PutMode::Create.into()).await.map_err(ProbeError::Failed)?;
    let second = store.put_opts(&path, "second".into(), PutMode::Create.into()).await;
    if let Err(error) = store.delete(&path).await {
        tracing::warn!(%error, "failed to delete probe object, vacuum may be unable to reclaim space");
    }

    match second {
        Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
        Err(object_store::Error::NotImplemented { .. }) => {
            Err(ProbeError::NoConditionalPut("is not implemented by this store".into()))
        }
        Err(e) => Err(ProbeError::Failed(e)),
        Ok(_) => Err(ProbeError::NoConditionalPut("overwrote it".into())),
    }
}

#[cfg(test)]
pub(super) mod testing {
    //! Runs the startup probe against an arbitrary store.
    use super::*;

    pub(crate) async fn verify<S: ObjectStore>(store: S) -> Result<Arc<dyn ObjectStore>> {
        verify_bucket("bucket \"test\"".into(), "common.storage.s3", Ok(store), &StoreConfig::default()).await
    }
}
