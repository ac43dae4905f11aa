//! Makes the shipper's requests, and warns of their problems.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Result;
use futures::future::BoxFuture;
use http::{HeaderMap, StatusCode};
use skald_runtime::PrivateDir;
use skald_sender::{Destination, DropReason, Event, Push, PushClient, PushResponse, Sender, Unsent};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::warnings::{Problem, Subject, Warnings};
use crate::http::Client;
use crate::push::extent::shell_quote;
use crate::push::{Args, RateLimiter, resume};

/// A shorter outage, such as a restart of the server, is not worth a line in the job's output.
const WARNING_DELAY: Duration = Duration::from_secs(10);

/// The destination of one spool's entries.
pub(super) struct Server {
    /// `None` if the settings are invalid.
    client: Option<PushClient>,
    /// Whether the latest request has failed, other than by throttling.
    is_failing: watch::Sender<bool>,
    /// Says where the unsent entries are. `None` if an outage is not worth a warning.
    whereabouts: Option<String>,
    warnings: Warnings,
    subject: Subject,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    rate_limiter: Option<RateLimiter>,
    /// Since when entries have waited without any progress.
    waiting_since: Option<Instant>,
    error: Option<String>,
    is_throttled: bool,
    spool_error: Option<String>,
}

impl Server {
    pub(super) fn new(
        args: &Args,
        client: &Result<Client>,
        spool: &Result<PrivateDir>,
        warnings: &Warnings,
        subject: Subject,
    ) -> Self {
        let mut server = Self { subject, ..Self::for_abandoned_spool(args, client.as_ref().ok(), warnings) };
        server.state().error = client.as_ref().err().map(|error| format!("{error:#}"));
        server.state().spool_error = spool.as_ref().err().map(|error| format!("{error:#}"));

        server.whereabouts = Some(match (spool, client) {
            (Ok(spool), Ok(client)) => {
                resume::instructions(spool.path(), &args.connection, client.settings())
            }
            (Ok(spool), Err(_)) => {
                let dir = shell_quote(&spool.path().to_string_lossy());
                format!(
                    "to send the spooled entries, run this with valid settings: skald push --resume {dir}"
                )
            }
            (Err(_), _) => String::new(),
        });
        server
    }

    /// Returns the destination for an abandoned spool. It warns only of losses, because the spool outlasts an outage.
    pub(super) fn for_abandoned_spool(args: &Args, client: Option<&Client>, warnings: &Warnings) -> Self {
        Self {
            client: client.map(Client::push_client),
            is_failing: watch::Sender::new(client.is_none()),
            whereabouts: None,
            warnings: warnings.clone(),
            subject: Subject::Spool,
            state: Mutex::new(State { rate_limiter: args.rate.map(RateLimiter::new), ..State::default() }),
        }
    }

    /// Returns `true` once `sender` has sent everything, or `false` as soon as the server fails.
    pub(super) async fn drain(&self, sender: &Sender) -> bool {
        let mut is_failing = self.is_failing.subscribe();
        tokio::select! {
            biased;
            () = sender.drained() => true,
            _ = is_failing.wait_for(|is_failing| *is_failing) => false,
        }
    }

    /// Warns of what is left when the sender has stopped.
    pub(super) fn report_unsent(&self, unsent: Unsent) {
        if unsent.discarded > 0 {
            self.report_loss();
        } else if unsent.spooled > 0 {
            self.report_outage();
        }
    }

    pub(super) fn warn(&self, problem: Problem, text: &str) {
        self.warnings.warn(self.subject, problem, text);
    }

    fn report_outage(&self) {
        let Some(whereabouts) = &self.whereabouts else { return };
        let fate = if self.state().spool_error.is_some() {
            "It is tried again while the command runs".to_owned()
        } else {
            format!("They are kept and sent later. Otherwise, {whereabouts}")
        };
        self.warn(Problem::Outage, &format!("failed to send the logs: {}. {fate}", self.reason()));
    }

    fn report_loss(&self) {
        let cause = self.state().spool_error.clone().unwrap_or_else(|| "the spool is full".to_owned());
        self.warn(Problem::Loss, &format!("some logs are lost: {}, and {cause}", self.reason()));
    }

    fn reason(&self) -> String {
        self.state().error.clone().unwrap_or_else(|| "the server is slow to respond".to_owned())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Destination for Server {
    fn send<'a>(&'a self, push: &'a Push) -> BoxFuture<'a, PushResponse> {
        Box::pin(async move {
            let Some(client) = &self.client else { return PushResponse::unavailable(self.reason()) };
            let entries = push.batch.entries as u32;
            let ready_at = self.state().rate_limiter.as_mut().map(|limiter| limiter.reserve(entries));
            if let Some(ready_at) = ready_at {
                sleep_until(ready_at).await;
            }

            let response = client.push_once(&push.batch, HeaderMap::new()).await;
            self.state().is_throttled = response.status == Some(StatusCode::TOO_MANY_REQUESTS.as_u16());
            response
        })
    }

    fn observe(&self, event: Event<'_>) {
        match event {
            Event::Sent { .. } | Event::Backlog { entries: 0, .. } if self.client.is_some() => {
                self.state().waiting_since = None;
                self.state().error = None;
                self.is_failing.send_replace(false);
            }
            Event::Sent { .. } | Event::Backlog { .. } => {
                let waited = self.state().waiting_since.get_or_insert_with(Instant::now).elapsed();
                if waited >= WARNING_DELAY {
                    self.report_outage();
                }
            }
            Event::Retrying { message, .. } => {
                self.state().error = Some(message.to_owned());
                self.is_failing.send_replace(!self.state().is_throttled);
            }
            Event::SpoolFailed { dir, error } => {
                self.state().spool_error = Some(format!("failed to write to {}: {error}", dir.display()));
            }
            Event::Dropped(dropped) => match dropped.reason {
                DropReason::SpoolFull | DropReason::SpoolCorrupt => self.report_loss(),
                _ => self.warn(Problem::Rejection, &format!("some logs were rejected: {}", dropped.message)),
            },
        }
    }
}
