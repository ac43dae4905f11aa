//! Turns matching lines and the events of runs into notifications, and delivers those, and the ones of alerts, to channels.
//!
//! ```text
//! feed ─► backlog ─► occurrences ─► ledger ─► references ─► outbox ─► text ─► message ─► channel
//!         (where)    (of which kind) (is it news)                     (when it is sent)
//! ```
//!
//! A [`Follower`] reads what has arrived for a [`Subscription`]. Its [`Ledger`] decides what is news, which then waits in an [`Outbox`].
//! The [`Dispatcher`] has it [rendered](Renderer), and sends it to one of the [`Channels`].
//!
//! # Guarantees
//! - A channel gets each notification at least once, and a repeat has the same ID. Only a crash during a request, a lost response
//!   or a failure of the bucket causes one.
//! - A subscription covers each matching line and run with a message, however late they are.
//! - Each incident of a run is told once or counted once, and corrected once, in whichever order and however often its events are read.
//! - A ledger and its outbox change in one step, so they can be saved at any time. What a subscription puts there has no log text.
//!
//! # Non-goals
//! It knows no rules or rule groups, and stores only [`Receipts`]. Its caller saves the ledgers and outboxes, and decides which member has them.
//!
//! # Example
//! ```
//! use skald_notifications::{Notification, Outbox, Outcome};
//!
//! let mut outbox = Outbox::default();
//! let notification = Notification { id: "1".into(), channel: "ops".into(), ..Notification::default() };
//! outbox.extend(vec![notification], &|_bytes| true);
//! assert_eq!(outbox.pending().count(), 1);
//!
//! outbox.record(&["1".to_owned()].into(), &Outcome::Sent, 0);
//! assert_eq!(outbox.pending().count(), 0);
//! ```

mod channels;
mod event;
mod follower;
mod ledger;
mod occurrence;
mod outbox;
mod reference;
mod render;
pub mod size;
mod subscription;

pub use channels::{
    Batch, ChannelConfig, ChannelConfigs, ChannelFormat, ChannelMetrics, Channels, DEFAULT_CHANNEL,
    Dispatcher, Holder, Host, Receipts, Transport, WebUi, validate_channels,
};
pub use follower::{Follower, State, is_retryable};
pub use ledger::Ledger;
pub use outbox::{
    ALERTMANAGER_CHANNEL, LOSS_ANNOTATION, Notification, Outbox, Outcome, Reserve, Status, VIEW_ANNOTATION,
    mask_credentials, predates_delete, without_own,
};
pub use reference::Reference;
pub use render::Renderer;
pub use subscription::{Mode, Subscription};
