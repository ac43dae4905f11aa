//! Delete requests. A *related* one erases lines that events may quote, and an *unrelated* one erases those of a service.

use std::time::Duration;

use skald_model::{Result, TenantId};
use tokio::time::sleep;

use super::events::{self, Event};
use super::rulers::Rulers;
use crate::Cluster;

/// The text of the lines that a related request erases.
pub(super) const SECRET: &str = "customer 77";
/// The time in which a monitor notices a request, even in an idle tenant.
const NOTICE: Duration = Duration::from_mins(6);

/// Erases the lines with the [`SECRET`] in all streams of the first tenant.
pub(super) async fn erase_secret(cluster: &Cluster) {
    submit(cluster, &format!(r#"{{service_name=~".+"}} |= "{SECRET}""#)).await;
}

/// Erases an app that has no runs.
pub(super) async fn erase_unrelated_app(cluster: &Cluster) {
    submit(cluster, r#"{app="billing"}"#).await;
}

async fn submit(cluster: &Cluster, query: &str) {
    // The trace has each failure.
    while cluster.delete(query).await.is_err() {
        sleep(Duration::from_secs(5)).await;
    }
}

/// Returns a violation if an acknowledged event is gone. No related request may have been made.
pub(super) fn check_kept(written: &[Event], stored: &[Event]) -> Option<String> {
    let is_stored = |event: &Event| {
        stored
            .iter()
            .any(|other| other.time == event.time && other.run == event.run && other.kind == event.kind)
    };
    let mut changes = written.iter().filter(|event| event.kind != "ongoing" && !event.is_unacknowledged);
    let lost = changes.find(|event| !is_stored(event))?;
    Some(format!("no request has concerned the event \"{lost}\" of {}, but it is gone", lost.run))
}

/// Erases the service, and returns a violation unless the runs are left alone. They must all have ended, and `stored` are their events.
pub(super) async fn check_unrelated(
    cluster: &Cluster,
    rulers: &Rulers,
    tenants: &[TenantId],
    stored: &[Event],
) -> Result<Option<String>> {
    let examinations = rulers.examinations();
    submit(cluster, r#"{app="ranker"}"#).await;
    sleep(NOTICE).await;

    let examined = rulers.examinations() - examinations;
    Ok(if events::stored(cluster, tenants).await? != stored {
        Some("an unrelated delete request has changed the events".to_owned())
    } else {
        (examined > 0.0).then(|| format!("an unrelated delete request has caused {examined} examinations"))
    })
}
