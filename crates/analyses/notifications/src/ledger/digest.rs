//! Counts the further incidents with a cause that was told, and tells of them ever more rarely.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use xxhash_rust::xxh3::xxh3_64;

use crate::reference::{News, Reference};

/// The time from the first message of a cause to its first digest. It doubles with each digest.
const FIRST_PERIOD: Duration = Duration::from_hours(1);
const MAX_PERIOD: Duration = Duration::from_hours(24);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Digest {
    pub(super) due_at: Timestamp,
    period: Duration,
    /// The newest repeat, with the number of all.
    repeats: Option<Reference>,
}

impl Digest {
    /// Starts the digests of a cause whose first event has this `time`.
    pub(super) fn new(time: Timestamp) -> Self {
        Self { due_at: time.plus(FIRST_PERIOD), period: FIRST_PERIOD, repeats: None }
    }

    pub(super) fn add(&mut self, event: Reference) {
        let earlier = self.repeats.unwrap_or(Reference { count: 0, ..event });
        if earlier.count == 0 {
            self.due_at = self.due_at.max(event.last);
        }
        let newest = if event.last >= earlier.last { event } else { earlier };
        self.repeats = Some(Reference { count: earlier.count + 1, ..newest });
    }

    pub(super) fn clear(&mut self) {
        self.repeats = None;
    }

    /// Returns the repeats, if there are any and they are due. `name` identifies the cause, and whose it is.
    pub(super) fn take(&mut self, name: impl std::fmt::Display, now: Timestamp) -> Option<Reference> {
        if self.due_at > now {
            return None;
        }

        let mut repeats = self.repeats.take()?;
        if let News::Run(news) = &mut repeats.news {
            // Subscriptions agree in this, even if one of them has already read a further repeat.
            news.identity = xxh3_64(format!("{name} {}", self.due_at).as_bytes());
            news.is_digest = true;
        }
        self.period = MAX_PERIOD.min(2 * self.period);
        self.due_at = self.due_at.plus(self.period);
        Some(repeats)
    }
}
