//! Decides which events of runs are told, by the IDs of their incidents and executions.
//!
//! The ledger remembers each [`Subject`] that it has told, so the order and the repeats of events do not matter.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_diagnosis::{IncidentId, Status};
use skald_model::time::TimestampExt as _;
use skald_model::{TimeRange, Timestamp};
use skald_runs::events::{EventKind, Incident, RunEvent};

use super::digest::Digest;
use super::{CAPACITY, DIGEST_PERIOD, ITEM_BYTES, Ledger, remove_oldest};
use crate::event::{Event, Subject};
use crate::reference::{Message, News, Reference, RunNews};

/// The subjects that are remembered. An incident has up to three.
const MAX_SUBJECTS: usize = 20_000;
/// The memory for each of them, with the copies that a save makes.
const SUBJECT_BYTES: usize = 192;
/// This many incidents of one run with one cause are told by themselves.
const MAX_ALIKE: u8 = 3;
/// How many corrections wait for their incident, and how long. Most wait in vain, because the subscription does not select it.
const MAX_EARLY: usize = 1000;
const EARLY_LIFETIME: Duration = Duration::from_hours(1);
/// An event that is written again after a delete request is dated at most this long after the erased one, or after the present.
const MAX_REWRITE_LEAD: Duration = Duration::from_hours(24);

/// What was told of runs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Runs {
    /// By the key of the subject.
    subjects: BTreeMap<u64, Told>,
    /// The time of the newest subject that was forgotten for lack of room.
    forgotten_until: Option<Timestamp>,
    /// By a hash of the run and the cause.
    series: BTreeMap<u64, Series>,
    /// The counts of the digests that were withdrawn, by the key of the incident that they show.
    owed_counts: BTreeMap<u64, u64>,
    /// The corrections that were read before their incident, by the key of the subject.
    early: BTreeMap<u64, Early>,
    /// By the run.
    relapses: BTreeMap<u64, Relapse>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Told {
    /// When its incident was opened, or else the time of its event.
    time: Timestamp,
    how: Telling,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Telling {
    /// It had a message of its own.
    Alone,
    /// It was only counted, in a digest or a summary.
    Counted,
    /// Its message was withdrawn, because its event had been erased. An earlier attempt may have delivered it.
    Owed,
}

/// The incidents of one run that have one cause.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Series {
    /// How many were told by themselves.
    alone: u8,
    digest: Digest,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Early {
    reference: Reference,
    read_at: Timestamp,
}

/// A run whose incidents go into a digest, after it was told to work again. It would get a correction for each start, so only one that
/// lasts is told.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Relapse {
    /// The key of the series of its last incident.
    series: u64,
    /// The correction of that incident.
    correction: Option<Reference>,
    /// When it is due.
    due_at: Timestamp,
    /// The time of the last event that this accounts for. An earlier one may be read again, and changes nothing.
    time: Timestamp,
}

/// Why an event gets no message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Silence {
    /// The query of the subscription does not select it.
    NoMatch,
    /// It is about old logs.
    History,
    BeforeSubscription,
    /// Release 0.4 has told of this or a later event of the run.
    BeforeUpgrade,
    /// It is no newer than what the ledger has forgotten, so it may have been told.
    Forgotten,
    AlreadyTold,
    /// It only says that the run has started or goes on.
    Running,
    /// Another restart of the run was told less than [`DIGEST_PERIOD`] before.
    RecentRestart,
    /// A digest counts it.
    InDigest,
    /// The summary of late entries counts it.
    InSummary,
}

impl Ledger {
    /// Notes an event. Returns what is to be told at once: its message, and a correction that has waited for it.
    pub(crate) fn add_event(&mut self, event: &Event, now: Timestamp) -> Result<Vec<Reference>, Silence> {
        let closed_failures = self.close_schedule(event);
        let decision = self.decide(event, closed_failures.is_some());
        if decision != Ok(Message::Correction) {
            self.keep_correction_of_relapse(event);
            self.keep_early_correction(event, now);
        }
        let message = decision?;

        let reference = reference(event, message, closed_failures);
        let result = match (&event.stored.incident, message) {
            (Some(incident), _) => self.add_incident(event, incident, message, reference, now),
            (None, Message::Correction) => {
                self.add_correction(event);
                Ok(vec![reference])
            }
            (None, _) => self.add_state(event, now).map(|()| vec![reference]),
        };
        self.legacy_runs.entry(event.run).and_modify(|legacy| legacy.is_owed = false);
        result
    }

