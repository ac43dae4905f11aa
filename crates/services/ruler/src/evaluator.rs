//! Rule evaluator: runs a rule's query at one timestamp and expands its label and annotation templates.

mod expander;

use std::collections::HashMap;
use std::sync::Arc;

use skald_ingestion_rules::credentials;
use skald_model::text::truncated;
use skald_model::{Error, LabelPolicy, Labels, LabelsBuilder, Result, TenantId, TimeRange, Timestamp};
use skald_notifications::is_retryable;
use skald_runtime::pool::{Cancellation, WorkPool};

use crate::alerts::AlertCandidate;
use crate::compiled::CompiledRule;
use crate::memory::{Reservation, series_bytes};
use crate::query_client::{QueryClient, Sample, not_a_vector};
use crate::rules::Rule;
use crate::template::{ExternalConfig, QueryResult, TemplateLabels, TemplateQuery, TemplateSample};
use expander::Expander;

/// Maximum number of distinct queries that a rule's templates may issue per evaluation.
const MAX_QUERIES_PER_RULE: usize = 100;

/// Limits on the log lines attached to an alert: their number, and the length of each in bytes.
const MAX_LINES: usize = 100;
const MAX_LINE_BYTES: usize = 2048;

/// A [`TemplateQuery`] that is resolved for one series.
#[derive(PartialEq, Eq, Hash)]
enum ResolvedQuery {
    Metric { text: String },
    Lines { text: String, range: TimeRange, count: usize },
}

impl ResolvedQuery {
    /// Returns `None` if `query` asks for log lines, but the rule's query reads no logs, as in `vector(1)`.
    fn new(query: &TemplateQuery, rule: &CompiledRule, series: &Labels, time: Timestamp) -> Option<Self> {
        match query {
            TemplateQuery::Metric(text) => Some(Self::Metric { text: text.clone() }),
            TemplateQuery::Lines(count) => rule.line_source.as_ref().map(|source| Self::Lines {
                text: source.query(series),
                range: source.range(time),
                count: MAX_LINES.min(*count),
            }),
        }
    }

    fn text(&self) -> &str {
        match self {
            Self::Metric { text } | Self::Lines { text, .. } => text,
        }
    }
}

/// The output of one rule evaluation.
#[derive(Debug, PartialEq)]
pub(crate) enum RuleOutput {
    Alerts(Vec<AlertCandidate>),
    /// The output of a recording rule, with the final labels applied.
    Series(Vec<Sample>),
}

/// Evaluates the rules of one tenant under one label policy.
#[derive(Clone)]
pub(crate) struct Evaluator {
    pub(crate) query_client: Arc<dyn QueryClient>,
    pub(crate) tenant: TenantId,
    pub(crate) policy: LabelPolicy,
    pub(crate) external: Arc<ExternalConfig>,
    /// Runs template expansion.
    pub(crate) pool: Arc<WorkPool>,
}

/// Counts the bytes that an evaluation allocates, and grows the rule's reservation to cover them.
struct Meter {
    reservation: Reservation,
    bytes: usize,
}

impl Meter {
    fn add(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        self.reservation.grow_to(self.bytes)
    }
}

impl Evaluator {
    /// Evaluates `rule` at `time`, and grows `memory` to cover the output while it is built.
    ///
    /// # Errors
    /// Returns the error of the query or of `memory`. [`is_retryable`] tells transient failures from errors in
    /// the rule.
    pub(crate) async fn evaluate(
        &self,
        rule: &Arc<CompiledRule>,
        time: Timestamp,
        memory: Reservation,
    ) -> Result<RuleOutput> {
        let mut samples = self.query(rule, time).await?;
        memory.grow_to(samples.iter().map(|sample| series_bytes(&sample.labels)).sum())?;

        let mut meter = Meter { reservation: memory, bytes: 0 };
        if rule.rule.is_alerting() {
            let expander = Expander::new(rule.clone(), self.external.clone(), time, samples, meter);
            return self.expand_alerts(rule, expander, time).await.map(RuleOutput::Alerts);
        }

        for sample in &mut samples {
            sample.labels = recorded_labels(&rule.rule, &sample.labels);
            meter.add(series_bytes(&sample.labels))?;
        }
        Ok(RuleOutput::Series(samples))
    }

    /// Runs the rule's query as an instant query at `time`.
    pub(crate) async fn query(&self, rule: &CompiledRule, time: Timestamp) -> Result<Vec<Sample>> {
        rule.check_access()?;
        if rule.is_log_query {
            return Err(not_a_vector());
        }

        let tags = query_tags(&rule.rule);
        match self.query_client.samples(&self.tenant, &self.policy, &rule.rule.expr, time, &tags).await {
            // The error of a pipeline quotes the labels of a series.
            Err(error) if !is_retryable(&error) => {
                Err(Error { message: credentials::mask(&error.message), ..error }
                    .context("rule evaluation failed"))
            }
            result => result,
        }
    }

