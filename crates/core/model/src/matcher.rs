//! Label matchers and selectors.

use std::fmt;

use skald_regex::{Mode, Regex, RegexBudget, RegexError};

use crate::events;
use crate::label_policy::LabelPolicy;
use crate::labels::{LabelsRef, write_go_quoted};

/// The four operators of a label matcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MatchOp {
    /// `=`
    Equal,
    /// `!=`
    NotEqual,
    /// `=~`
    Match,
    /// `!~`
    NotMatch,
}

impl MatchOp {
    /// Returns the operator's LogQL syntax.
    pub fn as_str(self) -> &'static str {
        match self {
            MatchOp::Equal => "=",
            MatchOp::NotEqual => "!=",
            MatchOp::Match => "=~",
            MatchOp::NotMatch => "!~",
        }
    }

    /// Parses an operator. The inverse of [`MatchOp::as_str`].
    pub fn parse(text: &str) -> Option<Self> {
        [MatchOp::Equal, MatchOp::NotEqual, MatchOp::Match, MatchOp::NotMatch]
            .into_iter()
            .find(|op| op.as_str() == text)
    }
}

/// A label matcher. A missing label is treated as empty.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Matcher {
    /// Label name.
    pub name: Box<str>,
    /// Operator.
    pub op: MatchOp,
    /// The literal value or the regex source.
    pub value: Box<str>,
    regex: Option<Regex>,
}

impl Matcher {
    /// Creates a matcher.
    ///
    /// # Errors
    /// Fails if `op` is a regex operator and `value` is not a valid regular expression.
    pub fn new(name: &str, op: MatchOp, value: &str) -> Result<Self, RegexError> {
        Self::with_budget(name, op, value, &mut RegexBudget::standalone())
    }

    /// Creates the matcher `name="value"`.
    pub fn equal(name: &str, value: &str) -> Self {
        Self { name: name.into(), op: MatchOp::Equal, value: value.into(), regex: None }
    }

    /// Creates the matcher `name!="value"`.
    pub fn not_equal(name: &str, value: &str) -> Self {
        Self { op: MatchOp::NotEqual, ..Self::equal(name, value) }
    }

    /// Creates a matcher and charges its regex to the query's `budget`.
    ///
    /// # Errors
    /// Fails like [`Matcher::new`], or if the budget is exceeded.
    pub fn with_budget(
        name: &str,
        op: MatchOp,
        value: &str,
        budget: &mut RegexBudget,
    ) -> Result<Self, RegexError> {
        let regex = match op {
            MatchOp::Equal | MatchOp::NotEqual => None,
            MatchOp::Match | MatchOp::NotMatch => Some(budget.compile(value, Mode::Anchored)?),
        };
        Ok(Self { name: name.into(), op, value: value.into(), regex })
    }

    /// Returns the expression of a regex operator.
    pub fn regex(&self) -> Option<&Regex> {
        self.regex.as_ref()
    }

    /// Returns `true` if `value` matches. Pass `""` for a missing label.
    pub fn matches(&self, value: &str) -> bool {
        self.matches_bytes(value.as_bytes())
    }

    /// Like [`Self::matches`], for a value whose UTF-8 validation the caller wants to skip.
    #[inline]
    pub fn matches_bytes(&self, value: &[u8]) -> bool {
        match (&self.regex, self.op) {
            (Some(regex), MatchOp::Match) => regex.is_match(value),
            (Some(regex), _) => !regex.is_match(value),
            (None, MatchOp::Equal) => value == self.value.as_bytes(),
            (None, _) => value != self.value.as_bytes(),
        }
    }

    /// Returns `true` if a stream without the label matches.
    pub fn matches_empty(&self) -> bool {
        self.matches("")
    }

    /// Estimates the memory of the matcher in bytes, including its compiled regex.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self.name.len()
            + self.value.len()
            + self.regex.as_ref().map_or(0, Regex::memory_bytes)
    }
}

impl fmt::Display for Matcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.name, self.op.as_str())?;
        write_go_quoted(f, &self.value)
    }
}

