//! Opening a store, and checking at once that it can be used.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum, S3ConditionalPut};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    BackoffConfig, Certificate, ClientOptions, ObjectStore, ObjectStoreExt, PutMode, PutOptions, PutPayload,
    RetryConfig,
};
use prometheus::Registry;
use skald_runtime::Backoff;

use super::config::{AzureConfig, EncryptionConfig, GcsConfig, S3Config, S3TlsConfig, StoreConfig};
use super::fault::FaultStore;
use super::hedge::HedgingConfig;
use super::instrumented::{InstrumentedStore, StoreMetrics};
use super::local::LocalStore;
use super::retry::{RetryPolicy, RetryStore};
use super::{Error, FilesystemConfig, Result};

/// The pause between two tries to open a store that can't be used.
const WAIT: Backoff = Backoff { min: Duration::from_millis(500), max: Duration::from_secs(10) };

/// Opens the store that `config` names, in all its layers, with its metrics in `registry`.
///
/// Before it returns it has written, refused to overwrite, and deleted a probe object, so that a directory that
/// can't be written and a bucket without conditional put are found at start and not at the first flush.
pub async fn open(config: &StoreConfig, registry: &Registry) -> Result<Arc<dyn ObjectStore>> {
    let mut core = open_core(config).await?;
    // Only a store that is open has metrics, so that a caller can try again.
    let metrics = StoreMetrics::new(registry).map_err(|e| Error::Config(e.to_string()))?;
    if !config.prefix.is_empty() {
        core = Arc::new(PrefixStore::new(core, config.prefix.as_str()));
    }
    Ok(layered(core, config, metrics))
}

/// Opens a store like [`open`], and waits for a bucket that can't be used: it may be made, or come back, in a moment.
/// `on_failure` is told of each try that failed.
///
/// # Errors
/// Fails if the settings are wrong, or if the store is there but not good enough.
pub async fn open_when_usable(
    config: &StoreConfig,
    registry: &Registry,
    on_failure: impl Fn(&Error),
) -> Result<Arc<dyn ObjectStore>> {
    let mut failures = 0;
    loop {
        match open(config, registry).await {
            Err(error @ Error::Unusable { .. }) => on_failure(&error),
            opened => return opened,
        }
        failures += 1;
        tokio::time::sleep(WAIT.pause(failures)).await;
    }
}

/// Wraps a store in the layers of production: faults if configured, one measurement per request, retries.
fn layered(core: Arc<dyn ObjectStore>, config: &StoreConfig, metrics: StoreMetrics) -> Arc<dyn ObjectStore> {
    let core = match &config.faults {
        Some(faults) => {
            tracing::warn!(faults = %String::from(faults.clone()), "injecting faults into the object store");
            Arc::new(FaultStore::new(core, faults.clone()))
        }
        None => core,
    };
    let hedging = if config.is_directory() { HedgingConfig::OFF } else { config.hedging };
    let measured = InstrumentedStore::new(core, metrics);
    Arc::new(RetryStore::new(measured, RetryPolicy::default()).with_hedging(hedging))
}

