//! Collects the pending notifications of the groups that this ruler evaluates, and delivers them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use skald_model::TenantId;
use skald_runtime::KeyedLogThrottle;
use tokio::time::{Instant, MissedTickBehavior};

use super::ChannelId;
use super::client::{Client, Failure, Remedy};
use super::message::Message;
use super::pace::Pace;
use crate::outbox::{Notification, Outcome, Status};
use crate::ruler::Ruler;

/// How often the outboxes are checked. Slack accepts one message per second.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// With the payload's other fields, a message stays below the megabyte that proxies commonly accept.
const MAX_MESSAGE_BYTES: usize = 800 << 10;
/// Each channel has at most one request in flight, and all of them together this many.
const MAX_CONCURRENT_MESSAGES: usize = 32;
const DELETES_TIMEOUT: Duration = Duration::from_secs(5);

/// The task that sends the messages of all channels.
pub(crate) struct Dispatcher<'a> {
    ruler: &'a Ruler,
    throttle: KeyedLogThrottle,
}

/// The result of one attempt to send a message.
struct Attempt {
    channel: ChannelId,
    notifications: usize,
    result: Result<(), Failure>,
}

impl<'a> Dispatcher<'a> {
    pub(crate) fn new(ruler: &'a Ruler) -> Self {
        Self { ruler, throttle: KeyedLogThrottle::default() }
    }

