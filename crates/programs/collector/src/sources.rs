//! Sources other than files: the push API, syslog, GELF, the systemd journal, Docker, Kubernetes events and
//! standard input. Each sends its lines to the [`Outbox`] of its job.

pub(crate) mod docker;
pub(crate) mod gelf;
pub(crate) mod journal;
pub(crate) mod kubernetes_events;
pub(crate) mod push;
pub(crate) mod stdin;
pub(crate) mod syslog;

use std::sync::Arc;

use skald_relabel::Relabeling;
use skald_scraper::{Outbox, Positions};

use crate::metrics::Metrics;

/// If a platform never gives up on a container, a crash after this many restarts is a failure. That applies to a pod outside a Job, and to
/// Docker's policy `on-failure` without a maximum.
const MAX_RESTARTS: u32 = 2;

/// What a job gives to each of its sources.
#[derive(Clone)]
pub(crate) struct SourceContext {
    pub(crate) relabeling: Relabeling,
    pub(crate) outbox: Outbox,
    pub(crate) positions: Arc<Positions>,
    pub(crate) metrics: Metrics,
}
