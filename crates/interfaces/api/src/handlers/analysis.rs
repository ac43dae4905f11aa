//! Analysis endpoints: parse the request, run one function of `skald_analysis`, and serialize its result.

mod baseline;
pub(crate) mod compare;
pub(crate) mod cost;
pub(crate) mod curves;
pub(crate) mod errors;
pub(crate) mod patterns;
pub(crate) mod records;
pub(crate) mod runs;
pub(crate) mod search;

use std::ops::{Deref, RangeInclusive};
use std::time::Duration;

use skald_analysis::{Analyzer, Selection};
use skald_http::error::{ApiError, invalid};
use skald_logql::{Dialect, Expr, LogExpr};
use skald_model::time::TimestampExt as _;
use skald_model::{Error, QueryBounds, TimeRange};
use skald_regex::RegexBudget;

use crate::handlers::query::QueryState;
use crate::request::context::RequestContext;
use crate::request::parse::{self, Scope};

/// A request, and the analyzer that reads on its behalf.
pub(crate) struct AnalysisRequest<'a> {
    context: &'a RequestContext,
    pub(crate) analyzer: Analyzer,
}

impl Deref for AnalysisRequest<'_> {
    type Target = RequestContext;

    fn deref(&self) -> &RequestContext {
        self.context
    }
}

impl<'a> AnalysisRequest<'a> {
    pub(crate) fn new(state: &QueryState, context: &'a RequestContext) -> Result<Self, ApiError> {
        let Scope { tenant, policy } = context.scope()?;
        let analyzer = Analyzer {
            frontend: state.frontend.clone(),
            pool: context.shared.pool.clone(),
            memory: context.responder().memory.clone(),
            tenant,
            policy,
            requester: context.requester(),
        };
        Ok(Self { context, analyzer })
    }

    /// Returns the entries that the parameters `query`, `start`, `end` and `since` select.
    pub(crate) async fn selection(&self) -> Result<Selection, ApiError> {
        self.named_selection("query", self.time_range()?).await
    }

    /// Returns the range that the parameters `start`, `end` and `since` specify.
    pub(crate) fn time_range(&self) -> Result<TimeRange, ApiError> {
        let range = parse::time_bounds(&self.params, self.now)?;
        if range.end < range.start {
            return Err(invalid("end", "it is before 'start'"));
        }
        Ok(range)
    }

    /// Returns the entries that the log query in the parameter `name` selects in `range`.
    pub(crate) async fn named_selection(&self, name: &str, range: TimeRange) -> Result<Selection, ApiError> {
        self.parse_selection(name, self.params.first(name), range).await
    }

    /// Returns the entries that `text`, a value of the parameter `name`, selects in `range`.
    async fn parse_selection(&self, name: &str, text: &str, range: TimeRange) -> Result<Selection, ApiError> {
        if text.trim().is_empty() {
            return Err(invalid(name, "it is required; expected a log query such as {app=\"api\"}"));
        }
        match self.parse_logql(text).await?.map_err(|e| invalid(name, e.message))? {
            Expr::Log(log) => self.select_log(text, log, range).await,
            Expr::Metric(_) => Err(invalid(name, "expected a log query, got a metric query")),
        }
    }

    /// Parses LogQL on the work pool. The outer error is a failure of the pool, and the inner one an invalid query.
    async fn parse_logql(&self, text: &str) -> Result<Result<Expr, Error>, ApiError> {
        let text = text.to_owned();
        let expression_bytes = self.shared.config.query_expression_bytes;
        Ok(self.analyzer.compute(move |_| Ok(parse_bounded(&text, expression_bytes))).await?)
    }

    /// Returns the selection of `log`, the parsed `text`, within the request's limits.
    async fn select_log(
        &self,
        text: &str,
        mut log: LogExpr,
        mut range: TimeRange,
    ) -> Result<Selection, ApiError> {
        let text = text.trim();
        // A trailing range, such as the `[5m]` of `{app="a"} [5m]`, shortens the time range.
        let trailing = log.range.take();
        if let Some(trailing) = trailing {
            range.start = range.start.max(range.end.minus(trailing));
        }

        // Analyses append pipeline stages to the query text, which fails after a range, a comment (`#`, `//`) or a
        // closing parenthesis. Such queries are reprinted in canonical form. Others stay as the user wrote them.
        let accepts_stages = trailing.is_none() && text.starts_with('{') && !text.contains(['#', '/']);
        let query = if accepts_stages { text.to_owned() } else { skald_logql::canonical(&Expr::Log(log)) };

        self.check_query(&query).await?;
        Ok(Selection { query, range: self.limits.clamp(range, self.now)? })
    }

    /// Returns the integer parameter `name`, which must be within `bounds`.
    pub(crate) fn count(
        &self,
        name: &str,
        default: usize,
        bounds: RangeInclusive<usize>,
    ) -> Result<usize, ApiError> {
        parse::count(&self.params, name, default, bounds)
    }

    /// Returns the parameter `step`.
    pub(crate) fn step(&self, range: TimeRange) -> Result<Duration, ApiError> {
        parse::step(&self.params, range).map_err(|e| invalid("step", e.message))
    }
}

/// Parses LogQL whose regular expressions may take `expression_bytes` of memory.
fn parse_bounded(text: &str, expression_bytes: usize) -> Result<Expr, Error> {
    let mut budget = RegexBudget::new(expression_bytes);
    match skald_logql::parse_with_budget(text, Dialect::Extended, &mut budget) {
        Err(_) if budget.is_exceeded() => {
            Err(QueryBounds { expression_bytes, ..QueryBounds::default() }.regex_memory_error())
        }
        parsed => parsed.map_err(Error::from),
    }
}
