//! Runs the steps of one long job on the same thread.
//!
//! Tokio's blocking pool uses its idle threads in turn, so after a burst, a job with many short steps keeps all of
//! them alive. The job's memory then spreads over their allocator heaps, which doubles the resident size of a merge.

use tokio::sync::{mpsc, oneshot};

use crate::{Deterministic, blocking};

type Step = Box<dyn FnOnce() + Send>;

/// Occupies one thread of the blocking pool until it is dropped.
///
/// Tokio does not advance a paused clock meanwhile, so a test that pauses it must be [`Deterministic`].
#[derive(Debug)]
pub struct BlockingThread {
    /// `None` in deterministic mode, where steps run inline.
    steps: Option<mpsc::Sender<Step>>,
}

impl BlockingThread {
    /// Takes a thread from the pool of the current runtime.
    pub fn start() -> Self {
        if Deterministic::is_enabled() {
            return Self { steps: None };
        }

        let (sender, mut receiver) = mpsc::channel::<Step>(1);
        // The loop ends when the sender is dropped, so nothing has to join it.
        drop(blocking(move || {
            while let Some(step) = receiver.blocking_recv() {
                step();
            }
        }));
        Self { steps: Some(sender) }
    }

    /// Runs `work`. Returns `None` if it or an earlier step has panicked, or if the runtime is shutting down.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let Some(steps) = &self.steps else { return blocking(work).await.ok() };

        let (sender, result) = oneshot::channel();
        let step = Box::new(move || {
            // The caller may have been cancelled.
            let _ = sender.send(work());
        });
        steps.send(step).await.ok()?;
        result.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::thread::current;

    use super::*;

    #[tokio::test]
    async fn keeps_its_thread_to_itself() {
        let thread = BlockingThread::start();
        let first = thread.run(|| current().id()).await.unwrap();
        assert_ne!(blocking(|| current().id()).await.unwrap(), first);
        assert_eq!(thread.run(|| current().id()).await, Some(first));
    }

    #[tokio::test]
    async fn reports_a_panic() {
        let thread = BlockingThread::start();
        assert_eq!(thread.run::<()>(|| panic!("expected")).await, None);
        assert_eq!(thread.run(|| 1).await, None);
    }
}
