//! Multi-tenant queries: runs a query per tenant and merges the results, adding the `__tenant_id__` label.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use skald_logql::ParseOptions;
use skald_logql::ast::{Expr, LogExpr};
use skald_logql::syntax::canonical;
use skald_logql::tenants::{TENANT_LABEL, log_for_tenant};
use skald_model::{
    Direction, EntryLabels, LabelPolicy, Labels, LabelsBuilder, Limits, LogEntry, LogMerger, QueryStats,
    Result, Selector, TenantId, page_length,
};
use skald_rpc::frontend::{DetectedLabel, IndexStats, MetadataRequest, QueryData, QueryResponse, RangeQuery};
use skald_rpc::tasks::StreamStats;

use crate::{Frontend, log_query, metadata, volume};

/// Maximum number of tenants queried concurrently.
const TENANT_CONCURRENCY: usize = 8;

/// Runs a log query across several tenants.
pub(crate) async fn query_logs(
    frontend: &Frontend,
    query: &RangeQuery,
    expr: &LogExpr,
    limits: &Limits,
) -> Result<QueryResponse> {
    if query.interval > 0 {
        sample_logs(frontend, query, expr, limits).await
    } else {
        merge_logs(frontend, query, expr, limits).await
    }
}

/// Returns entries that are at least `query.interval` apart. Which entries qualify depends on all tenants, so
/// this samples merged pages, each of which starts at the next eligible timestamp.
async fn sample_logs(
    frontend: &Frontend,
    query: &RangeQuery,
    expr: &LogExpr,
    limits: &Limits,
) -> Result<QueryResponse> {
    let min_page_entries = match limits.max_entries_limit_per_query {
        0 => log_query::MIN_SAMPLING_PAGE_ENTRIES,
        max => max.min(log_query::MIN_SAMPLING_PAGE_ENTRIES),
    };
    let mut page = RangeQuery { interval: 0, limit: query.limit.max(min_page_entries), ..query.clone() };
    // A log query may end in a range, as in `{app="a"} [5m]`, which limits it to that duration before `end`.
    if let Some(trailing) = expr.range {
        page.start = page.start.max(page.end.saturating_sub(trailing));
    }
    // A query whose start equals its end selects the entries at exactly that timestamp.
    page.end = page.end.max(page.start.saturating_add(1));
    let mut reservation = frontend.memory.new_tenant_reservation(&query.tenant);
    let (mut sampled, mut stats, mut warnings) = (Vec::new(), QueryStats::default(), BTreeSet::new());
    while sampled.len() < query.limit && page.start < page.end {
        let response = merge_logs(frontend, &page, expr, limits).await?;
        stats.merge(&response.stats);
        warnings.extend(response.warnings);
        let QueryData::Streams(entries) = response.data else { break };
        let is_full = entries.len() >= page.limit;
        for entry in entries {
            if sampled.len() == query.limit || !(page.start..page.end).contains(&entry.timestamp) {
                continue;
            }
            match query.direction {
                Direction::Backward => page.end = entry.timestamp.saturating_sub(query.interval - 1),
                Direction::Forward => page.start = entry.timestamp.saturating_add(query.interval),
            }
            sampled.push(entry);
        }
        drop(response.memory);
        reservation.resize(sampled.iter().map(LogEntry::memory_bytes).sum()).await?;
        if !is_full {
            break;
        }
    }
    stats.entries_returned = sampled.len() as u64;
    let (memory, warnings) = (Some(Arc::new(reservation)), warnings.into_iter().collect());
    Ok(QueryResponse { memory, warnings, ..QueryResponse::new(QueryData::Streams(sampled), stats) })
}

