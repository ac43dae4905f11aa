//! The ruler: evaluates LogQL alerting and recording rules, sends alerts to Alertmanager and to webhooks, and sends
//! samples through Prometheus remote write.
//!
//! [`Ruler`] loads rule groups ([`rules`]) from a rule store ([`store`]) and evaluates them through a
//! [`QueryClient`]. [`DryRun`] evaluates rules without side effects, and [`lint_rule`] reports likely mistakes in them.
//! Subscriptions and channels are the work of [`skald_notifications`], whose state the ruler saves with each group.
//!
//! # Guarantees
//! - A restart, a crash, or a handover of a group to another ruler does not resolve or duplicate an alert,
//!   and does not reset its `for` timer. All rulers use the same evaluation timestamps and resume from the
//!   last persisted evaluation.
//! - Evaluations missed during an outage are backfilled, up to [`Config::for_outage_tolerance`].
//!   Meanwhile they count as failed, and firing alerts are sent again so that they do not expire.
//! - A failing rule does not affect other rules, and a slow Alertmanager or remote write endpoint does not
//!   delay other endpoints.
//! - Rules, alerts and queues are charged to [`Config::memory_budget`], of which each tenant gets a fair share.
//!   Queries and template expansion are scheduled fairly between tenants.
//! - A group reads only the streams that its [label policy](rules::RuleGroup::policy) allows, and that its
//!   [owner](rules::RuleGroup::owner), if it has one, may still read.
//! - A channel is told of each alert at least once, and a repeat has the same ID.
//! - A subscription covers each matching line and run with a message, however late they or the ruler are. No message has text that was
//!   deleted, or that its owner may no longer read.
//!
//! # Non-goals
//! The ruler does not read blocks or query ingesters directly; it uses the query frontends like any other
//! client. It never writes rule files.
//!
//! # Example
//! ```
//! use skald_ruler::{Config, Dependencies, Ruler};
//! use skald_runtime::Tasks;
//!
//! async fn run(deps: Dependencies, tasks: &Tasks, shutdown: impl Future<Output = ()>) {
//!     let registry = prometheus::Registry::new();
//!     let ruler = Ruler::new(&Config::default(), deps, tasks, &registry).unwrap();
//!     ruler.start(tasks);
//!     shutdown.await;
//!     ruler.stop().await;
//! }
//! ```

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests may spawn tasks and read the system clock")
)]

mod alerts;
mod compiled;
mod config;
mod dry_run;
mod endpoint;
mod evaluator;
mod group;
mod lint;
mod memory;
mod metrics;
mod notifier;
mod overrides;
mod query_client;
mod remote_write;
mod response;
mod routing;
mod ruler;
pub mod rules;
mod schedule;
mod serde_helpers;
mod service;
mod state;
mod state_store;
pub mod store;
mod template;
mod usage;

pub use config::{
    AlertmanagerClient, AlertmanagerConfig, Config, KubernetesConfig, QueueConfig, RemoteWriteConfig,
    WalConfig, WriteClientConfig,
};
pub use dry_run::{ActiveAlert, DryRun, DryRunOptions};
pub use lint::{lint_rule, selectors};
pub use overrides::{
    InvalidOverride, redacted_alertmanager_overrides, redacted_channel_overrides,
    redacted_remote_write_overrides,
};
pub use query_client::{FrontendQueryClient, QueryClient, Sample};
pub use remote_write::BackfillWriter;
pub use ruler::{Dependencies, Ruler};
pub use skald_notifications::{ChannelConfig, ChannelFormat, Transport, WebUi};