    /// Delivers notifications until the future is dropped. An interrupted message is sent again later.
    pub(crate) async fn run(&self) {
        let mut paces = HashMap::<ChannelId, Pace>::new();
        let mut busy = BTreeSet::new();
        let mut attempts = FuturesUnordered::new();
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                biased;
                Some(Attempt { channel, notifications, result }) = attempts.next() => {
                    let now = Instant::now();
                    busy.remove(&channel);
                    let pace = paces.entry(channel).or_insert_with(|| Pace::new(now));
                    match result.map_err(|failure| failure.remedy) {
                        Err(Remedy::Retry(retry_after)) => pace.record_failure(now, retry_after),
                        Err(Remedy::Split) => pace.record_oversize(now, notifications),
                        Ok(()) | Err(Remedy::None) => pace.record_message(now),
                    }
                }
                _ = checks.tick() => {
                    let now = Instant::now();
                    paces.retain(|_, pace| !pace.is_rested(now));

                    // Channels without recent messages or failures go first.
                    let mut waiting = self.waiting_channels();
                    waiting.retain(|id| !busy.contains(id) && paces.get(id).is_none_or(|pace| pace.allows(now)));
                    waiting.sort_by_key(|id| paces.get(id).map(Pace::retry_at));
                    for channel in waiting.into_iter().take(MAX_CONCURRENT_MESSAGES - busy.len()) {
                        busy.insert(channel.clone());
                        let limit = paces.get(&channel).map_or(usize::MAX, Pace::max_notifications);
                        attempts.push(self.attempt(channel, limit));
                    }
                }
            }
        }
    }

    /// Expires old notifications, and returns the channels for which some are pending.
    fn waiting_channels(&self) -> Vec<ChannelId> {
        let metrics = &self.ruler.context.channels.metrics;
        let now = self.ruler.context.clock.now();
        let mut pending = BTreeMap::<ChannelId, u64>::new();

        for group in self.ruler.groups_with_notifications(None) {
            let tenant = &group.id.tenant;
            let mut state = group.state.lock();
            for Notification { channel, rule, .. } in state.outbox.expire(now) {
                metrics.dropped.with_label_values(&[&channel, tenant.as_str()]).inc();
                if self.throttle.record(tenant).is_some() {
                    tracing::error!(%tenant, channel, rule, "giving up on a notification");
                }
            }
            for notification in state.outbox.pending() {
                let id = ChannelId { tenant: tenant.clone(), name: notification.channel.clone() };
                *pending.entry(id).or_default() += notification.count();
            }
        }

        metrics.pending.reset();
        for (ChannelId { tenant, name }, count) in &pending {
            metrics.pending.with_label_values(&[name, tenant.as_str()]).set(*count as i64);
        }
        pending.into_keys().collect()
    }

    #[tracing::instrument(name = "ruler::notify", level = "debug", parent = None, skip_all, fields(tenant = %channel.tenant))]
    async fn attempt(&self, channel: ChannelId, limit: usize) -> Attempt {
        let mut notifications = self.next_notifications(&channel);
        notifications.truncate(limit);
        if notifications.is_empty() {
            return Attempt { channel, notifications: 0, result: Ok(()) };
        }

        let ids: BTreeSet<_> = notifications.iter().map(|notification| notification.id.clone()).collect();
        self.record(&channel.tenant, &ids, &Outcome::Attempting);
        let result = match self.redact(&channel.tenant, &mut notifications).await {
            Ok(()) => self.send(&channel, notifications).await,
            Err(failure) => Err(failure),
        };

        self.report(&channel, ids.len(), &result);
        let outcome = match &result {
            Ok(()) => Outcome::Sent,
            Err(failure) if failure.remedy == Remedy::None => Outcome::Refused(&failure.message),
            Err(failure) => Outcome::Postponed(&failure.message),
        };
        self.record(&channel.tenant, &ids, &outcome);
        Attempt { channel, notifications: ids.len(), result }
    }

    /// Returns the notifications of the channel's next message. A message that may have arrived already is repeated
    /// as it was, so that it keeps its ID.
    fn next_notifications(&self, channel: &ChannelId) -> Vec<Notification> {
        // The storm of one group must not hold up the others.
        let mut groups = self.ruler.groups_with_notifications(Some(&channel.tenant));
        groups.sort_by_cached_key(|group| group.state.lock().outbox.pending().count());

        for status in [Status::Retrying, Status::Pending] {
            let mut notifications = Vec::new();
            let mut bytes = 0;
            for group in &groups {
                for notification in group.state.lock().outbox.pending() {
                    if notification.channel == channel.name
                        && notification.status == status
                        && bytes < MAX_MESSAGE_BYTES
                    {
                        bytes += notification.payload_bytes();
                        notifications.push(notification.clone());
                    }
                }
            }
            if !notifications.is_empty() {
                return notifications;
            }
        }
        Vec::new()
    }

    /// Removes what may quote lines that were deleted while the notifications waited.
    async fn redact(&self, tenant: &TenantId, notifications: &mut [Notification]) -> Result<(), Failure> {
        let Some(deletes) = &self.ruler.context.deletes else { return Ok(()) };
        let Ok(Ok(latest)) = tokio::time::timeout(DELETES_TIMEOUT, deletes.latest_created_at(tenant)).await
        else {
            return Err(Failure::transient("waiting for the object store, to check for delete requests"));
        };

        if let Some(created_at) = latest {
            for notification in notifications {
                notification.redact(created_at);
            }
        }
        Ok(())
    }

    async fn send(&self, id: &ChannelId, notifications: Vec<Notification>) -> Result<(), Failure> {
        let channels = &self.ruler.context.channels;
        let configs = channels.for_tenant(&id.tenant);
        let config =
            configs.get(&id.name).ok_or_else(|| Failure::transient("the channel is no longer configured"))?;

        let message = Message::new(&id.tenant, &id.name, notifications, &channels.ui);
        Client::new(config).await?.send(&message).await
    }

    /// Updates the groups as they are now. They may have been edited during the request.
    fn record(&self, tenant: &TenantId, ids: &BTreeSet<String>, outcome: &Outcome<'_>) {
        let now = self.ruler.context.clock.now();
        let mut has_changed = false;
        for loaded in self.ruler.tenant_groups(tenant).values() {
            has_changed |= loaded.group.state.lock().outbox.record(ids, outcome, now);
        }
        if has_changed {
            self.ruler.state_store.mark_changed(tenant);
        }
    }

    fn report(&self, id: &ChannelId, notifications: usize, result: &Result<(), Failure>) {
        let metrics = &self.ruler.context.channels.metrics;
        let labels = [id.name.as_str(), id.tenant.as_str()];
        let Err(failure) = result else { return metrics.messages.with_label_values(&labels).inc() };

        metrics.failures.with_label_values(&labels).inc();
        let will_retry = failure.remedy != Remedy::None;
        if !will_retry {
            metrics.dropped.with_label_values(&labels).inc_by(notifications as u64);
        }
        if let Some(repeats) = self.throttle.record(&id.tenant) {
            let error = &failure.message;
            tracing::warn!(tenant = %id.tenant, channel = id.name, error, will_retry, repeats, "failed to notify a channel");
        }
    }
}
