//! Examines one run, and writes the events that its record lacks.

use std::collections::BTreeMap;
use std::time::Duration;

use skald_analysis::Analyzer;
use skald_diagnosis::airflow::{DAG_FILE, MAX_PARSE_INTERVAL};
use skald_diagnosis::{ExecutionId, Status};
use skald_model::time::TimestampExt as _;
use skald_model::{Labels, Result, TimeRange, Timestamp, events};
use skald_runs::events::{EventKind, EventReader, RunEvent, STATUS_INTERVAL};
use skald_runs::watch::{Examination, Trials};
use skald_runs::{Locator, MAX_REACH};

use super::Tenant;
use crate::batch::{Batch, Draft, Need};
use crate::lifecycle::Phase;
use crate::news::Novelty;
use crate::record::{Record, record_key};
use crate::tracker::Tracker;
use crate::writer::Entry;

/// A failure on a known node is examined again after this many intervals, because the kernel log comes from another collector.
const SECOND_LOOK: u32 = 5;
/// The events of an old run are at most this much newer than its last line.
const MAX_EVENT_DELAY: Duration = Duration::from_hours(7 * 24);
/// One check diagnoses this many executions for their events, so that other runs get their turn. The next goes on with the rest.
const MAX_DESCRIBED: usize = 100;

/// What a check leaves to a later one.
#[derive(Default)]
struct Rest {
    /// When the next of the changes that wait can be believed.
    held_until: Option<Timestamp>,
    needs_second_look: bool,
}

/// The check of one run or trial.
struct Check<'a> {
    tenant: &'a Tenant,
    tracker: &'a Tracker,
    examination: &'a Examination,
    has_peers: bool,
    batch: Batch<'a>,
    /// Becomes [`Record::waiting`](crate::record::Record::waiting).
    waiting: BTreeMap<ExecutionId, Timestamp>,
    rest: Rest,
    now: Timestamp,
}

impl Tenant {
    /// Examines a run, and writes the events that it lacks. After an error, the run is still due.
    pub(super) async fn check(&mut self, tracker: &mut Tracker) -> Result<()> {
        let context = self.context.clone();
        let analyzer = self.analyzer()?;
        let now = self.now();
        context.metrics.examinations.inc();
        let limits = &*context.services.limits;
        let mut trials =
            Box::pin(Trials::find(&analyzer, limits, &tracker.locator, tracker.since, tracker.own_time(now)))
                .await?;

        // The lines of a task may explain its DAG run, which has a tracker of its own.
        for parent in std::mem::take(&mut trials.parents) {
            let novelty = tracker.novelty_at(tracker.locator.last);
            if tracker.has_new_alarm()
                && let Some(dag) = self.admit(Tracker::new(parent), novelty)
            {
                dag.request(now);
            }
        }

        // An incident may have been recorded for the whole process before the lines of an earlier trial arrived.
        if trials.take_turns() {
            let record = self.recalled_record(&analyzer, tracker, &tracker.locator).await?;
            if let Some(time) = record.incidents.first_time() {
                trials.pass_key(&tracker.locator.key, time);
            }
            tracker.records.insert(record_key(&tracker.locator.key), record);
        }

        let has_peers = trials.count > 1;
        let mut rest = Rest::default();
        let mut since = tracker.locator.last;
        let mut examined = Vec::new();
        while let Some(trial) = trials.next_trial() {
            let key = record_key(&trial.locator().key);
            let record = self.recalled_record(&analyzer, tracker, trial.locator()).await?;
            let examination = Box::pin(trial.examine(&record.known())).await?;
            tracker.locator.extend(examination.locator.times());
            tracker.locator.ranks = examination.locator.ranks;

            let mut check = Check {
                tenant: self,
                tracker,
                examination: &examination,
                has_peers,
                batch: Batch::new(&examination, record, now),
                waiting: BTreeMap::new(),
                rest: Rest::default(),
                now,
            };
            Box::pin(check.run()).await?;
            let Check { batch: Batch { mut record, drafts, .. }, waiting, rest: own, .. } = check;
            record.waiting = waiting;
            self.write_events(&analyzer, &examination, &drafts).await?;

            if own.held_until.is_some() || !record.has_ended() {
                since = since.min(examination.locator.first);
            }
            rest.needs_second_look |= own.needs_second_look;
            rest.hold(own.held_until);
            tracker.records.insert(key, record);
            examined.push(key);
        }

        // The lines of the other open ones are gone.
        tracker.records.retain(|key, record| record.has_ended() || examined.contains(key));
        tracker.since = since;
        tracker.set_examined(rest.held_until, now);
        if rest.needs_second_look {
            tracker.request(now.plus(context.interval * SECOND_LOOK));
        }
        tracker.close_news();
        Ok(())
    }

