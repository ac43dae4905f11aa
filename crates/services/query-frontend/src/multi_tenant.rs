//! Multi-tenant queries: runs a query per tenant and merges the results, adding the `__tenant_id__` label.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use skald_logql::Dialect;
use skald_logql::ast::{Expr, LogExpr};
use skald_logql::syntax::canonical;
use skald_logql::tenants::{TENANT_LABEL, log_for_tenant};
use skald_model::time::TimestampExt as _;
use skald_model::{
    Direction, EntryLabels, EntrySizer, LabelPolicy, Labels, LabelsBuilder, Limits, LogEntry, LogMerger,
    QueryStats, Result, Selector, TenantId, page_length,
};
use skald_rpc::frontend::{DetectedLabel, IndexStats, MetadataRequest, QueryData, QueryResponse, RangeQuery};
use skald_rpc::memory::RequestMemory;
use skald_rpc::tasks::StreamStats;

use crate::log_query::log_response;
use crate::metadata::LabelQuery;
use crate::parse::{EmptySelector, MAX_INLINE_TEXT_BYTES};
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
        page.start = page.start.max(page.end.minus(trailing));
    }
    // A query whose start equals its end selects the entries at exactly that timestamp.
    page.end = page.end.max(page.start.saturating_add(1));

    let mut reservation = frontend.memory.new_tenant_reservation(&query.tenant);
    let mut sampled = Vec::new();
    let mut stats = QueryStats::default();
    let mut warnings = BTreeSet::new();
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
        reservation.resize(EntrySizer::total(&sampled)).await?;
        if !is_full {
            break;
        }
    }
    Ok(log_response(sampled, stats, warnings, reservation))
}

/// Runs a log query without `interval` for each tenant, and merges the results.
async fn merge_logs(
    frontend: &Frontend,
    query: &RangeQuery,
    expr: &LogExpr,
    limits: &Limits,
) -> Result<QueryResponse> {
    let is_short = query.query.len() <= MAX_INLINE_TEXT_BYTES;
    let expr = Arc::new(expr.clone());
    let queries =
        query.tenant.tenants().map(|tenant| tenant_logs(frontend, query, tenant, expr.clone(), limits));
    // Each tenant gets its own copy of the query, so a long query runs for one tenant at a time to bound memory.
    let mut queries = stream::iter(queries).buffered(if is_short { TENANT_CONCURRENCY } else { 1 });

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
            let memory = RequestMemory::new(frontend.memory.new_tenant_reservation(&query.tenant));
            let promoted =
                frontend.pool.run_for(&query.tenant, move |_| promote_tenant_label(entries, &memory)).await?;
            merger.add(promoted);
        }
        drop(response.memory);
        reservation.resize(merger.memory_bytes()).await?;
    }

    let mut entries = merger.finish().entries;
    if query.with_ties {
        entries.truncate(page_length(&entries, query.limit));
    }
    Ok(log_response(entries, stats, warnings, reservation))
}

/// Runs a multi-tenant log query for one of its tenants.
async fn tenant_logs(
    frontend: &Frontend,
    query: &RangeQuery,
    tenant: TenantId,
    expr: Arc<LogExpr>,
    limits: &Limits,
) -> Result<QueryResponse> {
    let tenant_query = RangeQuery { tenant: tenant.clone(), ..query.clone() };
    let (canonical_query, expr) = frontend
        .pool
        .run_for(&query.tenant, move |_| {
            let expr = log_for_tenant(&expr, &tenant);
            Ok((canonical(&Expr::Log(expr.clone())), expr))
        })
        .await?;

    log_query::run(frontend, &tenant_query, &expr, &canonical_query, limits).await
}

/// Turns the tenant label into a stream label. `log_for_tenant` adds the label with a pipeline stage, so the
/// entries arrive with it among their parsed labels.
fn promote_tenant_label(mut entries: Vec<LogEntry>, memory: &RequestMemory) -> Result<Vec<LogEntry>> {
    // Many entries point to the same label sets, so each set is converted once, and cached by its address.
    let mut promoted: HashMap<*const EntryLabels, Arc<EntryLabels>> = HashMap::new();
    let mut streams: HashMap<(*const u8, &str), Labels> = HashMap::new();
    // Keeps the addresses from being reused while they are keys.
    let originals: Vec<_> = entries.iter().map(|entry| entry.labels.clone()).collect();

    for (entry, labels) in entries.iter_mut().zip(&originals) {
        let Some(tenant) = labels.parsed.get(TENANT_LABEL) else { continue };
        let stream = match streams.entry((labels.stream.packed().as_ptr(), tenant)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                memory.charge(labels.stream.packed().len())?;
                new.insert(with_tenant_label(&labels.stream, tenant))
            }
        };

        let replacement = promoted.entry(Arc::as_ptr(labels)).or_insert_with(|| {
            let parsed = Labels::from_pairs(labels.parsed.iter().filter(|(name, _)| *name != TENANT_LABEL));
            Arc::new(EntryLabels {
                stream: stream.clone(),
                structured_metadata: labels.structured_metadata.clone(),
                parsed,
            })
        });
        entry.labels = replacement.clone();
    }
    Ok(entries)
}

