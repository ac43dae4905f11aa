//! Query and selector parsing. Most queries parse inline, in microseconds. Long queries and those with large
//! regular expressions are parsed on the work pool and reserve memory for the compiled expressions.
//!
//! All selectors in the frontend come from this module, which gives them the request's label policy.

use skald_logql::ast::Expr;
use skald_logql::syntax::MAX_INPUT_BYTES;
use skald_logql::{ParseError, emulate_loki_bugs, parse_selector_with_budget, parse_with_budget};
use skald_model::limits::Dialect;
use skald_model::{LabelPolicy, Limits, Result, Selector, TenantId, events};
use skald_regex::RegexBudget;
use skald_rpc::memory::QueryReservation;

use crate::Frontend;

/// Longer texts are parsed on the work pool.
pub(crate) const MAX_INLINE_TEXT_BYTES: usize = 8 << 10;
/// The approximate memory of a syntax tree and its plan, for each byte of a long query with short stages.
const BYTES_PER_TEXT_BYTE: usize = 32;

/// A value with compiled regular expressions, and the reservation for their memory.
pub(crate) struct Parsed<T> {
    pub(crate) value: T,
    pub(crate) memory: QueryReservation,
}

impl<T> Parsed<T> {
    /// Converts the value and keeps the reservation.
    pub(crate) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Parsed<U> {
        Parsed { value: convert(self.value), memory: self.memory }
    }
}

/// Whether a request may have a selector that matches all streams, such as `{}`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum EmptySelector {
    Allow,
    Reject,
}

impl Frontend {
    /// Parses a query with the tenant's dialect. With `loki_strict`, also rewrites it to reproduce
    /// Loki's bugs.
    pub(crate) async fn parse(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        query: &str,
        limits: &Limits,
    ) -> Result<Parsed<Expr>> {
        let dialect = limits.behavior.dialect;
        let text = query.to_owned();
        let parsing = self.parse_within_budget(tenant, query.len(), move |budget| {
            let expr = parse_with_budget(&text, dialect, budget)?;
            if dialect == Dialect::Loki { emulate_loki_bugs(expr, budget) } else { Ok(expr) }
        });

        let Parsed { value: mut expr, memory } = parsing.await?;
        let reads_events = expr.selectors().into_iter().any(Selector::names_events);
        skald_logql::restrict(&mut expr, &effective_policy(policy, tenant, reads_events));
        Ok(Parsed { value: expr, memory })
    }

    /// Parses the selectors of a request. Their regular expressions share the budget of one query. The
    /// result is that of [`LabelPolicy::apply`].
    pub(crate) async fn parse_selectors(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        selectors: &[String],
        dialect: Dialect,
        empty: EmptySelector,
    ) -> Result<Parsed<Vec<Selector>>> {
        let allow_empty = empty == EmptySelector::Allow;
        let text_bytes = selectors.iter().map(String::len).sum();
        let selectors = selectors.to_vec();

        let parsing = self.parse_within_budget(tenant, text_bytes, move |budget| {
            selectors
                .iter()
                .map(|selector| parse_selector_with_budget(selector, dialect, allow_empty, budget))
                .collect()
        });
        Ok(parsing.await?.map(|selectors: Vec<Selector>| {
            let reads_events = selectors.iter().any(Selector::names_events);
            effective_policy(policy, tenant, reads_events).apply(tenant, selectors)
        }))
    }

    /// Runs `parse` inline with a small regex budget. If it exceeds that or the text is long, runs it on the work
    /// pool with the full budget.
    async fn parse_within_budget<T: Send + 'static>(
        &self,
        tenant: &TenantId,
        text_bytes: usize,
        parse: impl Fn(&mut RegexBudget) -> std::result::Result<T, ParseError> + Send + 'static,
    ) -> Result<Parsed<T>> {
        let mut memory = self.memory.new_tenant_reservation(tenant);
        if text_bytes <= MAX_INLINE_TEXT_BYTES {
            let mut budget = RegexBudget::for_inline();
            let parsed = parse(&mut budget);
            if !budget.is_exceeded() {
                return Ok(Parsed { value: parsed?, memory });
            }
        }

        memory.resize(text_bytes.min(MAX_INPUT_BYTES) * BYTES_PER_TEXT_BYTE).await?;
        let bounds = self.memory.bounds();
        let (value, regex_bytes) = self
            .pool
            .run_for(tenant, move |_| {
                let mut budget = RegexBudget::new(bounds.expression_bytes);
                match parse(&mut budget) {
                    Err(_) if budget.is_exceeded() => Err(bounds.regex_memory_error()),
                    parsed => Ok((parsed?, budget.used())),
                }
            })
            .await?;

        memory.resize(memory.bytes() + regex_bytes).await?;
        Ok(Parsed { value, memory })
    }
}

/// Returns the policy for a request of `tenant`. One that names the label of events can match them itself.
fn effective_policy(policy: &LabelPolicy, tenant: &TenantId, reads_events: bool) -> LabelPolicy {
    let policy = policy.for_tenant(tenant);
    let grants_events = policy.unions().flatten().any(Selector::names_events);
    if reads_events || grants_events { events::policy_for_events(&policy, tenant) } else { policy }
}
