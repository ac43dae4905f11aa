//! Pool for CPU-bound work, with bounded concurrency, fair queuing between tenants, and cancellation.

use std::time::Duration;

use futures::future::BoxFuture;
pub use skald_model::Cancellation;
use skald_model::{Error, Result, TenantId};

use crate::deterministic::{AnyOutput, downcast};
use crate::fair_queue::FairQueue;

/// Work on at most this many bytes may run inline, because offloading it would take about as long.
pub const MAX_INLINE_BYTES: usize = 512 << 10;

/// Runs CPU-bound work on blocking threads, so that it does not stall the async runtime.
///
/// Up to [`Self::concurrency`] jobs run at a time, and the rest wait in a fair queue. A tenant with no
/// running job may exceed the limit; see [`FairQueue::with_overcommit`].
#[derive(Debug)]
pub struct WorkPool {
    queue: FairQueue<TenantId>,
    concurrency: usize,
    /// The queue key for work that belongs to no tenant.
    default_tenant: TenantId,
}

/// The result of [`WorkPool::run_timed`].
#[derive(Debug)]
pub struct Timed<T> {
    /// What the work returned.
    pub output: T,
    /// How long the work waited for its turn.
    pub queue_time: Duration,
}

type AnyWork = Box<dyn FnOnce(&Cancellation) -> Result<AnyOutput> + Send>;

/// Cancels the work when the awaiting future is dropped.
struct CancelOnDrop(Cancellation);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl WorkPool {
    /// Creates a pool that runs `concurrency` jobs at a time; 0 means one per core.
    pub fn new(concurrency: usize) -> Self {
        let concurrency = match concurrency {
            0 => crate::threads::cores(),
            _ => concurrency,
        };
        let default_tenant = TenantId::new("nobody").expect("tenant ID is valid");
        Self { queue: FairQueue::new(usize::MAX).with_overcommit(), concurrency, default_tenant }
    }

    /// Returns the concurrency limit, excluding overcommit.
    pub fn concurrency(&self) -> usize {
        self.concurrency
    }

    /// Runs `work` that belongs to no tenant; see [`WorkPool::run_for`].
    ///
    /// # Errors
    /// See [`WorkPool::run_for`].
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Cancellation) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.run_for(&self.default_tenant, work).await
    }

    /// Runs `work` inline if `is_short`, and otherwise calls [`WorkPool::run_for`]. Short means a few hundred
    /// microseconds at most, which is about the cost of offloading.
    ///
    /// # Errors
    /// See [`WorkPool::run_for`].
    pub async fn run_inline_if<T: Send + 'static>(
        &self,
        is_short: bool,
        tenant: &TenantId,
        work: impl FnOnce(&Cancellation) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        if is_short { work(&Cancellation::default()) } else { self.run_for(tenant, work).await }
    }

    /// Queues and runs `work` for `tenant`.
    ///
    /// Dropping the future cancels the work: queued work never starts, and running work is signaled through
    /// its [`Cancellation`].
    ///
    /// # Errors
    /// Returns the error from `work`, `Internal` if it panics, or `Unavailable` during shutdown.
    pub async fn run_for<T: Send + 'static>(
        &self,
        tenant: &TenantId,
        work: impl FnOnce(&Cancellation) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        Ok(self.run_timed(tenant, work).await?.output)
    }

    /// Like [`WorkPool::run_for`], but also reports the time spent in the queue.
    ///
    /// # Errors
    /// See [`WorkPool::run_for`].
    pub async fn run_timed<T: Send + 'static>(
        &self,
        tenant: &TenantId,
        work: impl FnOnce(&Cancellation) -> Result<T> + Send + 'static,
    ) -> Result<Timed<T>> {
        let work: AnyWork = Box::new(|cancellation| Ok(Box::new(work(cancellation)?)));
        let Timed { output, queue_time } = self.run_erased(tenant, work).await?;
        Ok(Timed { output: downcast(output), queue_time })
    }

    /// Not generic, and boxed, so that it is compiled once and not for each caller.
    fn run_erased<'a>(
        &'a self,
        tenant: &'a TenantId,
        work: AnyWork,
    ) -> BoxFuture<'a, Result<Timed<AnyOutput>>> {
        Box::pin(self.queue_and_run(tenant, work))
    }

    async fn queue_and_run(&self, tenant: &TenantId, work: AnyWork) -> Result<Timed<AnyOutput>> {
        let permit = self.queue.acquire(tenant, self.concurrency).await?;
        let queue_time = permit.waited();

        let cancellation = Cancellation::default();
        let guard = CancelOnDrop(cancellation.clone());
        let span = tracing::Span::current();
        let outcome = crate::blocking(move || {
            let _permit = permit;
            span.in_scope(|| cancellation.scope(|| work(&cancellation)))
        })
        .await;
        drop(guard);

        match outcome {
            Ok(result) => Ok(Timed { output: result?, queue_time }),
            Err(e) if e.is_panic() => {
                Err(Error::internal("blocking task panicked; see the server log for details"))
            }
            Err(_) => Err(Error::unavailable("the process is shutting down")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skald_model::Kind;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[tokio::test]
    async fn limits_concurrency() {
        let pool = Arc::new(WorkPool::new(2));
        let running = Arc::new(AtomicUsize::new(0));
        let tasks = (0..8).map(|_| {
            let pool = pool.clone();
            let running = running.clone();
            tokio::spawn(async move {
                pool.run(move |_| {
                    let concurrent = running.fetch_add(1, Ordering::SeqCst) + 1;
                    std::thread::yield_now();
                    running.fetch_sub(1, Ordering::SeqCst);
                    Ok(concurrent)
                })
                .await
            })
        });
        for task in tasks.collect::<Vec<_>>() {
            assert!(task.await.unwrap().unwrap() <= 2);
        }
    }

    #[tokio::test]
    async fn dropping_future_cancels_work_and_releases_permit() {
        let pool = Arc::new(WorkPool::new(1));
        let (started, on_start) = tokio::sync::oneshot::channel();
        let (ended, on_end) = tokio::sync::oneshot::channel();
        let caller_pool = pool.clone();
        let caller = tokio::spawn(async move {
            let work = move |cancellation: &Cancellation| {
                let _ = started.send(());
                while cancellation.check().is_ok() {
                    std::thread::yield_now();
                }
                let _ = ended.send(());
                Ok(())
            };
            caller_pool.run(work).await
        });
        on_start.await.unwrap();
        caller.abort();
        on_end.await.unwrap();
        assert_eq!(pool.run(|_| Ok(7)).await.unwrap(), 7);
    }

    #[tokio::test]
    async fn panic_fails_only_its_caller() {
        let pool = WorkPool::new(1);
        let error = pool.run(|_| -> Result<()> { panic!("on purpose") }).await.unwrap_err();
        assert_eq!(error.kind, Kind::Internal);
        assert!(pool.run(|_| Ok(())).await.is_ok());
    }
}
