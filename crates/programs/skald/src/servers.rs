//! Tells the servers on a store that a command has changed a tenant, and waits until they have caught up.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use skald_model::TenantId;
use skald_server_config::Config;
use skald_storage::announcements::announce;
use skald_storage::notice::{Notice, Notices, Reply};
use skald_storage::presence::{self, Process};
use skald_storage::table::Catalog;
use tokio::time::{Instant, sleep};

use crate::node::{max_rest, presence_interval};

/// How often the replies are read in the time between two polls of a server.
const READS_PER_POLL: u32 = 8;
/// How long a server may work on a notice. A compactor first finishes its pass over the table.
const TIMEOUT: Duration = Duration::from_mins(15);
/// How often to say which servers are still working.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);

/// Who has heard a notice. Servers are named by the identities of their heartbeats.
pub(crate) struct Audience {
    /// One for each server that has caught up.
    pub(crate) done: Vec<String>,
    /// Those that have a heartbeat but did not finish.
    pub(crate) silent: BTreeSet<String>,
    /// Whether a server that has replied may have unflushed entries of the tenant.
    pub(crate) has_unflushed: bool,
}

/// What a command has done to a tenant.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    Deleted,
    Restored,
    /// Nothing yet. The command only wants the replies.
    None,
}

/// Posts a notice about `tenant`, and waits for the running servers.
///
/// # Errors
/// Fails if a server does not finish in time, or if another command posts a notice meanwhile.
pub(crate) async fn notify(
    config: &Config,
    catalog: &Catalog,
    tenant: &TenantId,
    change: Change,
) -> Result<Audience> {
    let notices = Notices::new(catalog.store().clone());
    let posted_at = notices.store_time().await?;
    let notice = Notice {
        id: skald_runtime::random(),
        tenant: tenant.to_string(),
        is_deleted: change == Change::Deleted,
        is_awaited: true,
    };
    notices.post(&notice).await?;

    let poll_interval = presence_interval(&config.common.storage);
    let started = Instant::now();
    let mut next_progress = PROGRESS_INTERVAL;
    loop {
        sleep(poll_interval / READS_PER_POLL).await;
        ensure!(
            notices.latest().await?.as_ref() == Some(&notice),
            "another command is deleting or restoring a tenant; run this one again when it has ended"
        );

        // A server that stops withdraws its heartbeat, and that of a server that is killed expires.
        let heartbeats = presence::processes(catalog.store()).await?;
        let elapsed = started.elapsed();
        let rest = if elapsed < presence::EXPIRY { max_rest(&config.common.storage) } else { Duration::ZERO };
        let expired_before =
            posted_at + elapsed.as_secs() as i64 - (presence::EXPIRY + rest).as_secs() as i64;
        let is_alive =
            |process| heartbeats.get(process).is_some_and(|refreshed| *refreshed >= expired_before);

        let replies = notices.replies(&notice).await?;
        let working = replies.iter().filter(|reply| !reply.is_done && is_alive(&reply.process));
        let mut awaited: Vec<_> = working.map(describe).collect();
        let is_done =
            |process: &Process| replies.iter().any(|reply| reply.is_done && reply.process == *process);
        let unfinished: Vec<_> = heartbeats.keys().filter(|process| !is_done(process)).collect();

        // A busy server may take long to begin its reply, so only its heartbeat tells whether it is down.
        if awaited.is_empty() && elapsed < presence::EXPIRY {
            let running = unfinished.iter().copied().filter(|process| is_alive(process));
            awaited.extend(running.map(|process| format!("{} (no reply yet)", process.identity)));
        }

        if awaited.is_empty() {
            notices.post(&Notice { is_awaited: false, ..notice }).await?;
            let done = replies.iter().filter(|reply| reply.is_done);
            return Ok(Audience {
                has_unflushed: replies.iter().any(|reply| !reply.is_flushed),
                done: done.map(|reply| reply.process.identity.clone()).collect(),
                silent: unfinished.iter().map(|process| process.identity.clone()).collect(),
            });
        }

        if elapsed > TIMEOUT {
            bail!("timed out waiting for {}; run the command again", awaited.join(", "));
        }
        if elapsed > next_progress {
            outln!("waiting for {}", awaited.join(", "));
            // This keeps their heartbeats fresh.
            announce(catalog.store()).await?;
            next_progress += PROGRESS_INTERVAL;
        }
    }
}

fn describe(reply: &Reply) -> String {
    match &reply.error {
        Some(error) => format!("{} ({error})", reply.member),
        None => reply.member.clone(),
    }
}
