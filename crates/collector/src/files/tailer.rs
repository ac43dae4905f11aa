//! The tailer, which follows one path across log rotations.
//!
//! The file at the path may be renamed and recreated, replaced through a symlink, or copied and truncated.
//! Each file stays open until it has been read to the end and acknowledged, so no lines are lost if it is
//! renamed, compressed or deleted in the meantime.
//!
//! A tailer pushes its lines into the job's feed, which batches them. A file's *fingerprint* is a hash of its
//! first bytes. Its *predecessor* is the newest file that had already been rotated when reading of it began,
//! so all rotated files after the predecessor are unread. Durations are in nanoseconds.
//!
//! A file is *drained* once it has been read to the end and acknowledged. When a tailer's target (the glob
//! pattern and labels that matched the path) is removed, the tailer drains its files and stops. If another
//! target, the *successor*, is waiting for the same path, the tailer stops reading at once and leaves the
//! remaining lines to the successor.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use skald_model::Timestamp;
use smallvec::SmallVec;

use super::TailerKey;
use super::content::{Content, open_noatime};
use super::dir_cache::DirCache;
use super::open_file::{OpenFile, ReadContext, StartState};
use super::positions::{Positions, ResumeState};
use super::record::{FileId, RecordKey};
use super::rotation::{RotatedFile, first_index_after, list_rotated, list_rotated_before};
use crate::feed::Feed;
use crate::metrics::FileCounters;
use crate::pipeline::LabelSet;

const SECOND: i64 = 1_000_000_000;

/// How long a rotated file stays open after its last line, because the writer may still have it open.
const ROTATE_WAIT: i64 = 10 * SECOND;

/// How long a tailer keeps polling a path whose file was deleted.
const DELETE_WAIT: i64 = SECOND;

/// How long a path must be idle after its target was removed before tailing stops. A pod disappears before
/// its last lines have been read.
const DRAIN_WAIT: i64 = 2 * SECOND;

/// Interval between `stat` calls on the path. Polls in between use `fstat` on the open file, because path
/// lookup dominates the cost of a poll. A file event usually reports a replaced file sooner.
const PATH_CHECK_INTERVAL: i64 = SECOND;

/// Maximum number of open files per path. During an outage, each rotation adds one.
const MAX_FILES_PER_PATH: usize = 200;

/// Tails one path for one target.
pub(crate) struct Tailer {
    pub(crate) path: Arc<Path>,
    pub(crate) name: Arc<str>,
    pub(crate) counters: Arc<FileCounters>,
    /// The hash of the target (glob pattern and labels) that matched the path.
    pub(crate) target: u64,
    labels: Arc<LabelSet>,
    /// Open files, oldest first. The last one is at `path` unless that is missing. There is usually only one,
    /// which is stored inline for cache locality.
    files: SmallVec<[OpenFile; 1]>,
    /// When the path was first found to be missing.
    missing_since: Option<Timestamp>,
    pub(crate) next_poll: Timestamp,
    /// When to check next whether the path refers to a different file.
    pub(crate) next_path_check: Timestamp,
    last_line_at: Timestamp,
    is_new: bool,
    /// When the tailer's target was removed.
    pub(crate) draining_since: Option<Timestamp>,
    /// Whether another target is waiting to tail the path.
    pub(crate) has_successor: bool,
    /// Whether the file is watched for file events.
    pub(crate) is_watched: bool,
    /// Whether there may be unread lines.
    pub(crate) has_more: bool,
}

/// The result of [`Tailer::poll`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TailerStatus {
    /// More lines may arrive.
    Active,
    /// The file was deleted, and all its lines have been acknowledged.
    Deleted,
}

impl Tailer {
    pub(crate) fn new(
        key: TailerKey,
        name: Arc<str>,
        counters: Arc<FileCounters>,
        labels: Arc<LabelSet>,
    ) -> Self {
        let (path, target) = key;
        Self {
            path,
            name,
            counters,
            target,
            labels,
            files: SmallVec::new(),
            missing_since: None,
            next_poll: 0,
            next_path_check: 0,
            last_line_at: 0,
            is_new: true,
            draining_since: None,
            has_successor: false,
            is_watched: false,
            has_more: false,
        }
    }

    /// Returns the acknowledged position and the size of the current file.
    pub(crate) fn progress(&self) -> (u64, u64) {
        let Some(file) = self.files.last() else { return (0, 0) };
        (file.checkpoint.position(), file.metadata().map_or(0, |metadata| metadata.len()))
    }

