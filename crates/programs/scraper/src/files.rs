//! The file source: finds the files that a job's targets select, and reads each line of them once.
//!
//! A target is a glob pattern with labels. The unit of reading is a [`TrackedFile`]: content, which keeps its
//! identity when it is renamed, copied or compressed. `docs/internals/collector.md` specifies the model.
//!
//! | Concern | Pure | I/O |
//! |---|---|---|
//! | Discovery | | [`targets`], [`scanner`], [`glob`], [`dir_cache`], [`events`] |
//! | Identity | [`identity`], [`rotation`] | [`tracker`], [`tracked`], [`table`], [`siblings`] |
//! | Lines | [`framing`], [`encoding`] | [`reader`], [`content`], [`descriptors`] |
//! | Persistence | [`record`] | [`positions`], [`sidecar`] |
//!
//! This module schedules the work. Active files are polled. An idle file is *parked*: it is skipped until a
//! file event or a full scan shows a change. When a target is removed, its files pass to a new target that
//! selects them, or else *drain*: they are read to the end and released.

mod blind_spots;
mod content;
mod descriptors;
mod dir_cache;
mod encoding;
mod events;
mod framing;
mod glob;
mod identity;
mod positions;
mod reader;
mod record;
mod rotation;
mod scanner;
mod siblings;
mod sidecar;
mod table;
mod targets;
mod tracked;
mod tracker;

use std::cmp::Reverse;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use rustc_hash::FxHashSet;
use serde::{Deserialize, Serialize};
use skald_config::units::Period;
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;

use crate::feed::Feed;
use crate::metrics::JobMetrics;
use crate::source::{PollResult, Source};
use encoding::LineEncoding;
use events::FileWatcher;
use reader::{BUFFER_BYTES, ReadContext};
use record::Key;
use scanner::Scanner;
use table::{StreamKey, Table, Term};
use targets::TargetSet;
use tracked::{TrackedFile, Watch};
use tracker::{Match, Tracker};

pub use glob::find_files;
pub use identity::FileId;
pub use positions::{Positions, PositionsConfig};
pub use targets::{
    DroppedTarget, FileProgress, FileTarget, OWNER_LABEL, RegistrySnapshot, TailedFile, TargetGroup,
    TargetRegistry,
};

/// A poll of the source yields after this many lines, so that other work is not starved.
const MAX_LINES_PER_POLL: u64 = 20_000;

/// Maximum number of paths that one poll of the source examines.
const MAX_PATHS_PER_POLL: usize = 200;

/// A file that has not changed for this long is idle: it is parked, or polled less often if unwatchable.
const IDLE_THRESHOLD: Duration = Duration::from_secs(10);

/// The polling budget for idle files that cannot be watched. Each one is polled at most once per second.
const IDLE_POLLS_PER_SECOND: u32 = 2_000;

/// How long a file must be unchanged after its target was removed before it is released. A pod disappears
/// before its last lines have been written.
const DRAIN_WAIT: Duration = Duration::from_secs(2);

/// How long a file that cannot be found is remembered, in case it reappears.
const LOST_RETENTION: Duration = Duration::from_mins(10);

/// Minimum interval between scans, regardless of the rate of file events.
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(100);

/// A poll that is later than this is taken for a jump of the wall clock.
const MAX_POLL_DELAY: Duration = Duration::from_millis(750);

/// Caps `decompression.initial_delay`, so that adding it to the uptime cannot overflow.
const MAX_INITIAL_DELAY: Duration = Duration::from_nanos(i64::MAX as u64 / 2);

/// The settings of a [`FileSource`].
#[derive(Clone, Debug, Default)]
pub struct FileSourceConfig {
    /// Identifies the job's saved positions.
    pub job_name: String,
    /// The WHATWG label of the files' encoding. Empty means UTF-8.
    pub encoding: String,
    /// The compression that the job prescribes.
    pub decompression: Option<Decompression>,
    /// The interval at which a growing file is checked.
    pub poll_interval: Duration,
    /// The interval between scans for new files.
    pub sync_period: Duration,
}

/// Settings for reading compressed files.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Decompression {
    /// Whether the job's files are compressed.
    pub enabled: bool,
    /// How long to wait before a new file is read.
    pub initial_delay: Period,
    /// One of `gz`, `z`, `bz2` and `zst`.
    pub format: String,
}