async fn open_core(config: &StoreConfig) -> Result<Arc<dyn ObjectStore>> {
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
    let shown = config.directory.display().to_string();
    let unusable =
        |source: Box<dyn std::error::Error + Send + Sync>| Error::Directory { path: shown.clone(), source };
    if read_only {
        return Ok(Arc::new(LocalStore::open_existing(&config.directory).map_err(|e| unusable(e.into()))?));
    }
    let directory = config.directory.clone();
    let opened = skald_runtime::blocking(move || LocalStore::open(&directory)).await;
    let store = opened.map_err(|e| unusable(e.into()))?.map_err(|e| unusable(e.into()))?;
    let probed = probe(&store, "").await;
    store.tidy();
    match probed {
        Ok(()) => Ok(Arc::new(store)),
        Err(Probe::Failed(e)) => Err(unusable(e.into())),
        Err(Probe::Overwrote(outcome)) => {
            Err(unusable(format!("a second create of the same file {outcome}").into()))
        }
    }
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
        .with_retry(retries());
    if !config.region.is_empty() {
        builder = builder.with_region(&config.region);
    }
    if !config.endpoint.is_empty() {
        let endpoint = endpoint_url(&config.endpoint, config.insecure);
        builder = builder.with_allow_http(endpoint.starts_with("http://"));
        builder = if config.s3forcepathstyle || is_address(&endpoint) {
            builder.with_endpoint(endpoint).with_virtual_hosted_style_request(false)
        } else {
            let host = endpoint.replacen("://", &format!("://{bucket}."), 1);
            builder.with_endpoint(host).with_virtual_hosted_style_request(true)
        };
    }
    if !config.access_key_id.is_empty() {
        builder = builder
            .with_access_key_id(&config.access_key_id)
            .with_secret_access_key(config.secret_access_key.reveal());
    }
    if !config.session_token.is_empty() {
        builder = builder.with_token(config.session_token.reveal());
    }
    builder = encrypted(builder, &config.sse)?;
    let place = format!("bucket {bucket:?}");
    match finish(place.clone(), "common.storage.s3", builder.clone().build(), store).await {
        // Object Lock requires upload checksums, but some S3-compatible stores reject them.
        Err(Error::Unusable { source, .. }) if source.to_string().contains("400 Bad Request") => {
            let builder = builder.with_checksum_algorithm(Checksum::SHA256);
            finish(place, "common.storage.s3", builder.build(), store).await
        }
        opened => opened,
    }
}

/// Lets every request ask for encryption.
fn encrypted(builder: AmazonS3Builder, config: &EncryptionConfig) -> Result<AmazonS3Builder> {
    let kind: AmazonS3ConfigKey =
        "aws_server_side_encryption".parse().expect("it is a name that the builder knows");
    match config.kind.as_str() {
        "" => Ok(builder),
        "SSE-S3" => Ok(builder.with_config(kind, "AES256")),
        "SSE-KMS" if config.kms_key_id.is_empty() => {
            Err(Error::Config("s3.sse.type is SSE-KMS, but s3.sse.kms_key_id is not set".into()))
        }
        "SSE-KMS" => Ok(builder.with_sse_kms_encryption(&config.kms_key_id)),
        other => Err(Error::Config(format!("s3.sse.type is {other:?}; it is SSE-S3 or SSE-KMS"))),
    }
}

fn s3_client_options(config: &S3TlsConfig) -> Result<ClientOptions> {
    let options = client_options().with_allow_invalid_certificates(config.insecure_skip_verify);
    if config.ca_file.as_os_str().is_empty() {
        return Ok(options);
    }
    let wrong = |e: &dyn std::fmt::Display| {
        Error::Config(format!("s3.http_config.ca_file {}: {e}", config.ca_file.display()))
    };
    let pem = std::fs::read(&config.ca_file).map_err(|e| wrong(&e))?;
    let certificates = Certificate::from_pem_bundle(&pem).map_err(|e| wrong(&e))?;
    Ok(certificates.into_iter().fold(options, ClientOptions::with_root_certificate))
}

/// Returns true if the host of a URL is an address: no name can stand before it.
fn is_address(endpoint: &str) -> bool {
    let authority = endpoint.split_once("://").map_or(endpoint, |(_, rest)| rest);
    let host = authority.split('/').next().unwrap_or_default();
    host.starts_with('[') || host.split(':').next().is_some_and(|h| h.parse::<Ipv4Addr>().is_ok())
}

async fn open_gcs(config: &GcsConfig, store: &StoreConfig) -> Result<Arc<dyn ObjectStore>> {
    let bucket = required("gcs.bucket_name", &config.bucket_name)?;
    let mut builder = GoogleCloudStorageBuilder::from_env()
        .with_bucket_name(bucket)
        .with_client_options(client_options())
        .with_retry(retries());
    if !config.service_account.is_empty() {
        builder = builder.with_service_account_key(config.service_account.reveal());
    }
    finish(format!("bucket {bucket:?}"), "common.storage.gcs", builder.build(), store).await
}

