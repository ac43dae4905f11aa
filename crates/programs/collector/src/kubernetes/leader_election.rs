//! Leader election among collectors with a Kubernetes `Lease`, as in client-go's `leaderelection` package.
//!
//! The leader collects the cluster's events, and reports on its Jobs. The lease also stores watermarks, so that the next leader can
//! resume there.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff;
use kube::api::PostParams;
use kube::{Api, ResourceExt as _};
use skald_kubernetes::{Error, with_timeout};
use skald_model::Timestamp;
use skald_runtime::{Clock as _, SystemClock};
use tokio::time::Instant;

/// A lease expires if the leader does not renew it for this long.
const LEASE_DURATION: Duration = Duration::from_secs(15);

/// Interval between attempts to acquire or renew the lease.
const RETRY_PERIOD: Duration = Duration::from_secs(4);

/// The lease annotations that hold the watermarks, in nanoseconds since the Unix epoch.
const EVENTS_ANNOTATION: &str = "skald-collector/done-until";
const JOBS_ANNOTATION: &str = "skald-collector/jobs-done-until";

/// Up to when the leaders' entries are acknowledged. Storing `None` keeps the stored value.
#[derive(Clone, Copy, Default)]
pub(crate) struct Watermarks {
    pub(crate) events: Option<Timestamp>,
    pub(crate) jobs: Option<Timestamp>,
}

/// A candidate in the leader election.
pub(crate) struct LeaderElector {
    pub(crate) leases: Api<Lease>,
    pub(crate) lease_name: String,
    /// Must be unique among all candidates.
    pub(crate) identity: String,
}

/// A version of the lease, and when this process first saw it. Expiry is measured from that local time
/// instead of the lease's own timestamps, so clock skew between nodes does not matter.
struct Observation {
    lease: Lease,
    since: Instant,
}

/// The outcome of one attempt to become the leader.
enum Attempt {
    Acquired(Watermarks),
    HeldByOther,
}

impl LeaderElector {
    /// Waits until this collector is the leader. Returns the previous leaders' watermarks. Cancel safe.
    pub(crate) async fn acquire(&self) -> Watermarks {
        let mut observed = None;
        loop {
            match self.try_acquire(&mut observed).await {
                Ok(Attempt::Acquired(watermarks)) => return watermarks,
                Ok(Attempt::HeldByOther) => {}
                Err(error) => self.log_error(&error),
            }
            tokio::time::sleep(RETRY_PERIOD).await;
        }
    }

    async fn try_acquire(&self, observed: &mut Option<Observation>) -> Result<Attempt, Error> {
        let Some(lease) = self.get_lease().await? else {
            self.create_lease().await?;
            return Ok(Attempt::Acquired(Watermarks::default()));
        };

        let since = match observed {
            Some(previous) if previous.lease == lease => previous.since,
            _ => Instant::now(),
        };
        *observed = Some(Observation { lease: lease.clone(), since });
        if !can_acquire(&lease, &self.identity, since.elapsed()) {
            return Ok(Attempt::HeldByOther);
        }

        let read = |name: &str| lease.annotations().get(name).and_then(|value| value.parse().ok());
        let watermarks = Watermarks { events: read(EVENTS_ANNOTATION), jobs: read(JOBS_ANNOTATION) };
        self.update_lease(lease, watermarks).await?;
        Ok(Attempt::Acquired(watermarks))
    }

    /// Renews the lease until leadership is lost. Each renewal stores the current result of `watermarks`.
    pub(crate) async fn renew_until_lost(&self, watermarks: impl Fn() -> Watermarks) {
        let mut last_renewal = Instant::now();
        // Step down one retry period before the lease expires for the other candidates.
        while last_renewal.elapsed() < LEASE_DURATION - RETRY_PERIOD {
            tokio::time::sleep(RETRY_PERIOD).await;

            let result = match self.get_lease().await {
                Ok(Some(lease)) if is_held_by(&lease, &self.identity) => {
                    self.update_lease(lease, watermarks()).await
                }
                Ok(_) => break,
                Err(error) => Err(error),
            };
            match result {
                Ok(()) => last_renewal = Instant::now(),
                Err(error) => self.log_error(&error),
            }
        }

        tracing::warn!(lease = self.lease_name, "lost leadership for collecting Kubernetes events");
    }

