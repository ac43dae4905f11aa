//! The result of a push that was stored in part: which entries were rejected, and why.

use std::ops::Range;
use std::time::Duration;

use skald_model::{Error, Kind, Result};

/// The entries of a push that were not stored. All other entries are durable.
///
/// An entry is identified by its index in [`Entries::refs`](skald_model::batch::Entries::refs) of the push or
/// batch that the caller sent. The value takes at most one byte per entry, and does not allocate if nothing
/// was rejected.
#[derive(Clone, Debug, Default)]
#[must_use = "some entries may not have been stored"]
pub struct Rejections {
    /// `None` for a stored entry. Entries beyond the end were stored.
    reasons: Vec<Option<DiscardReason>>,
    /// Describes the entries that will never be accepted.
    permanent_error: Option<Box<Error>>,
    /// Describes the entries that may be accepted later.
    retryable_error: Option<Box<Error>>,
}

impl Rejections {
    /// Marks the entries in `range` as rejected for `reason`.
    pub fn reject(&mut self, range: Range<usize>, reason: DiscardReason) {
        if self.reasons.len() < range.end {
            self.reasons.resize(range.end, None);
        }
        self.reasons[range].fill(Some(reason));
    }

    /// Sets the message for the client: for the retryable rejections if `error` is a
    /// [`Kind::LimitExceeded`], and for the permanent ones otherwise.
    pub fn set_error(&mut self, error: Error) {
        let is_retryable = error.kind == Kind::LimitExceeded;
        let slot = if is_retryable { &mut self.retryable_error } else { &mut self.permanent_error };
        *slot = Some(Box::new(error));
    }

    /// Adds the rejections of a later stage, which received only the entries that were not rejected here.
    /// The later stage's errors replace the earlier ones.
    ///
    /// For example, if entry 0 was rejected here, then entry 0 of `later` is entry 1 of the push.
    pub fn chain(&mut self, later: Self) {
        let mut later_reasons = later.reasons.into_iter();
        for (slot, reason) in self.reasons.iter_mut().filter(|r| r.is_none()).zip(&mut later_reasons) {
            *slot = reason;
        }
        self.reasons.extend(later_reasons);
        self.permanent_error = later.permanent_error.or(self.permanent_error.take());
        self.retryable_error = later.retryable_error.or(self.retryable_error.take());
    }

    /// Accounts for entries that an earlier stage has removed without rejecting them. `removed` has their indexes before
    /// the removal, ascending.
    pub fn restore_indexes(&mut self, removed: &[usize]) {
        let mut removed = removed.iter().peekable();
        for reason in std::mem::take(&mut self.reasons) {
            while removed.next_if_eq(&&self.reasons.len()).is_some() {
                self.reasons.push(None);
            }
            self.reasons.push(reason);
        }
    }

    /// Reports the entries that were rejected for `reason` as stored.
    pub fn suppress(&mut self, reason: DiscardReason) {
        for slot in &mut self.reasons {
            if *slot == Some(reason) {
                *slot = None;
            }
        }
    }

    /// Returns why the entry at `index` was rejected, or `None` if it was stored.
    pub fn reason(&self, index: usize) -> Option<DiscardReason> {
        self.reasons.get(index).copied().flatten()
    }

    /// Returns the index and reason of each rejected entry, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (usize, DiscardReason)> {
        self.reasons.iter().enumerate().filter_map(|(index, reason)| Some((index, (*reason)?)))
    }

    /// Returns the errors given to [`Rejections::set_error`], at most one of each class.
    pub fn errors(&self) -> impl Iterator<Item = &Error> {
        self.permanent_error.iter().chain(&self.retryable_error).map(|error| &**error)
    }

    /// Returns the error that summarizes the rejections, or `None` if there are none.
    ///
    /// Retryable rejections take precedence, because a client that gets a permanent error does not send the
    /// throttled entries again.
    pub fn to_error(&self) -> Option<Error> {
        if let Some((_, reason)) = self.iter().find(|(_, reason)| reason.is_retryable()) {
            return match self.retryable_error.as_deref() {
                Some(error) => Some(error.clone()),
                None => Some(Error::limit(reason.description(), Duration::from_secs(1))),
            };
        }

        match self.permanent_error.as_deref() {
            Some(error) => Some(error.clone()),
            None => self.iter().next().map(|(_, reason)| Error::invalid(reason.description())),
        }
    }

    /// Treats any rejection as a failure of the push, like Loki's push API.
    ///
    /// # Errors
    /// The result of [`Rejections::to_error`].
    pub fn into_result(self) -> Result<()> {
        self.to_error().map_or(Ok(()), Err)
    }
}

