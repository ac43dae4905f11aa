//! A *notification* tells a channel that one alert has begun to fire, or that a subscription has news. It waits in an *outbox*.
//!
//! An outbox is saved together with the evaluation that filled it. After a crash, a ruler either finds a notification there, or
//! repeats that evaluation and arrives at the same one, with the same ID.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_ingestion_rules::credentials;
use skald_model::text::truncated;
use skald_model::time::TimestampExt as _;
use skald_model::{TimeRange, Timestamp, ansi};

use crate::reference::Reference;
use crate::size::{pairs_bytes, text_bytes};

/// Annotations with this prefix are for Skald, and are not sent.
const OWN_PREFIX: &str = "skald_";
/// The annotation that says that a rule has read a period with lost entries.
pub const LOSS_ANNOTATION: &str = "loss_warning";
/// The annotation with the URL parameters of the web UI's page for an alert.
pub const VIEW_ANNOTATION: &str = "skald_view";
/// Stands for the Alertmanagers in the notifications of subscriptions. No configured channel can have this name.
pub const ALERTMANAGER_CHANNEL: &str = "(Alertmanager)";
/// Allows for query frontends that see the commit of a delete request later than the ruler.
const DELETE_VISIBILITY_MARGIN: Duration = Duration::from_secs(1);
/// Delivery is attempted for this long. No notification quotes logs any longer, because they may have expired.
const MAX_AGE: Duration = Duration::from_hours(24);
/// How long and how many finished notifications are kept for the Alerts page.
const HISTORY_AGE: Duration = Duration::from_hours(7 * 24);
const MAX_HISTORY: usize = 50;
/// The notifications that wait for one channel are its *backlog*. Further alerts are only counted.
const MAX_PENDING: usize = 2000;
/// From this size on, a backlog is full for subscriptions.
const MAX_SUBSCRIBED: usize = MAX_PENDING / 2;
/// How many keys of events that were told are remembered, for up to [`MAX_AGE`]. An event has one or two.
const MAX_TOLD_KEYS: usize = 10_000;
/// Longer labels and annotations are cut.
const MAX_TEXT_BYTES: usize = 8 << 10;
/// The size of a notification apart from its text.
const OVERHEAD_BYTES: usize = 256;
/// The usual size of the text for a reference.
const RENDERED_BYTES: usize = 768;
/// A notification is in the outbox, in a message and its request, and in the state that is being saved or listed.
const COPIES: usize = 5;

/// Labels or annotations.
pub(crate) type Pairs = BTreeMap<String, String>;

/// Sets the memory that is reserved for an outbox to this many bytes. Returns `false`, and changes nothing, if they do not fit.
pub type Reserve<'a> = dyn Fn(usize) -> bool + Sync + 'a;

/// Waiting and recent notifications, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Outbox {
    /// The [scope](Self::set_scope) in which the notifications were made.
    #[serde(skip_serializing_if = "String::is_empty")]
    scope: String,
    notifications: Vec<Notification>,
    /// The [event keys](Notification::event_keys) of the notifications that were sent, and when, the oldest first.
    #[serde(skip_serializing_if = "VecDeque::is_empty")]
    told_events: VecDeque<(u64, Timestamp)>,
}

/// What a channel is told of one alert, or of one piece of news.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Notification {
    /// A hash of what it is about. Whichever ruler makes it, it is the same.
    pub id: String,
    /// The name of the alert or the subscription.
    pub rule: String,
    /// The name of its channel.
    pub channel: String,
    /// When the alert began to fire, or the news was found.
    pub fired_at: Timestamp,
    /// The value of the alert, or the number of occurrences.
    pub value: String,
    /// Empty once its details were removed.
    pub labels: Pairs,
    /// Its text, such as `summary`, `description` and `lines`.
    pub annotations: Pairs,
    /// The URL parameters of the page that shows the cause, or empty.
    pub view: String,
    /// When its text was made.
    pub expanded_at: Timestamp,
    /// When the tenant's newest delete request was created, as known before its text was made.
    pub known_delete: Option<Timestamp>,
    /// For a subscription, the entries from which each attempt renders the text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reference: Option<Reference>,
    /// The times of the lines that it draws on, if its reference does not say.
    #[serde(skip)]
    pub sources: Option<TimeRange>,
    /// A message shows the notifications with the same cause as one.
    #[serde(skip)]
    pub cause: String,
    /// Whether it needs no action.
    #[serde(skip)]
    pub is_good_news: bool,
    /// A page that the operator has named for its cause, or empty.
    #[serde(skip)]
    pub help_link: String,
    /// The number of later alerts for which the outbox had no room.
    pub omitted: u64,

    /// How far its delivery has got.
    pub status: Status,
    /// Why the last attempt failed.
    pub error: String,
    /// When it was sent or given up.
    pub finished_at: Option<Timestamp>,
}