    /// Checks the path for growth, rotation and deletion, and opens new files for [`Tailer::read`].
    pub(crate) fn poll(&mut self, ctx: &mut ReadContext<'_>, now: Timestamp) -> TailerStatus {
        self.reopen_files(ctx.dir_cache);
        let metadata = self.open_file_metadata(now);
        if metadata.is_none() {
            self.next_path_check = now + PATH_CHECK_INTERVAL;
        }
        match metadata.map_or_else(|| fs::metadata(&self.path), Ok) {
            Ok(metadata) => {
                self.missing_since = None;
                let positions = ctx.positions;
                let _guard = positions.begin_update();
                if let Err(error) = self.detect_rotation(&metadata, ctx, now) {
                    tracing::warn!(path = &*self.name, %error, "failed to open file");
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let missing_since = *self.missing_since.get_or_insert(now);
                if now - missing_since >= DELETE_WAIT && self.files.iter().all(OpenFile::is_drained) {
                    return TailerStatus::Deleted;
                }
            }
            Err(error) => tracing::warn!(path = &*self.name, %error, "failed to stat file"),
        }
        self.close_drained_files(ctx, now);
        TailerStatus::Active
    }

    /// Returns the open file's metadata, or `None` if the path may refer to another file and must be checked.
    fn open_file_metadata(&self, now: Timestamp) -> Option<fs::Metadata> {
        let [file] = &self.files[..] else { return None };
        if now >= self.next_path_check || self.missing_since.is_some() || self.draining_since.is_some() {
            return None;
        }
        file.metadata().filter(|metadata| metadata.nlink() > 0)
    }

    /// Compares `metadata` with the current file, and follows a rename or a truncation.
    fn detect_rotation(
        &mut self,
        metadata: &fs::Metadata,
        ctx: &mut ReadContext<'_>,
        now: Timestamp,
    ) -> io::Result<()> {
        let id = FileId::from_metadata(metadata);
        if self.is_new {
            self.resume(ctx, now)?;
            self.is_new = false;
            return Ok(());
        }
        let Some(last) = self.files.last_mut() else { return self.resume(ctx, now) };
        if last.id != id {
            return self.follow_rename(id, ctx, now);
        }
        let is_truncated = last.update_metadata(metadata, now)
            && (metadata.len() < last.position || !last.is_content_unchanged());
        if is_truncated {
            tracing::info!(path = &*self.name, "file was truncated, reading from the start");
            return self.follow_copies(true, ctx, now);
        }
        // The check above relies on bytes that were already read, so it cannot fire while the position is 0.
        // Until then, logrotate may copy and truncate the file unnoticed, even several times if an outage
        // blocks reading. Look for such copies on every poll, up to and including the first one after a read.
        if !last.all_copies_found && metadata.len() > 0 {
            return self.follow_copies(false, ctx, now);
        }
        Ok(())
    }

    /// Handles rotation by rename: opens any files rotated since the last poll, then the new current file.
    fn follow_rename(&mut self, id: FileId, ctx: &mut ReadContext<'_>, now: Timestamp) -> io::Result<()> {
        let Some(last) = self.files.last() else { return Ok(()) };
        let open_ids: Vec<FileId> = self.files.iter().map(|file| file.id).collect();
        let fingerprint = last.tracked.fingerprint();
        let mut predecessor = last.identity();
        let rotated = list_rotated(&self.path, ctx.dir_cache);
        let by_id = rotated.iter().rposition(|file| open_ids.contains(&file.id));
        // The old file may already have been compressed, which changes its inode.
        let by_content = || rotated.iter().rposition(|file| file.has_content(fingerprint));
        if let Some(index) = by_id.or_else(by_content) {
            for missed in
                rotated[index + 1..].iter().filter(|file| !open_ids.contains(&file.id) && file.id != id)
            {
                self.open_rotated(missed, StartState::default(), ctx, now);
                predecessor = Some(missed.identity());
            }
        }
        self.open_current(StartState { predecessor, ..StartState::default() }, ctx, now)
    }

    /// Handles `copytruncate` rotation: opens the copies made since the file's predecessor.
    ///
    /// If the file was truncated after being partly read, reading continues in the copy with the same
    /// fingerprint. Without such a copy, the unread lines are lost. All other copies are read from the start.
    fn follow_copies(
        &mut self,
        is_truncated: bool,
        ctx: &mut ReadContext<'_>,
        now: Timestamp,
    ) -> io::Result<()> {
        let current_file = File::open(&self.path)?;
        let Some(last) = self.files.pop() else { return Ok(()) };
        let (mut predecessor, fingerprint) = (last.tracked.predecessor(), last.tracked.fingerprint());
        let mut rotated = list_rotated_before(&self.path, &current_file, ctx.dir_cache);
        if is_truncated && first_index_after(&rotated, predecessor) == rotated.len() {
            // The cached directory listing may predate the copy.
            ctx.dir_cache.start_round();
            rotated = list_rotated_before(&self.path, &current_file, ctx.dir_cache);
        }
        let open_ids: Vec<FileId> = self.files.iter().map(|file| file.id).collect();
        // Taken if a copy continues the truncated file.
        let mut last = Some(last);
        for copy in &rotated[first_index_after(&rotated, predecessor)..] {
            predecessor = Some(copy.identity());
            if open_ids.contains(&copy.id) {
                continue;
            }
            let is_continuation = is_truncated && copy.has_content(fingerprint);
            match last.take_if(|_| is_continuation) {
                Some(mut file) => match file.switch_to_copy(copy, ctx.positions, now) {
                    Ok(()) => self.files.push(file),
                    Err(error) => {
                        tracing::error!(path = %copy.path.display(), %error, "failed to open copy of truncated file");
                        ctx.feed.unregister_file(file.feed_id);
                    }
                },
                None => self.open_rotated(copy, StartState::default(), ctx, now),
            }
        }
        match last {
            Some(mut last) if !is_truncated => {
                last.all_copies_found = last.position > 0;
                last.tracked.update(|details| details.predecessor = predecessor);
                self.files.push(last);
                return Ok(());
            }
            Some(last) => ctx.feed.unregister_file(last.feed_id),
            None => {}
        }
        self.open_current(StartState { predecessor, ..StartState::default() }, ctx, now)
    }

    /// Opens the path and any unfinished rotated files at their checkpointed positions.
    fn resume(&mut self, ctx: &mut ReadContext<'_>, now: Timestamp) -> io::Result<()> {
        let current_file = File::open(&self.path)?;
        let metadata = current_file.metadata()?;
        let id = FileId::from_metadata(&metadata);
        let rotated = list_rotated_before(&self.path, &current_file, ctx.dir_cache);
        let newest = rotated.last().map(RotatedFile::identity);
        let ResumeState { position, records, has_position } = ctx.positions.resume(&self.name, self.target);
        if !has_position {
            // The path may have been created and rotated before any position was saved for it.
            let is_new = |file: &&RotatedFile| file.modified > ctx.positions.unread_since;
            for file in rotated.iter().filter(is_new) {
                self.open_rotated(file, StartState::default(), ctx, now);
            }
        }
        if records.is_empty() {
            let position = if position > metadata.len() { 0 } else { position };
            let start = StartState { position, predecessor: newest, ..StartState::default() };
            return self.open_current(start, ctx, now);
        }
        let mut current_start = None;
        // Rotated files from this index on were created and rotated while the path was not being tailed.
        let mut first_missed = None;
        for record in records {
            if record.id == id && record.fingerprint.matches(&current_file) {
                let position = if record.position > metadata.len() { 0 } else { record.position };
                let (restored_read_times, fingerprint, predecessor) =
                    (record.read_times, record.fingerprint, record.predecessor);
                current_start = Some(StartState {
                    position,
                    feed_state: record.feed_state,
                    restored_read_times,
                    fingerprint,
                    predecessor,
                });
                continue;
            }
            let same_file =
                |file: &RotatedFile| file.id == record.id && file.matches_fingerprint(record.fingerprint);
            // A compressed or copied file has a new inode. Match it by fingerprint, preferring files newer
            // than its predecessor.
            let same_content = |file: &RotatedFile| file.has_content(record.fingerprint);
            let first = if record.is_rotated { 0 } else { first_index_after(&rotated, record.predecessor) };
            let find_content_from =
                |first: usize| rotated[first..].iter().position(same_content).map(|index| first + index);
            let index = rotated.iter().position(same_file).or_else(|| find_content_from(first));
            let Some(index) = index.or_else(|| find_content_from(0)) else {
                tracing::warn!(
                    path = &*self.name,
                    "checkpointed file no longer exists, unread lines may be lost"
                );
                if !record.is_rotated {
                    first_missed = first_missed.max(Some(first));
                }
                continue;
            };
            first_missed = first_missed.max(Some(index + 1));
            let (position, restored_read_times, fingerprint) =
                (record.position, record.read_times, record.fingerprint);
            let start = StartState {
                position,
                feed_state: record.feed_state,
                restored_read_times,
                fingerprint,
                predecessor: None,
            };
            self.open_rotated(&rotated[index], start, ctx, now);
        }
        if let Some(start) = current_start {
            return self.open_current(start, ctx, now);
        }
        for file in &rotated[first_missed.unwrap_or(rotated.len())..] {
            self.open_rotated(file, StartState::default(), ctx, now);
        }
        self.open_current(StartState { predecessor: newest, ..StartState::default() }, ctx, now)
    }

    fn open_current(
        &mut self,
        start: StartState,
        ctx: &mut ReadContext<'_>,
        now: Timestamp,
    ) -> io::Result<()> {
        let file = open_noatime(&self.path)?;
        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return Ok(());
        }
        self.add_file(Content::Plain(file), FileId::from_metadata(&metadata), start, ctx, now);
        if let Some(file) = self.files.last_mut() {
            file.update_metadata(&metadata, now);
        }
        Ok(())
    }

