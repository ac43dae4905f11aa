//! Tallies push outcomes for the final summary.

use std::fmt;

use http::StatusCode;

use crate::reporter::{Reporter, format_count, format_quantity};

/// Further errors are counted but not printed.
const MAX_WARNINGS: u64 = 10;

/// Entry counts by outcome. The `Display` output is the summary line.
#[derive(Debug, Default)]
pub(super) struct PushCounts {
    /// Entries in fully accepted requests.
    acknowledged: u64,
    requests: u64,
    /// Entries in requests that were partially or fully rejected.
    in_rejected_requests: u64,
    /// How many of those entries the server reported as rejected. This is a lower bound.
    rejected: u64,
    /// Entries in failed or aborted requests.
    failed: u64,
    warnings: u64,
}

impl PushCounts {
    pub(super) fn record_accepted(&mut self, entries: u64) {
        self.acknowledged += entries;
        self.requests += 1;
    }

    /// Records a request that the server partially or fully rejected, and prints its error.
    pub(super) fn record_rejected(
        &mut self,
        reporter: &Reporter,
        entries: u64,
        status: StatusCode,
        message: &str,
    ) {
        self.requests += 1;
        self.in_rejected_requests += entries;
        self.rejected += parse_ignored_count(message).unwrap_or_default();
        let warning = format!("server rejected entries in a batch of {entries} ({status}): {message}");
        self.warn(reporter, &warning);
    }

    pub(super) fn record_failed(&mut self, entries: u64) {
        self.failed += entries;
    }

    /// Returns the number of entries that are known to be stored.
    pub(super) fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// Returns `true` if every entry was stored.
    pub(super) fn is_complete(&self) -> bool {
        self.in_rejected_requests == 0 && self.failed == 0
    }

    fn warn(&mut self, reporter: &Reporter, text: &str) {
        self.warnings += 1;
        if self.warnings <= MAX_WARNINGS {
            reporter.warn(text);
        }
        if self.warnings == MAX_WARNINGS {
            reporter.warn("further errors are counted but not printed");
        }
    }
}

impl fmt::Display for PushCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = format_quantity(self.acknowledged, "entry", "entries");
        let requests = format_quantity(self.requests, "request", "requests");
        write!(f, "pushed {entries} in {requests}")?;
        if self.in_rejected_requests > 0 {
            let amount = match self.rejected {
                0 => "some or all".to_owned(),
                rejected => format!("at least {}", format_count(rejected)),
            };
            let entries = format_count(self.in_rejected_requests);
            write!(f, "; {amount} of {entries} other entries were rejected")?;
        }
        if self.failed > 0 {
            write!(f, "; {} entries were not acknowledged", format_count(self.failed))?;
        }
        Ok(())
    }
}

/// Sums the counts in all `total ignored: 3 out of 10` phrases of a Loki error, which has one per stream.
fn parse_ignored_count(message: &str) -> Option<u64> {
    let numbers =
        message.split("total ignored: ").skip(1).filter_map(|rest| rest.split(' ').next()?.parse().ok());
    numbers.reduce(|a: u64, b: u64| a + b)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ignored_count() {
        let text = "entry with timestamp 1 ignored, reason: 'x', user 'fake', total ignored: 3 out of 10 for stream: {}";
        assert_eq!(parse_ignored_count(text), Some(3));
        assert_eq!(parse_ignored_count(&format!("{text}\n{text}")), Some(6));
        assert_eq!(parse_ignored_count("max line size exceeded"), None);
    }

    #[test]
    fn summary_covers_all_outcomes() {
        let reporter = Reporter::new(true);
        let mut counts = PushCounts::default();
        counts.record_accepted(1000);
        assert!(counts.is_complete());
        assert_eq!(counts.to_string(), "pushed 1,000 entries in 1 request");
        counts.record_rejected(&reporter, 10, StatusCode::BAD_REQUEST, "total ignored: 3 out of 10");
        counts.record_failed(5);
        assert!(!counts.is_complete());
        assert_eq!(
            counts.to_string(),
            "pushed 1,000 entries in 2 requests; at least 3 of 10 other entries were rejected; 5 entries were not \
             acknowledged"
        );
    }
}
