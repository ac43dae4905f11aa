//! Explains why a search finds nothing.
//!
//! Every reason rests on a *probe*: a query for one line. A search is suggested only after a probe has shown that it finds
//! something.

use std::sync::LazyLock;

use regex::Regex;
use skald_logql::{Expr, LogExpr, MetricExpr};
use skald_model::empty_result::{Reason, ReasonKind};
use skald_model::time::{DAY, TimestampExt as _};
use skald_model::{Direction, Kind, MatchOp, Matcher, Result, TimeRange, Timestamp};
use skald_rpc::frontend::{QueryData, RangeQuery};

use super::{Reading, Translation, Translator, parse_log_query};
use crate::Selection;
use crate::patterns::SERVICE;

/// The number of terms or stages that are probed one by one.
const MAX_PARTS: usize = 8;
const MAX_CORRECTED_BYTES: usize = 64;
/// The number of labels or values that a reason names.
const MAX_LISTED: usize = 12;
/// How far before and after the range matches are looked for if the tenant's limits refuse all time. It is within Loki's default
/// `max_query_length`.
const LOOKAROUND: i64 = 30 * DAY;

/// Habits from other tools that are text in a search, and their spellings here.
const HABITS: [(&str, &str); 19] = [
    (r" and ", " AND "),
    (r"(^| )(?:not |!)(\S)", "$1-$2"),
    (r"(^|[ =:])'([^']+)'", r#"$1"$2""#),
    (r"(^| )([\w.]+): (\S)", "$1$2:$3"),
    (r"(^| )/([^/ ]+)/($| )", "$1$2$3"),
    (r"(^| )([^ /]*(?:\w\|\w|\.[*+]|\\[dsw])[^ ]*)", "$1/$2/"),
    (r"(^| )\+(\w)", "$1$2"),
    (r"^(\w+)\\\|(\w+)$", "$1 OR $2"),
    (r"\b_exists_:(\S+)", "$1:*"),
    (r"([=:]\d)\?\?( |$)", "$1*$2"),
    (r"\bstatus:(error|warn|info)\b", "level:$1"),
    // A pasted command, whose flags are not negations.
    (r#"^([^"]+ -[^"]+)$"#, r#""$1""#),
    // A part of a line.
    (r#"^pattern\("(.*)"\)$"#, r#"pattern("<*>$1<*>")"#),
    // A part of a value.
    (r#"^([\w.]+[=:])([^ "*()]+)$"#, "$1*$2*"),
    // A word is searched for in lines only.
    (r"^([A-Za-z]{3,})$", "service_name:*$1*"),
    // The name of a field that is not in the lines, but beside them.
    (r"^([A-Za-z]\w*)$", "$1:*"),
    // A service under another label, or as `kubectl` names its workload.
    (r"^[\w.]+[=:/]([\w.-]+)$", "service:$1"),
    // Another resource of `kubectl`.
    (r"^[a-z]+/([\w.-]+)$", "$1"),
    // A value under another name.
    (r#"^[\w.]+[=:]([^ "*()]{3,})$"#, "$1"),
];

static HABIT_REGEXES: LazyLock<[Regex; HABITS.len()]> =
    LazyLock::new(|| HABITS.map(|(habit, _)| Regex::new(habit).expect("the expressions are valid")));

/// The end of a query of Splunk or Kusto.
static AGGREGATION: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r" *\| *(?:stats|timechart|top|count|summarize)\b").expect("the expression is valid")
});
/// A list as in SQL.
static LIST: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"(?i)([\w.]+) (not )?in ?\(([^()]+)\)").expect("the expression is valid"));

/// The reasons that have been found so far. They remain valid if [`explain`] is cancelled.
#[derive(Debug, Default)]
pub struct Reasons {
    outside: Vec<Reason>,
    inside: Vec<Reason>,
}

impl Reasons {
    /// Returns the reasons, the most useful first.
    pub fn into_vec(self) -> Vec<Reason> {
        [self.outside, self.inside].concat()
    }
}

