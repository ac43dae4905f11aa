//! Collects the pending notifications of all outboxes, and delivers them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::DerefMut;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use skald_model::TenantId;
use skald_runtime::{CancellationToken, Clock, KeyedLogThrottle};
use tokio::time::{Instant, MissedTickBehavior};

use super::client::{Client, Failure, Remedy};
use super::message::Message;
use super::pace::{Destinations, Pace};
use super::receipts::{Keys, Receipts};
use super::suspects::{Ids, Suspects};
use super::{ChannelId, Channels, formats};
use crate::outbox::{ALERTMANAGER_CHANNEL, Notification, Outbox, Outcome, Status};

/// How often the outboxes are checked. Slack accepts one message per second.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// With the payload's other fields, a message stays below the megabyte that proxies commonly accept.
const MAX_MESSAGE_BYTES: usize = 800 << 10;
/// Each channel has at most one request in flight, and all of them together this many.
const MAX_CONCURRENT_MESSAGES: usize = 32;
/// How long a message waits for the receipts. It is then sent regardless, because it may report that the bucket has failed.
const RECEIPTS_TIMEOUT: Duration = Duration::from_secs(10);

/// Has an outbox.
pub trait Holder: Send + Sync {
    /// Returns whose it is.
    fn tenant(&self) -> &TenantId;

    /// Returns `true` if others go first when they tell a channel of the same event.
    fn is_fallback(&self) -> bool;

    /// Locks the outbox.
    fn outbox(&self) -> impl DerefMut<Target = Outbox>;

    /// See [`Reserve`](crate::Reserve).
    fn reserve(&self, bytes: usize) -> bool;
}

/// The service whose notifications a [`Dispatcher`] delivers.
pub trait Host: Sync {
    /// What has one of its outboxes.
    type Holder: Holder;

    /// Returns those with notifications that this member is to send, of one tenant or of all.
    fn holders(&self, only: Option<&TenantId>) -> Vec<Arc<Self::Holder>>;

    /// Returns the notifications of `batches` as they may be sent now. Readers of the tenant may see the message of an error.
    fn refresh(
        &self,
        tenant: &TenantId,
        batches: Vec<Batch<Self::Holder>>,
    ) -> impl Future<Output = skald_model::Result<Vec<Notification>>> + Send;

    /// Sends `notifications` to the tenant's Alertmanagers.
    fn send_alerts(
        &self,
        tenant: &TenantId,
        notifications: Vec<Notification>,
    ) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Applies the outcome of a message to the tenant's outboxes as they are now, and has them saved.
    fn record(&self, tenant: &TenantId, ids: &BTreeSet<String>, outcome: &Outcome<'_>);
}

/// The task that sends the messages of all channels.
pub struct Dispatcher<'a, H> {
    host: &'a H,
    channels: &'a Channels,
    clock: &'a dyn Clock,
    receipts: Receipts,
    /// Ends the work, except for the requests that are under way.
    stop: CancellationToken,
    throttle: KeyedLogThrottle,
}

/// The notifications of one outbox in a message.
pub struct Batch<T> {
    /// What has the outbox.
    pub holder: Arc<T>,
    /// Copies of its notifications.
    pub notifications: Vec<Notification>,
}

/// The result of one attempt to send a message.
struct Attempt {
    channel: ChannelId,
    ids: Ids,
    result: Result<(), Failure>,
}

impl<'a, H: Host> Dispatcher<'a, H> {
    /// Creates a dispatcher, which is idle until [`Self::run`].
    pub fn new(
        host: &'a H,
        channels: &'a Channels,
        clock: &'a dyn Clock,
        receipts: Receipts,
        stop: CancellationToken,
    ) -> Self {
        Self { host, channels, clock, receipts, stop, throttle: KeyedLogThrottle::default() }
    }