async fn open_azure(config: &AzureConfig, store: &StoreConfig) -> Result<Arc<dyn ObjectStore>> {
    let container = required("azure.container_name", &config.container_name)?;
    let account = required("azure.account_name", &config.account_name)?;
    let mut builder = MicrosoftAzureBuilder::from_env()
        .with_account(account)
        .with_container_name(container)
        .with_client_options(client_options())
        .with_retry(retries());
    if !config.account_key.is_empty() {
        builder = builder.with_access_key(config.account_key.reveal());
    } else if !config.client_secret.is_empty() {
        let AzureConfig { client_id, client_secret, tenant_id, .. } = config;
        builder = builder.with_client_secret_authorization(client_id, client_secret.reveal(), tenant_id);
    } else if !config.client_id.is_empty() {
        builder = builder.with_client_id(&config.client_id);
    }
    if !config.endpoint_suffix.is_empty() {
        builder = builder.with_endpoint(format!("https://{account}.{}", config.endpoint_suffix));
    }
    finish(format!("container {container:?}"), "common.storage.azure", builder.build(), store).await
}

async fn finish<S: ObjectStore>(
    place: String,
    setting: &'static str,
    built: object_store::Result<S>,
    config: &StoreConfig,
) -> Result<Arc<dyn ObjectStore>> {
    let store = built.map_err(|e| Error::Config(format!("{setting}: {e}")))?;
    if config.read_only {
        return Ok(Arc::new(store));
    }
    match probe(&store, &config.prefix).await {
        Ok(()) => Ok(Arc::new(store)),
        Err(Probe::Failed(source)) => Err(Error::Unusable { place, setting, source }),
        Err(Probe::Overwrote(outcome)) => Err(Error::NoConditionalPut { place, outcome }),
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
    match (endpoint.contains("://"), insecure) {
        (true, _) => endpoint.to_owned(),
        (false, true) => format!("http://{endpoint}"),
        (false, false) => format!("https://{endpoint}"),
    }
}

fn client_options() -> ClientOptions {
    ClientOptions::new()
        .with_connect_timeout(Duration::from_secs(5))
        .with_timeout(Duration::from_secs(30))
        .with_pool_idle_timeout(Duration::from_secs(90))
}

/// The clients' own retries, much shorter than their default of three minutes: a caller that waits on a
/// commit has to be told in time.
fn retries() -> RetryConfig {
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

/// The reason for which a probe did not pass.
enum Probe {
    Failed(object_store::Error),
    Overwrote(String),
}

/// Writes an object below `prefix`, tries to create it a second time, and deletes it.
async fn probe(store: &dyn ObjectStore, prefix: &str) -> std::result::Result<(), Probe> {
    let unique = skald_runtime::random();
    let path = Path::from(format!("{prefix}/.skald-probe-{}-{unique:016x}", std::process::id()));
    let create = |text: &'static str| {
        let options = PutOptions { mode: PutMode::Create, ..Default::default() };
        store.put_opts(&path, PutPayload::from_static(text.as_bytes()), options)
    };
    create("first").await.map_err(Probe::Failed)?;
    let second = create("second").await;
    if let Err(error) = store.delete(&path).await {
        tracing::warn!(%error, "the store refuses deletes; vacuum cannot reclaim space");
    }
    match second {
        Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
        Err(object_store::Error::NotImplemented { .. }) => {
            Err(Probe::Overwrote("is not implemented by this store".into()))
        }
        Err(e) => Err(Probe::Failed(e)),
        Ok(_) => Err(Probe::Overwrote("overwrote it".into())),
    }
}

#[cfg(test)]
pub(super) mod testing {
    //! The probe's verdict on a store of a test's choice.
    use super::*;

    pub(crate) async fn verdict<S: ObjectStore>(store: S) -> Result<Arc<dyn ObjectStore>> {
        finish("bucket \"test\"".into(), "common.storage.s3", Ok(store), &StoreConfig::default()).await
    }
}
