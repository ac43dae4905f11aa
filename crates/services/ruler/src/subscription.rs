//! A *subscription* tells a channel of occurrences: the lines or the events of runs that match a log query.
//!
//! ```text
//! feed ─► backlog ─► occurrences ─► ledger ─► references ─► outbox ─► text
//!         (where)    (of which kind) (is it news)                     (when it is sent)
//! ```
//!
//! It is written as an alerting rule with [`ANNOTATION`], so it has the storage, permissions, ownership and saved state of its group.

mod ledger;
mod occurrence;
pub(crate) mod render;
mod schedule;

use std::time::Duration;

use skald_logql::{Expr, canonical};
use skald_model::{Selector, events};

pub(crate) use self::ledger::{Ledger, Reference};
pub(crate) use self::occurrence::{Occurrence, has_precedent};
use crate::rules::{Rule, RuleGroup, parse_expression};

/// Makes a rule a subscription. Its value is a [`Mode`].
pub(crate) const ANNOTATION: &str = "skald_subscription";
/// The namespace of the [built-in group](built_in_group). No stored group can have it.
pub(crate) const BUILT_IN_NAMESPACE: &str = "";
pub(crate) const BUILT_IN_NAME: &str = "runs";
/// The default for a group that has only subscriptions. An evaluation without arrivals makes no query.
pub(crate) const INTERVAL: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// New kinds at once, and repeats as a digest.
    All,
    /// Only the kinds that the last week did not have.
    New,
}

#[derive(Debug)]
pub(crate) struct Subscription {
    pub(crate) mode: Mode,
    pub(crate) query: String,
    pub(crate) selector: Selector,
}

impl Mode {
    pub(crate) fn for_rule(rule: &Rule) -> Option<Self> {
        match rule.annotations.get(ANNOTATION)?.as_str() {
            "all" => Some(Self::All),
            "new" => Some(Self::New),
            _ => None,
        }
    }

    /// Returns after how long a quiet a kind is new again.
    fn memory(self) -> Duration {
        Duration::from_hours(if self == Self::All { 1 } else { 7 * 24 })
    }
}

impl Subscription {
    /// Returns `None` for an ordinary rule.
    pub(crate) fn for_rule(rule: &Rule) -> Option<Self> {
        Self::new(Mode::for_rule(rule)?, &rule.expr)
    }

    /// Of a metric query, only the lines that it counts matter.
    fn new(mode: Mode, expr: &str) -> Option<Self> {
        let log = match parse_expression(expr).ok()? {
            Expr::Log(log) => log,
            Expr::Metric(metric) => metric.ranges().next()?.log.clone(),
        };
        Some(Self { mode, selector: log.selector.clone(), query: canonical(&Expr::Log(log)) })
    }

    pub(crate) fn is_for_runs(&self) -> bool {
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

/// Returns the group that tells the default channel of each incident. No other rule affects it: if one tells that channel of the same
/// event, the dispatcher drops whichever notification comes second.
pub(crate) fn built_in_group() -> RuleGroup {
    let rule = Rule {
        alert: "Problems of runs".to_owned(),
        expr: r#"{__event__="run"} |= `"incident":`"#.to_owned(),
        annotations: [(ANNOTATION.to_owned(), "all".to_owned())].into(),
        ..Rule::default()
    };
    RuleGroup {
        name: BUILT_IN_NAME.to_owned(),
        // It is created after the tenant's first event.
        query_offset: Some(Duration::from_mins(10)),
        rules: vec![rule],
        ..RuleGroup::default()
    }
}
