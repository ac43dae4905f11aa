//! Built-in regular expressions.

use std::ops::Range;
use std::sync::OnceLock;

use regex_automata::meta::Config;
use regex_automata::util::captures::Captures;
use regex_automata::util::iter::Searcher;
use regex_automata::{Anchored, Input};

use crate::automaton::Automaton;

/// A regular expression that is compiled on first use. Its classes are ASCII, because a Unicode word boundary makes
/// the search many times slower on lines such as progress bars.
#[derive(Debug)]
pub struct Pattern {
    source: &'static str,
    automaton: OnceLock<Automaton>,
}

impl Pattern {
    /// Creates a pattern from `source`, which must be valid.
    pub const fn new(source: &'static str) -> Self {
        Self { source, automaton: OnceLock::new() }
    }

    /// Returns its source.
    pub fn as_str(&self) -> &'static str {
        self.source
    }

    /// Returns `true` if it matches somewhere in `text`.
    pub fn is_match(&self, text: &str) -> bool {
        self.is_match_in_bytes(text.as_bytes())
    }

    /// Like [`Self::is_match`], for text that need not be UTF-8.
    pub fn is_match_in_bytes(&self, text: &[u8]) -> bool {
        let input = Input::new(text).earliest(true);
        self.automaton().with_cache(|regex, cache| regex.search_half_with(cache, &input)).is_some()
    }

    /// Returns the first match.
    pub fn find(&self, text: &str) -> Option<Range<usize>> {
        self.find_all(text).next()
    }

    /// Returns the matches, except for those that would split a character.
    pub fn find_all(&self, text: &str) -> impl Iterator<Item = Range<usize>> {
        self.matches(text).filter(|range| text.get(range.clone()).is_some())
    }

    /// Returns the first group that takes part in the first match.
    pub fn capture<'t>(&self, text: &'t str) -> Option<&'t str> {
        let captures = self.groups(text, self.matches(text).next()?);
        text.get(captures.iter().skip(1).flatten().next()?.range())
    }

    /// Replaces each match. `$1` in `replacement` stands for the first group.
    pub fn replace_all(&self, text: &str, replacement: &str) -> String {
        self.replace_each(text, |_| replacement)
    }

    /// Like [`Self::replace_all`], with a `replacement` that depends on the groups of the match.
    pub(crate) fn replace_each<'r>(&self, text: &str, replacement: impl Fn(&Captures) -> &'r str) -> String {
        let mut replaced = Vec::with_capacity(text.len());
        let mut end = 0;
        for found in self.matches(text) {
            replaced.extend_from_slice(&text.as_bytes()[end..found.start]);
            end = found.end;

            let captures = self.groups(text, found);
            captures.interpolate_bytes_into(
                text.as_bytes(),
                replacement(&captures).as_bytes(),
                &mut replaced,
            );
        }
        replaced.extend_from_slice(&text.as_bytes()[end..]);
        String::from_utf8_lossy(&replaced).into_owned()
    }

    fn matches(&self, text: &str) -> impl Iterator<Item = Range<usize>> {
        let find = |input: &Input<'_>| {
            Ok(self.automaton().with_cache(|regex, cache| regex.search_with(cache, input)))
        };
        Searcher::new(Input::new(text)).into_matches_iter(find).infallible().map(|found| found.range())
    }

    /// Finding groups is much slower than finding a match, so it is confined to one that has been `found`.
    fn groups(&self, text: &str, found: Range<usize>) -> Captures {
        let input = Input::new(text).range(found).anchored(Anchored::Yes);
        self.automaton().with_cache(|regex, cache| {
            let mut captures = regex.create_captures();
            regex.search_captures_with(cache, &input, &mut captures);
            captures
        })
    }

    fn automaton(&self) -> &Automaton {
        self.automaton.get_or_init(|| Automaton::new(&[self.source], Config::new()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    static PATTERNS: [Pattern; 4] = [
        Pattern::new(r"\b(a+?)(?:[^a]|$)"),
        Pattern::new("^(a|ab)b?"),
        Pattern::new("(b*)"),
        Pattern::new(r"(a)b$|a\B"),
    ];

    proptest! {
        #[test]
        fn agrees_with_the_regex_crate(text in "[ab é]{0,12}", index in 0..PATTERNS.len()) {
            let pattern = &PATTERNS[index];
            let regex = regex::bytes::RegexBuilder::new(pattern.source).unicode(false).build().unwrap();
            let replaced = regex.replace_all(text.as_bytes(), b"<$1>");
            let group = regex.captures(text.as_bytes()).and_then(|found| text.get(found.get(1)?.range()));

            prop_assert_eq!(pattern.replace_all(&text, "<$1>"), String::from_utf8_lossy(&replaced));
            prop_assert_eq!(pattern.capture(&text), group);
        }
    }
}
