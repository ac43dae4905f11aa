//! Checks that every acknowledged kind of error and every failed run has reached every healthy receiver.

use std::collections::BTreeSet;

use skald_model::Timestamp;
use skald_model::time::{MINUTE, SECOND};

use super::deletes::SECRET;
use super::events::Event;
use super::faults::Conditions;
use super::program::{Fate, Program, SCHEDULE, SCHEDULED_FAILURES, Shape};
use super::receivers::{ALERTMANAGER, DEFAULT, Delivery, LINES, RESTARTS, RUNS, Receivers};
use super::script;
use super::script::events::Chronicle;

/// The notifications that can wait for one receiver. Further ones are only counted.
const BACKLOG: usize = 1000;

/// Which notifications a receiver gets.
struct Route {
    channel: &'static str,
    /// `None` for those of any rule.
    rule: Option<&'static str>,
}

const ROUTES: [Route; 7] = [
    Route { channel: DEFAULT, rule: None },
    Route { channel: RUNS, rule: Some(RUNS) },
    Route { channel: LINES, rule: Some(LINES) },
    Route { channel: RESTARTS, rule: Some(RESTARTS) },
    Route { channel: ALERTMANAGER, rule: Some(RUNS) },
    Route { channel: ALERTMANAGER, rule: Some(LINES) },
    Route { channel: ALERTMANAGER, rule: Some(RESTARTS) },
];

/// What one route has brought, compared with one program.
struct Inbox<'a> {
    program: &'a Program,
    deliveries: &'a [&'a Delivery],
    deleted_at: Option<Timestamp>,
    is_calm: bool,
}

/// What is wrong with the messages about a program or a script.
pub(super) enum Fault {
    /// This notification has not arrived.
    Missing(String),
    /// The same, but a digest may still bring it.
    AwaitsDigest(String),
    Wrong(&'static str),
}

/// What is wrong with the messages so far.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) violations: Vec<String>,
    /// Whether a digest may still mend some of them.
    pub(super) awaits_digest: bool,
}

