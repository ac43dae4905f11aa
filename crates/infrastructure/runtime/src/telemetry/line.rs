//! Tracing layer that formats events as logfmt or JSON lines.

use std::fmt::{self, Write as _};
use std::io::Write as _;
use std::sync::OnceLock;

use opentelemetry::trace::TraceContextExt as _;
use prometheus::{IntCounter, IntCounterVec};
use serde::{Deserialize, Serialize};
use tracing::dispatcher::WeakDispatch;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Dispatch, Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

use super::level::LEVELS;

/// The log output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// `ts=… level=… msg="…" key=value`
    #[default]
    Logfmt,
    /// `{"ts":"…","level":"…","msg":"…","key":"value"}`
    Json,
}

/// Receives formatted lines, including the trailing newline.
pub type Sink = Box<dyn Fn(&str) + Send + Sync>;

/// Returns a sink that writes to standard error. Ignores write errors, having nowhere to report them.
pub(super) fn stderr() -> Sink {
    Box::new(|line| {
        let _ = std::io::stderr().lock().write_all(line.as_bytes());
    })
}

/// Writes each event as one line, with the fields of its enclosing spans.
pub(super) struct LineLayer {
    format: Format,
    sink: Sink,
    /// Lines written per level, in the order of [`LEVELS`].
    counters: [IntCounter; LEVELS.len()],
    /// Used to look up trace IDs. Set when the layer is installed.
    dispatch: OnceLock<WeakDispatch>,
}

/// A span's fields, stored in its extensions.
struct SpanFields(Vec<(&'static str, Value)>);

enum Value {
    String(String),
    /// Numbers and booleans, which need no quotes.
    Literal(String),
}

impl Value {
    fn is_empty(&self) -> bool {
        matches!(self, Value::String(text) if text.is_empty())
    }
}

#[derive(Default)]
struct EventFields {
    message: String,
    fields: Vec<(&'static str, Value)>,
}

impl LineLayer {
    pub(super) fn new(format: Format, sink: Sink, messages: &IntCounterVec) -> Self {
        let counters = LEVELS.map(|(level, _)| messages.with_label_values(&[level]));
        Self { format, sink, counters, dispatch: OnceLock::new() }
    }

    /// Returns the trace ID of `span` if traces are exported.
    fn trace_id(&self, span: &Id) -> Option<String> {
        let dispatch = self.dispatch.get()?.upgrade()?;
        let context = tracing_opentelemetry::get_otel_context(span, &dispatch)?;
        let span_context = context.span().span_context().clone();
        span_context.is_valid().then(|| span_context.trace_id().to_string())
    }
}

impl<S> Layer<S> for LineLayer
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    fn on_register_dispatch(&self, subscriber: &Dispatch) {
        let _ = self.dispatch.set(subscriber.downgrade());
    }

    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        let mut collected = EventFields::default();
        attributes.record(&mut collected);
        span.extensions_mut().insert(SpanFields(collected.fields));
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        let mut collected = EventFields::default();
        values.record(&mut collected);
        if let Some(SpanFields(fields)) = span.extensions_mut().get_mut() {
            fields.retain(|(name, _)| collected.fields.iter().all(|(new, _)| new != name));
            fields.append(&mut collected.fields);
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let level = level_index(*event.metadata().level());
        self.counters[level].inc();

        let mut collected = EventFields::default();
        event.record(&mut collected);

        let mut line = Line::new(self.format);
        line.write_string("ts", &current_time());
        let (level_name, _) = LEVELS[level];
        line.write_string("level", level_name);
        line.write_quoted("msg", &collected.message);
        for (key, value) in &collected.fields {
            line.write_value(key, value);
        }

        let trace_id = context.event_span(event).and_then(|span| self.trace_id(&span.id()));
        if let Some(scope) = context.event_scope(event) {
            for span in scope.from_root() {
                if let Some(fields) = span.extensions().get() {
                    line.write_span_fields(fields, trace_id.as_deref());
                }
            }
        }
        if let Some(trace_id) = trace_id {
            line.write_string("trace_id", &trace_id);
        }

        (self.sink)(&line.finish());
    }
}

/// Returns the position of `level` in [`LEVELS`].
fn level_index(level: Level) -> usize {
    match level {
        Level::ERROR => 0,
        Level::WARN => 1,
        Level::INFO => 2,
        Level::DEBUG => 3,
        Level::TRACE => 4,
    }
}

fn current_time() -> String {
    let mut time = String::new();
    // Writing to a `String` cannot fail.
    let _ = SystemTime.format_time(&mut Writer::new(&mut time));
    time
}

impl Visit for EventFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            let _ = write!(self.message, "{value:?}");
        } else {
            self.fields.push((field.name(), Value::String(format!("{value:?}"))));
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" {
            self.message.push_str(value);
        } else {
            self.fields.push((field.name(), Value::String(value.to_owned())));
        }
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        let mut text = value.to_string();
        let mut source = value.source();
        while let Some(cause) = source {
            let _ = write!(text, ": {cause}");
            source = cause.source();
        }
        self.fields.push((field.name(), Value::String(text)));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.fields.push((field.name(), Value::Literal(value.to_string())));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.fields.push((field.name(), Value::Literal(value.to_string())));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.fields.push((field.name(), Value::Literal(value.to_string())));
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        // JSON cannot represent infinity or NaN as numbers.
        let text = value.to_string();
        let value = if value.is_finite() { Value::Literal(text) } else { Value::String(text) };
        self.fields.push((field.name(), value));
    }
}