    /// Returns the message that `event` deserves, or why it deserves none. A digest or a summary may still take its place.
    fn decide(&self, event: &Event, closes_schedule: bool) -> Result<Message, Silence> {
        if let Some(incident) = &event.stored.incident {
            return self.decide_incident(event, incident);
        }
        if self.is_correction_due(event) {
            return Ok(Message::Correction);
        }

        let RunEvent { time, kind, run, .. } = &event.stored;
        match self.telling(event, event.state()) {
            Some(Telling::Owed) => return Ok(Message::State),
            Some(Telling::Alone | Telling::Counted) => return Err(Silence::AlreadyTold),
            None if closes_schedule || self.replaces_correction(event) => return Ok(Message::State),
            None => {}
        }
        self.check_news(event, *time)?;

        let last_restart = self.runs.subjects.get(&Subject::AnyRestart.key(event.run));
        match kind {
            EventKind::Interrupted
                if last_restart.is_some_and(|told| run.last.0.since(told.time) <= DIGEST_PERIOD) =>
            {
                Err(Silence::RecentRestart)
            }
            EventKind::Interrupted => Ok(Message::State),
            EventKind::Started => Err(Silence::Running),
            _ if run.status == Status::Running => Err(Silence::Running),
            _ => Ok(Message::State),
        }
    }

    fn decide_incident(&self, event: &Event, incident: &Incident) -> Result<Message, Silence> {
        let first = match self.telling(event, Subject::Incident(Some(incident.id))) {
            None => return self.check_news(event, incident.opened_at).map(|()| Message::Incident),
            Some(Telling::Owed) => return Ok(Message::Incident),
            Some(telling) => telling,
        };
        if !incident.is_follow_up {
            return Err(Silence::AlreadyTold);
        }

        // The follow-ups of a sweep must not undo its digest, and the digest must not hide a cause.
        let is_new_cause = event.schedule.is_none()
            && !event.stored.is_late
            && !self.runs.series.contains_key(&series_key(event));
        match self.telling(event, Subject::FollowUp(incident.id)) {
            Some(Telling::Owed) => Ok(Message::FollowUp),
            Some(Telling::Alone | Telling::Counted) => Err(Silence::AlreadyTold),
            None if first == Telling::Counted && !is_new_cause => Err(Silence::InDigest),
            // Whoever was told of an incident hears of its cause, whatever the subscription selects.
            None if first == Telling::Alone => Ok(Message::FollowUp),
            None => self.check_news(event, incident.opened_at).map(|()| Message::FollowUp),
        }
    }

    /// Checks that the subscription wants to hear of something that has happened at `time`, and that it has not told.
    fn check_news(&self, event: &Event, time: Timestamp) -> Result<(), Silence> {
        let legacy = self.legacy_runs.get(&event.run);
        let is_owed = legacy.is_some_and(|legacy| legacy.is_owed);
        if !event.is_match {
            Err(Silence::NoMatch)
        } else if is_owed {
            Ok(())
        } else if legacy.is_some_and(|legacy| legacy.covers(time)) {
            Err(Silence::BeforeUpgrade)
        } else if event.stored.is_history {
            Err(Silence::History)
        } else if time < self.since && !event.stored.is_late {
            Err(Silence::BeforeSubscription)
        } else if Some(time) <= self.runs.forgotten_until {
            Err(Silence::Forgotten)
        } else {
            Ok(())
        }
    }

    /// Returns `true` if `event` resolves an incident of which somebody may have heard, and not of its end.
    fn is_correction_due(&self, event: &Event) -> bool {
        event.resolved().into_iter().any(|id| {
            match (self.telling(event, Subject::Correction(id)), self.telling(event, Subject::Incident(id))) {
                (Some(correction), _) => correction == Telling::Owed,
                (None, Some(incident)) => incident != Telling::Counted,
                (None, None) => self.legacy_runs.get(&event.run).is_some_and(|legacy| legacy.is_open()),
            }
        })
    }

    /// Returns `true` if `event` is a success that was written again in place of an erased correction.
    fn replaces_correction(&self, event: &Event) -> bool {
        event.stored.is_history
            && event.stored.run.status == Status::Succeeded
            && self.telling(event, Subject::AnyCorrection).is_some()
    }

