//! Systematic sampling that limits how many lines per second the log pattern miner has to process.

/// Selects all lines up to a maximum rate. Above it, selects every n-th line and gives it the weight n.
#[derive(Clone, Debug, Default)]
pub(super) struct Sampler {
    /// The current Unix second.
    second: i64,
    /// Lines seen in the current second and in the previous one.
    current_lines: u64,
    previous_lines: u64,
    /// Lines to skip before the next sample. Carries over between batches.
    skip: u64,
}

impl Sampler {
    /// Records the arrival of `lines` lines in `second`, and returns the weight: the number of lines that
    /// each sampled line stands for. The previous second counts too, so that the weight does not fall back to
    /// 1 whenever a second begins.
    pub(super) fn weight(&mut self, lines: u64, second: i64, max_lines_per_second: u64) -> u64 {
        if second != self.second {
            self.previous_lines = if second == self.second + 1 { self.current_lines } else { 0 };
            (self.second, self.current_lines) = (second, 0);
        }
        self.current_lines += lines;
        self.current_lines.max(self.previous_lines).div_ceil(max_lines_per_second.max(1)).max(1)
    }

    /// Returns the indexes of every `weight`-th of the next `lines` lines.
    pub(super) fn sample(&mut self, lines: u64, weight: u64) -> impl Iterator<Item = u64> + use<> {
        let first = self.skip.min(weight - 1);
        let sampled = lines.saturating_sub(first).div_ceil(weight);
        self.skip = (first + sampled * weight).saturating_sub(lines);
        (0..sampled).map(move |i| first + i * weight)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_above_rate_limit_and_preserves_totals() {
        let mut sampler = Sampler::default();
        // The limit is 100 lines per second. Second 7 receives 100 lines, and then 900 more.
        assert_eq!(sampler.weight(100, 7, 100), 1);
        assert_eq!(sampler.sample(3, 1).collect::<Vec<_>>(), [0, 1, 2]);
        assert_eq!(sampler.weight(900, 7, 100), 10);
        // The next second starts at the previous second's rate.
        assert_eq!(sampler.weight(1, 8, 100), 10);
        // Second 9 has no lines, so second 10 starts without sampling.
        assert_eq!(sampler.weight(1, 10, 100), 1);
        // For any batch size, the weighted sample count is within one weight of the true count.
        for size in [1u64, 3, 10, 25] {
            let mut sampler = Sampler::default();
            let mut sampled = 0;
            for _ in 0..1000 {
                let indexes: Vec<_> = sampler.sample(size, 10).collect();
                assert!(indexes.iter().all(|p| *p < size));
                sampled += indexes.len() as u64;
            }
            let error = (sampled * 10).abs_diff(size * 1000);
            assert!(error <= 10, "sampled {sampled} lines from 1000 batches of {size}");
        }
    }
}
