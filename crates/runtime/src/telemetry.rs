//! Logs, their level, and traces.
//!
//! Log lines go to standard error as logfmt (`ts=… level=… msg="…" key=value`) or JSON; fields of the spans around an
//! event (tenant, query) and the trace id follow its own. Traces go out over OTLP when an endpoint is configured.

mod gate;
mod line;
mod otlp;
pub mod propagation;

use std::sync::Arc;
use std::time::Duration;

use opentelemetry_sdk::trace::SdkTracerProvider;
use prometheus::{IntCounterVec, Opts, Registry};
use serde::{Deserialize, Serialize};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::{Layer as _, util::SubscriberInitExt as _};

pub use gate::LogLevel;
pub use line::{Format, Sink};
pub use otlp::Config as TracingConfig;

use crate::Instruments;

/// The settings of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogConfig {
    /// The lowest level that is written: `debug`, `info`, `warn` or `error`.
    pub level: String,
    /// The form of a line.
    pub format: Format,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { level: "info".into(), format: Format::Logfmt }
    }
}

/// The reason why telemetry could not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The level is none of the four.
    #[error("unknown log level {0:?}; expected debug, info, warn or error")]
    Level(String),
    /// The OTLP exporter could not be created.
    #[error("cannot export traces to {endpoint} (tracing.endpoint): {reason}")]
    Otlp {
        /// The address that the exporter should send to.
        endpoint: String,
        /// The reason that the exporter gave.
        reason: String,
    },
    /// Metrics of the same name exist, or another subscriber is installed.
    #[error("telemetry is already running: {0}")]
    Twice(String),
}

/// The telemetry of the process. Logging goes on when it is dropped; [`Telemetry::shutdown`] sends the last traces.
pub struct Telemetry {
    level: LogLevel,
    traces: Option<SdkTracerProvider>,
}

impl Telemetry {
    /// Installs logging and, if configured, tracing for the whole process. Call it once, inside the async runtime.
    ///
    /// # Errors
    /// Fails if the level is unknown, if the endpoint is no address, or at a second call.
    pub fn start(log: &LogConfig, tracing: &TracingConfig, registry: &Registry) -> Result<Self, Error> {
        let level = LogLevel::new(&log.level)?;
        let messages = Instruments(registry)
            .counters("loki_internal_log_messages_total", "Log lines that this process wrote.", &["level"])
            .map_err(|e| Error::Twice(e.to_string()))?;
        let traces = otlp::provider(tracing)?;
        let lines = line::LineLayer::new(log.format, line::stderr(), &messages).with_filter(level.gate());
        tracing_subscriber::registry()
            .with(traces.as_ref().map(otlp::layer))
            .with(lines)
            .try_init()
            .map_err(|e| Error::Twice(e.to_string()))?;
        log_panics();
        Ok(Self { level, traces })
    }

    /// Returns the level of the log, which can be changed while the process runs.
    pub fn level(&self) -> LogLevel {
        self.level.clone()
    }

    /// Sends the traces that are left, for at most `deadline`.
    pub async fn shutdown(self, deadline: Duration) {
        let Some(traces) = self.traces else { return };
        let flushed = crate::blocking(move || traces.shutdown_with_timeout(deadline)).await;
        if let Ok(Err(error)) = flushed {
            tracing::warn!(%error, "the last traces were not sent");
        }
    }
}

/// Writes panics as log lines, with their place, instead of the default text.
fn log_panics() {
    std::panic::set_hook(Box::new(|info| {
        let message = info.payload_as_str().unwrap_or("no message");
        let location = info.location().map(ToString::to_string).unwrap_or_default();
        tracing::error!(panic = message, location, "panic");
    }));
}

/// Creates a dispatcher that writes lines to `sink`, for tests of log lines.
///
/// # Errors
/// Fails if the level is unknown.
pub fn lines_to(sink: Sink, log: &LogConfig) -> Result<(tracing::Dispatch, LogLevel), Error> {
    let level = LogLevel::new(&log.level)?;
    let messages = IntCounterVec::new(Opts::new("messages", "messages"), &["level"])
        .map_err(|e| Error::Twice(e.to_string()))?;
    let lines = line::LineLayer::new(log.format, sink, &messages).with_filter(level.gate());
    Ok((tracing::Dispatch::new(tracing_subscriber::registry().with(lines)), level))
}

/// Creates a sink that collects lines in memory, and returns it with these lines.
pub fn memory_sink() -> (Sink, Arc<parking_lot::Mutex<String>>) {
    let lines = Arc::new(parking_lot::Mutex::new(String::new()));
    let sink = lines.clone();
    (Box::new(move |line| sink.lock().push_str(line)), lines)
}
