//! The distributor: validates pushes, enforces tenant limits, and replicates each stream to its ingesters.
//!
//! The entry point is [`Distributor`], which implements [`skald_rpc::Distributor`]. For each push it:
//!
//! 1. resolves labels to stream IDs, validates the entries, and detects their log [level](skald_records::level),
//! 2. masks, drops and samples entries by the tenant's [ingestion rules](skald_ingestion_rules),
//! 3. applies the tenant's ingestion rate limit and shards high-volume streams,
//! 4. sends each ingester the streams for which it is a replica.
//!
//! # Guarantees
//!
//! A push is acknowledged only when every stream is on a write quorum of ingesters or, with
//! [`Config::write_through`], committed to the table. The exceptions are the invalid and throttled entries,
//! which the result lists by their index in the push, and those that a rule discards.
//!
//! The distributor has no durable state: its caches and rate counters can be lost at any time. It does not
//! decode HTTP requests, and it leaves per-stream limits and deduplication to the ingesters.
//!
//! # Example
//!
//! ```
//! use std::sync::Arc;
//!
//! use skald_cluster::Topology;
//! use skald_distributor::{Config, Distributor};
//! use skald_model::{Push, Result, TenantId, TenantLimits};
//! use skald_rpc::Distributor as _;
//! use skald_runtime::Clock;
//!
//! async fn push_once(
//!     clock: Arc<dyn Clock>,
//!     limits: Arc<dyn TenantLimits>,
//!     topology: Arc<Topology>,
//!     tenant: &TenantId,
//!     push: Push,
//! ) -> Result<()> {
//!     let registry = prometheus::Registry::new();
//!     let distributor = Distributor::new(&Config::default(), clock, limits, topology, &registry)
//!         .expect("failed to register metrics");
//!     let result = distributor.push(tenant, push).await;
//!     distributor.shutdown().await;
//!     result?.into_result()
//! }
//! ```

mod metrics;
mod prepared_limits;
mod rate_limit;
mod rejections;
mod replicate;
mod shards;
mod streams;
mod validate;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::future::{join, join_all};
use prometheus::Registry;
use skald_cluster::{Topology, View};
use skald_model::limits::RateStrategy;
use skald_model::time::SECOND;
use skald_model::{Batch, Error, Kind, Limits, Push, PushStamp, Result, TenantId, TenantLimits, Timestamp};
use skald_rpc::Rejections;
use skald_rpc::distributor::Usage;
use skald_runtime::Clock;
use skald_runtime::pool::{MAX_INLINE_BYTES, WorkPool};
use tokio::time::{sleep, timeout};

use crate::metrics::Metrics;
use crate::prepared_limits::{PreparedLimits, PreparedLimitsCache};
use crate::rate_limit::{REPORT_INTERVAL, RateLimiter, SharedLimit};
use crate::rejections::STATUS_OK;
use crate::replicate::Replicator;
use crate::shards::Sharder;
use crate::streams::{StreamCache, labels_len};
use crate::validate::ValidatedPush;

/// Maximum attempts to replicate a push. Each concurrent delete request can force one more attempt with a later
/// stamp (receive time).
const MAX_STAMPS: usize = 4;
/// How many times longer a byte of labels takes to validate than a byte of entries.
const LABEL_COST_FACTOR: usize = 8;

skald_config::with_defaults! {
    /// Distributor configuration.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Config {
        /// Capacity of the cache of parsed label sets, in bytes. A larger cache avoids repeated parsing when
        /// there are many active streams.
        pub stream_cache_bytes: usize = 16 << 20,
        /// How long to wait for a replica before sending a hedged request to the next ingester on the ring. A
        /// shorter delay lowers push latency when a replica hangs. A longer delay avoids extra copies when disks
        /// are slow.
        pub hedge_after: Duration = Duration::from_secs(1),
        /// Whether to fall back to write-through when no write quorum is available: one ingester flushes the push
        /// to the table before it is acknowledged. This is slower and creates many small blocks. If disabled,
        /// such pushes are rejected with 503.
        pub write_through: bool = true,
        /// Memory budget, in bytes, for acknowledged pushes that are still in flight to their remaining replicas.
        /// When it is exhausted, the distributor applies backpressure: it responds only after all replicas do.
        pub max_background_bytes: usize = 64 << 20,
    }
}

/// Validates, rate-limits and replicates pushes. See the [crate documentation](crate).
pub struct Distributor {
    topology: Arc<Topology>,
    limits: Arc<dyn TenantLimits>,
    clock: Arc<dyn Clock>,
    /// Random ID of this process, used as [`PushStamp::origin`]. With a sequence number, it identifies a push
    /// across replicas and retries.
    origin: u64,
    next_sequence: AtomicU64,
    limits_cache: PreparedLimitsCache,
    /// Replaces the tenants' limits in a distributor [for events](Self::for_events).
    event_limits: Option<Arc<PreparedLimits>>,
    stream_cache: Arc<StreamCache>,
    /// Validates large pushes.
    pool: Arc<WorkPool>,
    rate_limiter: RateLimiter,
    sharder: Sharder,
    replicator: Replicator,
    metrics: Metrics,
}

