//! Checks that a receiver hears once of each incident of a script, once of a cause that comes later, and once of a correction.

use std::collections::BTreeSet;

use skald_model::time::MINUTE;

use super::events::{Chronicle, DEADLINE, Record};
use super::truth::{Incident, Resolution};
use crate::runs::events::Event;
use crate::runs::messages::Fault;
use crate::runs::receivers::{Delivery, News};

/// This many incidents of one run and cause are told by themselves. Further ones are counted in a digest.
const TOLD_BY_THEMSELVES: usize = 3;

/// What one route has brought about one script.
struct Inbox<'a> {
    chronicle: &'a Chronicle<'a>,
    deliveries: Vec<&'a Delivery>,
}

/// `is_prompt` if the receiver has always answered at once.
pub(in crate::runs) fn check(
    chronicle: &Chronicle<'_>,
    deliveries: &[&Delivery],
    is_prompt: bool,
) -> Vec<Fault> {
    let script = chronicle.script;
    if script.spool.is_import() {
        let is_told = deliveries.iter().any(|delivery| {
            delivery.label("run_key").contains(&script.name) || delivery.text.contains(&script.name)
        });
        return Vec::from_iter(is_told.then_some(Fault::Wrong("an import is told")));
    }

    let own = deliveries.iter().copied().filter(|delivery| delivery.label("run_key").contains(&script.name));
    let inbox = Inbox { chronicle, deliveries: own.collect() };
    let mut faults = Vec::from_iter(inbox.check_repeats(is_prompt).map(Fault::Wrong));
    faults.extend(inbox.check_corrections());

    let has_summary = deliveries.iter().any(|delivery| delivery.label("late") == "true");
    if !(script.spool.has_late_entries() && has_summary) {
        faults.extend(inbox.check_count());
        faults.extend(chronicle.incidents.iter().filter_map(|incident| inbox.check_incident(incident)));
    }
    faults
}

