//! Builds the selectors of groups and rules.

use skald_model::{Matcher, Selector};

/// Returns the streams of `selector` whose label `name` has `value`, which `selector` must allow.
pub(super) fn narrow(selector: &Selector, name: &str, value: &str) -> Selector {
    let others = selector.matchers.iter().filter(|matcher| *matcher.name != *name).cloned();
    Selector::new(others.chain([Matcher::equal(name, value)]).collect())
}

/// Removes the matchers on internal labels, such as `__tenant_id__`, which configurations do not see.
pub(super) fn without_internal_labels(selector: &Selector) -> Selector {
    Selector::new(selector.matchers.iter().filter(|m| !m.name.starts_with("__")).cloned().collect())
}