    fn log_error(&self, error: &Error) {
        // A conflict is expected: another candidate won the race.
        if error.status != Some(http::StatusCode::CONFLICT.as_u16()) {
            tracing::warn!(lease = self.lease_name, %error, "failed to acquire or renew lease, will retry");
        }
    }

    async fn get_lease(&self) -> Result<Option<Lease>, Error> {
        with_timeout(self.leases.get_opt(&self.lease_name)).await
    }

    async fn create_lease(&self) -> Result<(), Error> {
        let mut lease = Lease::default();
        lease.metadata.name = Some(self.lease_name.clone());
        set_holder(&mut lease, &self.identity, Watermarks::default());
        with_timeout(self.leases.create(&PostParams::default(), &lease)).await?;
        Ok(())
    }

    /// Updates the lease with this collector as its holder. A concurrent modification causes a conflict.
    async fn update_lease(&self, mut lease: Lease, watermarks: Watermarks) -> Result<(), Error> {
        set_holder(&mut lease, &self.identity, watermarks);
        with_timeout(self.leases.replace(&self.lease_name, &PostParams::default(), &lease)).await?;
        Ok(())
    }
}

fn is_held_by(lease: &Lease, identity: &str) -> bool {
    lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_deref()) == Some(identity)
}

/// Returns `true` if the lease has no holder, is already held by `identity`, or has expired.
fn can_acquire(lease: &Lease, identity: &str, unchanged_for: Duration) -> bool {
    let Some(spec) = &lease.spec else { return true };
    let seconds = spec.lease_duration_seconds.and_then(|seconds| u64::try_from(seconds).ok());
    spec.holder_identity.as_deref().is_none_or(|holder| holder.is_empty() || holder == identity)
        || unchanged_for > seconds.map_or(LEASE_DURATION, Duration::from_secs)
}

fn set_holder(lease: &mut Lease, identity: &str, watermarks: Watermarks) {
    let now = jiff::Timestamp::from_nanosecond(SystemClock.now().into()).ok().map(MicroTime);
    let is_transition = !is_held_by(lease, identity);

    let spec = lease.spec.get_or_insert_default();
    if is_transition {
        spec.acquire_time = now.clone();
        spec.lease_transitions = Some(spec.lease_transitions.map_or(0, |count| count.saturating_add(1)));
    }
    spec.renew_time = now;
    spec.holder_identity = Some(identity.to_owned());
    spec.lease_duration_seconds = Some(LEASE_DURATION.as_secs() as i32);

    for (name, watermark) in [(EVENTS_ANNOTATION, watermarks.events), (JOBS_ANNOTATION, watermarks.jobs)] {
        lease.annotations_mut().extend(watermark.map(|time| (name.to_owned(), time.to_string())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_expires_without_renewal() {
        let mut lease = Lease::default();
        assert!(can_acquire(&lease, "b", Duration::ZERO));
        // `a` takes the lease and stores the watermark 5.
        set_holder(&mut lease, "a", Watermarks { events: Some(5), jobs: None });
        assert!(can_acquire(&lease, "a", Duration::ZERO));
        assert!(!can_acquire(&lease, "b", LEASE_DURATION));
        assert!(can_acquire(&lease, "b", LEASE_DURATION + Duration::from_secs(1)));
        // `b` takes over without a watermark of its own, so the stored one remains.
        set_holder(&mut lease, "b", Watermarks::default());
        assert_eq!(lease.spec.as_ref().unwrap().lease_transitions, Some(1));
        assert_eq!(lease.annotations()[EVENTS_ANNOTATION], "5");
    }
}
