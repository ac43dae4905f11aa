//! Gathers the entries that arrive over a day late into one message.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use skald_monitor::Novelty;

use super::{DIGEST_PERIOD, Ledger};
use crate::occurrence::Occurrence;
use crate::reference::{News, Reference};
use crate::subscription::Mode;

/// A summary of doubtful entries waits until no new kind or run has been found for this time, but no longer than [`MAX_SUMMARY_DELAY`].
const SUMMARY_QUIET: Duration = Duration::from_secs(30);
const MAX_SUMMARY_DELAY: Duration = Duration::from_hours(1);

/// The [doubtful](Novelty::Doubtful) entries that wait for their one message.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Summary {
    reference: Reference,
    due_at: Timestamp,
    deadline: Timestamp,
}

impl Ledger {
    /// Notes doubtful `lines`. A summary that has only repeats waits as long as a digest.
    pub(crate) fn add_late_lines<'o>(
        &mut self,
        lines: impl Iterator<Item = &'o Occurrence>,
        mode: Mode,
        now: Timestamp,
    ) {
        for line in lines {
            if !self.is_recent(line) {
                continue;
            }
            let kind = self.kinds.entry(line.kind).or_default();
            let is_new = kind.is_new(line, mode);
            if kind.advance(line) && (is_new || mode == Mode::All) {
                self.summary(line, is_new, now).add(line);
            }
        }
    }

    /// Returns the summary to which `entry` is to be added.
    pub(super) fn summary(&mut self, entry: &Occurrence, is_new: bool, now: Timestamp) -> &mut Reference {
        let summary = self.summary.get_or_insert(Summary {
            reference: Reference::new(entry, News::Late { is_partial: false }),
            due_at: now.plus(DIGEST_PERIOD),
            deadline: now.plus(MAX_SUMMARY_DELAY),
        });
        if is_new {
            summary.due_at = summary.deadline.min(now.plus(SUMMARY_QUIET));
        }
        &mut summary.reference
    }

    /// Has the summary cover the rest of the doubtful backlog without reading it.
    pub(crate) fn skip_doubtful(&mut self, now: Timestamp) {
        for range in std::mem::take(self.backlogs.get_mut(Novelty::Doubtful)).ranges() {
            let summary = self.summary(&Occurrence { time: range.start, ..Occurrence::default() }, true, now);
            summary.first = summary.first.min(range.start);
            summary.last = summary.last.max(range.end - 1);
            summary.news = News::Late { is_partial: true };
        }
    }

    /// Returns the summary of the doubtful entries, if it is due.
    pub(crate) fn take_summary(&mut self, now: Timestamp) -> Vec<Reference> {
        Vec::from_iter(self.summary.take_if(|summary| summary.due_at <= now).map(|summary| summary.reference))
    }
}

#[cfg(test)]
mod tests {
    use skald_model::TimeRange;
    use skald_model::time::{DAY, SECOND};

    use super::*;

    const START: Timestamp = 1000 * DAY;

    fn line(kind: u64) -> Occurrence {
        let time = START + kind as i64;
        Occurrence { time, start: time, kind, ..Occurrence::default() }
    }

    #[test]
    fn doubtful_lines_share_one_summary_once_they_have_stopped_coming() {
        let lines = Vec::from_iter((1..=41).map(line));
        let now = START + 9 * DAY;
        let mut ledger = Ledger::new(START, START);
        ledger.add_late_lines(lines[..30].iter(), Mode::All, now);
        ledger.add_late_lines(lines.iter(), Mode::All, now + 20 * SECOND);
        assert_eq!(ledger.take_summary(now + 40 * SECOND), []);

        let [summary] = ledger.take_summary(now + 50 * SECOND)[..] else { panic!("{ledger:?}") };
        assert_eq!((summary.count, summary.times()), (41, TimeRange::inclusive(START + 1, START + 41)));
        ledger.add_late_lines(lines.iter(), Mode::All, now + 60 * SECOND);
        assert_eq!(ledger.take_summary(Timestamp::MAX), []);
    }
}
