//! Status messages and the progress line on stderr.

use std::fmt::Write as _;
use std::io::{IsTerminal as _, Write as _, stderr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

const MIN_REDRAW_INTERVAL: Duration = Duration::from_millis(150);
/// Retries are reported once they have lasted this long.
const REPORT_RETRIES_AFTER: Duration = Duration::from_secs(5);
/// A retry streak ends after this long without a failure.
const RETRY_RESET_AFTER: Duration = Duration::from_secs(15);

/// Writes one line to stderr. Write errors are ignored, since there is nowhere to report them.
pub(crate) fn write_stderr(text: &str) {
    let _ = writeln!(stderr(), "{text}");
}

/// Writes status messages and progress to stderr. Clones share the progress line and the retry state.
#[derive(Clone, Debug)]
pub(crate) struct Reporter {
    quiet: bool,
    is_terminal: bool,
    progress_line: Arc<Mutex<ProgressLine>>,
    retries: Arc<Mutex<RetryStreak>>,
}

/// Tracks a run of failed requests, so that it is reported only once.
#[derive(Debug, Default)]
struct RetryStreak {
    /// The time of the first failure and the end of the latest backoff delay.
    span: Option<(Instant, Instant)>,
    is_reported: bool,
}

impl RetryStreak {
    /// Records a failure that is retried after `delay`. Returns `true` the first time that the streak reaches
    /// [`REPORT_RETRIES_AFTER`].
    fn record_failure(&mut self, now: Instant, delay: Duration) -> bool {
        let since = match self.span {
            Some((since, until)) if now < until + RETRY_RESET_AFTER => since,
            _ => {
                self.is_reported = false;
                now
            }
        };
        self.span = Some((since, now + delay));
        let should_report = now + delay >= since + REPORT_RETRIES_AFTER && !self.is_reported;
        self.is_reported |= should_report;
        should_report
    }
}

#[derive(Debug, Default)]
struct ProgressLine {
    drawn_at: Option<Instant>,
    width: usize,
}

impl Reporter {
    /// If `quiet` is set, only [`Reporter::warn`] produces output.
    pub(crate) fn new(quiet: bool) -> Self {
        Self {
            quiet,
            is_terminal: stderr().is_terminal(),
            progress_line: Arc::default(),
            retries: Arc::default(),
        }
    }

    /// Writes a message unless `--quiet` is set.
    pub(crate) fn info(&self, text: &str) {
        if !self.quiet {
            self.warn(text);
        }
    }

    /// Returns `true` if stderr is a terminal.
    pub(crate) fn is_terminal(&self) -> bool {
        self.is_terminal
    }

    /// Records that a request will be retried after `delay`. Prints one message if the failures persist.
    pub(crate) fn on_retry(&self, error: &skald_push::Error, delay: Duration) {
        if self.retries.lock().unwrap_or_else(PoisonError::into_inner).record_failure(Instant::now(), delay) {
            self.info(&format!("{}; retrying", strip_admin_advice(&error.to_string())));
        }
    }

    /// Writes a message even if `--quiet` is set.
    pub(crate) fn warn(&self, text: &str) {
        self.clear_progress();
        write_stderr(text);
    }

    /// Redraws the progress line, at most once per [`MIN_REDRAW_INTERVAL`] and only on a terminal.
    pub(crate) fn draw_progress(&self, text: impl FnOnce() -> String) {
        if self.quiet || !self.is_terminal {
            return;
        }
        let mut progress_line = self.progress_line.lock().unwrap_or_else(PoisonError::into_inner);
        if progress_line.drawn_at.is_some_and(|drawn_at| drawn_at.elapsed() < MIN_REDRAW_INTERVAL) {
            return;
        }
        let text = text();
        let width = text.chars().count();
        let _ = write!(stderr(), "\r{text}{}", " ".repeat(progress_line.width.saturating_sub(width)));
        *progress_line = ProgressLine { drawn_at: Some(Instant::now()), width };
    }

    /// Erases the progress line. Call this before writing other output.
    pub(crate) fn clear_progress(&self) {
        let mut progress_line = self.progress_line.lock().unwrap_or_else(PoisonError::into_inner);
        if progress_line.width > 0 {
            let _ = write!(stderr(), "\r{}\r", " ".repeat(progress_line.width));
            *progress_line = ProgressLine::default();
        }
    }
}

/// Strips Loki's advice to contact the administrator, since the user may be the administrator.
fn strip_admin_advice(text: &str) -> &str {
    let end = text
        .find("contact your Loki administrator")
        .map_or(text.len(), |index| text[..index].rfind([',', '.', ';']).unwrap_or(index));
    text[..end].trim_end()
}

/// Formats `number` with thousands separators.
pub(crate) fn format_count(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::with_capacity(digits.len() + digits.len() / 3);
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Renders `done / total` as a bar of `width` characters followed by a percentage.
pub(crate) fn progress_bar(done: u64, total: u64, width: usize) -> String {
    let fraction = if total == 0 { 1.0 } else { (done as f64 / total as f64).min(1.0) };
    let filled = (fraction * width as f64) as usize;
    let mut out = String::new();
    let _ = write!(out, "[{}{}] {:3.0}%", "#".repeat(filled), "-".repeat(width - filled), fraction * 100.0);
    out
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
        let (start, mut retries) = (Instant::now(), RetryStreak::default());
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

    #[test]
    fn renders_progress_bar() {
        assert_eq!(progress_bar(0, 10, 4), "[----]   0%");
        assert_eq!(progress_bar(5, 10, 4), "[##--]  50%");
        assert_eq!(progress_bar(11, 10, 4), "[####] 100%");
        assert_eq!(progress_bar(0, 0, 2), "[##] 100%");
    }
}
