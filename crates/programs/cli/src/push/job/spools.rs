//! The spools of one user's jobs: `skald-job-<destination>-<random>`.
//!
//! A shipper holds its spool while its job runs. Any shipper for the same server and tenant sends the abandoned ones.
//! Credentials can decide the tenant too, so they must be the same, unless the job had none.

use std::convert::Infallible;
use std::fs;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skald_runtime::{CancellationToken, PrivateDir, env_var};
use skald_sender::{SendSettings, Sender, Spool};
use skald_supervisor::Feed;
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_64;

use super::server::Server;
use super::warnings::Warnings;
use crate::http::Client;
use crate::push::Args;

const PREFIX: &str = "skald-job-";
const NO_CREDENTIALS: &str = "none";
/// The job may need the same disk, so a spool takes at most this fraction of its free space.
const FREE_SPACE_DIVISOR: u64 = 4;
/// What a spool counts as at least, which bounds their number.
const MIN_SPOOL_BYTES: u64 = 64 << 10;
/// The delays between attempts, which grow with the length of the outage.
const MIN_RESEND_DELAY: Duration = Duration::from_secs(2);
const MAX_RESEND_DELAY: Duration = Duration::from_secs(60);
const RESEND_DELAY_DIVISOR: u32 = 10;

pub(super) struct Spools<'a> {
    args: &'a Args,
    client: Option<&'a Client>,
    parent: PathBuf,
    /// A hash of the server and the tenant.
    destination: String,
    /// A hash of the credentials.
    credentials: String,
    pub(super) warnings: Warnings,
}

impl<'a> Spools<'a> {
    pub(super) fn new(args: &'a Args, client: Option<&'a Client>, feed: &Feed) -> Self {
        let mut secrets = Vec::new();
        if let Some(client) = client {
            let headers = client.settings().headers.values().filter(|value| value.is_sensitive());
            secrets.extend(headers.map(|value| value.as_bytes()));
            let address = &client.settings().address;
            secrets.extend(address.password().map(|_| address.as_str().as_bytes()));
            secrets
                .extend(client.settings().tls.cert.as_ref().map(|path| path.as_os_str().as_encoded_bytes()));
        }

        let is_import = [u8::from(args.input.is_import())];
        let parent = args.delivery.spool_parent();
        let destination = short_hash(&[args.connection.destination(env_var).as_bytes(), &is_import]);
        Self {
            args,
            client,
            warnings: Warnings::new(feed, parent.clone(), &destination),
            parent,
            destination,
            credentials: if secrets.is_empty() { NO_CREDENTIALS.to_owned() } else { short_hash(&secrets) },
        }
    }

    /// Creates the spool of this job.
    pub(super) fn create(&self) -> Result<PrivateDir> {
        ensure!(self.args.delivery.spool_size > 0, "--spool-size is 0");
        let created = self.create_marked(&self.prefix());
        created.with_context(|| format!("failed to create a spool in {}", self.parent.display()))
    }

    pub(super) fn send_settings(&self, spool: Option<&PrivateDir>) -> SendSettings {
        let mut settings = self.args.delivery.send_settings(spool.map(|spool| spool.path().to_owned()));
        if let Ok(disk) = rustix::fs::statvfs(&self.parent) {
            let share = disk.f_bavail.saturating_mul(disk.f_frsize) / FREE_SPACE_DIVISOR;
            settings.max_spool_bytes = settings.max_spool_bytes.min(share.max(MIN_SPOOL_BYTES));
        }
        settings
    }

    /// Abandons this job's spool. Deletes the oldest others for its destination that exceed `--spool-size`, and counts them.
    pub(super) fn leave(&self, spool: PrivateDir) -> usize {
        if !Spool::exists(spool.path()) {
            let _ = spool.remove();
            return 0;
        }

        let mut bytes = 0;
        let mut deleted = 0;
        for path in
            PrivateDir::list(&self.parent, &self.prefix()).iter().rev().filter(|path| Spool::exists(path))
        {
            let files = fs::read_dir(path).into_iter().flatten().flatten();
            bytes +=
                files.filter_map(|file| Some(file.metadata().ok()?.len())).sum::<u64>().max(MIN_SPOOL_BYTES);
            if bytes > self.args.delivery.spool_size
                && PrivateDir::claim(path).and_then(PrivateDir::remove).is_ok()
            {
                deleted += 1;
            }
        }
        deleted
    }

