//! Line filter predicates, pushed down to storage and ingesters.
//!
//! `skald-logql` compiles a query's leading line filters into a [`LinePredicate`]. Scans apply it as early as
//! possible: first to a block's line index (comparable to Loki's bloom filters), then to entire pages, and
//! finally to individual lines.

use std::sync::Arc;

use memchr::memmem::Finder;
use skald_regex::Regex;

use crate::ansi;
use crate::hazard::{Hazard, Hazards};
use crate::required::{Clause, RequiredLiteral};

/// One condition on a line.
#[derive(Clone, Debug)]
pub enum LineFilter {
    /// The line contains these bytes (`|=`). Empty needles match every line.
    Contains(Needle),
    /// The line does not contain these bytes (`!=`).
    NotContains(Needle),
    /// The expression matches somewhere in the line (`|~`).
    Matches(LineRegex),
    /// The expression matches nowhere in the line (`!~`).
    NotMatches(LineRegex),
    /// At least one of the filters matches (`or` chains).
    Any(Vec<LineFilter>),
    /// The filter matches the line without its escape sequences, as after `decolorize`.
    Decolorized(Box<LineFilter>),
    /// An opaque filter such as `ip()` or a pattern. Storage runs it on lines that pass the other filters.
    Custom(Arc<dyn CustomFilter>),
}

/// A line filter implemented by another crate.
pub trait CustomFilter: std::fmt::Debug + Send + Sync {
    /// Returns `true` if the line matches.
    fn matches(&self, line: &[u8]) -> bool;
}

/// A literal with a precompiled substring searcher.
#[derive(Clone, Debug)]
pub struct Needle {
    finder: Finder<'static>,
}

impl Needle {
    /// Builds a searcher for `bytes`.
    pub fn new(bytes: &[u8]) -> Self {
        Self { finder: Finder::new(bytes).into_owned() }
    }

    /// Returns the literal.
    pub fn bytes(&self) -> &[u8] {
        self.finder.needle()
    }

    /// Returns the searcher.
    pub fn finder(&self) -> &Finder<'static> {
        &self.finder
    }
}

/// A line filter's regular expression, with the literals that any match must contain.
#[derive(Clone, Debug)]
pub struct LineRegex {
    /// The compiled expression.
    pub regex: Regex,
    /// Clauses of case-sensitive literals. A matching line contains at least one literal from each clause.
    /// Empty if no literals could be extracted.
    pub required: Vec<Vec<Needle>>,
    /// Clauses of lowercase literals, for case-insensitive expressions. After ASCII lowercasing, a matching
    /// line contains at least one literal from each clause, unless it has [another spelling](Hazard::UnicodeCase) of `k` or `s`.
    pub folded: Vec<Vec<Box<[u8]>>>,
    /// Clauses of lowercase numbers and IDs that a matching line has as whole [tokens](crate::token), as for `\b4821\b`.
    pub tokens: Vec<Vec<String>>,
}

impl LineRegex {
    /// Returns the clauses that every line with a match satisfies.
    pub fn clauses(&self) -> Vec<Clause<'_>> {
        let mut clauses: Vec<_> = self.required.iter().map(|needles| exact_clause(needles)).collect();
        for texts in &self.folded {
            let literals = texts.iter().map(|text| RequiredLiteral { text, folded: true }).collect();
            let mut clause = Clause { literals, unless: Hazards::NONE };
            if texts.iter().flatten().any(has_unicode_case) {
                // The fragments also prune where an index has not recorded the hazard.
                clauses
                    .extend(clause.fragments(Hazards::NONE, |text| text.split(has_unicode_case).collect()));
                clause.unless = Hazard::UnicodeCase.into();
            }
            clauses.push(clause);
        }
        clauses
    }
}

fn has_unicode_case(letter: &u8) -> bool {
    matches!(letter, b'k' | b's')
}

fn exact_clause(needles: &[Needle]) -> Clause<'_> {
    let literals = needles.iter().map(|needle| RequiredLiteral { text: needle.bytes(), folded: false });
    Clause { literals: literals.collect(), unless: Hazards::NONE }
}