    /// Opens a rotated file. Errors are only logged, so that one unreadable file does not block the others.
    fn open_rotated(
        &mut self,
        rotated: &RotatedFile,
        start: StartState,
        ctx: &mut ReadContext<'_>,
        now: Timestamp,
    ) {
        match rotated.open() {
            Ok(content) => {
                self.add_file(content, rotated.id, start, ctx, now);
                if let Some(file) = self.files.last() {
                    file.tracked.update(|details| details.is_rotated = true);
                }
            }
            Err(error) => {
                tracing::error!(path = %rotated.path.display(), %error, "failed to open rotated file");
            }
        }
    }

    fn add_file(
        &mut self,
        content: Content,
        id: FileId,
        start: StartState,
        ctx: &mut ReadContext<'_>,
        now: Timestamp,
    ) {
        if let Some(previous) = self.files.last_mut()
            && !previous.tracked.update(|details| std::mem::replace(&mut details.is_rotated, true))
        {
            // Restart `ROTATE_WAIT`: the old file's last lines may have been written during the rotation.
            previous.last_line_at = now;
        }
        if self.files.len() >= MAX_FILES_PER_PATH {
            let oldest = self.files.remove(0);
            tracing::error!(
                path = &*self.name,
                files = MAX_FILES_PER_PATH,
                "too many unfinished rotated files, dropping the oldest"
            );
            ctx.feed.unregister_file(oldest.feed_id);
        }
        let key = RecordKey { path: self.name.clone(), target: self.target, id };
        self.files.push(OpenFile::new(key, content, start, ctx, now));
        self.has_more = true;
    }

