//! Slices: the compaction time windows of a day. No compacted block crosses a slice boundary.

use skald_model::time::DAY;
use skald_model::{TimeRange, Timestamp};

/// Returns the slices of day `date`. Each is `slice_nanos` long; the last may be shorter. If `slice_nanos` is 0,
/// the whole day is one slice.
pub fn slices(date: i32, slice_nanos: i64) -> impl Iterator<Item = TimeRange> {
    let slice_nanos = clamp_length(slice_nanos);
    let day_start = i64::from(date).saturating_mul(DAY);
    let day_end = day_start.saturating_add(DAY);
    let last_index = slice_index(DAY - 1, slice_nanos);

    (0..=last_index).map(move |index| {
        let start = day_start.saturating_add(index * slice_nanos);
        TimeRange::new(start, start.saturating_add(slice_nanos).min(day_end))
    })
}

/// Returns the index, within its day, of the slice that contains `ts`.
pub fn slice_index(ts: Timestamp, slice_nanos: i64) -> i64 {
    ts.rem_euclid(DAY) / clamp_length(slice_nanos)
}

fn clamp_length(slice_nanos: i64) -> i64 {
    if slice_nanos <= 0 { DAY } else { slice_nanos.min(DAY) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skald_model::time::SECOND;

    #[test]
    fn slices_partition_day() {
        for hours in [0, 1, 2, 5, 6, 24, 100] {
            let slice = hours * 3600 * SECOND;
            let all: Vec<_> = slices(20_000, slice).collect();
            assert_eq!(all[0].start, 20_000 * DAY);
            assert_eq!(all[all.len() - 1].end, 20_001 * DAY);
            assert!(all.windows(2).all(|w| w[0].end == w[1].start));
            for (n, range) in all.iter().enumerate() {
                assert_eq!(slice_index(range.start, slice), n as i64);
                assert_eq!(slice_index(range.end - 1, slice), n as i64);
            }
        }
    }
}
