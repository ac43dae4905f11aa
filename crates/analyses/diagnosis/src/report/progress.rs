//! How far a run has come, and how long the rest will take.

use serde::{Deserialize, Serialize};
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use skald_records::pattern::Pattern;

use crate::events::messages::Meanings;
use crate::events::progress::{Counter, Progress, Unit};
use crate::outcome::completion::plan::planned_total;
use crate::reading::evidence::Evidence;
use crate::reading::marks::has_progress;

/// The pace is that of this many of the last lines that show progress.
const PACE_LINES: usize = 100;

/// A trainer that logs `'epoch': 0.55` has one loop, over all steps.
static FRACTIONAL_EPOCH: Pattern = Pattern::new(r#"(?i)epoch["' =:]+\d+\.\d"#);

/// The position of a run's outermost loop.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunProgress {
    /// The position in words, such as `step 450/1000`.
    pub position: String,
    /// The share of the work that is done, from 0 to 1, if the run states a total.
    pub fraction: Option<f64>,
    /// The time that the rest takes at the recent pace, if the run still runs.
    pub seconds_left: Option<f64>,
}

struct Sample {
    time: Timestamp,
    counter: Counter,
    /// `false` for an epoch that is only computed from the step.
    is_loop: bool,
    fraction: Option<f64>,
}

impl RunProgress {
    pub(crate) fn new(evidence: &Evidence, is_running: bool) -> Option<Self> {
        let plans = [Unit::Epoch, Unit::Step].map(|unit| (unit, planned_total(evidence, unit)));
        let lines = evidence
            .lines
            .iter()
            .rev()
            .filter(|line| has_progress(&line.text) && !line.is_failure())
            .take(PACE_LINES);
        let mut samples: Vec<_> =
            lines.filter_map(|line| Sample::parse(line.time, &line.text, &plans)).collect();

        let best = samples.iter().map(Sample::rank).max()?;
        samples.retain(|sample| sample.rank() == best);
        // The bar of an evaluation may look like that of the training, which encloses it.
        let duration = |total: &Option<u64>| {
            let mut times =
                samples.iter().filter(|sample| sample.counter.total == *total).map(|sample| sample.time);
            Some(times.next()? - times.next_back()?)
        };
        let total = samples.iter().rev().map(|sample| sample.counter.total).max_by_key(duration)?;
        samples.retain(|sample| sample.counter.unit != Unit::Item || sample.counter.total == total);

        let newest = samples.first()?;
        // An earlier attempt or loop may have come further.
        let oldest = samples.chunk_by(|later, earlier| earlier.fraction <= later.fraction).next()?.last()?;
        Some(Self {
            position: describe(newest.counter),
            fraction: newest.fraction,
            seconds_left: if is_running { newest.seconds_left(oldest) } else { None },
        })
    }
}

impl Sample {
    fn parse(time: Timestamp, text: &str, plans: &[(Unit, Option<u64>)]) -> Option<Self> {
        let row = text.rsplit(['\r', '\n']).find(|row| has_progress(row))?;
        let mut counters =
            Progress::parse(row, Meanings::for_row(row)).filter(|progress| !progress.is_evaluation)?.counters;
        let inner =
            counters.iter().filter(|counter| counter.unit < Unit::Epoch).find_map(|counter| share(*counter));
        for counter in &mut counters {
            counter.total = counter.total.or_else(|| plans.iter().find(|(unit, _)| *unit == counter.unit)?.1);
        }

        let samples = counters.into_iter().map(|counter| {
            let fraction = match (inner, counter.total) {
                (Some(inner), Some(total @ 1..)) if counter.unit == Unit::Epoch => {
                    Some(((counter.position.saturating_sub(1) as f64 + inner) / total as f64).min(1.0))
                }
                _ => share(counter),
            };
            let is_loop = counter.unit != Unit::Epoch || !FRACTIONAL_EPOCH.is_match(row);
            Self { time, counter, is_loop, fraction }
        });
        samples.max_by_key(Self::rank)
    }

    /// A bar tells how far the run is only if nothing shows that it is one of many.
    fn rank(&self) -> (bool, bool, Unit) {
        (self.is_loop, self.fraction.is_some() && self.counter.unit >= Unit::Step, self.counter.unit)
    }

    fn seconds_left(&self, earlier: &Self) -> Option<f64> {
        let done = self.fraction? - earlier.fraction?;
        let seconds = self.time.since(earlier.time).as_secs_f64();
        let left = 1.0 - self.fraction?;
        (done > 0.0 && seconds >= 1.0).then(|| (seconds * left / done).round())
    }
}

fn share(counter: Counter) -> Option<f64> {
    let total = counter.total.filter(|total| *total >= counter.position.max(1))?;
    Some(counter.position as f64 / total as f64)
}

fn describe(Counter { unit, position, total }: Counter) -> String {
    let name = match unit {
        Unit::Item | Unit::Repetition => "",
        Unit::Batch => "batch ",
        Unit::Step => "step ",
        Unit::Epoch => "epoch ",
    };
    format!("{name}{position}{}", total.map_or_default(|total| format!("/{total}")))
}

#[cfg(test)]
mod tests {
    use skald_model::time::MINUTE;

    use super::*;
    use crate::Line;

    #[test]
    fn follows_the_outermost_loop() {
        for (log, position, fraction, seconds_left) in [
            ("step 10/100;step 20/100;eval step 1/2", "step 20/100", Some(0.2), Some(480.0)),
            ("max_steps=4;step=3;step=1;step=2", "step 2/4", Some(0.5), Some(120.0)),
            (" 25%|#   | 1/4 [01:00<03:00];\r 50%|##  | 2/4 [02:00<02:00]", "2/4", Some(0.5), Some(120.0)),
            ("Epoch 2/2:  50%|##  | 2/4 [02:00<02:00]", "epoch 2/2", Some(0.75), None),
            (" 25%|#| 1/4 [; 50%|#| 2/4 [; 90%|#| 9/10 [", "2/4", Some(0.5), Some(120.0)),
            (" 25%|#| 1/4 [; 50%|#| 2/4 [;{'loss': 2.1, 'epoch': 1.5}", "2/4", Some(0.5), Some(120.0)),
            ("{'epochs': 2};Epoch 2;{'epoch': [1, 2]}", "epoch 2/2", Some(1.0), None),
            ("Epoch 7:  50%|##  | 2/4 [02:00<02:00]", "epoch 7", None, None),
        ] {
            let lines = log.split(';').zip(0..).map(|(text, minute)| Line {
                time: minute * MINUTE,
                text: text.to_owned(),
                ..Line::default()
            });
            let progress = RunProgress::new(&Evidence::from_lines(lines.collect()), true);
            assert_eq!(progress, Some(RunProgress { position: position.to_owned(), fraction, seconds_left }));
        }
    }
}
