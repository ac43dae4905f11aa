//! Configuration of the clients that push entries to Skald or Loki.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::http::with_http;
use super::values::Period;

with_http! {
    /// One element of `clients`: a push endpoint and its batching and retry settings.
    pub(crate) struct ClientConfig {
        #[serde(skip_serializing_if = "String::is_empty")]
        name: String = String::new(),
        url: String = String::new(),
        #[serde(skip_serializing_if = "String::is_empty")]
        tenant_id: String = String::new(),
        /// The maximum time to wait before sending a batch that is not full.
        batchwait: Period = Period::seconds(1),
        /// The batch size that triggers a send, in bytes of lines and structured metadata.
        batchsize: u64 = 1 << 20,
        timeout: Period = Period::seconds(10),
        backoff_config: BackoffConfig = BackoffConfig::default(),
        drop_rate_limited_batches: bool = false,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        external_labels: BTreeMap<String, String> = BTreeMap::new(),
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        headers: BTreeMap<String, String> = BTreeMap::new(),
    }
}

/// Exponential backoff between retries of a push.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct BackoffConfig {
    pub(crate) min_period: Period,
    pub(crate) max_period: Period,
    /// The maximum attempts per batch. The default, 0, retries forever while backpressure pauses reading.
    pub(crate) max_retries: u32,
}

impl Default for BackoffConfig {
    fn default() -> Self {
        Self { min_period: Period::millis(500), max_period: Period::seconds(300), max_retries: 0 }
    }
}