    fn telling(&self, event: &Event, subject: Subject) -> Option<Telling> {
        Some(self.runs.subjects.get(&subject.key(event.run))?.how)
    }

    fn mark(&mut self, event: &Event, subject: Subject, time: Timestamp, how: Telling) {
        self.runs.subjects.insert(subject.key(event.run), Told { time, how });
    }

    fn add_incident(
        &mut self,
        event: &Event,
        incident: &Incident,
        message: Message,
        mut reference: Reference,
        now: Timestamp,
    ) -> Result<Vec<Reference>, Silence> {
        let Incident { id, opened_at, is_follow_up, .. } = *incident;
        // A message that was withdrawn is owed, although its cause is known.
        let is_owed = self.telling(event, Subject::Incident(Some(id))) == Some(Telling::Owed)
            || self.legacy_runs.get(&event.run).is_some_and(|legacy| legacy.is_owed);
        let keys = [Subject::Incident(Some(id)).key(event.run), event.key()];
        if let Some(count) = keys.iter().find_map(|key| self.runs.owed_counts.remove(key))
            && let News::Run(news) = &mut reference.news
        {
            news.is_digest = true;
            reference.count = count;
        }

        let result = if message == Message::FollowUp {
            self.runs.series.entry(series_key(event)).or_insert_with(|| Series::new(event));
            Ok(())
        } else if event.stored.is_late {
            Err(self.summarize(event, now))
        } else if is_owed {
            Ok(())
        } else {
            self.count_incident(event, reference)
        };

        let how = if result.is_ok() { Telling::Alone } else { Telling::Counted };
        self.mark(event, Subject::Incident(Some(id)), opened_at, how);
        if is_follow_up {
            self.mark(event, Subject::FollowUp(id), opened_at, how);
        }
        result?;

        if event.stored.execution.is_none() {
            self.mark(event, Subject::Incident(None), opened_at, how);
        }
        Ok([reference].into_iter().chain(self.take_early_correction(event, id)).collect())
    }

    /// Adds an incident to its schedule, or else to its series, which may keep it for a digest.
    fn count_incident(&mut self, event: &Event, reference: Reference) -> Result<(), Silence> {
        let Some(schedule) = event.schedule else {
            return self.add_to_series(event, reference);
        };

        let is_first = self.telling(event, Subject::AnyIncident).is_none()
            && !self.legacy_runs.get(&event.run).is_some_and(|legacy| legacy.is_incident());
        self.mark(event, Subject::AnyIncident, event.stored.time, Telling::Counted);
        let schedule = self.schedules.entry(schedule).or_default();
        let is_repeat = schedule.add_failure(reference, event.cause(), event.stored.run.last.0, is_first);
        if is_repeat { Err(Silence::InDigest) } else { Ok(()) }
    }

    fn add_to_series(&mut self, event: &Event, reference: Reference) -> Result<(), Silence> {
        let recovery = self.runs.subjects.remove(&Subject::Recovery.key(event.run));
        let relapse = self.runs.relapses.remove(&event.run);
        let series = self.runs.series.entry(series_key(event)).or_insert_with(|| Series::new(event));
        if series.alone < MAX_ALIKE {
            series.alone += 1;
            return Ok(());
        }

        series.digest.add(reference);
        if recovery.is_some() {
            series.digest.due_at = series.digest.due_at.min(event.stored.time);
        }
        if recovery.is_some() || relapse.is_some() {
            let relapse = Relapse {
                series: series_key(event),
                correction: None,
                due_at: Timestamp::MAX,
                time: event.stored.time,
            };
            self.runs.relapses.insert(event.run, relapse);
        }
        Err(Silence::InDigest)
    }

    fn add_correction(&mut self, event: &Event) {
        let time = event.stored.time;
        self.mark(event, Subject::Recovery, time, Telling::Counted);
        self.runs.relapses.remove(&event.run);
        self.runs.subjects.remove(&Subject::AnyCorrection.key(event.run));
        for id in event.resolved() {
            // It must not be forgotten before its incident.
            let incident = self.runs.subjects.get(&Subject::Incident(id).key(event.run)).copied();
            self.mark(
                event,
                Subject::Correction(id),
                incident.map_or(time, |told| told.time.max(time)).saturating_add(1),
                Telling::Alone,
            );
            if incident.is_none() {
                self.legacy_runs.entry(event.run).and_modify(|legacy| legacy.is_corrected = true);
            }
        }
        self.mark(event, event.state(), time, Telling::Alone);
    }

