//! Detected fields: runs a log query and extracts the fields that its entries have in addition to their
//! stream labels.

use skald_logql::Expr;
use skald_logql::fields;
use skald_model::limits::Dialect;
use skald_model::{Direction, Error, LogEntry, Result};
use skald_rpc::QueryFrontend as _;
use skald_rpc::frontend::{DetectedField, DetectedFieldsQuery, QueryData, RangeQuery};

use crate::Frontend;

pub(crate) async fn detected_fields(
    frontend: &Frontend,
    query: DetectedFieldsQuery,
) -> Result<Vec<DetectedField>> {
    let limit = query.limit;
    analyze_entries(frontend, query, move |entries, dialect| fields::detect(&entries, limit, dialect)).await
}

pub(crate) async fn detected_field_values(
    frontend: &Frontend,
    query: DetectedFieldsQuery,
    name: &str,
) -> Result<Vec<String>> {
    let limit = query.limit;
    let name = name.to_owned();
    analyze_entries(frontend, query, move |entries, dialect| fields::values(&entries, &name, limit, dialect))
        .await
}

/// Runs a log query and passes its entries to `analyze` on the work pool.
async fn analyze_entries<T: Send + 'static>(
    frontend: &Frontend,
    query: DetectedFieldsQuery,
    analyze: impl FnOnce(Vec<LogEntry>, Dialect) -> T + Send + 'static,
) -> Result<T> {
    // Reject metric queries before planning: with a step of 1 ns they could exceed the step limit.
    let limits = frontend.limits.for_query(&query.tenant);
    if let Expr::Metric(_) = frontend.parse(&query.tenant, &query.policy, &query.query, &limits).await?.value
    {
        return Err(not_a_log_query());
    }

    let tenant = query.tenant;
    let query = RangeQuery {
        tenant: tenant.clone(),
        policy: query.policy,
        query: query.query,
        start: query.start,
        end: query.end,
        step: 1,
        interval: 0,
        limit: query.line_limit,
        direction: Direction::Backward,
        with_ties: false,
        requester: Default::default(),
    };
    let response = frontend.query_range(query).await?;
    let QueryData::Streams(entries) = response.data else { return Err(not_a_log_query()) };

    // The names and the hashes of the values take up to about twice the size of the lines.
    let mut working_memory = frontend.memory.new_tenant_reservation(&tenant);
    working_memory.resize(2 * entries.iter().map(|entry| entry.line.len()).sum::<usize>()).await?;

    // The work holds the reservations until it finishes, even if this future is dropped.
    let reservations = (response.memory, working_memory);
    frontend
        .pool
        .run_for(&tenant, move |_| {
            let _reservations = reservations;
            Ok(analyze(entries, limits.behavior.dialect))
        })
        .await
}

fn not_a_log_query() -> Error {
    Error::invalid("only log selector is supported")
}
