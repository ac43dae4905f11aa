//! Compares the events and the lists with the true fate of each program.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::Deserialize;
use skald_analysis::{Analyzer, Selection};
use skald_model::time::MINUTE;
use skald_model::{Direction, LabelPolicy, Result, TimeRange, Timestamp};
use skald_rpc::frontend::Requester;
use skald_rpc::memory::{QueryMemory, RequestMemory};
use skald_runtime::pool::WorkPool;

use super::messages;
use super::program::{Fate, Program};
use super::rulers::Rulers;
use crate::{Cluster, NO_LIMIT, rng};

/// An event of a run, as a client reads it.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Event {
    #[serde(skip)]
    pub(super) time: Timestamp,
    #[serde(skip)]
    pub(super) written_at: Timestamp,
    /// Whether its push has failed, so that it may not be stored.
    #[serde(skip)]
    pub(super) is_unacknowledged: bool,
    #[serde(rename = "event")]
    pub(super) kind: String,
    pub(super) run: String,
    pub(super) status: String,
    pub(super) cause: String,
    pub(super) incident: Option<String>,
    pub(super) corrects: Option<String>,
}

impl Event {
    /// Returns `true` if it is dated back to the lines of its run, so that nobody is told of it.
    pub(super) fn is_history(&self) -> bool {
        self.written_at - self.time > 2 * MINUTE
    }
}

/// Returns the violations.
pub(super) async fn all(
    cluster: &Cluster,
    rulers: &Rulers,
    programs: &[Program],
    is_calm: bool,
) -> Vec<String> {
    let written = rulers.written.lock().clone();
    let mut violations = messages::check(&rulers.receivers, programs, &written, is_calm);

    for (index, program) in programs.iter().enumerate() {
        let own: Vec<_> = written
            .iter()
            .filter(|event| event.run.contains(&program.name) && event.kind != "ongoing")
            .collect();
        let mut faults = Vec::from_iter(
            [false_alarm(program, &own), untold(program, &own, is_calm), uncorrected(&own)]
                .into_iter()
                .flatten(),
        );

        if let Some(status) = program.interlude
            && is_calm
            && own.iter().all(|event| event.status != status)
        {
            faults.push(format!("no event says that it was {status}"));
        }

        let answers = answers(cluster, program, index == 1).await;
        let expected = (!program.is_service()).then(|| program.outcome());
        if !answers.as_ref().is_ok_and(|answers| answers.iter().all(|status| status.as_deref() == expected)) {
            faults.push(format!("its last event and the lists say {answers:?}"));
        }

        let story = Vec::from_iter(own.iter().map(|event| format!("{} {}", event.kind, event.status)));
        violations.extend(faults.iter().map(|fault| format!("{program}: {fault}; its events: {story:?}")));
    }

    if !rulers.lag().is_some_and(|seconds| seconds < 60.0) {
        violations.push(format!("the monitor reports a lag of {:?} s at rest", rulers.lag()));
    }
    violations
}

fn false_alarm(program: &Program, events: &[&Event]) -> Option<String> {
    let is_true =
        |event: &Event| program.incident.as_ref().is_some_and(|incident| incident.status == event.status);
    // Nothing tells such a silence from that of a dead machine.
    // If its clock is behind, that holds for any silence before the monitor has measured the clock.
    let is_unheard =
        program.agent_outage.end - program.agent_outage.start > 5 * MINUTE || program.skew < -5 * MINUTE;

    // Nor an error that is the last word from one that was fatal.
    let may_be_fatal = program.fate == Fate::RetriesError && (is_unheard || program.is_late(program.end));
    let is_excused = |event: &Event| may_be_fatal || (is_unheard && event.status == "lost");

    let mut alarms = events.iter().filter(|event| event.incident.is_some());
    let wrong = alarms.find(|event| !(is_true(event) || is_excused(event)))?;
    Some(format!("false alarm: {}", wrong.cause))
}

