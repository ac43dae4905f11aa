//! Compiles and caches the LogQL queries of delete requests.
//!
//! Every change to a tenant's delete list creates a new list with mostly the same requests. Requests with the
//! same query text share one compiled query across all lists, for as long as any of them is alive.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use prometheus::IntCounterVec;
use skald_logql::{Dialect, Expr, LogQuery, parse_with_budget};
use skald_model::removal::DeleteRule;
use skald_model::{Error, MatchOp, Matcher, QueryBounds, Result, Selector, TenantId};
use skald_regex::RegexBudget;
use skald_storage::block::LineIndexKeys;

use crate::delete::CompiledDelete;

/// The memory limit for the regular expressions of one request.
const MAX_REQUEST_BYTES: usize = 1 << 20;
/// The memory limit for the regular expressions of all requests of a tenant.
const MAX_TENANT_BYTES: usize = 8 << 20;

/// The limits for evaluating a request on one entry. They are much lower than a query's, because flushes and
/// rewrites evaluate every entry. An entry that exceeds them is kept.
pub(crate) const EVALUATION_BOUNDS: QueryBounds = QueryBounds {
    expression_bytes: MAX_REQUEST_BYTES,
    entry_bytes: 64 << 10,
    entry_steps: 1000,
    shape_table_bytes: 0,
};

/// The compiled query of one or more delete requests.
#[derive(Debug)]
pub(crate) struct CompiledQuery {
    pub(crate) query: LogQuery,
    /// The keys for a block's line index (comparable to Loki's bloom filters) that locate the pages with
    /// matching lines.
    pub(crate) keys: Arc<LineIndexKeys>,
    /// The memory used by its regular expressions.
    pub(crate) regex_bytes: usize,
}

/// A weak cache of compiled queries, keyed by query text. Clones share the cache.
#[derive(Clone, Debug)]
pub(crate) struct CompiledQueryCache {
    entries: Arc<Mutex<HashMap<Arc<str>, Weak<CompiledQuery>>>>,
    quarantined: IntCounterVec,
}

impl Default for CompiledQueryCache {
    fn default() -> Self {
        let options = prometheus::Opts::new(
            "skald_delete_requests_quarantined_total",
            "Times that a stored delete request was loaded but not applied because it is invalid or over a limit, by tenant.",
        );
        let quarantined = IntCounterVec::new(options, &["user"]).expect("metric name and label are valid");
        Self { entries: Arc::default(), quarantined }
    }
}

impl CompiledQueryCache {
    /// Returns the counter of quarantined requests, for the caller to register.
    pub(crate) fn quarantined(&self) -> &IntCounterVec {
        &self.quarantined
    }

    /// Compiles the requests of a list. A request that is invalid or exceeds the tenant's budget is
    /// quarantined: it matches no entry. So a corrupt request, or one that only an older version accepted,
    /// causes no failures for any tenant.
    pub(crate) fn compile_list(
        &self,
        tenant: &TenantId,
        rules: impl Iterator<Item = DeleteRule>,
    ) -> Arc<[Arc<CompiledDelete>]> {
        let mut remaining_bytes = MAX_TENANT_BYTES;
        let mut deletes = Vec::new();
        for rule in rules {
            let delete = match self.compile(rule.clone()) {
                Ok(delete) if delete.compiled.regex_bytes <= remaining_bytes => {
                    remaining_bytes -= delete.compiled.regex_bytes;
                    delete
                }
                Ok(_) | Err(_) => self.quarantine(tenant, rule),
            };
            deletes.push(Arc::new(delete));
        }
        deletes.into()
    }

    fn quarantine(&self, tenant: &TenantId, rule: DeleteRule) -> CompiledDelete {
        self.quarantined.with_label_values(&[tenant.as_str()]).inc();
        let generation = rule.generation;
        // The query and the error are omitted, because both can quote the text to be deleted.
        tracing::error!(%tenant, generation, "delete request is invalid or over a limit, not applying it");
        CompiledDelete::quarantined(rule)
    }

    /// Checks that the `new` requests fit into the tenant's regex memory budget together with `deletes`.
    ///
    /// # Errors
    /// Returns `Kind::InvalidArgument` if the budget would be exceeded.
    pub(crate) fn check_regex_budget(deletes: &[Arc<CompiledDelete>], new: &[CompiledDelete]) -> Result<()> {
        let regex_bytes: usize =
            deletes.iter().map(Arc::as_ref).chain(new).map(|d| d.compiled.regex_bytes).sum();
        if regex_bytes > MAX_TENANT_BYTES { Err(tenant_budget_error()) } else { Ok(()) }
    }

    /// Compiles a request; see [`CompiledDelete::compile`].
    pub(crate) fn compile(&self, rule: DeleteRule) -> Result<CompiledDelete> {
        let cached = self.entries.lock().get(&rule.query).and_then(Weak::upgrade);
        if let Some(compiled) = cached {
            return Ok(CompiledDelete { rule, compiled, is_quarantined: false });
        }

        let compiled = Arc::new(CompiledQuery::compile(&rule.query)?);
        let mut entries = self.entries.lock();
        // Purge dead entries only when the map would have to grow, which amortizes the scan.
        if entries.len() == entries.capacity() {
            entries.retain(|_, compiled| compiled.strong_count() > 0);
        }
        entries.insert(rule.query.clone(), Arc::downgrade(&compiled));
        Ok(CompiledDelete { rule, compiled, is_quarantined: false })
    }
}

