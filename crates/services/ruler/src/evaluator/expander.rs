//! Turns the samples of an alerting rule into alerts, one template at a time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use skald_ingestion_rules::credentials;
use skald_model::{Cancellation, Labels, LabelsBuilder, Result, Timestamp};
use skald_notifications::size::pair_bytes;
use tokio::time::Instant;

use super::Meter;
use crate::alerts::AlertCandidate;
use crate::compiled::CompiledRule;
use crate::memory::{ALERT_COPIES, alert_bytes};
use crate::query_client::Sample;
use crate::template::{Expansion, ExternalConfig, QueryResults, TemplateData, TemplateLabels, TemplateQuery};

/// How long an expansion occupies a thread before it yields to other tenants.
const TIME_SLICE: Duration = Duration::from_millis(10);

/// A resumable expansion of a rule's templates for all of its samples.
pub(super) struct Expander {
    rule: Arc<CompiledRule>,
    external: Arc<ExternalConfig>,
    time: Timestamp,
    /// The remaining samples. The first is in progress.
    samples: VecDeque<Sample>,
    /// The expanded labels of the first sample, followed by its expanded annotations.
    expanded: Vec<(String, String)>,
    /// The bytes that are reserved for `expanded`, in addition to those that `meter` has counted.
    expanded_bytes: usize,
    /// The labels of the series in progress, as templates see them.
    masked_labels: Option<Labels>,
    /// The results of the queries that the next template has requested.
    pub(super) query_results: QueryResults,
    pub(super) meter: Meter,
    /// The finished alerts.
    pub(super) alerts: Vec<AlertCandidate>,
}

impl Expander {
    pub(super) fn new(
        rule: Arc<CompiledRule>,
        external: Arc<ExternalConfig>,
        time: Timestamp,
        samples: Vec<Sample>,
        meter: Meter,
    ) -> Self {
        Self {
            rule,
            external,
            time,
            samples: samples.into(),
            expanded: vec![],
            expanded_bytes: 0,
            query_results: QueryResults::new(),
            meter,
            masked_labels: None,
            alerts: vec![],
        }
    }

    /// Returns the series in progress, or `None` once all alerts are finished.
    pub(super) fn current_series(&self) -> Option<&Labels> {
        self.samples.front().map(|sample| &sample.labels)
    }

    /// Expands templates for one time slice. Stops early to return the queries that a template needs.
    ///
    /// # Errors
    /// Fails if the alerts exceed the memory budget, or on cancellation.
    pub(super) fn advance(&mut self, cancellation: &Cancellation) -> Result<Vec<TemplateQuery>> {
        let rule = self.rule.clone();
        let deadline = Instant::now() + TIME_SLICE;
        while let Some(sample) = self.samples.front().cloned() {
            cancellation.check()?;

            let next_template = rule.labels.iter().chain(&rule.annotations).nth(self.expanded.len());
            if let Some(template) = next_template {
                let masked =
                    self.masked_labels.get_or_insert_with(|| without_named_credentials(sample.labels));
                let labels = TemplateLabels(masked.clone());
                let data =
                    TemplateData { labels, value: sample.value, external: &self.external, now: self.time };
                match data.expand(template, &self.query_results) {
                    Expansion::Text(text) => self.finish_template(&template.name, text)?,
                    Expansion::NeedsQueries(queries) => return Ok(queries),
                }
            } else {
                self.samples.pop_front();
                self.masked_labels = None;
                self.finish_alert(sample)?;
            }

            if Instant::now() >= deadline {
                break;
            }
        }
        Ok(vec![])
    }

    fn finish_template(&mut self, name: &str, text: String) -> Result<()> {
        self.query_results.clear();
        self.expanded_bytes += ALERT_COPIES * pair_bytes(name, &text);
        self.meter.reservation.grow_to(self.meter.bytes + self.expanded_bytes)?;
        self.expanded.push((name.to_owned(), text));
        Ok(())
    }

    fn finish_alert(&mut self, sample: Sample) -> Result<()> {
        let annotations = self.expanded.drain(self.rule.labels.len()..).collect();

        let mut builder = LabelsBuilder::from_labels(&sample.labels);
        // An empty value removes the label.
        builder.set("__name__", "");
        for (name, value) in self.expanded.drain(..) {
            builder.set(&name, &value);
        }
        builder.set("alertname", &self.rule.rule.alert);
        let labels = builder.build();

        self.expanded_bytes = 0;
        self.meter.add(alert_bytes(&labels, &annotations))?;
        self.alerts.push(AlertCandidate { series: sample.labels, labels, annotations, value: sample.value });
        Ok(())
    }
}

/// Masks the labels whose name tells that they are credentials. In the text of a template, their values would be unrecognizable.
fn without_named_credentials(labels: Labels) -> Labels {
    let mut builder = None;
    for (name, value) in labels.iter() {
        if let Some(masked) = credentials::mask_by_name(name, value) {
            builder.get_or_insert_with(|| LabelsBuilder::from_labels(&labels)).set(name, &masked);
        }
    }
    builder.map_or(labels, LabelsBuilder::build)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn templates_see_no_label_that_is_named_as_a_credential() {
        let labels = |password| {
            let mut builder = LabelsBuilder::default();
            builder.set("app", "hunter22").set("db_password", password);
            builder.build()
        };
        assert_eq!(without_named_credentials(labels("hunter22")), labels("<masked>"));
    }
}