/// Adds to `reasons` why `text` finds nothing in the translator's range. It adds none if the text finds lines. For a metric
/// query, it explains the first of its log queries that finds none.
///
/// This can take as long as a search of all time, so the caller should set a deadline.
///
/// # Errors
/// Fails if the text is invalid, or a probe fails.
pub async fn explain(translator: &Translator, text: &str, reasons: &mut Reasons) -> Result<()> {
    let translation = translator.translate(text).await?;
    if translation.selector.is_some() {
        return translator.explain_search(text, &translation, reasons).await;
    }

    let parsed = translator.analyzer.compute(move |_| Ok(skald_logql::parse(&translation.query)?)).await?;
    let Expr::Metric(metric) = parsed else { return Ok(()) };
    for Selection { query, range } in inputs(&metric, translator.range).into_iter().take(MAX_PARTS) {
        let translator = Translator { range, ..translator.clone() };
        if !translator.has_lines(&query).await? {
            return translator.explain_search(&query, &translator.translate(&query).await?, reasons).await;
        }
    }
    Ok(())
}

/// Returns the lines that `metric` reads when it is evaluated from the start of `times` to their end.
fn inputs(metric: &MetricExpr, times: TimeRange) -> Vec<Selection> {
    let MetricExpr::Range(aggregation) = metric else {
        return metric.operands().into_iter().flat_map(|operand| inputs(operand, times)).collect();
    };
    let start = times.start.minus(aggregation.interval).saturating_sub(aggregation.offset_nanos);
    let end = times.end.saturating_sub(aggregation.offset_nanos);
    let query = skald_logql::canonical(&Expr::Log(aggregation.log.clone()));
    vec![Selection { query, range: TimeRange::new(start.max(0), end.max(0)) }]
}

impl Translator {
    async fn explain_search(
        &self,
        text: &str,
        translation: &Translation,
        reasons: &mut Reasons,
    ) -> Result<()> {
        if self.has_lines(&translation.query).await? {
            return Ok(());
        }

        if !self.has_lines(&self.selector).await? {
            reasons.inside.push(self.explain_empty_range().await?);
            if !text.trim().is_empty() {
                self.look_around(&translation.query, &mut reasons.outside).await?;
            }
            return Ok(());
        }

        let outside = self.look_around(&translation.query, &mut reasons.outside);
        let inside = self.look_inside(text.trim(), translation, &mut reasons.inside);
        let (outside, inside) = futures::future::join(outside, inside).await;
        outside.and(inside)
    }

    async fn explain_empty_range(&self) -> Result<Reason> {
        let older = self.nearest(&self.selector, Direction::Backward).await?;
        let newer = self.nearest(&self.selector, Direction::Forward).await?;

        let reason = |message: &str| Reason::new(ReasonKind::EmptyRange, message);
        Ok(match (older, newer) {
            (Some(time), None) => reason("All logs are older than this time range.").at(time),
            (None, Some(time)) => reason("All logs are newer than this time range.").at(time),
            (Some(older), Some(newer)) => {
                let is_older_nearer = self.range.start - older <= newer - self.range.end;
                reason("This time range has no logs at all.").at(if is_older_nearer { older } else { newer })
            }
            (None, None) => Reason::new(ReasonKind::NoLogs, "There are no logs yet."),
        })
    }

    async fn look_around(&self, query: &str, reasons: &mut Vec<Reason>) -> Result<()> {
        for (direction, side) in [(Direction::Forward, "after"), (Direction::Backward, "before")] {
            if let Some(time) = self.nearest(query, direction).await? {
                let message = format!("There are matches {side} this time range.");
                reasons.push(Reason::new(ReasonKind::OutsideRange, message).at(time));
            }
        }
        Ok(())
    }

