//! A *subscription* tells a channel of occurrences: the lines or the events of runs that match a log query.

use std::time::Duration;

use skald_logql::{Expr, canonical};
use skald_model::{Selector, events};

use crate::outbox::Pairs;

/// Which lines a subscription tells of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// New kinds at once, and repeats as a digest.
    All,
    /// Only the kinds that the last week did not have.
    New,
}

/// What somebody wants to hear of.
#[derive(Debug)]
pub struct Subscription {
    pub(crate) name: String,
    pub(crate) mode: Mode,
    pub(crate) query: String,
    pub(crate) selector: Selector,
    pub(crate) labels: Pairs,
    pub(crate) annotations: Pairs,
}

impl Mode {
    /// Returns after how long a quiet a kind is new again.
    pub(crate) fn memory(self) -> Duration {
        Duration::from_hours(if self == Self::All { 1 } else { 7 * 24 })
    }
}

impl Subscription {
    /// Creates a subscription whose notifications get those `labels` and `annotations` that are no templates. Of a metric query, only the
    /// lines that it counts matter. Returns `None` if `expr` reads no lines.
    pub fn new(name: String, mode: Mode, expr: Expr, labels: Pairs, annotations: Pairs) -> Option<Self> {
        let log = match expr {
            Expr::Log(log) => log,
            Expr::Metric(metric) => metric.ranges().next()?.log.clone(),
        };
        Some(Self {
            name,
            mode,
            selector: log.selector.clone(),
            query: canonical(&Expr::Log(log)),
            labels,
            annotations,
        })
    }

    /// Returns `true` if it follows the events of runs.
    pub fn is_for_runs(&self) -> bool {
        self.selector
            .matchers
            .iter()
            .any(|matcher| &*matcher.name == events::LABEL && &*matcher.value == events::RUN)
    }

    /// Returns the query for the events in which a run goes on. Who was told of an incident of the run or of its schedule hears of
    /// those, whatever the filter.
    pub(crate) fn recovery_query(&self) -> String {
        format!(r#"{} |= `"event":"resumed"` or `"corrects":` or `"status":"succeeded"`"#, self.selector)
    }
}