/// Runs a log query without `interval` for each tenant, and merges the results.
async fn merge_logs(
    frontend: &Frontend,
    query: &RangeQuery,
    expr: &LogExpr,
    limits: &Limits,
) -> Result<QueryResponse> {
    let queries = query.tenant.tenants().map(|tenant| async move {
        let expr = log_for_tenant(expr, &tenant);
        let canonical_query = canonical(&Expr::Log(expr.clone()));
        let query = RangeQuery { tenant, ..query.clone() };
        log_query::run(frontend, &query, &expr, &canonical_query, limits).await
    });
    let mut queries = stream::iter(queries).buffered(TENANT_CONCURRENCY);
    // `with_ties` extends a page past `limit` to include all entries that share the last entry's timestamp.
    // The merger must not cut those off, so it keeps everything and the page is truncated afterwards.
    let max_entries = if query.with_ties { usize::MAX } else { query.limit };
    let mut merger = LogMerger::new(query.direction, max_entries);
    let mut reservation = frontend.memory.new_tenant_reservation(&query.tenant);
    let mut stats = QueryStats::default();
    let mut warnings = BTreeSet::new();
    while let Some(response) = queries.try_next().await? {
        stats.merge(&response.stats);
        warnings.extend(response.warnings);
        if let QueryData::Streams(entries) = response.data {
            merger.add(promote_tenant_label(entries));
        }
        drop(response.memory);
        reservation.resize(merger.memory_bytes()).await?;
    }
    let mut entries = merger.finish().0;
    if query.with_ties {
        entries.truncate(page_length(&entries, query.limit));
    }
    stats.entries_returned = entries.len() as u64;
    let (memory, warnings) = (Some(Arc::new(reservation)), warnings.into_iter().collect());
    Ok(QueryResponse { memory, warnings, ..QueryResponse::new(QueryData::Streams(entries), stats) })
}

/// Turns the tenant label into a stream label. `log_for_tenant` adds the label with a pipeline stage, so the
/// entries arrive with it among their parsed labels.
fn promote_tenant_label(mut entries: Vec<LogEntry>) -> Vec<LogEntry> {
    // Entries with the same label set share one allocation, so cache by address.
    let mut promoted: HashMap<*const EntryLabels, Arc<EntryLabels>> = HashMap::new();
    let mut originals = Vec::new();
    for entry in &mut entries {
        let promote = || Arc::new(move_tenant_label(&entry.labels));
        let labels = promoted.entry(Arc::as_ptr(&entry.labels)).or_insert_with(promote);
        // Keep the original labels alive, so that their addresses are not reused while they are keys.
        originals.push(std::mem::replace(&mut entry.labels, labels.clone()));
    }
    entries
}

fn move_tenant_label(labels: &EntryLabels) -> EntryLabels {
    let Some(tenant) = labels.parsed.get(TENANT_LABEL) else { return labels.clone() };
    let mut stream = LabelsBuilder::from_labels(&labels.stream);
    stream.set(TENANT_LABEL, tenant);
    let parsed = Labels::from_pairs(labels.parsed.iter().filter(|(name, _)| *name != TENANT_LABEL));
    EntryLabels { stream: stream.build(), structured_metadata: labels.structured_metadata.clone(), parsed }
}

/// Returns the label names across all tenants.
pub(crate) async fn label_names(frontend: &Frontend, request: &MetadataRequest) -> Result<Vec<String>> {
    let queries =
        split_by_tenant(frontend, request).await?.into_iter().map(|r| metadata::label_names(frontend, r));
    let results: Vec<_> = stream::iter(queries).buffered(TENANT_CONCURRENCY).try_collect().await?;
    let mut names: BTreeSet<String> = results.into_iter().flatten().collect();
    if !names.is_empty() {
        names.insert(TENANT_LABEL.to_owned());
    }
    Ok(names.into_iter().collect())
}

/// Returns the values of a label across all tenants. The values of `__tenant_id__` are the tenant IDs.
pub(crate) async fn label_values(
    frontend: &Frontend,
    request: &MetadataRequest,
    name: &str,
) -> Result<Vec<String>> {
    let requests = split_by_tenant(frontend, request).await?;
    if name == TENANT_LABEL {
        return Ok(requests.into_iter().map(|r| r.tenant.to_string()).collect());
    }
    let queries = requests.into_iter().map(|r| metadata::label_values(frontend, r, name));
    let results: Vec<_> = stream::iter(queries).buffered(TENANT_CONCURRENCY).try_collect().await?;
    let values: BTreeSet<String> = results.into_iter().flatten().collect();
    Ok(values.into_iter().collect())
}

