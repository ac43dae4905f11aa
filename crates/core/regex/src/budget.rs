//! Memory and time budget for compiling regular expressions.

use std::sync::Arc;

use memchr::memmem::Finder;
use regex_automata::meta;
use regex_automata::util::syntax;
use regex_syntax::hir::{Hir, HirKind};

use super::cancellable::CancellableSearch;
use super::error::{ErrorCode, RegexError};
use super::recent::{self, Key};
use super::translate::{self, Translation};
use super::{Mode, Regex};

/// Size limit for each NFA of an expression.
const MAX_AUTOMATON_BYTES: usize = 10 << 20;
/// Expressions up to this size compile within a few milliseconds.
const MAX_INLINE_REGEX_BYTES: usize = 1 << 20;
/// Limit for an expression outside of a query, including its search memory.
const MAX_STANDALONE_BYTES: usize = 64 << 20;
/// Converts between time and memory: this many parsing steps take about as long as building one byte of an automaton.
const STEPS_PER_BYTE: usize = 4;
/// The first expressions of a query, up to this many, get a lazy DFA cache of at most [`LARGE_CACHE_BYTES`].
const MAX_LARGE_CACHES: usize = 8;
const LARGE_CACHE_BYTES: usize = 2 << 20;
/// Further expressions, up to this many in total, get a cache of at most [`SMALL_CACHE_BYTES`].
const MAX_CACHES: usize = 32;
const SMALL_CACHE_BYTES: usize = 512 << 10;

/// A memory budget shared by all regular expressions of a query.
///
/// Each expression is charged for its search memory, which grows with the number of capture groups. The first
/// 32 expressions also get a lazy DFA cache. Later ones use a slower engine, but few queries have that many.
///
/// Character classes can be slow to parse and yet use little memory. The budget therefore also limits parsing time,
/// which is estimated in *steps* of a few nanoseconds, in proportion to the memory limit.
#[derive(Clone, Debug)]
pub struct RegexBudget {
    max: usize,
    used: usize,
    /// The estimated steps spent on parsing the character classes of all expressions so far.
    steps: usize,
    /// Number of expressions charged so far.
    compiled: usize,
    is_exceeded: bool,
}

impl RegexBudget {
    /// Creates a budget of `max` bytes.
    pub fn new(max: usize) -> Self {
        Self { max, used: 0, steps: 0, compiled: 0, is_exceeded: false }
    }

    /// Creates a small budget for latency-sensitive threads, such as async workers. Expressions that exceed
    /// it must be compiled on another thread.
    pub fn for_inline() -> Self {
        Self::new(MAX_INLINE_REGEX_BYTES)
    }

    /// Creates the budget for a single expression outside of a query.
    pub fn standalone() -> Self {
        Self::new(MAX_STANDALONE_BYTES)
    }

    /// Returns the total budget in bytes.
    pub fn max(&self) -> usize {
        self.max
    }

    /// Returns the bytes charged so far.
    pub fn used(&self) -> usize {
        self.used
    }

    /// Estimates the compilation time so far. The unit is the time that building one byte of an automaton takes.
    pub fn work_bytes(&self) -> usize {
        (self.steps / STEPS_PER_BYTE).max(self.used).min(self.max)
    }

    /// Returns `true` if an expression exceeded the budget. All later compilations then fail.
    pub fn is_exceeded(&self) -> bool {
        self.is_exceeded
    }

    /// Compiles `pattern` and charges it to the budget.
    ///
    /// # Errors
    /// Fails with Go's message if the pattern is invalid, or "expression too large" if it is over budget.
    pub fn compile(&mut self, pattern: &str, mode: Mode) -> Result<Regex, RegexError> {
        let translated = translate::translate(pattern)?;
        self.steps = self.steps.saturating_add(translated.class_steps);
        self.is_exceeded |= self.steps > self.max.saturating_mul(STEPS_PER_BYTE);
        if self.is_exceeded || self.used == self.max {
            return Err(self.reject(pattern));
        }

        let key = Key { pattern: pattern.into(), mode, cache_bytes: self.cache_bytes() };
        let regex = match recent::get(&key) {
            Some(regex) => regex,
            None => {
                // The translation has validated the syntax, so any failure is reported as exceeding a limit.
                let regex = self.build(&key, translated).ok_or_else(|| self.reject(pattern))?;
                recent::insert(key, &regex);
                regex
            }
        };
        if !self.try_charge(regex.engine.memory_usage(), regex.groups.len()) {
            return Err(self.reject(pattern));
        }
        Ok(regex)
    }

