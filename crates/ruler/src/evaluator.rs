//! Rule evaluator: runs a rule's query at one timestamp and expands its label and annotation templates.

mod expander;

use std::collections::HashMap;
use std::sync::Arc;

use skald_model::{Error, Kind, LabelPolicy, Labels, LabelsBuilder, Result, TenantId, Timestamp};
use skald_runtime::pool::{Cancellation, WorkPool};

use crate::alerts::AlertCandidate;
use crate::compiled::CompiledRule;
use crate::memory::{Reservation, series_bytes};
use crate::query_client::{NOT_VECTOR_ERROR, QueryClient, Sample};
use crate::rules::{Pairs, Rule};
use crate::template::{ExternalConfig, QueryResult, TemplateLabels, TemplateQuery, TemplateSample};
use expander::Expander;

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
            sample.labels = recorded_labels(&rule.rule, &Pairs::new(), &sample.labels);
            meter.add(series_bytes(&sample.labels))?;
        }
        Ok(RuleOutput::Series(samples))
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
        let result =
            self.query_client.samples(&self.tenant, &self.policy, &rule.rule.expr, time, &tags).await;
        let is_verbatim = |e: &Error| is_retryable(e) || e.message == NOT_VECTOR_ERROR;
        result.map_err(|e| if is_verbatim(&e) { e } else { e.context("rule evaluation failed") })
    }

    /// Runs `expander` to completion on the work pool, and in between the queries that its templates request.
    async fn expand_alerts(
        &self,
        rule: &CompiledRule,
        mut expander: Expander,
        time: Timestamp,
    ) -> Result<Vec<AlertCandidate>> {
        let mut cache = HashMap::new();
        while expander.current_series().is_some() {
            let advance = move |cancellation: &Cancellation| Ok((expander.advance(cancellation)?, expander));
            let ((queries, returned), _) = self.pool.run_for(&self.tenant, advance).await?;
            expander = returned;
            let Some(series) = expander.current_series().cloned() else { break };
            for query in queries {
                let meter = &mut expander.meter;
                let result = self.run_template_query(rule, &series, &query, time, &mut cache, meter).await?;
                expander.query_results.insert(query, result);
            }
        }
        Ok(expander.alerts)
    }

    /// Runs a query requested by a template. `cache` deduplicates queries across the alerts of one rule.
    ///
    /// # Errors
    /// Fails if the result exceeds the memory budget. A failed query is a result.
    async fn run_template_query(
        &self,
        rule: &CompiledRule,
        series: &Labels,
        template_query: &TemplateQuery,
        time: Timestamp,
        cache: &mut HashMap<CacheKey, QueryResult>,
        meter: &mut Meter,
    ) -> Result<QueryResult> {
        let (query, lines) = match (template_query, &rule.line_source) {
            (TemplateQuery::Metric(query), _) => (query.clone(), None),
            (TemplateQuery::Lines(count), Some(source)) => {
                (source.query(series), Some((source.range(time), (*count).min(MAX_LINES))))
            }
            (TemplateQuery::Lines(_), None) => return Ok(QueryResult::Lines(Arc::default())),
        };
        let key = (query.clone(), lines.map(|(_, count)| count));
        if let Some(result) = cache.get(&key) {
            return Ok(result.clone());
        }
        // The text is a key of both the cache and the expansion's results.
        meter.add(2 * query.len())?;
        if cache.len() >= MAX_QUERIES_PER_RULE {
            let message = format!("rule templates exceed the limit of {MAX_QUERIES_PER_RULE} queries");
            return Ok(QueryResult::Failed(message.into()));
        }
        let Self { query_client, tenant, policy, .. } = self;
        let result = match lines {
            None => {
                let samples = query_client.samples(tenant, policy, &query, time, "source=ruler").await;
                let convert = |s: Sample| TemplateSample { labels: TemplateLabels(s.labels), value: s.value };
                samples.map(|samples| QueryResult::Samples(samples.into_iter().map(convert).collect()))
            }
            Some((_, 0)) => Ok(QueryResult::Lines(Arc::default())),
            Some((range, count)) => {
                let lines = query_client.lines(tenant, policy, &query, range, count).await;
                lines.map(|lines| QueryResult::Lines(lines.into_iter().map(truncate_line).collect()))
            }
        };
        let result = result.unwrap_or_else(|error| QueryResult::Failed(error.message.into()));
        meter.add(match &result {
            QueryResult::Samples(samples) => {
                samples.iter().map(|sample| series_bytes(&sample.labels.0)).sum()
            }
            QueryResult::Lines(lines) => lines.iter().map(String::capacity).sum(),
            QueryResult::Failed(error) => error.len(),
        })?;
        cache.insert(key, result.clone());
        Ok(result)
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
        line.shrink_to_fit();
    }
    line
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