/// Reads the files of one job.
pub struct FileSource {
    registry: Arc<TargetRegistry>,
    encoding: Option<LineEncoding>,
    poll_interval: Duration,
    sync_period: Duration,
    /// The version of the target set that the scanner has.
    targets_version: Option<u64>,
    scanner: Scanner,
    watcher: FileWatcher,
    tracker: Tracker,
    /// A monotonic clock for all timers, so that a jump of the wall clock neither cuts lines nor stalls.
    uptime: Duration,
    last_poll: Option<Timestamp>,
    /// The uptime at which the next `sync_period` starts.
    next_period: Duration,
    earliest_scan: Duration,
    /// Round-robin cursor: the file to read first.
    next_key: Key,
    /// The compressed file that is being read. There is one at a time, because decoders are large.
    decoding: Option<Key>,
    next_timestamp: Timestamp,
    buffer: Vec<u8>,
    /// Set while a rotated or deleted file has unacknowledged lines, which a restart could lose. This tells
    /// the job to save its unsent batches to the spool, its on-disk queue.
    files_at_risk: Arc<AtomicBool>,
}

impl FileSource {
    /// Creates a source for the targets in `registry`. It sets `files_at_risk` while a rotated or deleted
    /// file has unacknowledged lines.
    ///
    /// # Errors
    /// Fails if the encoding or the compression is unknown.
    pub fn new(
        config: &FileSourceConfig,
        registry: Arc<TargetRegistry>,
        positions: Arc<Positions>,
        metrics: &JobMetrics,
        files_at_risk: Arc<AtomicBool>,
    ) -> Result<Self> {
        let encoding = match config.encoding.as_str() {
            "" => None,
            name => LineEncoding::from_name(name)?,
        };
        let decompression = config.decompression.as_ref().filter(|settings| settings.enabled);
        let format = decompression.map(|settings| content::parse_format(&settings.format)).transpose()?;
        let initial_delay =
            decompression.map_or_default(|settings| settings.initial_delay.0.min(MAX_INITIAL_DELAY));

        let table = Table::new(registry.clone(), metrics.files.clone());
        Ok(Self {
            registry,
            encoding,
            poll_interval: config.poll_interval.clamp(Duration::from_millis(1), Duration::from_mins(1)),
            sync_period: config.sync_period.clamp(Duration::from_millis(10), Duration::from_hours(1)),
            targets_version: None,
            scanner: Scanner::default(),
            watcher: FileWatcher::new(),
            tracker: Tracker::new(table, positions, &config.job_name, format, initial_delay),
            uptime: Duration::ZERO,
            last_poll: None,
            next_period: Duration::ZERO,
            earliest_scan: Duration::ZERO,
            next_key: 0,
            decoding: None,
            next_timestamp: 0,
            buffer: vec![0; BUFFER_BYTES],
            files_at_risk,
        })
    }

    fn apply_events(&mut self) {
        let events = self.watcher.take_events();
        for key in events.files {
            if let Some(file) = self.tracker.table.get_mut(key) {
                file.watch = Watch::None;
            }
            self.tracker.table.wake(key);
        }

        for path in events.paths {
            self.scanner.mark_dirty(path);
        }
        if events.has_overflowed {
            self.scanner.request_full_scan();
        }
    }

    /// Applies the latest discovery result.
    fn set_targets(&mut self, targets: Arc<Vec<Arc<FileTarget>>>) {
        let added = self.scanner.set_targets(targets);

        let table = &mut self.tracker.table;
        // Orphans are the streams of removed targets. Their files must be active in order to drain.
        let orphans: Vec<StreamKey> =
            table.stream_keys().filter(|stream| !self.scanner.has_target(stream.target)).cloned().collect();
        for stream in &orphans {
            for key in table.generation_keys(stream, |_| true) {
                table.wake(key);
            }
        }

        for target in &added {
            self.tracker.add_target(target, &orphans);
        }
    }

    /// Starts a `sync_period`: schedules a scan, and publishes the progress of the active files.
    fn start_period(&mut self) {
        self.next_period = self.uptime + self.sync_period;
        self.scanner.start_period();

        let streams: Vec<_> = self.tracker.table.active_files().map(TrackedFile::stream).collect();
        for stream in &streams {
            self.tracker.table.publish(stream);
        }
    }

