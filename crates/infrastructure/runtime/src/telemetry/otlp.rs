//! Trace export over OTLP/gRPC.
//!
//! The level of a span says what it is:
//!
//! | Level | Span | Exists |
//! |---|---|---|
//! | `INFO` | A request, whose fields log lines repeat | Always |
//! | `DEBUG` | A background pass, which starts a trace | While traces are exported |
//! | `TRACE` | A step | Within an exported span, so that a poll of the store is no trace |
//!
//! A span must have no field with a line, a label or a query. Events are not exported, because they may quote those.

use std::sync::atomic::{AtomicBool, Ordering};

use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider, SpanData};
use serde::{Deserialize, Serialize};
use skald_secret::SecretUrl;
use tracing::{Level, Metadata, Subscriber};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{FilterExt as _, dynamic_filter_fn, filter_fn};
use tracing_subscriber::registry::LookupSpan;

use super::Error;

/// The environment variables that name the endpoint, in order of precedence.
const ENDPOINT_VARIABLES: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];

/// The `tracing` configuration section.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TracingConfig {
    /// Whether to export traces when an endpoint is configured.
    pub enabled: bool,
    /// The OTLP/gRPC endpoint, for example `http://localhost:4317`.
    ///
    /// Default: `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT`, then `OTEL_EXPORTER_OTLP_ENDPOINT`, otherwise no tracing.
    pub endpoint: SecretUrl,
    /// The fraction of root traces to sample, from 0 to 1. Other traces follow the caller's decision.
    pub sample_ratio: f64,
}

impl Default for TracingConfig {
    fn default() -> Self {
        Self { enabled: true, endpoint: SecretUrl::default(), sample_ratio: 1.0 }
    }
}

impl TracingConfig {
    fn endpoint(&self) -> Option<SecretUrl> {
        if !self.enabled {
            return None;
        }
        if !self.endpoint.is_empty() {
            return Some(self.endpoint.clone());
        }

        ENDPOINT_VARIABLES
            .into_iter()
            .filter_map(crate::env_var)
            .find(|value| !value.is_empty())
            .map(SecretUrl::new)
    }

    /// Checks the endpoint, without connecting to it. Must be called within a runtime.
    ///
    /// # Errors
    /// Fails as the start of telemetry would.
    pub fn verify(&self) -> Result<(), Error> {
        self.exporter().map(drop)
    }

    fn exporter(&self) -> Result<Option<SpanExporter>, Error> {
        let Some(endpoint) = self.endpoint() else { return Ok(None) };
        let exporter = SpanExporter::builder().with_tonic().with_endpoint(endpoint.expose()).build();
        exporter.map(Some).map_err(|e| {
            let reason = e.to_string().replace(endpoint.expose(), &endpoint.to_string());
            Error::Otlp { endpoint, reason }
        })
    }
}

pub(super) fn provider(config: &TracingConfig) -> Result<Option<SdkTracerProvider>, Error> {
    let Some(exporter) = config.exporter()? else { return Ok(None) };

    let name = crate::env_var("OTEL_SERVICE_NAME").unwrap_or_else(|| "skald".into());
    let resource = Resource::builder()
        .with_service_name(name)
        .with_attribute(KeyValue::new(
            "service.instance.id",
            format!("{}/{}", crate::host_name(), std::process::id()),
        ))
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .build();

    let sampler = Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(config.sample_ratio)));
    let provider = SdkTracerProvider::builder()
        .with_batch_exporter(WarningExporter { exporter, is_failing: AtomicBool::new(false) })
        .with_resource(resource)
        .with_sampler(sampler)
        .build();
    Ok(Some(provider))
}

/// Logs the start of each outage of the receiver.
#[derive(Debug)]
struct WarningExporter {
    exporter: SpanExporter,
    is_failing: AtomicBool,
}

impl opentelemetry_sdk::trace::SpanExporter for WarningExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let result = self.exporter.export(batch).await;
        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        if result.is_err() && !was_failing {
            // The error may quote credentials in the endpoint.
            tracing::warn!("failed to export traces; check that tracing.endpoint accepts OTLP over gRPC");
        }
        result
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}

/// Gives `span` the status of an error. It gets no message, which might quote a line.
pub fn mark_failed(span: &tracing::Span) {
    span.set_status(opentelemetry::trace::Status::error(""));
}

/// Creates the layer that exports spans from Skald's crates. Library spans are excluded, including those of
/// the exporter's own connection.
pub(super) fn layer<S>(provider: &SdkTracerProvider) -> impl Layer<S>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let has_context = dynamic_filter_fn(|metadata, context| {
        *metadata.level() != Level::TRACE || context.lookup_current().is_some()
    });
    tracing_opentelemetry::layer()
        .with_tracer(provider.tracer("skald"))
        .with_filter(filter_fn(is_skald_span).and(has_context))
}

fn is_skald_span(metadata: &Metadata<'_>) -> bool {
    metadata.target().starts_with("skald") && metadata.is_span()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disabled_config_has_no_provider() {
        let disabled = TracingConfig {
            enabled: false,
            endpoint: "http://localhost:4317".into(),
            ..TracingConfig::default()
        };
        assert!(provider(&disabled).unwrap().is_none());
    }
}
