//! Translates a search, as people type it, to LogQL.
//!
//! A search is a list of terms, all of which an entry must satisfy. Case is ignored.
//!
//! | Term | LogQL |
//! |---|---|
//! | `timeout`, `"out of memory"` | `\|~ "(?i)timeout"` |
//! | An ID such as `req-8f3a` | `\|= anywhere("req-8f3a")` |
//! | `status=500`, `took>2s` | `\|= field("status=500")` |
//! | `-term`, `status!=200` | The same, with `!~` or `!=` |

mod correction;
#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use serde::Serialize;
use skald_logql::pipeline::is_field_condition;
use skald_logql::syntax::quote;
use skald_logql::{Expr, MetricExpr};
use skald_model::label_text::escape_regex;
use skald_model::limits::Dialect;
use skald_model::{Error, Limits, Result};
use skald_regex::{Mode, Regex};

/// The maximum length of a search that is not LogQL.
const MAX_TEXT_BYTES: usize = 4096;
const MAX_TERMS: usize = 100;
const MIN_ID_BYTES: usize = 3;
/// From this length on, hexadecimal letters alone are an ID and not a word.
const MIN_HEX_ID_BYTES: usize = 8;
const QUOTES: [char; 3] = ['"', '“', '”'];
const OPERATORS: [&str; 7] = ["!=", "==", ">=", "<=", "=", ">", "<"];

/// Text that is meant as LogQL, even if it has a syntax error. `ui/src/translation.ts` has a subset of the first rule.
static LOGQL: LazyLock<Regex> = LazyLock::new(|| {
    let rules = [
        // A stream selector, or its beginning. JSON objects and `{placeholders}` are text.
        r"^[\s(]*\{\s*(\w+\s*(=|!=|!~)|\w*$|\}\s*[|!\[])",
        // A selector inside a call.
        r#"^[^"{]*\([^"{]*\{\s*\w+\s*(=|=~|!=|!~)\s*["`]"#,
        // A pipeline stage.
        r#"^([^"].*)?\|([=~]\s*["`]|\s*(json|logfmt)\b)"#,
        // An aggregation with a grouping or a range. `sum(x)` is text.
        r"^(sum|avg|min|max|count|topk|bottomk|sort\w*|\w*rate|\w+_over_time)(\s+(by|without)\s*\(|\s*\(.*(\[\d+[a-z]+\]|_over_time))",
    ];
    Regex::new(&format!("(?s){}", rules.join("|")), Mode::Search).expect("the rules are valid")
});

/// The result of [`translate`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Translation {
    /// A valid LogQL query.
    pub query: String,
    /// Whether the text already was LogQL.
    pub is_logql: bool,
    /// The stream selector of the query, or `None` for a metric query.
    pub selector: Option<String>,
}

#[derive(Debug)]
struct Term<'t> {
    is_negated: bool,
    kind: TermKind<'t>,
}

#[derive(Debug)]
enum TermKind<'t> {
    Text(&'t str),
    /// The argument of `field("…")`.
    Condition(String),
}

/// Translates `text` to a query of the streams that `selector` matches. LogQL is only trimmed.
///
/// # Errors
/// `InvalidArgument` if the text is LogQL with a syntax error, or is too long.
pub fn translate(text: &str, selector: &str) -> Result<Translation> {
    let text = text.trim();
    match skald_logql::parse(text) {
        // `500` and `2026-01-31` are valid arithmetic, but are meant as text.
        Ok(Expr::Metric(MetricExpr::Literal(_))) => {}
        Ok(Expr::Metric(_)) => {
            return Ok(Translation { query: text.to_owned(), is_logql: true, selector: None });
        }
        Ok(Expr::Log(log)) => {
            let selector = Some(log.selector.to_string());
            return Ok(Translation { query: text.to_owned(), is_logql: true, selector });
        }
        Err(error) if LOGQL.is_match(text.as_bytes()) => {
            let mut message = format!("{error}. To search for this text, enclose it in double quotes");
            if let Some(query) = correction::suggest(text, selector) {
                message += &format!(". Did you mean: {query}");
            }
            return Err(Error::invalid(message));
        }
        Err(_) => {}
    }

    let query = translate_terms(text, selector)?;
    Ok(Translation { query, is_logql: false, selector: Some(selector.to_owned()) })
}

