//! Translates a search, as people type it, to LogQL.
//!
//! `syntax` parses the text into an expression, and `compile` writes that as stream matchers and line filters. Case is
//! ignored.
//!
//! | Search | LogQL |
//! |---|---|
//! | `timeout` | `\|= line("timeout") or field("__exception=timeout")` |
//! | An ID such as `req-8f3a` | `\|= anywhere("req-8f3a")` |
//! | A number, span ID or trace ID | `\|= token("4821377")` |
//! | `code=5 -took>2s` | `\|= field("code=5") != field("__own.took>2s")` |
//! | `app:gate*`, if every stream has that label | `{app=~"(?i)gate.*"}` |

mod compile;
mod correction;
pub mod empty;
mod levels;
mod reading;
mod slots;
mod syntax;
#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use serde::Serialize;
use skald_logql::{Expr, LogExpr, MetricExpr};
use skald_model::label_text::escape_regex;
use skald_model::limits::Dialect;
use skald_model::{Error, Limits, Matcher, Result, TimeRange};
use skald_regex::{Mode, Regex};

use self::compile::{Schema, StreamLabel};
pub use self::reading::Reading;
use self::syntax::{Conjunct, QUOTE_HINT};
use crate::Analyzer;
use crate::patterns::SERVICE;

/// The maximum length of a search that is not LogQL.
const MAX_TEXT_BYTES: usize = 4096;
/// The number of conjuncts whose names are looked up among the stream labels. The others are only slower.
const MAX_LABEL_LOOKUPS: usize = 8;
/// The number of places at which a search may begin after LogQL. Each costs a parse.
const MAX_SPLITS: usize = 8;

/// Text that is meant as LogQL, even if it has a syntax error.
static LOGQL: LazyLock<Regex> = LazyLock::new(|| {
    let rules = [
        // A stream selector, or its beginning. JSON objects and `{placeholders}` are text.
        r"^[\s(]*\{\s*(\w+\s*(=|!=|!~)|\w*$|\}\s*[|!\[])",
        // A selector inside a call.
        r#"^[^"{]*\([^"{]*\{\s*\w+\s*(=|=~|!=|!~)\s*["`]"#,
        // A pipeline stage.
        r#"^([^"].*)?\|([=~]\s*["`]|\s*(json|logfmt)(\s|$))"#,
        // An aggregation with a grouping or a range. `sum(x)` is text.
        r"^(sum|avg|min|max|count|topk|bottomk|sort\w*|\w*rate|\w+_over_time)(\s+(by|without)\s*\(|\s*\(.*(\[\d+[a-z]+\]|_over_time))",
    ];
    Regex::new(&format!("(?s){}", rules.join("|")), Mode::Search).expect("the rules are valid")
});

/// Text that continues the LogQL before it, and so is not a search.
static MORE_LOGQL: LazyLock<Regex> = LazyLock::new(|| {
    let rules = [
        r"^([|=,<>]|![=~>]|\[\d+[a-z]+\]|(or|OR|and|by|offset)\s)",
        r#"(\s\|[^|]|\s\|$|["`]\s*![=~>]|\|[=~]\s*["`]|(^|\s)\{\w+[=!])"#,
    ];
    Regex::new(&rules.join("|"), Mode::Search).expect("the rules are valid")
});

/// Translates the searches of one caller.
#[derive(Clone)]
pub struct Translator {
    analyzer: Analyzer,
    /// Where stream labels are looked up.
    range: TimeRange,
    /// The widest selector that the tenant allows.
    selector: String,
    detects_levels: bool,
    names: Names,
}

/// What the name in `app:api` means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Names {
    /// A label, and in the streams that lack it, a field or text.
    Any,
    /// Only the label, if a stream has it with that value.
    LabelsFirst,
    /// Only a label.
    Labels,
}

/// The response of `/api/v1/search`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Translation {
    /// A valid LogQL query.
    pub query: String,
    /// Whether the text already was LogQL.
    pub is_logql: bool,
    /// The stream selector of the query, or `None` for a metric query.
    pub selector: Option<String>,
    /// The parts of a search that an entry must all satisfy. Their texts, joined by spaces, mean the same as the search.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub terms: Vec<Reading>,
    /// Another search that people who type this one often mean.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alternative: Option<String>,
    /// Why the query may find less than it asks for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// What a text is meant as.
#[derive(Debug)]
enum Parsed {
    Logql(Translation),
    Search(Search),
}

