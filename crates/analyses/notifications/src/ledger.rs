//! The *ledger* of a subscription decides what is news. It does no I/O, and holds hashes, times and counts, but no log text.
//!
//! Entries may be shown to it any number of times.

mod schedule;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_diagnosis::Status;
use skald_model::time::TimestampExt as _;
use skald_model::{TimeRange, Timestamp};
use skald_monitor::{Backlog, Backlogs, Changes, Cursor, Novelty};
use skald_runs::events::{EventKind, RunEvent};
use xxhash_rust::xxh3::xxh3_64;

use self::schedule::Schedule;
use crate::occurrence::{Occurrence, hash_stream};
use crate::subscription::Mode;

const DIGEST_PERIOD: Duration = Duration::from_mins(15);
/// Another cause in lines this much later is another crash, and not a better diagnosis.
const MIN_ATTEMPT_TIME: Duration = Duration::from_secs(10);
/// A summary of doubtful entries waits until no new kind or run has been found for this time, but no longer than [`MAX_SUMMARY_DELAY`].
const SUMMARY_QUIET: Duration = Duration::from_secs(30);
const MAX_SUMMARY_DELAY: Duration = Duration::from_hours(1);
/// An event that is written again after a delete request is dated at most this long after the erased one, or after the present.
const MAX_REWRITE_LEAD: Duration = Duration::from_hours(24);
/// Stands for all streams in [`Ledger::earlier_starts`].
const ANY_STREAM: u64 = 0;
/// The kinds, runs, schedules and streams that are remembered.
pub(crate) const CAPACITY: usize = 5000;
/// A service may have this many new kinds at once, and as many in each [`DIGEST_PERIOD`]. Further ones count as one, so that they
/// do not hold up those of others.
const MAX_BURST_KINDS: u32 = 200;
const MAX_WRITERS_PER_KIND: usize = 8;
/// The memory for each of them, with the copies that a save makes.
const ITEM_BYTES: usize = 768;

/// What a subscription has read and told.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ledger {
    /// Entries are new from this timestamp on.
    since: Timestamp,
    /// When the subscription began. What arrives from then on is new at any timestamp.
    opened_at: Timestamp,
    /// Replaces `since` for the streams that have received older lines after `opened_at`. A range of time also has the lines of other
    /// streams, which were there before.
    earlier_starts: BTreeMap<u64, Timestamp>,
    pub(crate) cursor: Cursor,
    /// Where the entries are that arrived before the cursor, and are yet to be read.
    #[serde(flatten)]
    pub(crate) backlogs: Backlogs,
    #[serde(skip_serializing_if = "Option::is_none")]
    summary: Option<Summary>,
    kinds: BTreeMap<u64, Kind>,
    runs: BTreeMap<u64, Told>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    schedules: BTreeMap<u64, Schedule>,
    /// When each service will have its whole allowance of new kinds again.
    #[serde(skip)]
    bursts: BTreeMap<u64, Timestamp>,
    digest_at: Option<Timestamp>,
    /// The last line of the kinds that were forgotten for lack of room.
    forgotten_until: Timestamp,
}

/// The [doubtful](Novelty::Doubtful) entries that wait for their one message.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Summary {
    reference: Reference,
    due_at: Timestamp,
    deadline: Timestamp,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Kind {
    /// The start of its newest record from each of the writers that last had one.
    newest: BTreeMap<u64, Timestamp>,
    /// The repeats that wait for the digest.
    #[serde(skip_serializing_if = "Option::is_none")]
    repeats: Option<Reference>,
    /// Whether a receiver has refused its last notification.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_untold: bool,
}

/// What was last said about a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Told {
    /// The time of the event.
    time: Timestamp,
    last_line: Timestamp,
    pub(crate) status: Status,
    signature: u64,
    /// The number of messages so far.
    sequence: u64,
    /// The `last_line` of the first message. A subscription that was created later also counts from 1, and this tells its messages apart.
    origin: Option<Timestamp>,
    /// Whether it is an incident although its status is none, because it cannot start or keeps crashing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) needs_action: bool,
    /// A hash of the platform's identity of the run.
    #[serde(skip_serializing_if = "Option::is_none")]
    platform_id: Option<u64>,
    /// Whether it was only counted, as a repeat of its schedule's incident.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_repeat: bool,
    /// Whether a message was withdrawn, because its event had been erased. An earlier attempt may have delivered it.
    is_owed: bool,
}

