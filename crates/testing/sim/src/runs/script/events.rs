//! Checks that the events of a script record its true incidents, each under one ID, and correct all others.

use std::collections::BTreeSet;

use skald_model::Timestamp;
use skald_model::time::SECOND;

use super::Script;
use super::spool::Arrival;
use super::truth::{self, Incident, Resolution};
use crate::runs::deletes::SECRET;
use crate::runs::events::Event;
use crate::runs::faults::Conditions;

/// By when an incident has its event, if nothing is late or down.
pub(super) const DEADLINE: i64 = 90 * SECOND;

/// What the events say under one incident ID.
pub(super) struct Record<'a> {
    id: &'a str,
    /// In the order in which they were written. There is at least one.
    pub(super) events: Vec<&'a Event>,
    /// The first event that corrects it.
    pub(super) correction: Option<&'a Event>,
}

/// The events of one script.
pub(in crate::runs) struct Chronicle<'a> {
    pub(in crate::runs) script: &'a Script,
    pub(super) conditions: Conditions,
    /// All that the monitors have tried to store.
    written: Vec<&'a Event>,
    pub(super) records: Vec<Record<'a>>,
    pub(super) incidents: Vec<Incident>,
}

impl<'a> Chronicle<'a> {
    pub(in crate::runs) fn new(script: &'a Script, written: &'a [Event], conditions: Conditions) -> Self {
        let is_own = |event: &&Event| event.run.contains(&script.name) && event.kind != "ongoing";
        let written = Vec::from_iter(written.iter().filter(is_own));

        let ids = BTreeSet::from_iter(written.iter().filter_map(|event| event.incident.as_deref()));
        let records = ids.into_iter().map(|id| Record {
            id,
            events: written.iter().copied().filter(|event| event.incident.as_deref() == Some(id)).collect(),
            correction: written.iter().copied().find(|event| event.resolves.iter().any(|other| other == id)),
        });
        let records = records.collect();
        Self { script, conditions, written, records, incidents: truth::incidents(script) }
    }

    /// Returns the violations. `stored` are the events that a query finds in the end.
    pub(in crate::runs) fn check(&self, stored: &[Event]) -> Vec<String> {
        let stored = Vec::from_iter(stored.iter().filter(|event| event.run.contains(&self.script.name)));
        let mut faults = Vec::new();
        for incident in &self.incidents {
            let fault = self.check_incident(incident, &stored);
            faults
                .extend(fault.map(|fault| format!("the incident of {:?} {fault}", incident.command_ids[0])));
        }
        for record in &self.records {
            let fault = self.check_record(record);
            faults.extend(fault.map(|fault| format!("the incident {} {fault}", record.id)));
        }
        faults.extend(
            self.check_last_event(&stored).or_else(|| self.check_erasure(&stored)).map(str::to_owned),
        );

        let story = Vec::from_iter(self.written.iter().map(ToString::to_string));
        faults.iter().map(|fault| format!("{}: {fault}; its events: {story:?}", self.script)).collect()
    }

    fn check_incident(&self, incident: &Incident, stored: &[&Event]) -> Option<&'static str> {
        let records = self.records_for(incident);
        let open = Vec::from_iter(records.iter().filter(|record| record.is_open()));
        let Some(first) = records.iter().map(|record| record.events[0]).min_by_key(|event| event.written_at)
        else {
            return Some("has no event");
        };

        if open.len() > 1 || (self.is_orderly() && records.len() > 1) {
            return Some("has several IDs");
        }
        if self.is_orderly() && !self.script.spool.is_import() && first.written_at > incident.time + DEADLINE
        {
            return Some("was recorded late");
        }
        if incident.fate == Resolution::Resolved && !open.is_empty() {
            return Some("is not resolved by the success of its command");
        }
        if incident.fate != Resolution::Open {
            return None;
        }

