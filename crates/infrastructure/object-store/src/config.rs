//! Object store configuration. Settings that Loki also has use Loki's names.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use skald_secret::{Secret, SecretUrl};

use super::hedge::HedgingConfig;

/// Object store configuration. At most one backend may be set; the default is the local directory
/// `./data/chunks`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoreConfig {
    /// A local directory. Supports one process at a time and is as durable as its disk.
    pub filesystem: Option<FilesystemConfig>,
    /// Amazon S3, or an S3-compatible store that supports conditional put.
    pub s3: Option<S3Config>,
    /// Google Cloud Storage.
    pub gcs: Option<GcsConfig>,
    /// Azure Blob Storage.
    pub azure: Option<AzureConfig>,
    /// Prefix of all object paths, for a shared bucket.
    pub prefix: String,
    /// A storage class that the probe checks. Only the writes that ask for it get it.
    pub storage_class: Option<&'static str>,
    /// Hedging of slow reads from a bucket.
    pub hedging: HedgingConfig,
    /// Skips the write probe when opening, for read-only commands. A local directory must already exist.
    pub read_only: bool,
    /// Keeps the store's address, names and answers out of errors, which tenants may see, and logs them instead.
    pub conceals_errors: bool,
}

impl StoreConfig {
    /// Returns true if the store is a local directory.
    pub fn is_directory(&self) -> bool {
        self.s3.is_none() && self.gcs.is_none() && self.azure.is_none()
    }
}

skald_config::with_defaults! {
    /// Settings of the local filesystem backend.
    #[derive(Clone, Debug, PartialEq)]
    pub struct FilesystemConfig {
        /// The root directory, created if missing.
        pub directory: PathBuf = "data/chunks".into(),
    }
}

/// Settings of S3 and S3-compatible stores.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct S3Config {
    /// Host, `host:port` or URL.
    ///
    /// Default: from [variables or a profile](stores.md#credentials), otherwise the region's AWS endpoint.
    pub endpoint: SecretUrl,
    /// Bucket name. Only one bucket is supported.
    pub bucketnames: String,
    /// AWS region. Most S3-compatible stores ignore it.
    ///
    /// Default: `AWS_REGION`, otherwise `us-east-1`.
    pub region: String,
    /// Access key ID.
    ///
    /// Default: from [variables, a profile or a role](stores.md#credentials).
    pub access_key_id: String,
    /// Secret access key.
    ///
    /// Default: from [variables, a profile or a role](stores.md#credentials).
    pub secret_access_key: Secret,
    /// Session token for temporary credentials.
    pub session_token: Secret,
    /// Use path-style URLs (`endpoint/bucket`). Most S3-compatible stores require this.
    pub s3forcepathstyle: bool,
    /// Use plain HTTP if `endpoint` has no scheme.
    pub insecure: bool,
    /// Loki's key for the `storage_class` of the store.
    pub storage_class: String,
    /// Server-side encryption to request, overriding the bucket's default.
    pub sse: EncryptionConfig,
    /// TLS certificate verification.
    pub http_config: S3TlsConfig,
}

/// S3 server-side encryption settings.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct EncryptionConfig {
    /// Server-side encryption to request on every write: `SSE-S3` or `SSE-KMS`.
    ///
    /// Default: the bucket's default.
    #[serde(rename = "type")]
    pub kind: String,
    /// KMS key ID for `SSE-KMS`.
    pub kms_key_id: String,
}

/// TLS verification settings for S3.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct S3TlsConfig {
    /// CA certificates to trust in addition to the system roots.
    pub ca_file: PathBuf,
    /// Skip certificate verification. This allows man-in-the-middle attacks.
    pub insecure_skip_verify: bool,
}

/// Google Cloud Storage.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GcsConfig {
    /// Bucket name.
    pub bucket_name: String,
    /// Service account key in JSON format.
    ///
    /// Default: the environment's default credentials.
    pub service_account: Secret,
}

/// Azure Blob Storage.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AzureConfig {
    /// Storage account name.
    pub account_name: String,
    /// Storage account key.
    ///
    /// Default: a managed identity or the environment.
    pub account_key: Secret,
    /// Connection string, in place of the account's name, key and endpoint. It may have a shared access signature.
    pub connection_string: Secret,
    /// Blob container name.
    pub container_name: String,
    /// Host name suffix that follows the account name.
    ///
    /// Default: Azure's `blob.core.windows.net`.
    pub endpoint_suffix: String,
    /// Client ID of a service principal or managed identity, used if `account_key` is empty.
    pub client_id: String,
    /// Client secret of the service principal.
    pub client_secret: Secret,
    /// Microsoft Entra tenant ID of the service principal.
    pub tenant_id: String,
}
