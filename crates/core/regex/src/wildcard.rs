//! Searches text in which a wildcard byte stands for an unknown string.
//!
//! The search follows all states that the expression's DFA can be in. At a wildcard, those become the states that any
//! of its strings leads to. `retry \d+ of` therefore always matches `retry ◦ of 5` if `◦` stands for digits, and
//! `retry 3` may match it.

use std::collections::BTreeMap;
use std::ops::Not;

use regex_automata::hybrid::LazyStateID;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson;
use regex_automata::util::syntax;
use regex_automata::{Input, MatchKind};
use regex_syntax::hir::Hir;

use crate::Regex;

/// Limits that bound the time and memory of a search. Beyond them, the answer is [`Match::Maybe`].
const MAX_PATTERN_BYTES: usize = 2 << 10;
const MAX_NFA_BYTES: usize = 128 << 10;
const CACHE_BYTES: usize = 512 << 10;
const MAX_STATES: usize = 64;
/// A searcher may take this many steps at first, and this many more for each byte of text.
const INITIAL_STEPS: usize = 1 << 16;
const STEPS_PER_BYTE: usize = 8;

/// Whether a condition holds for all the strings that a text stands for. `min` is the conjunction, and `max` the disjunction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Match {
    /// It holds for none of them.
    Never,
    /// It holds for some of them, or that is not known.
    Maybe,
    /// It holds for all of them.
    Always,
}

impl Not for Match {
    type Output = Self;

    fn not(self) -> Self {
        match self {
            Self::Never => Self::Always,
            Self::Maybe => Self::Maybe,
            Self::Always => Self::Never,
        }
    }
}

impl From<bool> for Match {
    fn from(holds: bool) -> Self {
        if holds { Self::Always } else { Self::Never }
    }
}

/// A byte that stands for any non-empty string over an alphabet.
#[derive(Clone, Copy, Debug)]
pub struct Wildcard {
    /// The byte in the text.
    pub byte: u8,
    /// The bytes of its strings.
    pub alphabet: &'static [u8],
}

/// An expression that is compiled for text with wildcards.
#[derive(Clone, Debug)]
pub struct WildcardRegex(DFA);

/// Searches with a [`WildcardRegex`], and keeps the states that it has computed.
#[derive(Debug)]
pub struct WildcardSearcher<'r> {
    dfa: &'r DFA,
    cache: Cache,
    wildcards: [Wildcard; 2],
    /// The states after a wildcard, by the state before it. `None` if they exceed a limit.
    successors: BTreeMap<(LazyStateID, u8), Option<Vec<LazyStateID>>>,
    states: Vec<LazyStateID>,
    next_states: Vec<LazyStateID>,
    remaining_steps: usize,
}

impl WildcardRegex {
    /// Compiles `regex`, unless it is too large.
    pub fn new(regex: &Regex) -> Option<Self> {
        if regex.pattern().len() > MAX_PATTERN_BYTES {
            return None;
        }
        Self::from_hir(&syntax::parse_with(regex.translated(), &syntax::Config::new().utf8(false)).ok()?)
    }

    /// Compiles a search for `literal`, unless it is too long.
    pub fn for_literal(literal: &[u8]) -> Option<Self> {
        Self::from_hir(&Hir::literal(literal))
    }

    fn from_hir(hir: &Hir) -> Option<Self> {
        let config = thompson::Config::new().utf8(false).nfa_size_limit(Some(MAX_NFA_BYTES));
        let nfa = thompson::Compiler::new().configure(config).build_from_hir(hir).ok()?;
        // Clearing the cache would invalidate the states that a searcher holds, so the DFA gives up instead.
        let config = DFA::config()
            .match_kind(MatchKind::All)
            .cache_capacity(CACHE_BYTES)
            .minimum_cache_clear_count(Some(0));
        DFA::builder().configure(config).build_from_nfa(nfa).ok().map(Self)
    }

