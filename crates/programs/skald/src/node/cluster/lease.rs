//! Keeps a query frontend from trusting its view after a stall.
//!
//! A new ingester waits only for the query frontends that it sees alive. A frontend that was frozen may therefore have missed an
//! ingester that holds entries by now. Its view has a *lease*, which it renews for as long as it runs without interruption. Once the
//! lease has expired, queries wait until the registry has been listed again.

use std::time::Duration;

use skald_cluster::Topology;
use tokio::time::{Instant, Interval};

/// Shorter than the default of `ingester.lifecycler.join_after`, for which a new ingester waits in any case.
const LEASE: Duration = Duration::from_secs(2);
/// The time from a listing to the first renewal, in which the new view is published.
const PUBLISH_DELAY: Duration = Duration::from_millis(500);

/// Renews the lease of `topology` until the future is dropped, and calls `list_registry` after each stall.
pub(super) async fn maintain<F: Future<Output = ()>>(topology: &Topology, list_registry: impl Fn() -> F) {
    let mut checks = skald_cluster::prober::checks();
    loop {
        until_stall(&mut checks, |now| topology.renew_lease(now + LEASE)).await;
        tracing::info!("this process was stalled, so queries wait for a new listing of the ingesters");
        loop {
            // A listing from before another stall is no better than the old one.
            tokio::select! {
                biased;
                () = until_stall(&mut checks, |_| {}) => {}
                () = list_registry() => break,
            }
        }
    }
}

/// Calls `on_tick` at each of the `checks` after [`PUBLISH_DELAY`], and returns when two are further apart than the lease.
async fn until_stall(checks: &mut Interval, on_tick: impl Fn(Instant)) {
    let started = Instant::now();
    let mut last_tick = started;
    loop {
        checks.tick().await;
        let now = Instant::now();
        if now - last_tick >= LEASE {
            return;
        }
        if now - started >= PUBLISH_DELAY {
            on_tick(now);
        }
        last_tick = now;
    }
}

#[cfg(test)]
mod tests {
    use skald_cluster::View;
    use tokio::sync::Semaphore;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn queries_fail_after_a_stall_until_the_registry_is_listed() {
        let topology = Topology::new(View::new(Vec::new(), Vec::new(), 1));
        let listings = Semaphore::new(0);
        let list_registry = || async { listings.acquire().await.unwrap().forget() };
        let queries = async {
            sleep(LEASE * 3).await;
            assert!(topology.leased_view().await.is_ok());
            tokio::time::advance(LEASE * 3).await;
            assert!(topology.leased_view().await.is_err());
            listings.add_permits(1);
            assert!(topology.leased_view().await.is_ok());
        };
        tokio::select! {
            () = maintain(&topology, list_registry) => unreachable!(),
            () = queries => {}
        }
    }
}
