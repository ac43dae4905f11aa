//! The file source: finds the files that a job's targets select, and reads each line of them once.
//!
//! A target is a glob pattern with labels. The unit of reading is a [`TrackedFile`]: content, which keeps its
//! identity when it is renamed, copied or compressed. `docs/internals/collector.md` specifies the model.
//!
//! | Concern | Pure | I/O |
//! |---|---|---|
//! | Discovery | | [`scanner`], [`glob`], [`dir_cache`], [`events`] |
//! | Identity | [`identity`], [`rotation`] | [`tracker`], [`tracked`], [`table`], [`siblings`] |
//! | Lines | [`framing`], [`encoding`] | [`reader`], [`content`], [`descriptors`] |
//! | Persistence | [`record`] | [`positions`], [`sidecar`] |
//!
//! This module schedules the work. Active files are polled. An idle file is *parked*: it is skipped until a
//! file event or a full scan shows a change. When a target is removed, its files pass to a new target that
//! selects them, or else *drain*: they are read to the end and released. Durations are in nanoseconds.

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
mod tracked;
mod tracker;

use std::cmp::Reverse;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use skald_model::Timestamp;
use skald_model::time::{MINUTE, SECOND};

use crate::config::{Config, ScrapeConfig};
use crate::feed::Feed;
use crate::job::{PollResult, Source};
use crate::metrics::FileMetrics;
use crate::targets::{FileTarget, TargetRegistry};
use events::FileWatcher;
use reader::{BUFFER_BYTES, ReadContext};
use record::Key;
use scanner::Scanner;
use table::{StreamKey, Table, Term};
use tracked::{TrackedFile, Watch};
use tracker::{Match, Tracker};

pub(crate) use dir_cache::DirCache;
pub(crate) use encoding::LineEncoding;
pub(crate) use glob::{ExcludePattern, GlobPattern};
pub(crate) use identity::{FileId, Selection};
pub(crate) use positions::Positions;

/// A poll of the source yields after this many lines, so that other work is not starved.
const MAX_LINES_PER_POLL: u64 = 20_000;

/// Maximum number of paths that one poll of the source examines.
const MAX_PATHS_PER_POLL: usize = 200;

/// A file that has not changed for this long is idle: it is parked, or polled less often if unwatchable.
const IDLE_THRESHOLD: i64 = 10 * SECOND;

/// Idle files that cannot be watched are polled once per second, or less often if there are more than this.
const IDLE_POLLS_PER_SECOND: i64 = 2_000;

/// How long a file must be unchanged after its target was removed before it is released. A pod disappears
/// before its last lines have been written.
const DRAIN_WAIT: i64 = 2 * SECOND;

/// How long a file that cannot be found is remembered, in case it reappears.
const LOST_RETENTION: i64 = 10 * MINUTE;

/// Minimum interval between scans, regardless of the rate of file events.
const MIN_SCAN_INTERVAL: i64 = SECOND / 10;

/// A poll that is later than this is taken for a jump of the wall clock.
const MAX_POLL_DELAY: i64 = 3 * SECOND / 4;

