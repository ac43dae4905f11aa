//! The outbox of a rule group. A *notification* tells a channel that one alert has begun to fire, or that a subscription has news.
//!
//! The outbox is part of the group's state, so it is saved together with the evaluation that filled it. After a crash, a
//! ruler either finds a notification there, or repeats that evaluation and arrives at the same one, with the same ID.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_ingestion_rules::credentials;
use skald_model::text::truncated;
use skald_model::time::TimestampExt as _;
use skald_model::{TimeRange, Timestamp, ansi};

use crate::alerts::predates_delete;
use crate::channels::ALERTMANAGER_CHANNEL;
use crate::memory::{Account, Reservation, pairs_bytes, text_bytes};
use crate::rules::Pairs;
use crate::subscription::Reference;

/// Delivery is attempted for this long. No notification quotes logs any longer, because they may have expired.
const MAX_AGE: Duration = Duration::from_hours(24);
/// How long and how many finished notifications are kept for the Alerts page.
const HISTORY_AGE: Duration = Duration::from_hours(7 * 24);
const MAX_HISTORY: usize = 50;
/// The notifications that wait for one channel are its *backlog*. Further alerts are only counted.
const MAX_PENDING: usize = 2000;
/// From this size on, a backlog is full for subscriptions.
const MAX_SUBSCRIBED: usize = MAX_PENDING / 2;
/// How many keys of events that were told are remembered, for up to [`MAX_AGE`]. Most events have two.
const MAX_TOLD_KEYS: usize = 10_000;
/// Longer labels and annotations are cut.
const MAX_TEXT_BYTES: usize = 8 << 10;
/// The size of a notification apart from its text.
const OVERHEAD_BYTES: usize = 256;
/// The usual size of the text for a reference.
const RENDERED_BYTES: usize = 768;
/// A notification is in the outbox, in a message and its request, and in the state that is being saved or listed.
const COPIES: usize = 5;

/// The notifications of one group, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Outbox {
    /// The [scope](crate::rules::RuleGroup::scope) in which the notifications were made.
    #[serde(skip_serializing_if = "String::is_empty")]
    scope: String,
    notifications: Vec<Notification>,
    /// The [event keys](Notification::event_keys) of the notifications that were sent, and when, the oldest first.
    #[serde(skip_serializing_if = "VecDeque::is_empty")]
    told_events: VecDeque<(u64, Timestamp)>,
    #[serde(skip)]
    memory: Option<Reservation>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Notification {
    /// A hash of the group, the alert's labels and `fired_at`.
    pub(crate) id: String,
    pub(crate) rule: String,
    pub(crate) channel: String,
    pub(crate) fired_at: Timestamp,
    pub(crate) value: String,
    pub(crate) labels: Pairs,
    pub(crate) annotations: Pairs,
    /// The URL parameters of the page that shows the cause, or empty.
    pub(crate) view: String,
    /// See [`Alert::last_seen_at`](crate::alerts::Alert::last_seen_at).
    pub(crate) expanded_at: Timestamp,
    /// See [`Alert::known_delete`](crate::alerts::Alert::known_delete).
    pub(crate) known_delete: Option<Timestamp>,
    /// For a subscription, the entries from which each attempt renders the text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reference: Option<Reference>,
    /// The times of the lines that it draws on, if its reference does not say.
    #[serde(skip)]
    pub(crate) sources: Option<TimeRange>,
    /// A message shows the notifications with the same cause as one.
    #[serde(skip)]
    pub(crate) cause: String,
    #[serde(skip)]
    pub(crate) is_good_news: bool,
    /// A page that the operator has named for its cause, or empty.
    #[serde(skip)]
    pub(crate) help_link: String,
    /// The number of later alerts for which the outbox had no room.
    pub(crate) omitted: u64,

    pub(crate) status: Status,
    /// Why the last attempt failed.
    pub(crate) error: String,
    /// When it was sent or given up.
    pub(crate) finished_at: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Status {
    #[default]
    Pending,
    /// It has been part of a request that may have failed.
    Retrying,
    Sent,
    /// The receiver refused it, or it expired.
    Failed,
}

/// Whether the backlog of a channel takes more from subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Room {
    Free,
    /// It is full, but its receiver takes messages.
    Draining,
    /// It is full, and its receiver has failed.
    Stuck,
}

