//! The streams in which Skald records *events*: facts that it derives from a tenant's logs, such as the end of a run.
//!
//! Events are ordinary entries of the tenant's table. Four rules set their streams apart:
//!
//! 1. They have the label [`LABEL`], and match only a [`Selector`] that names it. Clients cannot push such streams.
//! 2. They have the labels of the streams that the event was derived from. A label in which those differ is [`MIXED`].
//! 3. An event that draws on unrelated streams has two versions, each for one [`AUDIENCE`].
//! 4. An event states the times of the entries that it draws on in its field [`sources`](to_sources), so that delete requests find it.
//!
//! # Example
//! ```
//! use skald_model::{Labels, events, label_text::parse_selector};
//!
//! let pods = ["fit-0", "fit-1"].map(|pod| Labels::from_pairs([("team", "a"), ("pod", pod)]));
//! let shared = events::shared_labels(&pods);
//! assert_eq!(shared.to_string(), r#"{pod="__mixed__", team="a"}"#);
//!
//! let stream = Labels::from_pairs(shared.iter().chain([(events::LABEL, events::RUN)]));
//! assert!(!parse_selector(r#"{team="a"}"#)?.matches(stream.as_ref()));
//! assert!(parse_selector(r#"{team="a", __event__="run"}"#)?.matches(stream.as_ref()));
//! # Ok::<(), skald_model::label_text::SelectorError>(())
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

use crate::time::SECOND;
use crate::{LabelPolicy, Labels, Matcher, Selector, TenantId, TimeRange};

/// The label that marks a stream of events. Its value is their kind.
pub const LABEL: &str = "__event__";
/// The kind of the events that record a change in the state of a run.
pub const RUN: &str = "run";
/// The kind of the events that repeat the state of an unfinished run.
pub const RUN_STATUS: &str = "run_status";
/// The kind of the events in which the monitor of runs records its progress.
pub const RUN_MONITOR: &str = "run_monitor";
/// The kind of the events that record that a node is suspect.
pub const NODE: &str = "node";

/// The label that says who sees a version of an event: readers that are [`RESTRICTED`] by a label policy, or [`UNRESTRICTED`] ones.
pub const AUDIENCE: &str = "__audience__";
/// See [`AUDIENCE`].
pub const RESTRICTED: &str = "restricted";
/// See [`AUDIENCE`].
pub const UNRESTRICTED: &str = "unrestricted";

/// The value of a label in which the sources of an event differ, or that only some of them have.
pub const MIXED: &str = "__mixed__";

/// Few events draw on entries that are over this much newer than they are: the start of a long run that was found late, or the end
/// of an old run whose accounting came later.
pub const MAX_LEAD: Duration = Duration::from_hours(24);

/// Matches the streams that hold no events.
pub(crate) static NO_EVENTS: LazyLock<Matcher> = LazyLock::new(|| Matcher::equal(LABEL, ""));

/// Returns `true` for the labels that only Skald may set.
pub fn is_reserved(name: &str) -> bool {
    name == LABEL || name == AUDIENCE
}

/// Returns the labels of an event that was derived from `streams`.
pub fn shared_labels<'a>(streams: impl IntoIterator<Item = &'a Labels>) -> Labels {
    let mut streams = streams.into_iter();
    let mut shared: BTreeMap<_, _> = streams.next().into_iter().flat_map(Labels::iter).collect();
    for labels in streams {
        for (name, value) in &mut shared {
            if labels.get(name) != Some(value) {
                *value = MIXED;
            }
        }
        for (name, _) in labels.iter() {
            shared.entry(name).or_insert(MIXED);
        }
    }
    Labels::from_pairs(shared)
}

/// Returns the policy under which a reader with `policy` sees events: only those of which it may see every source.
///
/// A selector that matches the shared labels, and reads no mixed one, matches each source. Without the second condition,
/// `{container!="vault"}` would match an event that quotes that container.
pub fn policy_for_events(policy: &LabelPolicy, tenant: &TenantId) -> LabelPolicy {
    let mut narrowed = LabelPolicy::default();
    for tenant in tenant.tenants() {
        let own = policy.for_tenant(&tenant);
        for any_of in own.unions() {
            narrowed.restrict(&tenant, any_of.iter().map(without_mixed_labels).collect());
        }

        let hidden = if own.is_unrestricted() { RESTRICTED } else { UNRESTRICTED };
        narrowed.restrict(&tenant, vec![Selector::new(vec![Matcher::not_equal(AUDIENCE, hidden)])]);
    }
    narrowed
}

fn without_mixed_labels(selector: &Selector) -> Selector {
    let names: BTreeSet<_> = selector.matchers.iter().map(|matcher| &*matcher.name).collect();
    let exclusions = names.into_iter().map(|name| Matcher::not_equal(name, MIXED));
    Selector::new(selector.matchers.iter().cloned().chain(exclusions).collect())
}

/// Returns a selector for all events that draw on entries. It has no regular expression.
pub fn derived_selector() -> Selector {
    Selector::new(["", RUN_MONITOR].map(|kind| Matcher::not_equal(LABEL, kind)).into())
}

/// Returns the field `sources` of an event that draws on entries in `range`: the first and the last Unix second, which LogQL can compare.
pub fn to_sources(range: TimeRange) -> [i64; 2] {
    [range.start, range.end.saturating_sub(1)].map(|time| time.div_euclid(SECOND))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::label_text::parse_selector;

    fn stream() -> impl Strategy<Value = Labels> {
        ["[xy]?", "[xy]?"].prop_map(|[a, b]| {
            Labels::from_pairs([("a", &*a), ("b", &*b)].into_iter().filter(|(_, value)| !value.is_empty()))
        })
    }

    fn selector() -> impl Strategy<Value = Selector> {
        let matcher = r#"[ab](=|!=|=~|!~)"(x|y|x\|y|\.\+|\.\*|)""#;
        prop::collection::vec(matcher, 1..3)
            .prop_map(|matchers| parse_selector(&format!("{{{}}}", matchers.join(","))).unwrap())
    }

    fn event(sources: &[Labels]) -> Labels {
        Labels::from_pairs(shared_labels(sources).iter().chain([(LABEL, RUN)]))
    }

    proptest! {
        #[test]
        fn reader_of_an_event_may_read_all_its_sources(
            sources in prop::collection::vec(stream(), 1..4),
            allowed in prop::collection::vec(selector(), 1..3),
        ) {
            let tenant = TenantId::new("t").unwrap();
            let mut policy = LabelPolicy::default();
            policy.restrict(&tenant, allowed);

            let sees_event = policy_for_events(&policy, &tenant).allows(&tenant, event(&sources).as_ref());
            let sees_sources = sources.iter().all(|source| policy.allows(&tenant, source.as_ref()));
            prop_assert!(sees_sources || !sees_event);
            prop_assert!(sources.len() > 1 || sees_sources == sees_event);
        }
    }

    #[test]
    fn each_reader_sees_one_version() {
        let tenant = TenantId::new("t").unwrap();
        for (policy, visible) in [("", UNRESTRICTED), ("t\t{a=\"x\"}", RESTRICTED)] {
            let policy = policy_for_events(&policy.parse().unwrap(), &tenant);
            for audience in [RESTRICTED, UNRESTRICTED] {
                let labels = Labels::from_pairs([("a", "x"), (AUDIENCE, audience)]);
                assert_eq!(policy.allows(&tenant, labels.as_ref()), audience == visible);
            }
        }
    }
}
