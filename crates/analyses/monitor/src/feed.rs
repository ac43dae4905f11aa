//! Tells subscriptions where entries have arrived since their cursors.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use skald_analysis::Analyzer;
use skald_cluster::Topology;
use skald_model::time::{SECOND, TimestampExt as _};
use skald_model::{Error, LabelPolicy, Result, Selector, TenantId, TimeRange, Timestamp};
use skald_rpc::frontend::Requester;
use skald_rpc::ingester::{ArrivalReport, StreamArrival};
use skald_rpc::memory::{QueryMemory, RequestMemory};
use skald_runtime::Clock;
use skald_runtime::pool::WorkPool;
use skald_storage::table::Catalog;
use tokio::sync::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::arrivals::{OVERLAP, TIMEOUT};

/// The clocks of two members may differ by this much.
const MAX_CLOCK_SKEW: Duration = Duration::from_mins(5);
/// For how long, and how many, answers of the ingesters serve other callers.
const SHARING_TIME: Duration = Duration::from_secs(8);
const MAX_SHARED_ROUNDS: usize = 4;
const MAX_COMPUTATIONS: usize = 4;

/// Finds and reads new entries. It does nothing unless it is asked.
pub struct Feed {
    clock: Arc<dyn Clock>,
    topology: Arc<Topology>,
    catalog: Arc<Catalog>,
    memory: QueryMemory,
    pool: Arc<WorkPool>,
    /// Newest first. Callers wait here for the one that asks the ingesters.
    rounds: Mutex<VecDeque<Arc<Round>>>,
}

/// Up to where arrivals are accounted for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// A time of arrival.
    pub time: Timestamp,
    /// A hash of the ingesters that were asked, unless the cursor comes from another process.
    #[serde(skip)]
    ingesters: Option<u64>,
}

/// What has arrived for a selector.
#[derive(Debug, Default)]
pub struct Changes {
    /// They cover the timestamps of the new entries, and may have old ones too.
    pub ranges: Vec<TimeRange>,
    /// The live streams whose clock is far behind, such as that of another time zone.
    pub shifted: Vec<StreamArrival>,
    /// Where to go on.
    pub cursor: Cursor,
}

/// The answers of the ingesters for one period of arrival.
struct Round {
    period: TimeRange,
    ingesters: u64,
    reports: Vec<ArrivalReport>,
    is_complete: bool,
}

impl Cursor {
    /// Returns a cursor before everything that has arrived from `time` on.
    pub fn new(time: Timestamp) -> Self {
        Self { time, ingesters: None }
    }
}

impl Feed {
    /// Creates a feed whose readers are charged to `memory`.
    pub fn new(
        clock: Arc<dyn Clock>,
        topology: Arc<Topology>,
        catalog: Arc<Catalog>,
        memory: QueryMemory,
    ) -> Self {
        Self {
            clock,
            topology,
            catalog,
            memory,
            pool: Arc::new(WorkPool::new(MAX_COMPUTATIONS)),
            rounds: Mutex::default(),
        }
    }

    /// Returns the changes of the streams of `selector` since `cursor`, at least once. Those before the timestamp `oldest` may be left out.
    ///
    /// # Errors
    /// Fails if the table is needed and cannot be read.
    pub async fn changes(
        &self,
        tenant: &TenantId,
        selector: &Selector,
        cursor: Cursor,
        oldest: Timestamp,
    ) -> Result<Changes> {
        let since = if cursor.ingesters.is_some() { cursor.time } else { cursor.time.minus(MAX_CLOCK_SKEW) };
        let round = self.round(since).await;
        let next = Cursor { time: round.period.end, ingesters: Some(round.ingesters) };
        let mut changes =
            Changes { cursor: if round.is_complete { next } else { cursor }, ..Changes::default() };

        if cursor.ingesters != next.ingesters || round.reports.iter().any(|report| report.has_gap) {
            changes.ranges = self.flushed_since(tenant, cursor.time, oldest).await?;
        }
        for report in &round.reports {
            changes.add(report, tenant, selector, round.period);
        }
        Ok(changes)
    }