/// What has become of a message. The texts say why it was not delivered.
#[derive(Debug)]
pub(crate) enum Outcome<'a> {
    Attempting,
    Sent,
    Postponed(&'a str),
    Refused(&'a str),
}

impl Outbox {
    pub(crate) fn is_empty(&self) -> bool {
        self.notifications.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Notification> {
        self.notifications.iter()
    }

    pub(crate) fn pending(&self) -> impl Iterator<Item = &Notification> {
        self.iter().filter(|notification| notification.finished_at.is_none())
    }

    pub(crate) fn backlog(&self, channel: &str) -> impl Iterator<Item = &Notification> + Clone {
        self.notifications
            .iter()
            .filter(move |waiting| waiting.finished_at.is_none() && waiting.channel == channel)
    }

    /// Returns a notification of `rule` that waits after a failed attempt, or else one that was given up, unless its channel has
    /// received a later one of that rule.
    pub(crate) fn last_failure(&self, rule: &str) -> Option<&Notification> {
        let mut channels = BTreeSet::new();
        let finished =
            self.notifications.iter().rev().filter(|own| own.rule == rule && own.finished_at.is_some());
        let mut last_of_each = finished.filter(|own| channels.insert(&own.channel));

        let waiting = self.pending().find(|own| own.rule == rule && !own.error.is_empty());
        waiting.or_else(|| last_of_each.find(|last| last.status == Status::Failed))
    }

    pub(crate) fn told_events(&self) -> impl Iterator<Item = u64> {
        self.told_events.iter().map(|(key, _)| *key)
    }

    /// Forgets all but the waiting references if they were made in another scope, because they may quote streams that are now hidden.
    pub(crate) fn set_scope(&mut self, scope: String) {
        if self.scope != scope {
            self.scope = scope;
            self.notifications.retain(|notification| {
                notification.reference.is_some() && notification.finished_at.is_none()
            });
            for notification in &mut self.notifications {
                notification.remove_details("Waiting to be sent");
            }
        }
    }

    /// Adds `notifications`. Those for which there is no room are added to the count of an earlier one.
    pub(crate) fn extend(&mut self, notifications: Vec<Notification>, account: &Account) {
        let memory = self.memory.get_or_insert_with(|| account.reservation()).clone();
        let mut bytes = self.memory_bytes();

        for mut notification in notifications {
            notification.sanitize();
            let needed = bytes + COPIES * notification.payload_bytes();
            if self.backlog(&notification.channel).count() >= MAX_PENDING || memory.grow_to(needed).is_err() {
                if let Some(earlier) =
                    self.notifications.iter_mut().rfind(|earlier| earlier.can_count(&notification))
                {
                    earlier.omitted += 1;
                    continue;
                }
                notification.remove_details("Details omitted, because too many notifications are waiting");
            }

            bytes += COPIES * notification.payload_bytes();
            self.notifications.push(notification);
        }
    }

    /// Returns the room of `channel`. While memory is short, a backlog takes more only when it is empty.
    pub(crate) fn room(&mut self, channel: &str, account: &Account) -> Room {
        let fits = self.charge(account);

        let mut backlog = self.backlog(channel);
        if backlog.clone().count() < if fits { MAX_SUBSCRIBED } else { 1 } {
            Room::Free
        } else if backlog.any(|waiting| !waiting.error.is_empty()) {
            Room::Stuck
        } else {
            Room::Draining
        }
    }

    /// Adds the notification of a subscription, or only counts it if the `room` of its channel is stuck.
    pub(crate) fn push(&mut self, notification: Notification, room: Room) {
        let is_own = |waiting: &&mut Notification| {
            waiting.finished_at.is_none() && waiting.channel == notification.channel
        };
        match self.notifications.iter_mut().rfind(is_own) {
            Some(last) if room == Room::Stuck => last.omitted += 1,
            _ => self.notifications.push(notification),
        }
    }

    /// Keeps what the Alerts page shows of a notification that was `rendered`.
    pub(crate) fn set_summary(&mut self, rendered: &Notification) {
        if let Some(own) = self.notifications.iter_mut().rfind(|own| own.id == rendered.id) {
            own.set_labels(&[("alertname", &rendered.rule)]);
            own.annotate("summary", rendered.summary());
            own.view.clone_from(&rendered.view);
            own.expanded_at = rendered.expanded_at;
            own.known_delete = rendered.known_delete;
        }
    }

    pub(crate) fn remove(&mut self, id: &str) {
        self.notifications.retain(|notification| notification.id != id);
    }

    /// Reserves the memory of the outbox, and returns whether it fits. It is kept even if it does not, because it is bounded.
    pub(crate) fn charge(&mut self, account: &Account) -> bool {
        let bytes = self.memory_bytes();
        self.memory.get_or_insert_with(|| account.reservation()).resize(bytes).is_ok()
    }

    /// Applies the outcome of a message to those of its notifications that are here. Returns `true` if one has changed.
    pub(crate) fn record(&mut self, ids: &BTreeSet<String>, outcome: &Outcome<'_>, now: Timestamp) -> bool {
        let mut has_changed = false;
        for notification in &mut self.notifications {
            if notification.finished_at.is_some() || !ids.contains(&notification.id) {
                continue;
            }

            let (status, error) = match *outcome {
                Outcome::Attempting => (Status::Retrying, notification.error.as_str()),
                Outcome::Postponed(error) => (Status::Retrying, error),
                Outcome::Sent => (Status::Sent, ""),
                Outcome::Refused(error) => (Status::Failed, error),
            };
            has_changed |= status != notification.status || error != notification.error;
            notification.error = error.to_owned();
            notification.status = status;
            notification.finished_at = (status != Status::Retrying).then_some(now);
            // Without a view, it only said that its event could not be read.
            if status == Status::Sent && !notification.view.is_empty() {
                self.told_events.extend(notification.event_keys().map(|key| (key, now)));
            }
        }
        has_changed
    }

    /// Shortens the history, and gives up on the notifications that are too old. Returns those.
    pub(crate) fn expire(&mut self, now: Timestamp) -> Vec<Notification> {
        let mut expired = Vec::new();
        for notification in self.notifications.iter_mut().filter(|old| now.since(old.fired_at) > MAX_AGE) {
            if !notification.labels.is_empty() {
                notification.remove_details("Details are kept for a day");
            }
            let can_wait = notification.reference.is_some() && now.since(notification.fired_at) < HISTORY_AGE;
            if notification.finished_at.is_none() && !can_wait {
                notification.status = Status::Failed;
                notification.finished_at = Some(now);
                expired.push(notification.clone());
            }
        }

        let forgotten = self.told_events.partition_point(|(_, told_at)| now.since(*told_at) > MAX_AGE);
        self.told_events.drain(..forgotten.max(self.told_events.len().saturating_sub(MAX_TOLD_KEYS)));

        let before = self.notifications.len();
        let mut excess = (before - self.pending().count()).saturating_sub(MAX_HISTORY);
        self.notifications.retain(|notification| {
            let Some(finished_at) = notification.finished_at else { return true };
            let is_kept = excess == 0 && now.since(finished_at) <= HISTORY_AGE;
            excess = excess.saturating_sub(1);
            is_kept
        });

        if self.notifications.len() < before
            && let Some(memory) = &self.memory
        {
            let _ = memory.resize(self.memory_bytes());
        }
        expired
    }

    /// See [`Notification::redact`].
    pub(crate) fn redact(&mut self, created_at: Timestamp) {
        for notification in &mut self.notifications {
            notification.redact(created_at);
        }
    }

    fn memory_bytes(&self) -> usize {
        COPIES * self.iter().map(Notification::payload_bytes).sum::<usize>()
    }
}

impl Notification {
    /// Sets those of `labels` that have a value.
    pub(crate) fn set_labels(&mut self, labels: &[(&str, &str)]) {
        let present = labels.iter().filter(|(_, value)| !value.is_empty());
        self.labels.extend(present.map(|(name, value)| ((*name).to_owned(), printable(value))));
    }

    pub(crate) fn annotate(&mut self, name: &str, text: impl AsRef<str>) {
        self.annotations.insert(name.to_owned(), printable(text.as_ref()));
    }

    /// Returns hashes of which the notifications share at least one that tell one channel of one event. Alertmanager gets them all, because it routes
    /// them by the labels of their rules.
    pub(crate) fn event_keys(&self) -> impl Iterator<Item = u64> {
        let reference =
            if self.channel != ALERTMANAGER_CHANNEL && self.omitted == 0 { self.reference } else { None };
        let keys = reference.into_iter().flat_map(|reference| reference.event_keys());
        keys.map(|key| xxhash_rust::xxh3::xxh3_64_with_seed(self.channel.as_bytes(), key))
    }

    /// Returns the number of alerts that it stands for.
    pub(crate) fn count(&self) -> u64 {
        1 + self.omitted
    }

    /// Returns the annotation `summary`, or else the alert's labels and value.
    pub(crate) fn summary(&self) -> String {
        if let Some(summary) = self.annotations.get("summary").filter(|summary| !summary.trim().is_empty()) {
            return summary.clone();
        }

        let labels = self.labels.iter().filter(|(name, _)| *name != "alertname");
        let mut parts = vec![format!("{}: value {}", self.rule, self.value)];
        parts.extend(labels.map(|(name, value)| format!("{name}={value}")));
        parts.join(", ")
    }

    /// Returns about its size as JSON.
    pub(crate) fn payload_bytes(&self) -> usize {
        let text =
            self.reference.map_or(0, |_| RENDERED_BYTES) + text_bytes(&self.rule) + text_bytes(&self.view);
        OVERHEAD_BYTES + text + pairs_bytes(&self.labels) + pairs_bytes(&self.annotations)
    }

    /// Removes what may quote lines that the delete request of `created_at` has deleted. `Timestamp::MAX` stands for an
    /// unknown time.
    pub(crate) fn redact(&mut self, created_at: Timestamp) {
        if !self.labels.is_empty() && predates_delete(self.expanded_at, self.known_delete, created_at) {
            self.remove_details(if created_at == Timestamp::MAX {
                "Details are hidden while delete requests cannot be read"
            } else {
                "Details were removed after a delete request"
            });
        }
    }

    fn remove_details(&mut self, reason: &str) {
        self.labels.clear();
        self.annotations = Pairs::from([("summary".to_owned(), reason.to_owned())]);
        self.view.clear();
    }

    /// Returns `true` if `later` can be added to the count of this one, which no receiver may have seen yet.
    fn can_count(&self, later: &Self) -> bool {
        self.status == Status::Pending && self.channel == later.channel && self.rule == later.rule
    }

    /// Masks the credentials in its labels and annotations, and then cuts the long ones.
    pub(crate) fn sanitize(&mut self) {
        for (name, text) in self.labels.iter_mut().chain(&mut self.annotations) {
            *text = truncated(&mask_credentials(name, text), MAX_TEXT_BYTES);
        }
    }
}

/// Masks the credentials in a label or annotation, whatever is stored: nobody can erase a message that has left Skald.
pub(crate) fn mask_credentials(name: &str, text: &str) -> String {
    // A color can split a credential, and a receiver may drop it.
    let plain = ansi::plain_text(text);
    let masked = credentials::mask_field(name, &plain);
    if masked == plain { text.to_owned() } else { masked }
}

/// Keeps log text from controlling the terminal of a receiver.
fn printable(text: &str) -> String {
    ansi::plain_text(text).replace(|c: char| c.is_control() && !matches!(c, '\n' | '\t'), " ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Budget;

    #[test]
    fn annotations_have_no_control_characters() {
        let mut notification = Notification::default();
        notification.annotate("description", "\x1b[31mred\x1b[0m\x08\u{9b}\nnext");
        assert_eq!(notification.annotations["description"], "red  \nnext");
    }

    fn outbox(count: usize, budget: u64) -> Outbox {
        let notification = |index: usize| Notification {
            id: index.to_string(),
            labels: [("user".to_owned(), "ada".to_owned())].into(),
            annotations: [("lines".to_owned(), "ada signed in".to_owned())].into(),
            view: "query=ada".to_owned(),
            ..Notification::default()
        };
        let mut outbox = Outbox::default();
        outbox.extend((0..count).map(notification).collect(), &Budget::new(budget).account("test"));
        outbox
    }

    fn quotes_logs(outbox: &Outbox) -> bool {
        serde_json::to_string(outbox).unwrap().contains("ada")
    }

    #[test]
    fn counts_the_alerts_for_which_it_has_no_room() {
        for (budget, kept) in [(1 << 30, MAX_PENDING), (0, 1)] {
            let outbox = outbox(5000, budget);
            assert_eq!(outbox.pending().count(), kept);
            assert_eq!(outbox.pending().map(Notification::count).sum::<u64>(), 5000);
        }
    }

    #[test]
    fn a_stuck_backlog_counts_what_follows_and_leaves_room_for_other_channels() {
        let account = Budget::new(1 << 30).account("test");
        let mut outbox = outbox(MAX_SUBSCRIBED, 1 << 30);
        assert_eq!(outbox.room("", &account), Room::Draining);
        outbox.record(&["0".to_owned()].into(), &Outcome::Postponed("no answer"), 0);
        assert_eq!(["", "chat"].map(|channel| outbox.room(channel, &account)), [Room::Stuck, Room::Free]);

        outbox.push(Notification::default(), Room::Stuck);
        assert_eq!(outbox.backlog("").count(), MAX_SUBSCRIBED);
        assert_eq!(outbox.backlog("").map(Notification::count).sum::<u64>(), MAX_SUBSCRIBED as u64 + 1);
    }

    #[test]
    fn keeps_a_short_history_and_all_pending_notifications() {
        let mut outbox = outbox(200, 1 << 30);
        let ids = (0..120).map(|index| index.to_string()).collect();
        assert!(outbox.record(&ids, &Outcome::Sent, 0));
        assert!(outbox.expire(0).is_empty());
        assert_eq!(outbox.pending().count(), 80);
        assert_eq!(outbox.iter().count(), 80 + MAX_HISTORY);
    }

    #[test]
    fn gives_up_and_forgets_log_text_after_a_day() {
        let mut outbox = outbox(1, 1 << 30);
        assert!(outbox.expire(0.plus(MAX_AGE)).is_empty() && quotes_logs(&outbox));
        assert_eq!(outbox.expire(0.plus(MAX_AGE) + 1).len(), 1);
        assert!(outbox.pending().next().is_none() && !quotes_logs(&outbox));
    }

    #[test]
    fn delete_request_removes_log_text_but_not_the_notification() {
        let mut outbox = outbox(1, 1 << 30);
        outbox.redact(1);
        assert!(outbox.pending().next().is_some() && !quotes_logs(&outbox));
    }

    #[test]
    fn other_scope_empties_it() {
        let mut outbox = outbox(1, 1 << 30);
        outbox.set_scope(String::new());
        assert!(!outbox.is_empty());
        outbox.set_scope("t\t{team=\"a\"}".to_owned());
        assert!(outbox.is_empty());
    }
}
