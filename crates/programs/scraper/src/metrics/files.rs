//! Per-file metrics. There may be tens of thousands of files, so each uses three atomics instead of three
//! Prometheus instruments.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use prometheus::IntGauge;

use super::escape_label_value;

/// The read progress of all tailed files, keyed by path.
#[derive(Clone)]
pub(crate) struct FileMetrics {
    pub(crate) active: IntGauge,
    files: Arc<Mutex<BTreeMap<Arc<str>, Arc<FileCounters>>>>,
}

/// The read progress of one file.
#[derive(Debug, Default)]
pub(crate) struct FileCounters {
    lines: AtomicU64,
    position: AtomicU64,
    size: AtomicU64,
}

struct FileMetric {
    name: &'static str,
    description: &'static str,
    kind: &'static str,
    value: fn(&FileCounters) -> &AtomicU64,
}

const METRICS: [FileMetric; 3] = [
    FileMetric {
        name: "promtail_file_bytes_total",
        description: "File size in bytes.",
        kind: "gauge",
        value: |file| &file.size,
    },
    FileMetric {
        name: "promtail_read_bytes_total",
        description: "Bytes read and acknowledged.",
        kind: "gauge",
        value: |file| &file.position,
    },
    FileMetric {
        name: "promtail_read_lines_total",
        description: "Lines read.",
        kind: "counter",
        value: |file| &file.lines,
    },
];

impl FileCounters {
    pub(crate) fn add_lines(&self, lines: u64) {
        self.lines.fetch_add(lines, Ordering::Relaxed);
    }

    pub(crate) fn set_bytes(&self, position: u64, size: u64) {
        self.position.store(position, Ordering::Relaxed);
        self.size.store(size, Ordering::Relaxed);
    }
}

impl FileMetrics {
    pub(super) fn new(active: IntGauge) -> Self {
        Self { active, files: Arc::default() }
    }

    /// Returns the counters for `path`, creating them if needed. Targets that tail the same file share them.
    pub(crate) fn for_path(&self, path: &Arc<str>) -> Arc<FileCounters> {
        self.files.lock().entry(path.clone()).or_default().clone()
    }

    /// Removes the series of a file, unless a reader other than the caller still holds its counters.
    pub(crate) fn remove(&self, path: &str) {
        let mut files = self.files.lock();
        // Two references are those of the map and of the caller.
        if files.get(path).is_some_and(|counters| Arc::strong_count(counters) <= 2) {
            files.remove(path);
        }
    }

    /// Appends the metrics to `out` in the text exposition format. Writing to a `String` cannot fail.
    pub(super) fn write(&self, out: &mut String) {
        let files = self.files.lock();
        if files.is_empty() {
            return;
        }

        for FileMetric { name, description, kind, value } in METRICS {
            let _ = writeln!(out, "# HELP {name} {description}\n# TYPE {name} {kind}");
            for (path, file) in &*files {
                let path = escape_label_value(path);
                let _ = writeln!(out, "{name}{{path=\"{path}\"}} {}", value(file).load(Ordering::Relaxed));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_series_with_last_reader() {
        let metrics = FileMetrics::new(IntGauge::new("a", "a").unwrap());
        let path = "/\"b\"".into();
        let [first, second] = [metrics.for_path(&path), metrics.for_path(&path)];
        first.set_bytes(3, 4);
        for counters in [&first, &second].into_iter() {
            counters.add_lines(1);
        }
        let series = || {
            let mut text = String::new();
            metrics.write(&mut text);
            let series = text.lines().filter(|line| !line.starts_with('#'));
            series.map(ToOwned::to_owned).collect::<Vec<_>>()
        };
        let expected = [
            r#"promtail_file_bytes_total{path="/\"b\""} 4"#,
            r#"promtail_read_bytes_total{path="/\"b\""} 3"#,
            r#"promtail_read_lines_total{path="/\"b\""} 2"#,
        ];
        assert_eq!(series(), expected);
        metrics.remove(&path);
        assert_eq!(series(), expected);
        drop(second);
        metrics.remove(&path);
        assert!(series().is_empty());
    }
}
