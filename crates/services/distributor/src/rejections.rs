//! Collects the rejected entries of a push and builds the error for the client.

use skald_ingestion_rules::credentials;
use skald_model::text::truncated;
use skald_model::{Error, Kind, Limits};
use skald_rpc::{DiscardReason, Rejections};

/// Counts and error messages for the rejected entries of one push.
#[derive(Debug, Default)]
pub(crate) struct RejectionsBuilder {
    entries: Rejections,
    pub(crate) counts: Vec<RejectionCount>,
    messages: Vec<String>,
    omitted_messages: usize,
}

/// The totals of the entries that were rejected for one reason.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RejectionCount {
    pub(crate) reason: DiscardReason,
    pub(crate) entries: u64,
    pub(crate) bytes: u64,
}

/// With this `block_ingestion_status_code`, blocked entries are dropped without an error.
pub(crate) const STATUS_OK: u16 = 200;

/// Maximum number of messages in a response. Further messages are only counted.
const MAX_MESSAGES: usize = 10;

/// Maximum message length. Messages quote labels from the client, which can be arbitrarily long.
const MAX_MESSAGE_BYTES: usize = 16 << 10;

/// Cuts `message` to [`MAX_MESSAGE_BYTES`]. Credentials are masked first, because later masks could not recognize a part of one.
pub(crate) fn bounded_message(message: &str) -> String {
    truncated(&credentials::mask(message), MAX_MESSAGE_BYTES)
}

impl RejectionsBuilder {
    /// Rejects the push's entry at `index`, which has the size `bytes`.
    pub(crate) fn record(&mut self, index: usize, reason: DiscardReason, bytes: u64) {
        self.entries.reject(index..index + 1, reason);

        match self.counts.iter_mut().find(|count| count.reason == reason) {
            Some(count) => {
                count.entries += 1;
                count.bytes += bytes;
            }
            None => self.counts.push(RejectionCount { reason, entries: 1, bytes }),
        }
    }

    /// Adds a message for the client. It is not formatted if there are already [`MAX_MESSAGES`].
    pub(crate) fn add_message(&mut self, message: impl FnOnce() -> String) {
        if self.messages.len() < MAX_MESSAGES {
            self.messages.push(bounded_message(&message()));
        } else {
            self.omitted_messages += 1;
        }
    }

    /// Returns the result of the push. `later` holds the ingesters' rejections of the valid entries.
    pub(crate) fn build(self, later: Rejections, limits: &Limits) -> Rejections {
        let error = self.to_error(limits);
        let mut rejections = self.entries;
        if let Some(error) = error {
            rejections.set_error(error);
        }

        rejections.chain(later);
        if limits.block_ingestion_status_code == STATUS_OK {
            rejections.suppress(DiscardReason::BlockedIngestionPolicy);
        }
        rejections
    }

    /// Returns the error for the client, or `None` if nothing was rejected. If all rejections are due to
    /// blocked policies, `block_ingestion_status_code` determines the response.
    pub(crate) fn to_error(&self, limits: &Limits) -> Option<Error> {
        let total = self.messages.len() + self.omitted_messages;
        let message = match &self.messages[..] {
            [] => return None,
            [one] => one.clone(),
            many => format!("{total} errors: {}", many.join("; ")),
        };

        let only_blocked =
            matches!(&self.counts[..], [only] if only.reason == DiscardReason::BlockedIngestionPolicy);
        match limits.block_ingestion_status_code {
            STATUS_OK if only_blocked => None,
            status if only_blocked => Some(Error::new(Kind::Blocked(status), message)),
            _ => Some(Error::invalid(message)),
        }
    }
}