    async fn look_inside(
        &self,
        text: &str,
        translation: &Translation,
        reasons: &mut Vec<Reason>,
    ) -> Result<()> {
        if translation.is_logql {
            reasons.extend(self.find_empty_stage(text).await?);
            self.suggest_spelling(self.correct_selector(text).await, reasons).await;
            return Ok(());
        }

        if let Some(command) = AGGREGATION.find(text) {
            let message = "A search only selects lines. To count them by a field, use the Chart tab of the web UI, or LogQL.";
            let search = self.if_it_finds(text[..command.start()].to_owned()).await;
            reasons.push(Reason { search, ..Reason::new(ReasonKind::Term, message) });
            return Ok(());
        }

        let terms = &translation.terms[..];
        let mut respelled: Vec<_> = translation
            .alternative
            .clone()
            .into_iter()
            .chain(super::with_substrings(text))
            .chain(respell_lists(text))
            .chain(respell(text))
            .collect();
        for (index, term) in terms.iter().enumerate().take(MAX_PARTS) {
            if terms.len() > 1 && self.try_finds(&term.text).await? {
                // Some line may mention a service by chance.
                respelled.extend(
                    respell(&term.text)
                        .filter(|text| text.starts_with(SERVICE))
                        .map(|text| replace_term(terms, index, &text)),
                );
                continue;
            }
            let search = self.if_it_finds(replace_term(terms, index, "")).await;
            reasons.push(Reason { search, ..self.explain_term(term).await? });
            let spellings = respell(&term.text)
                .chain(super::with_substrings(&term.text))
                .chain(self.correct_value(term).await);
            respelled.extend(spellings.map(|spelling| replace_term(terms, index, &spelling)));
        }

        if reasons.is_empty() {
            reasons.extend(self.explain_combination(terms).await);
        }
        self.suggest_spelling(respelled, reasons).await;
        Ok(())
    }

    /// Puts the first of `spellings` that finds lines before the other `reasons`.
    async fn suggest_spelling(&self, spellings: Vec<String>, reasons: &mut Vec<Reason>) {
        for spelling in spellings.into_iter().take(2 * MAX_PARTS) {
            if self.finds(&spelling).await {
                let reason = Reason::new(ReasonKind::Spelling, "A similar search finds lines.");
                reasons.insert(0, Reason { search: Some(spelling), ..reason });
                break;
            }
        }
    }

    async fn explain_term(&self, term: &Reading) -> Result<Reason> {
        let no_line = format!("No line in this time range matches “{}”", term.text);
        let message = match &term.name {
            Some(name) if !self.try_finds(&format!("{name}=*")).await? && !name.contains("level") => {
                format!("{no_line}, or has a field or label named {name}.{}", self.list_labels().await?)
            }
            Some(name) => format!("{no_line}.{}", self.list_values(name).await?),
            None => format!("{no_line}."),
        };
        Ok(Reason::new(ReasonKind::Term, message))
    }

    /// Returns a sentence that says what exists instead of the first of `matchers` that no stream satisfies.
    async fn list_alternatives(&self, matchers: &[Matcher]) -> Result<String> {
        for matcher in matchers.iter().take(MAX_PARTS) {
            if !self.finds(&format!("{{{matcher}}}")).await {
                let values = self.list_values(&matcher.name).await?;
                return if values.is_empty() { self.list_labels().await } else { Ok(values) };
            }
        }
        Ok(String::new())
    }

    async fn list_labels(&self) -> Result<String> {
        let request = self.analyzer.metadata_request(self.range, Vec::new());
        Ok(listing("The stream labels are", &self.analyzer.frontend.label_names(request).await?))
    }

    async fn list_values(&self, name: &str) -> Result<String> {
        let request = self.analyzer.metadata_request(self.range, Vec::new());
        let values = self.analyzer.frontend.label_values(request, name).await?;
        Ok(listing(&format!("The values of the label {name} are"), &values))
    }

