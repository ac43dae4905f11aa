//! Slow-client timeouts and eviction.
//!
//! While the server waits for a client to send or receive data, the client should transfer at least
//! [`MIN_BYTES_PER_SECOND`]. The time by which it falls behind that rate is its *lag*. A client is
//! disconnected when its lag reaches a limit. When connections or memory run out, the client with the most
//! lag is evicted immediately. A stalled client therefore delays others by about a second rather than
//! minutes, and a slow client is tolerated while there is no contention.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::memory::Reservation;

/// The transfer rate below which a client accumulates lag.
pub const MIN_BYTES_PER_SECOND: usize = 1 << 20;

/// How far a client can get ahead of the minimum rate. This credit absorbs short stalls.
const MAX_CREDIT: Duration = Duration::from_secs(1);

/// Interval between evictions on behalf of one reservation.
const EVICTION_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum interval between timeout checks, because the lag limit can change while waiting.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Tracks clients that transfer less than [`MIN_BYTES_PER_SECOND`], so that they cannot exhaust connections
/// or memory. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct SlowClients(Arc<Mutex<Registry>>);

#[derive(Debug, Default)]
struct Registry {
    next_id: u64,
    transfers: BTreeMap<u64, Arc<TransferState>>,
}

/// The progress of one client's transfer. Dropping it stops tracking the client.
#[derive(Debug)]
pub struct Transfer {
    clients: SlowClients,
    id: u64,
    state: Arc<TransferState>,
}

#[derive(Debug)]
struct TransferState {
    progress: Mutex<Progress>,
    /// Cancelled when the client is evicted.
    eviction: CancellationToken,
}

#[derive(Clone, Copy, Debug)]
struct Progress {
    /// When the client starts to lag unless it transfers more data.
    deadline: Instant,
    /// Set while the client is waiting for the server.
    paused_at: Option<Instant>,
}

/// Why a slow client must be disconnected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DisconnectReason {
    /// The client's lag reached the limit.
    TimedOut,
    /// Other clients needed its connection or memory.
    Evicted,
}

impl SlowClients {
    /// Starts tracking a transfer. `eviction` is cancelled if the client is evicted.
    pub fn track(&self, eviction: CancellationToken) -> Transfer {
        let progress = Progress { deadline: Instant::now() + MAX_CREDIT, paused_at: None };
        let state = Arc::new(TransferState { progress: Mutex::new(progress), eviction });

        let mut registry = self.0.lock();
        let id = registry.next_id;
        registry.next_id += 1;
        registry.transfers.insert(id, state.clone());
        Transfer { clients: self.clone(), id, state }
    }

    /// Disconnects the client that is furthest behind the minimum rate. Returns `false` if none is.
    pub fn evict_slowest(&self) -> bool {
        let now = Instant::now();
        let registry = self.0.lock();
        let candidates = registry.transfers.values().filter(|state| !state.eviction.is_cancelled());
        let lagging = candidates.filter_map(|state| Some((state.progress.lock().lag(now)?, state)));
        let Some((_, slowest)) = lagging.max_by_key(|(lag, _)| *lag) else { return false };

        slowest.eviction.cancel();
        true
    }

    /// Grows `reservation` to `bytes`, evicting lagging clients until the memory is available. Returns
    /// `false` after `timeout`, or immediately if `bytes` exceeds the entire budget.
    pub async fn grow_with_eviction(
        &self,
        reservation: &mut Reservation,
        bytes: usize,
        timeout: Duration,
    ) -> bool {
        if reservation.try_grow_to(bytes) {
            return true;
        }

        let mut ticker = interval(EVICTION_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut grown = std::pin::pin!(reservation.grow_to(bytes, timeout));
        loop {
            tokio::select! {
                biased;
                grown = &mut grown => return grown,
                _ = ticker.tick() => self.evict_slowest(),
            };
        }
    }
}

impl Transfer {
    /// Records that the client transferred `bytes`.
    pub fn record_bytes(&self, bytes: usize) {
        let mut progress = self.state.progress.lock();
        let credit =
            Duration::from_micros((bytes as u64).saturating_mul(1_000_000) / MIN_BYTES_PER_SECOND as u64);
        progress.deadline = (progress.deadline + credit).min(Instant::now() + MAX_CREDIT);
    }

    /// Clears any lag and pause. The client starts to lag if it transfers nothing within `grace_period`.
    pub fn reset(&self, grace_period: Duration) {
        *self.state.progress.lock() = Progress { deadline: Instant::now() + grace_period, paused_at: None };
    }

    /// Stops accumulating lag while the client is waiting for the server.
    pub fn pause(&self) {
        self.state.progress.lock().paused_at.get_or_insert_with(Instant::now);
    }

