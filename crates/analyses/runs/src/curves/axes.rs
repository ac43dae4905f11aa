//! Positions the values of one field of one run on horizontal axes.
//!
//! Whether an axis suits a run is known only after reading all of it, so a curve, called a *track*, is built on
//! each candidate axis.

use rustc_hash::FxHashMap;
use skald_diagnosis::metrics::{Extractor, Field, Number, PROGRESS, find_epoch, find_position, find_step};
use skald_model::time::SECOND;
use skald_model::{EntryLabels, Timestamp};

use super::downsample::{Downsampler, Observation};

/// The maximum number of ranks whose values are numbered separately.
const MAX_RANKS: u64 = 65_536;
/// The epoch axis is too coarse for a run that logs more than this many values per epoch.
const MAX_VALUES_PER_EPOCH: u64 = 20;
/// A shorter run is probably an imported file, whose lines have the times of the import.
const MIN_SPREAD_SECONDS: f64 = 10.0;

/// A horizontal axis.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Axis {
    /// The step counter, under any common name.
    Step,
    /// The epoch, under any common name.
    Epoch,
    /// Seconds since the run's first value.
    Time,
    /// The number of the value among those of its rank, from 1.
    Index,
    /// Another field of the same line.
    Field(String),
}

/// The curves of one run.
#[derive(Debug)]
pub(super) struct Tracks {
    extractor: Extractor,
    pub(super) field: String,
    /// Whether a finite value counts only if its record has a step or an epoch.
    pub(super) needs_step: bool,
    pub(super) tracks: Vec<Track>,
    /// The number of values of the field so far.
    pub(super) values: u64,
    /// The newest value.
    pub(super) last: Option<f64>,
    pub(super) steps: StepCounter,
    bars: Bars,
    /// The time of the first value.
    start: Option<Timestamp>,
    counts_by_rank: FxHashMap<Option<u64>, u64>,
}

/// The curve of a run on one axis.
#[derive(Debug)]
pub(super) struct Track {
    pub(super) axis: Axis,
    pub(super) curve: Downsampler,
    /// The number of values that have a position on the axis.
    pub(super) values: u64,
    /// How many of them have a different position than their predecessor.
    moves: u64,
    /// The position of the latest value on the axis.
    position: Option<f64>,
}

/// Makes a step counter that restarts in each epoch cumulative: the steps 1, 2, 3, 1, 2 become 1, 2, 3, 4, 5.
#[derive(Debug, Default)]
pub(super) struct StepCounter {
    latest: Option<LatestEpoch>,
    /// Set once the counter has restarted.
    period: Option<Period>,
    /// Whether the counter kept counting across an epoch boundary before its first restart. If it restarts later, the
    /// cumulative positions are unreliable.
    has_continued: bool,
}

#[derive(Clone, Copy, Debug)]
struct LatestEpoch {
    epoch: f64,
    highest_step: Number,
}

#[derive(Clone, Copy, Debug)]
struct Period {
    /// The epoch before the first restart.
    first_epoch: f64,
    steps_per_epoch: f64,
}

/// Gives a step to values that are printed below a progress bar, as those of Hugging Face's `Trainer` are.
#[derive(Debug, Default)]
struct Bars {
    latest: Option<Number>,
    /// The last state of an unfinished bar that another bar interrupted. This is typically the training bar, whose
    /// step applies to the results that are printed after the bar of an evaluation.
    enclosing: Option<Number>,
}

impl Axis {
    /// Returns the name of the axis in the API.
    pub fn name(&self) -> &str {
        match self {
            Self::Step => "step",
            Self::Epoch => "epoch",
            Self::Time => "time",
            Self::Index => "index",
            Self::Field(name) => name,
        }
    }
}

impl Tracks {
    pub(super) fn new(field: String, axes: &[Axis]) -> Self {
        Self {
            extractor: Extractor::default(),
            field,
            needs_step: false,
            tracks: axes.iter().cloned().map(Track::new).collect(),
            values: 0,
            last: None,
            steps: StepCounter::default(),
            bars: Bars::default(),
            start: None,
            counts_by_rank: FxHashMap::default(),
        }
    }

