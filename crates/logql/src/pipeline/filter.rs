//! Label filter compilation and evaluation.

use skald_model::{MatchOp, Matcher};

use super::ip::IpMatcher;
use super::labels::{ERROR, EntryState, NameId};
use super::simplify::SimplifiedRegex;
use crate::ast::{Comparison, LabelFilter};
use crate::units;

/// The value of `__error__` when a label value fails to parse.
const LABEL_FILTER_ERROR: &str = "LabelFilterErr";

/// A compiled label filter. The `bool` fields negate the condition.
#[derive(Clone, Debug)]
pub(crate) enum Filter {
    Matcher(NameId, Matcher),
    /// A regex matcher that Loki simplifies to string comparisons.
    Simplified(NameId, bool, SimplifiedRegex),
    /// A matcher on `__error__`, which is stored separately from ordinary labels.
    Error(NameId, Matcher),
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
            LabelFilter::Matcher(m) => {
                let negated = m.op == MatchOp::NotMatch;
                let is_regex = negated || m.op == MatchOp::Match;
                match SimplifiedRegex::parse(&m.value).filter(|_| is_regex) {
                    Some(simplified) => Filter::Simplified(intern(&m.name), negated, simplified),
                    None => Filter::Matcher(intern(&m.name), m.clone()),
                }
            }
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

    /// Returns the filter's label, or `None` for `and`, `or` and `__error__` filters.
    pub(crate) fn single_label(&self) -> Option<NameId> {
        match self {
            Filter::Matcher(id, _)
            | Filter::Simplified(id, ..)
            | Filter::Number(id, ..)
            | Filter::Duration(id, ..)
            | Filter::Bytes(id, ..)
            | Filter::Ip(id, ..) => Some(*id),
            Filter::Error(..) | Filter::And(..) | Filter::Or(..) => None,
        }
    }

    /// Returns `true` for a single-label filter that is known to reject all entries without its label.
    pub(crate) fn requires_label(&self) -> bool {
        match self {
            Filter::Number(..) | Filter::Duration(..) | Filter::Bytes(..) => true,
            Filter::Matcher(_, m) => !m.matches_empty(),
            Filter::Simplified(_, negated, simplified) => simplified.matches("") == *negated,
            Filter::Error(..) | Filter::Ip(..) | Filter::And(..) | Filter::Or(..) => false,
        }
    }

    /// Returns `true` if the filter may set `__error__`, for example on a non-numeric value.
    pub(crate) fn can_set_error(&self) -> bool {
        match self {
            Filter::Matcher(..) | Filter::Simplified(..) | Filter::Error(..) => false,
            Filter::Number(..) | Filter::Duration(..) | Filter::Bytes(..) => true,
            Filter::Ip(..) | Filter::And(..) | Filter::Or(..) => true,
        }
    }

    /// Returns `true` if an entry with an error passes the filter regardless of the label's value.
    pub(crate) fn passes_on_error(&self) -> bool {
        matches!(self, Filter::Number(..) | Filter::Duration(..) | Filter::Bytes(..))
    }

    /// Returns `true` if this single-label filter rejects `value`. Unparsable values pass and set an error.
    pub(crate) fn rejects_value(&self, value: &str) -> bool {
        match self {
            Filter::Number(_, op, operand) => {
                units::parse_go_float(value).is_ok_and(|v| !op.compare(&v, operand))
            }
            Filter::Duration(_, op, operand) => {
                units::parse_go_duration(value).is_ok_and(|v| !op.compare(&v, operand))
            }
            Filter::Bytes(_, op, operand) => {
                units::parse_bytes(value).is_ok_and(|v| !op.compare(&v, operand))
            }
            Filter::Matcher(_, m) => !m.matches(value),
            Filter::Simplified(_, negated, simplified) => simplified.matches(value) == *negated,
            Filter::Error(..) | Filter::Ip(..) | Filter::And(..) | Filter::Or(..) => false,
        }
    }

    /// Returns `true` if this single-label filter sets an error for `value`.
    pub(crate) fn sets_error_on(&self, value: &str) -> bool {
        match self {
            Filter::Number(..) => units::parse_go_float(value).is_err(),
            Filter::Duration(..) => units::parse_go_duration(value).is_err(),
            Filter::Bytes(..) => units::parse_bytes(value).is_err(),
            Filter::Matcher(..) | Filter::Simplified(..) | Filter::Ip(..) => false,
            Filter::Error(..) | Filter::And(..) | Filter::Or(..) => true,
        }
    }

    /// Appends the labels that the filter reads to `out`.
    pub(crate) fn collect_labels(&self, out: &mut Vec<NameId>) {
        match self {
            Filter::And(a, b) | Filter::Or(a, b) => {
                a.collect_labels(out);
                b.collect_labels(out);
            }
            // No parser extracts this label, so requiring it makes parsers scan the whole line for errors.
            Filter::Error(id, _) => out.push(*id),
            other => out.extend(other.single_label()),
        }
    }

    /// Returns `true` if the entry passes. An unparsable label value passes and sets `__error__`.
    pub(crate) fn matches(&self, state: &mut EntryState) -> bool {
        match self {
            Filter::Matcher(id, m) => m.matches(state.get(*id).unwrap_or_default()),
            Filter::Simplified(id, negated, simplified) => {
                simplified.matches(state.get(*id).unwrap_or_default()) != *negated
            }
            Filter::Error(_, m) => m.matches(state.error()),
            Filter::And(a, b) => {
                // No short circuit: the right side may set an error that a later filter observes.
                let left = a.matches(state);
                b.matches(state) && left
            }
            Filter::Or(a, b) => a.matches(state) || b.matches(state),
            // Typed filters reject an entry without the label, but otherwise pass an entry that has an error.
            other if other.single_label().is_some_and(|id| state.get(id).is_none()) => false,
            _ if state.has_error() => true,
            Filter::Number(id, op, operand) => compare(state, *id, *op, operand, units::parse_go_float),
            Filter::Duration(id, op, operand) => compare(state, *id, *op, operand, units::parse_go_duration),
            Filter::Bytes(id, op, operand) => compare(state, *id, *op, operand, units::parse_bytes),
            Filter::Ip(id, negated, ip) => match state.get(*id) {
                Some(text) => ip.is_match(text.as_bytes()) != *negated,
                None => false,
            },
        }
    }
}

fn compare<T: PartialOrd>(
    state: &mut EntryState,
    id: NameId,
    op: Comparison,
    operand: &T,
    parse: impl Fn(&str) -> Result<T, String>,
) -> bool {
    let Some(text) = state.get(id) else { return false };
    match parse(text) {
        Ok(value) => op.compare(&value, operand),
        Err(reason) => {
            state.set_error(LABEL_FILTER_ERROR, Some(&reason));
            true
        }
    }
}
