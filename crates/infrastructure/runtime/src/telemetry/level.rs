//! Log level filter that can be changed at run time.
//!
//! In `tracing`, a more verbose level compares as greater: `ERROR < INFO < TRACE`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Level, Metadata};
use tracing_subscriber::layer::{Context, Filter};

use super::Error;

/// The target of events that are logged at every log level.
pub const AUDIT_TARGET: &str = "audit";

/// Levels from least to most verbose. [`LogLevel`] stores an index into this array.
pub(super) const LEVELS: [(&str, Level); 5] = [
    ("error", Level::ERROR),
    ("warn", Level::WARN),
    ("info", Level::INFO),
    ("debug", Level::DEBUG),
    ("trace", Level::TRACE),
];

/// Target prefixes of libraries that log every request or file, with the level they are capped at unless the
/// log level is `trace`.
const NOISY_TARGETS: [(&str, LevelFilter); 14] = [
    ("delta", LevelFilter::WARN),
    ("buoyant", LevelFilter::WARN),
    ("object_store", LevelFilter::WARN),
    ("hyper", LevelFilter::WARN),
    ("h2", LevelFilter::WARN),
    ("tonic", LevelFilter::WARN),
    ("tower", LevelFilter::WARN),
    ("rustls", LevelFilter::WARN),
    ("reqwest", LevelFilter::WARN),
    ("opentelemetry", LevelFilter::WARN),
    ("mio", LevelFilter::WARN),
    ("tokio", LevelFilter::WARN),
    // The Kubernetes client also returns its errors, and the caller logs them.
    ("kube_", LevelFilter::OFF),
    // The MCP library logs client errors, and whole responses, which contain tenants' log lines.
    ("rmcp", LevelFilter::OFF),
];

/// The minimum level to log. Clones share the same value.
#[derive(Clone, Debug)]
pub struct LogLevel(Arc<AtomicU8>);

impl LogLevel {
    /// Parses a level name, ignoring case.
    ///
    /// # Errors
    /// Fails unless `name` is `debug`, `info`, `warn`, `error` or `trace`. Loki has no `trace` level.
    pub fn new(name: &str) -> Result<Self, Error> {
        Ok(Self(Arc::new(AtomicU8::new(parse_level_index(name)?))))
    }

    /// Returns the name of the level.
    pub fn get(&self) -> &'static str {
        let (name, _) = LEVELS[self.index()];
        name
    }

    /// Changes the level for the whole process.
    ///
    /// # Errors
    /// Fails if `name` is not a level. The current level is then unchanged.
    pub fn set(&self, name: &str) -> Result<(), Error> {
        self.0.store(parse_level_index(name)?, Ordering::Relaxed);
        tracing::callsite::rebuild_interest_cache();
        Ok(())
    }

    pub(super) fn filter(&self) -> LogFilter {
        LogFilter(self.clone())
    }

    fn index(&self) -> usize {
        usize::from(self.0.load(Ordering::Relaxed)).min(LEVELS.len() - 1)
    }

    fn level(&self) -> Level {
        let (_, level) = LEVELS[self.index()];
        level
    }
}

fn parse_level_index(name: &str) -> Result<u8, Error> {
    match LEVELS.iter().position(|(candidate, _)| candidate.eq_ignore_ascii_case(name)) {
        Some(index) => Ok(index as u8),
        None => Err(Error::InvalidLevel(name.to_owned())),
    }
}

/// Filters events by level. Spans at `info` and above are always enabled, so that warnings keep their tenant.
pub(super) struct LogFilter(LogLevel);

impl LogFilter {
    fn is_enabled(&self, metadata: &Metadata<'_>) -> bool {
        let level = self.0.level();
        if metadata.is_span() || metadata.target() == AUDIT_TARGET {
            return *metadata.level() <= Level::INFO;
        }

        let noisy = NOISY_TARGETS.iter().find(|(prefix, _)| metadata.target().starts_with(prefix));
        match noisy {
            Some(&(_, cap)) if level < Level::TRACE => *metadata.level() <= cap.min(level.into()),
            _ => *metadata.level() <= level,
        }
    }
}

impl<S> Filter<S> for LogFilter {
    fn enabled(&self, metadata: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        self.is_enabled(metadata)
    }

    fn callsite_enabled(&self, metadata: &'static Metadata<'static>) -> Interest {
        if self.is_enabled(metadata) { Interest::always() } else { Interest::never() }
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::from_level(self.0.level().max(Level::INFO)))
    }
}
