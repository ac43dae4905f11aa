//! The dialect of the queries in rules.

use skald_logql::{Expr, ParseError, parse_with};
use skald_model::limits::Dialect;

/// Parses a rule's query. It may use Skald's extensions, as translated searches do, but as in Loki, each selector needs a
/// matcher that an empty value fails.
///
/// # Errors
/// Returns a parse error with Loki's message.
pub(crate) fn parse_expression(text: &str) -> Result<Expr, ParseError> {
    parse_with(text, Dialect::Loki).or_else(|error| {
        let expr = parse_with(text, Dialect::Extended).map_err(|_| error)?;
        skald_logql::syntax::check_selectors(&expr)?;
        Ok(expr)
    })
}