/// Returns the streams of all tenants.
pub(crate) async fn series(frontend: &Frontend, request: &MetadataRequest) -> Result<Vec<StreamStats>> {
    let queries = split_by_tenant(frontend, request).await?.into_iter().map(|r| async move {
        let tenant = r.tenant.clone();
        Ok::<_, skald_model::Error>((tenant, metadata::series(frontend, r).await?))
    });
    let results: Vec<_> = stream::iter(queries).buffered(TENANT_CONCURRENCY).try_collect().await?;
    let labeled = results.into_iter().flat_map(|(tenant, streams)| {
        streams.into_iter().map(move |s| StreamStats { labels: with_tenant_label(&s.labels, &tenant), ..s })
    });
    Ok(StreamStats::merge_all(labeled))
}

fn with_tenant_label(labels: &Labels, tenant: &TenantId) -> Labels {
    let mut labels = LabelsBuilder::from_labels(labels);
    labels.set(TENANT_LABEL, tenant.as_str());
    labels.build()
}

/// Returns the labels of all tenants with their cardinalities, including `__tenant_id__`.
pub(crate) async fn detected_labels(
    frontend: &Frontend,
    request: &MetadataRequest,
) -> Result<Vec<DetectedLabel>> {
    let streams = series(frontend, request).await?;
    Ok(metadata::detect_labels(streams.iter().map(|s| &s.labels)))
}

/// Returns the index statistics summed over all tenants.
pub(crate) async fn index_stats(frontend: &Frontend, request: &MetadataRequest) -> Result<IndexStats> {
    let queries =
        split_by_tenant(frontend, request).await?.into_iter().map(|r| volume::index_stats(frontend, r));
    let results: Vec<_> = stream::iter(queries).buffered(TENANT_CONCURRENCY).try_collect().await?;
    Ok(results.into_iter().fold(IndexStats::default(), |total, stats| IndexStats {
        streams: total.streams + stats.streams,
        chunks: total.chunks + stats.chunks,
        bytes: total.bytes + stats.bytes,
        entries: total.entries + stats.entries,
    }))
}

/// Returns `selector` without its `__tenant_id__` matchers, or `None` if those do not match `tenant`.
pub(crate) fn selector_for(selector: &Selector, tenant: &TenantId) -> Option<Selector> {
    let (tenant_matchers, rest): (Vec<_>, Vec<_>) =
        selector.matchers.iter().cloned().partition(|m| &*m.name == TENANT_LABEL);
    let selector = Selector { matchers: rest, policy: selector.policy.for_tenant(tenant) };
    tenant_matchers.iter().all(|m| m.matches(tenant.as_str())).then_some(selector)
}

/// Splits `request` into one request per tenant that at least one selector matches.
async fn split_by_tenant(frontend: &Frontend, request: &MetadataRequest) -> Result<Vec<MetadataRequest>> {
    // The policy is applied when each of the resulting requests is parsed.
    let (parsed, _reservation) = frontend
        .parse_selectors(
            &request.tenant,
            &LabelPolicy::default(),
            &request.selectors,
            ParseOptions::default(),
            true,
        )
        .await?;
    let mut requests = Vec::new();
    for tenant in request.tenant.tenants() {
        let tenant_selectors = parsed.iter().filter_map(|selector| selector_for(selector, &tenant));
        let selectors: Vec<String> = tenant_selectors.map(|selector| selector.to_string()).collect();
        if request.selectors.is_empty() || !selectors.is_empty() {
            let policy = request.policy.clone();
            requests.push(MetadataRequest { tenant, policy, range: request.range, selectors });
        }
    }
    Ok(requests)
}
