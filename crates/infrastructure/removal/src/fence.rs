//! Orders a delete request after the pushes that precede it, and before those that follow it.
//!
//! Distributors stamp pushes by their own clocks, which may be skewed or corrected. So a request applies up to
//! a second, its *fence*, that is taken from the stamps themselves, as in a hybrid logical clock (Kulkarni et
//! al., 2014). Both steps go to a read quorum of ingesters, which overlaps the write quorum of every push.

use std::time::Duration;

use futures::TryFutureExt as _;
use skald_cluster::View;
use skald_cluster::calls::{QuorumOptions, call_quorum};
use skald_model::{Error, Result, TenantId};
use skald_rpc::ingester::ReceiveTimes;

/// An ingester that takes longer counts as missing.
const INGESTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a Unix second that is not before the stamp of any acknowledged, unflushed push.
///
/// It is also not before the slowest clock of the ingesters and of this process, which reads `now`. That covers
/// the old pushes of an ingester that was forgotten and returns.
pub(crate) async fn after_unflushed(view: &View, tenant: &TenantId, now: i64) -> Result<i64> {
    let responses = call_read_quorum(view, tenant, None).await?;
    let slowest_clock = responses.iter().map(|times| times.now).fold(now, i64::min);
    Ok(responses.iter().map(|times| times.latest_stamp).fold(slowest_clock, i64::max))
}

/// Ensures that all pushes from now on are stamped after `fence`. The request must be committed, so that
/// ingesters that start later find it.
pub(crate) async fn raise(view: &View, tenant: &TenantId, fence: i64) -> Result<()> {
    call_read_quorum(view, tenant, Some(fence)).await?;
    Ok(())
}

async fn call_read_quorum(view: &View, tenant: &TenantId, fence: Option<i64>) -> Result<Vec<ReceiveTimes>> {
    let calls = view.ingesters().iter().map(|member| member.service.fence(tenant.clone(), fence));
    // Any failure makes an ingester count as missing.
    let calls = calls.map(|call| call.map_err(|error| Error::unavailable(error.message)));
    let options = QuorumOptions { timeout: INGESTER_TIMEOUT, allows_partial: true };

    let mut responses = Vec::new();
    let mut missing = Vec::new();
    for (index, result) in call_quorum(view, calls.enumerate(), options).await {
        match result {
            Ok(times) => responses.push(times),
            Err(_) => missing.push(index),
        }
    }

    if !view.has_read_quorum_without(missing.iter().copied()) {
        let absent = view.absent().iter().map(|ingester| ingester.name.as_str());
        let names: Vec<_> =
            absent.chain(missing.iter().map(|index| view.ingesters()[*index].name.as_str())).collect();
        return Err(Error::unavailable(format!(
            "too few ingesters respond to tell earlier pushes from later ones (missing: {}); retry the request",
            names.join(", ")
        )));
    }
    Ok(responses)
}
