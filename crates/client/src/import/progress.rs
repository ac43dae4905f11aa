//! Progress reporting and the final summary of an import.
//!
//! Progress is the fraction of the time range that finished slices cover. A slice is the part of the range
//! that one worker copies at a time.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use skald_config::units::format_nanos;
use skald_logql::units::format_bytes;
use skald_model::time::{SECOND, TimeRange};
use tokio::time::Instant;

use super::copy::CopyReport;
use crate::reporter::{Reporter, format_count};
use crate::response::LabelMap;

/// Interval between progress messages if stderr is not a terminal.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// Further warnings are counted but not printed.
const MAX_WARNINGS: usize = 10;

/// Formats a duration as `1h2m3s`.
fn format_seconds(seconds: u64) -> String {
    format_nanos(seconds as i64 * SECOND)
}

/// Import progress, shared by all workers.
#[derive(Debug)]
pub(super) struct Progress {
    reporter: Reporter,
    started: Instant,
    /// Length of the entire time range.
    total_nanos: i64,
    /// Length of the slices that previous runs completed.
    resumed_nanos: i64,
    state: Mutex<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    lines: u64,
    bytes: u64,
    done_nanos: i64,
    present: u64,
    missing: u64,
    warnings: usize,
    streams: HashSet<Arc<LabelMap>>,
    /// When progress was last printed, relative to the start.
    reported_at: Duration,
}

impl Progress {
    pub(super) fn new(reporter: Reporter, total_nanos: i64, resumed_nanos: i64) -> Self {
        let state = Counts { done_nanos: resumed_nanos, ..Counts::default() };
        Self { reporter, started: Instant::now(), total_nanos, resumed_nanos, state: Mutex::new(state) }
    }

    fn state(&self) -> MutexGuard<'_, Counts> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a batch that the target accepted, and updates the progress output.
    pub(super) fn record_push(&self, lines: u64, bytes: u64) {
        let mut state = self.state();
        state.lines += lines;
        state.bytes += bytes;
        let fraction = state.done_nanos as f64 / self.total_nanos.max(1) as f64;
        self.reporter.draw_progress(Some(fraction), || self.progress_line(&state));
        if !self.reporter.is_terminal() && self.started.elapsed() >= state.reported_at + REPORT_INTERVAL {
            state.reported_at = self.started.elapsed();
            self.reporter.info(&format!("{:.0}% {}", fraction * 100.0, self.progress_line(&state)));
        }
    }

    /// Records a finished slice and warns about rejected, missing or unread entries.
    pub(super) fn record_slice(&self, slice: TimeRange, report: &CopyReport) {
        let mut state = self.state();
        state.done_nanos += slice.end - slice.start;
        state.present += report.present;
        state.missing += report.missing;
        state.streams.extend(report.volumes.keys().cloned());
        let rejection = report.rejection.iter().map(|reason| format!("target rejected entries: {reason}"));
        let missing = (report.missing > 0 && report.rejection.is_none()).then(|| {
            format!(
                "{} lines from {} to {} are missing from the target",
                format_count(report.missing),
                crate::time::format_exact(slice.start),
                crate::time::format_exact(slice.end)
            )
        });
        for warning in rejection.chain(missing).chain(report.truncated.iter().cloned()) {
            state.warnings += 1;
            if state.warnings <= MAX_WARNINGS {
                self.reporter.warn(&warning);
            }
        }
    }

    /// Returns `true` if no entries were rejected, missing or unread so far.
    pub(super) fn is_complete(&self) -> bool {
        self.state().warnings == 0
    }

    pub(super) fn print_summary(&self) {
        let state = self.state();
        let elapsed = self.started.elapsed();
        self.reporter.clear_progress();
        let mut text = format!(
            "copied {} lines ({}) from {} streams in {} ({}/s)",
            format_count(state.lines),
            format_bytes(state.bytes),
            format_count(state.streams.len() as u64),
            format_seconds(elapsed.as_secs()),
            format_bytes((state.bytes as f64 / elapsed.as_secs_f64().max(0.001)) as u64),
        );
        if state.present > 0 {
            text += &format!("; skipped {} lines that the target already had", format_count(state.present));
        }
        text += match (state.warnings, state.done_nanos >= self.total_nanos) {
            (0, true) => "; all verified in the target",
            (0, false) => "; import is incomplete",
            _ => "",
        };
        if state.missing > 0 {
            text += &format!("; {} lines are missing", format_count(state.missing));
        }
        if state.warnings > MAX_WARNINGS {
            text += &format!("; {} more warnings suppressed", state.warnings - MAX_WARNINGS);
        }
        self.reporter.info(&text);
    }

    fn progress_line(&self, state: &Counts) -> String {
        let elapsed = self.started.elapsed().as_secs_f64().max(0.001);
        let fraction = |nanos: i64| nanos as f64 / self.total_nanos.max(1) as f64;
        let this_run = fraction(state.done_nanos - self.resumed_nanos);
        let eta = if this_run > 0.0 {
            let seconds = elapsed * (1.0 - fraction(state.done_nanos)) / this_run;
            format!(", {} left", format_seconds(seconds as u64))
        } else {
            String::new()
        };
        format!(
            "{} lines, {}, {}/s{eta}",
            format_count(state.lines),
            format_bytes(state.bytes),
            format_bytes((state.bytes as f64 / elapsed) as u64),
        )
    }
}