    /// Finds the last term without which the others have a match.
    async fn explain_combination(&self, terms: &[Reading]) -> Option<Reason> {
        for (index, term) in terms.iter().enumerate().rev().take(MAX_PARTS) {
            if let Some(search) = self.if_it_finds(replace_term(terms, index, "")).await {
                let message = format!("The lines that match the other terms do not match “{}”.", term.text);
                return Some(Reason { search: Some(search), ..Reason::new(ReasonKind::Term, message) });
            }
        }
        let message = "Each term matches some line, but no line matches them all.";
        (terms.len() <= MAX_PARTS).then(|| Reason::new(ReasonKind::Term, message))
    }

    /// Finds the first stage of a log query after which no line is left.
    async fn find_empty_stage(&self, query: &str) -> Result<Option<Reason>> {
        let Some(log) = parse_log_query(query) else { return Ok(None) };

        let mut previous = None;
        for count in 0..=log.stages.len().min(MAX_PARTS) {
            let prefix = LogExpr { stages: log.stages[..count].to_vec(), ..log.clone() };
            let prefix = skald_logql::canonical(&Expr::Log(prefix));
            if !self.has_lines(&prefix).await? {
                let message = match log.stages[..count].last() {
                    Some(stage) => format!("No line passes the stage {stage}."),
                    None => {
                        let alternatives = self.list_alternatives(&log.selector.matchers).await?;
                        format!("No stream in this time range matches {prefix}.{alternatives}")
                    }
                };
                return Ok(Some(Reason { search: previous, ..Reason::new(ReasonKind::Term, message) }));
            }
            previous = Some(prefix);
        }
        Ok(None)
    }

    async fn if_it_finds(&self, search: String) -> Option<String> {
        self.finds(&search).await.then_some(search)
    }

    /// Returns `true` if a variant of the search is known to have a match in the range.
    async fn finds(&self, search: &str) -> bool {
        self.try_finds(search).await.unwrap_or(false)
    }

    /// Like [`Self::finds`], for a reason that would be false if the probe had only failed.
    async fn try_finds(&self, search: &str) -> Result<bool> {
        let Ok(translation) = self.translate(search).await else { return Ok(false) };
        self.has_lines(&translation.query).await
    }

    async fn has_lines(&self, query: &str) -> Result<bool> {
        Ok(self.probe(query, self.range, Direction::Backward).await?.is_some())
    }

    /// Returns the time of the first line of `query` in `direction`.
    async fn probe(&self, query: &str, range: TimeRange, direction: Direction) -> Result<Option<Timestamp>> {
        if range.is_empty() {
            return Ok(None);
        }

        let selection = Selection { query: query.to_owned(), range };
        let query = RangeQuery { with_ties: false, ..self.analyzer.log_query(&selection, direction, 1) };
        Ok(match self.analyzer.frontend.query_range(query).await?.data {
            QueryData::Streams(entries) => entries.first().map(|entry| entry.timestamp),
            _ => None,
        })
    }

    /// Returns the time of the first line of `query` outside the range, in `direction` from it.
    async fn nearest(&self, query: &str, direction: Direction) -> Result<Option<Timestamp>> {
        let TimeRange { start, end } = self.range;
        let beside = |nanos: i64| match direction {
            Direction::Backward => TimeRange::new(start.saturating_sub(nanos).max(0), start),
            Direction::Forward => TimeRange::new(end, end.saturating_add(nanos)),
        };

        match self.probe(query, beside(Timestamp::MAX), direction).await {
            Err(error) if error.kind == Kind::InvalidArgument => {
                self.probe(query, beside(LOOKAROUND), direction).await
            }
            result => result,
        }
    }

    /// Returns the term with the most similar value of its label, if it may have a typing error.
    async fn correct_value(&self, term: &Reading) -> Option<String> {
        let name = term.name.as_ref()?;
        let [typed] = &term.values[..] else { return None };
        let closest = self.closest_label_value(name, typed).await?;
        Some(format!("{name}:{closest}"))
    }