/// Defines [`DiscardReason`] from rows of variant, wire code, metric label, description and setting.
macro_rules! discard_reasons {
    ($($variant:ident = $code:literal, $label:literal, $description:literal $(, $setting:literal)?;)*) => {
        /// Why an entry was rejected. The discriminant is its code in gRPC messages.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum DiscardReason {
            $(#[doc = $description] $variant = $code,)*
        }

        impl DiscardReason {
            /// All reasons.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the `reason` label of Loki's `loki_discarded_samples_total`.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $label,)*
                }
            }

            /// Returns a description for clients, which names the setting.
            pub fn description(self) -> &'static str {
                match self {
                    $(Self::$variant => concat!($description $(, " (", $setting, ")")?),)*
                }
            }

            /// Returns the setting that would admit the entry, if there is one.
            pub fn setting(self) -> Option<&'static str> {
                let setting = match self {
                    $(Self::$variant => concat!("" $(, $setting)?),)*
                };
                Some(setting).filter(|setting| !setting.is_empty())
            }
        }
    };
}

discard_reasons! {
    InvalidLabels = 1, "invalid_labels", "the labels are malformed";
    MaxLabelNamesPerSeries = 2, "max_label_names_per_series",
        "too many labels", "limits_config.max_label_names_per_series";
    LabelNameTooLong = 3, "label_name_too_long",
        "a label name is too long", "limits_config.max_label_name_length";
    LabelValueTooLong = 4, "label_value_too_long",
        "a label value is too long", "limits_config.max_label_value_length";
    MissingEnforcedLabels = 5, "missing_enforced_labels",
        "a required label is missing", "limits_config.enforced_labels";
    BlockedIngestionPolicy = 6, "blocked_ingestion_policy",
        "the stream's policy is blocked", "limits_config.block_ingestion_policy_until";
    LineTooLong = 7, "line_too_long", "the line is too long", "limits_config.max_line_size";
    GreaterThanMaxSampleAge = 8, "greater_than_max_sample_age",
        "the timestamp is too old", "limits_config.reject_old_samples_max_age";
    TooFarInFuture = 9, "too_far_in_future", "the timestamp is too new", "limits_config.creation_grace_period";
    DisallowedStructuredMetadata = 10, "disallowed_structured_metadata",
        "structured metadata is not allowed", "limits_config.allow_structured_metadata";
    StructuredMetadataTooLarge = 11, "structured_metadata_too_large",
        "the structured metadata is too large", "limits_config.max_structured_metadata_size";
    StructuredMetadataTooMany = 12, "structured_metadata_too_many",
        "too many structured metadata pairs", "limits_config.max_structured_metadata_entries_count";
    TooFarBehind = 13, "too_far_behind", "the timestamp is too far behind the newest entry of the stream";
    StreamLimit = 14, "stream_limit", "too many active streams", "limits_config.max_global_streams_per_user";
    PerStreamRateLimit = 15, "per_stream_rate_limit",
        "the stream exceeds its rate limit", "limits_config.per_stream_rate_limit";
    InvalidStateReport = 16, "invalid_state_report", "the line is not a state report, though its stream is run_state";
}

impl DiscardReason {
    /// Returns `true` if the entry's stream was throttled, so that the entry may be accepted later.
    pub fn is_retryable(self) -> bool {
        matches!(self, Self::StreamLimit | Self::PerStreamRateLimit)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::DiscardReason::{LineTooLong, StreamLimit, TooFarBehind};
    use super::*;

    fn rejections(mask: &[bool], reason: DiscardReason) -> Rejections {
        let mut rejections = Rejections::default();
        (0..mask.len()).filter(|i| mask[*i]).for_each(|i| rejections.reject(i..i + 1, reason));
        rejections
    }

    #[test]
    fn restored_indexes_count_the_removed_entries() {
        let mut rejected = rejections(&[false, true, true], LineTooLong);
        rejected.restore_indexes(&[0, 3, 4, 9]);
        assert_eq!(rejected.iter().map(|(index, _)| index).collect::<Vec<_>>(), [2, 5]);
    }

    #[test]
    fn retryable_error_takes_precedence() {
        let mut both = rejections(&[true], LineTooLong);
        both.set_error(Error::invalid("too long"));
        assert_eq!(both.to_error().unwrap().message, "too long");
        both.chain(rejections(&[true], StreamLimit));
        assert_eq!(both.to_error().unwrap().kind, Kind::LimitExceeded);
        assert!(Rejections::default().into_result().is_ok());
    }

    proptest! {
        #[test]
        fn chained_indexes_refer_to_original_entries(fates in prop::collection::vec(0..3usize, 0..40)) {
            let first: Vec<_> = fates.iter().map(|fate| *fate == 1).collect();
            let second: Vec<_> = fates.iter().filter(|fate| **fate != 1).map(|fate| *fate == 2).collect();
            let mut chained = rejections(&first, LineTooLong);
            chained.chain(rejections(&second, TooFarBehind));
            for (index, fate) in fates.into_iter().enumerate() {
                prop_assert_eq!(chained.reason(index), [None, Some(LineTooLong), Some(TooFarBehind)][fate]);
            }
        }
    }
}
