//! Rule evaluator: runs a rule's query at one timestamp and expands its label and annotation templates.

use std::collections::HashMap;
use std::sync::Arc;

use skald_model::{Error, Kind, Labels, LabelsBuilder, Result, TenantId, Timestamp};

use crate::alerts::AlertCandidate;
use crate::compiled::CompiledRule;
use crate::query_client::{NOT_VECTOR_ERROR, QueryClient, Sample};
use crate::rules::{Pairs, Rule};
use crate::template::{
    Expansion, ExternalConfig, NamedTemplate, QueryResult, QueryResults, TemplateData, TemplateLabels,
    TemplateQuery, TemplateSample,
};

/// Maximum number of distinct queries that a rule's templates may issue per evaluation.
const MAX_QUERIES_PER_RULE: usize = 100;

/// Limits on the log lines attached to an alert: their number, and the length of each in bytes.
const MAX_LINES: usize = 100;
const MAX_LINE_BYTES: usize = 2048;

/// The text of a template query and, for a log query, the number of lines.
type CacheKey = (String, Option<usize>);

/// The output of one rule evaluation.
#[derive(Debug, PartialEq)]
pub(crate) enum RuleOutput {
    Alerts(Vec<AlertCandidate>),
    /// The output of a recording rule, with the final labels applied.
    Series(Vec<Sample>),
}

/// Evaluates the rules of one tenant.
#[derive(Clone)]
pub(crate) struct Evaluator {
    pub(crate) query_client: Arc<dyn QueryClient>,
    pub(crate) tenant: TenantId,
    pub(crate) external: Arc<ExternalConfig>,
}

impl Evaluator {
    /// Evaluates `rule` at `time`.
    ///
    /// # Errors
    /// Returns the query's error. [`is_retryable`] tells transient failures from errors in the rule.
    pub(crate) async fn evaluate(&self, rule: &Arc<CompiledRule>, time: Timestamp) -> Result<RuleOutput> {
        let samples = self.query(rule, time).await?;
        if rule.rule.is_alerting() {
            return self.expand_alerts(rule, samples, time).await.map(RuleOutput::Alerts);
        }
        let labels = |series: &Labels| recorded_labels(&rule.rule, &Pairs::new(), series);
        let record = |sample: Sample| Sample { labels: labels(&sample.labels), ..sample };
        Ok(RuleOutput::Series(samples.into_iter().map(record).collect()))
    }

    /// Runs the rule's query as an instant query at `time`.
    pub(crate) async fn query(&self, rule: &CompiledRule, time: Timestamp) -> Result<Vec<Sample>> {
        if rule.is_log_query {
            return Err(Error::invalid(NOT_VECTOR_ERROR));
        }
        let kind = if rule.rule.is_alerting() { "alerting" } else { "recording" };
        let name: String =
            rule.rule.name().chars().map(|c| if c.is_alphanumeric() { c } else { '_' }).collect();
        let tags = format!("source=ruler,rule_name={name},rule_type={kind}");
        let result = self.query_client.samples(&self.tenant, &rule.rule.expr, time, &tags).await;
        let is_verbatim = |e: &Error| is_retryable(e) || e.message == NOT_VECTOR_ERROR;
        result.map_err(|e| if is_verbatim(&e) { e } else { e.context("rule evaluation failed") })
    }

    /// Converts samples to alert candidates. Expands the templates on a blocking thread, runs the queries
    /// that they request, and repeats until no query result is missing.
    async fn expand_alerts(
        &self,
        rule: &Arc<CompiledRule>,
        samples: Vec<Sample>,
        time: Timestamp,
    ) -> Result<Vec<AlertCandidate>> {
        let mut drafts: Vec<_> = samples.into_iter().map(AlertDraft::new).collect();
        let mut cache = HashMap::new();
        loop {
            let (task_rule, external) = (rule.clone(), self.external.clone());
            let expand = move || {
                let results: Vec<_> =
                    drafts.iter().map(|draft| draft.expand(&task_rule, &external, time)).collect();
                (drafts, results)
            };
            let (returned, results) = skald_runtime::blocking(expand)
                .await
                .map_err(|e| Error::internal(format!("failed to expand rule templates: {e}")))?;
            drafts = returned;
            if results.iter().all(std::result::Result::is_ok) {
                return Ok(results.into_iter().flatten().collect());
            }
            for (draft, expansion) in drafts.iter_mut().zip(results) {
                for query in expansion.err().into_iter().flatten() {
                    let series = &draft.sample.labels;
                    let result = self.run_template_query(rule, series, &query, time, &mut cache).await;
                    draft.query_results.insert(query, result);
                }
            }
        }
    }

