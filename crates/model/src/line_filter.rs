//! Line filter predicates, pushed down to storage and ingesters.
//!
//! `skald-logql` compiles a query's leading line filters into a [`LinePredicate`]. Scans apply it as early as
//! possible: first to a block's line index (comparable to Loki's bloom filters), then to entire pages, and
//! finally to individual lines.
//!
//! Pruning uses required literals in conjunctive normal form. A *clause* is a list of literals, and a
//! matching line contains at least one literal from every clause.

use std::cmp::Reverse;
use std::sync::Arc;

use memchr::memmem::Finder;
use skald_regex::Regex;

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
    /// line contains at least one literal from each clause.
    pub folded: Vec<Vec<Box<[u8]>>>,
}

impl LineRegex {
    fn required_literals(&self) -> Vec<Vec<RequiredLiteral<'_>>> {
        let mut clauses = Vec::with_capacity(self.required.len() + self.folded.len());
        for clause in &self.required {
            clauses.push(clause.iter().map(RequiredLiteral::exact).collect());
        }
        for clause in &self.folded {
            clauses.push(clause.iter().map(|text| RequiredLiteral { text, folded: true }).collect());
        }
        clauses
    }
}

/// A literal in a clause, used to probe the line index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequiredLiteral<'a> {
    /// The literal's bytes, in lowercase if `folded` is set.
    pub text: &'a [u8],
    /// Whether the literal is matched against the ASCII-lowercased line.
    pub folded: bool,
}

impl<'a> RequiredLiteral<'a> {
    fn exact(needle: &'a Needle) -> Self {
        Self { text: needle.bytes(), folded: false }
    }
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
            Self::Custom(filter) => filter.matches(line),
        }
    }

    /// Returns the clauses that every matching line satisfies, including case-folded ones.
    fn required_literals(&self) -> Vec<Vec<RequiredLiteral<'_>>> {
        match self {
            Self::Contains(needle) if !needle.bytes().is_empty() => {
                vec![vec![RequiredLiteral::exact(needle)]]
            }
            Self::Matches(expression) => expression.required_literals(),
            Self::Any(alternatives) => union_clauses(alternatives.iter().map(Self::most_selective_literals)),
            _ => Vec::new(),
        }
    }

    /// Returns the clause whose shortest literal is the longest.
    fn most_selective_literals(&self) -> Option<Vec<RequiredLiteral<'_>>> {
        let clauses = self.required_literals();
        clauses.into_iter().max_by_key(|clause| clause.iter().map(|literal| literal.text.len()).min())
    }

    /// Returns the case-sensitive clauses that every matching line satisfies; see [`LineRegex::required`].
    fn required_needles(&self) -> Vec<Vec<&Needle>> {
        match self {
            Self::Contains(needle) if !needle.bytes().is_empty() => vec![vec![needle]],
            Self::Matches(expression) => expression.required.iter().map(Vec::from_iter).collect(),
            Self::Any(alternatives) => union_clauses(alternatives.iter().map(Self::most_selective_needles)),
            _ => Vec::new(),
        }
    }

    fn most_selective_needles(&self) -> Option<Vec<&Needle>> {
        self.required_needles().into_iter().max_by_key(|clause| Selectivity::new(clause))
    }
}

/// Merges one clause per `or` alternative into one. Returns no clause if any alternative has none.
fn union_clauses<T>(alternatives: impl Iterator<Item = Option<Vec<T>>>) -> Vec<Vec<T>> {
    let mut union = Vec::new();
    for clause in alternatives {
        let Some(literals) = clause else { return Vec::new() };
        union.extend(literals);
    }
    vec![union]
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

    /// Returns the clauses that every matching line satisfies, for index pruning. Unlike
    /// [`LinePredicate::required_needles`], this includes case-folded literals.
    pub fn required_literals(&self) -> Vec<Vec<RequiredLiteral<'_>>> {
        self.all.iter().flat_map(LineFilter::required_literals).collect()
    }

    /// Returns the case-sensitive clauses that every matching line satisfies. The most selective clause comes
    /// first, and is the best one to search a page for.
    pub fn required_needles(&self) -> Vec<Vec<&Needle>> {
        let mut clauses: Vec<_> = self.all.iter().flat_map(LineFilter::required_needles).collect();
        clauses.sort_by_key(|clause| Reverse(Selectivity::new(clause)));
        clauses
    }
}

/// Ranks a clause by the length of its shortest literal. Ties go to the clause with fewer alternatives.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Selectivity {
    shortest_len: usize,
    alternatives: Reverse<usize>,
}

impl Selectivity {
    fn new(clause: &[&Needle]) -> Self {
        let shortest_len = clause.iter().map(|needle| needle.bytes().len()).min().unwrap_or(0);
        Self { shortest_len, alternatives: Reverse(clause.len()) }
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
        let required = p.required_needles();
        assert_eq!(required.len(), 1);
        assert_eq!(required[0].iter().map(|n| n.bytes()).collect::<Vec<_>>(), [&b"ab"[..], b"cde"]);
        assert!(p.matches(b"xcdex") && !p.matches(b"xcd"));
        let p = LinePredicate {
            all: vec![LineFilter::Any(vec![contains("ab"), LineFilter::NotContains(Needle::new(b"x"))])],
        };
        assert!(p.required_needles().is_empty());
    }

    #[test]
    fn sorts_most_selective_clause_first() {
        let p = LinePredicate {
            all: vec![contains("ab"), contains("abcdef"), LineFilter::NotContains(Needle::new(b"z"))],
        };
        assert_eq!(p.required_needles()[0][0].bytes(), b"abcdef");
        assert!(!LinePredicate::default().matches(b"") || LinePredicate::default().is_trivial());
    }
}
