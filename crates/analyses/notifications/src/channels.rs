//! Sends notifications to *channels*: the webhooks of chat and other services that the operator has named.
//!
//! ```text
//! outbox ─► dispatcher ─► message ─► channel
//!           (pace)        (payload)
//! ```
//!
//! Delivery is at least once, and [`Receipts`] prevent repeats unless a request or the bucket fails. All notifications that wait for a channel go out as one message, which turns a storm into a summary.

mod client;
mod config;
mod dispatcher;
mod formats;
mod layout;
mod links;
mod message;
mod pace;
mod receipts;
mod slack;
mod suspects;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use prometheus::{IntCounterVec, IntGaugeVec};
use skald_model::{Error, Kind, Result, TenantId, Timestamp};
use tokio::time::Instant;

use client::Client;
pub use config::{ChannelConfig, ChannelConfigs, ChannelFormat, validate_channels};
pub use dispatcher::{Batch, Dispatcher, Holder, Host};
pub(crate) use links::TOOLS;
pub use links::WebUi;
use message::Message;
pub use receipts::Receipts;

/// The channel of the rules that name none.
pub const DEFAULT_CHANNEL: &str = "default";

const CHANNEL_LABELS: [&str; 2] = ["channel", "user"];
/// The time between two test messages to one channel.
const TEST_INTERVAL: Duration = Duration::from_secs(3);

/// Takes the JSON of a message for a channel or for the Alertmanagers, and returns whether it was delivered.
pub type Transport = Arc<dyn Fn(serde_json::Value) -> BoxFuture<'static, bool> + Send + Sync>;

/// Identifies a channel across tenants.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct ChannelId {
    tenant: TenantId,
    name: String,
}

/// Returns the channels of a tenant.
type Lookup = Box<dyn Fn(&TenantId) -> Arc<ChannelConfigs> + Send + Sync>;

/// The channels of all tenants.
pub struct Channels {
    lookup: Lookup,
    ui: WebUi,
    metrics: ChannelMetrics,
    transport: Option<Transport>,
    tested_at: Mutex<HashMap<ChannelId, Instant>>,
}

skald_runtime::metrics! {
    /// Metrics of channels.
    #[derive(Clone)]
    pub struct ChannelMetrics {
        /// Total messages that a channel accepted.
        pub(crate) messages: IntCounterVec = "skald_ruler_channel_messages_total", labels: CHANNEL_LABELS;
        /// Total failed attempts to send a message to a channel.
        pub(crate) failures: IntCounterVec = "skald_ruler_channel_failures_total", labels: CHANNEL_LABELS;
        /// Total notifications that a channel refused, or that could not be delivered for a day.
        pub(crate) dropped: IntCounterVec = "skald_ruler_channel_dropped_notifications_total", labels: CHANNEL_LABELS;
        /// Number of notifications that wait for a channel.
        pub(crate) pending: IntGaugeVec = "skald_ruler_channel_pending_notifications", labels: CHANNEL_LABELS;
    }
}

impl Channels {
    /// Creates the channels that `lookup` returns for each tenant. A `transport` takes the place of HTTP.
    pub fn new(
        lookup: impl Fn(&TenantId) -> Arc<ChannelConfigs> + Send + Sync + 'static,
        ui: WebUi,
        metrics: ChannelMetrics,
        transport: Option<Transport>,
    ) -> Self {
        Self { lookup: Box::new(lookup), ui, metrics, transport, tested_at: Mutex::default() }
    }

    /// Returns the channels of `tenant`.
    pub fn for_tenant(&self, tenant: &TenantId) -> Arc<ChannelConfigs> {
        (self.lookup)(tenant)
    }

    /// Returns the URL of the web UI's page with the URL parameters `view`.
    pub fn link(&self, tenant: &TenantId, view: &str) -> String {
        self.ui.link(tenant, view)
    }

    /// Counts notifications whose text `channel` will never get.
    pub fn count_dropped(&self, tenant: &TenantId, channel: &str, notifications: u64) {
        self.metrics.dropped.with_label_values(&[channel, tenant.as_str()]).inc_by(notifications);
    }

    /// Sends a test message now. `sender` is the account that asks for it, or empty.
    ///
    /// # Errors
    /// `NotFound` if the tenant has no such channel, `LimitExceeded` if it has just been tested, and `Blocked(502)` if
    /// the channel does not accept the message.
    pub async fn test(&self, tenant: &TenantId, name: &str, sender: &str, now: Timestamp) -> Result<()> {
        let channels = self.for_tenant(tenant);
        let config = channels
            .get(name)
            .ok_or_else(|| Error::new(Kind::NotFound, format!("there is no channel {name:?}")))?;
        self.admit_test(ChannelId { tenant: tenant.clone(), name: name.to_owned() })?;

        let message = Message::for_test(tenant, name, sender, &self.ui, now);
        let sending = async { Client::new(config).await?.send(&message).await };
        sending.await.map_err(|failure| {
            tracing::warn!(%tenant, channel = name, error = failure.message, reason = failure.reason, "failed to send a test message");
            Error::new(Kind::Blocked(502), format!("channel {name}: {}", failure.message))
        })
    }

    fn admit_test(&self, id: ChannelId) -> Result<()> {
        let mut tested_at = self.tested_at.lock();
        tested_at.retain(|_, at| at.elapsed() < TEST_INTERVAL);
        if tested_at.contains_key(&id) {
            return Err(Error::limit("this channel has just been tested; wait a few seconds", TEST_INTERVAL));
        }

        tested_at.insert(id, Instant::now());
        Ok(())
    }
}