/// How far the delivery of a notification has got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// No request has had it yet.
    #[default]
    Pending,
    /// It has been part of a request that may have failed.
    Retrying,
    /// The receiver has accepted it.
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
pub enum Outcome<'a> {
    /// It is about to be sent.
    Attempting,
    /// The receiver has accepted it.
    Sent,
    /// It is tried again later.
    Postponed(&'a str),
    /// It is given up.
    Refused(&'a str),
}

impl Outbox {
    /// Returns `true` if it has no notification, waiting or finished.
    pub fn is_empty(&self) -> bool {
        self.notifications.is_empty()
    }

    /// Returns all notifications.
    pub fn iter(&self) -> impl Iterator<Item = &Notification> {
        self.notifications.iter()
    }

    /// Returns the notifications that wait.
    pub fn pending(&self) -> impl Iterator<Item = &Notification> {
        self.iter().filter(|notification| notification.finished_at.is_none())
    }

    pub(crate) fn backlog(&self, channel: &str) -> impl Iterator<Item = &Notification> + Clone {
        self.notifications
            .iter()
            .filter(move |waiting| waiting.finished_at.is_none() && waiting.channel == channel)
    }

    /// Returns a notification of `rule` that waits after a failed attempt, or else one that was given up, unless its channel has
    /// received a later one of that rule.
    pub fn last_failure(&self, rule: &str) -> Option<&Notification> {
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

    /// Forgets all but the waiting references if they were made in another *scope*, a text that stands for the streams that may be read.
    /// They may quote streams that are now hidden.
    pub fn set_scope(&mut self, scope: String) {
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
    pub fn extend(&mut self, notifications: Vec<Notification>, reserve: &Reserve<'_>) {
        let mut bytes = self.memory_bytes();

        for mut notification in notifications {
            notification.sanitize();
            let needed = bytes + COPIES * notification.payload_bytes();
            if self.backlog(&notification.channel).count() >= MAX_PENDING || !reserve(needed) {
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
    pub(crate) fn room(&self, channel: &str, reserve: &Reserve<'_>) -> Room {
        let fits = self.charge(reserve);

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
        // A message that was withdrawn for one channel is made again for all.
        if let Some(twin) = self.notifications.iter_mut().filter(is_own).find(|own| own.id == notification.id)
        {
            twin.reference = notification.reference;
            return;
        }
        match self.notifications.iter_mut().rfind(is_own) {
            Some(last) if room == Room::Stuck => last.omitted += 1,
            _ => self.notifications.push(notification),
        }
    }

    /// Keeps what the Alerts page shows of a notification that was `rendered`.
    pub fn set_summary(&mut self, rendered: &Notification) {
        if let Some(own) = self.notifications.iter_mut().rfind(|own| own.id == rendered.id) {
            own.set_labels(&[("alertname", &rendered.rule)]);
            own.annotate("summary", rendered.summary());
            own.view.clone_from(&rendered.view);
            own.expanded_at = rendered.expanded_at;
            own.known_delete = rendered.known_delete;
        }
    }

    /// Removes the notification whose entry is `gone`, and the follow-ups that would otherwise overtake it. Returns them all.
    pub fn withdraw(&mut self, gone: &Notification) -> Vec<Notification> {
        let follows = |other: &Notification| {
            let references = other.reference.zip(gone.reference);
            other.finished_at.is_none()
                && (&other.rule, &other.channel) == (&gone.rule, &gone.channel)
                && references.is_some_and(|(other, gone)| other.may_follow(&gone))
        };
        self.notifications.retain(|own| own.id != gone.id);
        self.notifications.extract_if(.., |own| follows(own)).chain([gone.clone()]).collect()
    }

    /// Reserves the memory of the outbox, and returns whether it fits. It is kept even if it does not, because it is bounded.
    pub fn charge(&self, reserve: &Reserve<'_>) -> bool {
        reserve(self.memory_bytes())
    }

    /// Applies the outcome of a message to those of its notifications that are here. Returns `true` if one has changed.
    pub fn record(&mut self, ids: &BTreeSet<String>, outcome: &Outcome<'_>, now: Timestamp) -> bool {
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
            if status == Status::Sent {
                self.told_events.extend(notification.told_keys().map(|key| (key, now)));
            }
        }
        has_changed
    }

    /// Shortens the history, and gives up on the notifications that are too old. Returns those.
    pub(crate) fn expire(&mut self, now: Timestamp, reserve: &Reserve<'_>) -> Vec<Notification> {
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

        if self.notifications.len() < before {
            self.charge(reserve);
        }
        expired
    }

    /// See [`Notification::redact`].
    pub fn redact(&mut self, created_at: Timestamp) {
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

    /// Sets the annotation `name`.
    pub fn annotate(&mut self, name: &str, text: impl AsRef<str>) {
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

    /// Returns the [event keys](Self::event_keys) that count as told once it is sent.
    pub(crate) fn told_keys(&self) -> impl Iterator<Item = u64> {
        // Without a view, it only says that its event could not be read.
        (!self.view.is_empty()).then(|| self.event_keys()).into_iter().flatten()
    }

    /// Returns hashes of which it shares at least one with any notification that tells its channel the same.
    pub(crate) fn keys(&self) -> impl Iterator<Item = u64> {
        self.event_keys().chain([self.id_key()])
    }

    /// Returns the [keys](Self::keys) that count as told once it is sent.
    pub(crate) fn keys_when_sent(&self) -> impl Iterator<Item = u64> {
        self.told_keys().chain([self.id_key()])
    }

    /// With another count, it is news although it has the same ID.
    fn id_key(&self) -> u64 {
        let tally = self.reference.filter(Reference::is_tally).map(|tally| (tally.last, tally.count));
        xxhash_rust::xxh3::xxh3_64(format!("{} {} {tally:?}", self.id, self.omitted).as_bytes())
    }

    /// Returns the number of alerts that it stands for.
    pub fn count(&self) -> u64 {
        1 + self.omitted
    }

    /// Returns the annotation `summary`, or else the alert's labels and value.
    pub fn summary(&self) -> String {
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
    pub fn redact(&mut self, created_at: Timestamp) {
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
    pub fn sanitize(&mut self) {
        for (name, text) in self.labels.iter_mut().chain(&mut self.annotations) {
            *text = truncated(&mask_credentials(name, text), MAX_TEXT_BYTES);
        }
    }
}

/// Masks the credentials in a label or annotation, whatever is stored: nobody can erase a message that has left Skald.
pub fn mask_credentials(name: &str, text: &str) -> String {
    // A color can split a credential, and a receiver may drop it.
    let plain = ansi::plain_text(text);
    let masked = credentials::mask_field(name, &plain);
    if masked == plain { text.to_owned() } else { masked }
}

/// Returns `true` if the evaluation at `time`, which knew the delete request of `known_delete`, may have run before that
/// of `created_at` took effect. Comparing times is not enough, because a request can be committed long after its creation.
pub fn predates_delete(time: Timestamp, known_delete: Option<Timestamp>, created_at: Timestamp) -> bool {
    known_delete.is_none_or(|known| known < created_at) || time <= created_at.plus(DELETE_VISIBILITY_MARGIN)
}

/// Returns `annotations` without those that are for Skald.
pub fn without_own(mut annotations: Pairs) -> Pairs {
    annotations.retain(|name, _| !name.starts_with(OWN_PREFIX));
    annotations
}

/// Keeps log text from controlling the terminal of a receiver.
fn printable(text: &str) -> String {
    ansi::plain_text(text).replace(|c: char| c.is_control() && !matches!(c, '\n' | '\t'), " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn annotations_have_no_control_characters() {
        let mut notification = Notification::default();
        notification.annotate("description", "\x1b[31mred\x1b[0m\x08\u{9b}\nnext");
        assert_eq!(notification.annotations["description"], "red  \nnext");
    }

    fn outbox(count: usize, budget: usize) -> Outbox {
        let notification = |index: usize| Notification {
            id: index.to_string(),
            labels: [("user".to_owned(), "ada".to_owned())].into(),
            annotations: [("lines".to_owned(), "ada signed in".to_owned())].into(),
            view: "query=ada".to_owned(),
            ..Notification::default()
        };
        let mut outbox = Outbox::default();
        outbox.extend((0..count).map(notification).collect(), &|bytes| bytes <= budget);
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
        let mut outbox = outbox(MAX_SUBSCRIBED, 1 << 30);
        assert_eq!(outbox.room("", &|_| true), Room::Draining);
        outbox.record(&["0".to_owned()].into(), &Outcome::Postponed("no answer"), 0);
        assert_eq!(["", "chat"].map(|channel| outbox.room(channel, &|_| true)), [Room::Stuck, Room::Free]);

        outbox.push(Notification::default(), Room::Stuck);
        assert_eq!(outbox.backlog("").count(), MAX_SUBSCRIBED);
        assert_eq!(outbox.backlog("").map(Notification::count).sum::<u64>(), MAX_SUBSCRIBED as u64 + 1);
    }

    #[test]
    fn keeps_a_short_history_and_all_pending_notifications() {
        let mut outbox = outbox(200, 1 << 30);
        let ids = (0..120).map(|index| index.to_string()).collect();
        assert!(outbox.record(&ids, &Outcome::Sent, 0));
        assert!(outbox.expire(0, &|_| true).is_empty());
        assert_eq!(outbox.pending().count(), 80);
        assert_eq!(outbox.iter().count(), 80 + MAX_HISTORY);
    }

    #[test]
    fn gives_up_and_forgets_log_text_after_a_day() {
        let mut outbox = outbox(1, 1 << 30);
        assert!(outbox.expire(0.plus(MAX_AGE), &|_| true).is_empty() && quotes_logs(&outbox));
        assert_eq!(outbox.expire(0.plus(MAX_AGE) + 1, &|_| true).len(), 1);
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
