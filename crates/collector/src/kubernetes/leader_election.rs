//! Leader election among collectors with a Kubernetes `Lease`, as in client-go's `leaderelection` package.

use std::sync::Arc;
use std::time::Duration;

use http::{Method, StatusCode};
use serde::{Deserialize, Serialize};
use skald_gotext::{Time, layout};
use skald_kubernetes::{Client, Error, Metadata};
use skald_model::Timestamp;
use skald_runtime::{Clock as _, SystemClock};
use tokio::time::Instant;

/// A lease expires if the leader does not renew it for this long.
const LEASE_DURATION: Duration = Duration::from_secs(15);

/// Interval between attempts to acquire or renew the lease.
const RETRY_PERIOD: Duration = Duration::from_secs(4);

/// Annotation that passes the watermark to the next leader. The watermark is the timestamp up to which the
/// work is complete.
const WATERMARK_ANNOTATION: &str = "skald-collector/done-until";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Lease {
    api_version: String,
    kind: String,
    metadata: Metadata,
    spec: LeaseSpec,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct LeaseSpec {
    holder_identity: Option<String>,
    lease_duration_seconds: Option<u64>,
    acquire_time: Option<String>,
    renew_time: Option<String>,
    lease_transitions: Option<u64>,
}

/// A candidate in the leader election.
pub(crate) struct LeaderElector {
    pub(crate) client: Arc<Client>,
    pub(crate) namespace: String,
    pub(crate) lease_name: String,
    /// Must be unique among all candidates.
    pub(crate) identity: String,
}

impl LeaderElector {
    /// Waits until this collector is the leader. Returns the watermark of the previous leaders, if any.
    /// Cancel safe.
    pub(crate) async fn acquire(&self) -> Option<Timestamp> {
        // To tolerate clock skew, expiry is measured locally, from when this process last observed a change.
        let mut observed: Option<(Lease, Instant)> = None;
        loop {
            match self.get_lease().await {
                Ok(None) => match self.create_lease().await {
                    Ok(()) => return None,
                    Err(error) => self.log_error(&error),
                },
                Ok(Some(lease)) => {
                    let observed_at = match &observed {
                        Some((previous, observed_at)) if *previous == lease => *observed_at,
                        _ => Instant::now(),
                    };
                    if lease.can_acquire(&self.identity, observed_at.elapsed()) {
                        let watermark = lease
                            .metadata
                            .annotations
                            .get(WATERMARK_ANNOTATION)
                            .and_then(|value| value.parse().ok());
                        match self.update_lease(lease.clone(), watermark).await {
                            Ok(()) => return watermark,
                            Err(error) => self.log_error(&error),
                        }
                    }
                    observed = Some((lease, observed_at));
                }
                Err(error) => self.log_error(&error),
            }
            tokio::time::sleep(RETRY_PERIOD).await;
        }
    }

    /// Renews the lease until leadership is lost. Each renewal stores the current result of `watermark`.
    pub(crate) async fn renew_until_lost(&self, watermark: impl Fn() -> Option<Timestamp>) {
        let mut last_renewal = Instant::now();
        while last_renewal.elapsed() < LEASE_DURATION - RETRY_PERIOD {
            tokio::time::sleep(RETRY_PERIOD).await;
            let result = match self.get_lease().await {
                Ok(Some(lease)) if lease.is_held_by(&self.identity) => {
                    self.update_lease(lease, watermark()).await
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
        if error.status() != Some(StatusCode::CONFLICT) {
            tracing::warn!(lease = self.lease_name, %error, "failed to acquire or renew lease, will retry");
        }
    }

    fn leases_path(&self) -> String {
        format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases", self.namespace)
    }

    async fn get_lease(&self) -> Result<Option<Lease>, Error> {
        let path = format!("{}/{}", self.leases_path(), self.lease_name);
        match self.client.request(Method::GET, &path, None::<&()>).await {
            Err(error) if error.status() == Some(StatusCode::NOT_FOUND) => Ok(None),
            result => result.map(Some),
        }
    }

    async fn create_lease(&self) -> Result<(), Error> {
        let mut lease = Lease {
            api_version: "coordination.k8s.io/v1".into(),
            kind: "Lease".into(),
            metadata: Metadata {
                name: self.lease_name.clone(),
                namespace: self.namespace.clone(),
                ..Metadata::default()
            },
            spec: LeaseSpec::default(),
        };
        lease.set_holder(&self.identity, None);
        self.client.request::<Lease>(Method::POST, &self.leases_path(), Some(&lease)).await.map(drop)
    }

    /// Updates the lease with this collector as its holder. Fails with a conflict if it was modified
    /// concurrently.
    async fn update_lease(&self, mut lease: Lease, watermark: Option<Timestamp>) -> Result<(), Error> {
        lease.set_holder(&self.identity, watermark);
        let path = format!("{}/{}", self.leases_path(), self.lease_name);
        self.client.request::<Lease>(Method::PUT, &path, Some(&lease)).await.map(drop)
    }
}

impl Lease {
    fn is_held_by(&self, identity: &str) -> bool {
        self.spec.holder_identity.as_deref() == Some(identity)
    }

    /// Returns `true` if the lease has no holder, is already held by `identity`, or has expired.
    fn can_acquire(&self, identity: &str, unchanged_for: Duration) -> bool {
        let duration = self.spec.lease_duration_seconds.map_or(LEASE_DURATION, Duration::from_secs);
        let has_holder = self.spec.holder_identity.as_deref().is_some_and(|holder| !holder.is_empty());
        !has_holder || self.is_held_by(identity) || unchanged_for > duration
    }

    fn set_holder(&mut self, identity: &str, watermark: Option<Timestamp>) {
        let now = Time::from_nanos(i128::from(SystemClock.now()));
        let now = Some(layout::format(&now, "2006-01-02T15:04:05.000000Z07:00"));
        if !self.is_held_by(identity) {
            self.spec.acquire_time = now.clone();
            self.spec.lease_transitions = Some(self.spec.lease_transitions.map_or(0, |count| count + 1));
        }
        self.spec.renew_time = now;
        self.spec.holder_identity = Some(identity.to_owned());
        self.spec.lease_duration_seconds = Some(LEASE_DURATION.as_secs());
        if let Some(watermark) = watermark {
            self.metadata.annotations.insert(WATERMARK_ANNOTATION.into(), watermark.to_string());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_expires_without_renewal() {
        let mut lease = Lease::default();
        assert!(lease.can_acquire("b", Duration::ZERO));
        lease.set_holder("a", Some(5));
        assert!(lease.can_acquire("a", Duration::ZERO));
        assert!(!lease.can_acquire("b", LEASE_DURATION));
        assert!(lease.can_acquire("b", LEASE_DURATION + Duration::from_secs(1)));
        lease.set_holder("b", None);
        assert_eq!(
            (lease.spec.lease_transitions, lease.metadata.annotations[WATERMARK_ANNOTATION].as_str()),
            (Some(1), "5")
        );
    }
}