#[derive(Debug)]
struct Search {
    /// The log query that precedes the search, or else the widest selector.
    base: LogExpr,
    /// The text of `base`, or empty if the search has none.
    base_text: String,
    conjuncts: Vec<Conjunct>,
    /// The length of the text after `base`, from which the conjuncts were parsed.
    own_bytes: usize,
}

impl Translator {
    /// Prepares to translate searches in `range` for a tenant with `limits`.
    ///
    /// # Errors
    /// Fails if the tenant's selectors must name a label, and its labels cannot be read.
    pub async fn new(analyzer: Analyzer, limits: &Limits, range: TimeRange, names: Names) -> Result<Self> {
        let mut label_names = Vec::new();
        if limits.behavior.dialect == Dialect::Loki && limits.discover_service_name.is_empty() {
            label_names = analyzer.frontend.label_names(analyzer.metadata_request(range, Vec::new())).await?;
        }

        let selector = widest_selector(limits, &label_names);
        Ok(Self { analyzer, range, selector, detects_levels: limits.detects_levels(), names })
    }

    /// Translates `text`. LogQL is only trimmed.
    ///
    /// # Errors
    /// `InvalidArgument` if the text is LogQL with a syntax error, has an invalid regex, or is too long or too complex.
    pub async fn translate(&self, text: &str) -> Result<Translation> {
        let text = text.to_owned();
        let selector = self.selector.clone();
        let search = match self.analyzer.compute(move |_| parse(&text, &selector)).await? {
            Parsed::Logql(translation) => return Ok(translation),
            Parsed::Search(search) => search,
        };

        let of_service = self.name_service(&search).await;
        let mut schema = Schema {
            selects_streams: self.names == Names::Labels,
            detects_levels: self.detects_levels,
            ..Schema::default()
        };
        let candidates = search.conjuncts.iter().enumerate().flat_map(|(index, conjunct)| {
            compile::label_candidates(&conjunct.expression)
                .into_iter()
                .map(move |candidate| (index, candidate))
        });
        for (index, candidate) in candidates.take(MAX_LABEL_LOOKUPS).collect::<Vec<_>>() {
            if !schema.labels.contains_key(&index) {
                // Without the lookup, the search is slower but finds no less.
                let label = self.find_label(&candidate.name, &candidate.pattern).await.ok().flatten();
                schema.labels.extend(label.map(|label| (index, label)));
            }
        }
        let mut translation = self.analyzer.compute(move |_| search.translate(&schema)).await?;
        translation.alternative = translation.alternative.or(of_service);
        Ok(translation)
    }

    /// Returns `service:gateway` for `gateway`, and `service:gateway level:error` for `gateway error`, if there is such a service.
    async fn name_service(&self, search: &Search) -> Option<String> {
        let as_level =
            |word: &Conjunct| Some(format!("level:{}", levels::spellings("level", &word.text)?[0]));
        let (service, level) = match &search.conjuncts[..] {
            // Words with digits are mostly IDs, whose searches cover long ranges and must not wait for a lookup.
            [word] if word.text.chars().all(|c| c.is_alphabetic() || c == '-') => (word, String::new()),
            [first, second] => [(first, second), (second, first)]
                .into_iter()
                .find_map(|(service, level)| Some((service, as_level(level)?)))?,
            _ => return None,
        };

        self.find_label(SERVICE, &format!("(?i){}", escape_regex(&service.text))).await.ok()??;
        Some(format!("{} service:{} {level}", search.base_text, service.text).trim().to_owned())
    }

    /// Returns the stream label `name`, if it has values that match `pattern`.
    async fn find_label(&self, name: &str, pattern: &str) -> Result<Option<StreamLabel>> {
        let frontend = &self.analyzer.frontend;
        let request =
            |matcher: String| self.analyzer.metadata_request(self.range, vec![format!("{{{matcher}}}")]);

        let matching = format!("{name}=~{}", skald_logql::syntax::quote(pattern));
        let values = frontend.label_values(request(matching), name).await?;
        if values.is_empty() {
            return Ok(None);
        }

        let without_label = frontend.label_names(request(Matcher::equal(name, "").to_string())).await;
        let is_universal = self.names != Names::Any || without_label.is_ok_and(|names| names.is_empty());
        Ok(Some(StreamLabel { name: name.to_owned(), values, is_universal }))
    }
}

