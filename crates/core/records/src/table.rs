//! Tables of formats.
//!
//! `== KIND` starts a section. Each row of it is a regular expression with ASCII classes, and is followed by examples that start
//! with `> `. A row matches at the start of a text, and the first one that does wins.

use regex_automata::meta::Config;
use regex_automata::util::captures::Captures;
use regex_automata::{Anchored, HalfMatch, Input};

use crate::automaton::Automaton;

/// The rows of a table, whose sections are named by a `K`.
pub(crate) struct Table<K> {
    kinds: Vec<K>,
    automaton: Automaton,
}

/// A row that has matched.
pub(crate) struct Found<K> {
    pub(crate) kind: K,
    /// The length of the match.
    pub(crate) len: usize,
}

/// The named groups of a match.
pub(crate) struct Groups<'t> {
    text: &'t str,
    captures: Captures,
}

impl<K: Copy> Table<K> {
    pub(crate) fn new(source: &str, parse_kind: fn(&str) -> K) -> Self {
        let mut kinds = Vec::new();
        let mut patterns = Vec::new();
        for section in source.split("\n== ").skip(1) {
            let mut lines = section.lines();
            let kind = parse_kind(lines.next().unwrap_or_default());
            for pattern in lines.filter(|line| is_row(line)) {
                kinds.push(kind);
                patterns.push(format!("^(?:{pattern})"));
            }
        }

        Self { kinds, automaton: Automaton::new(&patterns, Config::new().onepass(false)) }
    }

    fn first_row(&self, text: &str) -> Option<HalfMatch> {
        let input = Input::new(text).anchored(Anchored::Yes);
        self.automaton.with_cache(|regex, cache| regex.search_half_with(cache, &input))
    }

    pub(crate) fn find(&self, text: &str) -> Option<Found<K>> {
        let found = self.first_row(text)?;
        Some(Found {
            kind: self.kinds[found.pattern().as_usize()],
            len: text.ceil_char_boundary(found.offset()),
        })
    }

    pub(crate) fn groups<'t>(&self, text: &'t str) -> Groups<'t> {
        let input =
            self.first_row(text).map(|found| Input::new(text).anchored(Anchored::Pattern(found.pattern())));
        self.automaton.with_cache(|regex, cache| {
            let mut captures = regex.create_captures();
            if let Some(input) = input {
                regex.search_captures_with(cache, &input, &mut captures);
            }
            Groups { text, captures }
        })
    }

    /// Returns the examples that their own row does not match first, and the rows without an example.
    #[cfg(test)]
    pub(crate) fn faults<'s>(&self, source: &'s str) -> Vec<&'s str> {
        let lines: Vec<_> = source.lines().collect();
        let mut rows = 0;
        let mut faults = Vec::new();
        for (index, line) in lines.iter().enumerate() {
            rows += usize::from(is_row(line));
            let is_right = match line.strip_prefix("> ") {
                Some(example) => {
                    self.first_row(example).is_some_and(|found| found.pattern().one_more() == rows)
                }
                None => !is_row(line) || lines[index + 1].starts_with("> "),
            };
            faults.extend((!is_right).then_some(line));
        }
        faults
    }
}

impl<'t> Groups<'t> {
    /// Returns the text of a group, which is empty if it took no part in the match.
    pub(crate) fn get(&self, name: &str) -> &'t str {
        self.captures.get_group_by_name(name).and_then(|span| self.text.get(span.range())).unwrap_or_default()
    }
}

fn is_row(line: &str) -> bool {
    !line.is_empty() && !["# ", "> ", "== "].iter().any(|start| line.starts_with(start))
}

/// Returns the variant that a word of a section's heading names.
pub(crate) fn variant<T: serde::de::DeserializeOwned>(name: &str) -> T {
    serde_json::from_value(name.into()).expect("each section is named after a variant")
}