impl Distributor {
    /// Creates a distributor that replicates to the ingesters in `topology`.
    ///
    /// # Errors
    ///
    /// Fails if the metrics cannot be registered with `registry`.
    pub fn new(
        config: &Config,
        clock: Arc<dyn Clock>,
        limits: Arc<dyn TenantLimits>,
        topology: Arc<Topology>,
        registry: &Registry,
    ) -> std::result::Result<Self, prometheus::Error> {
        let metrics = Metrics::new(registry)?;
        // 0 means one worker per core.
        let pool = Arc::new(WorkPool::new(0));
        let replicator = Replicator::new(config, pool.clone(), metrics.replication.clone());

        Ok(Self {
            topology,
            limits,
            clock,
            // Origin 0 is reserved for pushes without a sequence number.
            origin: skald_runtime::random().max(1),
            next_sequence: AtomicU64::new(1),
            limits_cache: PreparedLimitsCache::default(),
            event_limits: None,
            stream_cache: Arc::new(StreamCache::new(config.stream_cache_bytes)),
            pool,
            rate_limiter: RateLimiter::default(),
            sharder: Sharder::default(),
            replicator,
            metrics,
        })
    }

    /// Makes the distributor accept [events](skald_model::events), without the tenants' limits and ingestion rules. It must not
    /// serve clients.
    #[must_use]
    pub fn for_events(self) -> Self {
        Self { event_limits: Some(Arc::new(PreparedLimits::for_events())), ..self }
    }

    /// Returns the limits for `push`. An imported push contains entries that `skald import` copies from another
    /// server. That server has already accepted them, so they get relaxed limits.
    fn limits_for(&self, tenant: &TenantId, push: &Push) -> Arc<PreparedLimits> {
        if let Some(limits) = &self.event_limits {
            return limits.clone();
        }

        let prepared = self.limits_cache.get_or_prepare(&self.limits.for_tenant(tenant));
        if push.imported { prepared.for_imports().clone() } else { prepared }
    }

    /// Validates a small push inline, and a large one on the work pool.
    #[tracing::instrument(name = "distributor::validate", level = "trace", skip_all)]
    async fn validate(
        &self,
        push: Push,
        tenant: &TenantId,
        prepared: &Arc<PreparedLimits>,
        now: Timestamp,
    ) -> Result<ValidatedPush> {
        // The regular expressions and parsers of a rule can be slow.
        if validation_cost(&push) <= MAX_INLINE_BYTES && prepared.limits.ingestion_rules.is_empty() {
            return validate::validate(push, &self.stream_cache, tenant, prepared, now);
        }

        let streams = self.stream_cache.clone();
        let tenant = tenant.clone();
        let prepared = prepared.clone();
        self.pool.run(move |_| validate::validate(push, &streams, &tenant, &prepared, now)).await
    }

    /// Charges the accepted entries to the tenant's ingestion rate.
    fn check_rate_limit(
        &self,
        tenant: &TenantId,
        validated: &ValidatedPush,
        limits: &Limits,
        view: &View,
        now: Timestamp,
    ) -> Result<()> {
        let Some(limit) = shared_limit(limits, view) else { return Ok(()) };

        let bytes = validated.bytes;
        if let Err(retry_after) = self.rate_limiter.try_acquire(tenant, limit, bytes, now) {
            let lines = validated.lines();
            self.metrics.record_rate_limited(tenant, lines, bytes);
            return Err(rate_limit::exceeded_error(
                tenant,
                limit.whole.bytes_per_second,
                lines,
                bytes,
                retry_after,
            ));
        }
        Ok(())
    }

    /// Tells the other distributors what this one accepts, until the future is dropped. Idle while no tenant uses a
    /// notable part of a rate limit.
    pub async fn send_usage_reports(self: Arc<Self>) {
        loop {
            let report = self.rate_limiter.next_report().await;
            let view = self.topology.view();
            let peers = view.peer_distributors().iter();
            // A peer that misses a report only accepts more than it should, so failures need no handling.
            let calls = peers.map(|peer| timeout(REPORT_INTERVAL, peer.report_usage(&report)));
            join(join_all(calls), sleep(REPORT_INTERVAL)).await;
        }
    }

    /// Returns a stamp, which gives all replicas of a push the same ID and receive time.
    fn new_stamp(&self, second: i64) -> PushStamp {
        let sequence = self.next_sequence.fetch_add(1, Ordering::Relaxed);
        PushStamp {
            origin: self.origin,
            sequence,
            second,
            partial: false,
            imported: false,
            is_history: false,
        }
    }

