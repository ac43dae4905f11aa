//! Label filter compilation and evaluation.

use skald_model::Matcher;

use super::ip::IpMatcher;
use super::labels::{ERROR, ERROR_DETAILS, EntryState, NameId};
use crate::ast::{Comparison, LabelFilter};
use crate::units;

/// The value of `__error__` when a label value fails to parse.
const LABEL_FILTER_ERROR: &str = "LabelFilterErr";

/// A compiled label filter. The `bool` field of `Ip` negates the condition.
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
    Number(NameId, Comparison, f64),
    /// The duration is in nanoseconds.
    Duration(NameId, Comparison, i64),
    Bytes(NameId, Comparison, u64),
    Ip(NameId, bool, IpMatcher),
    And(Box<Filter>, Box<Filter>),
    Or(Box<Filter>, Box<Filter>),
}

impl Filter {
    /// Compiles a filter. Fails if an `ip()` pattern is invalid.
    pub(crate) fn compile(
        filter: &LabelFilter,
        intern: &mut impl FnMut(&str) -> NameId,
    ) -> Result<Self, String> {
        Ok(match filter {
            LabelFilter::Matcher(m) if &*m.name == ERROR => Filter::Error(intern(ERROR), m.clone()),
            LabelFilter::Matcher(m) if &*m.name == ERROR_DETAILS => {
                Filter::ErrorDetails(intern(ERROR_DETAILS), m.clone())
            }
            LabelFilter::Matcher(m) => Filter::Matcher(intern(&m.name), m.clone()),
            LabelFilter::Number(name, op, v) => Filter::Number(intern(name), *op, *v),
            LabelFilter::Duration(name, op, v) => Filter::Duration(intern(name), *op, *v),
            LabelFilter::Bytes(name, op, v) => Filter::Bytes(intern(name), *op, *v),
            LabelFilter::Ip { name, negated, pattern } => {
                Filter::Ip(intern(name), *negated, IpMatcher::new(pattern)?)
            }
            LabelFilter::And(a, b) => {
                Filter::And(Self::compile(a, intern)?.into(), Self::compile(b, intern)?.into())
            }
            LabelFilter::Or(a, b) => {
                Filter::Or(Self::compile(a, intern)?.into(), Self::compile(b, intern)?.into())
            }
        })
    }

    /// Returns the filter's label, or `None` for `and`, `or` and filters on the error labels.
    pub(crate) fn single_label(&self) -> Option<NameId> {
        match self {
            Filter::Matcher(id, _)
            | Filter::Number(id, ..)
            | Filter::Duration(id, ..)
            | Filter::Bytes(id, ..)
            | Filter::Ip(id, ..) => Some(*id),
            Filter::Error(..) | Filter::ErrorDetails(..) | Filter::And(..) | Filter::Or(..) => None,
        }
    }

    /// Returns `true` for a single-label filter that is known to reject all entries without its label.
    pub(crate) fn requires_label(&self) -> bool {
        match self {
            Filter::Number(..) | Filter::Duration(..) | Filter::Bytes(..) | Filter::Ip(..) => true,
            Filter::Matcher(_, m) => !m.matches_empty(),
            Filter::Error(..) | Filter::ErrorDetails(..) | Filter::And(..) | Filter::Or(..) => false,
        }
    }

    /// Returns `true` if this single-label filter rejects `value`. Typed comparisons pass unparsable values.
    pub(crate) fn rejects_value(&self, value: &str) -> bool {
        self.test_value(value.as_bytes()) == Some(false)
    }

    /// Returns whether this single-label filter passes `value`, or `None` if it cannot parse it.
    pub(crate) fn test_value(&self, value: &[u8]) -> Option<bool> {
        let text = || std::str::from_utf8(value).ok();
        match self {
            Filter::Number(_, op, operand) => {
                units::parse_go_float(text()?).ok().map(|v| op.compare(&v, operand))
            }
            Filter::Duration(_, op, operand) => {
                units::parse_go_duration(text()?).ok().map(|v| op.compare(&v, operand))
            }
            Filter::Bytes(_, op, operand) => {
                units::parse_bytes(text()?).ok().map(|v| op.compare(&v, operand))
            }
            Filter::Matcher(_, m) => Some(m.matches_bytes(value)),
            Filter::Ip(_, negated, ip) => Some(ip.is_match(value) != *negated),
            Filter::Error(..) | Filter::ErrorDetails(..) | Filter::And(..) | Filter::Or(..) => None,
        }
    }

    /// Returns the single-label filters that this filter consists of, with their labels.
    pub(crate) fn leaves(&self) -> Vec<(NameId, &Filter)> {
        match self {
            Filter::And(a, b) | Filter::Or(a, b) => [a.leaves(), b.leaves()].concat(),
            leaf => leaf.single_label().map(|id| (id, leaf)).into_iter().collect(),
        }
    }

    /// Appends the labels that the filter reads to `out`.
    pub(crate) fn collect_labels(&self, out: &mut Vec<NameId>) {
        match self {
            Filter::And(a, b) | Filter::Or(a, b) => {
                a.collect_labels(out);
                b.collect_labels(out);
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
            Filter::Matcher(id, m) => m.matches(state.get(*id).unwrap_or_default()),
            Filter::Error(_, m) => m.matches(state.error()),
            Filter::ErrorDetails(_, m) => m.matches(state.error_details()),
            Filter::And(a, b) => {
                // No short circuit: the right side may set an error that a later filter observes.
                let left = a.matches(state);
                b.matches(state) && left
            }
            Filter::Or(a, b) => a.matches(state) || b.matches(state),
            Filter::Number(id, op, operand) => compare(state, *id, *op, operand, units::parse_go_float),
            Filter::Duration(id, op, operand) => compare(state, *id, *op, operand, units::parse_go_duration),
            Filter::Bytes(id, op, operand) => compare(state, *id, *op, operand, units::parse_bytes),
            Filter::Ip(id, ..) => state.get(*id).is_some_and(|value| !self.rejects_value(value)),
        }
    }
}

fn compare<T: PartialOrd>(
    state: &mut EntryState,
    id: NameId,
    op: Comparison,
    operand: &T,
    parse: impl Fn(&str) -> Result<T, units::ParseUnitError>,
) -> bool {
    let Some(text) = state.get(id) else { return false };
    match parse(text) {
        Ok(value) => op.compare(&value, operand),
        Err(_) if state.has_error() => true,
        Err(reason) => {
            state.set_error(LABEL_FILTER_ERROR, Some(&reason.to_string()));
            true
        }
    }
}
