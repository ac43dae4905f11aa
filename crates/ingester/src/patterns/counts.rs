//! Multi-resolution time series of line counts: 10 s buckets for 30 minutes, 1 min buckets up to 2 hours,
//! then 5 min buckets.

/// Width of the finest bucket. All times and durations in this module are in ticks of this length.
pub(super) const TICK_SECONDS: i64 = 10;

/// Resolution layers, finest first. A bucket older than `max_age` is merged into the next layer.
const LAYERS: [Layer; 3] = [
    Layer { width: 1, max_age: 180 },
    Layer { width: 6, max_age: 720 },
    Layer { width: 30, max_age: u32::MAX },
];

struct Layer {
    width: u32,
    max_age: u32,
}

/// The bucket's start in ticks since the Unix epoch, and its count.
pub(super) type Bucket = (u32, u32);

/// Line counts over time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Series {
    layers: [Vec<Bucket>; 3],
    /// The Unix second in which the first counted line was received; 0 if unknown.
    pub(super) first_received: i64,
}

impl Series {
    /// Adds `count` at `tick`, in the layer that corresponds to its age.
    pub(super) fn add(&mut self, tick: u32, count: u32, now: u32) {
        let age = now.saturating_sub(tick);
        let layer = LAYERS.iter().position(|l| age < l.max_age).unwrap_or(LAYERS.len() - 1);
        self.add_to_layer(layer, tick, count);
    }

    /// Returns `true` if any bucket overlaps the ticks `start..end`.
    pub(super) fn overlaps(&self, start: i64, end: i64) -> bool {
        self.layers.iter().zip(&LAYERS).any(|(buckets, layer)| {
            let mut ticks = buckets.iter().map(|(tick, _)| i64::from(*tick));
            ticks.any(|tick| tick < end && start < tick + i64::from(layer.width))
        })
    }

    fn add_to_layer(&mut self, layer: usize, tick: u32, count: u32) {
        let start = tick - tick % LAYERS[layer].width;
        let buckets = &mut self.layers[layer];
        // Fast path: most counts go to the last bucket or to a new one after it.
        let index = match buckets.last() {
            Some(last) if last.0 <= start => buckets.len() - usize::from(last.0 == start),
            _ => buckets.partition_point(|p| p.0 < start),
        };
        match buckets.get_mut(index) {
            Some(bucket) if bucket.0 == start => bucket.1 = bucket.1.saturating_add(count),
            _ => buckets.insert(index, (start, count)),
        }
    }

    /// Merges aged buckets into coarser layers and expires buckets older than `retention`. `max_fine_age` can
    /// lower the age limit of the finest layer. Returns `true` if any bucket remains.
    pub(super) fn downsample(&mut self, now: u32, retention: u32, max_fine_age: u32) -> bool {
        for (layer, Layer { max_age, .. }) in LAYERS[..LAYERS.len() - 1].iter().enumerate() {
            let max_age = if layer == 0 { max_fine_age.min(*max_age) } else { *max_age };
            let cutoff = now.saturating_sub(max_age);
            let aged = self.layers[layer].partition_point(|p| p.0 < cutoff);
            let moved: Vec<Bucket> = self.layers[layer].drain(..aged).collect();
            for (tick, count) in moved {
                self.add_to_layer(layer + 1, tick, count);
            }
        }
        let cutoff = now.saturating_sub(retention);
        for (buckets, layer) in self.layers.iter_mut().zip(&LAYERS) {
            buckets.drain(..buckets.partition_point(|p| p.0.saturating_add(layer.width) <= cutoff));
            if buckets.capacity() > 2 * buckets.len() + 8 {
                buckets.shrink_to_fit();
            }
        }
        self.layers.iter().any(|buckets| !buckets.is_empty())
    }

    /// Returns the sum of all counts.
    pub(super) fn total(&self) -> u64 {
        self.layers.iter().flatten().map(|p| u64::from(p.1)).sum()
    }

    /// Calls `f(tick, count)` for the nonzero counts in the ticks `start..end`. The count of a coarse bucket
    /// is spread evenly over its ticks.
    pub(super) fn for_each_tick(&self, start: i64, end: i64, mut f: impl FnMut(i64, u64)) {
        for (buckets, layer) in self.layers.iter().zip(&LAYERS) {
            for (bucket_start, count) in buckets {
                let (width, count) = (i64::from(layer.width), i64::from(*count));
                for i in 0..width {
                    let tick = i64::from(*bucket_start) + i;
                    // Differences of rounded prefix sums add up to exactly `count`.
                    let tick_count = count * (i + 1) / width - count * i / width;
                    if tick_count > 0 && (start..end).contains(&tick) {
                        f(tick, tick_count as u64);
                    }
                }
            }
        }
    }

    /// Returns the approximate memory usage in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let buckets: usize = self.layers.iter().map(Vec::capacity).sum();
        size_of::<Self>() + buckets * size_of::<Bucket>()
    }

    /// Returns the buckets of all layers, finest first.
    pub(super) fn layers(&self) -> &[Vec<Bucket>; 3] {
        &self.layers
    }

    /// Builds a series from the output of [`Series::layers`]. Buckets may be unsorted.
    pub(super) fn from_layers(layers: [Vec<Bucket>; 3]) -> Self {
        let mut series = Self::default();
        for (layer, buckets) in layers.into_iter().enumerate() {
            for (tick, count) in buckets {
                series.add_to_layer(layer, tick, count);
            }
        }
        series
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn preserves_total_until_expiry(adds in proptest::collection::vec((0u32..1500, 1u32..50), 1..60)) {
            let now = 1500;
            let mut series = Series::default();
            let mut expected = 0;
            for (tick, count) in &adds {
                series.add(*tick, *count, now);
                expected += u64::from(*count);
            }
            prop_assert_eq!(series.total(), expected);
            // A retention of 10,000 ticks expires nothing, so downsampling only moves counts between layers.
            series.downsample(now, 10_000, 20);
            prop_assert_eq!(series.total(), expected);
            let mut visited = 0;
            series.for_each_tick(0, 2000, |_, n| visited += n);
            prop_assert_eq!(visited, expected);
            prop_assert_eq!(Series::from_layers(series.layers().clone()), series.clone());
            // 2000 ticks later, a retention of 100 ticks expires all buckets.
            prop_assert!(!series.downsample(now + 2000, 100, 180));
        }
    }

    #[test]
    fn recent_counts_are_exact_and_old_counts_are_downsampled() {
        let mut series = Series::default();
        // At tick 1000, count 5 lines for that tick and 7 lines for the tick before.
        series.add(1000, 5, 1000);
        series.add(999, 7, 1000);
        let collect = |series: &Series| {
            let mut all = Vec::new();
            series.for_each_tick(0, 5000, |tick, n| all.push((tick, n)));
            all.sort();
            all
        };
        assert_eq!(collect(&series), [(999, 7), (1000, 5)]);
        // At tick 1200, both counts are older than the 180 ticks of the finest layer, but within the
        // retention of 1000 ticks. They merge into a one-minute bucket, whose 12 lines are spread over its 6
        // ticks.
        series.downsample(1200, 1000, 180);
        assert_eq!(collect(&series).iter().map(|p| p.1).sum::<u64>(), 12);
        assert_eq!(collect(&series).len(), 6, "{:?}", collect(&series));
    }
}
