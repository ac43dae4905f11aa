//! Deterministic workload. Each entry can be recomputed from its number, so any query result can be verified.

use skald_harness::push::{Entry, Pairs};
use skald_harness::random::{Random, mix};

pub(crate) const STREAMS_PER_PUSHER: usize = 4;

const WORDS: [&str; 8] = ["order ", "paid\\t", "user-", "failed: ", "€ ", "GET /", "0af7", "\\\"quoted\\\" "];

const MILLISECOND: i64 = 1_000_000;
/// Time between two entries of a stream.
const STEP: i64 = 20 * MILLISECOND;
/// Maximum number of steps by which an out-of-order entry is late.
const MAX_LATE_ENTRIES: usize = 30;
pub(crate) const DAY: i64 = 24 * 3600 * 1000 * MILLISECOND;
/// The length of a compaction slice.
pub(crate) const SLICE_MINUTES: i64 = 10;

/// The entries of a run, as a pure function of the seed and the start time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Workload {
    pub(crate) seed: u64,
    /// The start of the run, in nanoseconds since the Unix epoch.
    pub(crate) start: i64,
    /// Number of pusher threads.
    pub(crate) pushers: usize,
}

impl Workload {
    /// Returns the number of streams.
    pub(crate) fn streams(&self) -> usize {
        self.pushers * STREAMS_PER_PUSHER
    }

    /// Returns the labels of a stream.
    pub(crate) fn labels(&self, stream: usize) -> Pairs {
        vec![
            ("job".to_owned(), "crash-test".to_owned()),
            ("pusher".to_owned(), (stream / STREAMS_PER_PUSHER).to_string()),
            ("stream".to_owned(), stream.to_string()),
        ]
    }

    /// Returns entry `number` of a stream. Its line is unique: it starts with both numbers.
    pub(crate) fn entry(&self, stream: usize, number: usize) -> Entry {
        let mut random = Random::new(self.seed, mix((stream as u64) << 32 | number as u64));
        // One line in a thousand is as long as a stack trace.
        let words = if random.within(0..1000) == 0 { 2_000 } else { random.within(1..30) };
        let metadata = match random.within(0..4) {
            0 => vec![
                ("region".to_owned(), ["eu", "us", "ap"][random.within(0..3) as usize].to_owned()),
                ("trace_id".to_owned(), format!("{:016x}", random.next())),
            ],
            _ => Vec::new(),
        };

        let mut line = format!("id={stream}-{number} run={} text=\"", self.seed);
        for _ in 0..words {
            let word = random.next() as usize;
            line.push_str(WORDS[word % WORDS.len()]);
            line.push(char::from(b'0' + (word >> 8) as u8 % 10));
        }
        line.push('"');
        Entry { timestamp: self.timestamp(stream, number), line, metadata }
    }

    /// Returns an inclusive lower bound for the timestamps of the entries `number..`, and an exclusive upper
    /// bound for those of `..=number`.
    pub(crate) fn time_bounds(&self, stream: usize, number: usize) -> (i64, i64) {
        let base = self.base_timestamp(stream);
        let low = number.saturating_sub(MAX_LATE_ENTRIES + 1) as i64;
        (base + low * STEP, base + (number as i64 + 1) * STEP)
    }

    /// Returns an entry's timestamp. Timestamps increase with the number, except that every fifth entry ties
    /// with its predecessor and every seventh is late.
    fn timestamp(&self, stream: usize, number: usize) -> i64 {
        let base = self.base_timestamp(stream);
        let tied = if number % 5 == 4 { number - 1 } else { number };
        let late = if number % 7 == 6 { MAX_LATE_ENTRIES as i64 * STEP } else { 0 };
        base + tied as i64 * STEP - late.min(tied as i64 * STEP)
    }

    /// Returns the timestamp of a stream's first entry. Each pusher's first stream starts in another slice of the
    /// previous day, so that the day gets an index. That of the first pusher crosses midnight. The other streams start
    /// half an hour before the run.
    fn base_timestamp(&self, stream: usize) -> i64 {
        let earlier_slices = (stream / STREAMS_PER_PUSHER) as i64;
        match stream % STREAMS_PER_PUSHER {
            0 => self.start / DAY * DAY - (10_000 + earlier_slices * SLICE_MINUTES * 60_000) * MILLISECOND,
            _ => self.start - 30 * 60_000 * MILLISECOND,
        }
    }

    /// Parses the stream and entry numbers from a line.
    pub(crate) fn parse_id(&self, line: &str) -> Option<(usize, usize)> {
        let (stream, number) = line.strip_prefix("id=")?.split_once(' ')?.0.split_once('-')?;
        Some((stream.parse().ok()?, number.parse().ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORKLOAD: Workload = Workload { seed: 3, start: 1_790_000_000_000_000_000, pushers: 2 };

    #[test]
    fn parses_id_from_line() {
        for stream in 0..WORKLOAD.streams() {
            for number in 0..50 {
                let entry = WORKLOAD.entry(stream, number);
                assert_eq!(WORKLOAD.parse_id(&entry.line), Some((stream, number)));
                assert_eq!(entry, WORKLOAD.entry(stream, number));
            }
        }
        assert_eq!(WORKLOAD.parse_id("id=1 x"), None);
        assert_eq!(WORKLOAD.parse_id("something else"), None);
    }

    #[test]
    fn timestamps_are_bounded_with_ties_and_late_entries() {
        let timestamps: Vec<i64> = (0..1000).map(|number| WORKLOAD.entry(1, number).timestamp).collect();
        let low = WORKLOAD.time_bounds(1, 0).0;
        let high = WORKLOAD.time_bounds(1, 999).1;
        assert!(timestamps.iter().all(|timestamp| (low..high).contains(timestamp)));
        let low = WORKLOAD.time_bounds(1, 500).0;
        assert!(timestamps[500..].iter().all(|timestamp| *timestamp >= low));
        assert!(timestamps[..=500].iter().all(|timestamp| *timestamp < WORKLOAD.time_bounds(1, 500).1));
        assert!(timestamps.windows(2).any(|pair| pair[0] == pair[1]));
        assert!(timestamps.windows(2).any(|pair| pair[0] > pair[1]));
    }

    #[test]
    fn first_stream_crosses_midnight() {
        let day = |number| WORKLOAD.entry(0, number).timestamp / DAY;
        assert_ne!(day(0), day(2000));
    }
}
