//! Decides when `skald push` stops reading after a signal.
//!
//! A scheduler signals the whole process group, and the program that writes to the pipe may then take minutes
//! to save a checkpoint. If the pipe were closed, its next write would kill it.

use std::time::Duration;

use skald_runtime::CancellationToken;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::session::Session;

/// How long a [`ReadMode::Terminal`] is still read after a signal.
const READ_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// A `SIGINT` this soon after the first one is a copy that a launcher forwarded.
const MIN_REPEAT_DELAY: Duration = Duration::from_secs(1);
/// When the process exits after reading has stopped. Sending is limited, which leaves time to spool the rest.
const EXIT_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// The number of `SIGXCPU` on Linux, macOS and the BSDs.
const SIGXCPU: i32 = 24;

/// How input is read after a signal, ordered by how long reading continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReadMode {
    /// Regular files, which can be pushed again.
    Files,
    /// A terminal, another device, or a file on standard input.
    Terminal,
    /// A pipe or socket, whose writer would fail if it were closed.
    Pipe,
}

/// Handles signals until it is dropped.
pub(super) struct Signals {
    /// Cancelled when no more input should be read after a signal.
    pub(super) stop_reading: CancellationToken,
    /// To be cancelled when all input was read.
    pub(super) input_ended: CancellationToken,
    _handler: JoinSet<()>,
}

impl Signals {
    /// Installs the handlers. The first `SIGINT` or `SIGTERM` cancels the session's `interrupt`.
    ///
    /// # Errors
    /// Fails if a handler cannot be installed.
    pub(super) fn install(mode: ReadMode, session: &Session) -> std::io::Result<Self> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut ctrl_c = signal(SignalKind::interrupt())?;
        if mode == ReadMode::Pipe {
            for kind in [
                SignalKind::hangup(),
                SignalKind::user_defined1(),
                SignalKind::user_defined2(),
                SignalKind::quit(),
                SignalKind::alarm(),
                SignalKind::from_raw(SIGXCPU),
            ] {
                // Tokio never restores the default action, so the signal has no effect from now on.
                let _ignored = signal(kind)?;
            }
        }
        let stop_reading = CancellationToken::new();
        let input_ended = CancellationToken::new();
        let stop = stop_reading.clone();
        let ended = input_ended.clone();
        let interrupt = session.interrupt.clone();
        let reporter = session.reporter.clone();
        let handler = async move {
            let ctrl_c_at = tokio::select! {
                _ = terminate.recv() => None,
                _ = ctrl_c.recv() => Some(Instant::now()),
            };
            interrupt.cancel();
            match mode {
                ReadMode::Terminal => {
                    let _ = timeout(READ_GRACE_PERIOD, ctrl_c.recv()).await;
                }
                ReadMode::Pipe if !ended.is_cancelled() => {
                    reporter
                        .info("interrupted; reading until the pipe is closed. To stop now, repeat Ctrl-C");
                    // Schedulers repeat `SIGTERM` while the writer still runs, so it never ends the wait.
                    tokio::select! {
                        () = ended.cancelled() => {}
                        () = wait_for_repetition(&mut ctrl_c, ctrl_c_at) => {}
                    }
                }
                ReadMode::Files | ReadMode::Pipe => {}
            }
            stop.cancel();
            sleep(EXIT_GRACE_PERIOD).await;
            std::process::exit(i32::from(crate::EXIT_INTERRUPTED));
        };
        Ok(Self { stop_reading, input_ended, _handler: JoinSet::from_iter([handler]) })
    }
}

/// Completes when `signal` arrives at least [`MIN_REPEAT_DELAY`] after it first did.
async fn wait_for_repetition(signal: &mut Signal, mut first_at: Option<Instant>) {
    while signal.recv().await.is_some() {
        if first_at.get_or_insert_with(Instant::now).elapsed() >= MIN_REPEAT_DELAY {
            return;
        }
    }
}
