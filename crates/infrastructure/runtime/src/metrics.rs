//! Standard Prometheus process metrics, read from `/proc`, and build information.

pub(crate) mod declaration;

use std::fs;

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{Counter, Gauge, IntGauge, IntGaugeVec, Registry};

use crate::Metric;
use crate::clock::{Clock as _, SystemClock};

/// Registers the `process_*` metrics and `loki_build_info`.
///
/// # Errors
/// Fails if the metrics are already registered.
pub fn register(registry: &Registry, build: &BuildInfo) -> prometheus::Result<()> {
    register_process(registry)?;

    let info: IntGaugeVec =
        Metric::new("loki_build_info", "Build information in labels; the value is always 1.")
            .labels(["version", "revision", "branch", "builddate", "product"])
            .register(registry)?;
    info.with_label_values(&[build.version, build.revision, build.branch, build.date, "skald"]).set(1);
    Ok(())
}

/// Registers the `process_*` metrics.
///
/// # Errors
/// Fails if the metrics are already registered.
pub fn register_process(registry: &Registry) -> prometheus::Result<()> {
    // `registry` gets the collector instead of its fields, so that each scrape refreshes them.
    let collector = ProcessCollector::new(&Registry::new())?;
    let started = start_time().unwrap_or_else(|| (SystemClock.now() as f64 / 1e9).floor());
    collector.start_seconds.set(started);
    registry.register(Box::new(collector))
}

/// Version information about this binary.
#[derive(Clone, Copy, Debug)]
pub struct BuildInfo {
    /// Skald's version.
    pub version: &'static str,
    /// The Git commit, or `unknown`.
    pub revision: &'static str,
    /// The Git branch, or `unknown`.
    pub branch: &'static str,
    /// The build date, or `unknown`.
    pub date: &'static str,
}

/// `USER_HZ`, the unit of CPU times in `/proc`. Always 100 since Linux 2.6, regardless of the tick rate.
const TICKS_PER_SECOND: f64 = 100.0;

// Fields of `/proc/<pid>/stat`, numbered as in `proc(5)`.
const STATE_FIELD: usize = 3;
const USER_TIME_FIELD: usize = 14;
const SYSTEM_TIME_FIELD: usize = 15;
const START_TIME_FIELD: usize = 22;

crate::metrics! {
    struct ProcessCollector {
        /// Total user and system CPU time in seconds.
        cpu_seconds: Counter = "process_cpu_seconds_total";
        /// Resident memory size in bytes.
        resident_bytes: IntGauge = "process_resident_memory_bytes";
        /// Peak resident memory size in bytes.
        max_resident_bytes: IntGauge = "process_resident_memory_max_bytes";
        /// Virtual memory size in bytes.
        virtual_bytes: IntGauge = "process_virtual_memory_bytes";
        /// Number of open file descriptors.
        open_fds: IntGauge = "process_open_fds";
        /// Maximum number of open file descriptors.
        max_fds: IntGauge = "process_max_fds";
        /// Number of OS threads in the process.
        threads: IntGauge = "process_threads";
        /// Start time of the process in seconds since the Unix epoch.
        start_seconds: Gauge = "process_start_time_seconds";
    }
}

impl ProcessCollector {
    /// Updates the metrics. An unreadable value is left unchanged, so that a scrape never fails.
    fn refresh(&self) {
        if let Ok(stat) = fs::read_to_string("/proc/self/stat")
            && let Some(seconds) = cpu_seconds(&stat)
        {
            self.cpu_seconds.inc_by((seconds - self.cpu_seconds.get()).max(0.0));
        }

        if let Ok(status) = fs::read_to_string("/proc/self/status") {
            for (gauge, key, scale) in [
                (&self.resident_bytes, "VmRSS:", 1024),
                (&self.max_resident_bytes, "VmHWM:", 1024),
                (&self.virtual_bytes, "VmSize:", 1024),
                (&self.threads, "Threads:", 1),
            ] {
                if let Some(value) = parse_keyed_number(&status, key) {
                    gauge.set(value * scale);
                }
            }
        }

        if let Ok(fds) = fs::read_dir("/proc/self/fd") {
            // Exclude the descriptor that `read_dir` itself holds.
            self.open_fds.set(fds.count() as i64 - 1);
        }
        if let Ok(limits) = fs::read_to_string("/proc/self/limits")
            && let Some(max) = parse_keyed_number(&limits, "Max open files")
        {
            self.max_fds.set(max);
        }
    }

    fn collectors(&self) -> [&dyn Collector; 8] {
        [
            &self.cpu_seconds,
            &self.resident_bytes,
            &self.max_resident_bytes,
            &self.virtual_bytes,
            &self.open_fds,
            &self.max_fds,
            &self.threads,
            &self.start_seconds,
        ]
    }
}

impl Collector for ProcessCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.collectors().into_iter().flat_map(Collector::desc).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        self.refresh();
        self.collectors().into_iter().flat_map(Collector::collect).collect()
    }
}

/// Parses the number that follows `key` on the first line starting with `key`.
fn parse_keyed_number(text: &str, key: &str) -> Option<i64> {
    let rest = text.lines().find_map(|l| l.strip_prefix(key))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Parses the field of `/proc/<pid>/stat` with the given number, which must follow the command name.
fn stat_field(stat: &str, number: usize) -> Option<f64> {
    // The name may contain spaces and parentheses. The state is the first field after it.
    let (_, fields) = stat.rsplit_once(')')?;
    fields.split_whitespace().nth(number - STATE_FIELD)?.parse().ok()
}

fn cpu_seconds(stat: &str) -> Option<f64> {
    let user = stat_field(stat, USER_TIME_FIELD)?;
    let system = stat_field(stat, SYSTEM_TIME_FIELD)?;
    Some((user + system) / TICKS_PER_SECOND)
}

/// Returns the process start time in Unix seconds.
fn start_time() -> Option<f64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    let since_boot = stat_field(&stat, START_TIME_FIELD)?;
    let boot = parse_keyed_number(&fs::read_to_string("/proc/stat").ok()?, "btime ")?;
    Some(boot as f64 + since_boot / TICKS_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_stat_with_parentheses_in_command() {
        let stat = "7 (a) b) c) S 1 1 1 0 -1 4194304 1 2 3 4 150 50 0 0 20 0 9 0 4242 1 1";
        assert_eq!(cpu_seconds(stat), Some(2.0));
    }

    #[test]
    fn exports_process_metrics() {
        let registry = Registry::new();
        let build = BuildInfo { version: "1.2.3", revision: "abc", branch: "main", date: "unknown" };
        register(&registry, &build).unwrap();
        let families = registry.gather();
        let value = |name: &str| {
            let metric =
                &families.iter().find(|f| f.name() == name).unwrap_or_else(|| panic!("{name}")).get_metric()
                    [0];
            metric.get_gauge().get_value() + metric.get_counter().get_value()
        };
        if cfg!(target_os = "linux") {
            let now = SystemClock.now() as f64 / 1e9;
            assert!(value("process_resident_memory_bytes") > 1e5);
            assert!(value("process_open_fds") >= 3.0);
            assert!((now - 3600.0..now + 1.0).contains(&value("process_start_time_seconds")));
        }
        assert_eq!(value("loki_build_info"), 1.0);
    }
}