    /// Queues the untracked paths that a scan finds, and wakes the files that have changed without an event.
    fn scan(&mut self) {
        self.earliest_scan = self.uptime + MIN_SCAN_INTERVAL;
        let is_full_scan = self.scanner.is_full_scan_due();
        let mut found = self.scanner.scan(&mut self.watcher);

        let table = &mut self.tracker.table;
        found.retain(|Match { path, target, .. }| {
            let Some(key) = table.find(target.hash, Term::Location(path)).next().map(|file| file.key) else {
                return true;
            };
            // A full scan checks the parked files below.
            if !is_full_scan || table.active.contains(&key) {
                table.wake_if_changed(key);
            }
            false
        });

        // Examine recently modified files first, because their lines matter most. Examine symlinks last,
        // because the first path that leads to a file becomes its `filename` label.
        found.sort_by_cached_key(|found| {
            let metadata = fs::symlink_metadata(&found.path).ok();
            metadata.map(|metadata| (metadata.is_symlink(), Reverse(metadata.modified().ok())))
        });

        // Without events, every scan finds the paths that are still queued again.
        let queued: FxHashSet<_> = self.tracker.queue.iter().map(Match::key).collect();
        found.retain(|found| !queued.contains(&found.key()));
        self.tracker.queue.extend(found);

        if is_full_scan {
            self.sweep_parked();
        }
    }

    /// Polls the parked files, and forgets those that have been lost for long.
    fn sweep_parked(&mut self) {
        let table = &self.tracker.table;
        let parked: Vec<Key> =
            table.files().map(|file| file.key).filter(|key| !table.active.contains(key)).collect();

        for key in parked {
            let Some(file) = self.tracker.table.get(key) else { continue };
            if file.is_present() {
                self.tracker.table.wake_if_changed(key);
            } else if self.uptime > file.changed_at + LOST_RETENTION {
                self.tracker.remove(key);
            }
        }
    }

    /// Checks the files that are due. This also runs under backpressure, so that no rotation is missed.
    fn check_files(&mut self, feed: &mut Feed, now: Timestamp) {
        let due = self.tracker.table.active_files().filter(|file| file.next_check <= self.uptime);
        let due: Vec<Key> = due.map(|file| file.key).collect();
        for &key in &due {
            self.tracker.check(key);
            self.schedule(key, feed, now);
        }

        for _ in 0..MAX_PATHS_PER_POLL {
            let Some(found) = self.tracker.queue.pop_front() else {
                if !self.scanner.needs_scan {
                    self.tracker.warn_of_unread_siblings();
                }
                break;
            };
            if !self.scanner.is_superseded(&found) {
                self.tracker.examine(found);
            }
        }

        if !due.is_empty() {
            self.publish_backlog();
        }
    }

    /// Publishes the age of the oldest unacknowledged line, and whether a restart could lose any.
    fn publish_backlog(&self) {
        let table = &self.tracker.table;
        let oldest = table.undrained_files().filter_map(TrackedFile::unacknowledged_since).min();
        self.registry.set_unacknowledged_since(oldest);

        let is_at_risk = table.undrained_files().any(|file| !file.is_current());
        self.files_at_risk.store(is_at_risk, Ordering::Relaxed);
    }

    /// Decides what happens to a file after a check: it stays active, is parked, or is released.
    fn schedule(&mut self, key: Key, feed: &mut Feed, now: Timestamp) {
        let uptime = self.uptime;
        let Some(file) = self.tracker.table.get_mut(key) else { return };
        file.next_check = uptime + self.poll_interval;

        if self.scanner.has_target(file.target.hash) {
            file.draining_since = None;
        } else if file.draining_since.is_none() {
            file.draining_since = Some(uptime);
            file.reader.has_more = true;
        }

        file.reader.has_more |= file.reader.retry_at.is_some_and(|time| time <= uptime);
        if file.reader.has_more && file.is_admitted() {
            file.unread_since.get_or_insert(now);
        }

        if let Some(since) = file.draining_since {
            let is_quiet = uptime >= since.max(file.changed_at) + DRAIN_WAIT;
            // Wait for the queue to empty: if it held this file's path, the file would be read again from its
            // start.
            if is_quiet && file.is_drained() && self.tracker.queue.is_empty() {
                self.release(key, feed);
            }
            return;
        }

        let is_idle = file.is_old || uptime > file.changed_at + IDLE_THRESHOLD;
        if is_idle && file.search_at.is_none() && file.is_drained() {
            self.try_park(key, feed);
        }
    }

    /// Stops tracking a drained file. If it still exists, its record remains for a later target.
    fn release(&mut self, key: Key, feed: &mut Feed) {
        let Tracker { table, positions, .. } = &mut self.tracker;
        let Some(file) = table.get_mut(key) else { return };

        file.unregister(feed);
        if file.is_present() {
            positions.release(key);
        } else {
            positions.remove(key);
        }
        table.remove(key);
    }