/// An incident that is over need not be told if the monitor or the agent was down meanwhile.
fn untold(program: &Program, events: &[&Event], is_calm: bool) -> Option<String> {
    let is_seen = is_calm && program.fate != Fate::Retries;
    let incident = if is_seen { program.incident.as_ref() } else { program.lasting_incident() }?;
    let told: Vec<_> = events
        .iter()
        .filter(|event| event.status == incident.status && event.cause.contains(incident.cause))
        .collect();
    let Some(first) = told.first() else { return Some("its incident has no event".to_owned()) };

    let ids: BTreeSet<_> = told.iter().map(|event| &event.incident).collect();
    let kinds: BTreeSet<_> = told.iter().map(|event| &event.kind).collect();

    let is_late = program.last_times().any(|time| program.is_late(time));
    // After an outage, a state report can arrive minutes before the lines. The failure is then told without their cause, and not again.
    let mut news = events.iter().filter(|event| event.status == incident.status && !event.is_history());
    let is_news = news.any(|event| !is_calm || event.cause.contains(incident.cause));
    let fault = if ids.len() > 1 || first.incident.is_none() {
        "its incident does not have one ID"
    } else if !is_late && !is_news {
        "its incident is recorded as history"
    } else if is_calm && first.written_at > incident.deadline {
        "its incident was told late"
    } else if is_calm && kinds.len() < told.len() {
        "its incident was told twice"
    } else {
        return None;
    };
    Some(fault.to_owned())
}

fn uncorrected(events: &[&Event]) -> Option<String> {
    let last_alarm = events.iter().rposition(|event| !event.is_unacknowledged && event.incident.is_some())?;
    let later = &events[last_alarm + 1..];
    (!later.is_empty() && later.iter().all(|event| event.corrects.is_none() && event.status != "cancelled"))
        .then(|| "it went on without a correction".to_owned())
}

/// Returns the status of the program in its last stored event, and if asked, in the list of a range that has only one of its lines.
async fn answers(cluster: &Cluster, program: &Program, with_list: bool) -> Result<Vec<Option<String>>> {
    let analyzer = analyzer(cluster);
    // A list knows no times of arrival, so only the program's own clock shows it a silence.
    let now = cluster.now() + program.skew.max(0);

    let query = format!(r#"{{__event__="run"}} | json run | run=~".*{}.*""#, program.name);
    let events = Selection {
        query,
        range: TimeRange::new(program.start + program.skew.min(0) - MINUTE, now + MINUTE),
    };
    let entries = analyzer.for_skald().entries(&events, Direction::Backward, 1).await?;
    let mut answers = vec![
        entries.first().and_then(|entry| Some(serde_json::from_slice::<Event>(&entry.line).ok()?.status)),
    ];

    if with_list || program.fate == Fate::Serves {
        let time = program.lines[rng::index(program.lines.len())].time + program.skew;
        let selection = Selection {
            query: r#"{service_name=~".+"}"#.to_owned(),
            range: TimeRange::inclusive(time, time),
        };
        let request = skald_runs::Request {
            analyzer: &analyzer,
            limits: &cluster.0.limits,
            selection: &selection,
            by: None,
            now,
        };
        let runs = request.list(NO_LIMIT).await?.runs;
        answers.push(
            runs.iter().find(|run| run.query.contains(&program.name)).map(|run| run.status.to_string()),
        );
    }
    Ok(answers)
}

pub(super) fn analyzer(cluster: &Cluster) -> Analyzer {
    let tenant = cluster.0.tenant.clone();
    Analyzer {
        frontend: Arc::new(cluster.0.frontend.clone()),
        pool: Arc::new(WorkPool::new(1)),
        memory: RequestMemory::new(QueryMemory::default().new_tenant_reservation(&tenant)),
        tenant,
        policy: LabelPolicy::default(),
        requester: Requester::default(),
    }
}