/// Builds one log line. Newlines in values are escaped, so an event never spans lines.
struct Line {
    format: Format,
    out: String,
}

impl Line {
    fn new(format: Format) -> Self {
        Self { format, out: String::with_capacity(256) }
    }

    /// Writes the fields that are not empty. The exported trace ID overrides a `trace_id` field, because it is
    /// the one that users search for.
    fn write_span_fields(&mut self, fields: &SpanFields, exported_trace_id: Option<&str>) {
        for (key, value) in &fields.0 {
            let is_overridden = exported_trace_id.is_some() && *key == "trace_id";
            if !value.is_empty() && !is_overridden {
                self.write_value(key, value);
            }
        }
    }

    fn write_key(&mut self, key: &str) {
        match self.format {
            Format::Logfmt => {
                if !self.out.is_empty() {
                    self.out.push(' ');
                }
                self.out.push_str(key);
                self.out.push('=');
            }
            Format::Json => {
                self.out.push(if self.out.is_empty() { '{' } else { ',' });
                escape(&mut self.out, key);
                self.out.push(':');
            }
        }
    }

    fn write_value(&mut self, key: &str, value: &Value) {
        match value {
            Value::Literal(text) => {
                self.write_key(key);
                self.out.push_str(text);
            }
            Value::String(text) => self.write_string(key, text),
        }
    }

    /// Writes a string field. In logfmt it is quoted only if necessary.
    fn write_string(&mut self, key: &str, text: &str) {
        let is_bare = !text.is_empty()
            && text.chars().all(|c| !c.is_whitespace() && !c.is_control() && !matches!(c, '"' | '=' | '\\'));
        if self.format == Format::Logfmt && is_bare {
            self.write_key(key);
            self.out.push_str(text);
        } else {
            self.write_quoted(key, text);
        }
    }

    fn write_quoted(&mut self, key: &str, text: &str) {
        self.write_key(key);
        escape(&mut self.out, text);
    }

    fn finish(mut self) -> String {
        self.out.push_str(if self.format == Format::Json { "}\n" } else { "\n" });
        self.out
    }
}

