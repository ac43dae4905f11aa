//! Tells of each kind of line once, and counts its repeats for a digest.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skald_model::time::TimestampExt as _;
use skald_model::{TimeRange, Timestamp};

use super::{ANY_STREAM, CAPACITY, DIGEST_PERIOD, Ledger, remove_oldest};
use crate::occurrence::Occurrence;
use crate::reference::{News, Reference};
use crate::subscription::Mode;

/// A service may have this many new kinds at once, and as many in each [`DIGEST_PERIOD`]. Further ones count as one, so that they
/// do not hold up those of others.
const MAX_BURST_KINDS: u32 = 200;
const MAX_WRITERS_PER_KIND: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Kind {
    /// The start of its newest record from each of the writers that last had one.
    newest: BTreeMap<u64, Timestamp>,
    /// The repeats that wait for the digest.
    #[serde(skip_serializing_if = "Option::is_none")]
    repeats: Option<Reference>,
    /// Whether a receiver has refused its last notification.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_untold: bool,
}

impl Ledger {
    /// Returns until when the ledger cannot tell whether there were lines like `line`, unless it knows one.
    pub(crate) fn unknown_until(&self, line: &Occurrence, now: Timestamp) -> Option<Timestamp> {
        (!self.kinds.contains_key(&line.kind) && self.is_recent(line) && !self.is_in_burst(line, now))
            .then(|| self.since.max(self.forgotten_until + 1))
    }

    /// Notes that `line` is of an old kind.
    pub(crate) fn learn(&mut self, line: &Occurrence) {
        self.kinds.entry(line.kind).or_default().advance(line);
    }

    /// Makes the next line of a kind news again. The earlier ones stay known, because they can be read again.
    pub fn forget(&mut self, kind: u64) {
        self.kinds.entry(kind).and_modify(|kind| kind.is_untold = true);
    }

    fn is_in_burst(&self, line: &Occurrence, now: Timestamp) -> bool {
        self.bursts.get(&line.service) >= Some(&now.plus(DIGEST_PERIOD))
            && !self.kinds.contains_key(&line.kind)
    }

    pub(super) fn is_recent(&self, line: &Occurrence) -> bool {
        let starts = [line.stream, ANY_STREAM].map(|stream| self.earlier_starts.get(&stream));
        line.time >= self.since || starts.into_iter().flatten().any(|start| line.time >= *start)
    }

    /// Notes `lines`, oldest first, and returns what is to be told at once.
    pub(crate) fn add_lines<'o>(
        &mut self,
        lines: impl Iterator<Item = &'o Occurrence>,
        mode: Mode,
        now: Timestamp,
    ) -> Vec<Reference> {
        let mut new_kinds = BTreeMap::new();
        for line in lines {
            if !self.is_recent(line) {
                continue;
            }
            let is_in_burst = self.is_in_burst(line, now);
            let kind = self.kinds.entry(if is_in_burst { line.service } else { line.kind }).or_default();
            let is_new = kind.is_new(line, mode);
            if !kind.advance(line) {
                continue;
            }

            self.digest_at.get_or_insert(now.plus(DIGEST_PERIOD));
            if is_in_burst {
                kind.repeats.get_or_insert_with(|| Reference::new(line, News::Burst)).add(line);
            } else if is_new || new_kinds.contains_key(&line.kind) {
                if is_new {
                    let rested_at = self.bursts.entry(line.service).or_default();
                    *rested_at = now.max(*rested_at).plus(DIGEST_PERIOD / MAX_BURST_KINDS);
                }
                let news =
                    News::NewKind { may_be_forgotten: line.time.since(self.forgotten_until) < mode.memory() };
                new_kinds.entry(line.kind).or_insert_with(|| Reference::new(line, news)).add(line);
            } else if mode == Mode::All {
                kind.repeats.get_or_insert_with(|| Reference::new(line, News::Repeats)).add(line);
            }
        }
        new_kinds.into_values().collect()
    }

    pub(super) fn take_repeats_of_kinds(&mut self, now: Timestamp) -> Vec<Reference> {
        if self.digest_at.take_if(|due| *due <= now).is_none() {
            return Vec::new();
        }
        self.bursts.retain(|_, rested_at| *rested_at > now);
        self.kinds.values_mut().filter_map(|kind| kind.repeats.take()).collect()
    }

    pub(super) fn shrink_kinds(&mut self) -> Vec<Reference> {
        let forgotten = remove_oldest(&mut self.kinds, CAPACITY, Kind::last);
        self.forgotten_until =
            forgotten.iter().map(|(_, kind)| kind.last()).fold(self.forgotten_until, Timestamp::max);
        forgotten.into_iter().filter_map(|(_, kind)| kind.repeats).collect()
    }

    /// Forgets a kind, and returns `range` with the times of its repeats.
    pub(super) fn withdraw_kind(&mut self, kind: u64, range: TimeRange) -> TimeRange {
        let repeats = self.kinds.remove(&kind).and_then(|kind| kind.repeats);
        repeats.map_or(range, |repeats| range.hull(&repeats.times()))
    }
}

impl Kind {
    fn last(&self) -> Timestamp {
        self.newest.values().copied().max().unwrap_or_default()
    }

    pub(super) fn is_new(&self, line: &Occurrence, mode: Mode) -> bool {
        self.newest.is_empty() || self.is_untold || line.time.since(self.last()) > mode.memory()
    }