    /// Adds the values of an entry. Entries must be added oldest first.
    pub(super) fn add(&mut self, timestamp: Timestamp, line: &[u8], labels: &EntryLabels) {
        let has_bar = skald_records::progress_bar::has_bar(line);
        self.extractor.extract(line, labels, |fields| {
            let Some(y) = find_value(fields, &self.field) else {
                if has_bar {
                    self.bars.add(fields);
                }
                return;
            };
            if self.needs_step && y.is_finite() && find_position(fields).is_none() {
                return;
            }

            self.values += 1;
            self.last = Some(y);
            let start = *self.start.get_or_insert(timestamp);
            let epoch = find_epoch(fields).map(|field| field.number.value);

            for track in &mut self.tracks {
                let x = match &track.axis {
                    Axis::Step => match find_step(fields) {
                        Some(step) => Some(self.steps.count(step, epoch)),
                        None => self.bars.step(self.field.starts_with("eval")),
                    },
                    Axis::Epoch => epoch,
                    Axis::Time => Some(timestamp.saturating_sub(start) as f64 / SECOND as f64),
                    Axis::Index => {
                        let count = self.counts_by_rank.entry(find_rank(fields, labels)).or_default();
                        *count += 1;
                        Some(*count as f64)
                    }
                    Axis::Field(name) => find_value(fields, name),
                };
                track.add(x, y, timestamp);
            }
        });
    }

    /// Returns `true` if the axis of the track at `index` suits the run: most values have a position on the axis, and
    /// the positions differ enough.
    pub(super) fn is_spread(&self, index: usize) -> bool {
        let track = &self.tracks[index];
        let covers_most = track.values * 2 >= self.values;
        let has_moved = track.moves >= track.values.min(2);
        match track.axis {
            Axis::Step if self.steps.has_continued && self.steps.is_cumulative() => false,
            Axis::Step => covers_most && has_moved,
            Axis::Epoch => covers_most && has_moved && track.moves >= track.values / MAX_VALUES_PER_EPOCH,
            Axis::Time => {
                self.values <= 1 || track.position.is_some_and(|seconds| seconds >= MIN_SPREAD_SECONDS)
            }
            Axis::Index | Axis::Field(_) => true,
        }
    }
}

#[inline]
fn find_value(fields: &[Field], name: &str) -> Option<f64> {
    fields.iter().find(|field| field.name == name).map(|field| field.number.value)
}

#[inline]
fn find_rank(fields: &[Field], labels: &EntryLabels) -> Option<u64> {
    let rank = find_value(fields, "rank")
        .or_else(|| skald_diagnosis::identity::origin(&labels.stream).rank().map(f64::from))?;
    Some(rank as u64 % MAX_RANKS)
}

impl Track {
    fn new(axis: Axis) -> Self {
        Self { axis, curve: Downsampler::default(), values: 0, moves: 0, position: None }
    }

    #[inline]
    fn add(&mut self, x: Option<f64>, y: f64, timestamp: Timestamp) {
        let mut x = x.filter(|x| x.is_finite());
        // A message such as "loss is NaN" has no step, but must be marked.
        if x.is_none() && !y.is_finite() {
            x = self.position;
        }
        let Some(x) = x else { return };

        self.values += 1;
        if self.position != Some(x) {
            self.moves += 1;
        }
        self.position = Some(x);
        self.curve.add(Observation { x, y, timestamp });
    }
}

impl Bars {
    fn add(&mut self, fields: &[Field]) {
        let Some(bar) = fields.iter().find(|field| field.name == PROGRESS) else { return };
        let Some(previous) = self.latest.replace(bar.number) else { return };

        let is_other_bar = previous.total != bar.number.total;
        let is_unfinished = previous.total > Some(previous.value);
        if is_other_bar && is_unfinished {
            self.enclosing = Some(previous);
        }
    }

    fn step(&self, is_evaluation: bool) -> Option<f64> {
        let latest = self.latest?;
        let is_own_bar = is_evaluation && latest.total == Some(latest.value);
        let bar = if is_own_bar { self.enclosing.unwrap_or(latest) } else { latest };
        Some(bar.value)
    }
}

impl StepCounter {
    pub(super) fn is_cumulative(&self) -> bool {
        self.period.is_some()
    }

    /// Returns the position of `step` in the whole run.
    fn count(&mut self, step: &Field, epoch: Option<f64>) -> f64 {
        let value = step.number.value;
        let first = LatestEpoch { epoch: epoch.unwrap_or(0.0), highest_step: step.number };
        let latest = *self.latest.get_or_insert(first);

        let epoch = match epoch {
            Some(epoch) if epoch.fract() == 0.0 => epoch,
            // A progress bar that starts again shows the next epoch.
            None if step.name == PROGRESS && value * 2.0 < latest.highest_step.value => latest.epoch + 1.0,
            None if step.name == PROGRESS => latest.epoch,
            // Without a whole epoch number, a restarting counter stays in its epoch. Any other counter is used as
            // it is.
            _ if self.period.is_some() => latest.epoch,
            _ => return value,
        };

        let is_new_epoch = epoch > latest.epoch;
        if is_new_epoch && self.period.is_none() {
            self.period = Period::detect(latest, step.number);
            self.has_continued |= self.period.is_none();
        }
        if is_new_epoch || (epoch == latest.epoch && value > latest.highest_step.value) {
            self.latest = Some(LatestEpoch { epoch, highest_step: step.number });
        }

        match self.period {
            Some(period) => (epoch - period.first_epoch) * period.steps_per_epoch + value,
            None => value,
        }
    }
}

