//! Progress reporting and the final summary of an import.
//!
//! Progress is the fraction of the time range that finished slices cover. A slice is the part of the range
//! that one worker copies at a time.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use skald_config::units::format_nanos;
use skald_logql::units::format_bytes;
use skald_model::time::{SECOND, TimeRange, TimestampExt as _};
use tokio::time::Instant;

use super::report::CopyReport;
use crate::reporter::{Reporter, format_count};
use crate::response::LabelMap;
use crate::time::format_exact;

/// Interval between progress messages if stderr is not a terminal.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// Further warnings are counted but not printed.
const MAX_WARNINGS: usize = 10;
/// Keeps rates finite at the start.
const MIN_ELAPSED: Duration = Duration::from_millis(1);

/// Import progress, shared by all workers.
#[derive(Debug)]
pub(super) struct Progress {
    reporter: Reporter,
    started: Instant,
    /// Length of the entire time range.
    total: Duration,
    /// Length of the slices that previous runs completed.
    resumed: Duration,
    state: Mutex<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    lines: u64,
    bytes: u64,
    done: Duration,
    present: u64,
    missing: u64,
    warnings: usize,
    streams: HashSet<Arc<LabelMap>>,
    /// When progress was last printed, relative to the start.
    reported_at: Duration,
}

impl Progress {
    pub(super) fn new(reporter: Reporter, total: Duration, resumed: Duration) -> Self {
        let state = Counts { done: resumed, ..Counts::default() };
        Self { reporter, started: Instant::now(), total, resumed, state: Mutex::new(state) }
    }

    fn state(&self) -> MutexGuard<'_, Counts> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a batch that the target accepted, and updates the progress output.
    pub(super) fn record_push(&self, lines: u64, bytes: u64) {
        let mut state = self.state();
        state.lines += lines;
        state.bytes += bytes;

        let fraction = self.fraction(state.done);
        self.reporter.draw_progress(Some(fraction), || self.progress_line(&state));

        if !self.reporter.is_terminal() && self.started.elapsed() >= state.reported_at + REPORT_INTERVAL {
            state.reported_at = self.started.elapsed();
            self.reporter.info(&format!("{:.0}% {}", fraction * 100.0, self.progress_line(&state)));
        }
    }

    /// Records a finished slice and warns about rejected, missing or unread entries.
    pub(super) fn record_slice(&self, slice: TimeRange, report: &CopyReport) {
        let mut state = self.state();
        state.done += slice.end.since(slice.start);
        state.present += report.present;
        state.missing += report.missing;
        state.streams.extend(report.volumes.keys().cloned());

        for warning in slice_warnings(slice, report) {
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
            format_bytes(bytes_per_second(state.bytes, elapsed)),
        );
        if state.present > 0 {
            text += &format!("; skipped {} lines that the target already had", format_count(state.present));
        }
        if state.warnings == 0 {
            let is_finished = state.done >= self.total;
            text += if is_finished { "; all verified in the target" } else { "; import is incomplete" };
        }
        if state.lines == 0 && state.present == 0 && self.resumed.is_zero() {
            text += "; check --since, --selector and --from-tenant";
        }
        if state.missing > 0 {
            text += &format!("; {} lines are missing", format_count(state.missing));
        }
        if state.warnings > MAX_WARNINGS {
            text += &format!("; {} more warnings suppressed", state.warnings - MAX_WARNINGS);
        }

        self.reporter.info(&text);
    }

    fn progress_line(&self, state: &Counts) -> String {
        let elapsed = self.started.elapsed().max(MIN_ELAPSED);
        let this_run = self.fraction(state.done - self.resumed);
        let eta = if this_run > 0.0 {
            let seconds = elapsed.as_secs_f64() * (1.0 - self.fraction(state.done)) / this_run;
            format!(", {} left", format_seconds(seconds as u64))
        } else {
            String::new()
        };

        format!(
            "{} lines, {}, {}/s{eta}",
            format_count(state.lines),
            format_bytes(state.bytes),
            format_bytes(bytes_per_second(state.bytes, elapsed)),
        )
    }

    /// Returns `length` as a fraction of the entire time range.
    fn fraction(&self, length: Duration) -> f64 {
        length.as_nanos() as f64 / self.total.as_nanos().max(1) as f64
    }
}

fn slice_warnings(slice: TimeRange, report: &CopyReport) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(reason) = &report.rejection {
        warnings.push(format!("target rejected entries: {reason}"));
    } else if report.missing > 0 {
        warnings.push(format!(
            "{} lines from {} to {} are missing from the target",
            format_count(report.missing),
            format_exact(slice.start),
            format_exact(slice.end)
        ));
    }

    warnings.extend_from_slice(&report.truncated);
    warnings
}

fn bytes_per_second(bytes: u64, elapsed: Duration) -> u64 {
    (bytes as f64 / elapsed.max(MIN_ELAPSED).as_secs_f64()) as u64
}

/// Formats a duration as `1h2m3s`.
fn format_seconds(seconds: u64) -> String {
    format_nanos(seconds as i64 * SECOND)
}