    /// Returns `false` if `line`, or a later one that covers it, has been counted.
    pub(super) fn advance(&mut self, line: &Occurrence) -> bool {
        let is_full = self.newest.len() >= MAX_WRITERS_PER_KIND;
        let replaced = match self.newest.get_key_value(&line.writer) {
            None if is_full => self.newest.iter().min_by_key(|(_, time)| **time),
            own => own,
        };
        if let Some((&writer, &time)) = replaced {
            if line.start <= time {
                return false;
            }
            self.newest.remove(&writer);
        }
        self.newest.insert(line.writer, line.start);
        self.is_untold = false;
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use skald_model::Labels;
    use skald_model::time::{DAY, SECOND};
    use skald_monitor::{Arrival, Changes, LateArrival, Novelty, Source};

    use super::*;
    use crate::occurrence::hash_stream;

    const START: Timestamp = 1000 * DAY;

    fn line(offset: i64, kind: u64, stream: u64) -> Occurrence {
        let time = START + offset;
        Occurrence {
            time,
            start: time,
            kind,
            service: !kind,
            stream,
            writer: stream,
            ..Occurrence::default()
        }
    }

    #[test]
    fn a_refused_kind_is_told_with_its_next_line_and_not_with_the_same() {
        let mut ledger = Ledger::new(START, START);
        ledger.add_lines([line(1, 7, 1)].iter(), Mode::New, START);
        ledger.forget(7);

        let told =
            [1, 2, 3].map(|offset| ledger.add_lines([line(offset, 7, 1)].iter(), Mode::New, START).len());
        assert_eq!(told, [0, 1, 0]);
    }

    proptest! {
        #[test]
        fn counts_each_line_once_however_often_it_is_read(lines in prop::collection::vec((0..3u64, 0..20u64), 1..80), overlap in 0..30usize) {
            let lines: Vec<_> = lines.into_iter().zip(0..).map(|((kind, stream), offset)| line(offset, kind, stream)).collect();
            let mut ledger = Ledger::new(START, START);
            let mut told = Vec::new();
            for end in 0..lines.len() {
                told.extend(ledger.add_lines(lines[end.saturating_sub(overlap)..=end].iter(), Mode::All, START));
                ledger = serde_json::from_str(&serde_json::to_string(&ledger).unwrap()).unwrap();
            }

            prop_assert_eq!(told.len(), BTreeSet::from_iter(lines.iter().map(|line| line.kind)).len());
            told.extend(ledger.take_digest(START + DAY));
            prop_assert_eq!(told.iter().map(|reference| reference.count).sum::<u64>(), lines.len() as u64);
        }
    }

    #[test]
    fn a_kind_is_new_again_after_a_quiet_week() {
        let mut ledger = Ledger::new(START, START);
        let told = [0, 6, 12, 20]
            .map(|day| ledger.add_lines([line(day * DAY, 1, 1)].iter(), Mode::New, START).len());
        assert_eq!(told, [1, 0, 0, 1]);
        assert_eq!(ledger.take_digest(Timestamp::MAX), []);
    }

    #[test]
    fn a_line_from_before_the_subscription_is_new_only_if_it_has_arrived_since() {
        let [behind, other] = ["behind", "other"].map(|app| Labels::from_pairs([("app", app)]));
        let oldest = START - DAY / 4;
        let late = |labels: &Labels, received| LateArrival { labels: Some(labels.clone()), received, oldest };
        let changes = Changes {
            arrivals: vec![Arrival {
                times: TimeRange::new(oldest - DAY / 4, START),
                received: START,
                source: Source::Push,
            }],
            late: vec![late(&behind, START + SECOND), late(&other, START - SECOND)],
            ..Changes::default()
        };

        let mut ledger = Ledger::new(START, START);
        ledger.add_changes(changes, false);
        assert_eq!(ledger.backlogs.get(Novelty::News).first(), Some(TimeRange::new(oldest, START)));

        let lines = [line(-DAY / 4, 1, hash_stream(&behind)), line(-DAY / 4, 2, hash_stream(&other))];
        let told = ledger.add_lines(lines.iter(), Mode::All, START);
        assert_eq!(Vec::from_iter(told.iter().map(|reference| reference.kind)), [1]);
    }

    #[test]
    fn says_when_it_has_overflowed() {
        let mut ledger = Ledger::new(START, START);
        ledger.add_lines(
            Vec::from_iter((0..=CAPACITY).map(|kind| line(kind as i64, kind as u64, 1))).iter(),
            Mode::New,
            START,
        );
        ledger.shrink();

        assert_eq!(ledger.kinds.len(), CAPACITY);
        assert_eq!(
            ledger.add_lines([line(DAY, 0, 1)].iter(), Mode::New, START)[0].news,
            News::NewKind { may_be_forgotten: true }
        );
    }

    #[test]
    fn a_service_with_countless_kinds_leaves_room_for_others() {
        let mut lines: Vec<_> =
            (1..=6000).map(|kind| Occurrence { service: 0, ..line(kind as i64, kind, 1) }).collect();
        lines.push(line(7000, 7000, 2));

        let mut ledger = Ledger::new(START, START);
        assert_eq!(ledger.add_lines(lines.iter(), Mode::New, START).len(), MAX_BURST_KINDS as usize + 1);

        let after_the_flood = Occurrence { service: 0, ..line(8000, 8000, 1) };
        assert_eq!(ledger.add_lines([after_the_flood].iter(), Mode::New, START + 5 * SECOND).len(), 1);
        assert_eq!(ledger.take_digest(Timestamp::MAX)[0].count, 5800);
    }
}
