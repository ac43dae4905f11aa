//! Status messages and the progress line on stderr.

use std::collections::HashSet;
use std::io::{IsTerminal as _, stderr};
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use indicatif::{HumanCount, ProgressBar, ProgressStyle};
use skald_formats::terminal::sanitize;
use tokio::time::Instant;

use crate::console::write_stderr;

/// Callers report progress per entry, which is too often to format a message.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The resolution of the progress bar.
const PROGRESS_STEPS: u64 = 1000;
/// Retries are reported once they have lasted this long.
const REPORT_RETRIES_AFTER: Duration = Duration::from_secs(5);
/// A retry streak ends after this long without a failure.
const RETRY_RESET_AFTER: Duration = Duration::from_secs(15);

/// Writes status messages and progress to stderr. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reporter {
    quiet: bool,
    is_terminal: bool,
    progress_line: Arc<Mutex<Option<ProgressLine>>>,
    retries: Arc<Mutex<RetryStreak>>,
    printed_warnings: Arc<Mutex<HashSet<String>>>,
}

#[derive(Debug)]
struct ProgressLine {
    bar: ProgressBar,
    next_update_at: Instant,
}

impl ProgressLine {
    fn new(fraction: Option<f64>) -> Self {
        let template = if fraction.is_some() { "[{bar:20}] {percent:>3}% {wide_msg}" } else { "{wide_msg}" };
        let style = ProgressStyle::with_template(template).expect("the template is valid");
        let bar = ProgressBar::new(PROGRESS_STEPS).with_style(style.progress_chars("=> "));
        Self { bar, next_update_at: Instant::now() }
    }
}

/// Tracks a run of failed requests, so that it is reported only once.
#[derive(Debug, Default)]
struct RetryStreak {
    /// From the first failure to the end of the latest backoff delay.
    span: Option<Range<Instant>>,
    is_reported: bool,
}

impl RetryStreak {
    /// Records a failure that is retried after `delay`. Returns `true` the first time that the streak reaches
    /// [`REPORT_RETRIES_AFTER`].
    fn record_failure(&mut self, now: Instant, delay: Duration) -> bool {
        let since = match &self.span {
            Some(span) if now < span.end + RETRY_RESET_AFTER => span.start,
            _ => {
                self.is_reported = false;
                now
            }
        };
        let retry_at = now + delay;
        self.span = Some(since..retry_at);

        if self.is_reported || retry_at < since + REPORT_RETRIES_AFTER {
            return false;
        }
        self.is_reported = true;
        true
    }
}

impl Reporter {
    /// If `quiet` is set, only [`Reporter::warn`] produces output.
    pub(crate) fn new(quiet: bool) -> Self {
        Self { quiet, is_terminal: stderr().is_terminal(), ..Self::default() }
    }

    /// Writes a message unless `--quiet` is set.
    pub(crate) fn info(&self, text: &str) {
        if !self.quiet {
            self.warn(text);
        }
    }

    /// Returns `true` if `--quiet` is set.
    pub(crate) fn is_quiet(&self) -> bool {
        self.quiet
    }

    /// Returns `true` if stderr is a terminal.
    pub(crate) fn is_terminal(&self) -> bool {
        self.is_terminal
    }

    /// Records that a request will be retried after `delay`. Prints one message if the failures persist.
    pub(crate) fn on_retry(&self, error: &impl ToString, delay: Duration) {
        if self.retries.lock().unwrap_or_else(PoisonError::into_inner).record_failure(Instant::now(), delay) {
            self.info(&format!("{}; retrying", strip_admin_advice(&error.to_string())));
        }
    }

    /// Writes a message even if `--quiet` is set.
    pub(crate) fn warn(&self, text: &str) {
        self.clear_progress();
        write_stderr(text);
    }

    /// Prints the warnings of a response, unless they were printed before. Its header, its body and every page may repeat them.
    pub(crate) fn warn_all(&self, warnings: &[String]) {
        let mut printed = self.printed_warnings.lock().unwrap_or_else(PoisonError::into_inner);
        for warning in warnings.iter().filter(|warning| printed.insert((*warning).clone())) {
            self.warn(&format!("warning: {warning}"));
        }
    }

    /// Shows `message` on the progress line, after a bar if the `fraction` completed (0 to 1) is known. Does
    /// nothing unless stderr is a terminal.
    pub(crate) fn draw_progress(&self, fraction: Option<f64>, message: impl FnOnce() -> String) {
        if self.quiet || !self.is_terminal {
            return;
        }

        let mut line = self.progress_line.lock().unwrap_or_else(PoisonError::into_inner);
        let line = line.get_or_insert_with(|| ProgressLine::new(fraction));
        if Instant::now() < line.next_update_at {
            return;
        }

        line.next_update_at = Instant::now() + PROGRESS_INTERVAL;
        line.bar.set_position((fraction.unwrap_or(0.0) * PROGRESS_STEPS as f64) as u64);
        line.bar.set_message(sanitize(message().as_bytes()).into_owned());
    }

    /// Erases the progress line. Call this before writing other output.
    pub(crate) fn clear_progress(&self) {
        if let Some(line) = self.progress_line.lock().unwrap_or_else(PoisonError::into_inner).take() {
            line.bar.finish_and_clear();
        }
    }
}

/// Strips Loki's advice to contact the administrator, since the user may be the administrator.
fn strip_admin_advice(text: &str) -> &str {
    let Some((before, _)) = text.split_once("contact your Loki administrator") else {
        return text.trim_end();
    };
    let clause_start = before.rfind([',', '.', ';']).unwrap_or(before.len());
    before[..clause_start].trim_end()
}

/// Formats `number` with thousands separators.
pub(crate) fn format_count(number: u64) -> String {
    HumanCount(number).to_string()
}

/// Formats `number` followed by the matching form of a noun, such as `1 entry` or `1,000 entries`.
pub(crate) fn format_quantity(number: u64, singular: &str, plural: &str) -> String {
    format!("{} {}", format_count(number), if number == 1 { singular } else { plural })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_thousands_separators() {
        let expected =
            [(0, "0"), (999, "999"), (1000, "1,000"), (123_456, "123,456"), (1_234_567, "1,234,567")];
        for (number, text) in expected {
            assert_eq!(format_count(number), text);
        }
    }

    #[test]
    fn reports_prolonged_retries_once() {
        let start = Instant::now();
        let mut retries = RetryStreak::default();
        let mut fail_at = |seconds: u64| {
            retries.record_failure(start + Duration::from_secs(seconds), Duration::from_secs(1))
        };
        assert_eq!([0, 2, 4, 6, 8].map(&mut fail_at), [false, false, true, false, false]);
        assert_eq!([100, 103, 106].map(fail_at), [false, false, true]);
    }

    #[test]
    fn strips_admin_advice() {
        let text =
            "429: limit of 4 MB/s exceeded, reduce log volume or contact your Loki administrator to see";
        assert_eq!(strip_admin_advice(text), "429: limit of 4 MB/s exceeded");
        assert_eq!(strip_admin_advice("no route"), "no route");
    }
}
