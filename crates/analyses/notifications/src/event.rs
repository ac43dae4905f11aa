//! The stored events of runs, and the identities of what can be told about them.

use std::collections::HashSet;

use skald_analysis::Analyzer;
use skald_diagnosis::{ExecutionId, IncidentId, Status};
use skald_model::{LogEntry, Result, events};
use skald_records::origin::{Origin, Part};
use skald_runs::events::{EventKind, RunEvent};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::occurrence::{Occurrence, line_key};

/// An event as it is stored, whatever the stages of a query make of it.
#[derive(Clone, Debug)]
pub(crate) struct Event {
    pub(crate) stored: RunEvent,
    /// A hash of its run.
    pub(crate) run: u64,
    /// A hash of the schedule that has started its run, and of its namespace and cluster.
    pub(crate) schedule: Option<u64>,
    /// The [key](line_key) of its entry.
    pub(crate) entry: u64,
    /// Whether the query of the subscription selects it.
    pub(crate) is_match: bool,
}

/// Something about a run that is told at most once. A correction of release 0.4 names no incident, for which `None` stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    Incident(Option<IncidentId>),
    FollowUp(IncidentId),
    Correction(Option<IncidentId>),
    Status(Option<ExecutionId>, Status),
    /// The restart with this number.
    Restart(usize),
    /// That the run was restarted. It is only a mark, which has the time of the last restart that was told.
    AnyRestart,
    /// That the run has had an incident. It is only a mark, so that a schedule counts the run once.
    AnyIncident,
    /// That a correction was withdrawn. It is only a mark, for a monitor that no longer remembers the incident.
    AnyCorrection,
    /// That the last message was a correction. It is only a mark, so that no digest holds back the next incident.
    Recovery,
}

impl Event {
    /// Returns the events of runs among the `stored` entries, in their order. `matches` are the results of the subscription's query.
    pub(crate) async fn read(
        analyzer: &Analyzer,
        stored: &[LogEntry],
        matches: &[LogEntry],
    ) -> Result<Vec<Self>> {
        if stored.is_empty() {
            return Ok(Vec::new());
        }

        // The copies share their lines and labels with the page, which has reserved them.
        let copies = stored.to_vec();
        let matches: HashSet<_> = matches.iter().map(line_key).collect();
        let mark = move |event: Self| Self { is_match: matches.contains(&event.entry), ..event };
        analyzer
            .compute(move |_| {
                Ok(copies.iter().filter_map(Self::parse).map(mark).flat_map(Self::split).collect())
            })
            .await
    }

    pub(crate) fn parse(entry: &LogEntry) -> Option<Self> {
        entry.labels.stream.get(events::LABEL)?;
        let stored = RunEvent::parse(entry.timestamp, &entry.line)?;
        Some(Self {
            run: xxh3_64(format!("{}={}", stored.locator.key.by, stored.locator.key.run).as_bytes()),
            schedule: schedule_key(&stored, entry),
            entry: line_key(entry),
            is_match: false,
            stored,
        })
    }

    /// Makes two events of one that has an incident and also corrects others, because each part is told by itself.
    pub(crate) fn split(mut self) -> Vec<Self> {
        if self.stored.incident.is_none() || self.stored.corrects.is_none() {
            return vec![self];
        }

        let stored = RunEvent { incident: None, ..self.stored.clone() };
        let correction = Self { stored, is_match: false, ..self };
        self.stored.corrects = None;
        self.stored.resolves.clear();
        vec![correction, self]
    }

    /// Returns a hash that tells it from the other events of its time, and stays if it is written again.
    pub(crate) fn key(&self) -> u64 {
        let subject = match &self.stored.incident {
            Some(incident) if incident.is_follow_up => Subject::FollowUp(incident.id),
            Some(incident) => Subject::Incident(Some(incident.id)),
            None => self.resolved().last().map_or_else(|| self.state(), |id| Subject::Correction(*id)),
        };
        subject.key(self.run)
    }

    /// Returns the incidents that it corrects.
    pub(crate) fn resolved(&self) -> Vec<Option<IncidentId>> {
        match self.stored.corrects {
            None => Vec::new(),
            Some(_) if self.stored.resolves.is_empty() => vec![None],
            Some(_) => self.stored.resolves.iter().copied().map(Some).collect(),
        }
    }

    /// Returns what it says apart from incidents.
    pub(crate) fn state(&self) -> Subject {
        let RunEvent { kind, execution, run, .. } = &self.stored;
        if *kind == EventKind::Interrupted {
            Subject::Restart(run.restarts)
        } else {
            Subject::Status(*execution, run.status)
        }
    }

    /// Returns a hash of what has gone wrong. The indexes of a mapped task count as one task.
    pub(crate) fn cause(&self) -> u64 {
        let run = &self.stored.run;
        let task = run.task.split('[').next().unwrap_or_default();
        xxh3_64(format!("{} {}{task}", run.status, xxh3_64(run.signature.as_bytes())).as_bytes())
    }

    pub(crate) fn to_occurrence(&self) -> Occurrence {
        Occurrence { kind: self.run, time: self.stored.time, line: self.key(), ..Occurrence::default() }
    }
}

impl Subject {
    /// Returns its hash for a `run`. Ledgers store it, and the IDs of notifications derive from it, so it must not change.
    pub(crate) fn key(self, run: u64) -> u64 {
        let name = |id: Option<IncidentId>| id.map_or_default(|id| id.to_string());
        let text = match self {
            Self::Incident(id) => format!("incident {}", name(id)),
            Self::FollowUp(id) => format!("follow-up {id}"),
            Self::Correction(id) => format!("correction {}", name(id)),
            Self::Status(execution, status) => {
                format!("{status} {}", execution.map_or_default(|id| id.to_string()))
            }
            Self::Restart(number) => format!("restart {number}"),
            Self::AnyRestart => "any restart".to_owned(),
            Self::AnyIncident => "any incident".to_owned(),
            Self::AnyCorrection => "any correction".to_owned(),
            Self::Recovery => "recovery".to_owned(),
        };
        xxh3_64_with_seed(text.as_bytes(), run)
    }
}

fn schedule_key(event: &RunEvent, entry: &LogEntry) -> Option<u64> {
    let schedule = event.run.schedule()?;
    let namespace = Origin::for_entry(entry).get(Part::Namespace).unwrap_or(&event.run.usage.account);
    Some(xxh3_64(format!("{:?}", (entry.labels.stream.get("cluster"), namespace, schedule)).as_bytes()))
}
