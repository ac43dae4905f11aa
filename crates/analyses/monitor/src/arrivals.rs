//! Asks the ingesters which tenants have pushed entries, and for which times.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use skald_model::Error;
use skald_rpc::ingester::Arrivals;
use tokio::time::Instant;

use crate::context::Context;

/// How far the first poll of an ingester looks back. It covers a restart or a handover.
const FIRST_LOOKBACK: Duration = Duration::from_mins(10);
/// An ingester that takes longer is asked about the same time again in the next poll.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Allows for the time that a request takes to arrive.
const OVERLAP: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct ArrivalPoller {
    /// When the last successful poll of each ingester began.
    polled: BTreeMap<String, Instant>,
}

impl ArrivalPoller {
    /// Returns what has arrived since the last poll. Replicas report the same ranges.
    pub(crate) async fn poll(&mut self, context: &Context) -> Vec<Arrivals> {
        let start = Instant::now();
        let view = context.view();
        let ingesters = view.ingesters();
        self.polled.retain(|name, _| ingesters.iter().any(|ingester| ingester.name == *name));

        let calls = ingesters.iter().map(|ingester| {
            let within =
                self.polled.get(&ingester.name).map_or(FIRST_LOOKBACK, |polled| start - *polled + OVERLAP);
            tokio::time::timeout(TIMEOUT, ingester.service.arrivals(within))
        });
        let responses = join_all(calls).await;

        let mut all = Vec::new();
        for (ingester, response) in ingesters.iter().zip(responses) {
            match response.unwrap_or_else(|_| Err(Error::unavailable(format!("no response in {TIMEOUT:?}"))))
            {
                Ok(arrivals) => {
                    self.polled.insert(ingester.name.clone(), start);
                    all.extend(arrivals);
                }
                Err(error) => context.report(None, &format!("poll the ingester {}", ingester.name), &error),
            }
        }
        all
    }
}
