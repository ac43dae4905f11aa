//! Likelihood-ratio tests (G-tests) for counts of lines.
//!
//! A test returns its *surprise*: the log-likelihood ratio, or half the G statistic. Chance yields a surprise of
//! `s` with a probability of about `exp(-s)` at most (the Chernoff bound).

/// The smallest factor by which a frequency must change. With millions of lines, any drift is significant.
const MIN_EFFECT: f64 = 2.0;
/// The smallest factor by which a fraction of the lines must change. Comparing only the odds would also report a step
/// from 99.8% to 99.9%.
const MIN_FRACTION_EFFECT: f64 = 1.1;
/// Log lines come in bursts, so their counts vary more than Poisson counts. An excess up to this factor is ignored.
const TOLERANCE: f64 = 1.25;
/// The accepted probability that a comparison of like sets reports a difference in frequency.
const FALSE_ALARM_RATE: f64 = 0.05;

/// Returns the least surprise that is significant among so many `tests` (the Bonferroni correction).
pub(super) fn significance(tests: usize) -> f64 {
    (tests.max(1) as f64 / FALSE_ALARM_RATE).ln()
}

/// Returns the surprise of the counts `a` and `b` if their expected ratio is `ratio` (a binomial test).
pub(super) fn surprise(a: f64, b: f64, ratio: f64) -> f64 {
    let expected_b = (a + b) / (1.0 + ratio);
    term(a, expected_b * ratio) + term(b, expected_b)
}

/// Returns the surprise that `a` is so much larger than `b * ratio`, or 0 if the effect is small.
pub(super) fn excess(a: f64, b: f64, ratio: f64) -> f64 {
    if a >= MIN_EFFECT * b * ratio { surprise(a, b, ratio * TOLERANCE) } else { 0.0 }
}

/// Returns the surprise that `hits` are so much larger a fraction of `totals` on the first side than on the
/// second, or 0 if the effect is small (a test of independence).
pub(super) fn enrichment(hits: [f64; 2], totals: [f64; 2]) -> f64 {
    let misses = [0, 1].map(|side| (totals[side] - hits[side]).max(0.0));
    let has_higher_odds = hits[0] * misses[1] >= MIN_EFFECT * hits[1] * misses[0];
    let is_larger_fraction = hits[0] * totals[1] > MIN_FRACTION_EFFECT * hits[1] * totals[0];
    if !has_higher_odds || !is_larger_fraction {
        return 0.0;
    }

    let ratio = totals[0] / totals[1];
    surprise(hits[0], hits[1], ratio) + surprise(misses[0], misses[1], ratio)
}

/// Like [`enrichment`], if each side has one independent observation per `weights` lines.
pub(super) fn weighted_enrichment(hits: [f64; 2], totals: [f64; 2], weights: [f64; 2]) -> f64 {
    let observed_hits = [hits[0] / weights[0], hits[1] / weights[1]];
    let observed_totals = [totals[0] / weights[0], totals[1] / weights[1]];
    enrichment(observed_hits, observed_totals)
}

/// Returns the lines per observation on each side: that of `hits`, or if there are none, that of `totals`.
pub(super) fn sample_weights(hits: [Estimate; 2], totals: [Estimate; 2]) -> [f64; 2] {
    [0, 1].map(|side| hits[side].weight().or(totals[side].weight()).unwrap_or(1.0))
}

fn term(observed: f64, expected: f64) -> f64 {
    if observed > 0.0 { observed * (observed / expected).ln() } else { 0.0 }
}

/// A number of lines, extrapolated from a stratified sample (the Horvitz–Thompson estimator).
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Estimate {
    pub(super) lines: f64,
    /// The sum of the squared weights.
    variance: f64,
}

impl Estimate {
    /// Adds `count` sampled entries that each stand for `weight` lines.
    pub(super) fn add(&mut self, count: f64, weight: f64) {
        self.merge(Self { lines: count * weight, variance: count * weight * weight });
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.lines += other.lines;
        self.variance += other.variance;
    }

    /// Returns the number of lines per independent observation (Kish's effective sample size), if there is any.
    fn weight(self) -> Option<f64> {
        (self.lines > 0.0).then(|| self.variance / self.lines)
    }
}
