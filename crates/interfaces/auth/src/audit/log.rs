//! Queues audit events, and pushes them in batches to the tenant `_audit`.

use std::sync::Arc;
use std::time::Duration;

use prometheus::{IntCounter, IntCounterVec, Registry};
use skald_model::limits::RateLimit;
use skald_model::{Error, Kind, Push, TenantId};
use skald_rpc::{Distributor, Rejections};
use skald_runtime::{Backoff, LogThrottle, Metric, Tasks};
use tokio::sync::{mpsc, oneshot};

use super::event::{EVENT_OVERHEAD_BYTES, Event};
use super::quota::{Class, QUEUE_BYTES, QueuePermit};

/// Large enough that the permits, not the channel, limit the queue. Each of the three classes has at most
/// `QUEUE_BYTES / EVENT_OVERHEAD_BYTES` permits, and a change sends two messages per permit. That makes a factor of
/// four, and the fifth is spare.
const CHANNEL_CAPACITY: usize = 5 * QUEUE_BYTES / EVENT_OVERHEAD_BYTES;
/// A client's burst allowance is this many seconds' worth of its rate.
const BURST_SECONDS: f64 = 128.0;
/// How long a change waits until its event is stored.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// A batch is complete once its lines reach this size.
const BATCH_BYTES: usize = 1 << 20;
/// The pause after a partial batch, which bounds the rate of WAL syncs.
const BATCH_INTERVAL: Duration = Duration::from_millis(50);
const BACKOFF: Backoff = Backoff { min: Duration::from_millis(50), max: Duration::from_secs(1) };
/// Maximum duration of [`AuditLog::drain`], which delays shutdown while no ingester is available.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Stores audit events. Clones share the queue.
#[derive(Clone)]
pub struct AuditLog {
    sender: mpsc::Sender<Message>,
    /// The rate of each client's reads, and of its changes.
    pub(super) rate: RateLimit,
    drops: Arc<Drops>,
}

/// The events of one request. A message without events serves to wait until the earlier messages are stored.
#[derive(Default)]
struct Message {
    events: Vec<Event>,
    /// Held until the events are stored.
    permit: Option<Arc<QueuePermit>>,
    /// Completed if all events are stored, and dropped otherwise.
    receipt: Option<oneshot::Sender<()>>,
}

/// Reports the events that are only in the process log.
struct Drops {
    /// Indexed by [`Class`].
    counters: [IntCounter; 3],
    throttle: LogThrottle,
}

struct Writer {
    distributor: Arc<dyn Distributor>,
    stored: IntCounter,
    drops: Arc<Drops>,
    throttle: LogThrottle,
}

impl AuditLog {
    /// Spawns a task on `tasks` that pushes events to `distributor`. `bytes_per_second` limits each account.
    ///
    /// # Errors
    /// Fails if the metrics are already registered.
    pub fn start(
        distributor: Arc<dyn Distributor>,
        bytes_per_second: u64,
        tasks: &Tasks,
        registry: &Registry,
    ) -> prometheus::Result<Self> {
        let stored = Metric::new("skald_audit_events_stored_total", "Audit events that were stored.")
            .register(registry)?;
        let dropped: IntCounterVec = Metric::new(
            "skald_audit_events_dropped_total",
            "Audit events that were written only to the process log.",
        )
        .labels(["class"])
        .register(registry)?;
        let counters = ["change", "read", "refusal"].map(|class| dropped.with_label_values(&[class]));
        let drops = Arc::new(Drops { counters, throttle: LogThrottle::default() });

        let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
        let writer = Writer { distributor, stored, drops: drops.clone(), throttle: LogThrottle::default() };
        tasks.spawn_cancellable("audit-log", writer.run(receiver));

        let bytes_per_second = bytes_per_second as f64;
        let rate =
            RateLimit { bytes_per_second, burst_bytes: BURST_SECONDS * bytes_per_second, allows_debt: true };
        Ok(Self { sender, rate, drops })
    }

    /// Waits until the events that are queued now are stored, or for two seconds.
    pub async fn drain(&self) {
        if !self.send_and_wait(Message::default(), DRAIN_TIMEOUT).await {
            tracing::warn!("failed to store the queued audit events in time; they are in the process log");
        }
    }

    /// Waits until `events` are durable. After an error, they may still be stored later.
    pub(super) async fn store(&self, events: Vec<Event>, permit: Arc<QueuePermit>) -> Result<(), Error> {
        if self.send_and_wait(Message { events, permit: Some(permit), receipt: None }, STORE_TIMEOUT).await {
            return Ok(());
        }
        Err(Error::unavailable(
            "nothing was changed, because the request could not be stored in the audit log",
        ))
    }