    async fn round(&self, since: Timestamp) -> Arc<Round> {
        let mut rounds = self.rounds.lock().await;
        let now = self.clock.now();
        rounds.retain(|round| now.since(round.period.end) < SHARING_TIME);
        // One that reaches much further back would have its entries read again.
        let fits = |period: TimeRange| period.contains(since) && since - period.start <= period.end - since;
        if let Some(round) = rounds.iter().find(|round| fits(round.period)) {
            return round.clone();
        }

        let view = self.topology.view();
        let ingesters = view.ingesters();
        let calls = ingesters.iter().map(|ingester| {
            tokio::time::timeout(TIMEOUT, ingester.service.arrivals(now.since(since) + OVERLAP))
        });
        // After a failure the cursor stays, so the ingester is asked again.
        let reports: Vec<_> = join_all(calls).await.into_iter().flatten().flatten().collect();
        let round = Arc::new(Round {
            period: TimeRange::new(since.min(now), now),
            ingesters: ingesters.iter().fold(0, |hash, ingester| hash ^ xxh3_64(ingester.name.as_bytes())),
            is_complete: reports.len() == ingesters.len().max(1),
            reports,
        });

        rounds.push_front(round.clone());
        rounds.truncate(MAX_SHARED_ROUNDS);
        round
    }

    /// Returns the times of the blocks, from the day of `oldest` on, that have entries which arrived since `cursor`.
    pub(crate) async fn flushed_since(
        &self,
        tenant: &TenantId,
        cursor: Timestamp,
        oldest: Timestamp,
    ) -> Result<Vec<TimeRange>> {
        let second = cursor.minus(MAX_CLOCK_SKEW).div_euclid(SECOND);
        let view = self.catalog.view(tenant).await?;

        let mut ranges = Vec::new();
        for (date, day) in view.day_summaries().await? {
            if day.max_received >= second && TimeRange::for_day(date).end >= oldest {
                let snapshot = view.load([date]).await?;
                let blocks =
                    snapshot.blocks_for_date(date).iter().filter(|block| block.origin.max_received >= second);
                ranges.extend(
                    blocks.map(|block| TimeRange::inclusive(block.summary.min_ts, block.summary.max_ts)),
                );
            }
        }
        Ok(TimeRange::merge(ranges))
    }

    /// Returns an analyzer that reads through one of the query frontends.
    ///
    /// # Errors
    /// `Unavailable` if there is none.
    pub fn analyzer(&self, tenant: &TenantId, policy: LabelPolicy) -> Result<Analyzer> {
        let view = self.topology.view();
        let frontends = view.frontends();
        let chosen = frontends.get(skald_runtime::random() as usize % frontends.len().max(1));
        let frontend = chosen.ok_or_else(|| Error::unavailable("no query frontend is available"))?;

        Ok(Analyzer {
            frontend: frontend.service.clone(),
            pool: self.pool.clone(),
            memory: RequestMemory::new(self.memory.new_tenant_reservation(tenant)),
            tenant: tenant.clone(),
            policy,
            requester: Requester::Skald,
        })
    }
}

impl Changes {
    fn add(&mut self, report: &ArrivalReport, tenant: &TenantId, selector: &Selector, period: TimeRange) {
        let Some(arrivals) = report.tenants.iter().find(|arrivals| arrivals.tenant == *tenant) else {
            return;
        };

        if selector.names_events() {
            self.ranges.extend(&arrivals.event_ranges);
        } else if arrivals.streams.is_empty() {
            self.ranges.extend(&arrivals.ranges);
        } else {
            let streams: Vec<_> =
                arrivals.streams.iter().filter(|stream| selector.matches(stream.labels.as_ref())).collect();
            let Some(times) = streams.iter().map(|stream| stream.times).reduce(|all, times| all.hull(&times))
            else {
                return;
            };
            self.ranges.extend(arrivals.ranges.iter().map(|range| range.intersect(&times)));

            let shifted = streams
                .into_iter()
                .filter(|stream| stream.is_live && period.start.since(stream.times.end) > MAX_CLOCK_SKEW);
            self.shifted.extend(shifted.cloned());
        }
    }
}
