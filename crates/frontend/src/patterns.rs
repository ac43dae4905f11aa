//! Pattern queries. The patterns of each stream come from the replica that has counted the most lines of it.

use std::sync::Arc;

use skald_logql::ast::Expr;
use skald_model::{Error, Result, TimeRange};
use skald_rpc::Ingester;
use skald_rpc::patterns::{PatternSeries, PatternsQuery, PatternsTask};

use crate::Frontend;
use crate::replicas::{Replicas, Warnings, streams_to_skip};

/// Returns the log patterns of the streams that the query's selector matches. Only ingesters are queried.
pub(crate) async fn run(frontend: &Frontend, query: PatternsQuery) -> Result<Vec<PatternSeries>> {
    let limits = frontend.limits.for_tenant(&query.tenant);
    let parsed = frontend.parse(&query.tenant, &query.query, &limits).await?;
    let Expr::Log(log) = parsed.expr else { return Ok(Vec::new()) };
    if query.end < query.start {
        return Err(Error::invalid("end timestamp must not be before or equal to start time"));
    }
    let task = PatternsTask {
        tenant: query.tenant,
        selector: log.selector,
        range: TimeRange::new(query.start, query.end),
        step: query.step,
        exclude: Vec::new(),
    };
    crate::with_timeout(&limits, execute(frontend, task)).await
}

async fn execute(frontend: &Frontend, task: PatternsTask) -> Result<Vec<PatternSeries>> {
    // Pattern responses cannot carry warnings, so they are discarded.
    let warnings = Warnings::default();
    let replicas = frontend.replicas(&task.tenant, frontend.topology.view(), &warnings);
    replicas.retry_on_ingester_loss(|| attempt(&replicas, &task)).await
}

/// Runs one fan-out to the ingesters. Returns `None` if an ingester became unreachable during the attempt.
async fn attempt(replicas: &Replicas, task: &PatternsTask) -> Result<Option<Vec<PatternSeries>>> {
    let send = |ingester: Arc<dyn Ingester>, exclude| {
        let task = PatternsTask { exclude, ..task.clone() };
        async move { ingester.patterns(task).await }
    };
    let responses = if replicas.is_single() {
        Some(replicas.query_all(|ingester| send(ingester, Vec::new())).await?)
    } else {
        let count = |ingester: Arc<dyn Ingester>| {
            let task = task.clone();
            async move { ingester.pattern_streams(task).await }
        };
        let (positions, counts): (Vec<_>, Vec<_>) = replicas.query_all(count).await?.into_iter().unzip();
        let requests = positions.into_iter().zip(streams_to_skip(&counts)).map(|(position, excluded)| {
            let ingester = replicas.view().ingesters()[position].service.clone();
            (position, send(ingester, excluded.into_iter().collect()))
        });
        replicas.query_assigned(requests).await?
    };
    Ok(responses.map(|all| PatternSeries::merge_all(all.into_iter().flat_map(|(_, series)| series))))
}
