//! LogQL syntax: lexer, grammar, LALR(1) parser and printer.

mod build;
mod grammar;
mod lalr;
mod lex;
mod print;

pub use print::{canonical, format_one_line, format_query};
pub use skald_literals::strings::quote;

use skald_model::limits::Dialect;
use skald_model::{LabelPolicy, QueryBounds, Selector};
use skald_regex::RegexBudget;

use crate::ast::{Expr, LogExpr, MetricExpr, NameOrMatcher, Stage};
use crate::error::ParseError;
use crate::functions::VectorKind;
use crate::pipeline::ERROR;
use grammar::Grammar;
use lalr::Action;

/// The maximum query length in bytes.
pub const MAX_INPUT_BYTES: usize = 131_072;
/// The canonical form of a query adds spaces, parentheses and escapes.
const MAX_CANONICAL_BYTES: usize = 4 * MAX_INPUT_BYTES;
/// The maximum depth of the AST. Redundant parentheses do not count.
pub const MAX_DEPTH: u32 = 600;

/// Builds the parse tables eagerly. Otherwise the first query spends a few milliseconds building them.
pub fn init_tables() {
    Grammar::extended();
}

/// Parses a query with Skald's language extensions enabled.
///
/// # Errors
/// Fails if the query is invalid or exceeds the limits on length, depth or regex memory.
pub fn parse(query: &str) -> Result<Expr, ParseError> {
    parse_with(query, Dialect::Extended)
}

/// Like [`parse`], in the given dialect.
///
/// [`Dialect::Loki`] rejects Skald's extensions: selectors without a non-empty matcher, log queries with a trailing
/// range, and keywords as label names. It also rounds byte sizes to two or three significant digits, as Loki does when its frontend
/// forwards a query to its queriers.
pub fn parse_with(query: &str, dialect: Dialect) -> Result<Expr, ParseError> {
    parse_with_budget(query, dialect, &mut default_regex_budget())
}

fn default_regex_budget() -> RegexBudget {
    RegexBudget::new(QueryBounds::default().expression_bytes)
}

/// Like [`parse_with`], but charges compiled regexes to `regex_budget` and fails if it is exceeded.
pub fn parse_with_budget(
    query: &str,
    dialect: Dialect,
    regex_budget: &mut RegexBudget,
) -> Result<Expr, ParseError> {
    parse_within(query, MAX_INPUT_BYTES, dialect, regex_budget)
}

fn parse_within(
    query: &str,
    max_bytes: usize,
    dialect: Dialect,
    regex_budget: &mut RegexBudget,
) -> Result<Expr, ParseError> {
    if query.len() > max_bytes {
        return Err(ParseError::too_large(format!("input size too long ({} > {max_bytes})", query.len())));
    }

    let expr = parse_syntax(query, dialect, regex_budget);
    // An exceeded budget takes precedence over any parse error, which it may have caused.
    if regex_budget.is_exceeded() {
        let message = format!("regular expressions exceed the memory limit of {} bytes", regex_budget.max());
        return Err(ParseError::too_large(message));
    }

    let expr = expr?;
    if let Expr::Metric(metric) = &expr {
        metric.nodes().try_for_each(check_sort_grouping)?;
        metric.nodes().try_for_each(check_aggregation_operand)?;
    }
    if dialect == Dialect::Loki {
        check_selectors(&expr)?;
    }
    Ok(expr)
}

/// Checks Loki's demand that each selector has a matcher which an empty value fails.
///
/// # Errors
/// Fails with Loki's message if one has none.
pub fn check_selectors(expr: &Expr) -> Result<(), ParseError> {
    expr.selectors().into_iter().try_for_each(check_selector)
}

/// Parses the output of [`canonical`], including its label policy. Accepts the full language.
///
/// # Errors
/// Fails like [`parse_with_budget`], or if the policy is malformed.
pub fn parse_canonical(text: &str, regex_budget: &mut RegexBudget) -> skald_model::Result<Expr> {
    let (policy, query) = LabelPolicy::split_prefix(text, regex_budget)?;
    let mut expr = parse_within(query, MAX_CANONICAL_BYTES, Dialect::Extended, regex_budget)?;
    restrict(&mut expr, &policy);
    Ok(expr)
}

