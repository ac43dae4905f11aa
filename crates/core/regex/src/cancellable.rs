//! Cancellable search for large regular expressions.
//!
//! Search time is proportional to expression size times haystack length: 10 s or more per 16 KB for the
//! largest expressions. `regex-automata` cannot interrupt a search. For long haystacks, this module therefore
//! drives a lazy DFA byte by byte and polls the thread's cancellation token.

use parking_lot::Mutex;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson;
use regex_automata::util::syntax;
use regex_automata::{Input, MatchKind};
use skald_cancellation::Cancellation;

/// An expression is large if its engine uses more memory than this.
const LARGE_REGEX_BYTES: usize = 512 << 10;
/// Haystacks up to this length use the regular engine.
pub(super) const SHORT_HAYSTACK_BYTES: usize = 1024;
/// Haystack bytes between cancellation checks. With the largest expressions, each byte takes about 1 ms.
const CANCELLATION_CHECK_BYTES: usize = 64;
/// Capacity of the DFA state cache. Exceeded only if it cannot hold the minimum number of states.
const CACHE_BYTES: usize = 2 << 20;
/// A search that clears the state cache more often than this is considered too expensive.
const MAX_CACHE_CLEARS: usize = 32;

/// A lazy DFA search that polls for cancellation.
#[derive(Debug)]
pub(super) struct CancellableSearch {
    dfa: DFA,
    /// The state cache, taken by one search at a time. Concurrent searches start with an empty cache.
    cache: Mutex<Option<Cache>>,
}

/// What a search must reach to succeed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Goal {
    /// Any match.
    Match,
    /// The end of the haystack, within [`MAX_CACHE_CLEARS`] cache clears.
    End,
}

impl CancellableSearch {
    /// Builds a search if `engine_bytes` exceeds [`LARGE_REGEX_BYTES`]. `pattern` must already be translated
    /// to `regex-syntax` syntax.
    pub(super) fn new_if_large(pattern: &str, engine_bytes: usize) -> Option<Self> {
        if engine_bytes <= LARGE_REGEX_BYTES {
            return None;
        }

        // The DFA must keep running after a match, and must never give up because its cache is too small.
        let config = DFA::config()
            .match_kind(MatchKind::All)
            .cache_capacity(CACHE_BYTES)
            .skip_cache_capacity_check(true)
            .minimum_cache_clear_count(None);
        let syntax = syntax::Config::new().utf8(false);
        let nfa = thompson::Config::new().utf8(false);
        let dfa = DFA::builder().configure(config).syntax(syntax).thompson(nfa).build(pattern).ok()?;
        Some(Self { dfa, cache: Mutex::new(None) })
    }

    /// Returns `true` if the expression matches, and `false` if it does not or the search is cancelled.
    pub(super) fn is_match(&self, haystack: &[u8]) -> bool {
        self.search(haystack, Goal::Match)
    }

    /// Returns `true` if the regular engine can search the entire haystack within about a second. Returns
    /// `false` on cancellation.
    pub(super) fn can_capture_quickly(&self, haystack: &[u8]) -> bool {
        // An expensive search keeps reaching new DFA states, so it repeatedly overflows the state cache.
        self.search(haystack, Goal::End)
    }

    fn search(&self, haystack: &[u8], goal: Goal) -> bool {
        let mut cache = self.cache.lock().take().unwrap_or_else(|| self.dfa.create_cache());
        let reached = self.reaches(haystack, goal, &mut cache);
        *self.cache.lock() = Some(cache);
        reached
    }

    /// Runs the DFA over `haystack`. Returns `true` if it reaches `goal` without being cancelled.
    fn reaches(&self, haystack: &[u8], goal: Goal, cache: &mut Cache) -> bool {
        let cancellation = Cancellation::current();
        let max_clears = match goal {
            Goal::Match => usize::MAX,
            Goal::End => cache.clear_count() + MAX_CACHE_CLEARS,
        };

        let Ok(mut state) = self.dfa.start_state_forward(cache, &Input::new(haystack)) else { return false };
        for chunk in haystack.chunks(CANCELLATION_CHECK_BYTES) {
            if cancellation.is_cancelled() || cache.clear_count() > max_clears {
                return false;
            }
            for byte in chunk {
                let Ok(next) = self.dfa.next_state(cache, state, *byte) else { return false };
                if next.is_match() && goal == Goal::Match {
                    return true;
                }
                state = next;
            }
        }

        self.dfa.next_eoi_state(cache, state).is_ok_and(|last| goal == Goal::End || last.is_match())
    }
}

#[cfg(test)]
mod tests {
    use crate::{Mode, Regex};

    use super::*;

    /// Builds a large expression whose `suffix` determines whether it matches.
    fn large_regex(suffix: &str) -> Regex {
        let regex = Regex::new(&format!(r"(?:\pL{{0,20}}|[^x]{{20}}){{2}}{suffix}"), Mode::Search).unwrap();
        assert!(regex.is_large());
        regex
    }

    #[test]
    fn agrees_with_meta_engine() {
        let text = "some text: ".repeat(150);
        for (suffix, tail) in [
            ("qz", "qz"),
            ("qz", ""),
            ("qz$", "qz"),
            ("qz$", "qz."),
            (r"\bqz\b", " qz "),
            (r"\bqz\b", "aqz "),
        ] {
            let regex = large_regex(suffix);
            let text = format!("{text}{tail}");
            assert!(text.len() > SHORT_HAYSTACK_BYTES);
            assert_eq!(
                regex.is_match(text.as_bytes()),
                regex.engine().is_match(text.as_bytes()),
                "{suffix} on …{tail}"
            );
        }
    }

    #[test]
    fn detects_expensive_searches() {
        let expensive = Regex::new(&"[^y]{0,1000}".repeat(8), Mode::Search).unwrap();
        let text: Vec<u8> =
            (0..20_000u32).map(|i| b'a' + (i.wrapping_mul(2_654_435_761) >> 30) as u8).collect();
        assert!(
            expensive.is_large()
                && !expensive.can_capture_quickly(&text)
                && expensive.can_capture_quickly(&text[..100])
        );
        let letters = Regex::new(r"\pL{20}", Mode::Search).unwrap();
        assert!(letters.is_large() && letters.can_capture_quickly(&text));
    }

    #[test]
    fn aborts_on_cancellation() {
        let cancellation = Cancellation::default();
        cancellation.cancel();
        let text = "a".repeat(2 * SHORT_HAYSTACK_BYTES);
        assert!(large_regex("a").is_match(text.as_bytes()));
        assert!(!cancellation.scope(|| large_regex("a").is_match(text.as_bytes())));
        assert!(!Cancellation::current().is_cancelled());
    }
}