    fn add_state(&mut self, event: &Event, now: Timestamp) -> Result<(), Silence> {
        let RunEvent { time, kind, run, is_late, .. } = &event.stored;
        self.mark(event, event.state(), *time, if *is_late { Telling::Counted } else { Telling::Alone });
        if *kind == EventKind::Interrupted {
            self.mark(event, Subject::AnyRestart, run.last.0, Telling::Counted);
        }
        if *is_late { Err(self.summarize(event, now)) } else { Ok(()) }
    }

    fn summarize(&mut self, event: &Event, now: Timestamp) -> Silence {
        let occurrence = event.to_occurrence();
        let summary = self.summary(&occurrence, true, now);
        summary.add(&occurrence);
        summary.first = summary.first.min(event.stored.run.last.0);
        Silence::InSummary
    }

    /// Notes the success of a scheduled run. If that closes the incidents of its schedule, returns the number of their failures.
    fn close_schedule(&mut self, event: &Event) -> Option<u64> {
        let RunEvent { time, run, is_history, is_late, is_aside, .. } = &event.stored;
        if *is_history || *is_late || *is_aside || *time < self.since {
            return None;
        }

        // The event of a run that has failed before may be yet to come.
        let schedule = self.schedules.entry(event.schedule?).or_default();
        match run.status {
            Status::Succeeded => schedule.add_success(run.last.0),
            // Without a platform, a success may look like any other end. The next failure is then told at once.
            Status::Stopped
                if run.platform.is_none() && (event.is_match || event.stored.corrects.is_some()) =>
            {
                schedule.add_success(run.last.0);
                None
            }
            _ => None,
        }
    }

    /// Has the correction of a counted incident told at once after a success, and otherwise if no incident follows it for a while.
    fn keep_correction_of_relapse(&mut self, event: &Event) {
        let is_counted = |id| self.telling(event, Subject::Incident(id)) == Some(Telling::Counted);
        let corrects = event.stored.corrects.is_some() && event.resolved().into_iter().any(is_counted);
        let has_succeeded = event.stored.run.status == Status::Succeeded;
        let relapse = self.runs.relapses.get_mut(&event.run);
        let Some(relapse) = relapse.filter(|relapse| relapse.time < event.stored.time) else { return };

        if corrects {
            relapse.correction = Some(reference(event, Message::Correction, None));
            relapse.due_at = event.stored.time.plus(DIGEST_PERIOD);
            relapse.time = event.stored.time;
        }
        if has_succeeded && relapse.correction.is_some() {
            relapse.due_at = event.stored.time;
        }
    }

    /// Returns the corrections of relapses that are due, each after the digest that it corrects.
    fn take_ended_relapses(&mut self, now: Timestamp) -> Vec<Reference> {
        let Runs { relapses, series, subjects, .. } = &mut self.runs;
        let mut due = Vec::new();
        for (run, relapse) in relapses.extract_if(.., |_, own| own.due_at <= now) {
            let digest = series.get_mut(&relapse.series).map(|series| &mut series.digest);
            due.extend(digest.and_then(|digest| digest.take(relapse.series, Timestamp::MAX)));
            due.extend(relapse.correction);
            subjects.insert(Subject::Recovery.key(run), Told { time: now, how: Telling::Counted });
        }
        due
    }

    /// Keeps a correction for those of its incidents that may yet be told.
    fn keep_early_correction(&mut self, event: &Event, now: Timestamp) {
        let mut ids = event.resolved();
        ids.retain(|id| self.telling(event, Subject::Correction(*id)).is_none());
        if ids.is_empty() {
            return;
        }

        let early = Early { reference: reference(event, Message::Correction, None), read_at: now };
        self.runs.early.extend(ids.into_iter().map(|id| (Subject::Correction(id).key(event.run), early)));
    }