/// Rewrites a search so that its bare numbers and IDs also match within longer ones. Returns `None` if it has none.
///
/// ```
/// # use skald_analysis::search::with_substrings;
/// let search = r#"{a="1"} (4821 OR -404) b:(5 OR 6) "c 7 d" took > 8"#;
/// assert_eq!(with_substrings(search).unwrap(), r#"{a="1"} (*4821* OR -*404*) b:(5 OR 6) "c 7 d" took > 8"#);
/// ```
pub fn with_substrings(text: &str) -> Option<String> {
    let text = text.trim();
    if !text.split(|c: char| !c.is_ascii_alphanumeric()).any(syntax::is_token) {
        return None;
    }
    let Ok(Parsed::Search(search)) = parse(text, "{}") else { return None };

    let start = text.len() - search.own_bytes;
    let mut rewritten = text.to_owned();
    for span in search.conjuncts.iter().flat_map(|conjunct| conjunct.expression.token_spans()).rev() {
        rewritten.insert(start + span.end, '*');
        rewritten.insert(start + span.start, '*');
    }
    (rewritten != text).then_some(rewritten)
}

/// Decides what `text` is. A search without a selector of its own gets `selector`.
fn parse(text: &str, selector: &str) -> Result<Parsed> {
    let text = text.trim();
    let logql = |selector| {
        Parsed::Logql(Translation {
            query: text.to_owned(),
            is_logql: true,
            selector,
            terms: Vec::new(),
            alternative: None,
            warnings: Vec::new(),
        })
    };

    let error = match skald_logql::parse(text) {
        // `500` and `2026-01-31` are valid arithmetic, but are meant as text.
        Ok(Expr::Metric(MetricExpr::Literal(_))) => None,
        Ok(Expr::Metric(_)) => return Ok(logql(None)),
        Ok(Expr::Log(log)) => return Ok(logql(Some(log.selector.to_string()))),
        Err(error) => Some(error),
    };

    if let Some(search) = parse_after_logql(text) {
        return search.map(Parsed::Search);
    }
    if let Some(error) = error
        && LOGQL.is_match(slots::TERM.replace_all(text, "").as_bytes())
    {
        let mut message = format!("{error}. {QUOTE_HINT}");
        if let Some(query) = correction::suggest(text, selector) {
            message += &format!(". Did you mean: {query}");
        }
        return Err(Error::invalid(message));
    }

    let base = parse_log_query(selector).ok_or_else(|| Error::internal("the widest selector is invalid"))?;
    Ok(Parsed::Search(Search {
        base,
        base_text: String::new(),
        conjuncts: syntax::parse(text)?,
        own_bytes: text.len(),
    }))
}

/// Parses a log query that is followed by a search, as in `{app="api"} timeout`. Returns `None` for any other text.
fn parse_after_logql(text: &str) -> Option<Result<Search>> {
    if !text.starts_with('{') || text.len() > MAX_TEXT_BYTES {
        return None;
    }

    let splits = text.char_indices().filter(|(_, c)| c.is_whitespace()).map(|(at, _)| text.split_at(at));
    let mut splits = splits
        .filter(|(before, after)| {
            ends_outside_brackets(before) && !MORE_LOGQL.is_match(after.trim().as_bytes())
        })
        .take(MAX_SPLITS);

    splits.find_map(|(before, after)| {
        let base = parse_log_query(before)?;
        let after = after.trim();
        let after = after.trim_prefix("AND ");
        let conjuncts = syntax::parse(after);
        Some(conjuncts.map(|conjuncts| Search {
            base,
            base_text: before.trim().to_owned(),
            conjuncts,
            own_bytes: after.len(),
        }))
    })
}

fn ends_outside_brackets(text: &str) -> bool {
    correction::close_brackets(text).len() == text.len()
}

fn parse_log_query(text: &str) -> Option<LogExpr> {
    match skald_logql::parse(text) {
        Ok(Expr::Log(log)) if log.range.is_none() => Some(log),
        _ => None,
    }
}

impl Search {
    fn translate(&self, schema: &Schema) -> Result<Translation> {
        let query = compile::to_logql(&self.base, &self.conjuncts, schema)?;
        // The regular expressions may exceed their memory limit.
        let Expr::Log(log) = skald_logql::parse(&query)? else {
            return Err(Error::internal("a search became a metric query"));
        };

        let mut terms = Vec::new();
        if !self.base_text.is_empty() {
            terms.push(Reading { text: self.base_text.clone(), ..Reading::default() });
        }
        let conjuncts = self.conjuncts.iter().enumerate();
        terms.extend(
            conjuncts.map(|(index, conjunct)| Reading::new(conjunct, schema.labels.contains_key(&index))),
        );

        let alternative = syntax::other_reading(&self.conjuncts)
            .map(|text| format!("{} {text}", self.base_text).trim().to_owned());
        Ok(Translation {
            query,
            is_logql: false,
            selector: Some(log.selector.to_string()),
            terms,
            alternative,
            warnings: Vec::new(),
        })
    }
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
