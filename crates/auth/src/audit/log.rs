//! Queues audit events, and pushes them in batches to the tenant `_audit`.

use std::sync::Arc;
use std::time::Duration;

use prometheus::{IntCounter, Registry};
use skald_model::batch::Entries;
use skald_model::{EntryRef, Kind, Push, PushLabels, PushStream, TenantId};
use skald_rpc::{Distributor, Rejections};
use skald_runtime::memory::{MemoryBudget, Reservation};
use skald_runtime::{Backoff, LogThrottle, MetricFactory, Tasks};
use tokio::sync::{mpsc, oneshot};

use super::event::{Class, Event};

/// Capacity of the queue for each [`Class`], in bytes.
const CLASS_BYTES: usize = 4 << 20;
/// Memory charged for an event in addition to its line.
const EVENT_OVERHEAD_BYTES: usize = 256;
/// Exceeds the number of events that fit in the budgets, so that no class can fill the channel.
const CHANNEL_CAPACITY: usize = 4 * CLASS_BYTES / EVENT_OVERHEAD_BYTES;
/// A batch is complete once its lines reach this size.
const BATCH_BYTES: usize = 1 << 20;
/// The pause after a partial batch, which bounds the rate of WAL syncs.
const BATCH_INTERVAL: Duration = Duration::from_millis(50);
const BACKOFF: Backoff = Backoff { min: Duration::from_millis(50), max: Duration::from_secs(1) };
/// Maximum duration of [`AuditLog::drain`], which delays shutdown while no ingester is available.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Stores audit events without delaying requests. Clones share the queue.
#[derive(Clone)]
pub struct AuditLog {
    sender: mpsc::Sender<Message>,
    /// Indexed by [`Class`].
    budgets: [MemoryBudget; 3],
    drops: Arc<Drops>,
}

enum Message {
    /// The reservation is held until the event is stored.
    Event(Event, Reservation),
    /// Completed once all earlier events are stored.
    Barrier(oneshot::Sender<()>),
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
    /// Spawns a task on `tasks` that pushes events to `distributor`.
    ///
    /// # Errors
    /// Fails if the metrics are already registered.
    pub fn start(
        distributor: Arc<dyn Distributor>,
        tasks: &Tasks,
        registry: &Registry,
    ) -> prometheus::Result<Self> {
        let factory = MetricFactory(registry);
        let stored = factory.counter("skald_audit_events_stored_total", "Audit events that were stored.")?;
        let dropped = factory.counter_vec(
            "skald_audit_events_dropped_total",
            "Audit events that were written only to the process log.",
            &["class"],
        )?;
        let counters = ["change", "read", "refusal"].map(|class| dropped.with_label_values(&[class]));
        let drops = Arc::new(Drops { counters, throttle: LogThrottle::default() });
        let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
        let writer = Writer { distributor, stored, drops: drops.clone(), throttle: LogThrottle::default() };
        tasks.spawn_cancellable("audit-log", writer.run(receiver));
        Ok(Self { sender, budgets: std::array::from_fn(|_| MemoryBudget::new(CLASS_BYTES)), drops })
    }

    /// Waits until the events that are queued now are stored, or for two seconds.
    pub async fn drain(&self) {
        if self.budgets.iter().all(|budget| budget.used() == 0) {
            return;
        }
        let (done, stored) = oneshot::channel();
        let is_drained = self.sender.try_send(Message::Barrier(done)).is_ok()
            && matches!(tokio::time::timeout(DRAIN_TIMEOUT, stored).await, Ok(Ok(())));
        if !is_drained {
            tracing::warn!("failed to store the queued audit events in time; they are in the process log");
        }
    }

    /// Queues `event`, or drops it if the capacity of its class is exhausted.
    pub(super) fn enqueue(&self, event: Event) {
        let class = event.class;
        let memory = self.budgets[class as usize].try_reserve(event.line.capacity() + EVENT_OVERHEAD_BYTES);
        if memory.is_none_or(|memory| self.sender.try_send(Message::Event(event, memory)).is_err()) {
            self.drops.record(class, "the queue is full");
        }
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
            let (mut events, mut reservations, mut barriers) = (Vec::new(), Vec::new(), Vec::new());
            let (mut next, mut bytes) = (Some(first), 0);
            while let Some(message) = next {
                match message {
                    Message::Event(event, reservation) => {
                        bytes += event.line.len();
                        events.push(event);
                        reservations.push(reservation);
                    }
                    Message::Barrier(barrier) => barriers.push(barrier),
                }
                next = if bytes < BATCH_BYTES { receiver.try_recv().ok() } else { None };
            }
            if !events.is_empty() {
                self.store(events).await;
            }
            drop(reservations);
            for barrier in barriers {
                // The waiter may have timed out.
                let _ = barrier.send(());
            }
            if bytes < BATCH_BYTES {
                tokio::time::sleep(BATCH_INTERVAL).await;
            }
        }
    }

    /// Pushes `events` until each is stored or permanently rejected. Ingesters deduplicate the retries.
    async fn store(&self, mut events: Vec<Event>) {
        events.sort_by(|a, b| (a.labels.packed(), a.timestamp).cmp(&(b.labels.packed(), b.timestamp)));
        let (tenant, push) = (TenantId::audit(), to_push(&events));
        let mut failures = 0u32;
        loop {
            let error = match self.distributor.push(&tenant, push.clone()).await {
                Ok(rejections) => match rejections.to_error() {
                    Some(error) if rejections.iter().any(|(_, reason)| reason.is_retryable()) => error,
                    _ => return self.count(&events, &rejections),
                },
                Err(error) if matches!(error.kind, Kind::InvalidArgument | Kind::TooLarge) => {
                    return events.iter().for_each(|event| self.drops.record(event.class, &error.message));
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

    fn count(&self, events: &[Event], rejections: &Rejections) {
        for (index, event) in events.iter().enumerate() {
            match rejections.reason(index) {
                Some(reason) => self.drops.record(event.class, reason.description()),
                None => self.stored.inc(),
            }
        }
    }
}

/// Builds a push of `events`, which must be grouped by labels.
fn to_push(events: &[Event]) -> Push {
    let (mut streams, mut refs, mut body) = (Vec::new(), Vec::new(), Vec::new());
    for group in events.chunk_by(|a, b| a.labels == b.labels) {
        let start = refs.len() as u32;
        for Event { timestamp, line, .. } in group {
            let (line_start, line_len) = (body.len() as u32, line.len() as u32);
            refs.push(EntryRef {
                timestamp: *timestamp,
                line_start,
                line_len,
                metadata_start: 0,
                metadata_len: 0,
            });
            body.extend_from_slice(line.as_bytes());
        }
        let labels = PushLabels::Set(group[0].labels.clone());
        streams.push(PushStream { labels, entries: start..refs.len() as u32 });
    }
    Push { streams, entries: Entries { body: body.into(), refs, ..Entries::default() }, imported: false }
}
