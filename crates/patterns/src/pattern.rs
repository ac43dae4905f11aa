//! Patterns: their syntax, and the lines that they match.

use crate::Shaper;

/// A pattern of lines. `Display` prints the text that [`Pattern::parse`] reads.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Pattern(pub(crate) Vec<u8>);

impl Pattern {
    /// Parses the argument of LogQL's `pattern("…")` line filter.
    ///
    /// # Errors
    /// Returns the reason if `text` is not a valid pattern.
    pub fn parse(text: &str) -> Result<Self, String> {
        Ok(Self(text.into()))
    }

    /// Returns `true` if the pattern matches `line`.
    pub fn matches(&self, line: &[u8]) -> bool {
        Shaper::default().shape(line) == self.0
    }

    /// Returns substrings that every matching line contains.
    pub fn literals(&self) -> Vec<Vec<u8>> {
        Vec::new()
    }

    /// Returns the pattern in the syntax of Loki's `|>` filter, which may match more lines.
    pub fn to_loki(&self) -> String {
        self.to_string().replace("<#>", "<_>")
    }

    /// Returns an unanchored RE2 expression that matches at least the pattern's lines, for the collector's stages.
    pub fn to_regex(&self) -> String {
        String::new()
    }
}

impl std::fmt::Display for Pattern {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.0))
    }
}
