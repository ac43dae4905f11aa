//! Cooperative cancellation for synchronous, CPU-bound work.
//!
//! ```
//! let token = skald_cancellation::Cancellation::default();
//! token.clone().cancel();
//! assert!(token.check().is_err());
//! ```

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The work was cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("request cancelled")]
pub struct Cancelled;

/// A cancellation token. Clones share the same flag.
///
/// A check is one relaxed atomic load, so every potentially long loop should poll the token.
#[derive(Clone, Debug, Default)]
pub struct Cancellation(Arc<AtomicBool>);

thread_local! {
    static CURRENT: RefCell<Cancellation> = RefCell::default();
}

impl Cancellation {
    /// Runs `work` with this token as the thread's [current](Self::current) one, for nested code to poll.
    pub fn scope<T>(&self, work: impl FnOnce() -> T) -> T {
        let previous = CURRENT.replace(self.clone());
        let result = work();
        CURRENT.set(previous);
        result
    }

    /// Returns the token of this thread's innermost [`Self::scope`], or a default token if there is none.
    pub fn current() -> Self {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Cancels this token and all its clones.
    pub fn cancel(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Returns `true` if the token has been cancelled.
    #[inline]
    pub fn is_cancelled(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Checks for cancellation.
    ///
    /// # Errors
    /// Returns [`Cancelled`] if the token has been cancelled.
    #[inline]
    pub fn check(&self) -> Result<(), Cancelled> {
        if self.is_cancelled() { Err(Cancelled) } else { Ok(()) }
    }
}