/// Reads the files of one job.
pub(crate) struct FileSource {
    registry: Arc<TargetRegistry>,
    encoding: Option<LineEncoding>,
    poll_interval: i64,
    sync_period: i64,
    /// The version of the target set that the scanner has.
    targets_version: Option<u64>,
    scanner: Scanner,
    watcher: FileWatcher,
    tracker: Tracker,
    /// A monotonic clock for all timers, so that a jump of the wall clock neither cuts lines nor stalls.
    uptime: i64,
    last_poll: Option<Timestamp>,
    next_period: i64,
    earliest_scan: i64,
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
    pub(crate) fn new(
        scrape: &ScrapeConfig,
        config: &Config,
        registry: Arc<TargetRegistry>,
        positions: Arc<Positions>,
        metrics: FileMetrics,
        files_at_risk: Arc<AtomicBool>,
    ) -> Result<Self, String> {
        let encoding = match scrape.encoding.as_str() {
            "" => None,
            name => LineEncoding::from_name(name)?,
        };
        let nanos = |duration: Duration, min: i64, max: i64| {
            duration.as_nanos().clamp(min as u128, max as u128) as i64
        };
        let decompression = scrape.decompression.as_ref().filter(|settings| settings.enabled);
        let format = decompression.map(|settings| content::parse_format(&settings.format)).transpose()?;
        let initial_delay =
            decompression.map_or(0, |settings| nanos(settings.initial_delay.0, 0, i64::MAX / 2));
        let table = Table::new(registry.clone(), metrics);
        Ok(Self {
            registry,
            encoding,
            poll_interval: nanos(config.global.file_watch_config.min_poll_frequency.0, SECOND / 1000, MINUTE),
            sync_period: nanos(config.target_config.sync_period.0, SECOND / 100, 60 * MINUTE),
            targets_version: None,
            scanner: Scanner::default(),
            watcher: FileWatcher::new(),
            tracker: Tracker::new(table, positions, &scrape.job_name, format, initial_delay),
            uptime: 0,
            last_poll: None,
            next_period: 0,
            earliest_scan: 0,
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
            self.tracker.table.get_mut(key).into_iter().for_each(|file| file.watch = Watch::None);
            self.tracker.table.wake(key);
        }
        events.paths.into_iter().for_each(|path| self.scanner.mark_dirty(path));
        if events.has_overflowed {
            self.scanner.request_full_scan();
        }
    }

    /// Applies the latest discovery result.
    fn set_targets(&mut self, targets: Arc<Vec<Arc<FileTarget>>>) {
        let added = self.scanner.set_targets(targets);
        let table = &mut self.tracker.table;
        let orphans = table.stream_keys().filter(|(target, _)| !self.scanner.has_target(*target));
        let orphans: Vec<StreamKey> = orphans.cloned().collect();
        let keys = orphans.iter().flat_map(|stream| table.generations(stream)).map(|file| file.key);
        keys.collect::<Vec<_>>().into_iter().for_each(|key| table.wake(key));
        added.iter().for_each(|target| self.tracker.add_target(target, &orphans));
    }

    /// Queues the untracked paths that a scan finds, and wakes the files that have changed without an event.
    fn scan(&mut self) {
        self.earliest_scan = self.uptime + MIN_SCAN_INTERVAL;
        let is_full_scan = self.scanner.is_full_scan_due();
        let mut found = self.scanner.scan(&mut self.watcher);
        let table = &mut self.tracker.table;
        found.retain(|Match { path, target, .. }| {
            let key = table.find(target.hash, Term::Location(path)).next().map(|file| file.key);
            if let Some(key) = key.filter(|key| !is_full_scan || table.active.contains(key)) {
                table.wake_if_changed(key);
            }
            key.is_none()
        });
        // The lines of recently modified files matter most. A file is named after itself rather than a symlink.
        found.sort_by_cached_key(|found| {
            let metadata = fs::symlink_metadata(&found.path).ok();
            metadata.map(|metadata| (metadata.is_symlink(), Reverse(metadata.modified().ok())))
        });
        // Without events, every scan finds the paths that are still queued again.
        let queued: rustc_hash::FxHashSet<_> = self.tracker.queue.iter().map(Match::key).collect();
        found.retain(|found| !queued.contains(&found.key()));
        self.tracker.queue.extend(found);
        if is_full_scan {
            self.sweep_parked();
        }
    }

    /// Polls the parked files, and forgets those that have been lost for long.
    fn sweep_parked(&mut self) {
        let table = &self.tracker.table;
        let parked = table.files().filter(|file| !table.active.contains(&file.key));
        let parked: Vec<_> = parked.map(|file| (file.key, file.is_present(), file.changed_at)).collect();
        for (key, is_present, changed_at) in parked {
            if is_present {
                self.tracker.table.wake_if_changed(key);
            } else if self.uptime - changed_at > LOST_RETENTION {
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
            let Some(found) = self.tracker.queue.pop_front() else { break };
            if !self.scanner.is_superseded(&found) {
                self.tracker.examine(found);
            }
        }
        if !due.is_empty() {
            let unfinished = || self.tracker.table.active_files().filter(|file| !file.is_drained());
            self.registry
                .set_unacknowledged_since(unfinished().filter_map(TrackedFile::unacknowledged_since).min());
            self.files_at_risk.store(unfinished().any(|file| !file.is_current()), Ordering::Relaxed);
        }
    }

    /// Decides what happens to a file after a check: it stays active, is parked, or is released.
    fn schedule(&mut self, key: Key, feed: &mut Feed, now: Timestamp) {
        let Self { tracker: Tracker { table, positions, descriptors, queue, .. }, uptime, .. } = self;
        let uptime = *uptime;
        let active_files = table.active.len() as i64;
        let Some(file) = table.get_mut(key) else { return };
        file.next_check = uptime + self.poll_interval;
        if self.scanner.has_target(file.target.hash) {
            file.draining_since = None;
        } else if file.draining_since.is_none() {
            (file.draining_since, file.reader.has_more) = (Some(uptime), true);
        }
        file.reader.has_more |= file.reader.retry_at.is_some_and(|time| time <= uptime);
        if file.reader.has_more && file.is_admitted() {
            file.unread_since.get_or_insert(now);
        }
        if let Some(since) = file.draining_since {
            // A queued path would be tracked again, from its start.
            if uptime - since.max(file.changed_at) >= DRAIN_WAIT && file.is_drained() && queue.is_empty() {
                file.unregister(feed);
                if file.is_present() {
                    positions.release(key);
                } else {
                    positions.remove(key);
                }
                table.remove(key);
            }
            return;
        }
        let is_idle = file.is_old || uptime - file.changed_at > IDLE_THRESHOLD;
        if !is_idle || file.search_at.is_some() || !file.is_drained() {
            return;
        }
        // An idle file stays open if possible, so that its last lines survive an immediate deletion.
        if descriptors.is_scarce() || !file.is_current() {
            file.close();
        }
        match file.watch {
            _ if !file.is_present() => file.warn_if_unread(),
            Watch::Active if !file.has_failed() => {}
            Watch::None => {
                let is_watched = self.watcher.watch_file(&file.location, key);
                file.watch = if is_watched { Watch::Active } else { Watch::Unsupported };
                // The file may have changed before the watch was added.
                return file.request_check();
            }
            Watch::Active | Watch::Unsupported => {
                let interval =
                    (active_files * SECOND / IDLE_POLLS_PER_SECOND).min(self.sync_period).max(SECOND);
                file.next_check = file.next_check.max(uptime + interval);
                return;
            }
        }
        file.unregister(feed);
        let stream = file.stream();
        table.active.remove(&key);
        table.publish(&stream);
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
            let must_wait = (file.is_compressed && self.decoding.is_some()) || table.is_behind_older(file);
            if must_wait && self.decoding != Some(key) {
                has_skipped = true;
                continue;
            }
            cost += table.read(key, &mut ctx) + 1;
            let Some(file) = table.get_mut(key) else { continue };
            file.apply_budget(descriptors);
            has_more |= file.reader.has_more;
            if file.is_compressed {
                self.decoding = file.reader.has_more.then_some(key);
            }
        }
        self.next_key = 0;
        has_more || (has_skipped && cost > 0)
    }
}

impl Source for FileSource {
    fn poll(&mut self, feed: &mut Feed, now: Timestamp) -> PollResult {
        let elapsed = self.last_poll.replace(now).map_or(0, |last_poll| now - last_poll);
        self.uptime += elapsed.clamp(0, self.poll_interval + MAX_POLL_DELAY);
        self.tracker.start_poll(now, self.uptime);
        self.apply_events();
        let positions = self.tracker.positions.clone();
        let (version, targets) = self.registry.targets();
        if self.targets_version.replace(version) != Some(version) {
            let _guard = positions.begin_update();
            self.set_targets(targets);
        }
        if self.uptime >= self.next_period {
            self.next_period = self.uptime + self.sync_period;
            self.scanner.start_period();
            let streams: Vec<_> = self.tracker.table.active_files().map(TrackedFile::stream).collect();
            streams.iter().for_each(|stream| self.tracker.table.publish(stream));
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
        PollResult::Idle(now + self.poll_interval.min(next_scan - self.uptime))
    }
}

#[cfg(test)]
mod tests;
