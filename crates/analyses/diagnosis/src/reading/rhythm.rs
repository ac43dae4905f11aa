//! When a run logs, and its *pauses*: the gaps between its lines or steps, such as those of checkpoints and evaluations.

use std::cmp::Reverse;
use std::time::Duration;

use skald_model::time::TimestampExt as _;
use skald_model::{TimeRange, Timestamp};

use crate::reading::line::Line;
use crate::reading::marks::has_progress;

/// A run has stopped if it logs nothing for this long, and for several of its usual intervals.
pub(crate) const MAX_QUIET_TIME: Duration = Duration::from_mins(5);
/// The shortest silence that shows a hang or a loss. It suffices after a line of a loop, and for a whole node.
pub const MIN_HANG_TIME: Duration = Duration::from_mins(8);
/// A hang is also this many times as long as any earlier pause.
pub(crate) const PAUSE_FACTOR: u32 = 3;
const MAX_PAUSES: usize = 32;

/// When a run has logged. The minutes are enough.
#[derive(Debug, Default)]
pub struct Rhythm {
    /// The times of its lines.
    pub lines: Vec<Timestamp>,
    /// The times of its steps.
    pub steps: Vec<Timestamp>,
}

impl Rhythm {
    /// Returns the rhythm of consecutive `lines`.
    pub fn new(lines: &[Line]) -> Self {
        let steps = lines.iter().filter(|line| has_progress(&line.text));
        Self {
            lines: lines.iter().map(|line| line.time).collect(),
            steps: steps.map(|line| line.time).collect(),
        }
    }
}

/// Returns the longest gaps between sorted `times`, longest first.
pub(crate) fn longest_pauses(times: &[Timestamp]) -> Vec<TimeRange> {
    let mut pauses: Vec<_> = times.windows(2).map(|pair| TimeRange::new(pair[0], pair[1])).collect();
    pauses.retain(|pause| length(*pause) > MIN_HANG_TIME / PAUSE_FACTOR);
    pauses.sort_unstable_by_key(|pause| Reverse(length(*pause)));
    pauses.truncate(MAX_PAUSES);
    pauses
}

pub(crate) fn length(pause: TimeRange) -> Duration {
    pause.end.since(pause.start)
}
