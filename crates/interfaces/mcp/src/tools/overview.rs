//! The tool `overview`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Deserialize;
use skald_logql::syntax::quote;
use skald_model::TimeRange;

use super::Tool;
use crate::api::{Api, Form};
use crate::error::Result;
use crate::metric::{self, Series};
use crate::response::{Response, Share};
use crate::selection::{Lookback, Selection, SelectionArgs};
use crate::{lines, no_match};

const MAX_SERVICES: usize = 40;
/// The values of this many labels are requested, if they have at most [`MAX_LISTED_CARDINALITY`].
const MAX_LISTED_LABELS: usize = 20;
const MAX_LISTED_CARDINALITY: usize = 10_000;
/// The values of a label are listed until they exceed this length.
const VALUES_BYTES: usize = 160;
const SAMPLED_LINES: usize = 500;

/// Shows what logs exist: their time span, the services with their numbers of lines and errors, the stream labels with
/// values, and the fields. Pass a stream selector to see one service.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Overview {
    #[serde(flatten)]
    selection: SelectionArgs,
}

#[derive(Default)]
struct ServiceCounts {
    lines: u64,
    errors: u64,
    warnings: u64,
}

/// The response of `detected_labels` or `detected_fields`.
#[derive(Deserialize)]
struct Detected {
    #[serde(default, alias = "detectedLabels")]
    fields: Vec<DetectedName>,
}

#[derive(Deserialize)]
struct DetectedName {
    label: String,
    cardinality: usize,
}

impl Tool for Overview {
    async fn run(self, api: &Api<'_>) -> Result<Response> {
        let selection = self.selection.resolve_logs(api, Lookback::Hour).await?;
        let Some(extent) = api.extent(&selection.query, selection.range).await? else {
            return Ok(no_match::explain(api, &selection).await);
        };

        let mut response = selection.respond(api, "lines");
        let counts = write_counts(&mut response, api, &selection, extent).await;
        response.unknown_if_failed("services and their numbers of lines", counts);
        let labels = write_labels(&mut response, api, &selection).await;
        response.unknown_if_failed("labels", labels);
        let fields = write_fields(&mut response, api, &selection).await;
        response.unknown_if_failed("fields", fields);
        Ok(response)
    }
}

async fn write_counts(
    response: &mut Response,
    api: &Api<'_>,
    selection: &Selection,
    extent: TimeRange,
) -> Result<()> {
    let query = format!(
        "sum by (service_name, detected_level) (count_over_time({}\n{}))",
        selection.query,
        metric::window(selection.range)
    );
    let counts = metric::at_end(api, &query, selection.range).await?;
    let total: f64 = counts.series.iter().map(|series| series.sum).sum();

    response.warnings(&counts.warnings);
    response.note(format!("{total} lines, {}.", lines::span(extent.start, extent.end - 1)));
    write_services(response, &counts.series);
    Ok(())
}

fn write_services(response: &mut Response, counts: &[Series]) {
    let mut services = BTreeMap::<&str, ServiceCounts>::new();
    for series in counts {
        let service =
            services.entry(series.labels.get("service_name").map_or("", String::as_str)).or_default();
        service.lines += series.sum as u64;
        match series.labels.get("detected_level").map(String::as_str) {
            Some("error" | "critical" | "fatal") => service.errors += series.sum as u64,
            Some("warn") => service.warnings += series.sum as u64,
            _ => {}
        }
    }
    let mut services: Vec<_> = services.into_iter().collect();
    services.sort_by_key(|(_, counts)| Reverse(counts.lines));

    let mut rows = Vec::new();
    for (name, counts) in services.iter().take(MAX_SERVICES) {
        rows.push(format!("{} {} {} {}", quote(name), counts.lines, counts.errors, counts.warnings));
    }
    response.note(format!("{} services, as service_name LINES ERRORS WARNINGS:", services.len()));
    let shown = response.rows(&rows, Share::Half);
    response.omitted(
        services.len() - shown,
        "services",
        format!(r#"Call count with by=["service_name"] offset={shown}"#),
    );
}

async fn write_labels(response: &mut Response, api: &Api<'_>, selection: &Selection) -> Result<()> {
    let selector = selection.selector.as_deref().unwrap_or_default();
    let detected: Detected =
        api.json("/loki/api/v1/detected_labels", Form::new(selector, selection.range)).await?;
    let labels: Vec<_> = detected.fields.iter().filter(|name| name.label != "service_name").collect();

    let mut rows = Vec::new();
    for DetectedName { label, cardinality } in &labels {
        let mut values = Vec::new();
        if rows.len() < MAX_LISTED_LABELS && *cardinality <= MAX_LISTED_CARDINALITY {
            values = api.label_values(label, selector, selection.range).await?;
        }
        rows.push(format!("{label} ({cardinality}):{}", leading_values(&values)));
    }

    response.note(format!(
        "Other labels of {selector}, with their numbers of values. count with by lists all values:"
    ));
    let shown = response.rows(&rows, Share::Most);
    response.omitted(labels.len() - shown, "labels", "Raise max_tokens, or pass a stream selector");
    Ok(())
}

fn leading_values(values: &[String]) -> String {
    let mut text = String::new();
    for value in values {
        if text.len() > VALUES_BYTES {
            return text + " …";
        }
        text += &format!(" {}", quote(value));
    }
    text
}

async fn write_fields(response: &mut Response, api: &Api<'_>, selection: &Selection) -> Result<()> {
    let form = Form::new(&selection.query, selection.range).with("line_limit", SAMPLED_LINES);
    let detected: Detected = api.json("/loki/api/v1/detected_fields", form).await?;
    let names: Vec<_> = detected.fields.iter().map(|field| field.label.as_str()).collect();

    if !names.is_empty() {
        response.note(format!("Fields in a sample of {SAMPLED_LINES} lines:"));
        response.rows(&[names.join(" ")], Share::Quarter);
    }
    Ok(())
}
