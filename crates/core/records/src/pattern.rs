//! Built-in regular expressions.

use std::ops::Range;
use std::sync::OnceLock;

use regex::bytes::{Regex, RegexBuilder};

/// A regular expression that is compiled on first use. Its classes are ASCII, because a Unicode word boundary makes
/// the search many times slower on lines such as progress bars.
#[derive(Debug)]
pub struct Pattern {
    source: &'static str,
    regex: OnceLock<Regex>,
}

impl Pattern {
    /// Creates a pattern from `source`, which must be valid.
    pub const fn new(source: &'static str) -> Self {
        Self { source, regex: OnceLock::new() }
    }

    /// Returns its source.
    pub fn as_str(&self) -> &'static str {
        self.source
    }

    /// Returns `true` if it matches somewhere in `text`.
    pub fn is_match(&self, text: &str) -> bool {
        self.regex().is_match(text.as_bytes())
    }

    /// Like [`Self::is_match`], for text that need not be UTF-8.
    pub fn is_match_in_bytes(&self, text: &[u8]) -> bool {
        self.regex().is_match(text)
    }

    /// Returns the first match.
    pub fn find(&self, text: &str) -> Option<Range<usize>> {
        self.find_all(text).next()
    }

    /// Returns the matches, except for those that would split a character.
    pub fn find_all(&self, text: &str) -> impl Iterator<Item = Range<usize>> {
        let ranges = self.regex().find_iter(text.as_bytes()).map(|found| found.range());
        ranges.filter(|range| text.get(range.clone()).is_some())
    }

    /// Returns the first group that takes part in the first match.
    pub fn capture<'t>(&self, text: &'t str) -> Option<&'t str> {
        // Finding groups is much slower than finding that there is no match.
        if !self.is_match(text) {
            return None;
        }
        let captures = self.regex().captures(text.as_bytes())?;
        text.get(captures.iter().skip(1).flatten().next()?.range())
    }

    /// Replaces each match. `$1` in `replacement` stands for the first group.
    pub fn replace_all(&self, text: &str, replacement: &str) -> String {
        let replaced = self.regex().replace_all(text.as_bytes(), replacement.as_bytes());
        String::from_utf8_lossy(&replaced).into_owned()
    }

    pub(crate) fn regex(&self) -> &Regex {
        self.regex.get_or_init(|| {
            RegexBuilder::new(self.source).unicode(false).build().expect("the pattern is valid")
        })
    }
}
