//! Status messages and the progress line on stderr.

use std::io::{IsTerminal as _, Write as _, stderr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use indicatif::{HumanCount, ProgressBar, ProgressStyle};
use tokio::time::Instant;

/// Callers report progress per entry, which is too often to format a message.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Retries are reported once they have lasted this long.
const REPORT_RETRIES_AFTER: Duration = Duration::from_secs(5);
/// A retry streak ends after this long without a failure.
const RETRY_RESET_AFTER: Duration = Duration::from_secs(15);

/// Writes one line to stderr. Write errors are ignored, since there is nowhere to report them.
pub(crate) fn write_stderr(text: &str) {
    let _ = writeln!(stderr(), "{text}");
}

/// Writes status messages and progress to stderr. Clones share the progress line and the retry state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reporter {
    quiet: bool,
    is_terminal: bool,
    /// The progress line, and the earliest time of its next update.
    progress_bar: Arc<Mutex<Option<(ProgressBar, Instant)>>>,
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

    /// Shows `message` on the progress line, after a bar if the `fraction` completed (0 to 1) is known. Does
    /// nothing unless stderr is a terminal.
    pub(crate) fn draw_progress(&self, fraction: Option<f64>, message: impl FnOnce() -> String) {
        if self.quiet || !self.is_terminal {
            return;
        }
        let mut progress_bar = self.progress_bar.lock().unwrap_or_else(PoisonError::into_inner);
        let (bar, next_update) = progress_bar.get_or_insert_with(|| {
            let template =
                if fraction.is_some() { "[{bar:20}] {percent:>3}% {wide_msg}" } else { "{wide_msg}" };
            let style = ProgressStyle::with_template(template).expect("the template is valid");
            (ProgressBar::new(1000).with_style(style.progress_chars("=> ")), Instant::now())
        });
        if Instant::now() < *next_update {
            return;
        }
        *next_update = Instant::now() + PROGRESS_INTERVAL;
        bar.set_position((fraction.unwrap_or(0.0) * 1000.0) as u64);
        bar.set_message(message());
    }

    /// Erases the progress line. Call this before writing other output.
    pub(crate) fn clear_progress(&self) {
        if let Some((bar, _)) = self.progress_bar.lock().unwrap_or_else(PoisonError::into_inner).take() {
            bar.finish_and_clear();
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
