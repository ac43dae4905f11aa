//! Detected fields: runs a log query and extracts the fields that its entries have in addition to their
//! stream labels.

use skald_logql::Expr;
use skald_logql::fields::{self, Field};
use skald_model::{Direction, Error, LogEntry, Result};
use skald_rpc::QueryFrontend as _;
use skald_rpc::frontend::{DetectedField, DetectedFieldsQuery, QueryData, RangeQuery};

use crate::Frontend;

pub(crate) async fn detected_fields(
    frontend: &Frontend,
    query: DetectedFieldsQuery,
) -> Result<Vec<DetectedField>> {
    let limit = query.limit;
    let detected = analyze_entries(frontend, query, move |entries| fields::detect(&entries, limit)).await?;
    let to_detected_field = |f: Field| DetectedField {
        name: f.name,
        kind: f.kind.name().to_owned(),
        cardinality: f.cardinality,
        parsers: f.parsers.into_iter().map(String::from).collect(),
        json_path: f.json_path,
    };
    Ok(detected.into_iter().map(to_detected_field).collect())
}

pub(crate) async fn detected_field_values(
    frontend: &Frontend,
    query: DetectedFieldsQuery,
    name: &str,
) -> Result<Vec<String>> {
    let (limit, name) = (query.limit, name.to_owned());
    analyze_entries(frontend, query, move |entries| fields::values(&entries, &name, limit)).await
}

/// Runs a log query and passes its entries to `analyze` on a blocking thread.
async fn analyze_entries<T: Send + 'static>(
    frontend: &Frontend,
    query: DetectedFieldsQuery,
    analyze: impl FnOnce(Vec<LogEntry>) -> T + Send + 'static,
) -> Result<T> {
    // Reject metric queries before planning: with a step of 1 ns they could exceed the step limit.
    let limits = frontend.limits.for_query(&query.tenant);
    if matches!(
        frontend.parse(&query.tenant, &query.policy, &query.query, &limits).await?.expr,
        Expr::Metric(_)
    ) {
        return Err(not_a_log_query());
    }
    let query = RangeQuery {
        tenant: query.tenant,
        policy: query.policy,
        query: query.query,
        start: query.start,
        end: query.end,
        step: 1,
        interval: 0,
        limit: query.line_limit,
        direction: Direction::Backward,
        with_ties: false,
        tags: String::new(),
    };
    let response = frontend.query_range(query).await?;
    // Hold the memory reservation until the blocking task finishes, even if this future is dropped.
    let memory = response.memory;
    let analyze = |entries| {
        let result = analyze(entries);
        drop(memory);
        result
    };
    match response.data {
        QueryData::Streams(entries) => skald_runtime::blocking(move || analyze(entries))
            .await
            .map_err(|_| Error::internal("field detection panicked; see the server log for details")),
        _ => Err(not_a_log_query()),
    }
}

fn not_a_log_query() -> Error {
    Error::invalid("only log selector is supported")
}
