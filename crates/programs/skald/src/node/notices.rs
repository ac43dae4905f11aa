//! Catches up with the commands that delete or restore a tenant while this process runs, or while it was down.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use prometheus::IntCounter;
use skald_auth::audit::{self, AuditLog};
use skald_ingester::Ingester;
use skald_model::TenantId;
use skald_runtime::Backoff;
use skald_storage::announcements::Listener;
use skald_storage::notice::{DeletedTenant, Notice, Notices, Reply};
use skald_storage::presence::Process;
use skald_storage::table::Catalog;
use tokio::time::Instant;

use super::context::NodeContext;
use super::roles::{Roles, RunningRole};

/// An attempt may flush all tenants, so it must not be repeated often.
const BACKOFF: Backoff = Backoff { min: Duration::from_secs(2), max: Duration::from_secs(300) };

/// Reads each new notice, and replies as `process`. Failures are retried after `period`.
pub(super) fn watch(context: &NodeContext, roles: &Roles, process: Process, period: Duration) -> Result<()> {
    let failures = IntCounter::new(
        "skald_tenant_notice_failures_total",
        "Failures to catch up with a deleted or restored tenant.",
    )?;
    context.registry.register(Box::new(failures.clone()))?;

    let watcher = Watcher {
        notices: Notices::new(context.catalog.store().clone()),
        catalogs: [context.catalog.clone()].into_iter().chain(context.archive.clone()).collect(),
        roles: roles.running.clone(),
        process,
        member: context.member_name().to_owned(),
        erased: Vec::new(),
        ingester: roles.handles.ingester.clone(),
        audit: context.audit.as_ref().map(|audit| audit.log.clone()),
        failures,
    };
    context.tasks.spawn_cancellable("notices", watcher.run(context.announcements.listen(), period));
    Ok(())
}

struct Watcher {
    notices: Notices,
    /// The tables, and the archive if this process writes to it.
    catalogs: Vec<Arc<Catalog>>,
    roles: Vec<Arc<dyn RunningRole>>,
    process: Process,
    member: String,
    /// The deletions that this process has caught up with.
    erased: Vec<DeletedTenant>,
    ingester: Option<Arc<Ingester>>,
    audit: Option<AuditLog>,
    failures: IntCounter,
}

/// How far a process has got with a notice.
struct Progress {
    notice: u64,
    /// Whether it has caught up with the tenant of the notice, and said so.
    has_replied: bool,
    failures: u32,
    /// `None` once it has also caught up with all earlier deletions.
    next_attempt: Option<Instant>,
}

impl Watcher {
    async fn run(mut self, mut listener: Listener, period: Duration) {
        let mut current: Option<Progress> = None;
        loop {
            let is_done = match self.notices.latest().await {
                Ok(Some(notice)) => {
                    current.take_if(|progress| progress.notice != notice.id);
                    let progress = current.get_or_insert(Progress {
                        notice: notice.id,
                        has_replied: false,
                        failures: 0,
                        next_attempt: Some(Instant::now()),
                    });
                    if progress.next_attempt.is_some_and(|due| due <= Instant::now()) {
                        self.attempt(&notice, progress).await;
                    }
                    progress.next_attempt.is_none()
                }
                Ok(None) => true,
                Err(error) => {
                    tracing::debug!(%error, "failed to check for notices");
                    false
                }
            };
            listener.changed_or_retry((!is_done).then_some(period)).await;
        }
    }

    async fn attempt(&mut self, notice: &Notice, progress: &mut Progress) {
        let mut errors = Vec::from_iter(self.audit_deletions().await.err());
        if !progress.has_replied {
            let answered = self.answer(notice).await;
            progress.has_replied = answered.is_ok();
            errors.extend(answered.err());
        }
        errors.extend(self.erase_missed(notice).await.err());

        progress.failures += 1;
        progress.next_attempt =
            (!errors.is_empty()).then(|| Instant::now() + BACKOFF.delay(progress.failures));
        for error in errors {
            self.failures.inc();
            let error = format!("{error:#}");
            tracing::error!(error, "failed to catch up with a deleted or restored tenant, will retry");
        }
    }

    /// Several servers may record the same deletion. Their events are equal, and so are stored once.
    async fn audit_deletions(&self) -> Result<()> {
        for deletion in self.notices.unaudited().await? {
            audit::record_tenant_deletion(
                self.audit.as_ref(),
                &deletion.tenant,
                &deletion.user,
                deletion.time,
            )
            .await?;
            // A process with read-only credentials leaves this to another.
            let _ = self.notices.mark_audited(&deletion).await;
        }
        Ok(())
    }

    /// Catches up with the tenant of `notice`, and keeps the command informed.
    async fn answer(&self, notice: &Notice) -> Result<()> {
        let tenant = TenantId::new(&notice.tenant)?;
        let mut reply = Reply {
            notice: notice.id,
            process: self.process.clone(),
            member: self.member.clone(),
            is_done: false,
            error: None,
            is_flushed: !self.ingester.as_ref().is_some_and(|ingester| ingester.has_unflushed(&tenant)),
        };
        // A process with read-only credentials cannot reply, and is not waited for.
        let is_awaited = notice.is_awaited && self.notices.reply(&reply).await.is_ok();

        let outcome = self.catch_up(notice).await;
        if is_awaited {
            reply.is_done = outcome.is_ok();
            reply.error = outcome.as_ref().err().map(|error| format!("{error:#}"));
            self.notices.reply(&reply).await?;
        }
        outcome
    }

    async fn catch_up(&self, notice: &Notice) -> Result<()> {
        let tenant = TenantId::new(&notice.tenant)?;
        if notice.is_deleted
            && let Some(deleted) = self.notices.deleted_tenant(&notice.tenant).await?
        {
            self.erase(&deleted).await?;
            if notice.is_awaited {
                tracing::info!(%tenant, "erased a deleted tenant");
            }
            return self.purge_disk_cache().await;
        }

        self.reload(&tenant).await?;
        self.roles.iter().for_each(|role| role.reload_tenant(&tenant));
        Ok(())
    }

    /// Catches up with the deletions whose notices this process has missed. One that fails does not hold up the others.
    async fn erase_missed(&mut self, notice: &Notice) -> Result<()> {
        let mut missed = self.notices.deleted_tenants().await?;
        self.erased.retain(|deleted| missed.contains(deleted));
        missed.retain(|deleted| !self.erased.contains(deleted));
        if notice.is_deleted {
            missed.retain(|deleted| deleted.tenant != notice.tenant);
        }
        if missed.is_empty() {
            return Ok(());
        }

        let mut outcome = self.purge_disk_cache().await;
        for deleted in missed {
            match self.erase(&deleted).await {
                Ok(()) => self.erased.push(deleted),
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    async fn purge_disk_cache(&self) -> Result<()> {
        Ok(self.catalogs[0].purge_disk_cache().await?)
    }

    async fn erase(&self, deleted: &DeletedTenant) -> Result<()> {
        let tenant = TenantId::new(&deleted.tenant)?;
        self.reload(&tenant).await?;
        for role in &self.roles {
            role.erase_tenant(&tenant, deleted).await?;
        }
        Ok(())
    }

    async fn reload(&self, tenant: &TenantId) -> Result<()> {
        for catalog in &self.catalogs {
            catalog.reload(tenant).await?;
        }
        Ok(())
    }
}