/// Finds the entries of a notification again.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Reference {
    /// A hash of the kind of line, or of the run.
    pub kind: u64,
    pub(crate) first: Timestamp,
    /// The time of the entry that is shown.
    pub last: Timestamp,
    /// See `Occurrence::line`.
    #[serde(default)]
    pub(crate) line: u64,
    /// See `Occurrence::has_more_lines`.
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
    /// `identity` does not depend on when the event was written.
    Run {
        identity: u64,
        before: Told,
        /// Whether the run stands for the repeats of its schedule.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_digest: bool,
        /// If its success closes the incidents of its schedule, the number of their failures.
        #[serde(skip_serializing_if = "Option::is_none")]
        closed_failures: Option<u64>,
    },
}

impl Ledger {
    /// Starts a ledger at `opened_at`, for which entries are new from the timestamp `since` on.
    pub fn new(since: Timestamp, opened_at: Timestamp) -> Self {
        Self { since, opened_at, cursor: Cursor::new(since), ..Self::default() }
    }

    /// Adds the arrivals to the backlogs, and advances the cursor. Events say themselves whether they are new.
    pub(crate) fn add_changes(&mut self, changes: Changes, is_for_events: bool) {
        if Novelty::new(false, self.since, self.cursor.time) != Novelty::News
            && self.backlogs.ranges().next().is_none()
        {
            self.earlier_starts.clear();
        }
        for late in
            changes.late.iter().filter(|late| late.received >= self.opened_at && late.oldest < self.since)
        {
            let has_room = self.earlier_starts.len() < CAPACITY;
            let stream =
                if has_room { late.labels.as_ref().map_or(ANY_STREAM, hash_stream) } else { ANY_STREAM };
            let start = self.earlier_starts.entry(stream).or_insert(late.oldest);
            *start = late.oldest.min(*start);
        }

        for arrival in changes.arrivals {
            self.backlogs.add(arrival);
        }
        *self.backlogs.get_mut(Novelty::History) = Backlog::default();
        if !is_for_events {
            let start = self.earlier_starts.values().copied().fold(self.since, Timestamp::min);
            for novelty in Novelty::BY_URGENCY {
                self.backlogs.get_mut(novelty).remove(TimeRange::new(Timestamp::MIN, start));
            }
        }
        self.cursor = changes.cursor;
    }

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

