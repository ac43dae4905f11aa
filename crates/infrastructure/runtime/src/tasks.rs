//! Named background tasks with cancellation and ordered shutdown.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

/// Even past the shutdown deadline, each task gets this long to observe its cancellation.
const MIN_STOP_TIMEOUT: Duration = Duration::from_millis(100);

/// Owns background tasks. On shutdown it cancels and joins them in reverse spawn order.
///
/// Clones share the same tasks. A panic is logged with the task's name and does not affect other tasks.
#[derive(Clone, Default)]
pub struct Tasks(Arc<Inner>);

#[derive(Default)]
struct Inner {
    token: CancellationToken,
    running: Mutex<RunningTasks>,
    reload_errors: Arc<Mutex<BTreeMap<String, String>>>,
}

#[derive(Default)]
struct RunningTasks {
    next_id: u64,
    /// In spawn order. A task removes itself when it finishes.
    tasks: BTreeMap<u64, Task>,
}

struct Task {
    name: Cow<'static, str>,
    token: CancellationToken,
    /// `None` between registration and spawning.
    handle: Option<JoinHandle<()>>,
}

impl RunningTasks {
    /// Adds a task and returns its ID.
    fn register(&mut self, task: Task) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        self.tasks.insert(id, task);
        id
    }
}

impl Tasks {
    /// Creates an empty task set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the errors of the [`FileWatcher`](crate::reload::FileWatcher) tasks whose files are invalid now, by setting.
    pub fn reload_errors(&self) -> &Arc<Mutex<BTreeMap<String, String>>> {
        &self.0.reload_errors
    }

    /// Spawns a task, which should finish promptly once its token is cancelled.
    ///
    /// The future is not aborted before the shutdown timeout, so it can complete its current work. Does
    /// nothing after [`Tasks::shutdown`].
    pub fn spawn<F, Fut>(&self, name: impl Into<Cow<'static, str>>, task: F)
    where
        F: FnOnce(CancellationToken) -> Fut,
        Fut: Future<Output = ()> + Send + 'static,
    {
        let name = name.into();
        let token = self.0.token.child_token();
        if token.is_cancelled() {
            tracing::debug!(task = %name, "shutting down, task not started");
            return;
        }

        let future = Box::pin(task(token.clone()));
        self.spawn_boxed(name, token, future);
    }

    /// Not generic, so that the code of a Tokio task is compiled once, and not for each caller.
    fn spawn_boxed(&self, name: Cow<'static, str>, token: CancellationToken, future: BoxFuture<'static, ()>) {
        // Register before spawning, because the task may finish and deregister itself at once.
        let id = self.0.running.lock().register(Task { name: name.clone(), token, handle: None });
        let guard = TaskGuard { tasks: self.clone(), id, name };

        #[expect(clippy::disallowed_methods, reason = "this is the wrapper that other code must use")]
        let handle = tokio::spawn(async move {
            let _guard = guard;
            future.await;
        });
        if let Some(task) = self.0.running.lock().tasks.get_mut(&id) {
            task.handle = Some(handle);
        }
    }

    /// Spawns a task whose future is dropped on shutdown, at any await point.
    pub fn spawn_cancellable(
        &self,
        name: impl Into<Cow<'static, str>>,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn(name, move |token| async move {
            token.run_until_cancelled(work).await;
        });
    }

    /// Spawns a task that calls `tick` every `period`, starting after one period. A slow tick delays the next
    /// one. Cancellation takes effect between ticks.
    pub fn spawn_every<F, Fut>(&self, name: impl Into<Cow<'static, str>>, period: Duration, mut tick: F)
    where
        F: FnMut() -> Fut + Send + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        self.spawn(name, move |token| async move {
            let mut interval = tokio::time::interval_at(Instant::now() + period, period);
            interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                tokio::select! {
                    biased;
                    () = token.cancelled() => return,
                    _ = interval.tick() => tick().await,
                }
            }
        });
    }

    /// Returns the names of the running tasks in spawn order.
    #[cfg(test)]
    fn names(&self) -> Vec<String> {
        self.0.running.lock().tasks.values().map(|task| task.name.to_string()).collect()
    }

    /// Cancels and joins the tasks one at a time, in reverse spawn order. Aborts tasks that are still running
    /// after `timeout`, and logs and returns their names.
    pub async fn shutdown(&self, timeout: Duration) -> Vec<String> {
        let deadline = Instant::now() + timeout;
        let mut aborted = Vec::new();
        loop {
            let Some((_, mut task)) = self.0.running.lock().tasks.pop_last() else { break };
            task.token.cancel();
            let Some(mut handle) = task.handle.take() else { continue };

            let until = deadline.max(Instant::now() + MIN_STOP_TIMEOUT);
            if tokio::time::timeout_at(until, &mut handle).await.is_err() {
                handle.abort();
                tracing::warn!(task = %task.name, ?timeout, "task did not stop in time, aborted it");
                aborted.push(task.name.into_owned());
            }
        }

        self.0.token.cancel();
        aborted
    }
}

/// Deregisters a task when it finishes, is aborted or panics.
struct TaskGuard {
    tasks: Tasks,
    id: u64,
    name: Cow<'static, str>,
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            tracing::error!(task = %self.name, "background task panicked");
        }
        self.tasks.0.running.lock().tasks.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::{Notify, oneshot};

    #[tokio::test]
    async fn stops_in_reverse_order_of_start() {
        let tasks = Tasks::new();
        let order = Arc::new(Mutex::new(Vec::new()));
        for name in ["a", "b", "c"] {
            let order = order.clone();
            tasks.spawn(name, move |token| async move {
                token.cancelled().await;
                tokio::task::yield_now().await;
                order.lock().push(name);
            });
        }
        assert_eq!(tasks.names(), ["a", "b", "c"]);
        assert!(tasks.shutdown(Duration::from_secs(10)).await.is_empty());
        assert_eq!(*order.lock(), ["c", "b", "a"]);
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_reports_aborted_tasks() {
        let tasks = Tasks::new();
        tasks.spawn("good", |token| async move { token.cancelled().await });
        tasks.spawn("stuck", |_| std::future::pending());
        assert_eq!(tasks.shutdown(Duration::from_secs(1)).await, ["stuck"]);
        tasks.spawn("after", |_| async {});
        assert!(tasks.names().is_empty());
    }

    #[tokio::test]
    async fn removes_finished_and_panicked_tasks() {
        let tasks = Tasks::new();
        let (done, wait) = oneshot::channel::<()>();
        tasks.spawn("short", |_| async move { drop(done) });
        let _ = wait.await;
        tasks.spawn("broken", |_| async { panic!("on purpose") });
        while !tasks.names().is_empty() {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn ticks_until_cancelled() {
        let tasks = Tasks::new();
        let ticked = Arc::new(Notify::new());
        let count = Arc::new(Mutex::new(0));
        let ticked_signal = ticked.clone();
        let counter = count.clone();
        tasks.spawn_every("tick", Duration::from_secs(60), move || {
            *counter.lock() += 1;
            ticked_signal.notify_one();
            std::future::ready(())
        });
        ticked.notified().await;
        ticked.notified().await;
        assert_eq!(*count.lock(), 2);
        assert!(tasks.shutdown(Duration::from_secs(1)).await.is_empty());
    }
}
