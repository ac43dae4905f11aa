//! Recognizes that a program has left its main loop, whatever its words.
//!
//! A loop soon has printed every kind of line that it has, so a log that is cut off almost always ends in a wording that
//! occurred before. The lines of new wordings at the end of such a log are its *epilogue*.

use std::collections::BTreeSet;

use crate::events::event::Event;
use crate::outcome::timeline::Trail;

/// A shorter loop may not have printed all its lines yet.
const MIN_LOOP_LINES: usize = 20;
/// In the second half of a loop, at most one in this many lines may be new. Generated text, for example, is always new.
const LINES_PER_NOVELTY: usize = 50;
const MAX_WORDS: usize = 8;

/// Returns the epilogue of `trail`, which is empty if it has none.
pub(super) fn find<'a>(trail: &Trail<'a>) -> Vec<&'a Event<'a>> {
    let Some(last_advance) = trail.trained else { return Vec::new() };
    let mut lines = trail.routine.clone();
    lines.retain(|line| !line.is_warning() && line.text.contains(char::is_alphabetic));
    let loop_lines = lines.partition_point(|line| line.index <= last_advance.index);

    let mut known = BTreeSet::new();
    let mut late_novelties = 0;
    for (index, line) in lines[..loop_lines].iter().enumerate() {
        if known.insert(wording(line)) && index >= loop_lines / 2 {
            late_novelties += 1;
        }
    }
    if loop_lines < MIN_LOOP_LINES || late_novelties > loop_lines / 2 / LINES_PER_NOVELTY {
        return Vec::new();
    }

    // A process that is killed may leave only the start of its last line.
    let last_known = lines.iter().rposition(|line| {
        let start = wording(line);
        known.range(start.clone()..).next().is_some_and(|other| other.starts_with(&start))
    });
    lines.split_off(last_known.map_or(0, |index| index + 1))
}

/// Returns the first words of `line` that have no digits.
fn wording(line: &Event<'_>) -> String {
    let words = line.text.split(|c: char| !c.is_alphanumeric());
    words.filter(|word| !word.is_empty() && word.chars().all(char::is_alphabetic)).take(MAX_WORDS).collect()
}
