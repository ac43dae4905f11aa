//! Decides when `skald push` stops reading after a signal.
//!
//! A scheduler signals the whole process group, and the program that writes to the pipe may then take minutes
//! to save a checkpoint. If `skald push` closed the pipe, that program's next write would kill it with `SIGPIPE`.

use std::time::Duration;

use skald_runtime::CancellationToken;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::reporter::Reporter;
use crate::session::Session;

/// How long a [`ReadMode::Terminal`] is still read after a signal.
const READ_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// A `SIGINT` this soon after the first one is a copy that a launcher forwarded.
const MIN_REPEAT_DELAY: Duration = Duration::from_secs(1);
/// How long after reading has stopped the process is forced to exit. Sending gives up much sooner, which leaves
/// time to write the unsent entries to disk.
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
        let stop_reading = CancellationToken::new();
        let input_ended = CancellationToken::new();
        let handler = Handler {
            mode,
            terminate: signal(SignalKind::terminate())?,
            ctrl_c: signal(SignalKind::interrupt())?,
            interrupt: session.interrupt.clone(),
            stop_reading: stop_reading.clone(),
            input_ended: input_ended.clone(),
            reporter: session.reporter.clone(),
        };

        if mode == ReadMode::Pipe {
            ignore_scheduler_signals()?;
        }
        Ok(Self { stop_reading, input_ended, _handler: JoinSet::from_iter([handler.run()]) })
    }
}

/// Ignores the other signals that a scheduler may send to the process group.
fn ignore_scheduler_signals() -> std::io::Result<()> {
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
    Ok(())
}

/// The task that waits for signals.
struct Handler {
    mode: ReadMode,
    terminate: Signal,
    ctrl_c: Signal,
    interrupt: CancellationToken,
    stop_reading: CancellationToken,
    input_ended: CancellationToken,
    reporter: Reporter,
}

impl Handler {
    async fn run(mut self) {
        let ctrl_c_at = tokio::select! {
            _ = self.terminate.recv() => None,
            _ = self.ctrl_c.recv() => Some(Instant::now()),
        };
        self.interrupt.cancel();

        match self.mode {
            ReadMode::Files => {}
            ReadMode::Terminal => {
                let _ = timeout(READ_GRACE_PERIOD, self.ctrl_c.recv()).await;
            }
            ReadMode::Pipe => self.wait_for_end_of_pipe(ctrl_c_at).await,
        }
        self.stop_reading.cancel();

        sleep(EXIT_GRACE_PERIOD).await;
        std::process::exit(i32::from(crate::EXIT_INTERRUPTED));
    }

    async fn wait_for_end_of_pipe(&mut self, ctrl_c_at: Option<Instant>) {
        if self.input_ended.is_cancelled() {
            return;
        }
        self.reporter.info("interrupted; reading until the pipe is closed. To stop now, repeat Ctrl-C");

        // Only Ctrl-C cuts the wait short, because schedulers repeat `SIGTERM` while the writer still runs.
        tokio::select! {
            () = self.input_ended.cancelled() => {}
            () = wait_for_repetition(&mut self.ctrl_c, ctrl_c_at) => {}
        }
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
