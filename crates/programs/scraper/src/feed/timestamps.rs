//! Gives equal lines with equal timestamps distinct ones, because the server would deduplicate them.
//!
//! The result depends only on the sequence of a file's entries, and the state is part of its checkpoint. An
//! entry that is sent again after a restart therefore gets the same timestamp, and is still stored once.
//!
//! An entry is sent with `base + shift + offset + repetitions * stride` nanoseconds:
//!
//! - `base` is the timestamp that was parsed from the line (*logged*) or taken from the clock (*generated*).
//! - `shift` is constant per file, and separates files that write to the same stream. It applies only to
//!   *coarse* logged timestamps, which are whole milliseconds. All others are *precise*.
//! - `offset` keeps in order the lines that inherit an earlier line's timestamp, each one *step* further, and
//!   the *pieces* of a line that was too long.
//! - `repetitions` comes from a [`TieBreaker`], and differs between equal lines with the same `base`.

use serde::{Deserialize, Serialize};
use skald_formats::ties::TieBreaker;
use skald_model::Timestamp;
use skald_model::time::SECOND;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::pipeline::{Entry, EntryTime, TimeSource};

/// A timestamp is coarse if it is a multiple of this many nanoseconds.
const COARSE_NANOS: i64 = 1_000_000;

/// The distance between repetitions of a line that has a [`EntryTime::step`]. Leaves room for the steps.
const STEP_STRIDE_NANOS: i64 = 10_000;

/// The tie breaker is discarded when precise timestamps have advanced this far since its last use.
const TIE_BREAKER_LIFETIME_NANOS: i64 = 60 * SECOND;

/// Maximum number of [`TieGroups`].
const MAX_TIE_GROUPS: usize = 16;

/// The timestamp state of one file.
#[derive(Default)]
pub(super) struct Timestamps {
    /// For timestamps from the log. `None` until there is one.
    logged: Option<LoggedTimestamps>,
    /// For generated timestamps. It is not persisted, because each line of a file gets a different one.
    generated: TieGroups,
    /// The last timestamp before a restart, until the first entry that has its own.
    restored: Option<EntryTime>,
}

/// The persisted part of [`Timestamps`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LoggedTimestamps {
    /// The last timestamp and its step.
    last: (Timestamp, u32),
    /// Nanoseconds added to coarse timestamps, which separate this file from the others of its stream.
    shift: i64,
    /// The state for precise timestamps that arrive in order. Equal ones are adjacent, so one group suffices.
    newest: TieGroups,
    /// The tie breaker for coarse and out-of-order timestamps, and the latest timestamp that it has seen.
    #[serde(skip_serializing_if = "Option::is_none")]
    ties: Option<(TieBreaker, Timestamp)>,
}

/// The latest group for each combination of labels and structured metadata. The pipeline keeps entries in order
/// only within such a combination.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct TieGroups(Vec<TieGroup>);

/// Consecutive entries with the same timestamp.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TieGroup {
    /// A hash of the labels and structured metadata.
    key: u64,
    timestamp: Timestamp,
    /// The hash of the first entry.
    first: u64,
    /// `None` while the group has a single entry, which is the usual case.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ties: Option<TieBreaker>,
}

/// The timestamp state of one stream.
pub(super) struct StreamTimestamps {
    labels_hash: u64,
    tail: Option<StreamTail>,
}

/// The last entry of a stream that had a logged timestamp. It determines the shift of the stream's next file.
#[derive(Clone, Copy)]
struct StreamTail {
    /// The [`Entry::target_hash`] of the entry.
    target: u64,
    /// Whether several targets have written to the stream.
    is_shared: bool,
    logged: Timestamp,
    assigned: Timestamp,
}

impl StreamTimestamps {
    pub(super) fn new(labels: &[(String, String)]) -> Self {
        let texts = labels.iter().flat_map(|(name, value)| [name, value]);
        let labels_hash = texts.fold(0, |hash, text| xxh3_64_with_seed(text.as_bytes(), hash));
        Self { labels_hash, tail: None }
    }

    /// Returns `true` if a target other than `target` has written to the stream.
    #[inline]
    fn is_shared(&self, target: u64) -> bool {
        self.tail.is_some_and(|tail| tail.is_shared || tail.target != target)
    }

    /// Returns the [`LoggedTimestamps::shift`] for a file whose first timestamp is `logged`.
    fn initial_shift(&self, target: u64, logged: Timestamp) -> i64 {
        match self.tail {
            // The file continues a rotated one within the same timestamp, so start just after that file's
            // last entry.
            Some(tail) if tail.logged == logged && tail.target == target => tail.assigned - logged + 1,
            // Several files are written at once, and a stage has removed their `filename` labels.
            // Derive a nonzero shift below one millisecond from the target's hash.
            _ if self.is_shared(target) => 1 + (target % (COARSE_NANOS as u64 - 1)) as i64,
            _ => 0,
        }
    }