    pub(super) async fn resend_periodically(&self) -> Infallible {
        loop {
            self.resend().await;
            sleep(MAX_RESEND_DELAY).await;
        }
    }

    /// Returns the marker of the shipper that [lingers](Self::linger), if one is needed and there is none.
    pub(super) fn volunteer(&self) -> Option<PrivateDir> {
        let prefix = format!("skald-resend-{}-", self.destination);
        PrivateDir::remove_abandoned(&self.parent, &prefix);
        self.abandoned().next()?;

        // Of those that start at once, at least the first sees no older marker.
        let marker = self.create_marked(&prefix).ok()?;
        let oldest = PrivateDir::list(&self.parent, &prefix)
            .into_iter()
            .find(|path| is_marked(path, &self.credentials));
        if oldest.as_deref() == Some(marker.path()) {
            return Some(marker);
        }
        let _ = marker.remove();
        None
    }

    /// Tries to send the abandoned spools until `--retry-timeout` has passed, if this shipper has the `marker`.
    pub(super) async fn linger(&self, marker: Option<PrivateDir>) {
        let Some(marker) = marker else { return };

        let start = Instant::now();
        while !self.resend().await && start.elapsed() < self.args.delivery.retry_timeout {
            sleep((start.elapsed() / RESEND_DELAY_DIVISOR).clamp(MIN_RESEND_DELAY, MAX_RESEND_DELAY)).await;
        }
        let _ = marker.remove();
    }

    /// Sends the abandoned spools, oldest first. Returns `false` at the first failure.
    pub(super) async fn resend(&self) -> bool {
        // More may be abandoned meanwhile.
        loop {
            let mut abandoned = self.abandoned().peekable();
            if abandoned.peek().is_none() {
                return true;
            }
            for spool in abandoned {
                self.send(&spool).await;
                if Spool::exists(spool.path()) || spool.remove().is_err() {
                    return false;
                }
            }
        }
    }

    async fn send(&self, spool: &PrivateDir) {
        let server = Arc::new(Server::for_abandoned_spool(self.args, self.client, &self.warnings));
        let destination = (server.clone() as _, self.send_settings(Some(spool)));
        let Ok((sender, worker)) = skald_runtime::blocking(|| Sender::open(vec![destination])).await else {
            return;
        };

        let stop = CancellationToken::new();
        let drain = async {
            let _ = tokio::time::timeout(MAX_RESEND_DELAY, server.drain(&sender)).await;
            stop.cancel();
        };
        let _ = tokio::join!(drain, worker.run(stop.clone()));
    }

    /// Claims the spools that this shipper may send, one at a time.
    fn abandoned(&self) -> impl Iterator<Item = PrivateDir> {
        let paths =
            if self.client.is_some() { PrivateDir::list(&self.parent, &self.prefix()) } else { Vec::new() };
        let own = paths
            .into_iter()
            .filter(|path| is_marked(path, &self.credentials) || is_marked(path, NO_CREDENTIALS));
        own.filter_map(|path| PrivateDir::claim(&path).ok())
    }

    fn create_marked(&self, prefix: &str) -> std::io::Result<PrivateDir> {
        let dir = PrivateDir::create(&self.parent, prefix)?;
        let mark = credentials_mark(dir.path(), &self.credentials);
        fs::File::options().write(true).create_new(true).mode(0o600).open(mark)?;
        Ok(dir)
    }

    fn prefix(&self) -> String {
        format!("{PREFIX}{}-", self.destination)
    }
}

/// Deletes `dir` if it is the abandoned spool of a job, and has no entries.
pub(crate) fn remove_spool_if_sent(dir: &Path) {
    if dir.file_name().is_some_and(|name| name.to_string_lossy().starts_with(PREFIX)) && !Spool::exists(dir) {
        let _ = PrivateDir::claim(dir).and_then(PrivateDir::remove);
    }
}

fn is_marked(dir: &Path, credentials: &str) -> bool {
    credentials_mark(dir, credentials).exists()
}

/// The hash is not in the name of the directory, where other users could test passwords against it.
fn credentials_mark(dir: &Path, credentials: &str) -> PathBuf {
    dir.join(format!("credentials-{credentials}"))
}

fn short_hash(parts: &[&[u8]]) -> String {
    format!("{:08x}", xxh3_64(&parts.join(&0)) as u32)
}
