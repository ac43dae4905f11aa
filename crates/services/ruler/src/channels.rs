//! Sends firing alerts to *channels*: the webhooks of chat and other services that the operator has named.
//!
//! ```text
//! evaluation ─► outbox of the group ─► dispatcher ─► message ─► channel
//!               (saved with its state)  (pace)       (payload)
//! ```
//!
//! A [notification](crate::outbox) waits in its group's state, so it moves between rulers with the group. Delivery is
//! at least once. All notifications that wait for a channel go out as one message, which turns a storm into a summary.

mod client;
mod config;
mod dispatcher;
mod formats;
mod layout;
mod links;
mod message;
mod pace;
mod refresh;
mod slack;
mod suspects;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use skald_model::{Error, Kind, Result, TenantId, TenantLimits, Timestamp};
use tokio::time::Instant;

use crate::config::Config;
use crate::group::{Group, GroupId};
use crate::metrics::ChannelMetrics;
use client::Client;
pub(crate) use config::validate_channels;
pub use config::{ChannelConfig, ChannelFormat};
pub(crate) use dispatcher::Dispatcher;
pub(crate) use links::TOOLS;
pub use links::WebUi;
use message::Message;

/// The channel of the rules that name none.
pub(crate) const DEFAULT_CHANNEL: &str = "default";

/// Stands for the Alertmanagers in the notifications of subscriptions. No configured channel can have this name.
pub(crate) const ALERTMANAGER_CHANNEL: &str = "(Alertmanager)";
/// The time between two test messages to one channel.
const TEST_INTERVAL: Duration = Duration::from_secs(3);

/// Takes the JSON of a message for a channel or for the Alertmanagers, and returns whether it was delivered.
pub type Transport = Arc<dyn Fn(serde_json::Value) -> BoxFuture<'static, bool> + Send + Sync>;

pub(crate) type ChannelConfigs = BTreeMap<String, ChannelConfig>;

/// Identifies a channel across tenants.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct ChannelId {
    tenant: TenantId,
    name: String,
}

/// The channels of all tenants.
pub(crate) struct Channels {
    defaults: Arc<ChannelConfigs>,
    pub(crate) limits: Arc<dyn TenantLimits>,
    pub(crate) ui: WebUi,
    metrics: ChannelMetrics,
    transport: Option<Transport>,
    tested_at: Mutex<HashMap<ChannelId, Instant>>,
}

impl Channels {
    pub(crate) fn new(
        config: &Config,
        ui: WebUi,
        limits: Arc<dyn TenantLimits>,
        metrics: ChannelMetrics,
        transport: Option<Transport>,
    ) -> Self {
        Self {
            defaults: Arc::new(config.all_channels()),
            limits,
            ui,
            metrics,
            transport,
            tested_at: Mutex::default(),
        }
    }

    /// Returns the tenant's own channels, or else those of all tenants.
    pub(crate) fn for_tenant(&self, tenant: &TenantId) -> Arc<ChannelConfigs> {
        let own = &self.limits.for_tenant(tenant).ruler_channels;
        if own.is_empty() {
            return self.defaults.clone();
        }
        // Limits are validated when they are loaded.
        Arc::new(crate::overrides::channels(own).unwrap_or_default())
    }

    /// Counts notifications whose text `channel` will never get.
    pub(crate) fn count_dropped(&self, tenant: &TenantId, channel: &str, notifications: u64) {
        self.metrics.dropped.with_label_values(&[channel, tenant.as_str()]).inc_by(notifications);
    }

    /// Reports the notifications that were still waiting when their `group` was deleted or renamed.
    pub(crate) fn report_discarded(&self, group: &Group) {
        let GroupId { tenant, name, .. } = &group.id;
        let mut notifications = 0;
        for waiting in group.state.lock().outbox.pending() {
            self.count_dropped(tenant, &waiting.channel, waiting.count());
            notifications += waiting.count();
        }

        if notifications > 0 {
            tracing::warn!(%tenant, group = name, notifications, "discarding the notifications of a deleted or renamed group");
        }
    }

    /// Sends a test message now. `sender` is the account that asks for it, or empty.
    ///
    /// # Errors
    /// `NotFound` if the tenant has no such channel, `LimitExceeded` if it has just been tested, and `Blocked(502)` if
    /// the channel does not accept the message.
    pub(crate) async fn test(
        &self,
        tenant: &TenantId,
        name: &str,
        sender: &str,
        now: Timestamp,
    ) -> Result<()> {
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
