//! A *subscription* tells a channel of occurrences: the lines or the events of runs that match a log query.

use std::collections::BTreeMap;
use std::time::Duration;

use skald_logql::{Expr, canonical};
use skald_model::{Selector, TenantId, events};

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
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) annotations: BTreeMap<String, String>,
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
    pub fn new(
        name: String,
        mode: Mode,
        expr: Expr,
        labels: BTreeMap<String, String>,
        annotations: BTreeMap<String, String>,
    ) -> Option<Self> {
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

    /// Returns the key of the member that must evaluate it, if that matters. The member that monitors the runs of `tenant` has all
    /// subscriptions to them: only it learns that there are runs, and it can drop the duplicates among their notifications.
    pub fn owner_key<'t>(&self, tenant: &'t TenantId) -> Option<&'t str> {
        self.is_for_runs().then(|| skald_monitor::owner_key(tenant))
    }

    /// Returns `true` if its selector admits the events of runs.
    pub(crate) fn is_for_runs(&self) -> bool {
        let mut matchers = self.selector.matchers.iter().filter(|matcher| &*matcher.name == events::LABEL);
        self.selector.names_events() && matchers.all(|matcher| matcher.matches(events::RUN))
    }
}

#[cfg(test)]
mod tests {
    use skald_model::limits::Dialect;

    use super::*;

    #[test]
    fn every_subscription_to_runs_is_placed_with_the_monitor() {
        let tenant = TenantId::new("a").unwrap();
        for (query, is_for_runs) in [
            (r#"{__event__="run", team="a"} | json"#, true),
            (r#"{__event__=~"run|node"}"#, true),
            (r#"{__event__="node"}"#, false),
            (r#"{__event__!="run", app="a"}"#, false),
            (r#"{app="a"}"#, false),
        ] {
            let expr = skald_logql::parse_with(query, Dialect::Loki).unwrap();
            let subscription =
                Subscription::new(String::new(), Mode::All, expr, BTreeMap::new(), BTreeMap::new()).unwrap();
            assert_eq!(
                subscription.owner_key(&tenant),
                is_for_runs.then(|| skald_monitor::owner_key(&tenant)),
                "{query}"
            );
        }
    }
}