/// Writes `text` as a JSON string, which is also the syntax of quoted logfmt values.
fn escape(out: &mut String, text: &str) {
    out.push('"');
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            c if c.is_control() => {
                let _ = write!(out, "\\u{:04x}", c as u32);
            }
            c => out.push(c),
        }
    }
    out.push('"');
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use prometheus::Opts;
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::super::{LogConfig, LogLevel};
    use super::*;

    /// Creates a dispatcher that logs to `sink`.
    fn dispatch_to_sink(sink: Sink, log: &LogConfig) -> (Dispatch, LogLevel) {
        let level = LogLevel::new(&log.level).unwrap();
        let messages = IntCounterVec::new(Opts::new("messages", "messages"), &["level"]).unwrap();
        let lines = LineLayer::new(log.format, sink, &messages).with_filter(level.filter());
        (Dispatch::new(tracing_subscriber::registry().with(lines)), level)
    }

    /// Returns an in-memory sink and the buffer that it appends to.
    fn memory_sink() -> (Sink, Arc<Mutex<String>>) {
        let lines = Arc::new(Mutex::new(String::new()));
        let sink = lines.clone();
        (Box::new(move |line| sink.lock().push_str(line)), lines)
    }

    #[track_caller]
    fn check(format: Format, log: impl FnOnce(), expected: &str) {
        let (sink, lines) = memory_sink();
        let (dispatch, _) = dispatch_to_sink(sink, &LogConfig { level: "info".into(), format });
        tracing::dispatcher::with_default(&dispatch, log);
        let lines = lines.lock();
        // Skip the timestamp, which differs between runs.
        let rest: Vec<_> = lines.lines().map(|l| &l[l.find("level").unwrap()..]).collect();
        assert_eq!(rest.join("\n"), expected);
    }

    #[test]
    fn logfmt_quotes_only_when_needed() {
        check(
            Format::Logfmt,
            || {
                tracing::info!(
                    n = 3,
                    path = "/a/b",
                    empty = "",
                    text = "two words",
                    "it went \"well\"\nreally"
                );
            },
            r#"level=info msg="it went \"well\"\nreally" n=3 path=/a/b empty="" text="two words""#,
        );
    }

    #[test]
    fn formats_json() {
        check(
            Format::Json,
            || tracing::warn!(n = 3, ok = true, ratio = f64::NAN, "odd"),
            r#"level":"warn","msg":"odd","n":3,"ok":true,"ratio":"NaN"}"#,
        );
    }

    #[test]
    fn appends_span_fields() {
        check(
            Format::Logfmt,
            || {
                let outer = tracing::info_span!(
                    "request",
                    tenant = "team-a",
                    trace_id = "",
                    query = tracing::field::Empty
                );
                let _outer = outer.enter();
                outer.record("query", "{a=1}");
                let inner = tracing::info_span!("task", block = 7);
                inner.in_scope(|| tracing::error!(error = "broken", "failed to read block"));
            },
            r#"level=error msg="failed to read block" error=broken tenant=team-a query="{a=1}" block=7"#,
        );
    }

    #[test]
    fn changes_level_at_run_time() {
        let (sink, lines) = memory_sink();
        let (dispatch, level) =
            dispatch_to_sink(sink, &LogConfig { level: "warn".into(), format: Format::Logfmt });
        tracing::dispatcher::with_default(&dispatch, || {
            let log = |text: &str| tracing::debug!(text, "said");
            log("too early");
            level.set("debug").unwrap();
            log("now");
            assert!(level.set("loud").is_err());
            level.set("error").unwrap();
            log("too late");
        });
        assert_eq!(level.get(), "error");
        assert!(lines.lock().contains("text=now") && lines.lock().lines().count() == 1);
    }

    #[test]
    fn formats_error_chain() {
        #[derive(Debug, thiserror::Error)]
        #[error("outer")]
        struct Outer(#[source] std::io::Error);
        let error = Outer(std::io::Error::other("inner"));
        check(
            Format::Logfmt,
            || tracing::error!(error = &error as &(dyn std::error::Error + 'static), "failed"),
            r#"level=error msg="failed" error="outer: inner""#,
        );
    }
}
