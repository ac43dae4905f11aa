//! Orders pushes after the delete requests that precede them, whatever the distributors' clocks say.
//!
//! A delete request applies to the pushes whose stamps are not after the second in which it was accepted. A
//! tenant's fence is that second for its latest request.
//!
//! For example, after a request at second 100, a distributor with a slow clock may stamp a new push with 99, and
//! the request would wrongly delete that push. The ingester therefore rejects stamps up to the fence, and the
//! distributor sends the push again with the stamp 101. See `docs/internals/deletes.md`.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use skald_model::time::SECOND;
use skald_model::{Error, Kind, PushStamp, Result};
use skald_runtime::Tasks;
use tokio::sync::OnceCell;

use crate::core::Core;
use crate::flush::backoff;
use crate::tenant::Tenant;

/// How long a tenant's first push waits for the fence. Pushes must go on during an outage of the object store.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// A tenant's fence.
#[derive(Debug, Default)]
pub(crate) struct Fence {
    /// In Unix seconds; 0 if the tenant has no delete request.
    second: AtomicI64,
    first_load: OnceCell<()>,
}

impl Fence {
    pub(crate) fn raise(&self, second: i64) {
        self.second.fetch_max(second, Ordering::AcqRel);
    }
}

/// Reads the fence from the table before the tenant's first push, because the ingester may have started after
/// the last delete request.
pub(crate) async fn load_once(core: &Arc<Core>, tenant: &Arc<Tenant>, tasks: &Tasks) {
    tenant.fence.first_load.get_or_init(|| load_or_retry_later(core, tenant, tasks)).await;
}

async fn load_or_retry_later(core: &Arc<Core>, tenant: &Arc<Tenant>, tasks: &Tasks) {
    if let Err(error) = load(core, tenant, LOAD_TIMEOUT).await {
        tracing::debug!(tenant = %tenant.id, %error, "failed to read delete requests, will retry");
        tasks.spawn_cancellable("ingester-fence", retry_load(core.clone(), tenant.clone()));
    }
}

/// Reads the fence until that succeeds, or until the tenant is evicted.
async fn retry_load(core: Arc<Core>, tenant: Arc<Tenant>) {
    for failures in 1.. {
        if load(&core, &tenant, Duration::MAX).await.is_ok() || tenant.lock().is_retired() {
            return;
        }
        tokio::time::sleep(backoff(&core.config).delay(failures)).await;
    }
}

/// Raises the fence to the latest delete request in the tenant's table.
pub(crate) async fn load(core: &Core, tenant: &Tenant, timeout: Duration) -> Result<()> {
    let Ok(fence) = tokio::time::timeout(timeout, core.table.delete_fence(&tenant.id)).await else {
        return Err(Error::new(
            Kind::Timeout,
            format!("the object store did not respond within {timeout:?}"),
        ));
    };
    tenant.fence.raise(fence?);
    Ok(())
}

/// Checks the receive time that the distributor gave a push.
///
/// # Errors
/// - `Kind::Unavailable` if the stamp is more than one `flush_interval` off this ingester's clock, because
///   replicas schedule their flushes by the stamps. If the fence is in the future, stamps up to the second after
///   the fence are exempt, because no push could be accepted otherwise.
/// - `Kind::StaleStamp` if the stamp is not after the fence.
pub(crate) fn check_stamp(core: &Core, tenant: &Tenant, stamp: &PushStamp) -> Result<()> {
    let fence = tenant.fence.second.load(Ordering::Acquire);
    let now = core.clock.now().div_euclid(SECOND);

    let skew = stamp.second.abs_diff(now);
    let max_skew = core.config.flush_interval.as_secs().max(1);
    let is_advanced_by_fence = (now..=fence.saturating_add(1)).contains(&stamp.second);
    if skew > max_skew && !is_advanced_by_fence {
        return Err(Error::unavailable(format!(
            "push stamp differs from the ingester's clock by {skew} s, maximum is {max_skew} s \
             (ingester.flush_interval); check for clock skew between distributors and ingesters"
        )));
    }

    if fence > 0 && stamp.second <= fence {
        let fence = u32::try_from(fence).unwrap_or(u32::MAX);
        return Err(Error::new(Kind::StaleStamp(fence), "push raced with delete requests; retry the push"));
    }
    Ok(())
}
