//! Analysis endpoints: parse the request, run one function of `skald_analysis`, and serialize its result.

mod baseline;
pub(crate) mod compare;
pub(crate) mod cost;
pub(crate) mod curves;
pub(crate) mod patterns;
pub(crate) mod runs;
pub(crate) mod search;

use std::ops::RangeInclusive;

use axum::extract::Request;
use http::request::Parts;
use serde::Serialize;
use skald_analysis::{Analyzer, Selection};
use skald_http::error::{ApiError, HandlerResult};
use skald_logql::{Expr, LogExpr, ParseOptions};
use skald_model::regex::RegexBudget;
use skald_model::{Error, QueryBounds, TimeRange, Timestamp};

use crate::handlers::query::{QueryState, tags_from_headers};
use crate::request::form::Form;
use crate::request::limits::RequestLimits;
use crate::request::owner::Owner;
use crate::request::parse;
use crate::request::parse::Scope;
use crate::response;

/// The parts that all analysis requests have.
pub(crate) struct AnalysisRequest {
    pub(crate) analyzer: Analyzer,
    pub(crate) params: Form,
    pub(crate) now: Timestamp,
    state: QueryState,
    limits: RequestLimits,
    owner: Owner,
}

impl AnalysisRequest {
    pub(crate) async fn parse(state: QueryState, request: Request) -> Result<Self, ApiError> {
        let (scope, parts, params) = state.parse_request(request).await?;
        Self::new(state, scope, &parts, params)
    }

    pub(crate) fn new(
        state: QueryState,
        scope: Scope,
        parts: &Parts,
        params: Form,
    ) -> Result<Self, ApiError> {
        let headers = &parts.headers;
        let (frontend, pool, tags) = (state.frontend.clone(), state.pool.clone(), tags_from_headers(headers));
        let limits = RequestLimits::from_headers(headers, &state.config)?;
        Ok(Self {
            owner: Owner::new(&scope.tenant, &parts.extensions)?,
            analyzer: Analyzer { frontend, pool, tenant: scope.tenant, policy: scope.policy, tags },
            params,
            now: state.clock.now(),
            state,
            limits,
        })
    }

    /// Returns the entries that the parameters `query`, `start`, `end` and `since` select.
    pub(crate) async fn selection(&self) -> Result<Selection, ApiError> {
        self.named_selection("query", self.time_range()?).await
    }

    /// Returns the range that the parameters `start`, `end` and `since` specify.
    pub(crate) fn time_range(&self) -> Result<TimeRange, ApiError> {
        let (start, end) = parse::time_bounds(&self.params, self.now)?;
        if end < start {
            return Err(invalid("end", "it is before 'start'"));
        }
        Ok(TimeRange::new(start, end))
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

    /// Parses LogQL. The inner error is the parser's.
    async fn parse_logql(&self, text: &str) -> Result<Result<Expr, Error>, ApiError> {
        let (text, expression_bytes) = (text.to_owned(), self.state.config.query_expression_bytes);
        let parse = move |_: &_| {
            let mut budget = RegexBudget::new(expression_bytes);
            Ok(match skald_logql::parse_with_budget(&text, ParseOptions::default(), &mut budget) {
                Err(_) if budget.is_exceeded() => {
                    Err(QueryBounds { expression_bytes, ..QueryBounds::default() }.regex_memory_error())
                }
                parsed => parsed.map_err(Error::from),
            })
        };
        Ok(self.analyzer.compute(parse).await?)
    }

    /// Returns the selection of `log`, the parsed `text`, within the request's limits.
    async fn select_log(
        &self,
        text: &str,
        mut log: LogExpr,
        mut range: TimeRange,
    ) -> Result<Selection, ApiError> {
        let (text, trailing) = (text.trim(), log.range.take());
        // Analyses append stages, which cannot follow a range, a comment or a closing parenthesis. Other queries
        // stay as the user wrote them.
        let is_open = trailing.is_none() && text.starts_with('{') && !text.contains(['#', '/']);
        let query = if is_open { text.to_owned() } else { skald_logql::canonical(&Expr::Log(log)) };
        range.start =
            range.start.max(trailing.map_or(Timestamp::MIN, |nanos| range.end.saturating_sub(nanos)));
        self.limits.check_query(&query)?;
        Ok(Selection { query, range: self.limits.clamp(range, self.now)? })
    }

    /// Returns the integer parameter `name`, which must be within `bounds`.
    pub(crate) fn count(
        &self,
        name: &str,
        default: usize,
        bounds: RangeInclusive<usize>,
    ) -> Result<usize, ApiError> {
        let text = self.params.first(name);
        let value = if text.is_empty() { Some(default) } else { text.parse().ok() };
        value.filter(|value| bounds.contains(value)).ok_or_else(|| {
            invalid(
                name,
                format!("expected an integer from {} to {}, got {text:?}", bounds.start(), bounds.end()),
            )
        })
    }

    /// Returns the parameter `step` in nanoseconds.
    pub(crate) fn step(&self, range: TimeRange) -> Result<i64, ApiError> {
        parse::step(&self.params, range.start, range.end).map_err(|e| invalid("step", e.message))
    }

    /// Awaits an analysis of `selection` as an active query that can be cancelled.
    pub(crate) async fn run<T>(
        &self,
        route: &'static str,
        selection: &Selection,
        analysis: impl Future<Output = skald_model::Result<T>>,
    ) -> Result<T, ApiError> {
        let (Selection { query, range }, tags, owner) = (selection, &self.analyzer.tags, self.owner.clone());
        let active_query =
            self.state.active.register(route, owner, query, tags, range.start..range.end, self.now);
        active_query.run(self.limits.with_timeout(Box::pin(analysis))).await
    }
}

/// Returns the 400 response for a bad value of the parameter `name`.
pub(crate) fn invalid(name: &str, reason: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request(format!("invalid parameter '{name}': {reason}"))
}

/// Serializes the result of an analysis as JSON.
pub(crate) fn respond(result: &impl Serialize) -> HandlerResult {
    let mut body = serde_json::to_vec(result).map_err(|e| Error::internal(e.to_string()))?;
    body.push(b'\n');
    Ok(response::query::json_response(body))
}