    /// Returns the record of the run or trial of `locator`, as its stored events have it.
    async fn recalled_record(
        &self,
        analyzer: &Analyzer,
        tracker: &Tracker,
        locator: &Locator,
    ) -> Result<Record> {
        let mut record = tracker.records.get(&record_key(&locator.key)).cloned().unwrap_or_default();
        if !record.is_recalled {
            record.recall(self.stored_events(analyzer, locator, tracker.novelty()).await?.into_iter());
        }
        Ok(record)
    }

    /// Returns the events of a run, oldest first.
    async fn stored_events(
        &self,
        analyzer: &Analyzer,
        locator: &Locator,
        novelty: Novelty,
    ) -> Result<Vec<RunEvent>> {
        let mut end = self.now().max(locator.last).plus(STATUS_INTERVAL);
        if novelty != Novelty::News {
            end = end.min(locator.last.plus(MAX_EVENT_DELAY));
        }
        let range = TimeRange::new(locator.first.max(end.minus(MAX_REACH)), end);
        let mut reader = EventReader::for_run(analyzer, &locator.key, range);

        let mut events = Vec::new();
        while let Some(page) = reader.next_page().await? {
            events.extend(page.into_iter().filter(|event| event.locator.key == locator.key));
        }
        events.reverse();
        Ok(events)
    }

    async fn write_events(
        &mut self,
        analyzer: &Analyzer,
        examination: &Examination,
        drafts: &[Draft],
    ) -> Result<()> {
        if drafts.is_empty() {
            return Ok(());
        }
        let streams = examination.streams(analyzer).await?;
        let mut has_new_label = false;
        if let Some(known) = &mut self.event_labels {
            for stream in &streams {
                has_new_label |= known.add(stream);
            }
        }
        let shared = events::shared_labels(&streams);
        let mixed = skald_removal::list_mixed_labels(&streams);
        let entries =
            Vec::from_iter(drafts.iter().flat_map(|draft| to_entries(draft, examination, &shared, &mixed)));
        let result = self.write(&entries).await;

        self.has_events = true;
        (self.context.services.on_runs)(&self.id);
        // If a delete request erases an incident, only the checkpoint knows that a correction is owed.
        let has_incident = drafts.iter().any(|draft| draft.event.is_incident());
        self.request_save(if has_incident || has_new_label {
            Duration::ZERO
        } else {
            self.context.interval * super::SAVE_AFTER_EVENT
        });
        result?;

        for Draft { event, .. } in drafts {
            self.nodes.add(event, self.now());
            self.context.metrics.events.with_label_values(&[event.kind.to_string()]).inc();
        }
        Ok(())
    }
}

impl Rest {
    fn hold(&mut self, until: Option<Timestamp>) {
        self.held_until = self.held_until.into_iter().chain(until).min();
    }
}