    fn take_early_correction(&mut self, event: &Event, id: IncidentId) -> Option<Reference> {
        let key = Subject::Correction(Some(id)).key(event.run);
        let Runs { subjects, early, .. } = &mut self.runs;
        let reference = early.remove(&key)?.reference;
        if subjects.contains_key(&key) {
            return None;
        }

        let told = Told {
            time: reference.last.max(event.stored.time).plus(Duration::from_secs(1)),
            how: Telling::Alone,
        };
        let others = early.extract_if(.., |_, other| other.reference == reference).map(|(key, _)| key);
        subjects.extend(others.chain([key]).map(|key| (key, told)));
        Some(reference)
    }

    pub(super) fn take_repeats_of_runs(&mut self, now: Timestamp) -> Vec<Reference> {
        self.runs.early.retain(|_, early| now.since(early.read_at) < EARLY_LIFETIME);

        let mut due = self.take_ended_relapses(now);
        for (key, schedule) in &mut self.schedules {
            due.extend(schedule.take_digests(*key, now));
        }
        due.extend(self.runs.series.iter_mut().filter_map(|(key, series)| series.digest.take(key, now)));
        due
    }

    pub(super) fn shrink_runs(&mut self) -> Vec<Reference> {
        let Runs { subjects, forgotten_until, series, owed_counts, early, relapses } = &mut self.runs;
        let forgotten = remove_oldest(subjects, MAX_SUBJECTS, |told| told.time);
        owed_counts.retain(|key, _| subjects.contains_key(key));
        if let Some((_, newest)) = forgotten.last() {
            *forgotten_until = Some(newest.time).max(*forgotten_until);
            self.legacy_runs.retain(|_, legacy| legacy.time.plus(Duration::from_secs(1)) > newest.time);
        }

        remove_oldest(early, MAX_EARLY, |early| early.read_at);
        remove_oldest(relapses, CAPACITY, |relapse| relapse.time);
        remove_oldest(&mut self.schedules, CAPACITY, |schedule| schedule.failed_at);
        let forgotten = remove_oldest(series, CAPACITY, |series| series.digest.due_at);
        forgotten
            .into_iter()
            .filter_map(|(key, mut series)| series.digest.take(key, Timestamp::MAX))
            .collect()
    }

    /// Makes the message of `reference` owed, and returns `range` with all times at which its event may be written again.
    pub(super) fn withdraw_event(
        &mut self,
        reference: &Reference,
        news: RunNews,
        range: TimeRange,
    ) -> TimeRange {
        let mut last_line = news.last_line;
        if news.message.is_some() {
            let key = if news.is_digest { reference.line } else { news.identity };
            let owed = Told { time: reference.last, how: Telling::Owed };
            self.runs.subjects.entry(key).or_insert(owed).how = Telling::Owed;
            if news.message == Some(Message::Correction) {
                self.runs.subjects.insert(Subject::AnyCorrection.key(reference.kind), owed);
            }
            self.runs.owed_counts.extend(news.is_digest.then_some((key, reference.count)));
        } else if let Some(legacy) = self.legacy_runs.get_mut(&reference.kind) {
            legacy.is_owed = true;
            last_line = Some(legacy.last_line);
        }

        // It may get the time of the run's last line, by a clock that is behind or ahead.
        TimeRange::new(
            last_line.map_or(range.start, |time| time.min(range.start)),
            range.end.plus(MAX_REWRITE_LEAD),
        )
    }
}

impl Runs {
    pub(super) fn memory_bytes(&self) -> usize {
        SUBJECT_BYTES * self.subjects.len()
            + ITEM_BYTES * (self.series.len() + self.early.len() + self.relapses.len())
    }
}

impl Series {
    fn new(first: &Event) -> Self {
        Self { alone: 0, digest: Digest::new(first.stored.time) }
    }
}

fn series_key(event: &Event) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(&event.cause().to_le_bytes(), event.run)
}

fn reference(event: &Event, message: Message, closed_failures: Option<u64>) -> Reference {
    let identity = match (message, &event.stored.incident) {
        (Message::Incident, Some(incident)) => Subject::Incident(Some(incident.id)).key(event.run),
        (Message::State, _) => event.state().key(event.run),
        (Message::Incident | Message::FollowUp | Message::Correction, _) => event.key(),
    };
    let news = RunNews {
        identity,
        message: Some(message),
        last_line: Some(event.stored.run.last.0),
        is_digest: false,
        closed_failures,
    };
    Reference { count: 1, ..Reference::new(&event.to_occurrence(), News::Run(news)) }
}

#[cfg(test)]
mod tests;
