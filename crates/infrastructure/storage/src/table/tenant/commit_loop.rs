//! The optimistic commit loop, shared by all commit types.
//!
//! Each iteration checks the commit against the latest snapshot. If it is neither committed nor in conflict,
//! the loop writes it as the next version with a put-if-absent. After any failure it refreshes the snapshot
//! and checks again. A put with an unknown outcome can only create the version that it targeted. That version
//! is either still free, and is retried, or exists, and is read. A commit is therefore never applied twice.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use object_store::{ObjectStore, ObjectStoreExt as _, PutMode, PutOptions};

use super::{ClockReading, TenantTable};
use crate::store::is_full;
use crate::store::retry::{RetryPolicy, RetryState};
use crate::table::action::{self, Action, Metadata};
use crate::table::commit::{Commit, CommitReceipt, CommitState};
use crate::table::entry::NewBlock;
use crate::table::error::{Error, Result};
use crate::table::paths::commit_path;
use crate::table::snapshot::{NO_VERSION, Snapshot};
use crate::table::state::TableState;
use crate::table::view::TableView;

/// Losing the race for a version shows that the log is growing, and so was not rolled back by a restore. This is how
/// long that conclusion is trusted. `skald restore` waits longer than this before it writes.
const RACE_EVIDENCE_LIFETIME: Duration = Duration::from_secs(2);

/// The version on top of which a commit is attempted.
struct Base {
    table: TableView,
    /// Has the blocks of the days that the commit needs.
    snapshot: Arc<Snapshot>,
}

/// The result of writing a commit file.
enum PutOutcome {
    /// The state includes the commit.
    Committed(Arc<TableState>),
    /// A request failed, or its outcome is unknown.
    Failed(object_store::Error),
}

/// The result of one iteration of the commit loop.
enum Iteration {
    /// This iteration wrote the commit.
    Written(TableView),
    /// The log had the commit already.
    Found(TableView),
    Retry {
        reason: String,
        /// Another writer created the version first.
        lost_race: bool,
    },
}

impl TenantTable {
    /// Validates `commit` and writes it to the Delta log, retrying for up to `commit_timeout`.
    #[tracing::instrument(name = "table::commit", level = "trace", skip_all)]
    pub(in crate::table) async fn commit(self: &Arc<Self>, commit: &impl Commit) -> Result<CommitReceipt> {
        for block in commit.adds() {
            if let Err(violation) = block.validate() {
                return Err(Error::InvalidBlock { path: block.path.clone(), reason: violation.to_string() });
            }
        }

        let mut last_error = "timed out waiting for other commits of this process".to_owned();
        let attempts = self.commit_with_retries(commit, &mut last_error);
        let result = tokio::time::timeout(self.config.commit_timeout, attempts).await;
        let result = result.unwrap_or_else(|_| Err(self.unconfirmed(last_error)));

        match &result {
            // Record the version outside the log, so that readers can detect a lost commit.
            Ok(receipt) if !receipt.already_committed => self.record_commit_in_head(&receipt.table).await,
            Err(Error::Unconfirmed { .. }) => self.metrics.commits_unconfirmed.inc(),
            _ => {}
        }
        result
    }

    /// Acquires the commit lock, then retries until the outcome is known. Updates `last_error` on every
    /// failure, so that the caller can report it after a timeout.
    async fn commit_with_retries(
        self: &Arc<Self>,
        commit: &impl Commit,
        last_error: &mut String,
    ) -> Result<CommitReceipt> {
        let _guard = self.commit_lock.lock().await;
        *last_error = "no response from the object store".to_owned();

        let policy = RetryPolicy { max_elapsed: self.config.commit_timeout, ..Default::default() };
        let mut retries = RetryState::new(policy);
        let mut is_retry = false;

        loop {
            let cached = if is_retry { None } else { self.cached() };
            let lost_race = match self.check_and_write(commit, cached).await? {
                Iteration::Written(table) => return Ok(CommitReceipt { table, already_committed: false }),
                // If a retry finds the commit, it is attributed to an earlier attempt of this call.
                Iteration::Found(table) => return Ok(CommitReceipt { table, already_committed: !is_retry }),
                Iteration::Retry { reason, lost_race } => {
                    *last_error = reason;
                    lost_race
                }
            };

            let is_first_race = lost_race && !is_retry;
            is_retry = true;
            tracing::debug!(tenant = %self.tenant, reason = %last_error, "retrying commit");
            // Skip the backoff after the first lost race: the cached snapshot was probably just outdated.
            if !is_first_race && !retries.backoff().await {
                return Err(self.unconfirmed(std::mem::take(last_error)));
            }
        }
    }

    /// Checks `commit` against a snapshot, and writes it if it is pending.
    async fn check_and_write(
        self: &Arc<Self>,
        commit: &impl Commit,
        cached: Option<Arc<TableState>>,
    ) -> Result<Iteration> {
        let Base { table, snapshot } = match self.commit_base(commit, cached).await {
            Ok(base) => base,
            // The outcome is unknown until the log can be read, so retry.
            Err(error @ Error::Store { .. }) => {
                return Ok(Iteration::Retry { reason: error.to_string(), lost_race: false });
            }
            Err(error) => return Err(error),
        };

        match commit.state(&snapshot) {
            CommitState::Committed => return Ok(Iteration::Found(table)),
            CommitState::Conflict(reason) => return Err(self.conflict(reason)),
            CommitState::Pending => {}
        }

        match self.try_commit(commit, &table, &snapshot).await? {
            PutOutcome::Committed(state) => Ok(Iteration::Written(self.view(state))),
            PutOutcome::Failed(error) if is_full(&error) => Err(self.unconfirmed(error.to_string())),
            PutOutcome::Failed(error) => {
                let lost_race = matches!(error, object_store::Error::AlreadyExists { .. });
                Ok(Iteration::Retry { reason: error.to_string(), lost_race })
            }
        }
    }