    /// Expands the templates of all alerts. The expander runs on the work pool and pauses whenever a template needs
    /// query results, which this function then fetches.
    async fn expand_alerts(
        &self,
        rule: &CompiledRule,
        mut expander: Expander,
        time: Timestamp,
    ) -> Result<Vec<AlertCandidate>> {
        let mut cache = HashMap::new();
        while expander.current_series().is_some() {
            // The job runs on another thread, so it takes ownership of the expander and hands it back.
            let advance = move |cancellation: &Cancellation| Ok((expander.advance(cancellation)?, expander));
            let (queries, returned) = self.pool.run_for(&self.tenant, advance).await?;
            expander = returned;

            let Some(series) = expander.current_series().cloned() else { break };
            for query in queries {
                let result = match ResolvedQuery::new(&query, rule, &series, time) {
                    Some(resolved) => {
                        self.run_template_query(resolved, time, &mut cache, &mut expander.meter).await?
                    }
                    None => QueryResult::Lines(Arc::default()),
                };
                expander.query_results.insert(query, result);
            }
        }
        Ok(expander.alerts)
    }

    /// Runs a query requested by a template. `cache` deduplicates queries across the alerts of one rule.
    ///
    /// # Errors
    /// Fails only if the memory budget is exceeded. A failed query is returned as [`QueryResult::Failed`].
    async fn run_template_query(
        &self,
        query: ResolvedQuery,
        time: Timestamp,
        cache: &mut HashMap<ResolvedQuery, QueryResult>,
        meter: &mut Meter,
    ) -> Result<QueryResult> {
        if let Some(result) = cache.get(&query) {
            return Ok(result.clone());
        }

        // The text is stored twice: as a key of the cache, and as a key of the expander's results.
        meter.add(2 * query.text().len())?;
        if cache.len() >= MAX_QUERIES_PER_RULE {
            let message = format!("rule templates exceed the limit of {MAX_QUERIES_PER_RULE} queries");
            return Ok(QueryResult::Failed(message.into()));
        }

        let result =
            self.fetch(&query, time).await.unwrap_or_else(|error| QueryResult::Failed(error.message.into()));
        meter.add(result_bytes(&result))?;
        cache.insert(query, result.clone());
        Ok(result)
    }

    async fn fetch(&self, query: &ResolvedQuery, time: Timestamp) -> Result<QueryResult> {
        let Self { query_client, tenant, policy, .. } = self;
        match query {
            ResolvedQuery::Metric { text } => {
                let samples = query_client.samples(tenant, policy, text, time, "source=ruler").await?;
                let samples = samples
                    .into_iter()
                    .map(|Sample { labels, value }| TemplateSample { labels: TemplateLabels(labels), value });
                Ok(QueryResult::Samples(samples.collect()))
            }
            ResolvedQuery::Lines { count: 0, .. } => Ok(QueryResult::Lines(Arc::default())),
            ResolvedQuery::Lines { text, range, count } => {
                let mut lines = query_client.lines(tenant, policy, text, *range, *count).await?;
                // A template may cut a line, and the masks of the notification could not recognize a part of a credential.
                credentials::mask_lines(lines.iter_mut().rev());
                Ok(QueryResult::Lines(lines.iter().map(|line| truncated(line, MAX_LINE_BYTES)).collect()))
            }
        }
    }
}

/// Returns the `X-Query-Tags` that identify a rule's query.
fn query_tags(rule: &Rule) -> String {
    let kind = if rule.is_alerting() { "alerting" } else { "recording" };
    let name = rule.name().replace(|c: char| !c.is_alphanumeric(), "_");
    format!("source=ruler,rule_name={name},rule_type={kind}")
}

fn result_bytes(result: &QueryResult) -> usize {
    match result {
        QueryResult::Samples(samples) => samples.iter().map(|sample| series_bytes(&sample.labels.0)).sum(),
        QueryResult::Lines(lines) => lines.iter().map(String::capacity).sum(),
        QueryResult::Failed(error) => error.len(),
    }
}

/// Returns the labels under which a recording rule writes `series`. The rule's labels override those of the series.
pub(crate) fn recorded_labels(rule: &Rule, series: &Labels) -> Labels {
    let mut builder = LabelsBuilder::from_labels(series);
    builder.set("__name__", &rule.record);
    for (name, value) in &rule.labels {
        builder.set(name, value);
    }
    builder.build()
}
