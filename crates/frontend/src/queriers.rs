//! Task scheduling across queriers, with cache affinity and failover.
//!
//! Rendezvous hashing routes a task to the querier that is likely to have its blocks cached. If that querier
//! is busy or unavailable, the task goes to the next one. If all are busy, the task waits in a per-tenant
//! [`FairQueue`].

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skald_cluster::View;
use skald_cluster::topology::Member;
use skald_model::{Error, Kind, Result, TenantId};
use skald_rpc::Querier;
use skald_runtime::FairQueue;

/// Maximum number of queriers that one task is sent to.
const MAX_ATTEMPTS: usize = 3;

/// Schedules tasks on queriers. Clones share the fair queue and the task counts.
#[derive(Clone)]
pub(crate) struct QuerierPool {
    queue: FairQueue<TenantId>,
    /// Number of running tasks by querier name.
    running: Arc<Mutex<HashMap<String, usize>>>,
    /// Maximum number of concurrent tasks per querier.
    max_tasks: usize,
}

/// The routing parameters of a task.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Route<'a> {
    /// The tenant under which the task is queued.
    pub(crate) tenant: &'a TenantId,
    /// Tasks with the same key prefer the same querier.
    pub(crate) key: &'a str,
}

/// A task that has succeeded.
#[derive(Debug)]
pub(crate) struct Completed<T> {
    pub(crate) result: T,
    /// How long it waited in the fair queue.
    pub(crate) queue_time: Duration,
}

impl QuerierPool {
    pub(crate) fn new(queue: FairQueue<TenantId>, max_tasks: usize) -> Self {
        Self { queue, running: Arc::default(), max_tasks: max_tasks.max(1) }
    }

    /// Runs a task on one of the queriers in `view`, the current list of cluster members.
    ///
    /// If a querier is unavailable, the task is retried on another one. Tasks are read-only, so a retry is
    /// safe even if the first querier had already started.
    pub(crate) async fn run<T, F>(
        &self,
        view: &View,
        route: Route<'_>,
        task: impl Fn(Arc<dyn Querier>) -> F,
    ) -> Result<Completed<T>>
    where
        F: Future<Output = Result<T>>,
    {
        let mut untried = view.queriers_by_preference(route.key);
        if untried.is_empty() {
            return Err(Error::unavailable("no querier is available yet; retry the query"));
        }

        let count = untried.len();
        let acquired = self.queue.acquire(route.tenant, self.max_tasks.saturating_mul(count)).await;
        let permit = acquired.map_err(name_queue_setting)?;
        let queue_time = permit.waited();

        let mut result = Err(Error::internal("task was never attempted"));
        for _ in 0..MAX_ATTEMPTS.min(count) {
            let member = untried.remove(self.choose(&untried));
            let running = RunningTask::new(self, &member.name);
            result = task(member.service.clone()).await;
            drop(running);
            match &result {
                Err(error) if error.kind == Kind::Unavailable => {
                    tracing::debug!(querier = member.name, %error, "querier is unavailable, failing over");
                }
                _ => break,
            }
        }
        Ok(Completed { result: result?, queue_time })
    }

    /// Returns the index of the first member below the task limit, or else of the least loaded one.
    fn choose(&self, members: &[&Member<dyn Querier>]) -> usize {
        let running = self.running.lock();
        let loads = members.iter().map(|member| running.get(&member.name).copied().unwrap_or(0));
        if let Some(available) = loads.clone().position(|tasks| tasks < self.max_tasks) {
            return available;
        }

        let least_loaded = loads.enumerate().min_by_key(|(_, tasks)| *tasks);
        least_loaded.map_or(0, |(index, _)| index)
    }
}

/// Guard that counts a task as running on a querier until it is dropped.
struct RunningTask {
    pool: QuerierPool,
    name: String,
}

impl RunningTask {
    fn new(pool: &QuerierPool, name: &str) -> Self {
        *pool.running.lock().entry(name.to_owned()).or_default() += 1;
        Self { pool: pool.clone(), name: name.to_owned() }
    }
}

impl Drop for RunningTask {
    fn drop(&mut self) {
        let mut running = self.pool.running.lock();
        if let Some(tasks) = running.get_mut(&self.name) {
            *tasks -= 1;
            if *tasks == 0 {
                running.remove(&self.name);
            }
        }
    }
}