fn tenant_budget_error() -> Error {
    Error::invalid(format!(
        "the regular expressions of all delete requests of the tenant take more than {MAX_TENANT_BYTES} bytes of memory; use \
         fewer or simpler ones"
    ))
}

fn invalid_query(reason: impl std::fmt::Display) -> Error {
    Error::invalid(format!("invalid query expression: {reason}"))
}

impl CompiledQuery {
    fn compile(query: &str) -> Result<Self> {
        let mut regex_budget = RegexBudget::new(MAX_REQUEST_BYTES);
        let parsed = parse_with_budget(query, Dialect::Extended, &mut regex_budget);
        if regex_budget.is_exceeded() {
            return Err(Error::invalid(format!(
                "the regular expressions of a delete request take more than {MAX_REQUEST_BYTES} bytes of memory; use fewer \
                 or simpler ones"
            )));
        }

        let Expr::Log(log) = parsed.map_err(invalid_query)? else {
            return Err(invalid_query("only log selector is supported"));
        };
        if log.range.is_some() {
            return Err(invalid_query("a range is not allowed; use the start and end parameters"));
        }

        let mut query = LogQuery::compile(&log);
        query.selector.includes_events = true;
        if let Some(error) = &query.deferred_error {
            return Err(invalid_query(error));
        }
        let keys = Arc::new(LineIndexKeys::new(&query.predicate));
        Ok(Self { query, keys, regex_bytes: regex_budget.used() })
    }

    /// Returns a query that matches no entry.
    pub(crate) fn match_nothing() -> Self {
        // No stream has a label with an empty name.
        let never =
            Matcher::new("", MatchOp::Equal, "quarantined").expect("equality matchers are always valid");
        let query = LogQuery {
            selector: Selector::new(vec![never]),
            predicate: Default::default(),
            required_values: Vec::new(),
            column_filters: Default::default(),
            pipeline: None,
            deferred_error: None,
        };
        Self { keys: Arc::new(LineIndexKeys::new(&query.predicate)), query, regex_bytes: 0 }
    }
}

#[cfg(test)]
mod tests {
    use skald_model::TimeRange;

    use super::*;

    fn rule(generation: u64, query: &str) -> DeleteRule {
        DeleteRule { generation, accepted: 1, range: TimeRange::ALL, query: query.into() }
    }

    #[test]
    fn lists_share_compiled_queries() {
        let cache = CompiledQueryCache::default();
        let tenant = TenantId::new("t").unwrap();
        let query = |i: u64| format!(r#"{{app="a"}} |~ "x{i}+""#);
        let lists: Vec<_> =
            (1..20).map(|n| cache.compile_list(&tenant, (0..n).map(|i| rule(i, &query(i))))).collect();
        assert!(lists.windows(2).all(|l| Arc::ptr_eq(&l[0][0].compiled, &l[1][0].compiled)));
        assert_eq!(cache.entries.lock().len(), 19);
        drop(lists);
        assert!(cache.entries.lock().values().all(|f| f.strong_count() == 0));
    }

    #[test]
    fn quarantines_and_counts_invalid_requests() {
        let cache = CompiledQueryCache::default();
        let tenant = TenantId::new("t").unwrap();
        let large = format!(r#"{{app="a"}} |~ "{}""#, r"\\pL{50}".repeat(500));
        let rules = [r#"{app="a"}"#, "{", &large, r#"{app="b"}"#].map(|query| rule(1, query));
        let compiled = cache.compile_list(&tenant, rules.into_iter());
        let labels = skald_model::Labels::from_pairs([("app", "a")]);
        let matched: Vec<bool> = compiled.iter().map(|d| d.matches_stream(labels.as_ref())).collect();
        assert_eq!(matched, [true, false, false, false]);
        assert_eq!(cache.quarantined.with_label_values(&["t"]).get(), 2);
    }

    #[test]
    fn companion_of_plain_request_needs_no_regex_budget() {
        let request = r#"{"id": "a", "query": "{app=\"a\", zone=\"\", __event__=\"\"} |= \"x\"", "start": 0, "end": 1, "created": 1, "generation": 1}"#;
        let request: crate::DeleteRequest = serde_json::from_str(request).unwrap();
        let companion = CompiledQuery::compile(&request.companion().unwrap().query).unwrap();
        assert_eq!(companion.regex_bytes, 0);
    }

    #[test]
    fn enforces_tenant_regex_budget() {
        let cache = CompiledQueryCache::default();
        let tenant = TenantId::new("t").unwrap();
        let query = |i: u64| format!(r#"{{app="a"}} |~ "\\pL{{2}}{i}""#);
        let compiled = cache.compile_list(&tenant, (0..1000).map(|i| rule(i, &query(i))));
        let applied = compiled.iter().filter(|d| !d.is_quarantined).count();
        assert!((1..1000).contains(&applied), "{applied}");
        let new = [cache.compile(rule(1, &query(1000))).unwrap()];
        assert!(CompiledQueryCache::check_regex_budget(&compiled, &new).is_err());
        assert!(CompiledQueryCache::check_regex_budget(&compiled[..1], &new).is_ok());
    }
}