/// Returns `selector` with one line filter for each term of `text`.
fn translate_terms(text: &str, selector: &str) -> Result<String> {
    if text.len() > MAX_TEXT_BYTES {
        return Err(Error::invalid(format!("the search has {} bytes (limit {MAX_TEXT_BYTES})", text.len())));
    }

    let mut rest = text;
    let mut parts = vec![selector.to_owned()];
    while !rest.is_empty() {
        parts.extend(take_term(&mut rest).stage());
        rest = rest.trim_start();
    }
    let terms = parts.len() - 1;
    if terms > MAX_TERMS {
        return Err(Error::invalid(format!("the search has {terms} terms (limit {MAX_TERMS})")));
    }

    let query = parts.join(" ");
    // The regular expressions may exceed their memory limit.
    skald_logql::parse(&query)?;
    Ok(query)
}

/// Returns the widest stream selector that `limits` allow.
///
/// With `loki_strict`, a selector must require some label. It is one of `label_names`, or else `service_name`.
pub fn widest_selector(limits: &Limits, label_names: &[String]) -> String {
    let mut matchers: Vec<_> = limits.required_labels.iter().map(|name| format!(r#"{name}=~".*""#)).collect();
    if limits.behavior.dialect == Dialect::Loki {
        let name = most_common_label(label_names);
        matchers.push(format!(r#"{name}=~".+""#));
    }
    format!("{{{}}}", matchers.join(", "))
}

/// Guesses which of `names` most streams have.
fn most_common_label(names: &[String]) -> &str {
    for common in ["service_name", "app", "job"] {
        if names.iter().any(|name| name == common) {
            return common;
        }
    }
    names.iter().find(|name| !name.starts_with("__")).map_or("service_name", String::as_str)
}

/// Parses the first term of `text`, which starts with a character other than whitespace, and advances past it.
fn take_term<'t>(text: &mut &'t str) -> Term<'t> {
    let is_negated = starts_with_negation(text);
    if is_negated {
        *text = &text[1..];
    }

    match take_condition(text) {
        Some(term) => Term { is_negated: is_negated != term.is_negated, ..term },
        None => Term { is_negated, kind: TermKind::Text(take_text(text)) },
    }
}

/// Returns `true` if `text` starts with a `-` that negates a term. In `--flag`, `->`, `-0.5` and one- or two-digit
/// exit codes such as `-9`, the `-` is part of the text.
fn starts_with_negation(text: &str) -> bool {
    let Some(after) = text.strip_prefix('-') else { return false };
    let (word, _) = split_word(after);
    let is_number = word.parse::<f64>().is_ok() && (word.len() <= 2 || word.contains('.'));
    !word.is_empty() && !word.starts_with(['-', '=', '>']) && !is_number
}

/// Parses a condition such as `status=500`, `msg="disk full"` or `took > 2s`, and advances past it.
fn take_condition<'t>(text: &mut &'t str) -> Option<Term<'t>> {
    let (name, after_name) = text.split_at(text.find([' ', '!', '=', '<', '>'])?);
    let operator = OPERATORS.into_iter().find(|operator| after_name.trim_start().starts_with(operator))?;
    let mut after = &after_name.trim_start()[operator.len()..];
    // A space before the operator requires a space after it.
    if after_name.starts_with(' ') {
        after = after.strip_prefix(' ')?;
    }

    let is_comparison = operator.starts_with(['<', '>']);
    let phrase = if is_comparison { None } else { split_phrase(after) };
    let (value, rest) = phrase.unwrap_or_else(|| split_word(after));
    let condition = format!("{name}{}{value}", if is_comparison { operator } else { "=" });
    if value.is_empty() || !is_field_condition(&condition) {
        return None;
    }

    *text = rest;
    Some(Term { is_negated: operator == "!=", kind: TermKind::Condition(condition) })
}

/// Parses a phrase or a word, and advances past it.
fn take_text<'t>(text: &mut &'t str) -> &'t str {
    if let Some((phrase, rest)) = split_phrase(text) {
        *text = rest;
        return phrase;
    }

    let (word, rest) = split_word(text);
    *text = rest;
    // An unbalanced quote is ignored.
    let unquoted = word.trim_matches(QUOTES);
    if unquoted.is_empty() { word } else { unquoted }
}

