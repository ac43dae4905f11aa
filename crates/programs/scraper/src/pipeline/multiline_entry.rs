//! Multiline entries: consecutive lines that the `multiline` stage merges into one.

use std::time::Duration;

use anyhow::{Context as _, Result};
use skald_literals::units;
use skald_model::time::{TimestampExt as _, duration};

use super::buffer::{Buffer, ClockTime, Pending, Release};
use super::entry::{BufferedEntry, Entry, EntryTime};
use super::stage::WeakString;

/// A multiline entry is flushed when it reaches this size.
pub(super) const MAX_MULTILINE_BYTES: usize = 1 << 20;

/// Promtail's default `max_wait_time`. A gap between the timestamps of two lines ends a multiline entry only if it also
/// exceeds this duration, because timestamps in whole seconds make short gaps look longer than they were.
pub(super) const DEFAULT_MAX_WAIT: Duration = Duration::from_secs(3);

/// Merged lines, and the state `S` that the stage keeps for them.
pub(super) struct MultilineEntry<S> {
    /// Has the labels, timestamp and structured metadata of the first line.
    entry: BufferedEntry,
    last_time: EntryTime,
    max_wait: Duration,
    deadline: ClockTime,
    pub(super) state: S,
}

/// Parses the `max_wait_time` setting.
pub(super) fn parse_max_wait(setting: Option<WeakString>) -> Result<Duration> {
    let Some(WeakString(text)) = setting else { return Ok(DEFAULT_MAX_WAIT) };
    units::parse_go_duration(&text).map(duration).context("invalid max_wait_time")
}

impl<S> MultilineEntry<S> {
    /// Starts a multiline entry that expires `max_wait` after its last line.
    pub(super) fn new(entry: BufferedEntry, state: S, max_wait: Duration, clock: ClockTime) -> Box<Self> {
        let deadline = clock.plus(max_wait);
        Box::new(Self { last_time: entry.time, entry, max_wait, deadline, state })
    }

    /// Returns `true` if `next` was written after the multiline entry would have expired.
    pub(super) fn has_expired_before(&self, next: &Entry<'_>) -> bool {
        self.last_time.is_older_by(self.max_wait.max(DEFAULT_MAX_WAIT), next.time)
    }

    pub(super) fn is_full(&self) -> bool {
        self.entry.line.len() >= MAX_MULTILINE_BYTES
    }

    pub(super) fn append(&mut self, next: &Entry<'_>, clock: ClockTime) {
        self.entry.line.push(b'\n');
        self.entry.line.extend_from_slice(next.line());
        self.entry.extent.append(&next.extent);

        self.last_time = next.time;
        self.deadline = clock.plus(self.max_wait);
    }

    pub(super) fn into_entry(self) -> BufferedEntry {
        self.entry
    }
}

impl<S> Pending for MultilineEntry<S> {
    fn deadline(&self) -> ClockTime {
        self.deadline
    }

    fn for_each_entry(&self, visit: &mut dyn FnMut(&BufferedEntry)) {
        visit(&self.entry);
    }
}

impl<S> Buffer<MultilineEntry<S>> {
    /// Implements [`Stage::release`](super::stage::Stage::release) for a stage that buffers multiline entries.
    pub(super) fn release_entries(&mut self, release: Release) -> Vec<BufferedEntry> {
        self.release(release, |_| true).into_iter().map(|(_, merged)| merged.entry).collect()
    }
}
