//! Logging and distributed tracing.
//!
//! Logs go to standard error as logfmt (`ts=… level=… msg="…" key=value`) or JSON. An event's own fields are
//! followed by those of its enclosing spans, such as tenant and query, and by the trace ID. Traces are
//! exported over OTLP if an endpoint is configured.

mod level;
mod line;
mod otlp;
pub mod propagation;

use std::time::Duration;

use opentelemetry_sdk::trace::SdkTracerProvider;
use prometheus::Registry;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::{Layer as _, util::SubscriberInitExt as _};

pub use level::{AUDIT_TARGET, LogLevel};
pub use line::{Format, Sink};
pub use otlp::{TracingConfig, mark_failed};

use crate::Metric;

/// Logging configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// The minimum level to log: `debug`, `info`, `warn` or `error`.
    pub level: String,
    /// The output format.
    pub format: Format,
}

/// A failure to configure telemetry.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The log level is not recognized.
    #[error("unknown log level {0:?}; expected debug, info, warn or error")]
    InvalidLevel(String),
    /// The OTLP exporter could not be created.
    #[error("failed to create trace exporter for {endpoint} (tracing.endpoint): {reason}")]
    Otlp {
        /// The configured endpoint.
        endpoint: skald_secret::SecretUrl,
        /// The exporter's error message.
        reason: String,
    },
    /// The metrics are already registered, or another subscriber is installed.
    #[error("telemetry is already initialized: {0}")]
    AlreadyInitialized(String),
}

/// The process-wide telemetry. Dropping it does not stop logging. [`Telemetry::shutdown`] flushes traces.
pub struct Telemetry {
    level: LogLevel,
    tracer_provider: Option<SdkTracerProvider>,
}

impl Telemetry {
    /// Installs the global subscriber and panic hook, and the trace exporter if configured. Call this once,
    /// inside the Tokio runtime.
    ///
    /// # Errors
    /// Fails if the level or the endpoint is invalid, or if telemetry is already initialized.
    pub fn start(log: &LogConfig, tracing: &TracingConfig, registry: &Registry) -> Result<Self, Error> {
        let level = LogLevel::new(&log.level)?;
        let messages =
            Metric::new("loki_internal_log_messages_total", "Log messages written by this process.")
                .labels(["level"])
                .register(registry)
                .map_err(|e| Error::AlreadyInitialized(e.to_string()))?;
        let tracer_provider = otlp::provider(tracing)?;

        let lines = line::LineLayer::new(log.format, line::stderr(), &messages).with_filter(level.filter());
        tracing_subscriber::registry()
            .with(tracer_provider.as_ref().map(otlp::layer))
            .with(lines)
            .try_init()
            .map_err(|e| Error::AlreadyInitialized(e.to_string()))?;
        install_panic_hook();

        Ok(Self { level, tracer_provider })
    }

    /// Returns a handle for changing the log level at run time.
    pub fn level(&self) -> LogLevel {
        self.level.clone()
    }

    /// Flushes pending spans, waiting up to `timeout`.
    pub async fn shutdown(self, timeout: Duration) {
        let Some(tracer_provider) = self.tracer_provider else { return };
        let flushed = crate::blocking(move || tracer_provider.shutdown_with_timeout(timeout)).await;
        if let Ok(Err(error)) = flushed {
            tracing::warn!(%error, "failed to flush traces");
        }
    }
}

/// Replaces the default panic output with a log event that includes the source location.
fn install_panic_hook() {
    std::panic::set_hook(Box::new(|info| {
        let message = info.payload_as_str().unwrap_or("no message");
        let location = info.location().map_or_default(ToString::to_string);
        tracing::error!(panic = message, location, "panic");
    }));
}
