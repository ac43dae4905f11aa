//! Compares policies with each other and with selectors, without reading streams.
//!
//! A label policy limits the streams that a caller may read. It is a list of *clauses*, each a union of selectors, and
//! it allows a stream that matches at least one selector of every clause. One policy *contains* another if it allows
//! every stream that the other allows.
//!
//! Containment is decided by syntax, so it is sound but not complete: `{a=~"x|y"}` contains `{a="x"}`, but not
//! `{a=~"y|x"}`.

use super::{Clause, LabelPolicy};
use crate::matcher::{MatchOp, Matcher, Selector};
use crate::tenant::TenantId;

impl LabelPolicy {
    /// Returns `true` if this policy provably allows every stream of `tenant` that `other` allows.
    pub fn contains(&self, tenant: &TenantId, other: &Self) -> bool {
        self.tenant_clauses(tenant)
            .all(|outer| other.tenant_clauses(tenant).any(|inner| outer.contains(inner)))
    }

    /// Returns `true` if this policy provably allows every stream of `tenant` that `selector` matches.
    pub fn contains_selector(&self, tenant: &TenantId, selector: &Selector) -> bool {
        self.tenant_clauses(tenant).all(|clause| union_contains(&clause.any_of, selector))
    }

    /// Returns selectors whose union is the allowed part of what `selector` matches in `tenant`, or `None` if
    /// that takes more than `max` selectors. The policy [contains](Self::contains_selector) each of them.
    pub fn intersect(&self, tenant: &TenantId, selector: &Selector, max: usize) -> Option<Vec<Selector>> {
        let mut parts = vec![selector.clone()];
        for clause in self.tenant_clauses(tenant) {
            let mut narrowed = Vec::new();
            for part in parts {
                if union_contains(&clause.any_of, &part) {
                    narrowed.push(part);
                } else {
                    narrowed.extend(clause.any_of.iter().filter_map(|allowed| conjunction(&part, allowed)));
                }
                if narrowed.len() > max {
                    return None;
                }
            }
            parts = narrowed;
        }
        Some(parts)
    }

    /// Estimates the heap memory of the policy in bytes, including compiled regular expressions.
    pub fn memory_bytes(&self) -> usize {
        self.unions().flatten().flat_map(|selector| &selector.matchers).map(Matcher::memory_bytes).sum()
    }
}

impl Clause {
    fn contains(&self, inner: &Clause) -> bool {
        inner.any_of.iter().all(|selector| union_contains(&self.any_of, selector))
    }
}

/// Returns `true` if one of `any_of` provably matches every stream that `selector` matches.
fn union_contains(any_of: &[Selector], selector: &Selector) -> bool {
    any_of.iter().any(|outer| outer.matchers.iter().all(|matcher| implies(selector, matcher)))
}

/// Returns `true` if every stream that `selector` matches provably satisfies `matcher`.
fn implies(selector: &Selector, matcher: &Matcher) -> bool {
    selector.matchers.contains(matcher)
        || fixed_value(selector, &matcher.name).is_some_and(|value| matcher.matches(value))
}

/// Returns the selector for the streams that match both, or `None` if there are provably none.
fn conjunction(first: &Selector, second: &Selector) -> Option<Selector> {
    let additional = second.matchers.iter().filter(|matcher| !implies(first, matcher));
    let both = Selector {
        matchers: first.matchers.iter().chain(additional).cloned().collect(),
        policy: first.policy.clone(),
        includes_events: first.includes_events,
    };
    if is_contradictory(&both) { None } else { Some(both) }
}

/// Returns `true` if a matcher rejects the value that another one requires.
fn is_contradictory(selector: &Selector) -> bool {
    selector
        .matchers
        .iter()
        .any(|matcher| fixed_value(selector, &matcher.name).is_some_and(|value| !matcher.matches(value)))
}

/// Returns the value that `selector` requires of the label `name` with `=`.
fn fixed_value<'s>(selector: &'s Selector, name: &str) -> Option<&'s str> {
    selector.matchers.iter().find(|m| m.op == MatchOp::Equal && *m.name == *name).map(|m| &*m.value)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::labels::Labels;

    const VALUES: [&str; 3] = ["", "x", "y"];

    fn tenant() -> TenantId {
        TenantId::new("t").unwrap()
    }

    fn selector() -> impl Strategy<Value = Selector> {
        let operators = vec![MatchOp::Equal, MatchOp::NotEqual, MatchOp::Match, MatchOp::NotMatch];
        let matcher = (select(vec!["a", "b"]), select(operators), select(vec!["", "x", "y", "x|y"]))
            .prop_map(|(name, op, value)| Matcher::new(name, op, value).unwrap());
        prop::collection::vec(matcher, 1..3).prop_map(Selector::new)
    }

    fn policy() -> impl Strategy<Value = LabelPolicy> {
        prop::collection::vec(prop::collection::vec(selector(), 0..3), 0..3).prop_map(|clauses| {
            let mut policy = LabelPolicy::default();
            for any_of in clauses.into_iter() {
                policy.restrict(&tenant(), any_of);
            }
            policy
        })
    }

    fn streams() -> impl Iterator<Item = Labels> {
        VALUES.into_iter().flat_map(|a| VALUES.map(|b| Labels::from_pairs([("a", a), ("b", b)])))
    }

    proptest! {
        #[test]
        fn containment_is_sound(outer in policy(), inner in policy(), selector in selector()) {
            let tenant = tenant();
            for stream in streams().filter(|stream| !outer.allows(&tenant, stream.as_ref())) {
                prop_assert!(!(outer.contains(&tenant, &inner) && inner.allows(&tenant, stream.as_ref())));
                prop_assert!(!(outer.contains_selector(&tenant, &selector) && selector.matches(stream.as_ref())));
            }
            let mut narrower = outer.clone();
            narrower.restrict(&tenant, vec![selector]);
            prop_assert!(outer.contains(&tenant, &outer) && outer.contains(&tenant, &narrower));
        }

        #[test]
        fn intersection_is_exact(policy in policy(), selector in selector()) {
            let tenant = tenant();
            let parts = policy.intersect(&tenant, &selector, usize::MAX).unwrap();
            prop_assert!(parts.iter().all(|part| policy.contains_selector(&tenant, part)));
            for stream in streams() {
                let expected = selector.matches(stream.as_ref()) && policy.allows(&tenant, stream.as_ref());
                prop_assert_eq!(parts.iter().any(|part| part.matches(stream.as_ref())), expected);
            }
        }
    }
}
