//! Finds the first level keyword, such as `ERROR` or `warn`, in a line.

use aho_corasick::packed::{Config, MatchKind, Searcher};

use super::Level;

/// Three-letter prefixes of all level keywords.
const PREFIXES: [&str; 10] = ["tra", "trc", "deb", "dbg", "inf", "war", "wrn", "err", "cri", "fat"];

/// Finds level keywords at word boundaries: the adjacent bytes must not be letters, digits or underscores.
#[derive(Debug)]
pub(super) struct KeywordFinder {
    /// SIMD search for [`PREFIXES`], or `None` if the CPU does not support it.
    searcher: Option<Searcher>,
}

impl KeywordFinder {
    pub(super) fn new() -> Self {
        let mut builder = Config::new().match_kind(MatchKind::LeftmostFirst).builder();
        for prefix in PREFIXES {
            // Matches lowercase, uppercase and title case. Other spellings, such as `wArN`, are not found.
            let mut title = prefix.to_owned();
            title[..1].make_ascii_uppercase();
            builder.add(prefix).add(prefix.to_ascii_uppercase()).add(title);
        }
        Self { searcher: builder.build() }
    }

    /// Returns the level of the first keyword in `line`.
    pub(super) fn find_first(&self, line: &[u8]) -> Option<Level> {
        let Some(searcher) = &self.searcher else { return find_first_scalar(line) };
        let mut from = 0;
        while let Some(found) = searcher.find_in(line, aho_corasick::Span { start: from, end: line.len() }) {
            let start = found.start();
            if let Some(level) = level_at(line, start) {
                return Some(level);
            }
            from = start + 1;
        }
        None
    }
}

/// Returns the level if a keyword starts at offset `start`.
fn level_at(line: &[u8], start: usize) -> Option<Level> {
    if start > 0 && is_word_byte(line[start - 1]) {
        return None;
    }
    let rest = &line[start..];
    // The longest keyword, "information", has 11 letters.
    let len = rest.iter().take(12).take_while(|b| is_word_byte(**b)).count();
    Level::from_word(&rest[..len])
}

fn is_word_byte(b: u8) -> bool {
    b.is_ascii_alphanumeric() || b == b'_'
}

/// Scalar fallback for [`KeywordFinder::find_first`].
fn find_first_scalar(line: &[u8]) -> Option<Level> {
    let has_prefix = |at: &usize| {
        line.get(*at..at + 3).is_some_and(|b| PREFIXES.iter().any(|n| b.eq_ignore_ascii_case(n.as_bytes())))
    };
    (0..line.len()).filter(has_prefix).find_map(|at| level_at(line, at))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn simd_search_matches_scalar_search(line in "(INFO|info|Info|ERR|err|error|warning|fatal|in|fo|x|_| |:|=|trace|é|Critical){0,40}") {
            prop_assert_eq!(KeywordFinder::new().find_first(line.as_bytes()), find_first_scalar(line.as_bytes()));
        }
    }
}