/// Makes a metric query count the entries that have a pipeline error, instead of failing.
pub fn ignore_pipeline_errors(expr: &mut MetricExpr) {
    let drop_errors = Stage::Drop(vec![NameOrMatcher::Name(ERROR.to_owned())]);
    for range in expr.ranges_mut() {
        if range.log.stages.last().is_some_and(|stage| *stage != drop_errors) {
            range.log.stages.push(drop_errors.clone());
        }
    }
}

/// Sets the label policy of every selector of a query. The policy limits the streams that the caller may read.
pub fn restrict(expr: &mut Expr, policy: &LabelPolicy) {
    match expr {
        Expr::Log(log) => log.selector.policy = policy.clone(),
        Expr::Metric(metric) => {
            for range in metric.ranges_mut() {
                range.log.selector.policy = policy.clone();
            }
        }
    }
}

/// Parses a bare stream selector, as accepted by the label and series endpoints.
///
/// # Errors
/// Fails if `text` is anything but a selector. The Loki dialect also rejects a selector whose matchers all match
/// the empty string, except for `{}` if `allow_empty` is set.
pub fn parse_selector(text: &str, dialect: Dialect, allow_empty: bool) -> Result<Selector, ParseError> {
    parse_selector_with_budget(text, dialect, allow_empty, &mut default_regex_budget())
}

/// Like [`parse_selector`], but lets the selectors of one request share `regex_budget`.
pub fn parse_selector_with_budget(
    text: &str,
    dialect: Dialect,
    allow_empty: bool,
    regex_budget: &mut RegexBudget,
) -> Result<Selector, ParseError> {
    // The Loki dialect would reject `{}` regardless of `allow_empty`, so its check is applied separately below.
    match parse_with_budget(text, Dialect::Extended, regex_budget)? {
        Expr::Log(LogExpr { selector, stages, range: None }) if stages.is_empty() => {
            if dialect == Dialect::Loki && !(allow_empty && selector.matchers.is_empty()) {
                check_selector(&selector)?;
            }
            Ok(selector)
        }
        _ => Err(ParseError::not_a_selector()),
    }
}

/// Whether a keyword, such as `offset`, may be the name of a label.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Keywords {
    Reserved,
    Contextual,
}

/// Parses `query` with reserved keywords first, so that what Loki accepts keeps its meaning, and errors keep Loki's text.
fn parse_syntax(query: &str, dialect: Dialect, regex_budget: &mut RegexBudget) -> Result<Expr, ParseError> {
    if dialect == Dialect::Loki {
        return run_parser(Grammar::strict(), query, Keywords::Reserved, dialect, regex_budget);
    }

    let unspent = regex_budget.clone();
    let parsed = run_parser(Grammar::extended(), query, Keywords::Reserved, dialect, regex_budget);
    if parsed.is_ok() || regex_budget.is_exceeded() {
        return parsed;
    }

    *regex_budget = unspent;
    run_parser(Grammar::extended(), query, Keywords::Contextual, dialect, regex_budget).or(parsed)
}

/// Runs the table-driven shift-reduce loop.
fn run_parser(
    grammar: &Grammar,
    query: &str,
    keywords: Keywords,
    dialect: Dialect,
    regex_budget: &mut RegexBudget,
) -> Result<Expr, ParseError> {
    let mut lexer = lex::Lexer::new(grammar, query);
    let mut builder = build::AstBuilder::new(grammar, dialect == Dialect::Loki, regex_budget);
    // The parser's state stack starts with the initial state, 0, which is never popped.
    let mut states: Vec<u16> = vec![0];
    let mut lexeme = lexer.next_lexeme()?;

    loop {
        let state = states.last().copied().unwrap_or(0);
        if keywords == Keywords::Contextual && is_label_name(grammar, state, &lexeme, lexer.rest()) {
            lexeme.token = grammar.token("IDENTIFIER");
        }

        match grammar.tables.action(state, lexeme.token) {
            Some(Action::Shift(target)) => {
                states.push(target);
                builder.shift(lexeme);
                lexeme = lexer.next_lexeme()?;
            }
            Some(Action::Reduce(rule)) => {
                let len = grammar.rules[rule as usize].rhs.len();
                states.truncate(states.len() - len);
                builder.reduce(rule, len)?;
                let from = states.last().copied().unwrap_or(0);
                states.push(grammar.tables.goto(from, grammar.rules[rule as usize].lhs));
            }
            Some(Action::Accept) => return builder.finish(),
            Some(Action::Default) | None => return Err(syntax_error(grammar, state, &lexeme)),
        }
    }
}