/// Returns the label names across all tenants.
pub(crate) async fn label_names(frontend: &Frontend, request: &MetadataRequest) -> Result<Vec<String>> {
    let requests = split_by_tenant(frontend, request).await?;
    let queries = requests.into_iter().map(|request| metadata::labels(frontend, request, LabelQuery::Names));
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
        return Ok(requests.into_iter().map(|request| request.tenant.to_string()).collect());
    }

    let queries =
        requests.into_iter().map(|request| metadata::labels(frontend, request, LabelQuery::Values(name)));
    let mut results = stream::iter(queries).buffered(TENANT_CONCURRENCY);

    let memory = RequestMemory::new(frontend.memory.new_tenant_reservation(&request.tenant));
    let mut values = BTreeSet::new();
    while let Some(found) = results.try_next().await? {
        for value in found {
            // The factor 2 allows for the overhead of the set.
            let bytes = 2 * size_of::<String>() + value.len();
            if values.insert(value) {
                memory.charge(bytes)?;
            }
        }
    }
    Ok(values.into_iter().collect())
}

/// Returns the streams of all tenants.
pub(crate) async fn series(frontend: &Frontend, request: &MetadataRequest) -> Result<Vec<StreamStats>> {
    let queries = split_by_tenant(frontend, request).await?.into_iter().map(|request| async move {
        let tenant = request.tenant.clone();
        Ok::<_, skald_model::Error>((tenant, metadata::series(frontend, request).await?))
    });
    let mut results = stream::iter(queries).buffered(TENANT_CONCURRENCY);

    let mut reservation = frontend.memory.new_tenant_reservation(&request.tenant);
    let mut labeled = Vec::new();
    while let Some((tenant, streams)) = results.try_next().await? {
        reservation.grow_to(reservation.bytes() + metadata::streams_memory_bytes(&streams))?;
        for stream in streams {
            labeled
                .push(StreamStats { labels: with_tenant_label(&stream.labels, tenant.as_str()), ..stream });
        }
    }
    Ok(StreamStats::merge_all(labeled))
}

pub(crate) fn with_tenant_label(labels: &Labels, tenant: &str) -> Labels {
    let mut labels = LabelsBuilder::from_labels(labels);
    labels.set(TENANT_LABEL, tenant);
    labels.build()
}

/// Returns the labels of all tenants with their cardinalities, including `__tenant_id__`.
pub(crate) async fn detected_labels(
    frontend: &Frontend,
    request: &MetadataRequest,
) -> Result<Vec<DetectedLabel>> {
    let streams = series(frontend, request).await?;
    let limits = frontend.limits.for_query(&request.tenant);
    frontend
        .pool
        .run_for(&request.tenant, move |_| {
            Ok(metadata::detect_labels(streams.iter().map(|stream| &stream.labels), &limits))
        })
        .await
}

/// Returns the index statistics summed over all tenants.
pub(crate) async fn index_stats(frontend: &Frontend, request: &MetadataRequest) -> Result<IndexStats> {
    let requests = split_by_tenant(frontend, request).await?;
    let queries = requests.into_iter().map(|request| volume::index_stats(frontend, request));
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
    let selector = Selector { policy: selector.policy.for_tenant(tenant), ..Selector::new(rest) };
    tenant_matchers.iter().all(|m| m.matches(tenant.as_str())).then_some(selector)
}

/// Splits `request` into one request per tenant that at least one selector matches.
async fn split_by_tenant(frontend: &Frontend, request: &MetadataRequest) -> Result<Vec<MetadataRequest>> {
    // The policy is applied when each of the resulting requests is parsed.
    let parsed = frontend
        .parse_selectors(
            &request.tenant,
            &LabelPolicy::default(),
            &request.selectors,
            Dialect::Extended,
            EmptySelector::Allow,
        )
        .await?;

    let mut requests = Vec::new();
    for tenant in request.tenant.tenants() {
        let tenant_selectors = parsed.value.iter().filter_map(|selector| selector_for(selector, &tenant));
        let selectors: Vec<String> = tenant_selectors.map(|selector| selector.to_string()).collect();
        if request.selectors.is_empty() || !selectors.is_empty() {
            let policy = request.policy.clone();
            requests.push(MetadataRequest { tenant, policy, range: request.range, selectors });
        }
    }
    Ok(requests)
}
