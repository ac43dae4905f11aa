//! The simulated network: injects latency, request and response loss, partitions, and process freezes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skald_ingester::Ingester;
use skald_model::{Error, Kind, Result};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::rng;
use crate::trace::{Trace, trace_event};

pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Fault injection probabilities for each call, from 0 to 1.
#[derive(Clone, Copy, Debug, Default)]
pub struct NetworkFaults {
    /// Probability that the request is dropped.
    pub request_loss: f64,
    /// Probability that the request is executed but its response is dropped.
    pub response_loss: f64,
    /// Probability, in each direction, of a latency of up to 3 s instead of 20 ms.
    pub slow_calls: f64,
}

/// Handle to the network. Clones share its state.
#[derive(Clone)]
pub(crate) struct Network(Arc<Inner>);

struct Inner {
    trace: Trace,
    faults: Mutex<NetworkFaults>,
    ingesters: Mutex<BTreeMap<String, Endpoint>>,
    /// Partitioned `(caller, ingester)` pairs.
    partitions: Mutex<Vec<(String, String)>>,
    /// The `(caller, ingester)` pairs that are partitioned in the direction of the responses only.
    one_way_partitions: Mutex<Vec<(String, String)>>,
    frozen: Mutex<BTreeSet<String>>,
    /// Notified when a process is thawed. Unlike a watch channel, `Notify` wakes waiters deterministically.
    thawed: Notify,
}

/// A running ingester that is reachable by name.
#[derive(Clone)]
struct Endpoint {
    service: Arc<Ingester>,
    /// Cancelled when the process stops.
    stopped: CancellationToken,
}

impl Network {
    pub(crate) fn new(trace: Trace) -> Self {
        Self(Arc::new(Inner {
            trace,
            faults: Mutex::default(),
            ingesters: Mutex::default(),
            partitions: Mutex::default(),
            one_way_partitions: Mutex::default(),
            frozen: Mutex::default(),
            thawed: Notify::new(),
        }))
    }

    pub(crate) fn set_faults(&self, faults: NetworkFaults) {
        *self.0.faults.lock() = faults;
    }

    /// Makes `service` reachable as `name` until `stopped` is cancelled.
    pub(crate) fn bind(&self, name: &str, service: Arc<Ingester>, stopped: CancellationToken) {
        self.0.ingesters.lock().insert(name.to_owned(), Endpoint { service, stopped });
    }

    /// Removes the endpoint `name` and aborts its in-flight calls.
    pub(crate) fn unbind(&self, name: &str) {
        if let Some(endpoint) = self.0.ingesters.lock().remove(name) {
            endpoint.stopped.cancel();
        }
    }

    /// Drops all messages between `caller` and `ingester`.
    pub(crate) fn partition(&self, caller: &str, ingester: &str) {
        self.0.partitions.lock().push((caller.to_owned(), ingester.to_owned()));
    }

    /// Drops the responses of `ingester` to `caller`.
    pub(crate) fn drop_responses(&self, caller: &str, ingester: &str) {
        self.0.one_way_partitions.lock().push((caller.to_owned(), ingester.to_owned()));
    }

    /// Clears all partitions and faults, and thaws all processes.
    pub(crate) fn heal(&self) {
        self.0.partitions.lock().clear();
        self.0.one_way_partitions.lock().clear();
        self.set_faults(NetworkFaults::default());
        self.0.frozen.lock().clear();
        self.0.thawed.notify_waiters();
    }

    /// Freezes or thaws a process. A frozen process blocks in [`Self::wait_until_thawed`].
    pub(crate) fn freeze(&self, name: &str, frozen: bool) {
        if frozen {
            self.0.frozen.lock().insert(name.to_owned());
        } else {
            self.0.frozen.lock().remove(name);
        }
        self.0.thawed.notify_waiters();
    }

    /// Waits until the process `name` is not frozen.
    pub(crate) async fn wait_until_thawed(&self, name: &str) {
        loop {
            let thawed = self.0.thawed.notified();
            if !self.0.frozen.lock().contains(name) {
                return;
            }
            thawed.await;
        }
    }

    /// Simulates an RPC from `caller` to the ingester `name`, where `handler` runs if the request arrives.
    pub(crate) async fn call<T, F: Future<Output = Result<T>>>(
        &self,
        caller: &str,
        name: &str,
        method: &str,
        handler: impl FnOnce(Arc<Ingester>) -> F,
    ) -> Result<T> {
        let call = self.deliver(caller, name, method, handler);
        let result = match tokio::time::timeout(CALL_TIMEOUT, call).await {
            Ok(result) => result,
            Err(_) => Err(Error::new(Kind::Unavailable, format!("request to {name} timed out"))),
        };

        let status = match &result {
            Ok(_) => "ok",
            Err(error) => error.message.as_str(),
        };
        trace_event!(self.0.trace, "{caller} -> {name} {method}: {status}");
        result
    }

    async fn deliver<T, F: Future<Output = Result<T>>>(
        &self,
        caller: &str,
        name: &str,
        method: &str,
        handler: impl FnOnce(Arc<Ingester>) -> F,
    ) -> Result<T> {
        let faults = *self.0.faults.lock();
        tokio::time::sleep(latency(faults)).await;
        if self.is_partitioned(caller, name) || rng::chance(faults.request_loss) {
            tokio::time::sleep(rng::millis_between(0, 2000)).await;
            return Err(Error::unavailable("request was lost"));
        }

        self.wait_until_thawed(name).await;
        let endpoint = self.0.ingesters.lock().get(name).cloned();
        let Some(Endpoint { service, stopped }) = endpoint else {
            return Err(Error::unavailable(format!("connection to {name} refused")));
        };

        let response = async {
            trace_event!(self.0.trace, "{name} received {method} from {caller}");
            let result = handler(service).await;
            self.wait_until_thawed(name).await;
            tokio::time::sleep(latency(faults)).await;
            result
        };
        let result = tokio::select! {
            biased;
            () = stopped.cancelled() => return Err(Error::unavailable("connection was lost")),
            result = response => result,
        };

        if self.0.one_way_partitions.lock().iter().any(|(from, to)| from == caller && to == name) {
            return std::future::pending().await;
        }
        if self.is_partitioned(caller, name) || rng::chance(faults.response_loss) {
            return Err(Error::unavailable("response was lost"));
        }
        result
    }

    fn is_partitioned(&self, caller: &str, ingester: &str) -> bool {
        self.0.partitions.lock().iter().any(|(from, to)| from == caller && to == ingester)
    }
}

fn latency(faults: NetworkFaults) -> Duration {
    if rng::chance(faults.slow_calls) { rng::millis_between(1, 3000) } else { rng::millis_between(1, 20) }
}
