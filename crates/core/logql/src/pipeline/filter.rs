//! Label filter compilation and evaluation.

use skald_model::Matcher;

use super::StageError;
use super::ip::{IpMatcher, has_address};
use super::labels::{ERROR, ERROR_DETAILS, EntryState, NameId};
use crate::ast::{Comparison, LabelFilter, Quantity};
use crate::units;

/// The value of `__error__` when a label value fails to parse.
const LABEL_FILTER_ERROR: &str = "LabelFilterErr";

/// A compiled label filter.
///
/// Whether a single-label filter passes depends only on the label's value, so filters can be pushed down and
/// evaluated in any order.
#[derive(Clone, Debug)]
pub(crate) enum Filter {
    Matcher(NameId, Matcher),
    /// A matcher on `__error__`, which is stored separately from ordinary labels.
    Error(NameId, Matcher),
    /// A matcher on `__error_details__`.
    ErrorDetails(NameId, Matcher),
    Compare(NameId, Comparison, Quantity),
    Ip {
        label: NameId,
        negated: bool,
        addresses: IpMatcher,
    },
    And(Box<Filter>, Box<Filter>),
    Or(Box<Filter>, Box<Filter>),
}

impl Filter {
    /// Compiles a filter. Fails if an `ip()` pattern is invalid.
    pub(crate) fn compile(
        filter: &LabelFilter,
        intern: &mut impl FnMut(&str) -> NameId,
    ) -> Result<Self, StageError> {
        Ok(match filter {
            LabelFilter::Matcher(matcher) if &*matcher.name == ERROR => {
                Filter::Error(intern(ERROR), matcher.clone())
            }
            LabelFilter::Matcher(matcher) if &*matcher.name == ERROR_DETAILS => {
                Filter::ErrorDetails(intern(ERROR_DETAILS), matcher.clone())
            }
            LabelFilter::Matcher(matcher) => Filter::Matcher(intern(&matcher.name), matcher.clone()),
            LabelFilter::Compare(name, op, operand) => Filter::Compare(intern(name), *op, *operand),
            LabelFilter::Ip { name, negated, pattern } => {
                Filter::Ip { label: intern(name), negated: *negated, addresses: IpMatcher::new(pattern)? }
            }
            LabelFilter::And(left, right) => {
                Filter::And(Self::compile(left, intern)?.into(), Self::compile(right, intern)?.into())
            }
            LabelFilter::Or(left, right) => {
                Filter::Or(Self::compile(left, intern)?.into(), Self::compile(right, intern)?.into())
            }
        })
    }

    /// Returns the filter's label, or `None` for `and`, `or` and filters on the error labels.
    pub(crate) fn single_label(&self) -> Option<NameId> {
        match self {
            Filter::Matcher(id, _) | Filter::Compare(id, ..) | Filter::Ip { label: id, .. } => Some(*id),
            Filter::Error(..) | Filter::ErrorDetails(..) | Filter::And(..) | Filter::Or(..) => None,
        }
    }

    /// Returns `true` for a single-label filter that is known to reject all entries without its label.
    pub(crate) fn requires_label(&self) -> bool {
        match self {
            Filter::Compare(..) | Filter::Ip { .. } => true,
            Filter::Matcher(_, matcher) => !matcher.matches_empty(),
            Filter::Error(..) | Filter::ErrorDetails(..) | Filter::And(..) | Filter::Or(..) => false,
        }
    }

    /// Returns `true` if this single-label filter rejects `value`. Typed comparisons pass unparsable values.
    pub(crate) fn rejects_value(&self, value: &str) -> bool {
        self.test_value(value.as_bytes()) == Some(false)
    }

    /// Returns whether this single-label filter passes `value`, or `None` if it cannot parse it.
    #[inline]
    pub(crate) fn test_value(&self, value: &[u8]) -> Option<bool> {
        match self {
            Filter::Compare(_, op, operand) => compare(str::from_utf8(value).ok()?, *op, *operand).ok(),
            Filter::Matcher(_, matcher) => Some(matcher.matches_bytes(value)),
            Filter::Ip { negated, addresses, .. } => Some(addresses.is_match(value) != *negated),
            Filter::Error(..) | Filter::ErrorDetails(..) | Filter::And(..) | Filter::Or(..) => None,
        }
    }