    /// Resumes accumulating lag after [`Transfer::pause`].
    pub fn resume(&self) {
        let mut progress = self.state.progress.lock();
        if let Some(since) = progress.paused_at.take() {
            progress.deadline += since.elapsed();
        }
    }

    /// Returns `true` if the transfer is behind the minimum rate and not paused.
    pub fn is_lagging(&self) -> bool {
        self.state.progress.lock().lag(Instant::now()).is_some()
    }

    /// Waits until the client is evicted or its lag reaches `max_lag()`. The limit is re-evaluated at least
    /// every five seconds.
    pub async fn disconnected(&self, max_lag: impl Fn() -> Duration) -> DisconnectReason {
        loop {
            let now = Instant::now();
            let progress = *self.state.progress.lock();
            let max_lag = max_lag();
            if progress.lag(now).is_some_and(|lag| lag >= max_lag) {
                return DisconnectReason::TimedOut;
            }

            let wake_at = if progress.paused_at.is_some() {
                now + RECHECK_INTERVAL
            } else {
                progress.deadline + max_lag
            };
            tokio::select! {
                biased;
                () = self.state.eviction.cancelled() => return DisconnectReason::Evicted,
                () = sleep_until(wake_at.min(now + RECHECK_INTERVAL)) => {}
            }
        }
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.clients.0.lock().transfers.remove(&self.id);
    }
}

impl Progress {
    /// Returns how far the client is behind, or `None` if it is on time or paused.
    fn lag(&self, now: Instant) -> Option<Duration> {
        if self.paused_at.is_some() || now <= self.deadline {
            return None;
        }
        Some(now - self.deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MemoryBudget;
    use tokio::time::advance;

    const SECOND: Duration = Duration::from_secs(1);

    fn start_transfer(clients: &SlowClients) -> Transfer {
        clients.track(CancellationToken::new())
    }

    #[tokio::test(start_paused = true)]
    async fn evicts_slowest_client_first() {
        let clients = SlowClients::default();
        let stalled = start_transfer(&clients);
        let slow = start_transfer(&clients);
        let paused = start_transfer(&clients);
        paused.pause();
        assert!(!clients.evict_slowest(), "no client is lagging yet");
        for _ in 0..10 {
            advance(SECOND).await;
            slow.record_bytes(MIN_BYTES_PER_SECOND / 2);
        }
        let fast = start_transfer(&clients);
        assert!(clients.evict_slowest() && stalled.state.eviction.is_cancelled());
        assert!(!slow.state.eviction.is_cancelled());
        assert!(clients.evict_slowest() && slow.state.eviction.is_cancelled());
        assert!(!clients.evict_slowest());
        assert!(!paused.state.eviction.is_cancelled() && !fast.state.eviction.is_cancelled());
    }

    #[tokio::test(start_paused = true)]
    async fn caps_credit_from_fast_transfer() {
        let clients = SlowClients::default();
        let start = Instant::now();
        let transfer = start_transfer(&clients);
        transfer.record_bytes(100 * MIN_BYTES_PER_SECOND);
        assert_eq!(transfer.disconnected(|| 30 * SECOND).await, DisconnectReason::TimedOut);
        // The client earns only one second of credit (`MAX_CREDIT`), and then lags for 30 seconds.
        assert_eq!(start.elapsed(), 31 * SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn paused_transfer_does_not_lag() {
        let clients = SlowClients::default();
        let start = Instant::now();
        let transfer = start_transfer(&clients);
        transfer.pause();
        advance(100 * SECOND).await;
        transfer.resume();
        assert_eq!(transfer.disconnected(|| SECOND).await, DisconnectReason::TimedOut);
        // The pause lasts 100 seconds, the initial credit one, and the permitted lag another.
        assert_eq!(start.elapsed(), 102 * SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn evicts_lagging_client_to_free_memory() {
        let clients = SlowClients::default();
        let memory = MemoryBudget::new(640);
        let stalled = start_transfer(&clients);
        let held = memory.try_reserve(600).unwrap();
        let holder = tokio::spawn(async move {
            let reason = stalled.disconnected(|| 30 * SECOND).await;
            drop(held);
            reason
        });
        let mut reservation = memory.empty_reservation();
        assert!(clients.grow_with_eviction(&mut reservation, 300, 2 * SECOND).await);
        assert_eq!(holder.await.unwrap(), DisconnectReason::Evicted);
        assert!(
            !clients.grow_with_eviction(&mut memory.empty_reservation(), 400, 2 * SECOND).await,
            "no client is lagging"
        );
        assert!(!clients.grow_with_eviction(&mut reservation, 641, 2 * SECOND).await);
    }
}
