//! Measures the memory, CPU time and I/O of a process, and finds errors in its log.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::sleep;
use std::time::Duration;

use sysinfo::{Pid, ProcessRefreshKind, ProcessesToUpdate, System};

/// Returns the resident memory of a process in bytes, or `None` if it has exited.
pub fn resident_bytes(pid: u32) -> Option<u64> {
    inspect(pid, sysinfo::Process::memory)
}

/// Returns the CPU time that a process has used, in seconds, or `None` if it has exited.
pub fn cpu_seconds(pid: u32) -> Option<f64> {
    inspect(pid, |process| process.accumulated_cpu_time() as f64 / 1000.0)
}

fn inspect<T>(pid: u32, read: impl FnOnce(&sysinfo::Process) -> T) -> Option<T> {
    let mut system = System::new().expect("sysinfo supports this platform");
    let pid = Pid::from_u32(pid);
    let refresh_kind = ProcessRefreshKind::nothing().without_tasks().with_memory().with_cpu();
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, refresh_kind);
    system.process(pid).map(read)
}

/// Returns the number of bytes that a process has read (`rchar` in `/proc/PID/io`), or `None` if it has
/// exited or the platform is not Linux.
pub fn read_bytes(pid: u32) -> Option<u64> {
    let io = std::fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    io.lines().find_map(|line| line.strip_prefix("rchar: "))?.parse().ok()
}

/// Tracks the peak resident memory of a process.
#[derive(Debug, Default)]
pub struct MemorySampler {
    peak: AtomicU64,
    stop: AtomicBool,
}

impl MemorySampler {
    /// Samples every 50 ms. Blocks until [`Self::stop`] is called.
    pub fn run(&self, pid: u32) {
        while !self.stop.load(Ordering::Relaxed) {
            self.peak.fetch_max(resident_bytes(pid).unwrap_or_default(), Ordering::Relaxed);
            sleep(Duration::from_millis(50));
        }
    }

    /// Stops sampling.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Returns the peak resident memory in bytes.
    pub fn peak(&self) -> u64 {
        self.peak.load(Ordering::Relaxed)
    }
}

/// Returns the lines of a server's log that report a panic or an error.
pub fn error_lines(log: &str) -> Vec<&str> {
    log.lines().filter(|line| line.contains("panicked") || line.contains("level=error")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measures_current_process() {
        assert!(resident_bytes(std::process::id()).unwrap() > 1 << 20);
        assert!(cpu_seconds(std::process::id()).unwrap() < 1e6);
        assert_eq!(read_bytes(std::process::id()).is_some(), cfg!(target_os = "linux"));
        assert_eq!(resident_bytes(i32::MAX as u32), None);
    }

    #[test]
    fn finds_panics_and_errors_in_log() {
        let log = "ts=1 level=info msg=x\nthread 'a' panicked at b\nts=2 level=error msg=y\n";
        assert_eq!(error_lines(log).len(), 2);
    }
}
