//! Tallies push outcomes for the final summary.

use std::fmt;

use skald_sender::{DropReason, Dropped};

use crate::reporter::{Reporter, format_quantity};

/// Further errors are counted but not printed.
const MAX_WARNINGS: u64 = 10;

/// Entry counts by outcome, which add up to the submitted entries. The `Display` output is the summary line.
#[derive(Debug, Default)]
pub(super) struct PushCounts {
    submitted: u64,
    acknowledged: u64,
    /// Requests that stored entries.
    requests: u64,
    rejected: u64,
    /// Whether `rejected` includes entire batches, because the server did not say how much of them it stored.
    is_rejected_upper_bound: bool,
    /// Entries that were lost from the spool.
    dropped: u64,
    /// Entries that remain in the spool.
    spooled: u64,
    warnings: u64,
}

impl PushCounts {
    pub(super) fn record_submitted(&mut self, entries: u64) {
        self.submitted += entries;
    }

    pub(super) fn record_accepted(&mut self, entries: u64) {
        self.acknowledged += entries;
        self.requests += 1;
    }

    /// Records entries that will not be sent again, and prints the error.
    pub(super) fn record_dropped(&mut self, reporter: &Reporter, dropped: &Dropped<'_>) {
        if matches!(dropped.reason, DropReason::SpoolFull | DropReason::SpoolCorrupt) {
            if self.dropped == 0 {
                reporter.warn(&format!("dropping entries: {}", dropped.message));
            }
            self.dropped += dropped.entries;
        } else {
            self.rejected += dropped.entries;
            self.is_rejected_upper_bound |= !dropped.is_exact;
            self.warn(reporter, &format!("entries were rejected: {}", dropped.message));
        }
    }

    pub(super) fn record_spooled(&mut self, entries: u64) {
        self.spooled += entries;
    }

    /// Returns the number of entries that are known to be stored.
    pub(super) fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// Returns the number of entries that were still waiting to be sent, including spooled ones.
    pub(super) fn unsent(&self) -> u64 {
        self.submitted.saturating_sub(self.acknowledged + self.rejected + self.dropped)
    }

    /// Returns `true` if every entry was stored.
    pub(super) fn is_complete(&self) -> bool {
        self.acknowledged == self.submitted
    }

    /// Prints an error, unless too many have been printed.
    pub(super) fn warn(&mut self, reporter: &Reporter, text: &str) {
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

        if self.rejected > 0 {
            let bound = if self.is_rejected_upper_bound { "up to " } else { "" };
            write!(f, "; {bound}{} rejected", entries_were(self.rejected))?;
        }

        let unacknowledged = self.unsent().saturating_sub(self.spooled);
        let outcomes =
            [(self.dropped, "dropped"), (self.spooled, "spooled"), (unacknowledged, "not acknowledged")];
        for (count, outcome) in outcomes {
            if count > 0 {
                write!(f, "; {} {outcome}", entries_were(count))?;
            }
        }
        Ok(())
    }
}

fn entries_were(count: u64) -> String {
    format_quantity(count, "entry was", "entries were")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_accounts_for_every_entry() {
        let reporter = Reporter::new(true);
        let mut counts = PushCounts::default();
        counts.record_submitted(1000);
        counts.record_accepted(1000);
        assert!(counts.is_complete());
        assert_eq!(counts.to_string(), "pushed 1,000 entries in 1 request");
        counts.record_submitted(10);
        for (reason, entries) in [(DropReason::Invalid, 1), (DropReason::SpoolFull, 2)] {
            let dropped = Dropped { tenant: "", reason, entries, bytes: 0, is_exact: true, message: "no" };
            counts.record_dropped(&reporter, &dropped);
        }
        counts.record_spooled(3);
        assert!(!counts.is_complete());
        assert_eq!(
            counts.to_string(),
            "pushed 1,000 entries in 1 request; 1 entry was rejected; 2 entries were dropped; 3 entries were spooled; \
             4 entries were not acknowledged"
        );
    }
}
