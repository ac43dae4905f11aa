//! Builds the object store stack and probes the backend at startup.

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::Checksum;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, PutOptions};
use prometheus::Registry;
use skald_runtime::Backoff;
use skald_secret::{SecretUrl, omit_input};

use super::cloud::{Access, Client, Environment, azure, gcs, s3};
use super::config::{AzureConfig, GcsConfig, S3Config, StoreConfig};
use super::hedge::HedgingConfig;
use super::instrumented::{InstrumentedStore, StoreMetrics};
use super::local::{IsDataFile, LocalStore};
use super::retry::{RetryPolicy, RetryStore};
use super::service_error::describe;
use super::{Error, FilesystemConfig, Result, class_attributes};

/// Backoff between attempts to open an unavailable bucket.
const OPEN_BACKOFF: Backoff = Backoff { min: Duration::from_millis(500), max: Duration::from_secs(10) };

/// Opens the configured store with all its layers, and registers its metrics in `registry`.
///
/// Unless `config.read_only` is set, a probe object is created twice and then deleted. This detects a
/// read-only directory or a bucket without conditional put at startup instead of at the first flush.
///
/// # Errors
/// Fails if the configuration is invalid or the probe fails.
pub async fn open(
    config: &StoreConfig,
    registry: &Registry,
    is_data_file: IsDataFile,
) -> Result<Arc<dyn ObjectStore>> {
    Ok(open_with_metrics(config, registry, is_data_file).await?.store)
}

/// A store, and the metrics of its requests.
#[derive(Clone, Debug)]
pub struct MeteredStore {
    /// The store with all its layers.
    pub store: Arc<dyn ObjectStore>,
    /// Counts each attempt of a request.
    pub metrics: StoreMetrics,
}

async fn open_with_metrics(
    config: &StoreConfig,
    registry: &Registry,
    is_data_file: IsDataFile,
) -> Result<MeteredStore> {
    let mut backend = open_backend(config, is_data_file).await?;
    // Register the metrics only after the backend is open, so that a failed call can be retried.
    let metrics = StoreMetrics::new(registry).map_err(|e| Error::Config(e.to_string()))?;
    if !config.prefix.is_empty() {
        backend = Arc::new(PrefixStore::new(backend, config.prefix.as_str()));
    }

    let hedging = if config.is_directory() { HedgingConfig::OFF } else { config.hedging };
    let instrumented =
        InstrumentedStore::new(backend, metrics.clone()).with_concealed_errors(config.conceals_errors);
    let store = Arc::new(RetryStore::new(instrumented, RetryPolicy::default()).with_hedging(hedging));
    Ok(MeteredStore { store, metrics })
}

/// Like [`open()`], but retries indefinitely while the bucket is unavailable or does not exist yet. Logs the
/// endpoint and the source of credentials, and calls `on_failure` after each failed attempt.
///
/// # Errors
/// Fails if the configuration is invalid, a local directory is unusable, or the bucket does not support
/// conditional put.
pub async fn open_when_usable(
    config: &StoreConfig,
    registry: &Registry,
    is_data_file: IsDataFile,
    on_failure: impl Fn(&Error),
) -> Result<MeteredStore> {
    log_access(config)?;

    let mut failures = 0;
    loop {
        match open_with_metrics(config, registry, is_data_file).await {
            Err(error @ Error::Unusable { .. }) => on_failure(&error),
            opened => return opened,
        }
        failures += 1;
        tokio::time::sleep(OPEN_BACKOFF.delay(failures)).await;
    }
}

async fn open_backend(config: &StoreConfig, is_data_file: IsDataFile) -> Result<Arc<dyn ObjectStore>> {
    match (&config.filesystem, &config.s3, &config.gcs, &config.azure) {
        (None, None, None, None) => {
            open_directory(&FilesystemConfig::default(), config.read_only, is_data_file).await
        }
        (Some(filesystem), None, None, None) => {
            open_directory(filesystem, config.read_only, is_data_file).await
        }
        (None, Some(s3), None, None) => open_s3(s3, config).await,
        (None, None, Some(gcs), None) => open_gcs(gcs, config).await,
        (None, None, None, Some(azure)) => open_azure(azure, config).await,
        _ => Err(Error::Config("set only one of filesystem, s3, gcs and azure under common.storage".into())),
    }
}