    fn build(&self, Key { pattern, mode, cache_bytes }: &Key, translated: Translation) -> Option<Regex> {
        let text = match mode {
            Mode::Anchored => format!("\\A(?s:{})\\z", translated.text),
            Mode::Search => translated.text,
        };
        let hir = syntax::parse_with(&text, &syntax::Config::new().utf8(false)).ok()?;

        let max_bytes = MAX_AUTOMATON_BYTES.min(self.max - self.used);
        let config = meta::Config::new().nfa_size_limit(Some(max_bytes)).utf8_empty(false);
        let config = match cache_bytes {
            Some(bytes) => config.hybrid_cache_capacity(*bytes),
            None => config.hybrid(false).backtrack(false),
        };
        let engine = meta::Builder::new().configure(config).build_from_hir(&hir).ok()?;

        // The engine has its own literal prefilter, but uses it only for unanchored searches.
        let prefilter = match mode {
            Mode::Anchored => {
                longest_literal(&hir).map(|literal| Arc::new(Finder::new(literal).into_owned()))
            }
            Mode::Search => None,
        };
        let cancellable = CancellableSearch::new_if_large(&text, engine.memory_usage()).map(Arc::new);
        Some(Regex {
            pattern: pattern.clone(),
            translated: text.into(),
            groups: translated.groups.into(),
            engine: Arc::new(engine),
            prefilter,
            cancellable,
        })
    }

    /// Marks the budget as exceeded, and returns the error for `pattern`.
    fn reject(&mut self, pattern: &str) -> RegexError {
        self.is_exceeded = true;
        ErrorCode::TooLarge.at(pattern)
    }

    /// Returns the capacity of the next expression's lazy DFA. Later ones get less or none, which bounds the total.
    fn cache_bytes(&self) -> Option<usize> {
        match self.compiled {
            0..MAX_LARGE_CACHES => Some((self.max / MAX_LARGE_CACHES).min(LARGE_CACHE_BYTES)),
            MAX_LARGE_CACHES..MAX_CACHES => Some((self.max / MAX_CACHES).min(SMALL_CACHE_BYTES)),
            _ => None,
        }
    }

    /// Charges an expression whose engine uses `bytes`. A search may store every group's offsets for every
    /// NFA state, so the cost scales with `groups`. Returns `false` if the budget is exceeded.
    fn try_charge(&mut self, bytes: usize, groups: usize) -> bool {
        self.compiled += 1;
        // Count `bytes` once for the engine, once for the implicit group of the whole match, and once per
        // explicit group.
        self.used = self.used.saturating_add(bytes.saturating_mul(2 + groups));
        let fits = self.used <= self.max;
        self.used = self.used.min(self.max);
        fits
    }
}

/// Returns the longest literal that is a top-level part of the expression, and therefore of every match.
fn longest_literal(hir: &Hir) -> Option<&[u8]> {
    let HirKind::Concat(parts) = hir.kind() else { return None };
    let literals = parts.iter().filter_map(|part| match part.kind() {
        HirKind::Literal(literal) => Some(&*literal.0),
        _ => None,
    });
    literals.max_by_key(|literal| literal.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expressions_share_budget() {
        let mut budget = RegexBudget::new(4 << 20);
        let fitting = (0..1000).take_while(|_| budget.compile(r"\pL{20}", Mode::Search).is_ok()).count();
        assert!((2..200).contains(&fitting), "{fitting}");
        assert!(budget.is_exceeded() && budget.used() <= 4 << 20);
        assert!(budget.compile("a", Mode::Search).is_err(), "budget should stay exhausted");
    }

    #[test]
    fn limits_classes_that_are_slow_to_parse() {
        let fitting = |pattern: &str| {
            let mut budget = RegexBudget::for_inline();
            (0..10).take_while(|_| budget.compile(pattern, Mode::Search).is_ok()).count()
        };
        for class in [r"\p{Any}", r"\P{Any}", r"[\x00-\x{10ffff}]", r"[\Dx]", "[[:^digit:]x]"] {
            assert_eq!((fitting(class), fitting(&format!("(?i){class}"))), (10, 3), "{class}");
        }
        assert_eq!(fitting(r"(?i)error [a-z]+ \S+ [^,]* \p{Greek}"), 10);
        let descending: String = ('\u{4e00}'..'\u{5e00}').rev().collect();
        assert_eq!(fitting(&format!("[{descending}]")), 0);
    }

    #[test]
    fn case_folding_counts_as_work() {
        let mut budget = RegexBudget::for_inline();
        budget.compile(r"(?i)\p{Any}", Mode::Search).unwrap();
        assert!(budget.work_bytes() > 256 << 10);
    }

    #[test]
    fn charges_for_capture_groups() {
        let groups = "(.)".repeat(5000);
        assert!(Regex::new(&groups, Mode::Search).unwrap_err().to_string().contains("expression too large"));
        assert!(Regex::new(&".".repeat(5000), Mode::Search).is_ok());
    }

    #[test]
    fn matches_with_reduced_caches() {
        let mut budget = RegexBudget::new(8 << 20);
        for _ in 0..40 {
            let regex = budget.compile("a[b-d]+$", Mode::Search).unwrap();
            assert!(regex.is_match(b"xabcd") && !regex.is_match(b"abx"));
        }
    }
}
