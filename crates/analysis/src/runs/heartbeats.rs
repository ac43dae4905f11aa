//! Finds the lines that workers only repeat. They show that a process exists, but not that it makes progress.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use skald_logql::syntax::quote;

use super::events::{Line, repetition_pattern};
use super::workers::Origin;

/// These two bound the length of [`Heartbeats::filter`].
const MAX_PATTERNS: usize = 8;
const MAX_LINE_BYTES: usize = 400;
/// The maximum length of [`Heartbeats::origins`]. Each takes a query.
const MAX_ORIGINS: usize = 4;

/// The lines that the processes of a run are repeating at its end.
#[derive(Debug, Default)]
pub(super) struct Heartbeats {
    /// The processes with the most repetitions.
    pub(super) origins: Vec<Origin>,
    patterns: BTreeSet<String>,
}

impl Heartbeats {
    /// Finds the heartbeats in `lines`, which must be sorted by time.
    pub(super) fn new(lines: &[Line]) -> Self {
        let mut by_origin = BTreeMap::<_, Vec<_>>::new();
        for line in lines.iter().rev() {
            by_origin.entry(&line.origin).or_default().push(line);
        }
        let repeated = by_origin.into_iter().filter_map(|(origin, lines)| {
            let mut patterns = lines.into_iter().map_while(pattern);
            let last = patterns.next()?;
            let repetitions = patterns.take_while(|pattern| *pattern == last).count();
            (repetitions > 0).then_some((Reverse(repetitions), origin, last))
        });
        let mut heartbeats = Self::default();
        for (_, origin, pattern) in repeated.collect::<BTreeSet<_>>() {
            if heartbeats.origins.len() < MAX_ORIGINS {
                heartbeats.origins.push(origin.clone());
            }
            if heartbeats.patterns.len() < MAX_PATTERNS {
                heartbeats.patterns.insert(pattern);
            }
        }
        heartbeats
    }

    pub(super) fn is_empty(&self) -> bool {
        self.patterns.is_empty()
    }

    pub(super) fn contains(&self, line: &Line) -> bool {
        pattern(line).is_some_and(|pattern| self.patterns.contains(&pattern))
    }

    /// Returns the LogQL line filters that drop the heartbeats.
    pub(super) fn filter(&self) -> String {
        self.patterns.iter().map(|pattern| format!("!~ {}", quote(pattern))).collect::<Vec<_>>().join(" ")
    }
}

fn pattern(line: &Line) -> Option<String> {
    (line.text.len() <= MAX_LINE_BYTES).then(|| repetition_pattern(&line.text))
}