    /// Returns variants of a log query, in each of which one matcher has the most similar value of its label, or names a
    /// service instead. A bare selector is also tried as a search.
    async fn correct_selector(&self, query: &str) -> Vec<String> {
        let Some(log) = parse_log_query(query) else { return Vec::new() };

        let mut variants = Vec::new();
        let equalities =
            log.selector.matchers.iter().enumerate().filter(|(_, matcher)| matcher.op == MatchOp::Equal);
        for (index, matcher) in equalities.take(MAX_PARTS) {
            let closest = self.closest_label_value(&matcher.name, &matcher.value).await;
            let respelled = closest.map(|closest| Matcher::equal(&matcher.name, &closest));
            for replacement in respelled.into_iter().chain([Matcher::equal(SERVICE, &matcher.value)]) {
                if replacement != *matcher {
                    let mut variant = log.clone();
                    variant.selector.matchers[index] = replacement;
                    variants.push(skald_logql::canonical(&Expr::Log(variant)));
                }
            }
        }

        // In a search, the same names also match fields and the level.
        let matchers = &log.selector.matchers;
        if log.stages.is_empty() && matchers.iter().all(|matcher| matcher.op == MatchOp::Equal) {
            variants.push(Vec::from_iter(matchers.iter().map(ToString::to_string)).join(" "));
        }
        variants
    }

    async fn closest_label_value(&self, name: &str, typed: &str) -> Option<String> {
        if typed.len() > MAX_CORRECTED_BYTES {
            return None;
        }

        let request = self.analyzer.metadata_request(self.range, Vec::new());
        let values = self.analyzer.frontend.label_values(request, name).await.ok()?;
        let typed = typed.to_lowercase();
        self.analyzer.compute(move |_| Ok(closest_value(&typed, values))).await.ok()?
    }
}

/// Returns a space and a sentence that names the first of `items`, or nothing if there are none.
fn listing(introduction: &str, items: &[String]) -> String {
    let listed = Vec::from_iter(items.iter().take(MAX_LISTED).map(String::as_str)).join(", ");
    match items.len() {
        0 => String::new(),
        1..=MAX_LISTED => format!(" {introduction} {listed}."),
        count => format!(" {introduction} {listed} and {} more.", count - MAX_LISTED),
    }
}

/// Returns the value that needs no quotes and is the fewest edits away from `typed`, if those are few.
fn closest_value(typed: &str, mut values: Vec<String>) -> Option<String> {
    let max_edits = (typed.len() / 3).min(2);
    values.retain(|value| value.len().abs_diff(typed.len()) <= max_edits && !value.contains([' ', '"', '*']));

    let distances =
        values.into_iter().map(|value| (strsim::osa_distance(typed, &value.to_lowercase()), value));
    distances.min().filter(|(edits, _)| *edits <= max_edits).map(|(_, value)| value)
}

/// Returns what `text` may mean, if it follows a habit from another tool.
pub(super) fn respell(text: &str) -> impl Iterator<Item = String> {
    let habits = HABIT_REGEXES.iter().zip(HABITS).filter(|(habit, _)| habit.is_match(text));
    habits.map(|(habit, (_, spelling))| habit.replace_all(text, spelling).into_owned())
}

fn respell_lists(text: &str) -> Option<String> {
    let respelled = LIST.replace_all(text, |list: &regex::Captures<'_>| {
        let values: Vec<_> = list[3].split(',').map(|value| value.trim().replace('\'', "\"")).collect();
        format!("{}{}:({})", list.get(2).map_or("", |_| "-"), &list[1], values.join(" OR "))
    });
    (respelled != text).then(|| respelled.into_owned())
}

fn replace_term(terms: &[Reading], index: usize, replacement: &str) -> String {
    let mut texts: Vec<_> = terms.iter().map(|term| term.text.as_str()).collect();
    texts[index] = replacement;
    texts.retain(|text| !text.is_empty());
    texts.join(" ")
}
