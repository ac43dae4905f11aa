//! Asks the ingesters which streams have new entries.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use skald_model::Error;
use skald_rpc::ingester::Arrivals;
use tokio::time::Instant;

use crate::context::Context;

/// How far the first poll of an ingester looks back. That is all it remembers.
const FIRST_LOOKBACK: Duration = Duration::from_hours(1);
/// An ingester that takes longer is asked about the same time again in the next poll.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);
/// Allows for the time that a request takes to arrive.
pub(crate) const OVERLAP: Duration = TIMEOUT;

/// What has arrived since the last poll. Replicas report the same.
pub(crate) struct Poll {
    pub(crate) arrivals: Vec<Arrivals>,
    /// Whether an ingester has left or restarted, so that some of it is only in the tables.
    pub(crate) has_gap: bool,
    /// For how long the slowest ingester has not answered.
    pub(crate) delay: Duration,
}

#[derive(Default)]
pub(crate) struct ArrivalPoller {
    /// When the last successful poll of each ingester began.
    polled: BTreeMap<String, Instant>,
    /// When the last poll began that all of them answered.
    completed: Option<Instant>,
}

impl ArrivalPoller {
    pub(crate) async fn poll(&mut self, context: &Context) -> Poll {
        let start = Instant::now();
        let view = context.view();
        let ingesters = view.ingesters();
        let known = self.polled.len();
        self.polled.retain(|name, _| ingesters.iter().any(|ingester| ingester.name == *name));

        let mut has_gap = self.polled.len() < known;
        let calls = ingesters.iter().map(|ingester| {
            let within = self
                .polled
                .get(&ingester.name)
                .map_or(FIRST_LOOKBACK, |polled| start - *polled + OVERLAP.min(context.interval));
            tokio::time::timeout(TIMEOUT, ingester.service.arrivals(within))
        });
        let responses = join_all(calls).await;

        let mut all = Vec::new();
        for (ingester, response) in ingesters.iter().zip(responses) {
            match response.unwrap_or_else(|_| Err(Error::unavailable(format!("no response in {TIMEOUT:?}"))))
            {
                Ok(arrivals) => {
                    self.polled.insert(ingester.name.clone(), start);
                    has_gap |= arrivals.has_gap;
                    all.extend(arrivals.tenants);
                }
                Err(error) => context.report(None, &format!("poll the ingester {}", ingester.name), &error),
            }
        }

        if ingesters.iter().all(|ingester| self.polled.get(&ingester.name) == Some(&start)) {
            self.completed = Some(start);
        }
        Poll { arrivals: all, has_gap, delay: self.completed.get_or_insert(start).elapsed() }
    }
}