/// Adds the setting that bounds the queue to the error of a full one.
fn name_queue_setting(mut error: Error) -> Error {
    if error.kind == Kind::LimitExceeded {
        error.message.push_str(" (frontend.max_outstanding_per_tenant)");
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fakes::{FakeQuerier, tenant, view};
    use futures::FutureExt as _;
    use skald_rpc::tasks::StreamsTask;
    use tokio::sync::Semaphore;

    fn new_pool(max_tasks: usize) -> QuerierPool {
        QuerierPool::new(FairQueue::new(10, None), max_tasks)
    }

    async fn list_streams(querier: Arc<dyn Querier>) -> Result<usize> {
        let range = skald_model::TimeRange::ALL;
        let task = StreamsTask { tenant: tenant(), range, selectors: [].into(), removals: None };
        Ok(querier.streams(task, Vec::new()).await?.len())
    }

    fn call_counts(members: &[Arc<FakeQuerier>]) -> Vec<usize> {
        members.iter().map(|m| m.calls.lock().len()).collect()
    }

    #[tokio::test]
    async fn fails_over_to_next_querier() {
        let members = [(); 4].map(|()| Arc::new(FakeQuerier::default()));
        let view = view(&[], &members, 1, &[]);
        let pool = new_pool(1);
        let tenant = tenant();
        let route = Route { tenant: &tenant, key: "k" };
        pool.run(&view, route, list_streams).await.unwrap();
        pool.run(&view, route, list_streams).await.unwrap();
        let preferred =
            call_counts(&members).iter().position(|n| *n == 2).expect("routing should be deterministic");
        *members[preferred].is_down.lock() = true;
        pool.run(&view, route, list_streams).await.unwrap();
        assert_eq!(call_counts(&members).iter().sum::<usize>(), 4);
        for m in &members {
            *m.is_down.lock() = true;
        }
        let error = pool.run(&view, route, list_streams).await.unwrap_err();
        assert_eq!(error.kind, Kind::Unavailable);
        assert_eq!(call_counts(&members).iter().sum::<usize>(), 4 + MAX_ATTEMPTS);
        assert!(pool.running.lock().is_empty());
        // An invalid request is not retried, because it would fail on every querier.
        let invalid = |_| async { Err::<(), _>(Error::invalid("no")) };
        assert_eq!(pool.run(&view, route, invalid).await.unwrap_err().message, "no");
    }

    #[tokio::test]
    async fn full_queue_names_its_setting() {
        let gate = Arc::new(Semaphore::new(0));
        let members = [Arc::new(FakeQuerier { gate: Some(gate), ..FakeQuerier::default() })];
        let view = view(&[], &members, 1, &[]);
        let pool = QuerierPool::new(FairQueue::new(0, None), 1);
        let tenant = tenant();
        let route = Route { tenant: &tenant, key: "k" };

        let mut running = pool.run(&view, route, list_streams).boxed();
        assert!((&mut running).now_or_never().is_none());

        let error = pool.run(&view, route, list_streams).await.unwrap_err();
        assert_eq!(error.message, "too many outstanding requests (frontend.max_outstanding_per_tenant)");
    }

    #[tokio::test]
    async fn spills_to_next_querier_then_queues() {
        let gate = Arc::new(Semaphore::new(0));
        let members =
            [(); 2].map(|()| Arc::new(FakeQuerier { gate: Some(gate.clone()), ..FakeQuerier::default() }));
        let view = view(&[], &members, 1, &[]);
        let pool = new_pool(2);
        let tenant = tenant();
        let route = Route { tenant: &tenant, key: "k" };
        let mut tasks: Vec<_> = (0..5).map(|_| pool.run(&view, route, list_streams).boxed()).collect();
        for task in &mut tasks {
            assert!(task.now_or_never().is_none());
        }
        assert_eq!(call_counts(&members), [2, 2]);
        // Cancelling a task releases its permit.
        drop(tasks.remove(0));
        assert!((&mut tasks[3]).now_or_never().is_none());
        assert_eq!(call_counts(&members).iter().sum::<usize>(), 5);
        gate.add_permits(4);
        futures::future::try_join_all(tasks).await.unwrap();
        assert!(pool.running.lock().is_empty());
    }
}