/// Returns `true` if `word` is a stage that needs no argument, and `rest` could begin a line filter, as in `json != "x"`.
fn is_stage_before_line_filter(word: &str, rest: &str) -> bool {
    let stages = ["json", "logfmt", "unpack", "decolorize"];
    rest.starts_with('!') && stages.iter().any(|stage| stage.eq_ignore_ascii_case(word))
}

/// Returns `true` if `lexeme` is a keyword that stands for a label name in `state`. `rest` is the query after it.
fn is_label_name(grammar: &Grammar, state: u16, lexeme: &lex::Lexeme<'_>, rest: &str) -> bool {
    let can_shift = |token| matches!(grammar.tables.action(state, token), Some(Action::Shift(_)));
    let word = grammar.name(lexeme.token);
    if grammar.keyword(word).is_none() || !can_shift(grammar.token("IDENTIFIER")) {
        return false;
    }

    let rest = rest.trim_start();
    let is_compared = rest.starts_with(['=', '<', '>', '!']);
    match word {
        _ if is_stage_before_line_filter(word, rest) => !can_shift(lexeme.token),
        // An operator that ends a label filter is not shifted until that filter is reduced.
        "and" | "or" | "unless" => is_compared || rest.is_empty() || rest.starts_with([',', ')', '[', '|']),
        _ => is_compared || !can_shift(lexeme.token),
    }
}

/// Returns the error for a `lexeme` that the parser does not expect in `state`.
fn syntax_error(grammar: &Grammar, state: u16, lexeme: &lex::Lexeme<'_>) -> ParseError {
    // Loki's messages do not list Skald's operands of line filters.
    let expected = grammar
        .tables
        .expected(state, |token| !["pattern", "OPERAND", "REGEX", "NOT"].contains(&grammar.name(token)));
    let expected: Vec<&str> = expected.into_iter().map(|token| grammar.name(token)).collect();

    let mut message = format!("syntax error: unexpected {}", grammar.name(lexeme.token));
    if !expected.is_empty() {
        message.push_str(", expecting ");
        message.push_str(&expected.join(" or "));
    }
    ParseError::at(message, lexeme.line, lexeme.column)
}

fn check_sort_grouping(expr: &MetricExpr) -> Result<(), ParseError> {
    if let MetricExpr::Vector(vector) = expr
        && matches!(vector.function.kind, VectorKind::Sort { .. })
        && vector.grouping.is_some()
    {
        return Err(ParseError::without_position("sort and sort_desc doesn't allow grouping by"));
    }

    Ok(())
}

/// Requires a matcher that rejects the empty string, as Loki does.
fn check_selector(selector: &Selector) -> Result<(), ParseError> {
    if selector.matchers.iter().any(|m| !m.matches_empty()) { Ok(()) } else { Err(empty_selector_error()) }
}

/// Rejects aggregations of a scalar, such as `sum(5)`.
fn check_aggregation_operand(expr: &MetricExpr) -> Result<(), ParseError> {
    // Only a binary operation has two operands, and it accepts scalars.
    if let [MetricExpr::Literal(_)] = expr.operands()[..] { Err(empty_selector_error()) } else { Ok(()) }
}

fn empty_selector_error() -> ParseError {
    ParseError::without_position(
        "queries require at least one regexp or equality matcher that does not have an empty-compatible value. For \
         instance, app=~\".*\" does not meet this requirement, but app=~\".+\" will",
    )
}

#[cfg(test)]
mod tests;
