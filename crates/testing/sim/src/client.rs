//! Client operations on the simulated cluster. Pushes and deletes are recorded in the history, and query
//! results are checked against it.
//!
//! The [history](crate::history) is the model of which entries a query must and must not return.

use std::collections::BTreeMap;

use skald_model::{Direction, Kind, Result, TimeRange, Timestamp};
use skald_rpc::DeleteRequests as _;
use skald_rpc::deletes::NewDeleteRequest;
use skald_rpc::frontend::{InstantQuery, MetadataRequest, QueryData, RangeQuery};
use skald_rpc::{Distributor as _, QueryFrontend as _};

use crate::cluster::Cluster;
use crate::history::{APPS, Entry, build_push, parse_entry_id};
use crate::invariants::{
    CheckResult, LogQueryExpectation, check_count_query, check_log_query, read_violation,
};
use crate::rng;
use crate::table::{self, ReadError};
use crate::trace::trace_event;

const SECOND: i64 = 1_000_000_000;
/// Query lookback, which exceeds the duration of a run.
const LOOKBACK: i64 = 3600 * SECOND;
/// A query limit that no result reaches.
pub const NO_LIMIT: usize = 100_000;

/// Numbers of queries by result.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueryCounts {
    /// Queries that returned a result.
    pub succeeded: u64,
    /// Queries that returned an error.
    pub failed: u64,
}

impl Cluster {
    /// Creates `count` entries for `app`, with random timestamps in the last 5 seconds.
    pub fn new_entries(&self, app: usize, count: usize) -> Vec<Entry> {
        let now = self.now();
        let mut history = self.0.history.lock();
        (0..count).map(|_| history.new_entry(app, now - rng::below(5 * SECOND as u64) as i64)).collect()
    }

    /// Creates an entry at `timestamp`.
    pub fn new_entry_at(&self, app: usize, timestamp: Timestamp) -> Entry {
        self.0.history.lock().new_entry(app, timestamp)
    }

    /// Creates one entry for each of [`APPS`].
    pub fn entry_per_app(&self) -> Vec<Entry> {
        (0..APPS.len()).flat_map(|app| self.new_entries(app, 1)).collect()
    }

    /// Pushes entries through the distributor with the given index, and records the result in the history.
    pub async fn push(&self, distributor: usize, entries: &[Entry]) -> Result<()> {
        let pending = self.0.history.lock().begin_push(entries, self.now());
        let result = self.0.distributors[distributor].push(&self.0.tenant, build_push(entries)).await;
        let result = result.and_then(skald_rpc::Rejections::into_result);

        let ids: Vec<u64> = entries.iter().map(|e| e.id).collect();
        match &result {
            Ok(()) => {
                self.0.history.lock().acknowledge(entries, &pending);
                trace_event!(self.0.trace, "acknowledged {ids:?}");
            }
            Err(error) => trace_event!(self.0.trace, "not acknowledged {ids:?}: {error}"),
        }
        result
    }

    /// Submits a delete request for everything that `query` matches up to now, without recording it in the
    /// history. Returns the request ID.
    pub async fn delete(&self, query: &str) -> Result<String> {
        let request = NewDeleteRequest {
            tenant: self.0.tenant.clone(),
            query: query.to_owned(),
            start: 0,
            end: Some(self.now()),
        };
        let result = self.0.deletes.add(request).await;

        let status = if result.is_ok() { "accepted" } else { "rejected" };
        trace_event!(self.0.trace, "delete {query}: {status}");
        result
    }

    /// Deletes the stream of `app` and records the request in the history. Returns the entries that are
    /// definitely deleted.
    pub async fn delete_app(&self, app: usize) -> Result<Vec<Entry>> {
        let affected = self.0.history.lock().begin_delete(app);
        let result = self.delete(&format!("{{app=\"{}\"}}", APPS[app])).await;

        let mut history = self.0.history.lock();
        result.inspect_err(|_| history.fail_delete(app, self.now()))?;
        history.end_delete(app, &affected);
        Ok(affected.iter().map(|id| history.entries()[*id as usize].entry).collect())
    }

    /// Cancels a delete request.
    pub async fn cancel_delete(&self, id: &str) -> Result<()> {
        trace_event!(self.0.trace, "cancel delete {id}");
        self.0.deletes.cancel(&self.0.tenant, id, false).await
    }

    /// Runs a log query over all streams, and checks the result against the history.
    pub async fn query(&self, direction: Direction, limit: usize) -> Result<Vec<Entry>> {
        let mut ids = self.0.history.lock().expected_ids();
        let now = self.now();
        let query = RangeQuery {
            tenant: self.0.tenant.clone(),
            policy: Default::default(),
            query: "{app=~\".+\"}".to_owned(),
            start: now - LOOKBACK,
            end: now + 60 * SECOND,
            step: SECOND,
            interval: 0,
            limit,
            direction,
            with_ties: false,
            requester: Default::default(),
        };

        trace_event!(self.0.trace, "query started");
        let response = self.record_query(self.0.frontend.query_range(query).await)?;
        self.excuse_warned(&mut ids, &response.warnings);
        let returned = self.parse_entries(response.data);
        let len = returned.len();
        trace_event!(self.0.trace, "{direction:?} query with limit {limit} returned {len} entries");

        let expected = LogQueryExpectation { ids, direction, limit };
        let result = check_log_query(&self.0.history.lock(), &expected, &returned);
        self.check(result);
        Ok(returned)
    }

