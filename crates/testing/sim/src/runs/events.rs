//! The events of runs as a client reads them: those that the monitors write, and those that a query finds.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use serde::Deserialize;
use skald_analysis::{Analyzer, Pager, Selection};
use skald_distributor::Distributor;
use skald_model::time::DAY;
use skald_model::{Direction, LabelPolicy, Push, Result, TenantId, TimeRange, Timestamp};
use skald_rpc::Rejections;
use skald_rpc::frontend::Requester;
use skald_rpc::memory::{QueryMemory, RequestMemory};
use skald_runtime::pool::WorkPool;

use crate::Cluster;
use crate::trace::trace_event;

const PAGE_EVENTS: usize = 100;

#[derive(Clone, Debug, PartialEq, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "they are the fields of the JSON object")]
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
    pub(super) platform: Option<serde_json::Value>,
    #[serde(default)]
    pub(super) command_id: String,
    pub(super) incident: Option<String>,
    pub(super) corrects: Option<String>,
    #[serde(default)]
    pub(super) resolves: Vec<String>,
    #[serde(default)]
    pub(super) follow_up: bool,
    #[serde(default)]
    pub(super) aside: bool,
    #[serde(default)]
    pub(super) history: bool,
    #[serde(default)]
    pub(super) late: bool,
}

/// Records events on their way, because a delete request may erase them.
pub(super) struct Recorder {
    pub(super) cluster: Cluster,
    pub(super) distributor: Distributor,
    pub(super) written: Arc<Mutex<Vec<Event>>>,
}

impl Event {
    /// Returns `true` if people are told of it by a message of its own.
    pub(super) fn is_news(&self) -> bool {
        !self.history && !self.late
    }

    fn parse(time: Timestamp, line: &[u8]) -> Option<Self> {
        Some(Self { time, ..serde_json::from_slice(line).ok()? })
    }
}

/// Returns the changes of all runs of `tenants`, each tenant's oldest first.
pub(super) async fn stored(cluster: &Cluster, tenants: &[TenantId]) -> Result<Vec<Event>> {
    let range = TimeRange::new(cluster.0.config.start - 4 * DAY, cluster.now() + DAY);
    let mut events = Vec::new();
    for tenant in tenants {
        let selection = Selection { query: r#"{__event__="run"}"#.to_owned(), range };
        let mut pager = Pager::new(&analyzer(cluster, tenant).for_skald(), selection, Direction::Forward);
        while !pager.is_done() {
            let page = pager.next(PAGE_EVENTS).await?;
            events.extend(page.iter().filter_map(|entry| Event::parse(entry.timestamp, &entry.line)));
        }
    }
    Ok(events)
}

pub(super) fn analyzer(cluster: &Cluster, tenant: &TenantId) -> Analyzer {
    Analyzer {
        frontend: Arc::new(cluster.0.frontend.clone()),
        pool: Arc::new(WorkPool::new(1)),
        memory: RequestMemory::new(QueryMemory::default().new_tenant_reservation(tenant)),
        tenant: tenant.clone(),
        policy: LabelPolicy::default(),
        requester: Requester::default(),
    }
}

#[async_trait]
impl skald_rpc::Distributor for Recorder {
    async fn push(&self, tenant: &TenantId, push: Push) -> Result<Rejections> {
        let mut indexes = Vec::new();
        for entry in &push.entries.refs {
            if let Some(event) = Event::parse(entry.timestamp, push.entries.line(entry)) {
                trace_event!(self.cluster.0.trace, "write {} {event}: {}", event.run, event.cause);
                let mut written = self.written.lock();
                indexes.push(written.len());
                written.push(Event { written_at: self.cluster.now(), is_unacknowledged: true, ..event });
            }
        }

        let rejections = self.distributor.push(tenant, push).await?;
        for index in indexes {
            self.written.lock()[index].is_unacknowledged = false;
        }
        Ok(rejections)
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.status)?;
        if !self.command_id.is_empty() {
            write!(f, " of {}", self.command_id)?;
        }
        if let Some(id) = &self.incident {
            write!(f, " as {id}")?;
        }
        if !self.resolves.is_empty() {
            write!(f, " resolves {}", self.resolves.join("+"))?;
        }

        let flags = [
            (self.follow_up, "follow-up"),
            (self.aside, "aside"),
            (self.history, "history"),
            (self.late, "late"),
            (self.is_unacknowledged, "unacknowledged"),
        ];
        flags.iter().filter(|(is_set, _)| *is_set).try_for_each(|(_, name)| write!(f, " ({name})"))
    }
}