    /// Loads what `commit` needs from the `cached` state if that is recent enough, and otherwise from the latest.
    async fn commit_base(
        self: &Arc<Self>,
        commit: &impl Commit,
        cached: Option<Arc<TableState>>,
    ) -> Result<Base> {
        let state = match cached {
            Some(cached) if cached.version >= commit.base_version() => cached,
            _ => self.refresh().await?,
        };

        let table = self.view(state);
        let snapshot = table.load(commit.dates()).await?;
        Ok(Base { table, snapshot })
    }

    /// Makes one attempt to write the commit as the version after `base`.
    async fn try_commit(
        &self,
        commit: &impl Commit,
        base: &TableState,
        snapshot: &Snapshot,
    ) -> Result<PutOutcome> {
        // Check that the base version still exists. The check is skipped just after a lost race, because the extra
        // request would make the retry more likely to lose again.
        let is_log_growing = self.lost_race_at.lock().is_some_and(|at| at.elapsed() < RACE_EVIDENCE_LIFETIME);
        if base.version != NO_VERSION && !is_log_growing {
            match self.store.head(&commit_path(&self.path, base.version)).await {
                Ok(_) => {}
                Err(error @ object_store::Error::NotFound { .. }) => {
                    // The versions between may be unused, and a commit among them would be lost.
                    if self.ensure_not_rolled_back(base.version).await? > base.version {
                        return Ok(PutOutcome::Failed(error));
                    }
                }
                Err(error) => return Ok(PutOutcome::Failed(error)),
            }
        }

        let started_at = ClockReading::now();
        let version = base.version + 1;
        let now_ms = started_at.unix_millis();
        let encoded = commit.actions(snapshot, now_ms).and_then(|actions| {
            self.encode_commit(version, base.metadata.as_deref(), actions, commit.adds(), now_ms)
        });
        let bytes = encoded.map_err(|e| self.encode_error("a commit", e))?;
        // Decode the encoded commit, so that this process applies exactly what other readers will see.
        let changes = self.decode_commit(version, &bytes)?.changes;

        let options = PutOptions { mode: PutMode::Create, ..Default::default() };
        if let Err(e) = self.store.put_opts(&commit_path(&self.path, version), bytes.into(), options).await {
            if matches!(e, object_store::Error::AlreadyExists { .. }) {
                *self.lost_race_at.lock() = Some(started_at.monotonic);
            }
            return Ok(PutOutcome::Failed(e));
        }

        // A concurrent refresh may already have published a later version, which also includes the commit.
        let state = self.publish(Arc::new(base.apply(&[changes])), started_at);
        Ok(PutOutcome::Committed(state))
    }

    /// Fails if the log ends before `version`, whose commit file is gone. This fences a process that was paused
    /// while its table was restored: its next commit would leave a gap in the log.
    ///
    /// Otherwise caches the latest state, and returns its version.
    async fn ensure_not_rolled_back(&self, version: i64) -> Result<i64> {
        let started_at = ClockReading::now();
        // Boxing keeps the large future of this rare path out of the future of every commit.
        let state = Box::pin(self.load()).await?;
        let latest = state.version;
        if latest < version {
            return Err(self.corrupt(format!(
                "it went back from version {version} to {latest} while this process was running; if it was \
                 restored, restart the process"
            )));
        }
        Ok(self.publish(state, started_at).version)
    }

    /// Encodes the commit file for `version`. Version 0 also gets `protocol` and `metaData` actions. A later
    /// version gets a `metaData` action if `adds` introduces field columns that are missing from
    /// `current_metadata`.
    fn encode_commit(
        &self,
        version: i64,
        current_metadata: Option<&Metadata>,
        mut actions: Vec<Action>,
        adds: &[NewBlock],
        now_ms: i64,
    ) -> serde_json::Result<Bytes> {
        let fields = adds.iter().flat_map(|block| &block.summary.fields);
        // Actions are inserted at position 1, because `commitInfo` must stay first.
        if version == 0 {
            let metadata = self.new_metadata(now_ms);
            let metadata = metadata.with_fields(fields)?.unwrap_or(metadata);
            actions.splice(1..1, [Action::Protocol(metadata.protocol()), Action::MetaData(metadata)]);
        } else if let Some(current) = current_metadata
            && !actions.iter().any(|action| matches!(action, Action::MetaData(_)))
            && let Some(metadata) = current.with_fields(fields)?
        {
            actions.insert(1, Action::MetaData(metadata));
        }
        action::encode(actions, version)
    }

    /// Returns the metadata of a new table.
    pub(super) fn new_metadata(&self, now_ms: i64) -> Metadata {
        let metadata = Metadata::for_new_table(self.config.log_retention, now_ms);
        if self.protects.load(Ordering::Relaxed) {
            metadata.protected(self.config.file_retention)
        } else {
            metadata
        }
    }

    fn unconfirmed(&self, reason: String) -> Error {
        Error::Unconfirmed { tenant: self.tenant.clone(), limit: self.config.commit_timeout, reason }
    }
}
