//! Reads the progress of a loop from the [marks](crate::reading::marks) of a line.

use std::hash::{BuildHasher as _, Hasher as _};

use rustc_hash::{FxBuildHasher, FxHasher};
use skald_records::pattern::Pattern;

use crate::events::messages::{Meaning, Meanings};
use crate::reading::marks::MARK;

/// A loop is near its end in the last of this many equal parts.
const LOOP_PARTS: u64 = 20;

static EVALUATION: Pattern = Pattern::new(r"(?i)\b(?:eval|val|test|predict)");

/// What a line says about the progress of a loop.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    /// Identifies the loop: a hash of the words up to the end of the first mark, which recur in every iteration.
    pub(crate) label: u64,
    pub(crate) step: Option<u64>,
    pub(crate) counters: Vec<Counter>,
    pub(crate) has_loss: bool,
    pub(crate) is_evaluation: bool,
    /// A hash of what changes when the loop advances.
    state: u64,
}

/// The position of a loop, such as `epoch 3/10`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Counter {
    pub(crate) unit: Unit,
    pub(crate) position: u64,
    pub(crate) total: Option<u64>,
}

/// What is counted, from the innermost loop to the outermost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Unit {
    /// A bar or a bare fraction.
    Item,
    Batch,
    Step,
    Epoch,
    /// A fold, round or trial.
    Repetition,
}

impl Progress {
    pub(crate) fn parse(text: &str, meanings: Meanings) -> Option<Self> {
        if meanings.has_any(&[Meaning::Preparation, Meaning::Frame, Meaning::Noise]) {
            return None;
        }

        let mut marks = MARK.find_all(text).filter(|mark| !is_history(&text[mark.clone()])).peekable();
        let lead = &text[..marks.peek()?.end];
        let mut progress =
            Self { label: label(lead), is_evaluation: EVALUATION.is_match(lead), ..Self::default() };

        for mark in marks {
            let mark = text[mark].to_ascii_lowercase();
            if mark.starts_with("loss") {
                progress.has_loss = true;
            } else if !mark.starts_with("best") {
                // Marks such as `best_epoch=3` are skipped, because they name an earlier position.
                progress.counters.extend(Counter::parse(&mark));
            }
        }

        progress.step = progress.position(Unit::Step);
        progress.state = progress.hash_state(text);
        Some(progress)
    }

    fn hash_state(&self, text: &str) -> u64 {
        // A bar is redrawn with a later time even if it has not moved.
        let is_bar = self.position(Unit::Item).is_some();
        let has_only_counters = !self.has_loss && !self.counters.is_empty();
        if is_bar || has_only_counters {
            FxBuildHasher.hash_one(&self.counters)
        } else {
            FxBuildHasher.hash_one(text)
        }
    }

    fn position(&self, unit: Unit) -> Option<u64> {
        let counter = self.counters.iter().find(|counter| counter.unit == unit)?;
        Some(counter.position)
    }

    /// Returns `true` if this is from a later iteration than `previous`, which has the same label.
    pub(crate) fn advances(&self, previous: &Self) -> bool {
        match self.step.zip(previous.step) {
            Some((step, previous)) => step > previous,
            None => self.state != previous.state,
        }
    }

    /// Returns `true` if the line shows training, as opposed to an evaluation or a count of files or samples.
    pub(crate) fn is_training(&self) -> bool {
        !self.is_evaluation
            && (self.has_loss || self.counters.iter().any(|counter| counter.unit >= Unit::Step))
    }

    /// Returns `true` near the end of an epoch or a bar, where an evaluation may follow unannounced.
    pub(crate) fn ends_inner_loop(&self) -> bool {
        let mut inner =
            self.counters.iter().filter(|counter| counter.unit < Unit::Epoch && counter.total.is_some());
        inner.any(|counter| !counter.is_far_from_total())
    }

    /// Returns `true` if a counter is clearly short of its total.
    pub(crate) fn is_unfinished(&self) -> bool {
        self.counters.iter().any(|counter| counter.is_far_from_total())
    }

    pub(crate) fn is_short_of_total(&self) -> bool {
        self.counters.iter().any(|counter| counter.total > Some(counter.position))
    }
}

impl Counter {
    /// Returns `true` if the counter is clearly short of its total. The margin allows for loops that log only at intervals.
    pub(crate) fn is_far_from_total(self) -> bool {
        self.total.is_some_and(|total| self.position < total - total.div_ceil(LOOP_PARTS))
    }

    fn parse(mark: &str) -> Option<Self> {
        // In a bar such as `45%|██  | 450/1000`, the counter follows the last `|`.
        let mark = mark.rsplit('|').next()?;
        let unit = match mark.trim_start_matches(|c: char| !c.is_ascii_alphabetic()) {
            "" => Unit::Item,
            words if words.contains("step") || words.contains("iter") => Unit::Step,
            words if words.contains("epoch") || words.contains("episode") => Unit::Epoch,
            words if words.contains("batch") => Unit::Batch,
            _ => Unit::Repetition,
        };

        let digits = mark.replace(',', "");
        let mut numbers =
            digits.split(|c: char| !c.is_ascii_digit()).filter_map(|number| number.parse().ok());
        Some(Self { unit, position: numbers.next()?, total: numbers.next() })
    }
}

/// Returns `true` for the start of a list in a dictionary, as in `{'epoch': [1, 2, 3]}`, which is the history of a loop.
fn is_history(mark: &str) -> bool {
    mark.split_once('[').is_some_and(|(key, _)| key.contains(['"', '\'']))
}

fn label(text: &str) -> u64 {
    let mut hasher = FxHasher::default();
    for word in text.as_bytes().split(|byte| !byte.is_ascii_alphanumeric()) {
        if !word.is_empty() && word.iter().all(u8::is_ascii_alphabetic) {
            hasher.write(word);
        }
    }
    hasher.finish()
}