    /// Waits until the event of a change that no request has made is durable.
    pub(super) async fn store_past(&self, event: Event) -> Result<(), Error> {
        if self.send_and_wait(Message { events: vec![event], ..Message::default() }, STORE_TIMEOUT).await {
            return Ok(());
        }
        Err(Error::unavailable("failed to store an event in the audit log"))
    }

    /// Queues `events`, or drops them if there is no `permit`. Only the events of refusals can lack a permit.
    pub(super) fn enqueue(&self, events: Vec<Event>, permit: Option<Arc<QueuePermit>>) {
        let message = Message { events, permit, receipt: None };
        let class = message.class();
        if message.permit.is_none() || self.sender.try_send(message).is_err() {
            self.drops.record(class, "the queue is full");
        }
    }

    /// Returns `true` if `message` was stored within `timeout`.
    async fn send_and_wait(&self, message: Message, timeout: Duration) -> bool {
        let (receipt, stored) = oneshot::channel();
        let message = Message { receipt: Some(receipt), ..message };
        if self.sender.try_send(message).is_err() {
            return false;
        }
        matches!(tokio::time::timeout(timeout, stored).await, Ok(Ok(())))
    }
}

impl Message {
    fn class(&self) -> Class {
        self.permit.as_ref().map_or(Class::Refusal, |permit| permit.class)
    }

    fn bytes(&self) -> usize {
        self.events.iter().map(Event::bytes).sum()
    }
}

impl Drops {
    fn record(&self, class: Class, reason: &str) {
        self.counters[class as usize].inc();
        if let Some(events) = self.throttle.record() {
            tracing::error!(events, reason, "dropped audit events; they are only in the process log");
        }
    }
}

impl Writer {
    async fn run(self, mut receiver: mpsc::Receiver<Message>) {
        while let Some(first) = receiver.recv().await {
            let mut bytes = first.bytes();
            let mut batch = vec![first];
            while bytes < BATCH_BYTES
                && let Ok(message) = receiver.try_recv()
            {
                bytes += message.bytes();
                batch.push(message);
            }

            self.store(batch).await;
            if bytes < BATCH_BYTES {
                tokio::time::sleep(BATCH_INTERVAL).await;
            }
        }
    }

    async fn store(&self, batch: Vec<Message>) {
        let mut sorted = Vec::new();
        for (position, message) in batch.iter().enumerate() {
            sorted.extend(message.events.iter().map(|event| (position, event)));
        }
        sorted.sort_by_key(|(_, event)| (event.labels.packed(), event.timestamp));

        let positions = Vec::from_iter(sorted.iter().map(|(position, _)| *position));
        let push =
            Push::from_lines(sorted.iter().map(|(_, event)| (&event.labels, event.timestamp, &*event.line)));
        let result = if sorted.is_empty() { Ok(Rejections::default()) } else { self.push(push).await };

        self.settle(batch, &positions, &result);
    }

    /// Counts the events of `batch` as stored or dropped, and sends the receipts of fully stored messages. Entry `i` of
    /// the push belongs to `batch[positions[i]]`.
    fn settle(&self, mut batch: Vec<Message>, positions: &[usize], result: &Result<Rejections, Error>) {
        for (entry, position) in positions.iter().enumerate() {
            let failure = match result {
                Ok(rejections) => rejections.reason(entry).map(|reason| reason.description()),
                Err(error) => Some(error.message.as_str()),
            };
            if let Some(reason) = failure {
                self.drops.record(batch[*position].class(), reason);
                batch[*position].receipt = None;
            } else {
                self.stored.inc();
            }
        }

        for receipt in batch.into_iter().filter_map(|message| message.receipt) {
            // The waiter may have timed out.
            let _ = receipt.send(());
        }
    }

    /// Sends `push` until each entry is stored or permanently rejected. Ingesters deduplicate the retries.
    async fn push(&self, push: Push) -> Result<Rejections, Error> {
        let tenant = TenantId::audit();
        let mut failures = 0u32;
        loop {
            let error = match self.distributor.push(&tenant, push.clone()).await {
                Ok(rejections) => match rejections.to_error() {
                    Some(error) if rejections.iter().any(|(_, reason)| reason.is_retryable()) => error,
                    _ => return Ok(rejections),
                },
                Err(error) if matches!(error.kind, Kind::InvalidArgument | Kind::TooLarge) => {
                    return Err(error);
                }
                Err(error) => error,
            };

            if let Some(attempts) = self.throttle.record() {
                tracing::warn!(%error, attempts, "failed to store audit events, retrying");
            }
            failures = failures.saturating_add(1);
            tokio::time::sleep(BACKOFF.delay(failures)).await;
        }
    }
}