fn split_word(text: &str) -> (&str, &str) {
    text.split_at(text.find(char::is_whitespace).unwrap_or(text.len()))
}

/// Splits off a quoted phrase. Only a quote at the end of a word closes it, so it may contain others.
fn split_phrase(text: &str) -> Option<(&str, &str)> {
    let inner = text.strip_prefix(QUOTES)?;
    let mut ends = inner.match_indices(QUOTES).map(|(at, quote)| (&inner[..at], &inner[at + quote.len()..]));
    ends.find(|(_, rest)| rest.chars().next().is_none_or(char::is_whitespace))
}

impl Term<'_> {
    /// Returns the line filter, or `None` for an empty phrase.
    fn stage(&self) -> Option<String> {
        match &self.kind {
            TermKind::Text("") => None,
            TermKind::Text(text) => Some(self.text_filter(text)),
            TermKind::Condition(condition) => Some(self.condition_filter(condition)),
        }
    }

    fn text_filter(&self, text: &str) -> String {
        if is_id(text) {
            return format!("{} anywhere({})", self.contains_operator(), quote(text));
        }

        let spellings = spellings(text);
        // Text without cased letters needs no case-insensitive regex.
        if let [only] = &spellings[..]
            && only.to_lowercase() == only.to_uppercase()
        {
            return format!("{} {}", self.contains_operator(), quote(only));
        }

        let alternatives: Vec<_> = spellings.iter().map(|text| escape_regex(text)).collect();
        let regex = format!("(?i){}", alternatives.join("|"));
        let operator = if self.is_negated { "!~" } else { "|~" };
        format!("{operator} {}", quote(&regex))
    }

    fn condition_filter(&self, condition: &str) -> String {
        let mut spellings = spellings(condition);
        // The level of a line that has no such field is the one that was detected on ingestion.
        if condition.to_ascii_lowercase().starts_with("level=") {
            spellings.push(format!("detected_{condition}"));
        }

        let operands: Vec<_> = spellings.iter().map(|text| format!("field({})", quote(text))).collect();
        format!("{} {}", self.contains_operator(), operands.join(" or "))
    }

    fn contains_operator(&self) -> &'static str {
        if self.is_negated { "!=" } else { "|=" }
    }
}

/// Returns `true` if `text` may be an ID, which is also searched for in labels. Ordinary words and short numbers are
/// searched for in lines only, because `api` or `3` would match the labels of entire streams.
fn is_id(text: &str) -> bool {
    let bytes = text.as_bytes();
    let is_one_token = bytes.len() >= MIN_ID_BYTES
        && bytes[0].is_ascii_alphanumeric()
        && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_@.:/+=|#".contains(byte));
    if !is_one_token {
        return false;
    }

    let has_digit_or_joiner = bytes.iter().any(|byte| byte.is_ascii_digit() || b"-_@".contains(byte));
    let is_mixed_case =
        bytes.iter().any(u8::is_ascii_lowercase) && bytes[1..].iter().any(u8::is_ascii_uppercase);
    let is_hex = bytes.len() >= MIN_HEX_ID_BYTES && bytes.iter().all(u8::is_ascii_hexdigit);
    has_digit_or_joiner || is_mixed_case || is_hex
}

/// Returns the ways in which a line may spell `text`, apart from ASCII case. JSON escapes quotes and
/// backslashes, and some encoders escape all other characters than ASCII.
fn spellings(text: &str) -> Vec<String> {
    let mut all: Vec<String> = Vec::new();
    for text in [text.to_owned(), text.to_lowercase()] {
        let escaped = text.replace('\\', r"\\").replace('"', r#"\""#);
        let ascii = escape_non_ascii(&escaped);
        for spelling in [text, escaped, ascii] {
            if !all.iter().any(|known| known.eq_ignore_ascii_case(&spelling)) {
                all.push(spelling);
            }
        }
    }
    all
}

fn escape_non_ascii(text: &str) -> String {
    let mut escaped = String::new();
    for unit in text.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte) if byte.is_ascii() => escaped.push(byte.into()),
            _ => escaped += &format!(r"\u{unit:04x}"),
        }
    }
    escaped
}
