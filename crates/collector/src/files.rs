//! The file source: scans for files that match a job's targets, and runs one tailer per path and target.
//!
//! A target is a glob pattern with labels. Tailers push their lines into the job's [`Feed`], which runs the
//! pipeline and builds batches. Active files are polled. An idle file is *parked*: it is skipped until an
//! inotify event reports a change. All intervals and thresholds in this module are in nanoseconds.
//!
//! When a target is removed, its tailers *drain*: each one finishes its file and then stops. If another
//! target matches the same path, the tailer for that target is the *successor*, and it starts only after the
//! draining tailer has stopped. A job that is configured to read compressed files uses decompressors instead
//! of tailers, which read each file once.

mod content;
mod decompressor;
mod dir_cache;
mod encoding;
mod events;
mod glob;
mod open_file;
mod positions;
mod record;
mod rotation;
mod scanner;
mod tailer;

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use skald_model::Timestamp;

pub(crate) use dir_cache::DirCache;
pub(crate) use encoding::LineEncoding;
pub(crate) use glob::{ExcludePattern, GlobPattern};
pub(crate) use positions::Positions;
pub(crate) use record::FileId;

use crate::config::{Config, Decompression, ScrapeConfig};
use crate::feed::Feed;
use crate::job::{PollResult, Source};
use crate::metrics::FileMetrics;
use crate::targets::{FileProgress, FileTarget, TargetRegistry};
use content::Compression;
use decompressor::Decompressor;
use events::FileWatcher;
use open_file::ReadContext;
use rotation::{list_rotated, mtime};
use scanner::Scanner;
use tailer::{Tailer, TailerStatus};

/// Identifies a tailer by its path and the hash of its target.
type TailerKey = (Arc<Path>, u64);

/// Size of the shared read buffer.
const BUFFER_BYTES: usize = 256 << 10;

/// A poll of the source yields after this many lines, so that other work is not starved.
const MAX_LINES_PER_POLL: u64 = 20_000;

/// A file without new lines for this long is idle: it is parked, or polled less often if unwatchable.
const IDLE_THRESHOLD: i64 = 10_000_000_000;

/// Poll interval for idle files that cannot be watched.
const IDLE_POLL_INTERVAL: i64 = 1_000_000_000;

/// Poll interval for parked files. This is a fallback for file systems that do not report every change.
const PARKED_POLL_INTERVAL: i64 = 600_000_000_000;

/// Maximum number of parked files that stay open, so that their last lines survive an immediate deletion.
const MAX_PARKED_OPEN_FILES: usize = 1_000;

/// Maximum number of tailers started in one poll of the source.
const MAX_NEW_TAILERS_PER_POLL: usize = 200;

/// Minimum interval between scans, regardless of the rate of file events.
const MIN_SCAN_INTERVAL: i64 = 100_000_000;

/// Tails the files of one job.
pub(crate) struct FileSource {
    registry: Arc<TargetRegistry>,
    positions: Arc<Positions>,
    metrics: FileMetrics,
    encoding: Option<LineEncoding>,
    /// The format and initial delay, if the job reads compressed files.
    decompression: Option<(Compression, i64)>,
    poll_interval: i64,
    scan_interval: i64,
    /// The version of the target set that the scanner has.
    targets_version: Option<u64>,
    scanner: Scanner,
    next_scan: Timestamp,
    last_scan: Timestamp,
    /// Directory listings for finding rotated files.
    dir_cache: DirCache,
    watcher: FileWatcher,
    /// Files that a scan found but that have no reader yet, sorted by ascending mtime.
    pending_files: Vec<(SystemTime, TailerKey, Arc<FileTarget>)>,
    tailers: BTreeMap<TailerKey, Tailer>,
    /// Idle tailers, which are skipped until a file event arrives.
    parked: BTreeMap<TailerKey, ParkedTailer>,
    decompressors: BTreeMap<TailerKey, Decompressor>,
    /// Round-robin cursor: the last tailer that was read, if the previous poll yielded early.
    resume_after: Option<TailerKey>,
    buffer: Vec<u8>,
    /// The last ID under which a file was registered with the feed.
    last_feed_id: u32,
    /// Limit on the files that active tailers keep open.
    max_open_files: usize,
    /// Set while a rotated or deleted file has unacknowledged lines, which a restart could lose. This tells
    /// the job to save its unsent batches to the spool, its on-disk queue.
    files_at_risk: Arc<AtomicBool>,
}