    /// Closes rotated files that are drained and have been idle for [`ROTATE_WAIT`].
    fn close_drained_files(&mut self, ctx: &mut ReadContext<'_>, now: Timestamp) {
        while self.files.len() > 1 {
            let file = &mut self.files[0];
            if now - file.last_line_at < ROTATE_WAIT || !file.is_drained() {
                return;
            }
            if file.partial_line_len.is_some_and(|len| len > 0) && !file.has_failed {
                // The writer will never terminate this line.
                return file.flush_partial_line(&self.labels, ctx, now);
            }
            ctx.feed.unregister_file(file.feed_id);
            self.files.remove(0);
        }
    }

    /// Reads one chunk from the oldest file that has new lines. Returns the number of lines read.
    pub(crate) fn read(&mut self, ctx: &mut ReadContext<'_>, now: Timestamp) -> u64 {
        if self.has_successor {
            return 0;
        }
        let mut lines = 0;
        for file in &mut self.files {
            let read = file.read(&self.labels, ctx, now);
            file.has_failed = read.is_err();
            // One unreadable file must not block the others.
            lines += read.unwrap_or_else(|error| {
                tracing::warn!(path = &*self.name, %error, "failed to read file");
                0
            });
            if lines > 0 || ctx.feed.is_full() {
                break;
            }
        }
        if lines > 0 {
            // The first read may return lines that were written long ago. Use the file's mtime for that read,
            // so that an old file counts as idle right away.
            let is_first = self.last_line_at == 0;
            let mtime = self.files.last().filter(|_| is_first).map(OpenFile::mtime);
            // At least 1, because 0 means that no line has been read.
            self.last_line_at = mtime.map_or(now, |mtime| mtime.min(now).max(1));
        }
        lines
    }

