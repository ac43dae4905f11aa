//! Bringing a commit into the table.
//!
//! One loop for all kinds: take the newest snapshot known, ask the commit whether it is done, in conflict or
//! still open, and if it is open, put it under the next number. After any answer but success, read on and
//! ask again. A put that was thought lost can only land on the number it was meant for, and that number is
//! either still free, and then tried again, or taken, and then read.

use std::sync::Arc;

use bytes::Bytes;
use object_store::{ObjectStore, PutMode, PutOptions};

use super::{TenantTable, milliseconds, now};
use crate::store::is_full;
use crate::store::retry::{Retries, RetryPolicy};
use crate::table::action::{self, Action, Metadata, Protocol};
use crate::table::commit::{Commit, CommitReceipt, CommitState};
use crate::table::entry::NewBlock;
use crate::table::error::{Error, Result};
use crate::table::paths::commit_path;
use crate::table::snapshot::{NO_VERSION, Snapshot};

impl TenantTable {
    /// Brings `commit` into the table, within the time that the configuration gives it.
    pub(in crate::table) async fn commit(&self, commit: &impl Commit) -> Result<CommitReceipt> {
        for block in commit.adds() {
            block.check().map_err(|reason| Error::InvalidBlock { path: block.path.clone(), reason })?;
        }
        let timer = self.metrics.commit_seconds.start_timer();
        let mut last_failure = "other commits took all the time".to_owned();
        let attempts = self.commit_in_turn(commit, &mut last_failure);
        let result = match tokio::time::timeout(self.config.commit_timeout, attempts).await {
            Ok(result) => result,
            Err(_) => Err(self.unconfirmed(last_failure)),
        };
        match &result {
            Ok(receipt) => {
                timer.observe_duration();
                if !receipt.already {
                    self.write_head(&receipt.snapshot).await;
                }
            }
            Err(_) => {
                timer.stop_and_discard();
            }
        }
        if matches!(result, Err(Error::Unconfirmed { .. })) {
            self.metrics.commits_unconfirmed.inc();
        }
        result
    }

    /// Waits for this process's other commits to the table, then tries until the outcome is known. `last_failure` is always the
    /// latest reason for another try; a caller that gives up reports it.
    async fn commit_in_turn(&self, commit: &impl Commit, last_failure: &mut String) -> Result<CommitReceipt> {
        let _turn = self.committing.lock().await;
        *last_failure = "the store has not answered".to_owned();
        let policy = RetryPolicy { elapsed_max: self.config.commit_timeout, ..Default::default() };
        let mut retries = Retries::new(policy);
        let (mut tried, mut raced) = (false, false);
        loop {
            let known = self.known().filter(|k| !tried && k.version >= commit.base_version());
            let snapshot = match known {
                Some(known) => Ok(known),
                None => self.refresh().await,
            };
            match snapshot {
                // Until the log can be read, the state of the commit is not known.
                Err(e @ Error::Store { .. }) => *last_failure = e.to_string(),
                Err(e) => return Err(e),
                Ok(snapshot) => match commit.state(&snapshot) {
                    CommitState::Done => return Ok(CommitReceipt { snapshot, already: !tried }),
                    CommitState::Conflict(reason) => {
                        return Err(Error::Conflict { tenant: self.tenant.clone(), reason });
                    }
                    CommitState::Open => match self.attempt(commit, &snapshot).await? {
                        Ok(snapshot) => return Ok(CommitReceipt { snapshot, already: false }),
                        Err(e) if is_full(&e) => return Err(self.unconfirmed(e.to_string())),
                        Err(e) => {
                            *last_failure = e.to_string();
                            raced = matches!(e, object_store::Error::AlreadyExists { .. });
                        }
                    },
                },
            }
            let first_race = raced && !tried;
            tried = true;
            self.metrics.commit_retries.inc();
            tracing::debug!(tenant = %self.tenant, reason = %last_failure, "committing again");
            // Others may have committed since this process last looked; that is no reason to wait yet.
            if !first_race && !retries.pause().await {
                return Err(self.unconfirmed(std::mem::take(last_failure)));
            }
        }
    }

    /// Puts the commit under the number after `base`. The inner error says that it is not known to have
    /// happened.
    async fn attempt(
        &self,
        commit: &impl Commit,
        base: &Snapshot,
    ) -> Result<std::result::Result<Arc<Snapshot>, object_store::Error>> {
        let begun = now();
        let (version, now_ms) = (base.version + 1, milliseconds(begun.1));
        let known = base.metadata.as_deref();
        let bytes = self.encode((version, known), commit.actions(base, now_ms), commit.adds(), now_ms)?;
        // The changes are read from the text that others read.
        let changes = self.decode(version, &bytes)?.changes;
        let options = PutOptions { mode: PutMode::Create, ..Default::default() };
        if let Err(e) = self.store.put_opts(&commit_path(&self.path, version), bytes.into(), options).await {
            return Ok(Err(e));
        }
        // A reader may have been faster and have published a later version; that one has the commit too.
        Ok(Ok(self.publish(Arc::new(base.after(&[changes])), begun, NO_VERSION)))
    }

    /// The text of commit `version` with these actions. The first commit also says what the table is, and a later one does if the
    /// blocks in `adds` have fields that the table has no columns for. `known` is what the table was before.
    pub(super) fn encode(
        &self,
        (version, known): (i64, Option<&Metadata>),
        actions: serde_json::Result<Vec<Action>>,
        adds: &[NewBlock],
        now_ms: i64,
    ) -> Result<Bytes> {
        let encode = || {
            let mut actions = actions?;
            let fields = adds.iter().flat_map(|block| &block.summary.fields);
            if version == 0 {
                let hours = self.config.log_retention.as_secs() / 3600;
                let metadata = Metadata::of_new_table(hours, now_ms);
                let metadata = metadata.with_fields(fields)?.unwrap_or(metadata);
                actions
                    .splice(1..1, [Action::Protocol(Protocol::of_new_table()), Action::MetaData(metadata)]);
            } else if let Some(metadata) = known.map(|known| known.with_fields(fields)).transpose()?.flatten()
            {
                actions.insert(1, Action::MetaData(metadata));
            }
            action::encode(actions, version)
        };
        encode().map_err(|e: serde_json::Error| Error::Encode {
            file: "a commit",
            tenant: self.tenant.clone(),
            reason: e.to_string(),
        })
    }

    fn unconfirmed(&self, reason: String) -> Error {
        Error::Unconfirmed { tenant: self.tenant.clone(), limit: self.config.commit_timeout, reason }
    }
}
