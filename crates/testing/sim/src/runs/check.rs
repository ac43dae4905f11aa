//! Compares the events, the lists and the messages of a seed with the true fate of each program and script.

use std::collections::BTreeSet;
use std::time::Duration;

use skald_analysis::Selection;
use skald_model::time::MINUTE;
use skald_model::{Result, TenantId, TimeRange};
use tokio::time::sleep;

use super::events::{self, Event};
use super::faults::Conditions;
use super::program::{Fate, Program};
use super::rulers::Rulers;
use super::script::Script;
use super::script::events::Chronicle;
use super::{deletes, messages};
use crate::{Cluster, NO_LIMIT, rng};

/// A digest is awaited in this many steps of [`DIGEST_STEP`]. The second digest of a cause comes two hours after the first.
const DIGEST_STEPS: usize = 26;
const DIGEST_STEP: Duration = Duration::from_mins(5);

/// A seed whose entries have all arrived, and whose faults are over.
pub(super) struct Verdict<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) rulers: &'a Rulers,
    pub(super) tenants: &'a [TenantId],
    pub(super) programs: &'a [Program],
    pub(super) scripts: &'a [Script],
    pub(super) conditions: Conditions,
}

impl Verdict<'_> {
    pub(super) async fn violations(&self) -> Vec<String> {
        let mut violations = self.check_messages().await;
        match self.check_events().await {
            Ok(more) => violations.extend(more),
            Err(error) => violations.push(format!("a query has failed at rest: {error}")),
        }

        let lag = self.rulers.lag();
        if !lag.is_some_and(|seconds| seconds < 60.0) {
            violations.push(format!("the monitor reports a lag of {lag:?} s at rest"));
        }
        violations
    }

    async fn check_messages(&self) -> Vec<String> {
        let mut steps = 0;
        loop {
            let written = self.rulers.written.lock().clone();
            let chronicles = self.chronicles(&written);
            let findings = messages::check(
                &self.rulers.receivers,
                self.programs,
                &chronicles,
                &written,
                self.conditions,
            );
            if !findings.awaits_digest || steps == DIGEST_STEPS {
                return findings.violations;
            }
            sleep(DIGEST_STEP).await;
            steps += 1;
        }
    }

    async fn check_events(&self) -> Result<Vec<String>> {
        let written = self.rulers.written.lock().clone();
        let stored = events::stored(self.cluster, self.tenants).await?;

        let mut violations = Vec::new();
        for chronicle in self.chronicles(&written) {
            violations.extend(chronicle.check(&stored));
        }
        for (index, program) in self.programs.iter().enumerate() {
            violations.extend(self.check_program(program, &written, &stored, index == 1).await?);
        }

        if self.conditions.deleted_at.is_none() {
            violations.extend(deletes::check_kept(&written, &stored));
        }
        // A run that has not ended is examined now and then for its own sake.
        let have_ended =
            self.programs.iter().all(|program| !matches!(program.fate, Fate::Hangs | Fate::Vanishes));
        if have_ended && rng::chance(0.3) {
            violations
                .extend(deletes::check_unrelated(self.cluster, self.rulers, self.tenants, &stored).await?);
        }
        Ok(violations)
    }

    fn chronicles<'a>(&'a self, written: &'a [Event]) -> Vec<Chronicle<'a>> {
        let chronicle = |script: &'a Script| {
            // Only the first tenant gets delete requests.
            let deleted_at = if script.tenant == self.tenants[0] { self.conditions.deleted_at } else { None };
            Chronicle::new(script, written, Conditions { deleted_at, ..self.conditions })
        };
        self.scripts.iter().map(chronicle).collect()
    }

    async fn check_program(
        &self,
        program: &Program,
        written: &[Event],
        stored: &[Event],
        with_list: bool,
    ) -> Result<Vec<String>> {
        let is_calm = self.conditions.is_calm;
        let is_own = |event: &&Event| event.run.contains(&program.name) && event.kind != "ongoing";
        let own = Vec::from_iter(written.iter().filter(is_own));
        let faults = [false_alarm(program, &own), untold(program, &own, is_calm), uncorrected(&own)];
        let mut faults = Vec::from_iter(faults.into_iter().flatten());

        if let Some(status) = program.interlude
            && is_calm
            && own.iter().all(|event| event.status != status)
        {
            faults.push(format!("no event says that it was {status}"));
        }

        let last = stored.iter().filter(is_own).rfind(|event| !event.aside);
        let mut answers = vec![last.map(|event| event.status.clone())];
        if with_list || program.fate == Fate::Serves {
            answers.push(listed_status(self.cluster, program).await?);
        }
        let expected = (!program.is_service()).then(|| program.outcome());
        if answers.iter().any(|status| status.as_deref() != expected) {
            faults.push(format!("its last event and the list say {answers:?}"));
        }

        let story = Vec::from_iter(own.iter().map(ToString::to_string));
        Ok(faults.iter().map(|fault| format!("{program}: {fault}; its events: {story:?}")).collect())
    }
}

fn false_alarm(program: &Program, events: &[&Event]) -> Option<String> {
    let is_true =
        |event: &Event| program.incident.as_ref().is_some_and(|incident| incident.status == event.status);
    // Nothing tells such a silence from that of a dead machine.
    // If its clock is behind, that holds for any silence before the monitor has measured the clock.
    let is_unheard =
        program.agent_outage.end - program.agent_outage.start > 5 * MINUTE || program.skew < -5 * MINUTE;

    // Nor an error that is the last word from one that was fatal.
    let may_be_fatal = |event: &Event| {
        let is_cut_off = program.is_late(program.end) && program.was_held_back(event.written_at);
        program.fate == Fate::RetriesError && event.status == "failed" && (is_unheard || is_cut_off)
    };
    let is_excused = |event: &Event| may_be_fatal(event) || (is_unheard && event.status == "lost");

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
    let is_news = told.iter().any(|event| event.is_news());
    let fault = if ids.len() > 1 || first.incident.is_none() {
        "its incident does not have one ID"
    } else if !is_late && !is_news {
        "its cause is recorded as history, or as late"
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

/// Returns the status of the program in the list of a range that has only one of its lines.
async fn listed_status(cluster: &Cluster, program: &Program) -> Result<Option<String>> {
    let time = program.lines[rng::index(program.lines.len())].time + program.skew;
    let selection =
        Selection { query: r#"{service_name=~".+"}"#.to_owned(), range: TimeRange::inclusive(time, time) };
    let request = skald_runs::Request {
        analyzer: &events::analyzer(cluster, &cluster.0.tenant),
        limits: &cluster.0.limits,
        selection: &selection,
        by: None,
        // A list knows no times of arrival, so only the program's own clock shows it a silence.
        now: cluster.now() + program.skew.max(0),
    };
    let runs = request.list(NO_LIMIT).await?.runs;
    Ok(runs.iter().find(|run| run.query.contains(&program.name)).map(|run| run.status.to_string()))
}