    /// Returns `true` if the target was removed and all lines read have been acknowledged. Unless a successor
    /// is waiting, the files must also have been read to the end and be idle for [`DRAIN_WAIT`].
    pub(crate) fn is_drained(&self, now: Timestamp) -> bool {
        let Some(since) = self.draining_since else { return false };
        let is_idle = now - since.max(self.last_line_at) >= DRAIN_WAIT;
        if self.has_successor {
            self.files.iter().all(OpenFile::is_acknowledged)
        } else {
            is_idle && self.files.iter().all(OpenFile::is_drained)
        }
    }

    /// Returns `true` if there is nothing to do until the file changes, so that the caller can *park* the
    /// tailer: stop polling it and wait for an inotify event.
    pub(crate) fn can_park(&self) -> bool {
        self.files.len() == 1
            && self.missing_since.is_none()
            && self.draining_since.is_none()
            && self.files[0].is_acknowledged()
    }

    /// Returns `true` unless the last poll ruled out unread lines.
    pub(crate) fn may_have_more(&self) -> bool {
        self.files.len() > 1 || self.missing_since.is_some() || self.files.iter().any(OpenFile::may_have_more)
    }

    /// Returns `true` if the tailer has not opened its file yet.
    pub(crate) fn is_new(&self) -> bool {
        self.is_new
    }

    pub(crate) fn open_file_count(&self) -> usize {
        self.files.len()
    }

    /// Releases the file descriptors until the next poll. All files must have been read to the end.
    pub(crate) fn close_files(&mut self) {
        self.files.iter_mut().for_each(OpenFile::close);
    }

    fn reopen_files(&mut self, dir_cache: &mut DirCache) {
        for file in &mut self.files {
            if let Err(error) = file.reopen(&self.path, dir_cache) {
                // Usually the file was deleted long after its last line.
                tracing::debug!(path = &*self.name, %error, "failed to reopen idle file");
            }
        }
    }

    /// Returns `true` if the inode and size at the path are the same as at the last poll.
    pub(crate) fn is_unchanged(&self) -> bool {
        let (Some(file), Ok(metadata)) = (self.files.last(), fs::metadata(&self.path)) else { return false };
        FileId::from_metadata(&metadata) == file.id && metadata.len() == file.size
    }

    /// Clamps all stored timestamps to `now`.
    pub(crate) fn on_clock_rollback(&mut self, now: Timestamp) {
        let times = [&mut self.next_poll, &mut self.next_path_check, &mut self.last_line_at].into_iter();
        let times = times.chain(&mut self.missing_since).chain(&mut self.draining_since);
        let times = times.chain(self.files.iter_mut().map(|file| &mut file.last_line_at));
        times.for_each(|time| *time = now.min(*time));
    }

    /// Returns `true` if rotated files are still open or the last poll saw unread bytes.
    pub(crate) fn is_behind(&self) -> bool {
        self.files.len() > 1 || self.files.last().is_some_and(|file| file.position < file.size)
    }

    /// Returns `true` if a rotated or deleted file has unacknowledged lines, which a restart could lose.
    pub(crate) fn has_files_at_risk(&self) -> bool {
        // All files except the one at the path, if there is one.
        let rotated = self.files.len() - usize::from(self.missing_since.is_none()).min(self.files.len());
        self.files.iter().take(rotated).any(|file| !file.is_drained())
    }

    /// Returns when the oldest unacknowledged line was first observed.
    pub(crate) fn unacknowledged_since(&mut self) -> Option<Timestamp> {
        self.files.iter_mut().find_map(OpenFile::unacknowledged_since)
    }

    /// Returns the time since the last line was read.
    pub(crate) fn idle_nanos(&self, now: Timestamp) -> i64 {
        now - self.last_line_at
    }

    /// Unregisters all files from the feed.
    pub(crate) fn unregister(&self, feed: &mut Feed) {
        self.files.iter().for_each(|file| feed.unregister_file(file.feed_id));
    }

    /// Registers all files with the feed again.
    pub(crate) fn register(&self, feed: &mut Feed) {
        self.files.iter().for_each(|file| feed.register_file(file.feed_id, file.checkpoint.clone()));
    }

    /// Hands the files' positions over to `positions`, so that they outlive this tailer.
    pub(crate) fn retain_positions(&self, positions: &Positions) {
        self.files.iter().for_each(|file| positions.retain(&file.tracked));
    }
}