        // The event of a push that has failed may be stored all the same.
        let is_stored =
            |record: &Record<'_>| stored.iter().any(|event| event.incident.as_deref() == Some(record.id));
        let unacknowledged = records.iter().find(|record| record.correction.is_none() && is_stored(record));
        let Some(record) = open.first().copied().or(unacknowledged) else {
            // Late reports can make a crash loop seem over, until its next period is told.
            let is_replaced = !self.is_orderly() && records.iter().all(|record| self.is_replaced(record));
            return (!is_replaced).then_some("is corrected, although it lasts");
        };
        let has_cause = record.events.iter().any(|event| incident.is_explained_by(&event.cause));
        if self.needs_cause(incident) && !has_cause {
            Some("has no event with its cause")
        } else if !is_stored(record) {
            Some("has no stored event")
        } else {
            None
        }
    }

    fn check_record(&self, record: &Record<'_>) -> Option<&'static str> {
        let is_true = self.incidents.iter().any(|incident| record.is_about(incident));
        if !is_true && (self.is_orderly() || !self.was_plausible(record)) {
            return Some("is a false alarm");
        }
        if !is_true && record.is_open() && !self.is_replaced(record) {
            return Some("is not corrected, although later reports withdraw it");
        }

        let first = record.events[0];
        if self.script.spool.is_import() {
            return record.events.iter().any(|event| !event.history).then_some("is imported, but no history");
        }
        if first.history {
            return Some("is recorded as history");
        }
        if first.late && !self.script.spool.has_late_entries() {
            return Some("is recorded as late, although it has arrived in time");
        }

        let follow_ups = record.events.iter().filter(|event| event.follow_up).count();
        let is_written_once = !self.conditions.may_repeat
            && !self.conditions.has_handover
            && self.conditions.deleted_at.is_none();
        // The end of the run is another event than that of its execution, although it names the same incident.
        let openings = record
            .events
            .iter()
            .filter(|event| event.kind == first.kind && event.aside == first.aside)
            .count();
        if is_written_once && follow_ups > 1 {
            Some("has several follow-ups")
        } else if is_written_once && openings > 1 && self.is_orderly() {
            Some("is written twice")
        } else {
            None
        }
    }

    /// Returns `true` if a later launch of its command has an incident that lasts. Nobody may then hear that the command goes on.
    fn is_replaced(&self, record: &Record<'_>) -> bool {
        let launch = |record: &Record<'_>| {
            self.script.launches.iter().find(|launch| launch.command_id == record.last().command_id)
        };
        let is_later = |other: &Record<'_>| match (launch(record), launch(other)) {
            (Some(own), Some(later)) => later.command == own.command && later.start > own.start,
            (Some(_), None) => false,
            (None, _) => other.opened_at() > record.opened_at(),
        };
        let mut later = self.records.iter().filter(|other| other.is_open() && is_later(other));
        later.any(|other| self.incidents.iter().any(|incident| other.is_about(incident)))
    }

    /// Returns `true` if the entries that had arrived so far can have looked like that incident.
    fn was_plausible(&self, record: &Record<'_>) -> bool {
        let failures = self.script.launches.iter().filter_map(truth::failure);
        let mut failures = failures.chain(truth::job_failure(self.script));
        let event = record.last();
        if matches!(&*event.status, "stalled" | "lost") {
            return true;
        }
        // The job's copy of their lines shows a crash loop before the reports of the commands do.
        if event.status == "running" {
            return failures.count() >= truth::CRASH_LOOP;
        }
        // Without reports, the lines of all commands are one execution.
        if event.platform.is_none() {
            return failures.any(|failure| failure.is_explained_by(&event.cause));
        }
        failures.any(|failure| record.is_about(&failure))
    }

    fn check_last_event(&self, stored: &[&Event]) -> Option<&'static str> {
        let last = stored.iter().filter(|event| !event.aside).max_by_key(|event| event.time);
        let is_clean = self.incidents.iter().all(|incident| incident.fate == Resolution::Resolved);
        match last.map(|event| &*event.status) {
            Some("succeeded") => None,
            Some("failed" | "diverged") if !is_clean => None,
            Some(_) => Some("its last event does not say how it has ended"),
            None => Some("it has no stored event"),
        }
    }

    fn check_erasure(&self, stored: &[&Event]) -> Option<&'static str> {
        let deleted_at = self.conditions.deleted_at?;
        let is_erased = self.script.spool.last_arrival(SECRET)? < deleted_at - 10 * SECOND;
        (is_erased && stored.iter().any(|event| event.cause.contains(SECRET)))
            .then_some("a stored event has deleted text")
    }

    pub(super) fn records_for(&self, incident: &Incident) -> Vec<&Record<'a>> {
        self.records.iter().filter(|record| record.is_about(incident)).collect()
    }

    /// Returns `false` if nothing explains `incident`, or a delete request may have erased the line that does.
    pub(super) fn needs_cause(&self, incident: &Incident) -> bool {
        let is_deleted = |cause: &String| self.conditions.deleted_at.is_some() && cause.contains(SECRET);
        incident.causes.first().is_some_and(|cause| !is_deleted(cause))
    }

    /// Returns `true` if the monitor has never seen an entry without those that were written before it.
    pub(super) fn is_orderly(&self) -> bool {
        self.conditions.is_calm
            && matches!(self.script.spool.arrival, Arrival::Prompt | Arrival::Imported { .. })
    }
}

impl Record<'_> {
    fn last(&self) -> &Event {
        self.events.last().expect("a record has an event")
    }

    fn is_about(&self, incident: &Incident) -> bool {
        let event = self.last();
        // An incident that was told before the reports of its command arrived need not be told again.
        let has_its_cause = event.command_id.is_empty() && incident.is_explained_by(&event.cause);
        event.status == incident.status && (incident.command_ids.contains(&event.command_id) || has_its_cause)
    }

    /// Returns `true` unless it is corrected, or was never stored for certain.
    pub(super) fn is_open(&self) -> bool {
        self.correction.is_none() && self.is_acknowledged()
    }

    pub(super) fn is_acknowledged(&self) -> bool {
        self.events.iter().any(|event| !event.is_unacknowledged)
    }

    pub(super) fn opened_at(&self) -> Timestamp {
        self.events[0].written_at
    }
}