    /// Delivers notifications until it is stopped, and then waits for the responses to its requests. If the future is dropped, an
    /// interrupted message is sent again later.
    pub async fn run(&self) {
        let mut paces = HashMap::<ChannelId, Pace>::new();
        let mut suspects = HashMap::<ChannelId, Suspects>::new();
        let mut destinations = Destinations::default();
        let mut busy = BTreeSet::new();
        let mut attempts = FuturesUnordered::new();
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                biased;
                Some(Attempt { channel, ids, result }) = attempts.next() => {
                    let now = Instant::now();
                    busy.remove(&channel);
                    let destination = self.destination(&channel);
                    let suspects = suspects.entry(channel.clone()).or_default();
                    let pace = paces.entry(channel).or_insert_with(|| Pace::new(now));
                    match result.map_err(|failure| failure.remedy) {
                        Err(Remedy::Retry(retry_after)) => {
                            pace.record_failure(now, retry_after);
                            destinations.pause(destination, now, retry_after);
                        }
                        Err(Remedy::Isolate) => {
                            pace.record_failure(now, None);
                            suspects.record_objection(ids);
                        }
                        Err(Remedy::None) => pace.record_message(now),
                        Ok(()) if ids.is_empty() => {}
                        Ok(()) => {
                            pace.record_message(now);
                            suspects.record_delivery(&ids);
                        }
                    }
                }
                () = self.stop.cancelled() => return attempts.for_each(async |_| {}).await,
                _ = checks.tick() => {
                    let now = Instant::now();
                    paces.retain(|_, pace| !pace.is_rested(now));
                    suspects.retain(|channel, _| paces.contains_key(channel));

                    // Channels without recent messages or failures go first.
                    let mut waiting = self.waiting_channels();
                    waiting.retain(|id| !busy.contains(id) && paces.get(id).is_none_or(|pace| pace.allows(now)));
                    waiting.sort_by_key(|id| paces.get(id).map(|pace| pace.retry_at));
                    let admitted = waiting.into_iter().filter(|id| destinations.admit(self.destination(id), now));
                    for channel in admitted.take(MAX_CONCURRENT_MESSAGES - busy.len()) {
                        busy.insert(channel.clone());
                        let eligible = suspects.entry(channel.clone()).or_default().choose(self.waiting_ids(&channel));
                        attempts.push(self.attempt(channel, eligible));
                    }
                }
            }
        }
    }

    /// Expires old notifications, and returns the channels for which some are pending.
    fn waiting_channels(&self) -> Vec<ChannelId> {
        let metrics = &self.channels.metrics;
        let now = self.clock.now();
        let mut pending = BTreeMap::<ChannelId, u64>::new();

        for holder in self.host.holders(None) {
            let tenant = holder.tenant();
            let mut outbox = holder.outbox();
            for Notification { channel, rule, .. } in outbox.expire(now, &|bytes| holder.reserve(bytes)) {
                metrics.dropped.with_label_values(&[&channel, tenant.as_str()]).inc();
                if self.throttle.record(tenant).is_some() {
                    tracing::error!(%tenant, channel, rule, "giving up on a notification");
                }
            }
            for notification in outbox.pending() {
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

    fn waiting_ids(&self, channel: &ChannelId) -> Ids {
        let mut ids = Ids::new();
        for holder in self.host.holders(Some(&channel.tenant)) {
            ids.extend(holder.outbox().backlog(&channel.name).map(|notification| notification.id.clone()));
        }
        ids
    }

    #[tracing::instrument(name = "ruler::notify", level = "debug", parent = None, skip_all, fields(tenant = %channel.tenant))]
    async fn attempt(&self, channel: ChannelId, eligible: Ids) -> Attempt {
        self.drop_duplicates(&channel.tenant);
        let batches = self.next_notifications(&channel, &eligible);
        let mut ids: Ids = batches
            .iter()
            .flat_map(|batch| &batch.notifications)
            .map(|notification| notification.id.clone())
            .collect();
        let rules: BTreeSet<_> =
            batches.iter().flat_map(|batch| &batch.notifications).map(|own| own.rule.clone()).collect();
        self.host.record(&channel.tenant, &ids, &Outcome::Attempting);

        let refreshing = Box::pin(self.host.refresh(&channel.tenant, batches));
        let result = match self.stop.run_until_cancelled(refreshing).await.unwrap_or(Ok(Vec::new())) {
            Ok(notifications) => {
                let Some(sent) = self.send_unsent(&channel, notifications).await else {
                    return Attempt { channel, ids: Ids::new(), result: Ok(()) };
                };
                // A notification that was withdrawn can return with the same ID while this message is on its way.
                ids = sent.ids;
                sent.result
            }
            Err(error) => Err(Failure::transient(error.message)),
        };
        self.report(&channel, ids.len(), &result);
        let outcome = match &result {
            Ok(()) => Outcome::Sent,
            Err(failure) if failure.remedy == Remedy::None => {
                let ChannelId { tenant, name } = &channel;
                tracing::error!(%tenant, channel = name, ?rules, ?ids, error = failure.message, "giving up on a notification");
                Outcome::Refused(&failure.message)
            }
            Err(failure) => Outcome::Postponed(&failure.message),
        };
        self.host.record(&channel.tenant, &ids, &outcome);
        self.drop_duplicates(&channel.tenant);
        Attempt { channel, ids, result }
    }

    /// Sends those of `notifications` that no ruler has sent. Returns `None` if there are none, or if another ruler is sending one.
    async fn send_unsent(
        &self,
        channel: &ChannelId,
        mut notifications: Vec<Notification>,
    ) -> Option<Attempt> {
        if notifications.is_empty() {
            return None;
        }

        let keys = notifications.iter().flat_map(Notification::keys).collect();
        let claim = match self.use_receipts(channel, self.receipts.claim(channel, &keys)).await {
            Some(claim) => Some(claim?),
            None => None,
        };
        if let Some(claim) = &claim {
            let sent = notifications.extract_if(.., |own| own.keys().any(|key| claim.sent.contains(&key)));
            self.host.record(&channel.tenant, &sent.map(|own| own.id).collect(), &Outcome::Sent);
        }

        let ids = notifications.iter().map(|own| own.id.clone()).collect::<Ids>();
        let keys: Keys = notifications.iter().flat_map(Notification::keys_when_sent).collect();
        let result = if ids.is_empty() { Ok(()) } else { self.send(channel, notifications).await };

        if let Some(claim) = claim {
            let received = if result.is_ok() { keys } else { Keys::new() };
            self.use_receipts(channel, self.receipts.release(claim, received)).await;
        }
        (!ids.is_empty()).then(|| Attempt { channel: channel.clone(), ids, result })
    }

    /// Returns the result of `work`, or logs why there is none.
    async fn use_receipts<T>(
        &self,
        ChannelId { tenant, name }: &ChannelId,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> Option<T> {
        let result = tokio::time::timeout(RECEIPTS_TIMEOUT, Box::pin(work)).await;
        let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
        if let Err(error) = &result
            && self.throttle.record(tenant).is_some()
        {
            tracing::warn!(%tenant, channel = name, %error, "failed to use the receipts, so a message may be repeated");
        }
        result.ok()
    }

    /// Finishes the notifications whose channel has already been told of their event.
    fn drop_duplicates(&self, tenant: &TenantId) {
        let mut told = BTreeSet::new();
        let mut waiting = Vec::new();
        for holder in self.host.holders(Some(tenant)) {
            let outbox = holder.outbox();
            told.extend(outbox.told_events());
            waiting
                .extend(outbox.pending().flat_map(|own| own.event_keys().map(|key| (key, own.id.clone()))));
        }

        let duplicates = waiting.into_iter().filter(|(key, _)| told.contains(key)).map(|(_, id)| id);
        self.host.record(tenant, &duplicates.collect(), &Outcome::Sent);
    }

    /// Returns the notifications of the channel's next message. A message that may have arrived already is repeated
    /// as it was, so that it keeps its ID.
    fn next_notifications(&self, channel: &ChannelId, eligible: &Ids) -> Vec<Batch<H::Holder>> {
        // The storm of one outbox must not hold up the others.
        let mut holders = self.host.holders(Some(&channel.tenant));
        holders.sort_by_cached_key(|holder| {
            (holder.outbox().backlog(&channel.name).count(), holder.is_fallback())
        });

        for status in [Status::Retrying, Status::Pending] {
            let mut batches = Vec::new();
            let mut bytes = 0;
            // A duplicate keeps waiting, in case that the receiver refuses the other.
            let mut events = BTreeSet::new();
            for holder in &holders {
                let mut notifications = Vec::new();
                for notification in holder.outbox().backlog(&channel.name) {
                    if eligible.contains(&notification.id)
                        && notification.status == status
                        && bytes < MAX_MESSAGE_BYTES
                        && notification.event_keys().all(|key| events.insert(key))
                    {
                        bytes += notification.payload_bytes();
                        notifications.push(notification.clone());
                    }
                }
                if !notifications.is_empty() {
                    batches.push(Batch { holder: holder.clone(), notifications });
                }
            }
            if !batches.is_empty() {
                return batches;
            }
        }
        Vec::new()
    }

    /// Returns a hash of where the messages of a channel go. Tenants may share that.
    fn destination(&self, id: &ChannelId) -> u64 {
        let text = match self.channels.for_tenant(&id.tenant).get(&id.name) {
            Some(config) => format!("{}{}", config.url.expose(), config.url_file.display()),
            None => format!("{id:?}"),
        };
        xxhash_rust::xxh3::xxh3_64(text.as_bytes())
    }

    async fn send_to_alertmanager(
        &self,
        tenant: &TenantId,
        mut notifications: Vec<Notification>,
    ) -> Result<(), Failure> {
        for notification in &mut notifications {
            if notification.is_good_news {
                notification.set_labels(&[("severity", "info")]);
            }
            if notification.omitted > 0 {
                notification.annotate(
                    "omitted",
                    format!("{} further notifications did not fit into the backlog", notification.omitted),
                );
            }
            notification.labels.insert("notification".to_owned(), notification.id.clone());
        }

        let count = notifications.len();
        self.host.send_alerts(tenant, notifications).await.map_err(|error| {
            let status = error.downcast_ref().and_then(skald_http_client::Error::status);
            Failure {
                message: "no Alertmanager has accepted it".to_owned(),
                reason: error.to_string(),
                remedy: status
                    .map_or(Remedy::Retry(None), |status| Remedy::for_response(status, None, count)),
            }
        })
    }

    async fn send(&self, id: &ChannelId, notifications: Vec<Notification>) -> Result<(), Failure> {
        let channels = self.channels;
        if let Some(transport) = &channels.transport {
            let message = Message::new(&id.tenant, &id.name, notifications, &channels.ui);
            let is_delivered = transport(formats::webhook(&message)).await;
            return is_delivered.then_some(()).ok_or_else(|| Failure::transient("the transport has failed"));
        }
        if id.name == ALERTMANAGER_CHANNEL {
            return self.send_to_alertmanager(&id.tenant, notifications).await;
        }

        let configs = channels.for_tenant(&id.tenant);
        let config =
            configs.get(&id.name).ok_or_else(|| Failure::transient("the channel is no longer configured"))?;

        let message = Message::new(&id.tenant, &id.name, notifications, &channels.ui);
        Client::new(config).await?.send(&message).await
    }

    fn report(&self, id: &ChannelId, notifications: usize, result: &Result<(), Failure>) {
        let metrics = &self.channels.metrics;
        let labels = [id.name.as_str(), id.tenant.as_str()];
        let Err(failure) = result else { return metrics.messages.with_label_values(&labels).inc() };

        metrics.failures.with_label_values(&labels).inc();
        let will_retry = failure.remedy != Remedy::None;
        if !will_retry {
            metrics.dropped.with_label_values(&labels).inc_by(notifications as u64);
        }
        if let Some(repeats) = self.throttle.record(id) {
            let Failure { message: error, reason, .. } = failure;
            tracing::warn!(tenant = %id.tenant, channel = id.name, error, reason, will_retry, repeats, "failed to notify a channel");
        }
    }
}