async fn open_directory(
    config: &FilesystemConfig,
    read_only: bool,
    is_data_file: IsDataFile,
) -> Result<Arc<dyn ObjectStore>> {
    if read_only {
        let store = LocalStore::open_existing(&config.directory).map_err(|e| directory_error(config, e))?;
        return Ok(Arc::new(store));
    }

    let directory = config.directory.clone();
    let opened = skald_runtime::blocking(move || LocalStore::open(&directory, is_data_file)).await;
    let opened = opened.map_err(|e| directory_error(config, e))?;
    let store = opened.map_err(|e| directory_error(config, e))?;

    match probe(&store, "", None).await {
        Ok(()) => Ok(Arc::new(store)),
        Err(ProbeError::Failed(error) | ProbeError::ClassRefused(error)) => {
            Err(directory_error(config, error))
        }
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
    let Client { builder, access } = s3::client(config, &Environment::from_process())?;
    let name = format!("bucket {:?}", access.bucket);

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

async fn open_gcs(config: &GcsConfig, store: &StoreConfig) -> Result<Arc<dyn ObjectStore>> {
    let Client { builder, access } = gcs::client(config, &Environment::from_process())?;
    verify_bucket(format!("bucket {:?}", access.bucket), "common.storage.gcs", builder.build(), store).await
}

async fn open_azure(config: &AzureConfig, store: &StoreConfig) -> Result<Arc<dyn ObjectStore>> {
    let Client { builder, access } = azure::client(config, &Environment::from_process())?;
    verify_bucket(format!("container {:?}", access.bucket), "common.storage.azure", builder.build(), store)
        .await
}

/// Logs which bucket the settings and the environment select, and with whose credentials.
fn log_access(config: &StoreConfig) -> Result<()> {
    let environment = Environment::from_process();
    let Access { endpoint, bucket, credentials } = match (&config.s3, &config.gcs, &config.azure) {
        (Some(config), _, _) => s3::client(config, &environment)?.access,
        (_, Some(config), _) => gcs::client(config, &environment)?.access,
        (_, _, Some(config)) => azure::client(config, &environment)?.access,
        (None, None, None) => return Ok(()),
    };
    tracing::info!(endpoint = %SecretUrl::new(endpoint), bucket, credentials, "using an object store");
    Ok(())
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

    match probe(&store, &config.prefix, config.storage_class).await {
        Ok(()) => Ok(Arc::new(store)),
        Err(ProbeError::Failed(cause)) => Err(Error::Unusable { bucket, setting, cause }),
        Err(ProbeError::ClassRefused(cause)) => {
            Err(Error::Config(format!("{bucket} refuses the storage_class: {}", describe(&cause))))
        }
        Err(ProbeError::NoConditionalPut(outcome)) => Err(Error::NoConditionalPut { bucket, outcome }),
    }
}

/// Why a probe failed.
enum ProbeError {
    Failed(object_store::Error),
    ClassRefused(object_store::Error),
    NoConditionalPut(String),
}

/// Checks conditional put: creates an object under `prefix`, expects a second create to fail, and deletes it.
///
/// The second create has the storage `class`, so that the store checks it, but bills no minimum duration.
async fn probe(
    store: &dyn ObjectStore,
    prefix: &str,
    class: Option<&'static str>,
) -> std::result::Result<(), ProbeError> {
    let nonce = skald_runtime::random();
    let path = Path::from(format!("{prefix}/.skald-probe-{}-{nonce:016x}", std::process::id()));

    store.put_opts(&path, "first".into(), PutMode::Create.into()).await.map_err(ProbeError::Failed)?;
    let options = PutOptions { attributes: class_attributes(class), ..PutMode::Create.into() };
    let second = store.put_opts(&path, "second".into(), options).await;
    // MinIO closes the connection after it has refused a write, which can fail the next request.
    if store.delete(&path).await.is_err()
        && let Err(error) = store.delete(&path).await
    {
        tracing::warn!(%error, "failed to delete probe object, vacuum may be unable to reclaim space");
    }

    match second {
        Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
        Err(object_store::Error::NotImplemented { .. }) => {
            Err(ProbeError::NoConditionalPut("is not implemented by this store".into()))
        }
        Err(e) if class.is_some() && e.to_string().contains("400 Bad Request") => {
            Err(ProbeError::ClassRefused(e))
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