    /// Identifies the entries in a query result. An entry that no client could have pushed is a violation.
    fn parse_entries(&self, data: QueryData) -> Vec<Entry> {
        let QueryData::Streams(entries) = data else { return Vec::new() };

        let mut parsed = Vec::new();
        for entry in entries {
            let app = APPS.iter().position(|app| entry.labels.stream.get("app") == Some(*app));
            match parse_entry_id(&entry.line).zip(app) {
                Some((id, app)) => parsed.push(Entry { id, app, timestamp: entry.timestamp }),
                None => self.check(read_violation(format!("{entry:?} was never pushed"))),
            }
        }
        parsed
    }

    /// Counts the entries per stream with a metric query, and checks the result against the history.
    pub async fn count(&self) -> Result<BTreeMap<String, u64>> {
        let mut expected = self.0.history.lock().expected_ids();
        let time = self.now() + 60 * SECOND;
        let query = InstantQuery {
            tenant: self.0.tenant.clone(),
            policy: Default::default(),
            query: "sum by (app) (count_over_time({app=~\".+\"}[1h]))".to_owned(),
            time,
            limit: NO_LIMIT,
            direction: Direction::Backward,
            requester: Default::default(),
        };

        trace_event!(self.0.trace, "count started");
        let response = self.record_query(self.0.frontend.query(query).await)?;
        self.excuse_warned(&mut expected, &response.warnings);

        let mut counts = BTreeMap::new();
        if let QueryData::Vector(vector) = response.data {
            for series in vector {
                let app = series.labels.get("app").unwrap_or_default().to_owned();
                counts.insert(app, series.samples.first().map_or(0, |(_, value)| *value as u64));
            }
        }
        trace_event!(self.0.trace, "count returned {counts:?}");

        // The range of `count_over_time` excludes its start.
        let range = time - LOOKBACK + 1..=time;
        let result = check_count_query(&self.0.history.lock(), &expected, &range, &counts);
        self.check(result);
        Ok(counts)
    }

    /// Returns the [`APPS`] that have entries, according to a series request.
    pub async fn apps(&self) -> Result<Vec<String>> {
        let request = MetadataRequest {
            tenant: self.0.tenant.clone(),
            policy: Default::default(),
            // A fixed range lets the request hit the frontend's cache.
            range: TimeRange::new(self.0.config.start - LOOKBACK, self.0.config.start + 24 * LOOKBACK),
            selectors: Vec::new(),
        };
        let streams = self.0.frontend.series(request).await?;

        let mut apps: Vec<String> =
            streams.iter().filter_map(|s| s.labels.get("app").map(str::to_owned)).collect();
        apps.sort_unstable();
        apps.dedup();
        trace_event!(self.0.trace, "series returned {apps:?}");
        Ok(apps)
    }

    /// Returns the numbers of successful and failed queries so far.
    pub fn query_counts(&self) -> QueryCounts {
        *self.0.query_counts.lock()
    }

    /// Records the result of a query. Unavailability, timeouts and limits are expected under faults; any
    /// other error is a violation.
    fn record_query<T>(&self, result: Result<T>) -> Result<T> {
        let Err(error) = &result else {
            self.0.query_counts.lock().succeeded += 1;
            return result;
        };

        self.0.query_counts.lock().failed += 1;
        trace_event!(self.0.trace, "query failed: {error}");
        if !matches!(error.kind, Kind::Unavailable | Kind::Timeout | Kind::LimitExceeded) {
            self.check(read_violation(format!("unexpected query error: {error}")));
        }
        result
    }

    /// Reads all rows of the table with a generic Parquet reader, bypassing the query path.
    pub async fn read_table(&self) -> std::result::Result<Vec<Entry>, ReadError> {
        let snapshot = loop {
            match self.0.catalog.snapshot(&self.0.tenant).await {
                Ok(snapshot) => break snapshot,
                Err(error) => trace_event!(self.0.trace, "failed to load table snapshot: {error}"),
            }
        };
        table::read_rows(&self.0.store, &self.0.tenant, &snapshot).await
    }

    /// Records the result of an invariant check.
    pub fn check(&self, result: CheckResult) {
        if let Err(violation) = result {
            trace_event!(self.0.trace, "INVARIANT VIOLATED: {violation}");
            self.0.violations.lock().push(violation.to_string());
        }
    }

    /// Returns the invariant violations so far.
    pub fn violations(&self) -> Vec<String> {
        self.0.violations.lock().clone()
    }

    /// Returns a copy of the history so far.
    pub fn history(&self) -> crate::history::History {
        self.0.history.lock().clone()
    }
}