impl Inbox<'_> {
    /// Checks that nothing is told more often than the events explain. Each rule that leads to the receiver counts by itself.
    fn check_repeats(&self, is_prompt: bool) -> Option<&'static str> {
        let Chronicle { records, conditions, .. } = self.chronicle;
        let ids = BTreeSet::from_iter(self.deliveries.iter().map(|delivery| &delivery.id));
        if is_prompt && !conditions.may_repeat && ids.len() < self.deliveries.len() {
            return Some("a message is repeated without a crash");
        }

        let with_follow_up =
            records.iter().filter(|record| record.events.iter().any(|event| event.follow_up));
        let corrected = records.iter().filter(|record| record.correction.is_some());
        if self.most_by_one_rule(News::Incident, |_| true) > records.len() {
            return Some("an incident is told twice, or with another ID");
        }
        if self.most_by_one_rule(News::FollowUp, |_| true) > with_follow_up.count() {
            return Some("a follow-up is told twice, or without its event");
        }
        if self.most_by_one_rule(News::Correction, |_| true) > corrected.count() {
            return Some("a correction is told twice, or without its event");
        }

        let is_told_twice = |incident: &Incident| {
            let has_cause = |delivery: &Delivery| incident.is_explained_by(&delivery.text);
            let recorded = records
                .iter()
                .filter(|record| record.events.iter().any(|event| incident.is_explained_by(&event.cause)));
            let told = [News::Incident, News::FollowUp].map(|news| self.most_by_one_rule(news, has_cause));
            told[0].max(told[1]) > recorded.count()
        };
        if self.chronicle.incidents.iter().any(is_told_twice) {
            return Some("a cause is told twice");
        }
        (!conditions.may_repeat && self.told_or_counted() > records.len())
            .then_some("its digests count too many incidents")
    }

    fn check_count(&self) -> Option<Fault> {
        let expected = self.chronicle.incidents.len();
        let told = self.told_or_counted();
        if self.counted() > 0 && self.ids(News::Incident).len() < TOLD_BY_THEMSELVES {
            return Some(Fault::Wrong("one of its first incidents is only counted"));
        }

        (told < expected).then(|| {
            let news = format!("of {} of its {expected} incidents", expected - told);
            if self.may_have_digest() { Fault::AwaitsDigest(news) } else { Fault::Missing(news) }
        })
    }

    /// Checks that an incident is told, and so is its cause, in that message or in a follow-up.
    fn check_incident(&self, incident: &Incident) -> Option<Fault> {
        let chronicle = self.chronicle;
        let is_job = incident.causes.is_empty();
        if !is_job && !self.may_have_digest() && !self.is_told(incident) {
            return Some(Fault::Missing(format!("of the incident of {}", incident.command_ids[0])));
        }

        // Nobody needs the cause of what is over by the time that it arrives.
        let is_due = incident.fate == Resolution::Open || chronicle.is_orderly();
        if !is_due || !chronicle.needs_cause(incident) {
            return None;
        }

        let Some(message) = self.message_with_cause(incident) else {
            let news = format!("the cause {:?}", incident.causes[0]);
            return (!self.may_have_digest()).then_some(Fault::Missing(news));
        };
        let is_late = message.time > incident.time + DEADLINE + MINUTE;
        (chronicle.is_orderly() && (is_late || message.news() != News::Incident))
            .then_some(Fault::Wrong("a cause that has arrived in time is told late"))
    }

    /// One correction may stand for several incidents.
    fn check_corrections(&self) -> Option<Fault> {
        let records = &self.chronicle.records;
        let are_all_told = self.ids(News::Incident).len() >= records.len();
        let was_told = |record: &Record<'_>| {
            let is_first_message = |delivery: &&Delivery| {
                delivery.news() == News::Incident && delivery.time >= record.opened_at()
            };
            let mut messages = self.deliveries.iter().copied().filter(is_first_message);
            let cause = &record.events[0].cause;
            let is_unique =
                records.iter().filter(|other| other.events.iter().any(|event| event.cause == *cause)).count()
                    == 1;
            are_all_told
                || (is_unique && messages.any(|message| message.text.contains(&format!("Cause: {cause}"))))
        };
        let is_corrected = |record: &Record<'_>| {
            let mut corrections =
                self.deliveries.iter().filter(|delivery| delivery.news() == News::Correction);
            // The message of the incident that takes its place is its correction.
            let event = record.correction.filter(|event| event.corrects.is_some());
            // A correction that is not stored, or erased before it is read, is not written again once the retry has failed too.
            let is_obsolete = |event: &&Event| {
                (event.is_unacknowledged || self.chronicle.conditions.deleted_at.is_some())
                    && records.iter().any(|other| other.opened_at() > event.written_at)
            };
            let event = event.filter(|event| !is_obsolete(event));
            event.is_none_or(|event| corrections.any(|message| message.time >= event.written_at))
        };

        let uncorrected = records.iter().find(|record| was_told(record) && !is_corrected(record))?;
        Some(Fault::Missing(format!("that {} is over", uncorrected.events[0])))
    }

    fn is_told(&self, incident: &Incident) -> bool {
        let mut messages = self.deliveries.iter().filter(|delivery| delivery.news() != News::Correction);
        messages.any(|message| {
            incident.is_explained_by(&message.text)
                || incident.command_ids.iter().any(|id| message.text.contains(id))
        }) || self.ids(News::Incident).len() >= self.chronicle.records.len()
    }

    fn message_with_cause(&self, incident: &Incident) -> Option<&Delivery> {
        self.deliveries.iter().copied().find(|delivery| {
            matches!(delivery.news(), News::Incident | News::FollowUp)
                && incident.is_explained_by(&delivery.text)
        })
    }

    fn may_have_digest(&self) -> bool {
        let told = self.ids(News::Incident).len();
        told >= TOLD_BY_THEMSELVES && told < self.chronicle.records.len()
    }

    fn told_or_counted(&self) -> usize {
        self.ids(News::Incident).len() + self.counted()
    }

    /// Returns the number of incidents in its digests.
    fn counted(&self) -> usize {
        let digests = self.deliveries.iter().filter_map(|delivery| match delivery.news() {
            News::Digest(count) => Some((&delivery.id, count)),
            _ => None,
        });
        BTreeSet::from_iter(digests).into_iter().map(|(_, count)| count).sum()
    }

    fn ids(&self, news: News) -> BTreeSet<&str> {
        let messages = self.deliveries.iter().filter(|delivery| delivery.news() == news);
        messages.map(|delivery| delivery.id.as_str()).collect()
    }

    /// Returns the largest number of different messages that one rule has sent with this `news` and that satisfy `filter`.
    fn most_by_one_rule(&self, news: News, filter: impl Fn(&Delivery) -> bool) -> usize {
        let messages = self.deliveries.iter().filter(|delivery| delivery.news() == news && filter(delivery));
        let ids =
            Vec::from_iter(BTreeSet::from_iter(messages.map(|delivery| (&delivery.rule, &delivery.id))));
        ids.chunk_by(|a, b| a.0 == b.0).map(<[_]>::len).max().unwrap_or(0)
    }
}