impl Check<'_> {
    async fn run(&mut self) -> Result<()> {
        let Examination { verdicts, decisive, locator, description, .. } = self.examination;
        let has_all_problems = self.add_problems().await?;
        if !has_all_problems || !self.examination.is_complete {
            self.rest.hold(Some(self.now));
            return Ok(());
        }

        let mut phase = Phase::new(self.examination, self.tracker.own_time(self.now));
        let recorded = self.batch.record.phase();
        // What keeps a run from starting is over only when it starts.
        phase.needs_action |=
            phase.status == Status::Waiting && recorded.is_some_and(|phase| phase.needs_action);
        let is_new_problem = self.batch.need(*decisive) == Some(Need::Event);
        if is_new_problem && self.is_held(*decisive) {
            return Ok(());
        }
        // The end of a run is its last event, unless a failure arrives later.
        if phase.has_ended && verdicts[*decisive].problem.is_none() && self.rest.held_until.is_some() {
            return Ok(());
        }
        // A script that starts command after command never settles, but the incident of one of them has.
        let is_settled =
            verdicts.len() > 1 && verdicts[*decisive].problem.is_some() && phase.status == Status::Failed;
        let settled_at = self.settled_at(phase);
        if recorded != Some(phase) && settled_at > self.now && !is_settled {
            self.rest.hold(Some(settled_at));
            return Ok(());
        }

        let novelty = self.tracker.novelty_at(locator.last);
        let mut corrections = self.batch.corrections(phase, novelty);
        let resolved = corrections.remove(decisive).unwrap_or_default();
        for (index, incidents) in corrections {
            self.batch.add_correction(index, &incidents, &self.examination.describe(index).await?, novelty);
        }
        self.batch.add_state(
            phase,
            &resolved,
            if is_new_problem { self.novelty(*decisive) } else { novelty },
        );

        let is_on_node = |draft: &Draft| draft.is_new_failure && !draft.event.run.nodes.is_empty();
        self.rest.needs_second_look |= self.batch.drafts.iter().any(is_on_node);
        // Nothing announces that a DAG file imports again.
        self.rest.needs_second_look |= locator.key.by == DAG_FILE
            && description.run.is_incident()
            && self.now.since(locator.last) < MAX_PARSE_INTERVAL;
        Ok(())
    }

    /// Adds the events of the executions other than the decisive one. Returns `false` if it has left some to the next check.
    async fn add_problems(&mut self) -> Result<bool> {
        let Examination { verdicts, decisive, diagnosed, .. } = self.examination;
        let mut described = 0;
        let mut is_complete = true;
        for (index, verdict) in verdicts.iter().enumerate() {
            // The launches of a crash loop share its event.
            let is_in_loop = verdict.problem.is_some_and(|problem| problem.is_shared);
            if index == *decisive || (is_in_loop && verdict.problem == verdicts[*decisive].problem) {
                continue;
            }
            let need = self.batch.need(index);
            if need == Some(Need::Event) && self.is_held(index) {
                continue;
            }
            if need.is_some() && described == MAX_DESCRIBED {
                is_complete = false;
                continue;
            }
            if need.is_some() {
                described += 1;
                self.batch.add_problem(index, &self.examination.describe(index).await?, self.novelty(index));
            }
            if need.is_some() || diagnosed.binary_search(&index).is_ok() {
                self.batch.record.set_reviewed(verdict);
            }
        }
        Ok(is_complete)
    }

    /// Returns `true` if the new incident of an execution must wait for what may still arrive.
    fn is_held(&mut self, index: usize) -> bool {
        let verdict = &self.examination.verdicts[index];
        let interval = self.tenant.context.interval;
        let since = self.batch.record.waiting.get(&verdict.execution).copied().unwrap_or(self.now);

        let mut until = self.tracker.retry_deadline(verdict, self.now);
        if matches!(verdict.status, Status::Stalled | Status::Lost) && index != self.examination.decisive {
            until = until.max(self.caught_up_at()).max(Tracker::silence_settled_at(since, interval));
        }
        // A query can find entries before the ingesters have reported them, and only their arrival makes them news.
        let is_past = verdict.times.end <= self.batch.record.told_until;
        let may_be_news = self.tracker.is_news && !is_past && self.novelty(index) != Novelty::News;
        if may_be_news && self.tenant.searched_until < since {
            until = until.max(self.now.plus(interval / 2));
        }

        self.waiting.insert(verdict.execution, since);
        if until > self.now {
            self.rest.hold(Some(until));
        }
        until > self.now
    }

    /// Returns from when on the run can be believed to be in `phase`.
    fn settled_at(&self, phase: Phase) -> Timestamp {
        let description = &self.examination.description;
        let time = self.tracker.settled_at(
            description,
            phase,
            self.has_peers,
            self.tenant.context.interval,
            self.now,
        );
        if matches!(phase.status, Status::Stalled | Status::Lost) {
            time.max(self.caught_up_at())
        } else {
            time
        }
    }

    fn caught_up_at(&self) -> Timestamp {
        self.tracker.caught_up_at(self.tenant.followed_since, self.tenant.context.interval)
    }

    fn novelty(&self, index: usize) -> Novelty {
        let verdict = &self.examination.verdicts[index];
        if self.examination.is_reported
            && verdict.status.is_failure()
            && verdict.times.end <= self.batch.record.told_until
        {
            Novelty::History
        } else {
            self.tracker.novelty_at(verdict.observed)
        }
    }
}

/// Returns one entry, or one for each audience if a kernel log explains the run.
fn to_entries(draft: &Draft, examination: &Examination, shared: &Labels, mixed: &str) -> Vec<Entry> {
    let Draft { event, without_kernel, .. } = draft;
    let kind = if event.kind == EventKind::Ongoing { events::RUN_STATUS } else { events::RUN };
    let entry = |event: &RunEvent, audience: Option<&'static str>| {
        let reserved =
            [(events::LABEL, kind)].into_iter().chain(audience.map(|audience| (events::AUDIENCE, audience)));
        Entry {
            labels: Labels::from_pairs(shared.iter().chain(reserved)),
            time: event.time,
            line: event.to_line(examination.sources(), mixed),
        }
    };

    match without_kernel {
        Some(run) => {
            let restricted = RunEvent { run: run.clone(), ..event.clone() };
            vec![entry(event, Some(events::UNRESTRICTED)), entry(&restricted, Some(events::RESTRICTED))]
        }
        None => vec![entry(event, None)],
    }
}
