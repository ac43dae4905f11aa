//! Task scheduling across queriers, with cache affinity and failover.
//!
//! Rendezvous hashing routes a task to the querier that is likely to have its blocks cached. If that querier
//! is busy, slow or unavailable, the task goes to the next one. If all are busy, the task waits in a per-tenant
//! [`FairQueue`].

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skald_cluster::Topology;
use skald_cluster::calls::call_any;
use skald_cluster::topology::Member;
use skald_model::{Error, Kind, Result, TenantId};
use skald_rpc::Querier;
use skald_runtime::{FairQueue, Permit};

/// Schedules tasks on queriers. Clones share the fair queue and the task counts.
#[derive(Clone)]
pub(crate) struct QuerierPool {
    topology: Arc<Topology>,
    queue: FairQueue<TenantId>,
    /// The tasks that wait to enter `queue`, by leaf. Their number is bounded by the parallelism of the running queries.
    turns: FairQueue<u128>,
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
    /// The querier to try before the preferred ones.
    pub(crate) querier: Option<&'a str>,
}

/// A task that has succeeded.
#[derive(Debug)]
pub(crate) struct Completed<T> {
    pub(crate) result: T,
    /// How long it waited in the fair queue.
    pub(crate) queue_time: Duration,
}

impl QuerierPool {
    /// Creates a pool in which each tenant may queue `max_queued` tasks.
    pub(crate) fn new(topology: Arc<Topology>, max_queued: usize, max_tasks: usize) -> Self {
        // With overcommit, a tenant can run one task even while the long tasks of others hold all permits.
        let queue = FairQueue::new(max_queued).with_overcommit();
        let turns = FairQueue::new(usize::MAX).with_overcommit();
        Self { topology, queue, turns, running: Arc::default(), max_tasks: max_tasks.max(1) }
    }

    /// Waits until the leaf with this hash may run one more task. A dashboard of long queries has a task for each block, which
    /// would otherwise fill its tenant's queue.
    pub(crate) async fn take_turn(&self, leaf: u128) -> Result<Permit<u128>> {
        self.turns.acquire(&leaf, self.capacity()).await
    }

    fn capacity(&self) -> usize {
        self.max_tasks.saturating_mul(self.topology.view().queriers().len().max(1))
    }

    /// Runs a task on a querier, and on others if that one is unavailable or slow. Tasks are read-only, so it is safe
    /// to run one twice.
    pub(crate) async fn run<T, F>(
        &self,
        route: Route<'_>,
        task: impl Fn(Arc<dyn Querier>) -> F,
    ) -> Result<Completed<T>>
    where
        F: Future<Output = Result<T>>,
    {
        let view = self.topology.view();
        let permit = self.queue.acquire(route.tenant, self.capacity()).await.map_err(name_queue_setting)?;

        let attempt = |member: Member<dyn Querier>| {
            let running = RunningTask::new(self, &member.name);
            let response = task(member.service);
            async move {
                let _running = running;
                response.await
            }
        };
        let result = call_any("querier", &view.health().queriers, || self.candidates(route), attempt).await?;
        Ok(Completed { result, queue_time: permit.waited() })
    }

    /// Returns the current queriers: those below the task limit in order of preference, then the others by load.
    fn candidates(&self, route: Route<'_>) -> Vec<Member<dyn Querier>> {
        let view = self.topology.view();
        let mut members: Vec<_> = view.queriers_by_preference(route.key).into_iter().cloned().collect();

        let running = self.running.lock();
        members.sort_by_key(|member| {
            let excess = running.get(&member.name).copied().filter(|tasks| *tasks >= self.max_tasks);
            (excess, route.querier != Some(&member.name))
        });
        members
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

    fn new_pool(view: skald_cluster::View, max_tasks: usize) -> QuerierPool {
        QuerierPool::new(Topology::new(view), 10, max_tasks)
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
        let pool = new_pool(view, 1);
        let tenant = tenant();
        let route = Route { tenant: &tenant, key: "k", querier: None };
        pool.run(route, list_streams).await.unwrap();
        pool.run(route, list_streams).await.unwrap();
        let preferred =
            call_counts(&members).iter().position(|n| *n == 2).expect("routing should be deterministic");
        *members[preferred].is_down.lock() = true;
        pool.run(route, list_streams).await.unwrap();
        assert_eq!(call_counts(&members).iter().sum::<usize>(), 4);
        for m in &members {
            *m.is_down.lock() = true;
        }
        let error = pool.run(route, list_streams).await.unwrap_err();
        assert_eq!(error.kind, Kind::Unavailable);
        assert_eq!(call_counts(&members).iter().sum::<usize>(), 4 + 3);
        assert!(pool.running.lock().is_empty());
        // An invalid request is not retried, because it would fail on every querier.
        let invalid = |_| async { Err::<(), _>(Error::invalid("no")) };
        assert_eq!(pool.run(route, invalid).await.unwrap_err().message, "no");
    }

    #[tokio::test]
    async fn full_queue_names_its_setting() {
        let gate = Arc::new(Semaphore::new(0));
        let members = [Arc::new(FakeQuerier { gate: Some(gate), ..FakeQuerier::default() })];
        let view = view(&[], &members, 1, &[]);
        let pool = QuerierPool::new(Topology::new(view), 0, 1);
        let tenant = tenant();
        let route = Route { tenant: &tenant, key: "k", querier: None };

        let mut running = pool.run(route, list_streams).boxed();
        assert!((&mut running).now_or_never().is_none());

        let error = pool.run(route, list_streams).await.unwrap_err();
        assert_eq!(error.message, "too many outstanding requests (frontend.max_outstanding_per_tenant)");
    }

    #[tokio::test]
    async fn spills_to_next_querier_then_queues() {
        let gate = Arc::new(Semaphore::new(0));
        let members =
            [(); 2].map(|()| Arc::new(FakeQuerier { gate: Some(gate.clone()), ..FakeQuerier::default() }));
        let view = view(&[], &members, 1, &[]);
        let pool = new_pool(view, 2);
        let tenant = tenant();
        let route = Route { tenant: &tenant, key: "k", querier: None };
        let mut tasks: Vec<_> = (0..5).map(|_| pool.run(route, list_streams).boxed()).collect();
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
