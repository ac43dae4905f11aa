//! Collects the rejected entries of a push and builds the error for the client.

use skald_model::{Error, Kind, Limits};

/// Why an entry was discarded. Mirrors the `reason` label of Loki's `loki_discarded_samples_total`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum DiscardReason {
    MaxLabelNamesPerSeries,
    LabelNameTooLong,
    LabelValueTooLong,
    LineTooLong,
    GreaterThanMaxSampleAge,
    TooFarInFuture,
    DisallowedStructuredMetadata,
    StructuredMetadataTooLarge,
    StructuredMetadataTooMany,
    MissingEnforcedLabels,
    BlockedIngestionPolicy,
}

impl DiscardReason {
    pub(crate) const ALL: [DiscardReason; 11] = [
        DiscardReason::MaxLabelNamesPerSeries,
        DiscardReason::LabelNameTooLong,
        DiscardReason::LabelValueTooLong,
        DiscardReason::LineTooLong,
        DiscardReason::GreaterThanMaxSampleAge,
        DiscardReason::TooFarInFuture,
        DiscardReason::DisallowedStructuredMetadata,
        DiscardReason::StructuredMetadataTooLarge,
        DiscardReason::StructuredMetadataTooMany,
        DiscardReason::MissingEnforcedLabels,
        DiscardReason::BlockedIngestionPolicy,
    ];

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            DiscardReason::MaxLabelNamesPerSeries => "max_label_names_per_series",
            DiscardReason::LabelNameTooLong => "label_name_too_long",
            DiscardReason::LabelValueTooLong => "label_value_too_long",
            DiscardReason::LineTooLong => "line_too_long",
            DiscardReason::GreaterThanMaxSampleAge => "greater_than_max_sample_age",
            DiscardReason::TooFarInFuture => "too_far_in_future",
            DiscardReason::DisallowedStructuredMetadata => "disallowed_structured_metadata",
            DiscardReason::StructuredMetadataTooLarge => "structured_metadata_too_large",
            DiscardReason::StructuredMetadataTooMany => "structured_metadata_too_many",
            DiscardReason::MissingEnforcedLabels => "missing_enforced_labels",
            DiscardReason::BlockedIngestionPolicy => "blocked_ingestion_policy",
        }
    }
}

/// Counts and error messages for the rejected entries of one push.
#[derive(Debug, Default)]
pub(crate) struct Rejections {
    /// Number of entries and total bytes per reason.
    pub(crate) counts: Vec<(DiscardReason, u64, u64)>,
    messages: Vec<String>,
    omitted_messages: usize,
}

/// Maximum number of messages in a response. Further messages are only counted.
const MAX_MESSAGES: usize = 10;

/// Maximum message length. Messages quote labels from the client, which can be arbitrarily long.
const MAX_MESSAGE_BYTES: usize = 16 << 10;

/// Truncates `message` to [`MAX_MESSAGE_BYTES`], marking the truncation with an ellipsis.
pub(crate) fn truncate_message(mut message: String) -> String {
    if message.len() > MAX_MESSAGE_BYTES {
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
        message.push('…');
    }
    message
}

impl Rejections {
    /// Counts one rejected entry of size `bytes`.
    pub(crate) fn record(&mut self, reason: DiscardReason, bytes: u64) {
        match self.counts.iter_mut().find(|(r, ..)| *r == reason) {
            Some((_, n, b)) => {
                *n += 1;
                *b += bytes;
            }
            None => self.counts.push((reason, 1, bytes)),
        }
    }

    /// Adds a message for the client. It is not formatted if there are already [`MAX_MESSAGES`].
    pub(crate) fn add_message(&mut self, message: impl FnOnce() -> String) {
        if self.messages.len() < MAX_MESSAGES {
            self.messages.push(truncate_message(message()));
        } else {
            self.omitted_messages += 1;
        }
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
            self.counts.iter().all(|(reason, ..)| *reason == DiscardReason::BlockedIngestionPolicy);
        match limits.block_ingestion_status_code {
            200 if only_blocked => None,
            status if only_blocked => Some(Error::new(Kind::Blocked(status), message)),
            _ => Some(Error::invalid(message)),
        }
    }
}
