//! Per-command state: the API client, output handles, start time and Ctrl-C cancellation.

use std::io::ErrorKind;
use std::time::Duration;

use skald_model::Timestamp;
use skald_runtime::{CancellationToken, Clock as _, SystemClock, env_var};

use crate::connection::Connection;
use crate::console::Output;
use crate::http::Client;
use crate::reporter::Reporter;
use crate::time::Zone;

/// How long a command may keep running after Ctrl-C before the process exits.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The execution context of one command.
pub struct Session {
    /// Client for the configured server.
    pub client: Client,
    pub(crate) out: Output,
    pub(crate) reporter: Reporter,
    /// When the command started, in Unix nanoseconds. Relative times are resolved against it.
    pub now: Timestamp,
    /// Cancelled by Ctrl-C, and for `push` also by `SIGTERM`.
    pub(crate) interrupt: CancellationToken,
    /// Whether stdout is a terminal and `NO_COLOR` is unset or empty.
    pub(crate) use_color: bool,
    /// The zone of the times in messages.
    pub(crate) zone: Zone,
}

impl Session {
    /// Resolves the connection settings and installs the Ctrl-C handler. Requires a Tokio runtime.
    ///
    /// # Errors
    /// Returns an error if a setting is invalid, or if a token or TLS file cannot be read.
    pub fn new(args: &Connection) -> anyhow::Result<Self> {
        let session = Self::without_signal_handler(args)?;
        #[expect(clippy::disallowed_methods, reason = "the handler runs for the lifetime of the process")]
        tokio::spawn(handle_interrupts(session.interrupt.clone()));
        Ok(session)
    }

    /// Like [`Session::new`], for `push`, which handles signals according to its input.
    pub(crate) fn without_signal_handler(args: &Connection) -> anyhow::Result<Self> {
        let reporter = Reporter::new(args.quiet);
        let client = Client::new(args.resolve(env_var)?, reporter.clone())?;
        let out = Output::stdout();
        let use_color = out.is_terminal() && env_var("NO_COLOR").is_none_or(|v| v.is_empty());

        Ok(Self {
            client,
            out,
            reporter,
            now: SystemClock.now(),
            interrupt: CancellationToken::new(),
            use_color,
            zone: Zone::Local,
        })
    }
}

/// Cancels `interrupt` on the first Ctrl-C. Exits the process on a second Ctrl-C or after the grace period,
/// because the command may be blocked writing to a pipe.
async fn handle_interrupts(interrupt: CancellationToken) {
    if tokio::signal::ctrl_c().await.is_err() {
        return;
    }
    interrupt.cancel();

    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        () = tokio::time::sleep(SHUTDOWN_GRACE_PERIOD) => {}
    }
    std::process::exit(i32::from(crate::EXIT_INTERRUPTED));
}

/// Returns `true` if the consumer of stdout closed the pipe, as `head` does. This counts as success.
pub(crate) fn is_broken_pipe(error: &anyhow::Error) -> bool {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>());
    causes.any(|e| e.kind() == ErrorKind::BrokenPipe)
}

#[cfg(test)]
mod tests {
    use anyhow::Context as _;

    use super::*;

    #[test]
    fn detects_broken_pipe_in_error_chain() {
        let error = |kind: ErrorKind| Err::<(), _>(std::io::Error::from(kind)).context("failed to write");
        assert!(is_broken_pipe(&error(ErrorKind::BrokenPipe).unwrap_err()));
        assert!(!is_broken_pipe(&error(ErrorKind::NotFound).unwrap_err()));
    }
}