    /// Replicates `batch`, retrying with a later stamp if the ingesters require one.
    ///
    /// A delete request applies to the entries that were received up to a certain second, its `fence`. If this
    /// process's clock is behind, the stamp may not be after the fence of an earlier request, which would then
    /// delete the new batch. The ingesters reject such a stamp.
    async fn replicate(
        &self,
        view: &Arc<View>,
        tenant: &TenantId,
        mut stamp: PushStamp,
        batch: Batch,
        shard_size: usize,
    ) -> Result<Rejections> {
        let batch = Arc::new(batch);
        let mut view = view.clone();
        for _ in 0..MAX_STAMPS {
            match self.replicator.replicate(&view, tenant, stamp, batch.clone(), shard_size).await {
                Err(Error { kind: Kind::StaleStamp(fence), .. }) => {
                    // Waiting again for ingesters that have failed meanwhile would let the next request overtake it too.
                    view = self.topology.view();
                    let now = self.clock.now().div_euclid(SECOND);
                    let PushStamp { imported, is_history, .. } = stamp;
                    stamp =
                        PushStamp { imported, is_history, ..self.new_stamp(now.max(i64::from(fence) + 1)) };
                }
                result => return result,
            }
        }
        Err(Error::unavailable("push raced with delete requests; retry the push"))
    }

    /// Stops replicating new pushes, and waits up to 15 seconds for acknowledged pushes to reach their
    /// remaining replicas.
    pub async fn shutdown(&self) {
        self.replicator.shutdown().await;
    }
}

#[async_trait]
impl skald_rpc::Distributor for Distributor {
    #[tracing::instrument(name = "Distributor::push", level = "trace", skip_all)]
    async fn push(&self, tenant: &TenantId, push: Push) -> Result<Rejections> {
        if push.streams.is_empty() {
            let message = "error at least one valid stream is required for ingestion";
            return Err(Error::new(Kind::Unprocessable, message));
        }

        let now = self.clock.now();
        self.metrics.touch_tenant(tenant, now);

        let Push { imported, is_history, .. } = push;
        let prepared = self.limits_for(tenant, &push);
        let limits = &prepared.limits;
        if now < limits.block_ingestion_until {
            self.metrics.record_blocked(tenant, &push);
            return blocked_response(tenant, limits).map(|()| Rejections::default());
        }

        let mut validated = self.validate(push, tenant, &prepared, now).await?;
        self.metrics.record_rejections(tenant, &validated.rejections);
        self.metrics.record_truncated(tenant, validated.truncated_lines, validated.truncated_bytes);
        if validated.lines() == 0 {
            self.metrics.record_rules(tenant, prepared.rules()?, &validated.applied);
            return Ok(validated.rejections.build(Rejections::default(), limits));
        }

        let view = self.topology.view();
        if !imported {
            self.check_rate_limit(tenant, &validated, limits, &view, now)?;
            self.sharder.shard_streams(tenant, &mut validated.batch, &limits.shard_streams, now);
        }
        self.metrics.record_received(tenant, validated.lines(), validated.bytes);
        self.metrics.record_rules(tenant, prepared.rules()?, &validated.applied);

        let stamp = PushStamp { imported, is_history, ..self.new_stamp(now.div_euclid(SECOND)) };
        // Readers look for all entries of a tenant in its own shard.
        let shard_size = self.limits.for_tenant(tenant).ingestion_tenant_shard_size;
        let replicated = self.replicate(&view, tenant, stamp, validated.batch, shard_size).await;
        let is_fully_stored = replicated.as_ref().is_ok_and(|rejections| rejections.iter().next().is_none());
        if !is_fully_stored {
            self.metrics.replication.append_failures.inc();
        }

        // Validation, rules and sharding keep the order of the entries, so the indexes that the ingesters rejected can
        // be mapped back to indexes in the client's push.
        let mut replicated = replicated?;
        replicated.restore_indexes(&validated.applied.dropped);
        Ok(validated.rejections.build(replicated, limits))
    }

    async fn report_usage(&self, report: &[Usage]) -> Result<()> {
        let view = self.topology.view();
        for Usage { tenant, bytes } in report {
            if let Some(limit) = shared_limit(&self.limits.for_tenant(tenant), &view) {
                self.rate_limiter.debit(tenant, limit, *bytes, self.clock.now());
            }
        }
        Ok(())
    }
}

/// Returns a tenant's rate limit, or `None` if the rate is unlimited.
fn shared_limit(limits: &Limits, view: &View) -> Option<SharedLimit> {
    let distributors = match limits.ingestion_rate_strategy {
        RateStrategy::Local => 1,
        RateStrategy::Global => 1 + view.peer_distributors().len(),
    };
    Some(SharedLimit { whole: limits.tenant_rate_limit()?, distributors })
}

/// Estimates the cost of validating a push, in bytes scanned.
fn validation_cost(push: &Push) -> usize {
    let label_bytes: usize = push.streams.iter().map(|stream| labels_len(&stream.labels)).sum();
    push.entries.memory_bytes() + LABEL_COST_FACTOR * label_bytes
}

/// Returns the response to a push while ingestion is blocked for the tenant.
fn blocked_response(tenant: &TenantId, limits: &Limits) -> Result<()> {
    let status = limits.block_ingestion_status_code;
    if status == STATUS_OK {
        return Ok(());
    }

    let until = skald_model::rfc3339::format_seconds(limits.block_ingestion_until);
    let message = format!("ingestion blocked for user {tenant} until '{until}' with status code '{status}'");
    Err(Error::new(Kind::Blocked(status), message))
}
