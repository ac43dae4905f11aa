//! A message: the notifications that go to a channel in one request.

use skald_model::time::SECOND;
use skald_model::{TenantId, Timestamp};
use xxhash_rust::xxh3::Xxh3;

use super::links::WebUi;
use crate::outbox::{Notification, Pairs, Status};

/// What a channel gets in one request.
#[derive(Debug)]
pub(super) struct Message {
    /// A hash of the IDs of the notifications.
    pub(super) id: String,
    pub(super) tenant: TenantId,
    pub(super) channel: String,
    /// The oldest first. Never empty.
    pub(super) notifications: Vec<Notification>,
    pub(super) ui: WebUi,
}

impl Message {
    pub(super) fn new(
        tenant: &TenantId,
        channel: &str,
        mut notifications: Vec<Notification>,
        ui: &WebUi,
    ) -> Self {
        notifications.sort_by(|a, b| (a.fired_at, &a.id).cmp(&(b.fired_at, &b.id)));
        let mut hash = Xxh3::new();
        for notification in &notifications {
            hash.update(notification.id.as_bytes());
        }

        Self {
            id: format!("{:032x}", hash.digest128()),
            tenant: tenant.clone(),
            channel: channel.to_owned(),
            notifications,
            ui: ui.clone(),
        }
    }

    pub(super) fn for_test(
        tenant: &TenantId,
        channel: &str,
        sender: &str,
        ui: &WebUi,
        now: Timestamp,
    ) -> Self {
        let origin = if sender.is_empty() { String::new() } else { format!(" {sender} sent this test.") };
        let summary = format!("Notifications for the channel {channel} will arrive here.{origin}");
        let notification = Notification {
            id: format!("{now:032x}"),
            rule: "Test of a Skald channel".to_owned(),
            channel: channel.to_owned(),
            fired_at: now - now % SECOND,
            annotations: Pairs::from([("summary".to_owned(), summary)]),
            status: Status::Pending,
            ..Notification::default()
        };
        Self::new(tenant, channel, vec![notification], ui)
    }

    /// Returns the number of alerts, including those for whose notifications there was no room.
    pub(super) fn count(&self) -> u64 {
        self.notifications.iter().map(Notification::count).sum()
    }

    /// Returns the URL of the page that shows what `notification` is about.
    pub(super) fn link(&self, notification: &Notification) -> String {
        self.ui.link(&self.tenant, &notification.view)
    }
}