/// An idle tailer that waits for a file event.
struct ParkedTailer {
    tailer: Tailer,
    next_poll: Timestamp,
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
        let decompression = match &scrape.decompression {
            Some(Decompression { enabled: true, initial_delay, format }) => {
                Some((Compression::from_name(format)?, initial_delay.0.as_nanos() as i64))
            }
            _ => None,
        };
        Ok(Self {
            registry,
            positions,
            metrics,
            encoding,
            decompression,
            // Between 1 ms and 1 minute.
            poll_interval: config
                .global
                .file_watch_config
                .min_poll_frequency
                .0
                .as_nanos()
                .clamp(1_000_000, 60_000_000_000) as i64,
            // Between 10 ms and 1 hour.
            scan_interval: config.target_config.sync_period.0.as_nanos().clamp(10_000_000, 3_600_000_000_000)
                as i64,
            targets_version: None,
            scanner: Scanner::default(),
            next_scan: 0,
            last_scan: 0,
            dir_cache: DirCache::default(),
            watcher: FileWatcher::new(),
            pending_files: vec![],
            tailers: BTreeMap::new(),
            parked: BTreeMap::new(),
            decompressors: BTreeMap::new(),
            resume_after: None,
            buffer: vec![0; BUFFER_BYTES],
            last_feed_id: 0,
            max_open_files: max_open_files(),
            files_at_risk,
        })
    }

    /// Applies the latest discovery result.
    fn set_targets(&mut self, targets: Arc<Vec<Arc<FileTarget>>>, feed: &mut Feed, now: Timestamp) {
        // Start pending files first, so that they are read to the end even if their target has been removed.
        self.start_pending(usize::MAX, feed, now);
        let Self { scanner, parked, .. } = self;
        if scanner.set_targets(targets) {
            let orphaned = parked.keys().filter(|(_, target)| !scanner.has_target(*target));
            let orphaned: Vec<TailerKey> = orphaned.cloned().collect();
            orphaned.iter().for_each(|key| self.unpark(key, feed));
            self.retain_decompressors(feed, |(_, target), scanner| scanner.has_target(*target));
        }
        for ((path, target), tailer) in &mut self.tailers {
            let has_target = self.scanner.has_target(*target);
            tailer.draining_since = if has_target { None } else { tailer.draining_since.or(Some(now)) };
            if std::mem::take(&mut tailer.has_successor) {
                // The successor's target may have been removed too. Rescan the path to find out.
                self.scanner.mark_dirty(path.to_path_buf());
            }
        }
    }

    /// Scans for new files and adds them to `pending_files`.
    fn scan(&mut self, feed: &mut Feed, now: Timestamp) {
        (self.last_scan, self.next_scan) = (now, now + self.scan_interval);
        let is_full_scan = self.scanner.is_full_scan_due(now);
        let found = self.scanner.scan(&mut self.watcher, now);
        let found = found.into_iter().map(|(path, target)| ((path.into(), target.hash), target));
        let found: Vec<(TailerKey, _)> = found.collect();
        if is_full_scan {
            self.poll_parked(feed, now);
            let found_keys: HashSet<&TailerKey> = found.iter().map(|(key, _)| key).collect();
            self.retain_decompressors(feed, |key, _| found_keys.contains(key));
        }
        let is_new =
            |(key, _): &(TailerKey, _)| !self.tailers.contains_key(key) && !self.parked.contains_key(key);
        let file_mtime = |path: &Path| fs::metadata(path).map_or(SystemTime::UNIX_EPOCH, |file| mtime(&file));
        let new = found.into_iter().filter(is_new).map(|(key, target)| (file_mtime(&key.0), key, target));
        self.pending_files.extend(new);
        self.pending_files
            .sort_by(|(modified, key, _), (other, other_key, _)| (modified, key).cmp(&(other, other_key)));
        // Two scans may have found the same file before its reader was started.
        self.pending_files.dedup_by(|(_, key, _), (_, other, _)| key == other);
        self.publish_progress();
    }

    /// Starts readers for up to `limit` pending files, most recently modified first. Their lines matter most,
    /// and this order keeps the state of active files close together in memory, which speeds up polling.
    fn start_pending(&mut self, limit: usize, feed: &mut Feed, now: Timestamp) {
        let first = self.pending_files.len().saturating_sub(limit);
        for (_, key, target) in self.pending_files.split_off(first).into_iter().rev() {
            self.start_reader(key, &target, feed, now);
        }
    }

    /// Unparks tailers whose files changed without a file event.
    fn poll_parked(&mut self, feed: &mut Feed, now: Timestamp) {
        let mut changed = vec![];
        for (key, parked) in self.parked.iter_mut().filter(|(_, parked)| parked.next_poll <= now) {
            if parked.tailer.is_unchanged() {
                parked.next_poll = now + PARKED_POLL_INTERVAL;
            } else {
                changed.push(key.clone());
            }
        }
        changed.iter().for_each(|key| self.unpark(key, feed));
    }

    /// Removes the decompressors that `predicate` rejects, along with their metrics and positions.
    fn retain_decompressors(&mut self, feed: &mut Feed, predicate: impl Fn(&TailerKey, &Scanner) -> bool) {
        let Self { decompressors, scanner, metrics, positions, registry, .. } = self;
        decompressors.retain(|key, decompressor| {
            let should_keep = predicate(key, scanner);
            if !should_keep {
                decompressor.unregister(feed);
                metrics.remove(&decompressor.name);
                positions.remove(&decompressor.name);
                registry.remove_file(key.1, &decompressor.name, &metrics.active);
            }
            should_keep
        });
    }

    /// Starts a tailer or decompressor for `key`, unless there already is one.
    fn start_reader(&mut self, key: TailerKey, target: &FileTarget, feed: &mut Feed, now: Timestamp) {
        if self.tailers.contains_key(&key)
            || self.parked.contains_key(&key)
            || self.decompressors.contains_key(&key)
        {
            return;
        }
        // A tailer for a removed target may still be draining this path. To avoid duplicates, wait until the
        // lines that it has read are acknowledged.
        let same_path = (key.0.clone(), 0)..=(key.0.clone(), u64::MAX);
        let mut is_draining = false;
        for (_, other) in
            self.tailers.range_mut(same_path).filter(|(_, other)| other.draining_since.is_some())
        {
            (other.has_successor, is_draining) = (true, true);
        }
        if is_draining {
            return;
        }
        let name: Arc<str> = key.0.to_string_lossy().into();
        let target_labels = target.labels.iter().filter(|(label, _)| *label != "filename");
        let pairs = target_labels.map(|(label, value)| (label.as_str(), value.as_str()));
        let labels = feed.new_label_set(pairs.chain([("filename", &*name)]));
        let counters = self.metrics.for_path(&name);
        self.registry.update_file(key.1, &name, FileProgress::default(), &self.metrics.active);
        // Promtail's troubleshooting guides tell users to search for this exact message.
        tracing::info!(key = &*name, "Adding target");
        match self.decompression {
            Some((compression, delay)) => {
                let decompressor =
                    Decompressor::new(key.clone(), name, counters, labels, compression, now + delay);
                self.decompressors.insert(key, decompressor);
            }
            None => {
                let tailer = Tailer::new(key.clone(), name, counters, labels);
                self.tailers.insert(key, tailer);
            }
        }
    }

    /// Handles a file event: reactivates the tailer if it is parked, and makes its next poll check whether
    /// the path still refers to the same file.
    fn unpark(&mut self, key: &TailerKey, feed: &mut Feed) {
        if let Some(ParkedTailer { mut tailer, .. }) = self.parked.remove(key) {
            (tailer.next_poll, tailer.next_path_check, tailer.is_watched) = (0, 0, false);
            tailer.register(feed);
            self.tailers.insert(key.clone(), tailer);
        } else if let Some(tailer) = self.tailers.get_mut(key) {
            (tailer.next_path_check, tailer.is_watched) = (0, false);
        }
    }

    /// Publishes read progress to the status pages and metrics. Parked tailers did so when they were parked.
    fn publish_progress(&mut self) {
        let Self { tailers, decompressors, registry, metrics, .. } = self;
        tailers.values_mut().for_each(|tailer| publish_tailer_progress(tailer, registry, metrics));
        for ((_, target), decompressor) in decompressors {
            let progress = FileProgress { position: decompressor.position(), ..FileProgress::default() };
            registry.update_file(*target, &decompressor.name, progress, &metrics.active);
        }
    }

    /// Polls the tailers that are due, stops finished ones and parks idle ones. This also runs under
    /// backpressure, so that no rotation is missed.
    fn poll_tailers(&mut self, feed: &mut Feed, now: Timestamp) {
        let Self { tailers, positions, buffer, last_feed_id, encoding, watcher, dir_cache, .. } = self;
        dir_cache.start_round();
        let mut ctx =
            ReadContext { feed, positions, buffer, last_feed_id, encoding: encoding.as_ref(), dir_cache };
        let (mut deleted, mut drained, mut to_park) = (vec![], vec![], vec![]);
        let mut has_polled = false;
        let open_files: usize = tailers.values().map(Tailer::open_file_count).sum();
        // The number of files that new tailers may still open.
        let mut capacity = self.max_open_files.saturating_sub(open_files);
        for (key, tailer) in tailers.iter_mut().filter(|(_, tailer)| tailer.next_poll <= now) {
            has_polled = true;
            if tailer.is_new() {
                if capacity == 0 {
                    // The open file limit is reached. Wait until other files have been drained and closed.
                    continue;
                }
                capacity -= 1;
            }
            if tailer.poll(&mut ctx, now) == TailerStatus::Deleted {
                deleted.push(key.clone());
                continue;
            }
            if tailer.is_drained(now) {
                drained.push(key.clone());
                continue;
            }
            let is_idle = !tailer.has_more && tailer.idle_nanos(now) > IDLE_THRESHOLD;
            if is_idle && tailer.is_watched && tailer.can_park() {
                to_park.push(key.clone());
            } else if is_idle && !tailer.is_watched {
                // Poll and read once more, because the file may have changed before the watch was added.
                tailer.is_watched = watcher.watch_file(key);
                tailer.has_more = true;
            }
            tailer.has_more |= tailer.may_have_more();
            let min_interval = if is_idle && !tailer.is_watched { IDLE_POLL_INTERVAL } else { 0 };
            tailer.next_poll = now + self.poll_interval.max(min_interval);
        }
        if has_polled {
            self.registry.set_unacknowledged_since(
                tailers.values_mut().filter_map(Tailer::unacknowledged_since).min(),
            );
            self.files_at_risk.store(tailers.values().any(Tailer::has_files_at_risk), Ordering::Relaxed);
        }
        deleted.iter().for_each(|key| self.stop_tailer(key, false, feed));
        drained.iter().for_each(|key| self.stop_tailer(key, true, feed));
        to_park.into_iter().for_each(|key| self.park(key, feed, now));
    }

    /// Reads the files round-robin, starting after `resume_after`. Returns `true` if there may be more lines.
    fn read(&mut self, feed: &mut Feed, now: Timestamp) -> bool {
        let Self { tailers, decompressors, positions, buffer, last_feed_id, encoding, dir_cache, .. } = self;
        let mut ctx =
            ReadContext { feed, positions, buffer, last_feed_id, encoding: encoding.as_ref(), dir_cache };
        let mut lines = 0;
        let mut has_more = false;
        let after = self.resume_after.take();
        let is_later = |key: &TailerKey| after.as_ref().is_none_or(|after| key > after);
        let readable = tailers.iter_mut().filter(|(_, tailer)| tailer.has_more);
        let (later, earlier): (Vec<_>, Vec<_>) = readable.partition(|(key, _)| is_later(key));
        let mut last = after.as_ref();
        for (key, tailer) in later.into_iter().chain(earlier) {
            if lines >= MAX_LINES_PER_POLL || ctx.feed.is_full() || ctx.feed.throttled_until() > now {
                (self.resume_after, has_more) = (last.cloned(), true);
                break;
            }
            last = Some(key);
            let read = tailer.read(&mut ctx, now);
            if read > 0 {
                tailer.counters.add_lines(read);
            }
            tailer.has_more = read > 0 && tailer.is_behind();
            lines += read;
            has_more |= tailer.has_more;
        }
        for decompressor in decompressors.values_mut() {
            match decompressor.read(&mut ctx, now) {
                Ok(0) => {}
                Ok(read) => {
                    decompressor.counters.add_lines(read);
                    has_more = true;
                }
                Err(error) => {
                    tracing::warn!(path = &*decompressor.name, %error, "failed to read compressed file")
                }
            }
        }
        has_more
    }

    /// Stops a tailer. `keep_position` is `false` if its file was deleted.
    fn stop_tailer(&mut self, key: &TailerKey, keep_position: bool, feed: &mut Feed) {
        let Some(tailer) = self.tailers.remove(key) else { return };
        tailer.unregister(feed);
        self.registry.remove_file(tailer.target, &tailer.name, &self.metrics.active);
        self.metrics.remove(&tailer.name);
        if keep_position {
            tailer.retain_positions(&self.positions);
            // Another target may be waiting for this path.
            self.scanner.mark_dirty(tailer.path.to_path_buf());
        } else {
            tracing::info!(path = &*tailer.name, "file was deleted, stopping tailer");
            self.positions.remove(&tailer.name);
            // Keep the records of rotated files, so that they are not read again if the path reappears.
            if !list_rotated(&tailer.path, &mut self.dir_cache).is_empty() {
                tailer.retain_positions(&self.positions);
            }
        }
    }

    fn park(&mut self, key: TailerKey, feed: &mut Feed, now: Timestamp) {
        let Some(mut tailer) = self.tailers.remove(&key) else { return };
        publish_tailer_progress(&mut tailer, &self.registry, &self.metrics);
        tailer.unregister(feed);
        if self.parked.len() >= MAX_PARKED_OPEN_FILES {
            tailer.close_files();
        }
        self.parked.insert(key, ParkedTailer { tailer, next_poll: now + PARKED_POLL_INTERVAL });
    }
}