    fn is_recent(&self, line: &Occurrence) -> bool {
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
    fn summary(&mut self, entry: &Occurrence, is_new: bool, now: Timestamp) -> &mut Reference {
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

    /// Notes an event, and returns its reference if it is to be told at once. Unless it `is_match` of the subscription, it can only end an
    /// incident that was told.
    pub(crate) fn add_event(
        &mut self,
        occurrence: &Occurrence,
        is_match: bool,
        now: Timestamp,
    ) -> Option<Reference> {
        let event = occurrence.event.as_deref()?;
        let platform_id = event.run.platform.as_ref().map(|platform| xxh3_64(platform.id.as_bytes()));
        let mut before = self.runs.get(&occurrence.kind).copied().unwrap_or_default();
        if before.platform_id.zip(platform_id).is_some_and(|(old, new)| old != new) {
            // Another run has taken the name.
            before = Told {
                time: before.time,
                sequence: before.sequence,
                origin: before.origin,
                ..Told::default()
            };
        }

        let mut told = Told {
            time: event.time,
            last_line: event.run.last.0,
            status: event.run.status,
            signature: xxh3_64(event.run.signature.as_bytes()),
            sequence: before.sequence + 1,
            origin: before.origin.or(Some(event.run.last.0)),
            needs_action: event.is_incident() && !event.run.status.is_incident(),
            platform_id,
            is_repeat: false,
            is_owed: false,
        };
        if !self.is_news(event, &told, &before) {
            return None;
        }

        let key = if event.is_late { None } else { occurrence.schedule };
        let closed_failures = match key.and_then(|key| self.schedules.get_mut(&key)) {
            Some(schedule) if told.status == Status::Succeeded => schedule.add_success(told.last_line),
            // Without a platform, a success may look like any other end. The next failure is then told at once.
            Some(schedule) if told.status == Status::Stopped && platform_id.is_none() => {
                schedule.add_success(told.last_line);
                None
            }
            _ => None,
        };
        let is_recovery =
            before.awaits_recovery() && !matches!(told.status, Status::Waiting | Status::Retrying);
        if !is_match && !is_recovery && closed_failures.is_none() {
            return None;
        }

        let identity = xxh3_64(
            format!("{:?}", (told.status, told.signature, told.sequence, told.origin, event.locator.first))
                .as_bytes(),
        );
        let news = News::Run { identity, before, is_digest: false, closed_failures };
        let reference = Reference { count: 1, ..Reference::new(occurrence, news) };
        if told.is_incident()
            && let Some(key) = key
        {
            // The indexes of a mapped task count as one task.
            let task = event.run.task.split('[').next().unwrap_or_default();
            let cause = xxh3_64(format!("{} {}{task}", told.status, told.signature).as_bytes());
            let schedule = self.schedules.entry(key).or_default();
            // A message that was withdrawn is owed, although its cause is known.
            told.is_repeat = !before.is_owed
                && schedule.add_failure(reference, cause, told.last_line, !before.is_incident());
        }

        self.runs.insert(occurrence.kind, told);
        if event.is_late {
            let summary = self.summary(occurrence, true, now);
            summary.add(occurrence);
            summary.first = summary.first.min(told.last_line);
            return None;
        }
        (!told.is_repeat).then_some(reference)
    }

    fn is_news(&self, event: &RunEvent, told: &Told, before: &Told) -> bool {
        // A sequel of an incident from before the subscription is no news either.
        let is_sequel = event.kind == EventKind::Revised
            || (event.kind == EventKind::Ended && matches!(told.status, Status::Stalled | Status::Lost));
        let is_earlier = told.time < self.since || (is_sequel && told.last_line < self.since);
        let is_old = event.is_history || (is_earlier && !event.is_late);
        if told.time <= before.time || (is_old && !before.is_owed) {
            return false;
        }

        let progress = told.last_line.since(before.last_line);
        match told.status {
            Status::Running | Status::Retrying if event.kind == EventKind::Interrupted => {
                progress > DIGEST_PERIOD || (told.is_incident() && !before.is_incident())
            }
            Status::Running => event.kind == EventKind::Resumed && before.awaits_recovery(),
            status if status != before.status => true,
            // The platform's reason may change while it tries again, as from `ErrImagePull` to `ImagePullBackOff`.
            Status::Waiting => told.needs_action && !before.needs_action,
            Status::Failed if told.signature != before.signature => progress > MIN_ATTEMPT_TIME,
            // A job of the same name has run again, or a crash loop goes on.
            Status::Failed | Status::Succeeded => progress > DIGEST_PERIOD,
            _ => false,
        }
    }

    /// Returns the repeats, if they are due.
    pub(crate) fn take_digest(&mut self, now: Timestamp) -> Vec<Reference> {
        let mut due = Vec::new();
        for (key, schedule) in &mut self.schedules {
            due.extend(schedule.take_digests(*key, now));
        }
        if self.digest_at.take_if(|due| *due <= now).is_some() {
            self.bursts.retain(|_, rested_at| *rested_at > now);
            due.extend(self.kinds.values_mut().filter_map(|kind| kind.repeats.take()));
        }
        due
    }

    /// Forgets the oldest kinds, runs and schedules beyond the capacity, and returns the repeats of those kinds.
    pub(crate) fn shrink(&mut self) -> Vec<Reference> {
        remove_oldest(&mut self.runs, |told| told.time);
        remove_oldest(&mut self.schedules, |schedule| schedule.failed_at);
        let forgotten = remove_oldest(&mut self.kinds, Kind::last);
        self.forgotten_until = forgotten.iter().map(Kind::last).fold(self.forgotten_until, Timestamp::max);
        forgotten.into_iter().filter_map(|kind| kind.repeats).collect()
    }

    /// Takes back a notification whose entry is gone. What remains of its kind is read again, and is then news.
    pub fn withdraw(&mut self, reference: &Reference, now: Timestamp) {
        if matches!(reference.news, News::Late { .. }) {
            return;
        }

        let mut range = TimeRange::inclusive(reference.first, now.max(reference.last));
        if let News::Run { before, .. } = reference.news {
            if let Some(told) =
                self.runs.get_mut(&reference.kind).filter(|told| told.sequence > before.sequence)
            {
                // An event that is written again may get the time of the run's last line, by a clock that is behind or ahead.
                range = TimeRange::new(range.start.min(told.last_line), range.end.plus(MAX_REWRITE_LEAD));
                *told = Told { is_owed: true, origin: told.origin, ..before };
            }
        } else if let Some(Kind { repeats: Some(repeats), .. }) = self.kinds.remove(&reference.kind) {
            range = range.hull(&repeats.times());
        }
        self.backlogs.get_mut(Novelty::News).add(range);
    }

    /// Returns its size, with the copies that a save makes.
    pub fn memory_bytes(&self) -> usize {
        let causes: usize = self.schedules.values().map(Schedule::cause_count).sum();
        ITEM_BYTES * (self.kinds.len() + self.runs.len() + self.earlier_starts.len() + 2 * causes)
    }
}

fn remove_oldest<T>(items: &mut BTreeMap<u64, T>, time: impl Fn(&T) -> Timestamp) -> Vec<T> {
    let Some(excess) = items.len().checked_sub(CAPACITY) else { return Vec::new() };
    let mut keys: Vec<_> = items.iter().map(|(key, item)| (time(item), *key)).collect();
    keys.sort_unstable();
    keys[..excess].iter().filter_map(|(_, key)| items.remove(key)).collect()
}

impl Told {
    fn is_incident(&self) -> bool {
        self.status.is_incident() || self.needs_action
    }

    /// Returns `true` if somebody may have heard of an incident of this very run.
    fn awaits_recovery(&self) -> bool {
        self.is_owed || (self.is_incident() && !self.is_repeat)
    }
}

impl Kind {
    fn last(&self) -> Timestamp {
        self.newest.values().copied().max().unwrap_or_default()
    }

    fn is_new(&self, line: &Occurrence, mode: Mode) -> bool {
        self.newest.is_empty() || self.is_untold || line.time.since(self.last()) > mode.memory()
    }

    /// Returns `false` if `line`, or a later one that covers it, has been counted.
    fn advance(&mut self, line: &Occurrence) -> bool {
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

impl Reference {
    fn new(occurrence: &Occurrence, news: News) -> Self {
        let Occurrence { kind, time, line, has_more_lines, .. } = *occurrence;
        Self { kind, first: time, last: time, line, has_more_lines, count: 0, news }
    }

    fn add(&mut self, line: &Occurrence) {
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
        matches!(self.news, News::Repeats | News::Run { is_digest: true, .. })
    }

    pub(crate) fn is_for_run(&self) -> bool {
        matches!(self.news, News::Run { .. })
    }

    /// Returns hashes of which the notifications of one event share at least one, whichever subscriptions have made them.
    pub(crate) fn event_keys(&self) -> Vec<u64> {
        let by_time =
            xxh3_64(format!("{} {} {} {}", self.kind, self.first, self.last, self.count).as_bytes());
        match self.news {
            News::Run { identity, is_digest: true, .. } => vec![identity],
            // An event that is written again after a delete request has another time. The identity differs between subscriptions
            // that have told different events of the run before.
            News::Run { identity, .. } => vec![by_time, identity ^ self.kind],
            News::Late { .. } => vec![by_time],
            _ => Vec::new(),
        }
    }

    /// Returns what is the same if another ruler tells it again.
    pub(crate) fn identity(&self) -> [u64; 2] {
        [self.kind, if let News::Run { identity, .. } = self.news { identity } else { self.first as u64 }]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use skald_diagnosis::{Platform, Rfc3339, Run};
    use skald_model::Labels;
    use skald_model::time::{DAY, MINUTE, SECOND};
    use skald_monitor::{Arrival, LateArrival, Source};

    use super::*;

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
    fn doubtful_lines_share_one_summary_once_they_have_stopped_coming() {
        let lines = Vec::from_iter((1..=41).map(|kind| line(kind as i64, kind, 1)));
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

    /// Returns an event of the run `kind` whose last line is of the same minute.
    fn event(kind: u64, minute: i64, change: EventKind, status: Status) -> Occurrence {
        let time = START + minute * MINUTE;
        let event = RunEvent {
            time,
            kind: change,
            locator: Default::default(),
            corrects: None,
            is_history: false,
            is_late: false,
            run: Run { status, last: Rfc3339(time), ..Run::default() },
        };
        Occurrence { time, kind, event: Some(Box::new(event)), ..Occurrence::default() }
    }

    fn stuck(kind: u64, minute: i64) -> Occurrence {
        let mut occurrence = event(kind, minute, EventKind::Waiting, Status::Waiting);
        occurrence.event.as_mut().unwrap().run.platform =
            Some(Platform { needs_action: true, ..Platform::default() });
        occurrence
    }

    /// Returns the end of the run that a schedule has started in `minute`. Without a `cause`, it has succeeded.
    fn scheduled(minute: i64, cause: &str) -> Occurrence {
        let status = if cause.is_empty() { Status::Succeeded } else { Status::Failed };
        let mut occurrence = event(minute as u64, minute, EventKind::Ended, status);
        occurrence.event.as_mut().unwrap().run.signature = cause.to_owned();
        Occurrence { schedule: Some(1), ..occurrence }
    }

    /// Shows `events` to the built-in rule, each twice and with a restart in between. Returns the minute and the gist of each message.
    fn messages(events: impl IntoIterator<Item = Occurrence>) -> Vec<String> {
        let mut ledger = Ledger::new(START, START);
        let mut told = Vec::new();
        for occurrence in events.into_iter().flat_map(|occurrence| [occurrence.clone(), occurrence]) {
            let is_match = occurrence.event.as_ref().unwrap().is_incident();
            told.extend(ledger.add_event(&occurrence, is_match, occurrence.time));
            told.extend(ledger.take_digest(occurrence.time));
            ledger = serde_json::from_str(&serde_json::to_string(&ledger).unwrap()).unwrap();
        }

        let describe = |reference: &Reference| {
            let minute = (reference.last - START) / MINUTE;
            match reference.news {
                News::Run { is_digest: true, .. } => format!("{minute}: {} more", reference.count),
                News::Run { closed_failures: Some(count), .. } => format!("{minute}: closes {count}"),
                _ => minute.to_string(),
            }
        };
        told.iter().map(describe).collect()
    }

    #[test]
    fn tells_of_retries_as_often_as_of_a_crash_loop() {
        let mut ledger = Ledger::new(START, START);
        let told = [1, 2, 20].map(|minute| {
            ledger
                .add_event(&event(0, minute, EventKind::Interrupted, Status::Running), true, START)
                .is_some()
        });
        assert_eq!(told, [true, false, true]);
    }

    #[test]
    fn a_crash_loop_is_told_from_its_tenth_restart_until_it_succeeds() {
        let restarts = (1..=30).map(|minute| {
            let mut occurrence = event(0, minute, EventKind::Interrupted, Status::Running);
            occurrence.event.as_mut().unwrap().run.restarts = minute as usize;
            occurrence
        });
        let success = event(0, 31, EventKind::Ended, Status::Succeeded);
        assert_eq!(messages(restarts.chain([success])), ["10", "26", "31"]);
    }

    #[test]
    fn a_run_that_cannot_start_is_told_once_and_again_when_it_starts() {
        let queued = |minute| event(0, minute, EventKind::Waiting, Status::Waiting);
        let start = event(0, 50, EventKind::Resumed, Status::Running);
        assert_eq!(messages([queued(1), stuck(0, 3), stuck(0, 30), queued(40), start]), ["3", "50"]);
    }

    /// Returns whether a channel would take the first messages of two subscriptions, which are about these events, for the same.
    fn are_duplicates(first: &Occurrence, second: &Occurrence) -> bool {
        let keys = |occurrence| Ledger::default().add_event(occurrence, true, 0).unwrap().event_keys();
        !BTreeSet::from_iter(keys(first)).is_disjoint(&BTreeSet::from_iter(keys(second)))
    }

    #[test]
    fn subscriptions_agree_on_an_event_that_was_written_again_between_their_evaluations() {
        let failure = event(7, 1, EventKind::Ended, Status::Failed);
        let mut rewritten = event(7, 2, EventKind::Ended, Status::Failed);
        rewritten.event.as_mut().unwrap().run.last = Rfc3339(failure.time);
        assert!(are_duplicates(&failure, &rewritten));
    }

    #[test]
    fn a_new_subscription_does_not_take_an_equal_failure_for_the_earlier_one() {
        let failure = event(7, 1, EventKind::Ended, Status::Failed);
        assert!(!are_duplicates(&failure, &event(7, 2, EventKind::Ended, Status::Failed)));
        assert!(!are_duplicates(&failure, &event(8, 1, EventKind::Ended, Status::Failed)));
    }

    #[test]
    fn a_job_that_is_submitted_again_under_its_name_is_told_again() {
        let mut second = stuck(0, 5);
        second.event.as_mut().unwrap().run.platform.as_mut().unwrap().id = "second".to_owned();
        assert_eq!(messages([stuck(0, 1), second, stuck(0, 1)]), ["1", "5"]);
    }

    #[test]
    fn the_digests_of_a_schedule_grow_rarer_until_it_succeeds() {
        let failures = (1..=80).map(|hour| scheduled(hour * 60, "a"));
        let told = messages(failures.chain([scheduled(5000, ""), scheduled(5001, ""), scheduled(5002, "a")]));
        let expected = [
            "60",
            "120: 1 more",
            "240: 2 more",
            "480: 4 more",
            "960: 8 more",
            "1920: 16 more",
            "3360: 24 more",
            "4800: 24 more",
            "5000: closes 80",
            "5002",
        ];
        assert_eq!(told, expected);
    }

    #[test]
    fn another_cause_of_a_schedule_is_told_at_once() {
        assert_eq!(
            messages(
                [(1, "a"), (2, "a"), (3, "b"), (4, "a")].map(|(minute, cause)| scheduled(minute, cause))
            ),
            ["1", "3"]
        );
    }

    #[test]
    fn the_runs_of_a_schedule_count_in_the_order_of_their_ends() {
        let ends = [(3, "a"), (2, ""), (4, "a"), (7, ""), (5, "a"), (6, "b"), (8, "")];
        assert_eq!(messages(ends.map(|(minute, cause)| scheduled(minute, cause))), ["3", "7: closes 2", "6"]);
    }

    #[test]
    fn only_the_first_run_of_a_schedule_that_cannot_start_is_told() {
        let start = |kind, minute| event(kind, minute, EventKind::Resumed, Status::Running);
        let events = [stuck(1, 1), stuck(2, 2), start(1, 3), start(2, 4), scheduled(5, "")];
        let events = events.map(|occurrence| Occurrence { schedule: Some(1), ..occurrence });
        assert_eq!(messages(events), ["1", "3", "5: closes 2"]);
    }

    #[test]
    fn reads_what_an_earlier_release_has_told_of_a_run() {
        let told = r#"{"time":1,"last_line":1,"status":"failed","signature":2,"sequence":1,"is_owed":false}"#;
        let ledger: Ledger = serde_json::from_str(&format!(r#"{{"runs":{{"7":{told}}}}}"#)).unwrap();
        assert!(ledger.runs[&7].awaits_recovery());
        serde_json::from_str::<News>(&format!(r#"{{"run":{{"identity":3,"before":{told}}}}}"#)).unwrap();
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