    #[inline]
    fn advance_tail(&mut self, target: u64, logged: Timestamp, assigned: Timestamp) {
        let assigned = match self.tail {
            Some(tail) if tail.logged == logged => tail.assigned.max(assigned),
            _ => assigned,
        };
        self.tail = Some(StreamTail { target, is_shared: self.is_shared(target), logged, assigned });
    }
}

impl Timestamps {
    pub(super) fn restore(logged: Option<LoggedTimestamps>) -> Self {
        Self {
            restored: logged.as_ref().map(LoggedTimestamps::last_time),
            logged,
            generated: TieGroups::default(),
        }
    }

    /// Returns a state whose shift is always 0. It is for sources that repeat their last lines when they
    /// reconnect, because the repeated lines must get the same timestamps again.
    pub(super) fn unshifted() -> Self {
        Self { logged: Some(LoggedTimestamps::default()), ..Self::default() }
    }

    pub(super) fn saved(&self) -> Option<LoggedTimestamps> {
        self.logged.clone()
    }

    /// Returns the timestamp of the last entry before a restart, if no later line has had one of its own.
    pub(super) fn restored(&self) -> Option<EntryTime> {
        self.restored
    }

    /// Returns the timestamp to send `text` with, which is the line of `entry`, or its piece number `piece`.
    pub(super) fn assign(
        &mut self,
        entry: &Entry<'_>,
        text: &[u8],
        piece: Option<u32>,
        stream: &mut StreamTimestamps,
    ) -> Timestamp {
        let EntryTime { base, step, source, .. } = entry.time;
        // Pieces are 1 ns apart, which keeps them in order.
        let offset = i64::from(step) + i64::from(piece.unwrap_or(0));
        if matches!(source, TimeSource::Distinct | TimeSource::Upstream) {
            return base.saturating_add(offset);
        }

        let stride = if step > 0 || piece.is_some() { STEP_STRIDE_NANOS } else { 1 };
        let key =
            entry.metadata().fold(stream.labels_hash, |hash, (_, value)| xxh3_64_with_seed(value, hash));
        let hash = xxh3_64_with_seed(text, key ^ offset.unsigned_abs());
        if source == TimeSource::Generated {
            let repetitions = self.generated.get(key).repetitions(base, hash);
            return base.saturating_add(offset + repetitions * stride);
        }

        let target = entry.target_hash();
        let logged = self.logged.get_or_insert_with(|| LoggedTimestamps {
            shift: stream.initial_shift(target, base),
            ..LoggedTimestamps::default()
        });
        let shift = if base % COARSE_NANOS == 0 { logged.shift } else { 0 };
        let repetitions = logged.repetitions(key, base, hash);
        let assigned = base.saturating_add(shift + offset + repetitions * stride);

        logged.last = (base, step);
        if step == 0 {
            self.restored = None;
        }
        stream.advance_tail(target, base, assigned);
        assigned
    }
}

impl LoggedTimestamps {
    fn last_time(&self) -> EntryTime {
        let (base, step) = self.last;
        let mut time = EntryTime::new(base, TimeSource::Logged);
        time.step = step;
        time
    }

    /// Returns a number that differs between entries with the same timestamp and hash, and is usually 0.
    fn repetitions(&mut self, key: u64, timestamp: Timestamp, hash: u64) -> i64 {
        if timestamp % COARSE_NANOS != 0 {
            let group = self.newest.get(key);
            if timestamp >= group.timestamp {
                // Drop a tie breaker that has long been unused, to keep the checkpoint small.
                self.ties
                    .take_if(|(_, latest)| timestamp.saturating_sub(*latest) > TIE_BREAKER_LIFETIME_NANOS);
                return group.repetitions(timestamp, hash);
            }
        }

        let (ties, latest) = self.ties.get_or_insert_default();
        *latest = timestamp.max(*latest);
        ties.assign(timestamp, &hash.to_le_bytes()) - timestamp
    }
}

impl TieGroups {
    fn get(&mut self, key: u64) -> &mut TieGroup {
        let index = self.0.iter().position(|group| group.key == key).unwrap_or_else(|| self.insert(key));
        &mut self.0[index]
    }

    /// Adds an empty group, evicting the oldest if necessary. Returns its index.
    fn insert(&mut self, key: u64) -> usize {
        if self.0.len() >= MAX_TIE_GROUPS {
            let oldest = (0..self.0.len()).min_by_key(|index| self.0[*index].timestamp);
            self.0.swap_remove(oldest.unwrap_or(0));
        }
        self.0.push(TieGroup { key, timestamp: Timestamp::MIN, first: 0, ties: None });
        self.0.len() - 1
    }
}

impl TieGroup {
    fn repetitions(&mut self, timestamp: Timestamp, hash: u64) -> i64 {
        if timestamp != self.timestamp {
            self.timestamp = timestamp;
            self.first = hash;
            self.ties = None;
            return 0;
        }

        let ties = self.ties.get_or_insert_with(|| {
            let mut ties = TieBreaker::default();
            ties.assign(timestamp, &self.first.to_le_bytes());
            ties
        });
        ties.assign(timestamp, &hash.to_le_bytes()) - timestamp
    }
}
