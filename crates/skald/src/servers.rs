//! Tells the servers on a store that a command has changed a tenant, and waits until they have caught up.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use skald_model::TenantId;
use skald_storage::notice::{Notice, Notices, Reply};
use skald_storage::presence::{self, Process};
use skald_storage::table::Catalog;
use tokio::time::{Instant, sleep};

use crate::config::Config;
use crate::node::presence_interval;

/// A server that has not begun to reply after this many of its polls counts as down.
const POLLS_UNTIL_DOWN: u32 = 3;
/// How often the replies are read in the time between two polls of a server.
const READS_PER_POLL: u32 = 8;
/// How long a server may work on a notice. A compactor first finishes its pass over the table.
const TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// How often to say which servers are still working.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// Who has heard a notice. Servers are named by the identities of their heartbeats.
pub(crate) struct Audience {
    /// One for each server that has caught up.
    pub(crate) done: Vec<String>,
    /// Those that have a heartbeat but did not finish.
    pub(crate) silent: BTreeSet<String>,
}

/// What a command has done to a tenant.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    Deleted,
    Restored,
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
        let expired_before = posted_at + elapsed.as_secs() as i64 - presence::EXPIRY.as_secs() as i64;
        let is_alive =
            |process| heartbeats.get(process).is_some_and(|refreshed| *refreshed >= expired_before);

        let replies = notices.replies(&notice).await?;
        let working: Vec<_> =
            replies.iter().filter(|reply| !reply.is_done && is_alive(&reply.process)).collect();
        let is_done =
            |process: &Process| replies.iter().any(|reply| reply.is_done && reply.process == *process);
        let unfinished: Vec<_> = heartbeats.keys().filter(|process| !is_done(process)).collect();

        let may_reply =
            unfinished.iter().copied().any(is_alive) && elapsed < poll_interval * POLLS_UNTIL_DOWN;
        if working.is_empty() && !may_reply {
            notices.post(&Notice { is_awaited: false, ..notice }).await?;
            let done = replies.iter().filter(|reply| reply.is_done);
            return Ok(Audience {
                done: done.map(|reply| reply.process.identity.clone()).collect(),
                silent: unfinished.iter().map(|process| process.identity.clone()).collect(),
            });
        }

        if elapsed > TIMEOUT {
            bail!("timed out waiting for {}; run the command again", describe(&working));
        }
        if elapsed > next_progress && !working.is_empty() {
            outln!("waiting for {}", describe(&working));
            next_progress += PROGRESS_INTERVAL;
        }
    }
}

fn describe(replies: &[&Reply]) -> String {
    let describe_one = |reply: &&Reply| match &reply.error {
        Some(error) => format!("{} ({error})", reply.member),
        None => reply.member.clone(),
    };
    replies.iter().map(describe_one).collect::<Vec<_>>().join(", ")
}
