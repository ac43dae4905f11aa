//! A *reference* says what a notification of a subscription is about. It has hashes, times and counts, but no log text.

use serde::{Deserialize, Serialize};
use skald_model::{TimeRange, Timestamp};
use xxhash_rust::xxh3::xxh3_64;

use crate::occurrence::Occurrence;

/// Finds the entries of a notification again.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Reference {
    /// A hash of the kind of line, or of the run.
    pub kind: u64,
    pub(crate) first: Timestamp,
    /// The time of the entry that is shown.
    pub last: Timestamp,
    /// Tells that entry from the others of its time. See [`Occurrence::line`].
    #[serde(default)]
    pub(crate) line: u64,
    /// See [`Occurrence::has_more_lines`].
    #[serde(default)]
    pub(crate) has_more_lines: bool,
    pub(crate) count: u64,
    pub(crate) news: News,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum News {
    NewKind {
        may_be_forgotten: bool,
    },
    Repeats,
    /// Lines of too many kinds.
    Burst,
    /// A summary of doubtful entries. `is_partial` if there were too many to count.
    Late {
        is_partial: bool,
    },
    Run(RunNews),
}

/// What a notification says about a run.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RunNews {
    /// The [key](crate::event::Subject::key) of what is told, or that of a digest.
    pub(crate) identity: u64,
    /// `None` if release 0.4 has made the reference. Its `line` then means nothing.
    pub(crate) message: Option<Message>,
    /// The time of the run's last line.
    pub(crate) last_line: Option<Timestamp>,
    /// Whether the event stands for the repeats of its schedule or run.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_digest: bool,
    /// If its success closes the incidents of its schedule, the number of their failures.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) closed_failures: Option<u64>,
}

/// Why an event is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Message {
    /// It is the first of an incident.
    Incident,
    /// It has the cause of an incident that was told without.
    FollowUp,
    /// It resolves an incident that was told.
    Correction,
    /// It is no incident, but the subscription asks for it, or it closes the incidents of a schedule.
    State,
}

impl Reference {
    /// Returns a reference that does not count `occurrence` yet.
    pub(crate) fn new(occurrence: &Occurrence, news: News) -> Self {
        let Occurrence { kind, time, line, has_more_lines, .. } = *occurrence;
        Self { kind, first: time, last: time, line, has_more_lines, count: 0, news }
    }

    pub(crate) fn add(&mut self, line: &Occurrence) {
        self.first = self.first.min(line.time);
        if line.time >= self.last {
            *self = Self { first: self.first, count: self.count, ..Self::new(line, self.news) };
        }
        self.count += 1;
    }

    /// Returns the times of its entries.
    pub fn times(&self) -> TimeRange {
        TimeRange::inclusive(self.first, self.last)
    }

    pub(crate) fn is_digest(&self) -> bool {
        matches!(self.news, News::Repeats | News::Run(RunNews { is_digest: true, .. }))
    }

    /// Returns `true` if its news is how many lines have arrived.
    pub(crate) fn is_tally(&self) -> bool {
        matches!(self.news, News::Repeats | News::Burst | News::Late { .. })
    }

    pub(crate) fn is_for_run(&self) -> bool {
        matches!(self.news, News::Run(_))
    }

    /// Returns `true` if it is a follow-up, and `first` is the first message of an incident of the same run.
    pub(crate) fn may_follow(&self, first: &Self) -> bool {
        let message = |own: &Self| if let News::Run(news) = own.news { news.message } else { None };
        self.kind == first.kind
            && message(self) == Some(Message::FollowUp)
            && message(first) == Some(Message::Incident)
    }

    /// Returns hashes of which the notifications with the same news share at least one, whichever subscriptions have made them.
    pub(crate) fn event_keys(&self) -> Vec<u64> {
        match self.news {
            News::Run(RunNews { identity, is_digest: true, .. }) => vec![identity],
            // One event can be a correction for one subscription, and a success for another.
            News::Run(RunNews { identity, .. }) => {
                let mut keys = vec![identity ^ self.kind, self.line ^ self.kind];
                keys.dedup();
                keys
            }
            News::Late { .. } => {
                vec![xxh3_64(format!("{} {} {} {}", self.kind, self.first, self.last, self.count).as_bytes())]
            }
            News::NewKind { .. } | News::Repeats | News::Burst => Vec::new(),
        }
    }

    /// Returns what is the same if another ruler tells it again.
    pub(crate) fn identity(&self) -> [u64; 2] {
        [self.kind, if let News::Run(news) = self.news { news.identity } else { self.first as u64 }]
    }
}
