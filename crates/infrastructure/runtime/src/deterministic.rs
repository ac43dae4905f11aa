//! Hooks for deterministic simulation: blocking work and random numbers.
//!
//! Services run blocking work through [`blocking`] and get random numbers from [`random`]. While a thread
//! holds a [`Deterministic`] guard, blocking work runs inline and random numbers come from a seeded RNG, so
//! the same seed reproduces the same run.

use std::any::Any;
use std::cell::RefCell;
use std::future::Future;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use fastrand::Rng;
use tokio::task::{JoinError, JoinHandle};

thread_local! {
    /// Set while this thread is in deterministic mode.
    static SEEDED_RNG: RefCell<Option<Rng>> = const { RefCell::new(None) };
}

/// A guard that keeps the current thread in deterministic mode until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct Deterministic {
    previous_rng: Option<Rng>,
    _not_send: PhantomData<*const ()>,
}

impl Deterministic {
    /// Enters deterministic mode and seeds this thread's RNG with `seed`.
    pub fn enter(seed: u64) -> Self {
        Self { previous_rng: SEEDED_RNG.replace(Some(Rng::with_seed(seed))), _not_send: PhantomData }
    }

    /// Returns `true` if this thread is in deterministic mode. It must then not offload work.
    pub fn is_enabled() -> bool {
        SEEDED_RNG.with_borrow(Option::is_some)
    }
}

impl Drop for Deterministic {
    fn drop(&mut self) {
        SEEDED_RNG.set(self.previous_rng.take());
    }
}

/// Returns a random number that is not cryptographically secure.
#[expect(clippy::disallowed_methods, reason = "this is the wrapper that other code must use")]
pub fn random() -> u64 {
    let seeded = SEEDED_RNG.with_borrow_mut(|rng| rng.as_mut().map(|rng| rng.u64(..)));
    // `RandomState` is seeded by the operating system, so it differs between machines that start at the same
    // moment. `fastrand` does not guarantee that for its default seed.
    seeded.unwrap_or_else(|| RandomState::new().build_hasher().finish())
}

/// Runs `work` on Tokio's blocking thread pool, or inline in deterministic mode.
///
/// The work starts immediately and is not cancelled when the future is dropped. The future fails if the work
/// panics or the runtime shuts down.
pub fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Blocking<T> {
    let execution = Execution::start(Box::new(|| Box::new(work())));
    Blocking { execution, output: PhantomData }
}

/// The future returned by [`blocking`].
#[derive(Debug)]
#[must_use]
pub struct Blocking<T> {
    execution: Execution,
    output: PhantomData<fn() -> T>,
}

impl<T: 'static> Future for Blocking<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.execution.poll(context).map_ok(downcast)
    }
}

/// What blocking work returned. Its type is erased, so that the code of a Tokio task is compiled once, and not
/// for each caller.
pub(crate) type AnyOutput = Box<dyn Any + Send>;

/// Restores the type of an output, which must be `T`.
pub(crate) fn downcast<T: 'static>(output: AnyOutput) -> T {
    *output.downcast().expect("the work returns a `T`")
}

#[derive(Debug)]
enum Execution {
    Spawned(JoinHandle<AnyOutput>),
    Inline { result: Option<AnyOutput>, has_yielded: bool },
}

impl Execution {
    #[expect(clippy::disallowed_methods, reason = "this is the wrapper that other code must use")]
    fn start(work: Box<dyn FnOnce() -> AnyOutput + Send>) -> Self {
        if Deterministic::is_enabled() {
            Self::Inline { result: Some(work()), has_yielded: false }
        } else {
            Self::Spawned(tokio::task::spawn_blocking(work))
        }
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<AnyOutput, JoinError>> {
        match self {
            Self::Spawned(handle) => Pin::new(handle).poll(context),
            // Yield once, so that other tasks run as they would while waiting for a blocking thread.
            Self::Inline { has_yielded, .. } if !*has_yielded => {
                *has_yielded = true;
                context.waker().wake_by_ref();
                Poll::Pending
            }
            Self::Inline { result, .. } => match result.take() {
                Some(result) => Poll::Ready(Ok(result)),
                None => Poll::Pending,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocking_runs_inline_only_in_deterministic_mode() {
        let test_thread = std::thread::current().id();
        let current_thread = || std::thread::current().id();
        assert_ne!(blocking(current_thread).await.unwrap(), test_thread);
        let guard = Deterministic::enter(1);
        assert_eq!(blocking(current_thread).await.unwrap(), test_thread);
        drop(guard);
        assert!(!Deterministic::is_enabled());
    }

    #[test]
    fn same_seed_yields_same_sequence() {
        let numbers = |seed| {
            let _guard = Deterministic::enter(seed);
            [random(), random()]
        };
        let [first, second] = numbers(7);
        assert_eq!(numbers(7), [first, second]);
        assert!(first != second && numbers(8) != [first, second]);
        assert_ne!(random(), random());
    }
}