    /// Parks an idle file once a file event will report its next change. Polls it less often if none will.
    fn try_park(&mut self, key: Key, feed: &mut Feed) {
        let idle_poll_interval = self.idle_poll_interval();
        let Tracker { table, descriptors, .. } = &mut self.tracker;
        let Some(file) = table.get_mut(key) else { return };

        // An idle file stays open if possible, so that its last lines survive an immediate deletion.
        if descriptors.is_scarce() || !file.is_current() {
            file.close();
        }

        match file.watch {
            // A lost file has no path to watch, so it is parked at once.
            _ if !file.is_present() => file.warn_if_unread(),
            // The watch will report the next change, so the file can be parked.
            Watch::Active if !file.has_failed() => {}
            Watch::None => {
                let is_watched = self.watcher.watch_file(&file.location, key);
                file.watch = if is_watched { Watch::Active } else { Watch::Unsupported };
                // The file may have changed before the watch was added.
                file.request_check();
                return;
            }
            Watch::Active | Watch::Unsupported => {
                file.next_check = file.next_check.max(self.uptime + idle_poll_interval);
                return;
            }
        }

        file.unregister(feed);
        let stream = file.stream();
        table.active.remove(&key);
        table.publish(&stream);
    }

    fn idle_poll_interval(&self) -> Duration {
        let time_for_all =
            Duration::from_secs(self.tracker.table.active.len() as u64) / IDLE_POLLS_PER_SECOND;
        time_for_all.min(self.sync_period).max(Duration::from_secs(1))
    }

    /// Reads one chunk of each file that has unread lines, round-robin. Returns `true` if there may be more.
    fn read(&mut self, feed: &mut Feed, now: Timestamp) -> bool {
        let Self { tracker: Tracker { table, descriptors, .. }, buffer, encoding, next_timestamp, .. } = self;
        let mut ctx = ReadContext {
            feed,
            buffer,
            encoding: encoding.as_ref(),
            next_timestamp,
            now,
            uptime: self.uptime,
        };

        let readable = table.active_files().filter(|file| file.reader.has_more && file.is_admitted());
        let mut keys: Vec<Key> = readable.map(|file| file.key).collect();
        self.decoding = self.decoding.filter(|key| keys.contains(key));
        let first = keys.partition_point(|key| *key < self.next_key);
        keys.rotate_left(first);

        let mut cost = 0;
        let mut has_more = false;
        let mut has_skipped = false;
        for key in keys {
            if cost >= MAX_LINES_PER_POLL || ctx.feed.is_full() || ctx.feed.throttled_until() > now {
                self.next_key = key;
                return true;
            }

            let Some(file) = table.get(key) else { continue };
            // A file waits for the job's only decoder, and for older rotations of its path to be read first.
            let must_wait = (file.is_compressed && self.decoding.is_some()) || table.is_behind_older(file);
            if must_wait && self.decoding != Some(key) {
                has_skipped = true;
                continue;
            }

            // A read costs one more than its lines, so that empty reads also count towards the limit.
            cost += table.read(key, &mut ctx) + 1;
            let Some(file) = table.get_mut(key) else { continue };
            file.apply_budget(descriptors);
            has_more |= file.reader.has_more;
            if file.is_compressed {
                self.decoding = file.reader.has_more.then_some(key);
            }
        }

        self.next_key = 0;
        // Any read may have unblocked a skipped file.
        has_more || (has_skipped && cost > 0)
    }
}

impl Source for FileSource {
    fn poll(&mut self, feed: &mut Feed, now: Timestamp) -> PollResult {
        if let Some(last_poll) = self.last_poll.replace(now) {
            self.uptime += now.since(last_poll).min(self.poll_interval + MAX_POLL_DELAY);
        }
        self.tracker.start_poll(now, self.uptime);
        self.apply_events();

        let positions = self.tracker.positions.clone();
        let TargetSet { version, targets } = self.registry.targets();
        if self.targets_version.replace(version) != Some(version) {
            let _guard = positions.begin_update();
            self.set_targets(targets);
        }

        if self.uptime >= self.next_period {
            self.start_period();
        }
        if self.scanner.needs_scan && self.uptime >= self.earliest_scan {
            self.scan();
        }

        let guard = positions.begin_update();
        self.check_files(feed, now);
        drop(guard);

        if self.read(feed, now) || !self.tracker.queue.is_empty() {
            return PollResult::More;
        }
        let next_scan = if self.scanner.needs_scan { self.earliest_scan } else { self.next_period };
        let wait = self.poll_interval.min(next_scan.saturating_sub(self.uptime));
        PollResult::Idle(now.plus(wait))
    }
}

#[cfg(test)]
mod tests;