    /// Runs a query requested by a template. `cache` deduplicates queries across the alerts of one rule.
    async fn run_template_query(
        &self,
        rule: &CompiledRule,
        series: &Labels,
        template_query: &TemplateQuery,
        time: Timestamp,
        cache: &mut HashMap<CacheKey, QueryResult>,
    ) -> QueryResult {
        let (query, lines) = match (template_query, &rule.line_source) {
            (TemplateQuery::Metric(query), _) => (query.clone(), None),
            (TemplateQuery::Lines(count), Some(source)) => {
                (source.query(series), Some((source.range(time), (*count).min(MAX_LINES))))
            }
            (TemplateQuery::Lines(_), None) => return QueryResult::Lines(vec![]),
        };
        let key = (query.clone(), lines.map(|(_, count)| count));
        if let Some(result) = cache.get(&key) {
            return result.clone();
        }
        if cache.len() >= MAX_QUERIES_PER_RULE {
            let message = format!("rule templates exceed the limit of {MAX_QUERIES_PER_RULE} queries");
            return QueryResult::Failed(message);
        }
        let result = match lines {
            None => {
                let samples = self.query_client.samples(&self.tenant, &query, time, "source=ruler").await;
                let convert = |s: Sample| TemplateSample { labels: TemplateLabels(s.labels), value: s.value };
                samples.map(|samples| QueryResult::Samples(samples.into_iter().map(convert).collect()))
            }
            Some((_, 0)) => Ok(QueryResult::Lines(vec![])),
            Some((range, count)) => {
                let lines = self.query_client.lines(&self.tenant, &query, range, count).await;
                lines.map(|lines| QueryResult::Lines(lines.into_iter().map(truncate_line).collect()))
            }
        };
        let result = result.unwrap_or_else(|error| QueryResult::Failed(error.message));
        cache.insert(key, result.clone());
        result
    }
}

/// Returns `true` if a failed rule query may succeed when retried.
pub(crate) fn is_retryable(error: &Error) -> bool {
    matches!(error.kind, Kind::Unavailable | Kind::SnapshotTooOld | Kind::LimitExceeded | Kind::Cancelled)
}

fn truncate_line(mut line: String) -> String {
    if line.len() > MAX_LINE_BYTES {
        line.truncate(line.floor_char_boundary(MAX_LINE_BYTES));
        line.push('…');
    }
    line
}

/// A sample whose templates are being expanded, with the query results fetched so far.
struct AlertDraft {
    sample: Sample,
    query_results: QueryResults,
}

impl AlertDraft {
    fn new(sample: Sample) -> Self {
        Self { sample, query_results: QueryResults::new() }
    }

    /// Expands all templates. Returns `Err` with the queries whose results are still missing.
    fn expand(
        &self,
        rule: &CompiledRule,
        external: &ExternalConfig,
        time: Timestamp,
    ) -> std::result::Result<AlertCandidate, Vec<TemplateQuery>> {
        let (series, value) = (&self.sample.labels, self.sample.value);
        let data = TemplateData { labels: TemplateLabels(series.clone()), value, external, now: time };
        let mut missing = vec![];
        let mut expand = |templates: &[NamedTemplate]| {
            let mut expanded = Pairs::new();
            for template in templates {
                match data.expand(template, &self.query_results) {
                    Expansion::Text(text) => drop(expanded.insert(template.name.clone(), text)),
                    Expansion::NeedsQueries(queries) => missing.extend(queries),
                }
            }
            expanded
        };
        let (labels, annotations) = (expand(&rule.labels), expand(&rule.annotations));
        if !missing.is_empty() {
            return Err(missing);
        }
        let mut builder = LabelsBuilder::from_labels(series);
        builder.set("__name__", "");
        for (name, value) in &labels {
            builder.set(name, value);
        }
        builder.set("alertname", &rule.rule.alert);
        Ok(AlertCandidate { series: series.clone(), labels: builder.build(), annotations, value })
    }
}

/// Returns the labels under which a recording rule writes `series`. Rule labels override `group_labels`,
/// which override the labels of the series.
pub fn recorded_labels(rule: &Rule, group_labels: &Pairs, series: &Labels) -> Labels {
    let mut builder = LabelsBuilder::from_labels(series);
    builder.set("__name__", &rule.record);
    for (name, value) in group_labels.iter().chain(&rule.labels) {
        builder.set(name, value);
    }
    builder.build()
}
