//! Decides whether a kind of line is much more frequent in a selection than in a baseline (a *spike*).
//!
//! The two sides differ in size, so the baseline's count is first multiplied by a *scale*. If the selection has
//! twice the traffic, the scale is 2, and 100 ordinary lines in the baseline need 10 × (200 + 3) to be a spike.

use rustc_hash::FxHashMap;

/// A spike has at least this many times the expected number of lines.
const SPIKE_FACTOR: f64 = 10.0;
const FAILURE_SPIKE_FACTOR: f64 = 5.0;
/// Added to the expected number, because small counts vary by chance.
const MARGIN_LINES: f64 = 3.0;
const FAILURE_MARGIN_LINES: f64 = 1.0;

/// The number of lines of a kind or shape on each side.
#[derive(Clone, Copy, Default)]
pub(super) struct Counts {
    pub(super) selection: u64,
    pub(super) baseline: u64,
    pub(super) is_failure: bool,
}

impl Counts {
    pub(super) fn merge(&mut self, other: Self) {
        self.selection += other.selection;
        self.baseline += other.baseline;
        self.is_failure |= other.is_failure;
    }

    fn ratio(&self) -> f64 {
        self.selection as f64 / self.baseline as f64
    }
}

/// The expected number of lines in the selection per line of the baseline.
pub(super) struct Scale {
    /// The scale for testing ordinary lines.
    ordinary: f64,
    /// The scale for testing failures. It is at most `ordinary`.
    failure: f64,
}

impl Scale {
    /// Estimates the scale as the median ratio of the ordinary kinds that both sides have. A spike would distort the
    /// ratio of the totals, but not the median (Anders and Huber, 2010). `time_ratio` is the ratio of the durations,
    /// if the sides are two periods.
    pub(super) fn new(kinds: &FxHashMap<u64, Counts>, time_ratio: Option<f64>) -> Self {
        let shared = kinds.values().copied().filter(|counts| counts.selection > 0 && counts.baseline > 0);
        let (failures, ordinary): (Vec<_>, Vec<_>) = shared.partition(|counts| counts.is_failure);

        // Failures are expected in proportion to ordinary traffic, so each kind is weighted by its volume.
        let failure = median_ratio(&ordinary, |counts| counts.baseline).unwrap_or_else(|| {
            // A query for errors leaves nothing ordinary to compare with.
            let ratio = median_ratio(&failures, |counts| counts.baseline).unwrap_or(1.0);
            ratio.min(time_ratio.unwrap_or(f64::MAX))
        });

        // A job that ends early has little volume, but all of its startup messages. Counting each kind once keeps those
        // messages from looking like spikes.
        let unweighted = median_ratio(&ordinary, |_| 1).unwrap_or(failure);
        Self { failure, ordinary: unweighted.max(failure) }
    }

    pub(super) fn is_spike(&self, counts: Counts) -> bool {
        let baseline = counts.baseline as f64;
        let threshold = if counts.is_failure {
            FAILURE_SPIKE_FACTOR * (baseline * self.failure + FAILURE_MARGIN_LINES)
        } else {
            SPIKE_FACTOR * (baseline * self.ordinary + MARGIN_LINES)
        };
        counts.baseline > 0 && counts.selection as f64 >= threshold
    }
}

/// Returns the lower weighted median of the ratios of selection to baseline.
fn median_ratio(kinds: &[Counts], weight: impl Fn(&Counts) -> u64) -> Option<f64> {
    let mut sorted: Vec<_> = kinds.iter().collect();
    sorted.sort_unstable_by(|a, b| a.ratio().total_cmp(&b.ratio()));
    let half = kinds.iter().map(&weight).sum::<u64>().div_ceil(2);

    let mut sum = 0;
    for counts in sorted {
        sum += weight(counts);
        if sum >= half {
            return Some(counts.ratio());
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns which of the ordinary kinds, given as lines in the selection and in the baseline, are spikes.
    fn spikes<const N: usize>(kinds: [(u64, u64); N]) -> [bool; N] {
        let kinds = kinds.map(|(selection, baseline)| Counts { selection, baseline, is_failure: false });
        let scale = Scale::new(&(0..).zip(kinds).collect(), None);
        kinds.map(|counts| scale.is_spike(counts))
    }

    #[test]
    fn a_spike_that_dominates_the_selection_is_found() {
        assert_eq!(spikes([(10_000, 200), (800, 800)]), [true, false]);
    }

    #[test]
    fn startup_messages_of_a_short_run_are_no_spike() {
        assert_eq!(spikes([(64, 64), (64, 64), (100, 100_000)]), [false; 3]);
    }
}
