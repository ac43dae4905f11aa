//! Tells the servers on a store when to look at it again, so that each polls one object instead of many.
//!
//! Whoever changes something that servers watch then makes an *announcement*, by writing a random number. It has no topic, so
//! concurrent ones need no coordination: a server that sees another number checks everything.

use std::sync::Arc;
use std::time::Duration;

use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _, Result};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::layout::Content;
use crate::store::read_if_exists;

/// A change that nobody has announced is noticed within this time.
pub const FALLBACK_INTERVAL: Duration = Duration::from_mins(15);

/// Makes an announcement. Call it after the change.
///
/// # Errors
/// Fails if the store fails.
pub async fn announce(store: &dyn ObjectStore) -> Result<()> {
    let number = format!("{:016x}\n", skald_runtime::random());
    store.put(&Path::from(Content::Announcement.path()), number.into()).await.map(drop)
}

/// Polls for announcements on behalf of all tasks of a process.
#[derive(Debug)]
pub struct Announcements {
    store: Arc<dyn ObjectStore>,
    poll_interval: Duration,
    is_eager: bool,
    changes: watch::Sender<()>,
}

/// Waits for announcements.
#[derive(Debug)]
pub struct Listener(watch::Receiver<()>);

impl Announcements {
    /// Creates a poller, which is idle until [`Self::run`].
    pub fn new(store: Arc<dyn ObjectStore>, poll_interval: Duration) -> Self {
        Self { store, poll_interval, is_eager: false, changes: watch::Sender::new(()) }
    }

    /// Sets whether each poll wakes the listeners. That suits a store in which requests are free.
    #[must_use]
    pub fn with_eager_polls(self, is_eager: bool) -> Self {
        Self { is_eager, ..self }
    }

    /// Returns a listener for the announcements from now on.
    pub fn listen(&self) -> Listener {
        Listener(self.changes.subscribe())
    }

    /// Wakes the listeners of this process without waiting for the next poll.
    pub fn wake(&self) {
        self.changes.send_replace(());
    }

    /// Polls until the future is dropped.
    pub async fn run(&self) {
        let path = Path::from(Content::Announcement.path());
        let mut known = None;
        let mut woken_at = Instant::now();
        loop {
            let read = timeout(self.poll_interval, read_if_exists(&self.store, &path)).await;
            let number = read.ok().and_then(Result::ok);

            let may_have_changed = number.is_none() || number != known;
            if may_have_changed || self.is_eager || woken_at.elapsed() >= FALLBACK_INTERVAL {
                self.wake();
                woken_at = Instant::now();
            }
            known = number;
            sleep(self.poll_interval).await;
        }
    }
}

impl Listener {
    /// Waits until the store may have changed since the last call returned. Cancellation safe.
    pub async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Like [`Self::changed`], but a task with work left waits for at most its `retry_delay`.
    pub async fn changed_or_retry(&mut self, retry_delay: Option<Duration>) {
        let _ = timeout(retry_delay.unwrap_or(Duration::MAX), self.changed()).await;
    }
}