impl LineFilter {
    /// Returns `true` if the line matches.
    pub fn matches(&self, line: &[u8]) -> bool {
        match self {
            Self::Contains(needle) => needle.finder.find(line).is_some(),
            Self::NotContains(needle) => needle.finder.find(line).is_none(),
            Self::Matches(expression) => expression.regex.is_match(line),
            Self::NotMatches(expression) => !expression.regex.is_match(line),
            Self::Any(alternatives) => alternatives.iter().any(|filter| filter.matches(line)),
            Self::Decolorized(filter) if ansi::has_escape(line) => {
                let mut plain = Vec::with_capacity(line.len());
                ansi::strip(line, &mut plain);
                filter.matches(&plain)
            }
            Self::Decolorized(filter) => filter.matches(line),
            Self::Custom(filter) => filter.matches(line),
        }
    }

    /// Returns the clauses that every matching line satisfies.
    pub fn clauses(&self) -> Vec<Clause<'_>> {
        match self {
            Self::Contains(needle) if !needle.bytes().is_empty() => {
                vec![exact_clause(std::slice::from_ref(needle))]
            }
            Self::Matches(expression) => expression.clauses(),
            Self::Any(alternatives) => Vec::from_iter(union_clause(alternatives)),
            Self::Decolorized(filter) => filter.clauses().into_iter().flat_map(before_decolorize).collect(),
            Self::Contains(_) | Self::NotContains(_) | Self::NotMatches(_) | Self::Custom(_) => Vec::new(),
        }
    }
}

/// Merges the most selective clause of each alternative into one. Returns `None` if an alternative has none.
fn union_clause(alternatives: &[LineFilter]) -> Option<Clause<'_>> {
    let mut union = Clause::default();
    for filter in alternatives {
        let clause = filter.clauses().into_iter().max_by_key(Clause::selectivity)?;
        union.literals.extend(clause.literals);
        union.unless = union.unless | clause.unless;
    }
    Some(union)
}

/// Converts a clause for a decolorized line to clauses for the stored one, which may have colors between its tokens.
fn before_decolorize(clause: Clause<'_>) -> Vec<Clause<'_>> {
    let unless = clause.unless | Hazard::SplitToken.into();
    let mut clauses =
        clause.fragments(unless, |text| text.split(|byte| !byte.is_ascii_alphanumeric()).collect());
    clauses.push(Clause { unless: clause.unless | Hazard::Escape.into(), ..clause });
    clauses
}

/// A conjunction of line filters. The empty predicate matches every line.
#[derive(Clone, Debug, Default)]
pub struct LinePredicate {
    /// The filters, in query order.
    pub all: Vec<LineFilter>,
}

impl LinePredicate {
    /// Returns `true` if the line matches all filters.
    pub fn matches(&self, line: &[u8]) -> bool {
        self.all.iter().all(|f| f.matches(line))
    }

    /// Returns `true` if the predicate has only empty `|=` filters, and so matches every line.
    pub fn is_trivial(&self) -> bool {
        self.all.iter().all(|f| matches!(f, LineFilter::Contains(n) if n.bytes().is_empty()))
    }

    /// Returns the clauses that every matching line satisfies.
    pub fn clauses(&self) -> Vec<Clause<'_>> {
        self.all.iter().flat_map(LineFilter::clauses).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contains(s: &str) -> LineFilter {
        LineFilter::Contains(Needle::new(s.as_bytes()))
    }

    #[test]
    fn or_chain_requires_literal_in_every_alternative() {
        let p = LinePredicate { all: vec![LineFilter::Any(vec![contains("ab"), contains("cde")])] };
        let required = p.clauses();
        assert_eq!(required.len(), 1);
        assert_eq!(required[0].literals.iter().map(|n| n.text).collect::<Vec<_>>(), [&b"ab"[..], b"cde"]);
        assert!(p.matches(b"xcdex") && !p.matches(b"xcd"));
        let p = LinePredicate {
            all: vec![LineFilter::Any(vec![contains("ab"), LineFilter::NotContains(Needle::new(b"x"))])],
        };
        assert!(p.clauses().is_empty());
    }

    #[test]
    fn searches_for_most_selective_clause() {
        let p = LinePredicate {
            all: vec![contains("ab"), contains("abcdef"), LineFilter::NotContains(Needle::new(b"z"))],
        };
        let search = crate::ClauseSearch::new(&p.clauses()).unwrap();
        assert!(search.may_match(b"abcdef") && !search.may_match(b"ab"));
    }
}