/// `events` are those that the monitors wrote.
pub(super) fn check(
    receivers: &Receivers,
    programs: &[Program],
    chronicles: &[Chronicle<'_>],
    events: &[Event],
    conditions: Conditions,
) -> Findings {
    let Conditions { deleted_at, is_calm, .. } = conditions;
    let mut findings = Findings::default();

    for Route { channel, rule } in ROUTES.into_iter().filter(|route| receivers.is_healthy(route.channel)) {
        let overflow = receivers.overflow(channel, BACKLOG);
        let all = receivers.deliveries.lock();
        let is_routed = |delivery: &&Delivery| {
            delivery.channel == channel && rule.is_none_or(|rule| delivery.rule == rule)
        };
        let deliveries = Vec::from_iter(all.iter().filter(is_routed));

        let mut faults = Vec::new();
        for program in programs {
            let inbox = Inbox { program, deliveries: &deliveries, deleted_at, is_calm };
            let own = match rule {
                Some(LINES) => inbox.check_lines(),
                Some(RESTARTS) => Vec::from_iter(inbox.check_restart(events)),
                _ if program.shape == Shape::ScheduledJob => Vec::from_iter(inbox.check_schedule(programs)),
                _ => Vec::from_iter(inbox.check_run()),
            };
            faults.extend(own.into_iter().map(|fault| (program.to_string(), fault)));
        }
        for chronicle in chronicles {
            let has_rules = chronicle.script.tenant == *receivers.tenant_with_rules();
            if rule.is_none_or(|rule| rule == RUNS && has_rules) {
                let own = script::messages::check(chronicle, &deliveries, receivers.is_prompt(channel));
                faults.extend(own.into_iter().map(|fault| (chronicle.script.to_string(), fault)));
            }
        }

        let mut missing = Vec::new();
        for (subject, fault) in faults {
            findings.awaits_digest |= matches!(fault, Fault::AwaitsDigest(_));
            match fault {
                Fault::Missing(news) | Fault::AwaitsDigest(news) => {
                    missing.push(format!("{subject}: {channel} was not told {news}"));
                }
                Fault::Wrong(fault) => findings.violations.push(format!("{subject}: on {channel}, {fault}")),
            }
        }
        if missing.len() > overflow {
            let count = missing.len();
            findings.violations.push(format!("{} (1 of {count}, and {overflow} were counted)", missing[0]));
        }
    }
    findings
}

impl Inbox<'_> {
    /// Returns a fault for each kind of error that was not told, or that was told although it had been deleted.
    fn check_lines(&self) -> Vec<Fault> {
        let Self { program, deliveries, .. } = self;
        if program.shape == Shape::SlurmJob
            && deliveries.iter().any(|delivery| delivery.label("service_name") == "slurm")
        {
            return vec![Fault::Wrong("a message has a line that its owner may not see")];
        }

        let own = self.with_label("pod");
        let mut faults = Vec::new();
        let mut untold = BTreeSet::new();
        for (time, text) in &program.errors {
            let timestamp = time + program.skew;
            let mut told = own.iter().filter(|delivery| delivery.text.contains(text));

            if self.deleted_at.is_some() && text.contains(SECRET) {
                if told.any(|delivery| self.quotes_deleted_line(delivery, *time)) {
                    faults.push(Fault::Wrong("a message has deleted text"));
                }
                continue;
            }

            // A line stands for the earlier ones of its kind.
            let mut repeats = program.errors.iter().filter(|(later, other)| later >= time && other == text);
            let is_told = told.any(|delivery| delivery.newest_line() >= Some(timestamp))
                || repeats.any(|(later, _)| self.is_summarized(*later));
            if !is_told && untold.insert(text) {
                faults.push(Fault::Missing(format!("of the error {text:?} at {timestamp}")));
            }
        }
        faults
    }

    /// Returns `true` if `delivery` shows the line that was written at the true `time`, well after that was deleted.
    fn quotes_deleted_line(&self, delivery: &Delivery, time: Timestamp) -> bool {
        let Some(deleted_at) = self.deleted_at else { return false };
        let timestamp = time + self.program.skew;
        let was_deleted = self.program.acknowledged_at(time).max(timestamp) < deleted_at - 10 * SECOND;
        // A message may be on its way meanwhile.
        was_deleted && delivery.time > deleted_at + 5 * SECOND && delivery.newest_line() == Some(timestamp)
    }

    fn check_run(&self) -> Option<Fault> {
        let own = self.with_label("run_key");
        let with_status =
            |status: &str| Vec::from_iter(own.iter().filter(|delivery| delivery.label("status") == status));

        let told = self.program.incident.as_ref().map_or_default(|incident| with_status(incident.status));
        if self.is_calm && told.len() > 1 {
            return Some(Fault::Wrong("its incident is told twice"));
        }

        if self.is_calm && self.program.incident.is_none() && !own.is_empty() {
            return Some(Fault::Wrong("it is told of without an incident"));
        }
        if self.is_calm && self.program.fate == Fate::CannotStart {
            let is_as_designed = matches!(own[..], [first, second]
                if first.text.contains("cannot start") && second.text.contains("has started"));
            return (!is_as_designed)
                .then_some(Fault::Wrong("it is not told once that it cannot start, and once that it has"));
        }

        let Some(incident) = self.program.lasting_incident() else {
            let waits_again = self.program.fate == Fate::Queues && !with_status("waiting").is_empty();
            let is_corrected = own.is_empty()
                || waits_again
                || !with_status("running").is_empty()
                || !with_status("succeeded").is_empty();
            let has_gone_on = self.program.fate != Fate::IsCancelled;
            return (has_gone_on && !is_corrected).then(|| Fault::Missing("that it went on".to_owned()));
        };
        let Some(first) = told.first() else {
            // The link of a summary may show a report that a restarted collector has repeated.
            let is_late = self.program.last_times().any(|time| self.program.is_late(time));
            let mut times = self.program.last_times().chain(self.program.collector_restart);
            let is_summarized = is_late && times.any(|time| self.has_summary(time));
            return (!is_summarized).then(|| Fault::Missing("of its incident".to_owned()));
        };
        let is_late = self.program.last_times().any(|time| self.program.is_late(time));
        if !is_late && told.iter().all(|delivery| !delivery.text.contains(incident.cause)) {
            return Some(Fault::Missing("the cause of its incident".to_owned()));
        }

        // After a crash of the ruler, a second rule may tell the same channel.
        let differ = |one: &Delivery, other: &Delivery| {
            one.rule == other.rule && one.news() == other.news() && one.id != other.id
        };
        let has_other_id = told.iter().any(|one| told.iter().any(|other| differ(one, other)));
        if has_other_id && told.len() == own.len() {
            Some(Fault::Wrong("a repeated message has another ID"))
        } else if self.is_calm && (own.len() > 1 || first.time > incident.deadline + MINUTE) {
            Some(Fault::Wrong("its message is repeated or late"))
        } else {
            None
        }
    }

    /// Checks all Jobs of the schedule when it is the turn of the last. Under faults, their events come in any order, and a delete
    /// request may have a repeat told by itself.
    fn check_schedule(&self, programs: &[Program]) -> Option<Fault> {
        if self.program.fate != Fate::Succeeds {
            return None;
        }

        let jobs = Vec::from_iter(programs.iter().filter(|program| program.shape == Shape::ScheduledJob));
        let own =
            Vec::from_iter(self.deliveries.iter().filter(|delivery| delivery.label("schedule") == SCHEDULE));
        if self.is_calm {
            let has_digest = jobs[SCHEDULED_FAILURES - 1].start - jobs[0].start > 60 * MINUTE;
            let closing = format!("works again, after {SCHEDULED_FAILURES} runs");
            let expected = [Some("has failed"), has_digest.then_some("2 more runs"), Some(&closing)];
            let expected = Vec::from_iter(expected.into_iter().flatten());
            let is_as_designed = own.len() == expected.len()
                && own.iter().zip(expected).all(|(delivery, words)| delivery.text.contains(words));
            return (!is_as_designed).then_some(Fault::Wrong("its schedule is not told as one incident"));
        }

        let is_late = jobs.iter().any(|job| job.is_late(job.end));
        let is_told = own.iter().any(|delivery| delivery.label("status") == "failed");
        (!is_told && !is_late).then(|| Fault::Missing("of its schedule's incident".to_owned()))
    }

    /// Under faults, the monitor may see the crash alone, or the whole run at once. An erased event is not written again.
    fn check_restart(&self, events: &[Event]) -> Option<Fault> {
        let program = self.program;
        let has_event = events.iter().any(|event| {
            let is_stored_news = !event.is_unacknowledged && event.is_news();
            event.kind == "interrupted" && event.run.contains(&program.name) && is_stored_news
        });
        let is_due =
            self.is_calm || (has_event && self.deleted_at.is_none() && !program.is_late(program.end));

        (program.fate == Fate::Retries && is_due && self.with_label("run_key").is_empty())
            .then(|| Fault::Missing("of its restart".to_owned()))
    }

    /// Returns `true` if the line that was written at the true `time` has arrived late, and a summary covers it.
    fn is_summarized(&self, time: Timestamp) -> bool {
        self.program.is_late(time) && self.has_summary(time)
    }

    fn has_summary(&self, time: Timestamp) -> bool {
        self.deliveries.iter().any(|delivery| delivery.summarizes(time + self.program.skew))
    }

    /// Returns the deliveries whose label `name` names the program.
    fn with_label(&self, name: &str) -> Vec<&Delivery> {
        let names_program = |delivery: &&Delivery| delivery.label(name).contains(&self.program.name);
        self.deliveries.iter().copied().filter(names_program).collect()
    }
}
