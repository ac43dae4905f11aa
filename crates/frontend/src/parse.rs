//! Query and selector parsing. Most queries parse inline, in microseconds. Long queries and those with large
//! regular expressions are parsed on the work pool and reserve memory for the compiled expressions.
//!
//! All selectors in the frontend come from this module, which gives them the request's label policy.

use skald_logql::ast::Expr;
use skald_logql::syntax::MAX_INPUT_BYTES;
use skald_logql::{
    ParseError, ParseOptions, emulate_loki_bugs, parse_selector_with_budget, parse_with_budget,
};
use skald_model::{LabelPolicy, Limits, Result, Selector, TenantId};
use skald_regex::RegexBudget;
use skald_rpc::memory::QueryReservation;
use skald_runtime::pool::Cancellation;

use crate::Frontend;

/// Longer texts are parsed on the work pool.
pub(crate) const MAX_INLINE_TEXT_BYTES: usize = 8 << 10;
/// The approximate memory of a syntax tree and its plan, for each byte of a long query with short stages.
const BYTES_PER_TEXT_BYTE: usize = 32;

/// A parsed query, with the memory reservation for its regular expressions.
pub(crate) struct ParsedQuery {
    pub(crate) expr: Expr,
    pub(crate) memory: QueryReservation,
}

impl Frontend {
    /// Parses a query with the tenant's parser options. With `loki_strict`, also rewrites it to reproduce
    /// Loki's bugs.
    pub(crate) async fn parse(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        query: &str,
        limits: &Limits,
    ) -> Result<ParsedQuery> {
        let options = ParseOptions { loki_strict: limits.loki_strict };
        let text = query.to_owned();
        let parse = move |budget: &mut RegexBudget| {
            let expr = parse_with_budget(&text, options, budget)?;
            if options.loki_strict { emulate_loki_bugs(expr, budget) } else { Ok(expr) }
        };
        let (mut expr, memory) = self.parse_within_budget(tenant, query.len(), parse).await?;
        skald_logql::restrict(&mut expr, &policy.for_tenant(tenant));
        Ok(ParsedQuery { expr, memory })
    }

    /// Parses the selectors of a request. Their regular expressions share the budget of one query. The
    /// result is that of [`LabelPolicy::apply`].
    pub(crate) async fn parse_selectors(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        selectors: &[String],
        options: ParseOptions,
        allow_empty: bool,
    ) -> Result<(Vec<Selector>, QueryReservation)> {
        let text_bytes = selectors.iter().map(String::len).sum();
        let selectors = selectors.to_vec();
        let parse = move |budget: &mut RegexBudget| {
            selectors
                .iter()
                .map(|selector| parse_selector_with_budget(selector, options, allow_empty, budget))
                .collect()
        };
        let (selectors, memory) = self.parse_within_budget(tenant, text_bytes, parse).await?;
        Ok((policy.apply(tenant, selectors), memory))
    }

    /// Runs `parse` inline with a small regex budget. If it exceeds that or the text is long, runs it on the work
    /// pool with the full budget.
    async fn parse_within_budget<T: Send + 'static>(
        &self,
        tenant: &TenantId,
        text_bytes: usize,
        parse: impl Fn(&mut RegexBudget) -> std::result::Result<T, ParseError> + Send + 'static,
    ) -> Result<(T, QueryReservation)> {
        let mut memory = self.memory.new_tenant_reservation(tenant);
        if text_bytes <= MAX_INLINE_TEXT_BYTES {
            let mut budget = RegexBudget::for_inline();
            let parsed = parse(&mut budget);
            if !budget.is_exceeded() {
                return Ok((parsed?, memory));
            }
        }

        memory.resize(text_bytes.min(MAX_INPUT_BYTES) * BYTES_PER_TEXT_BYTE).await?;
        let bounds = self.memory.bounds();
        let parse = move |_: &Cancellation| {
            let mut budget = RegexBudget::new(bounds.expression_bytes);
            match parse(&mut budget) {
                Err(_) if budget.is_exceeded() => Err(bounds.regex_memory_error()),
                parsed => Ok((parsed?, budget.used())),
            }
        };
        let ((parsed, bytes), _) = self.pool.run_for(tenant, parse).await?;
        memory.resize(memory.bytes() + bytes).await?;
        Ok((parsed, memory))
    }
}
