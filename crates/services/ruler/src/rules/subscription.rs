//! A subscription is written as an alerting rule with [`ANNOTATION`], so it has the storage, permissions, ownership and saved state of its group.

use std::time::Duration;

use skald_notifications::{Mode, Subscription};

use super::expression::parse_expression;
use super::{Rule, RuleGroup};

/// Makes a rule a subscription. Its value is a [`Mode`].
pub(crate) const ANNOTATION: &str = "skald_subscription";
/// The namespace of the [built-in group](built_in_group). No stored group can have it.
pub(crate) const BUILT_IN_NAMESPACE: &str = "";
const BUILT_IN_NAME: &str = "runs";
/// The default for a group that has only subscriptions. An evaluation without arrivals makes no query.
pub(crate) const INTERVAL: Duration = Duration::from_secs(15);

impl Rule {
    /// Returns `true` for a subscription, which examines each line as it arrives instead of querying a range of time.
    pub fn is_subscription(&self) -> bool {
        self.mode().is_some()
    }

    /// Returns `None` for an ordinary rule.
    pub(crate) fn subscription(&self) -> Option<Subscription> {
        let mode = self.mode()?;
        let expr = parse_expression(&self.expr).ok()?;
        Subscription::new(self.alert.clone(), mode, expr, self.labels.clone(), self.annotations.clone())
    }

    fn mode(&self) -> Option<Mode> {
        match self.annotations.get(ANNOTATION)?.as_str() {
            "all" => Some(Mode::All),
            "new" => Some(Mode::New),
            _ => None,
        }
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
