//! Registry of the queries running in this process.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::body::{Body, HttpBody as _};
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use serde_json::{Value, json};
use skald_http::error::ApiError;
use skald_model::time::SECOND;
use skald_model::{Error, Kind, TenantId, Timestamp, rfc3339};
use skald_runtime::CancellationToken;

use super::owner::Owner;

/// Listed queries are truncated to this many characters.
const MAX_QUERY_CHARS: usize = 2000;

/// Tracks running queries. A query is removed when its request completes or its client disconnects.
#[derive(Default)]
pub(crate) struct ActiveQueries {
    last_id: AtomicU64,
    running: Mutex<BTreeMap<u64, Arc<ActiveQuery>>>,
}

struct ActiveQuery {
    route: &'static str,
    owner: Owner,
    text: String,
    /// The `name=value` pairs with which the client labels the query, as in the `X-Query-Tags` header.
    tags: String,
    start: Timestamp,
    end: Timestamp,
    /// Wall-clock time at which execution started. `start` and `end` are the queried time range.
    started_at: Timestamp,
    /// Number of entries sent so far. Only counted for streamed responses.
    entries_sent: AtomicU64,
    /// Cancelled by [`ActiveQueries::cancel`].
    cancellation: CancellationToken,
}

/// Keeps a query in [`ActiveQueries`] until dropped.
pub(crate) struct ActiveQueryGuard {
    queries: Arc<ActiveQueries>,
    id: u64,
    query: Arc<ActiveQuery>,
}

impl ActiveQueries {
    /// Registers a query served by `route`.
    pub(crate) fn register(
        self: &Arc<Self>,
        route: &'static str,
        owner: Owner,
        text: &str,
        tags: &str,
        range: Range<Timestamp>,
        now: Timestamp,
    ) -> ActiveQueryGuard {
        let query = Arc::new(ActiveQuery {
            route,
            owner,
            text: text.chars().take(MAX_QUERY_CHARS).collect(),
            tags: tags.to_owned(),
            start: range.start,
            end: range.end,
            started_at: now,
            entries_sent: AtomicU64::new(0),
            cancellation: CancellationToken::new(),
        });

        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        self.running.lock().insert(id, query.clone());
        ActiveQueryGuard { queries: self.clone(), id, query }
    }

    /// Lists the queries whose owner passes `is_visible`, oldest first.
    pub(crate) fn to_json(&self, now: Timestamp, is_visible: impl Fn(&Owner) -> bool) -> Value {
        let running = self.running.lock();
        let queries = running.iter().filter(|(_, query)| is_visible(&query.owner));
        let queries: Vec<Value> = queries.map(|(id, query)| query.to_json(*id, now)).collect();
        json!({ "queries": queries })
    }

    /// Cancels a query if its owner passes `is_allowed`. Returns its tenant, or `None` if there is no such query.
    pub(crate) fn cancel(&self, id: u64, is_allowed: impl Fn(&Owner) -> bool) -> Option<TenantId> {
        let mut running = self.running.lock();
        let query = running.get(&id).filter(|query| is_allowed(&query.owner))?;
        query.cancellation.cancel();

        // Remove the query here instead of leaving that to its guard. If the query's client has stopped reading
        // the response, nothing polls the query, so it does not notice the cancellation and would stay listed.
        running.remove(&id).map(|query| query.owner.tenant.clone())
    }
}

impl ActiveQuery {
    fn to_json(&self, id: u64, now: Timestamp) -> Value {
        json!({
            "id": id.to_string(),
            "route": self.route,
            "tenant": self.owner.tenant.as_str(),
            "query": self.text,
            "tags": self.tags,
            "start": rfc3339::format(self.start),
            "end": rfc3339::format(self.end),
            "began": rfc3339::format(self.started_at),
            "seconds": now.saturating_sub(self.started_at).max(0) as f64 / SECOND as f64,
            "entries": self.entries_sent.load(Ordering::Relaxed),
        })
    }
}

impl ActiveQueryGuard {
    /// Awaits `work`, or fails as soon as the query is cancelled.
    pub(crate) async fn run<T>(
        &self,
        work: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        tokio::select! {
            biased;
            () = self.query.cancellation.cancelled() => Err(cancelled_error()),
            result = work => result,
        }
    }

    /// Keeps the query listed while a streamed `body` is sent. Cancelling the query aborts the body.
    pub(super) fn attach(self: Arc<Self>, body: Body) -> Body {
        if body.size_hint().exact().is_some() {
            return body;
        }

        let chunks = stream::try_unfold((self, body.into_data_stream()), |(guard, mut chunks)| async move {
            let next = guard.run(async { Ok(chunks.next().await) }).await;
            let chunk = next.map_err(|error| axum::Error::new(error.message))?.transpose()?;
            Ok::<_, axum::Error>(chunk.map(|chunk| (chunk, (guard, chunks))))
        });
        Body::from_stream(chunks.fuse())
    }

    /// Fails if the query has been cancelled.
    pub(crate) fn check_cancelled(&self) -> Result<(), ApiError> {
        if self.query.cancellation.is_cancelled() { Err(cancelled_error()) } else { Ok(()) }
    }

    /// Counts entries that are about to be sent.
    pub(crate) fn add_entries(&self, count: usize) {
        self.query.entries_sent.fetch_add(count as u64, Ordering::Relaxed);
    }
}

fn cancelled_error() -> ApiError {
    Error::new(Kind::Cancelled, "query cancelled by an administrator").into()
}

impl Drop for ActiveQueryGuard {
    fn drop(&mut self) {
        self.queries.running.lock().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use skald_model::LabelPolicy;

    use super::*;

    fn register(queries: &Arc<ActiveQueries>, tenant: &str) -> ActiveQueryGuard {
        let owner =
            Owner { tenant: TenantId::new(tenant).unwrap(), account: None, policy: LabelPolicy::default() };
        queries.register("query", owner, "x", "a=b", 0..0, 5 * SECOND)
    }

    #[tokio::test]
    async fn tracks_queries_until_finished_or_cancelled() {
        let queries = Arc::new(ActiveQueries::default());
        let first = register(&queries, "a");
        let second = register(&queries, "b");
        first.add_entries(3);
        let tenant_queries =
            |own: &str| queries.to_json(7 * SECOND, |owner| owner.tenant.as_str() == own)["queries"].clone();
        assert_eq!(tenant_queries("a").as_array().map(Vec::len), Some(1));
        let active = &tenant_queries("a")[0];
        assert_eq!(
            (&active["id"], &active["seconds"], &active["entries"]),
            (&json!("1"), &json!(2.0), &json!(3))
        );

        assert!(queries.cancel(2, |_| false).is_none() && second.check_cancelled().is_ok());
        assert_eq!(queries.cancel(2, |_| true).unwrap().as_str(), "b");
        let error = second.run(std::future::pending::<Result<(), ApiError>>()).await.unwrap_err();
        assert_eq!(error.status.as_u16(), 499);
        drop((first, second));
        assert!(queries.running.lock().is_empty());
    }
}