/// A conjunction of label matchers, within a label policy. The default matches every stream of logs.
///
/// Every read selects its streams with a selector, so this is where a policy is enforced, and where [`events`] are
/// hidden. Code that evaluates a selector must use [`Self::matches`] or [`Self::evaluate`], or handle both
/// [`Self::conjuncts`] and the policy. The policy is part of the hash and of the printed form, and so of cache keys
/// and remote calls.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Selector {
    /// The matchers, in source order.
    pub matchers: Vec<Matcher>,
    /// The streams that the caller may see. All of its clauses apply, whatever their tenant.
    pub policy: LabelPolicy,
    /// Whether it matches events without naming them. The printed form omits this.
    pub includes_events: bool,
}

impl Selector {
    /// Creates an unrestricted selector.
    pub fn new(matchers: Vec<Matcher>) -> Self {
        Self { matchers, ..Self::default() }
    }

    /// Makes the selector match streams of events like any others.
    #[must_use]
    pub fn with_events(self) -> Self {
        Self { includes_events: true, ..self }
    }

    /// Returns `true` if a matcher or the policy names the label of events.
    pub fn names_events(&self) -> bool {
        self.names(events::LABEL)
    }

    /// Returns the matchers, and the implicit one that hides events.
    pub fn conjuncts(&self) -> impl Iterator<Item = &Matcher> {
        let hides_events = !self.includes_events && !self.names_events();
        self.matchers.iter().chain(hides_events.then(|| &*events::NO_EVENTS))
    }

    /// Returns `true` if `labels` satisfies all matchers and the policy.
    pub fn matches(&self, labels: LabelsRef<'_>) -> bool {
        self.evaluate(|m| m.matches(labels.get(&m.name).unwrap_or("")))
    }

    /// Evaluates the matchers and the policy, with `test` as the value of each matcher.
    ///
    /// Matchers are combined only by AND and OR. So if `test` errs only towards `true` ("may match"), or only
    /// towards `false` ("must match"), the result does too.
    pub fn evaluate(&self, test: impl Fn(&Matcher) -> bool) -> bool {
        self.conjuncts().all(&test) && self.policy.evaluate(test)
    }

    /// Returns `true` if the label `name` can decide whether a stream matches.
    pub fn reads(&self, name: &str) -> bool {
        name == events::LABEL || self.names(name)
    }

    fn names(&self, name: &str) -> bool {
        let selectors = self.policy.unions().flatten().chain([self]);
        selectors.flat_map(|selector| &selector.matchers).any(|matcher| *matcher.name == *name)
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.policy.prefix())?;
        f.write_str("{")?;
        for (i, m) in self.matchers.iter().enumerate() {
            if i > 0 {
                f.write_str(", ")?;
            }
            m.fmt(f)?;
        }
        f.write_str("}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Labels;

    #[track_caller]
    fn check(op: MatchOp, pattern: &str, value: &str, expected: bool) {
        let m = Matcher::new("a", op, pattern).unwrap();
        assert_eq!(m.matches(value), expected, "{m} on {value:?}");
    }

    #[test]
    fn evaluates_all_operators() {
        check(MatchOp::Equal, "x", "x", true);
        check(MatchOp::Equal, "", "", true);
        check(MatchOp::NotEqual, "x", "", true);
        check(MatchOp::Match, "x|y", "xy", false);
        check(MatchOp::Match, "new.line", "new\nline", true);
        check(MatchOp::Match, "(?i)X", "x", true);
        check(MatchOp::NotMatch, "x.*", "xyz", false);
        check(MatchOp::NotMatch, ".+", "", true);
    }

    #[test]
    fn treats_missing_label_as_empty() {
        let s = Selector::new(vec![Matcher::new("b", MatchOp::Equal, "").unwrap()]);
        assert!(s.matches(Labels::from_pairs([("a", "1")]).as_ref()));
        assert!(!s.matches(Labels::from_pairs([("b", "1")]).as_ref()));
    }
}