    /// Returns the single-label filters that this filter consists of, with their labels.
    pub(crate) fn leaves(&self) -> Vec<(NameId, &Filter)> {
        match self {
            Filter::And(left, right) | Filter::Or(left, right) => [left.leaves(), right.leaves()].concat(),
            leaf => leaf.single_label().map(|id| (id, leaf)).into_iter().collect(),
        }
    }

    /// Appends the labels that the filter reads to `out`.
    pub(crate) fn collect_labels(&self, out: &mut Vec<NameId>) {
        match self {
            Filter::And(left, right) | Filter::Or(left, right) => {
                left.collect_labels(out);
                right.collect_labels(out);
            }
            // A parser stops as soon as it has found all required labels. It never finds an error label as a
            // key, so requiring one makes it scan the whole line and detect any syntax error.
            Filter::Error(id, _) | Filter::ErrorDetails(id, _) => out.push(*id),
            other => out.extend(other.single_label()),
        }
    }

    /// Returns `true` if the entry passes. An unparsable label value passes, and sets `__error__` unless the
    /// entry already has an error.
    pub(crate) fn matches(&self, state: &mut EntryState) -> bool {
        match self {
            Filter::Matcher(id, matcher) => matcher.matches(state.get(*id).unwrap_or_default()),
            Filter::Error(_, matcher) => matcher.matches(state.error()),
            Filter::ErrorDetails(_, matcher) => matcher.matches(state.error_details()),
            Filter::And(left, right) => {
                // No short circuit: the right side may set an error that a later filter observes.
                let left_passes = left.matches(state);
                right.matches(state) && left_passes
            }
            Filter::Or(left, right) => left.matches(state) || right.matches(state),
            Filter::Compare(id, op, operand) => {
                let Some(text) = state.get(*id) else { return false };
                compare(text, *op, *operand).unwrap_or_else(|reason| {
                    if !state.has_error() {
                        state.set_error(LABEL_FILTER_ERROR, Some(&reason.to_string()));
                    }
                    true
                })
            }
            Filter::Ip { label: id, .. } => state.get(*id).is_some_and(|value| !self.rejects_value(value)),
        }
    }

    /// Like [`Self::matches`], but a condition that cannot be evaluated is false: a comparison with a value of another type, or
    /// a matcher on a label that a failed stage may have missed. Filters have no `not`, so the result is certain.
    pub(crate) fn certainly_matches(&self, state: &mut EntryState) -> bool {
        match self {
            Filter::And(left, right) => left.certainly_matches(state) && right.certainly_matches(state),
            Filter::Or(left, right) => left.certainly_matches(state) || right.certainly_matches(state),
            Filter::Matcher(id, _) if state.has_error() && state.get(*id).is_none() => false,
            Filter::Ip { label, .. }
                if !state.get(*label).is_some_and(|value| has_address(value.as_bytes())) =>
            {
                false
            }
            Filter::Compare(id, ..) => {
                state.get(*id).is_some_and(|value| self.test_value(value.as_bytes()) == Some(true))
            }
            Filter::Matcher(..) | Filter::Ip { .. } | Filter::Error(..) | Filter::ErrorDetails(..) => {
                self.matches(state)
            }
        }
    }

    /// Returns `true` if the filter asks for entries that have an error, as `__error__!=""` does.
    pub(crate) fn selects_errors(&self) -> bool {
        match self {
            Filter::Error(_, matcher) | Filter::ErrorDetails(_, matcher) => !matcher.matches_empty(),
            Filter::And(left, right) | Filter::Or(left, right) => {
                left.selects_errors() || right.selects_errors()
            }
            Filter::Matcher(..) | Filter::Compare(..) | Filter::Ip { .. } => false,
        }
    }
}

/// Compares `text` with `operand`. Fails if it cannot be parsed as the same kind of quantity.
#[inline]
fn compare(text: &str, op: Comparison, operand: Quantity) -> Result<bool, units::ParseUnitError> {
    Ok(match operand {
        Quantity::Number(number) => op.compare(&units::parse_go_float(text)?, &number),
        Quantity::Duration(nanos) => op.compare(&units::parse_go_duration(text)?, &nanos),
        Quantity::Bytes(bytes) => op.compare(&units::parse_bytes(text)?, &bytes),
    })
}