    /// Creates a searcher for texts with these `wildcards`.
    pub fn searcher(&self, wildcards: [Wildcard; 2]) -> WildcardSearcher<'_> {
        WildcardSearcher {
            dfa: &self.0,
            cache: self.0.create_cache(),
            wildcards,
            successors: BTreeMap::new(),
            states: Vec::new(),
            next_states: Vec::new(),
            remaining_steps: INITIAL_STEPS,
        }
    }
}

impl WildcardSearcher<'_> {
    /// Returns whether the expression matches somewhere in the strings that `text` stands for.
    pub fn search(&mut self, text: &[u8]) -> Match {
        self.remaining_steps += STEPS_PER_BYTE * text.len();
        self.try_search(text).unwrap_or(Match::Maybe)
    }

    /// Like [`Self::search`], but faster if a match starts at the offset `hint`.
    pub fn search_with_hint(&mut self, text: &[u8], hint: usize) -> Match {
        // An assertion such as `^` or `\b` depends on the text before the match.
        let is_independent =
            self.dfa.get_nfa().look_set_any().is_empty() && text.get(hint).is_some_and(u8::is_ascii);
        if is_independent && self.search(&text[hint..]) == Match::Always {
            Match::Always
        } else {
            self.search(text)
        }
    }

    fn try_search(&mut self, mut text: &[u8]) -> Option<Match> {
        let [first, second] = self.wildcards;
        self.states.clear();
        self.states.push(self.dfa.start_state_forward(&mut self.cache, &Input::new(text)).ok()?);

        while let Some(offset) = memchr::memchr2(first.byte, second.byte, text) {
            self.read_literal(&text[..offset])?;
            if self.states.iter().all(LazyStateID::is_match) {
                return Some(Match::Always);
            }
            self.read_wildcard(if text[offset] == first.byte { first } else { second })?;
            text = &text[offset + 1..];
        }
        self.read_literal(text)?;

        let mut matches = 0;
        for state in &self.states {
            if state.is_match() || self.dfa.next_eoi_state(&mut self.cache, *state).ok()?.is_match() {
                matches += 1;
            }
        }
        (matches == 0 || matches == self.states.len()).then(|| Match::from(matches > 0))
    }

    fn read_literal(&mut self, literal: &[u8]) -> Option<()> {
        self.remaining_steps = self.remaining_steps.checked_sub(self.states.len() * literal.len())?;
        for state in &mut self.states {
            *state = advance(self.dfa, &mut self.cache, *state, literal)?;
        }
        Some(())
    }

    fn read_wildcard(&mut self, wildcard: Wildcard) -> Option<()> {
        let Self { dfa, cache, successors, states, next_states, remaining_steps, .. } = self;
        next_states.clear();
        for state in states.drain(..) {
            let reached = successors
                .entry((state, wildcard.byte))
                .or_insert_with(|| reachable(dfa, cache, state, wildcard.alphabet));
            let reached = reached.as_ref()?;
            *remaining_steps = remaining_steps.checked_sub(reached.len())?;
            next_states.extend(reached);
        }

        next_states.sort_unstable();
        next_states.dedup();
        std::mem::swap(states, next_states);
        (states.len() <= MAX_STATES).then_some(())
    }
}

/// Returns the state after `bytes`, or the first state with a match.
#[inline]
fn advance(dfa: &DFA, cache: &mut Cache, mut state: LazyStateID, bytes: &[u8]) -> Option<LazyStateID> {
    for byte in bytes {
        if state.is_match() {
            break;
        }
        state = dfa.next_state(cache, state, *byte).ok()?;
    }
    Some(state)
}

/// Returns the states to which the non-empty strings over `alphabet` lead from `start`.
fn reachable(dfa: &DFA, cache: &mut Cache, start: LazyStateID, alphabet: &[u8]) -> Option<Vec<LazyStateID>> {
    let mut reached = Vec::new();
    let mut pending = vec![start];
    while let Some(state) = pending.pop() {
        for byte in alphabet {
            let next = advance(dfa, cache, state, &[*byte])?;
            if !reached.contains(&next) {
                reached.push(next);
                pending.push(next);
            }
        }
        if reached.len() > MAX_STATES {
            return None;
        }
    }
    Some(reached)
}