/// Returns half of the process's file descriptor limit.
fn max_open_files() -> usize {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    limit.and_then(|limit| usize::try_from(limit).ok()).map_or(usize::MAX, |limit| limit / 2)
}

/// Publishes a tailer's read progress to the status pages and metrics.
fn publish_tailer_progress(tailer: &mut Tailer, registry: &TargetRegistry, metrics: &FileMetrics) {
    let (position, size) = tailer.progress();
    tailer.counters.set_bytes(position, size);
    let progress = FileProgress { position, size, unacknowledged_since: tailer.unacknowledged_since() };
    registry.update_file(tailer.target, &tailer.name, progress, &metrics.active);
}

impl Source for FileSource {
    fn poll(&mut self, feed: &mut Feed, now: Timestamp) -> PollResult {
        let events = self.watcher.take_events();
        events.files.iter().for_each(|key| self.unpark(key, feed));
        for path in events.paths {
            let path: Arc<Path> = path.into();
            for (_, tailer) in self.tailers.range_mut((path.clone(), 0)..=(path.clone(), u64::MAX)) {
                (tailer.next_poll, tailer.next_path_check) = (0, 0);
            }
            self.scanner.mark_dirty(path.to_path_buf());
        }
        if events.has_overflowed {
            self.scanner.request_full_scan();
        }
        let (version, targets) = self.registry.targets();
        if self.targets_version != Some(version) {
            self.targets_version = Some(version);
            self.set_targets(targets, feed, now);
        }
        if self.scanner.needs_scan {
            self.next_scan = self.next_scan.min(self.last_scan + MIN_SCAN_INTERVAL);
        }
        if now >= self.next_scan {
            self.scan(feed, now);
        }
        self.start_pending(MAX_NEW_TAILERS_PER_POLL, feed, now);
        self.poll_tailers(feed, now);
        if self.read(feed, now) || !self.pending_files.is_empty() {
            return PollResult::More;
        }
        PollResult::Idle(self.next_scan.min(now + self.poll_interval))
    }

    fn on_clock_rollback(&mut self, now: Timestamp) {
        (self.next_scan, self.last_scan) = (0, 0);
        self.scanner.request_full_scan();
        self.tailers.values_mut().for_each(|tailer| tailer.on_clock_rollback(now));
        for parked in self.parked.values_mut() {
            parked.next_poll = now;
            parked.tailer.on_clock_rollback(now);
        }
    }

    fn finish(&mut self) {
        let parked = self.parked.values().map(|parked| &parked.tailer);
        self.tailers.values().chain(parked).for_each(|tailer| tailer.retain_positions(&self.positions));
        self.decompressors.values().for_each(|decompressor| decompressor.retain_position(&self.positions));
    }
}

#[cfg(test)]
mod tests;
