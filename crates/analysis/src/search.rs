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

use std::fmt::Write as _;
use std::sync::LazyLock;

use serde::Serialize;
use skald_logql::pipeline::is_field_condition;
use skald_logql::syntax::quote;
use skald_logql::{Expr, MetricExpr};
use skald_model::{Error, Limits, Result};
use skald_regex::{Mode, Regex};

/// The maximum length of a search that is not LogQL.
const MAX_TEXT_BYTES: usize = 4096;
const MAX_TERMS: usize = 100;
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
        let (term, after) = next_term(rest);
        parts.extend(term.stage());
        rest = after.trim_start();
    }
    if parts.len() - 1 > MAX_TERMS {
        return Err(Error::invalid(format!("the search has {} terms (limit {MAX_TERMS})", parts.len() - 1)));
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
    if limits.loki_strict {
        let names = || label_names.iter().map(String::as_str);
        let common =
            ["service_name", "app", "job"].into_iter().find(|common| names().any(|name| name == *common));
        let name = common.or_else(|| names().find(|name| !name.starts_with("__"))).unwrap_or("service_name");
        matchers.push(format!(r#"{name}=~".+""#));
    }
    format!("{{{}}}", matchers.join(", "))
}

/// Splits the first term off `text`, which starts with a character other than whitespace.
fn next_term(text: &str) -> (Term<'_>, &str) {
    // `--flag`, `->`, `-0.5` and exit codes such as `-9` are text.
    let is_negation = |after: &&str| {
        let word = split_word(after).0;
        let is_number = word.parse::<f64>().is_ok() && (word.len() <= 2 || word.contains('.'));
        !word.is_empty() && !word.starts_with(['-', '=', '>']) && !is_number
    };
    let negated = text.strip_prefix('-').filter(is_negation);
    let text = negated.unwrap_or(text);
    let is_negated = negated.is_some();
    if let Some((condition, is_inverted, rest)) = split_condition(text) {
        return (Term { is_negated: is_negated != is_inverted, kind: TermKind::Condition(condition) }, rest);
    }
    let (text, rest) = split_phrase(text).unwrap_or_else(|| {
        // An unbalanced quote is ignored.
        let (word, rest) = split_word(text);
        (Some(word.trim_matches(QUOTES)).filter(|word| !word.is_empty()).unwrap_or(word), rest)
    });
    (Term { is_negated, kind: TermKind::Text(text) }, rest)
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

/// Splits off a condition such as `status=500`, `msg="disk full"` or `took > 2s`. The flag is set for `!=`.
fn split_condition(text: &str) -> Option<(String, bool, &str)> {
    let (name, after_name) = text.split_at(text.find([' ', '!', '=', '<', '>'])?);
    let operator = OPERATORS.into_iter().find(|operator| after_name.trim_start().starts_with(operator))?;
    let mut after = &after_name.trim_start()[operator.len()..];
    if after_name.starts_with(' ') {
        after = after.strip_prefix(' ')?;
    }
    let is_comparison = operator.starts_with(['<', '>']);
    let (value, rest) = split_phrase(after).filter(|_| !is_comparison).unwrap_or_else(|| split_word(after));
    let condition = format!("{name}{}{value}", if is_comparison { operator } else { "=" });
    (!value.is_empty() && is_field_condition(&condition)).then_some((condition, operator == "!=", rest))
}

impl Term<'_> {
    /// Returns the line filter, or `None` for an empty phrase.
    fn stage(&self) -> Option<String> {
        let (contains, matches) = if self.is_negated { ("!=", "!~") } else { ("|=", "|~") };
        Some(match &self.kind {
            TermKind::Text("") => return None,
            TermKind::Text(text) if is_id(text) => format!("{contains} anywhere({})", quote(text)),
            TermKind::Text(text) => match &spellings(text)[..] {
                [only] if only.to_lowercase() == only.to_uppercase() => format!("{contains} {}", quote(only)),
                all => {
                    let alternatives: Vec<_> = all.iter().map(|text| escape_regex(text)).collect();
                    format!("{matches} {}", quote(&format!("(?i){}", alternatives.join("|"))))
                }
            },
            TermKind::Condition(condition) => {
                let mut all = spellings(condition);
                // The level of a line that has no such field is the one that was detected on ingestion.
                if condition.to_ascii_lowercase().starts_with("level=") {
                    all.push(format!("detected_{condition}"));
                }
                let operands: Vec<_> = all.iter().map(|text| format!("field({})", quote(text))).collect();
                format!("{contains} {}", operands.join(" or "))
            }
        })
    }
}

/// Returns `true` if `text` may be an ID. Ordinary words and short numbers are searched in lines only, where
/// `api` or `3` does not select entire streams.
fn is_id(text: &str) -> bool {
    let has = |class: fn(&u8) -> bool| text.as_bytes().iter().any(class);
    let is_mixed_case = has(u8::is_ascii_lowercase) && text.bytes().skip(1).any(|b| b.is_ascii_uppercase());
    let is_hex = text.len() >= 8 && text.bytes().all(|b| b.is_ascii_hexdigit());
    text.len() >= 3
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_@.:/+=|#".contains(&b))
        && (has(u8::is_ascii_digit) || has(|b| b"-_@".contains(b)) || is_mixed_case || is_hex)
}

/// Returns the ways in which a line may spell `text`, apart from ASCII case. JSON escapes quotes and
/// backslashes, and some encoders escape all other characters than ASCII.
fn spellings(text: &str) -> Vec<String> {
    let mut all: Vec<String> = Vec::new();
    for text in [text.to_owned(), text.to_lowercase()] {
        let escaped = text.replace('\\', r"\\").replace('"', r#"\""#);
        let ascii = escaped.encode_utf16().fold(String::new(), |mut out, unit| {
            match u8::try_from(unit).ok().filter(u8::is_ascii) {
                Some(byte) => out.push(byte.into()),
                None => _ = write!(out, r"\u{unit:04x}"),
            }
            out
        });
        for spelling in [text, escaped, ascii] {
            if !all.iter().any(|known| known.eq_ignore_ascii_case(&spelling)) {
                all.push(spelling);
            }
        }
    }
    all
}

fn escape_regex(text: &str) -> String {
    let escape = |c: char| r"\^$.*+?()[]{}|".contains(c).then_some('\\').into_iter().chain([c]);
    text.chars().flat_map(escape).collect()
}
