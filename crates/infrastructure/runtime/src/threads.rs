//! How many threads a process may start.
//!
//! Login nodes have hundreds of cores, but limit each user's processes, and Linux counts threads as processes. Skald
//! takes at most half of what is left, so that the user's other programs still start.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{LazyLock, RwLock};

use rustix::process::{Resource, getrlimit, getuid};
use tokio::runtime::Builder;

/// Each core gets a worker, a thread for CPU-bound work, and some for merges and files.
const THREADS_PER_CORE: usize = 8;
/// With fewer, long jobs could occupy all threads while they wait for file I/O.
const MIN_BLOCKING_THREADS: usize = 6;
/// Tokio's default.
const MAX_BLOCKING_THREADS: usize = 512;

static BUDGET: LazyLock<Budget> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    Budget::new(cores, left())
});

#[derive(Debug, PartialEq, Eq)]
struct Budget {
    cores: usize,
    blocking_threads: usize,
}

impl Budget {
    fn new(cores: usize, threads_left: Option<usize>) -> Self {
        let threads = threads_left.unwrap_or(usize::MAX) / 2;
        let cores = (threads / THREADS_PER_CORE).clamp(1, cores);
        let blocking_threads =
            threads.saturating_sub(cores).clamp(MIN_BLOCKING_THREADS, MAX_BLOCKING_THREADS);
        Self { cores, blocking_threads }
    }
}

/// Returns the number of cores that the process has enough threads for.
pub fn cores() -> usize {
    BUDGET.cores
}

/// Returns how many more threads and processes the limits allow now, or `None` if none is known.
pub fn left() -> Option<usize> {
    left_to_user().into_iter().chain(left_in_cgroup()).min()
}

/// Returns the builder of a runtime with `workers` worker threads.
///
/// # Errors
/// Fails if not even the minimum of threads can be started, on which Tokio would panic.
pub fn runtime(workers: usize) -> io::Result<Builder> {
    let needed = workers + MIN_BLOCKING_THREADS;
    try_threads(needed).map_err(|error| {
        let message =
            format!("failed to start {needed} threads: {error}; end other processes, or raise `ulimit -u`");
        io::Error::new(error.kind(), message)
    })?;

    let mut builder = Builder::new_multi_thread();
    builder
        .worker_threads(workers)
        .max_blocking_threads(BUDGET.blocking_threads)
        .thread_name("skald")
        .enable_all();
    Ok(builder)
}

/// Runs `count` threads at the same time. The limits alone do not tell whether that works, since root is exempt.
fn try_threads(count: usize) -> io::Result<()> {
    let gate = RwLock::new(());
    std::thread::scope(|scope| {
        let closed = gate.write();
        let spawn = |_| std::thread::Builder::new().spawn_scoped(scope, || gate.read().is_ok());
        let threads: Vec<_> = (0..count).map(spawn).collect::<io::Result<_>>()?;
        drop(closed);

        // The end of the scope would not wait until the threads are gone.
        for thread in threads {
            let _ = thread.join();
        }
        Ok(())
    })
}

/// Returns how many more threads `ulimit -u` allows, or `None` if it does not limit them.
fn left_to_user() -> Option<usize> {
    let limit = getrlimit(Resource::Nproc).current?;
    let processes = fs::read_dir("/proc").ok()?.flatten();
    let task_lists = processes.filter_map(|process| process.path().join("task").metadata().ok());

    // Such a directory has two links, and one for each thread.
    let user = getuid().as_raw();
    let used =
        task_lists.filter(|tasks| tasks.uid() == user).map(|tasks| tasks.nlink().saturating_sub(2)).sum();
    limit.saturating_sub(used).try_into().ok()
}

/// Returns how many more threads the control groups allow, as with systemd's `TasksMax`.
fn left_in_cgroup() -> Option<usize> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let find = |marker: &str, mount: &str| {
        groups.lines().find_map(|line| Some(Path::new(mount).join(line.split_once(marker)?.1)))
    };
    let group = find(":pids:/", "/sys/fs/cgroup/pids").or_else(|| find("0::/", "/sys/fs/cgroup"))?;

    let read = |dir: &Path, name| fs::read_to_string(dir.join(name)).ok()?.trim().parse::<usize>().ok();
    group
        .ancestors()
        .filter_map(|dir| Some(read(dir, "pids.max")?.saturating_sub(read(dir, "pids.current")?)))
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaves_half_of_the_limit_to_other_programs() {
        assert_eq!(Budget::new(256, Some(256)), Budget { cores: 16, blocking_threads: 112 });
        assert_eq!(Budget::new(256, None), Budget { cores: 256, blocking_threads: 512 });
        assert_eq!(Budget::new(256, Some(0)), Budget { cores: 1, blocking_threads: 6 });
    }
}