impl Period {
    /// Returns the period if `step`, the first of an epoch after `previous`, shows that the counter has restarted.
    fn detect(previous: LatestEpoch, step: Number) -> Option<Self> {
        let highest = previous.highest_step;
        let repeats_last_step = step.value == highest.value && step.total == Some(step.value);
        let has_restarted = step.value < highest.value || repeats_last_step;
        if !has_restarted {
            return None;
        }

        let is_zero_based = step.value == 0.0;
        let observed_steps = if is_zero_based { highest.value + 1.0 } else { highest.value };
        Some(Self { first_epoch: previous.epoch, steps_per_epoch: highest.total.unwrap_or(observed_steps) })
    }
}

#[cfg(test)]
mod tests {
    use skald_model::Labels;

    use super::*;

    /// Returns the points of `loss` on `axis`, and whether the axis suits the lines.
    fn curve(axis: Axis, lines: &[&str]) -> (String, bool) {
        let labels = EntryLabels {
            stream: Labels::empty(),
            structured_metadata: Labels::empty(),
            parsed: Labels::empty(),
        };
        let mut tracks = Tracks::new("loss".to_owned(), &[axis]);
        for (line, seconds) in lines.iter().zip(100..) {
            tracks.add(seconds * SECOND, line.as_bytes(), &labels);
        }
        let is_spread = tracks.is_spread(0);
        let points = tracks.tracks.remove(0).curve.into_points();
        (
            points.iter().map(|point| format!("{}:{}", point.x, point.y.0)).collect::<Vec<_>>().join(" "),
            is_spread,
        )
    }

    #[test]
    fn takes_a_missing_step_from_the_preceding_bar() {
        let lines = [
            " 3%|#| 9/300 [00:01<00:30]\r 3%|#| 10/300 [00:01<00:30]",
            "{'loss': 3}",
            " 7%|#| 20/300 [",
            "{'loss': 2}",
        ];
        assert_eq!(curve(Axis::Step, &lines), ("10:3 20:2".to_owned(), true));
    }

    #[test]
    fn ranks_and_restarts_share_a_step() {
        let lines = ["step=1 loss=4", "step=2 loss=nan", "step=1 loss=2", "step=2 loss=1", "step=3 loss=0"];
        assert_eq!(curve(Axis::Step, &lines), ("1:3 2:1 2:NaN 3:0".to_owned(), true));
    }

    #[test]
    fn steps_that_restart_in_each_epoch_are_cumulative() {
        let lines = ["epoch 1 iter 8/10 loss 3", "epoch 2 iter 2/10 loss 2", "epoch 1 iter 9/10 loss 4"];
        assert_eq!(curve(Axis::Step, &lines).0, "8:3 9:4 12:2");
        assert_eq!(curve(Axis::Step, &["Epoch 0: 9/9 loss=2", "Epoch 1: 9/9 loss=1"]).0, "9:2 18:1");
        assert_eq!(curve(Axis::Step, &["8/9 loss: 2", "1/9 loss: 1"]).0, "8:2 10:1");
        assert_eq!(curve(Axis::Step, &["epoch 1 step 8 loss 2", "epoch 2 step 9 loss 1"]).0, "8:2 9:1");
    }

    #[test]
    fn steps_are_unsuitable_if_their_restarts_show_late() {
        let lines = ["epoch 1 iter 4 loss 3", "epoch 5 iter 8 loss 2", "epoch 9 iter 2 loss 1"];
        assert!(!curve(Axis::Step, &lines).1);
    }

    #[test]
    fn rates_and_settings_are_not_steps() {
        let lines = ["tokens_per_step=9 max_steps=7 trainer/iter=1 loss=2"];
        assert_eq!(curve(Axis::Step, &lines).0, "1:2");
    }

    #[test]
    fn nan_without_a_step_is_marked_at_the_latest_step() {
        assert_eq!(curve(Axis::Step, &["step=5 loss=1", "loss is nan"]).0, "5:1 5:NaN");
    }

    #[test]
    fn lines_without_steps_have_other_axes() {
        let lines = ["starting", "{'loss': 2, 'epoch': 0.5}", "{'loss': 1, 'epoch': 1.0}"];
        assert_eq!(curve(Axis::Step, &lines), (String::new(), false));
        assert_eq!(curve(Axis::Epoch, &lines), ("0.5:2 1:1".to_owned(), true));
        assert_eq!(curve(Axis::Time, &lines), ("0:2 1:1".to_owned(), false));
        assert_eq!(curve(Axis::Index, &["rank=0 loss=1", "rank=1 loss=3", "rank=0 loss=5"]).0, "1:2 2:5");
    }
}
