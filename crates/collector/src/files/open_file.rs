//! Reads complete lines from one open file, and tracks the state for resuming after a rotation or restart.
//!
//! Lines go to the job's feed, which batches them and advances the file's [`Checkpoint`] once they are
//! acknowledged. A *fingerprint* is a hash of the file's first bytes. A [`ReadTime`] records when a byte
//! range was first read, so that its lines get the same timestamps if they are read again. A *run* is one
//! lifetime of the collector process.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::sync::Arc;

use memchr::{memchr_iter, memrchr};
use skald_model::Timestamp;
use smallvec::SmallVec;

use super::content::{Content, open_noatime};
use super::dir_cache::DirCache;
use super::encoding::LineEncoding;
use super::positions::Positions;
use super::record::{
    FileDetails, FileId, Fingerprint, MAX_FINGERPRINT_BYTES, ReadTime, RecordKey, TrackedFile,
};
use super::rotation::{FileIdentity, RotatedFile, list_rotated, mtime};
use crate::feed::{Checkpoint, Feed, FeedState};
use crate::pipeline::{LabelSet, Origin};

/// Number of bytes before the read position that are compared to detect truncation.
const MAX_LAST_BYTES: usize = 32;

/// Maximum number of size samples per file.
const MAX_SIZE_SAMPLES: usize = 4;

/// Longer lines are split.
const MAX_LINE_BYTES: usize = 16 << 20;

/// A file that a tailer is reading.
pub(super) struct OpenFile {
    /// The ID under which the file is registered with the feed.
    pub(super) feed_id: u32,
    content: Content,
    pub(super) tracked: Arc<TrackedFile>,
    /// `id` and `checkpoint` are copied from `tracked` to avoid an indirection on each poll.
    pub(super) id: FileId,
    pub(super) checkpoint: Arc<Checkpoint>,
    /// The offset up to which lines have been pushed into the feed.
    pub(super) position: u64,
    /// Length of the unterminated line after `position`. `None` until a read reaches EOF.
    pub(super) partial_line_len: Option<usize>,
    /// Whether the last read failed.
    pub(super) has_failed: bool,
    /// Whether the tailer can stop looking for copies that logrotate's `copytruncate` made of this file. It
    /// must look until it has read some bytes, because only from then on can it detect a truncation.
    pub(super) all_copies_found: bool,
    pub(super) last_line_at: Timestamp,
    /// Byte ranges that the previous run read, with their read times.
    restored_read_times: Vec<ReadTime>,
    /// The first bytes of the file, buffered while they are too few for a full fingerprint. `None` after
    /// that, or if they are unavailable.
    prefix: Option<Vec<u8>>,
    /// The size at the last poll.
    pub(super) size: u64,
    /// The mtime at the last poll, as seconds and nanoseconds.
    mtime: (i64, i64),
    /// Recent sizes of the file, each with the time at which a poll first saw it. The first size that exceeds
    /// the checkpoint shows how long the oldest unacknowledged line has been waiting.
    size_samples: SmallVec<[(u64, Timestamp); MAX_SIZE_SAMPLES]>,
    /// The bytes just before `position`. If they change on disk, the file was truncated and rewritten.
    last_bytes: LastBytes,
}

/// A buffer and the number of valid bytes in it.
type LastBytes = ([u8; MAX_LAST_BYTES], usize);

/// The state from which reading of a file starts or resumes.
#[derive(Default)]
pub(super) struct StartState {
    pub(super) position: u64,
    pub(super) feed_state: FeedState,
    /// Byte ranges after `position` that the previous run read, with their read times.
    pub(super) restored_read_times: Vec<ReadTime>,
    /// The fingerprint saved by the previous run.
    pub(super) fingerprint: Fingerprint,
    /// The newest file that was rotated before this file's content was written.
    pub(super) predecessor: Option<FileIdentity>,
}

/// Resources shared by all tailers of a job.
pub(crate) struct ReadContext<'s> {
    pub(crate) feed: &'s mut Feed,
    pub(crate) positions: &'s Positions,
    pub(crate) buffer: &'s mut Vec<u8>,
    pub(crate) last_feed_id: &'s mut u32,
    pub(crate) encoding: Option<&'s LineEncoding>,
    /// Directory listings for finding rotated files.
    pub(crate) dir_cache: &'s mut DirCache,
}

impl ReadContext<'_> {
    /// Releases the extra memory that a long line required.
    fn shrink_buffer(&mut self) {
        if self.buffer.len() > super::BUFFER_BYTES {
            *self.buffer = vec![0; super::BUFFER_BYTES];
        }
    }
}

impl OpenFile {
    pub(super) fn new(
        key: RecordKey,
        content: Content,
        start: StartState,
        ctx: &mut ReadContext<'_>,
        now: Timestamp,
    ) -> Self {
        let StartState { position, feed_state, restored_read_times, fingerprint, predecessor } = start;
        // Compute the fingerprint right away. If logrotate copies and truncates the file, the first bytes are
        // gone from it, and the tailer needs their fingerprint to recognize the copy.
        let (first_bytes, last_bytes) = read_first_and_last_bytes(&content, position).unwrap_or_default();
        let has_entire_prefix = first_bytes.len() as u64 == position;
        let is_saved_longer = fingerprint.bytes > first_bytes.len();
        let fingerprint = if is_saved_longer { fingerprint } else { Fingerprint::from_bytes(&first_bytes) };
        let read_times = restored_read_times.clone();
        let details = FileDetails { fingerprint, is_rotated: false, read_times, predecessor };
        let id = key.id;
        let tracked = ctx.positions.track(key, position, feed_state, details);
        *ctx.last_feed_id += 1;
        let feed_id = *ctx.last_feed_id;
        ctx.feed.register_file(feed_id, tracked.checkpoint.clone());
        Self {
            feed_id,
            content,
            checkpoint: tracked.checkpoint.clone(),
            tracked,
            id,
            position,
            partial_line_len: None,
            has_failed: false,
            all_copies_found: false,
            last_line_at: now,
            restored_read_times,
            prefix: has_entire_prefix.then_some(first_bytes),
            size: 0,
            mtime: (0, 0),
            size_samples: SmallVec::new(),
            last_bytes,
        }
    }

    /// Returns the file's current metadata, or `None` if it is compressed or closed.
    pub(super) fn metadata(&self) -> Option<Metadata> {
        let Content::Plain(file) = &self.content else { return None };
        file.metadata().ok()
    }

    /// Returns `true` if every line read so far has been acknowledged.
    pub(super) fn is_acknowledged(&self) -> bool {
        self.checkpoint.position() >= self.position
    }

    /// Returns `true` if no more complete lines can be read and all lines have been acknowledged.
    pub(super) fn is_drained(&self) -> bool {
        let is_at_end = match (&self.content, self.partial_line_len) {
            _ if self.has_failed => true,
            (Content::Closed, _) => true,
            (_, None) => false,
            (Content::Compressed(_), Some(_)) => true,
            (Content::Plain(file), Some(len)) => {
                file.metadata().is_ok_and(|metadata| metadata.len() <= self.position + len as u64)
            }
        };
        is_at_end && self.is_acknowledged()
    }

    /// Releases the file descriptor until [`OpenFile::reopen`] is called.
    pub(super) fn close(&mut self) {
        self.content = Content::Closed;
    }

    /// Reopens a closed file, even if it has been renamed or compressed in the meantime.
    pub(super) fn reopen(&mut self, path: &Path, dir_cache: &mut DirCache) -> io::Result<()> {
        if !matches!(self.content, Content::Closed) {
            return Ok(());
        }
        let (id, fingerprint) = (self.tracked.id, self.tracked.fingerprint());
        if let Ok(file) = open_noatime(path)
            && FileId::from_metadata(&file.metadata()?) == id
        {
            self.content = Content::Plain(file);
            return Ok(());
        }
        dir_cache.start_round();
        let rotated = list_rotated(path, dir_cache);
        let same_file = rotated.iter().find(|file| file.id == id);
        let same_content = || rotated.iter().rfind(|file| file.has_content(fingerprint));
        let found = same_file.or_else(same_content).ok_or(io::ErrorKind::NotFound)?;
        self.content = found.open()?;
        Ok(())
    }

    /// Returns the identity by which the file can be found after a rename.
    pub(super) fn identity(&self) -> Option<FileIdentity> {
        let Content::Plain(file) = &self.content else { return None };
        let modified = mtime(&file.metadata().ok()?);
        let fingerprint = Fingerprint::read(file, MAX_FINGERPRINT_BYTES).ok()?;
        Some(FileIdentity { id: self.tracked.id, fingerprint, modified })
    }

    /// Continues reading in the copy that `copytruncate` made before truncating the file.
    pub(super) fn switch_to_copy(
        &mut self,
        copy: &RotatedFile,
        positions: &Positions,
        now: Timestamp,
    ) -> io::Result<()> {
        self.content = copy.open()?;
        self.tracked = positions.track_copy(&self.tracked, copy.id);
        self.checkpoint = self.tracked.checkpoint.clone();
        self.id = copy.id;
        (self.partial_line_len, self.has_failed, self.last_line_at) = (None, false, now);
        Ok(())
    }

    /// Records the size and mtime. Returns `true` if either has changed since the last poll.
    pub(super) fn update_metadata(&mut self, metadata: &Metadata, now: Timestamp) -> bool {
        let (size, mtime) = (metadata.len(), (metadata.mtime(), metadata.mtime_nsec()));
        let is_changed = (size, mtime) != (self.size, self.mtime);
        (self.size, self.mtime) = (size, mtime);
        if is_changed
            && size > self.size_samples.last().map_or_else(|| self.checkpoint.position(), |(last, _)| *last)
        {
            let is_full = self.size_samples.len() == MAX_SIZE_SAMPLES;
            match self.size_samples.last_mut().filter(|_| is_full) {
                // Merge into the last sample and keep its older timestamp.
                Some((last, _)) => *last = size,
                None => self.size_samples.push((size, now)),
            }
        }
        is_changed
    }

    /// Returns the mtime as of the last poll.
    pub(super) fn mtime(&self) -> Timestamp {
        self.mtime.0.saturating_mul(1_000_000_000).saturating_add(self.mtime.1)
    }

    /// Returns `true` if the last poll saw unread bytes or the last read failed.
    pub(super) fn may_have_more(&self) -> bool {
        self.has_failed || self.partial_line_len.is_none_or(|len| self.size != self.position + len as u64)
    }

    /// Returns when the oldest unacknowledged bytes were first observed.
    pub(super) fn unacknowledged_since(&mut self) -> Option<Timestamp> {
        self.size_samples.first()?;
        let acknowledged = self.checkpoint.position();
        self.size_samples.retain(|(size, _)| *size > acknowledged);
        self.size_samples.first().map(|(_, since)| *since)
    }

    /// Returns `true` if the bytes before the position still match what this run or the previous one read.
    pub(super) fn is_content_unchanged(&self) -> bool {
        let Content::Plain(file) = &self.content else { return true };
        if self.position == 0 {
            return self.tracked.fingerprint().matches(file);
        }
        let mut bytes = [0; MAX_LAST_BYTES];
        let (last, len) = &self.last_bytes;
        let bytes = &mut bytes[..*len];
        let start = self.position - bytes.len() as u64;
        // A failed read is no evidence of truncation.
        file.read_exact_at(bytes, start).is_err() || *bytes == last[..*len]
    }

    /// Updates the fingerprint and `last_bytes` with newly consumed bytes.
    fn record_consumed(&mut self, consumed: &[u8]) {
        if let Some(prefix) = &mut self.prefix {
            let missing = MAX_FINGERPRINT_BYTES - prefix.len();
            prefix.extend_from_slice(&consumed[..consumed.len().min(missing)]);
            self.tracked.update(|details| details.fingerprint = Fingerprint::from_bytes(prefix));
            if prefix.len() == MAX_FINGERPRINT_BYTES {
                self.prefix = None;
            }
        }
        // Slide the window: keep as many old bytes as fit in front of the new ones.
        let (last, len) = &mut self.last_bytes;
        let new = &consumed[consumed.len().saturating_sub(MAX_LAST_BYTES)..];
        let overlap = (*len).min(MAX_LAST_BYTES - new.len());
        last.copy_within(*len - overlap..*len, 0);
        last[overlap..overlap + new.len()].copy_from_slice(new);
        *len = overlap + new.len();
    }

    /// Reads the next chunk into the feed. Returns the number of lines read.
    pub(super) fn read(
        &mut self,
        labels: &Arc<LabelSet>,
        ctx: &mut ReadContext<'_>,
        now: Timestamp,
    ) -> io::Result<u64> {
        loop {
            let read = self.content.read(self.position, ctx.buffer)?;
            if read > 0 && !self.is_content_unchanged() {
                // These bytes belong to new content. If the file is still at its path, the tailer's next poll
                // notices the truncation and continues in the copy that `copytruncate` made.
                return Err(io::Error::other("file was truncated and rewritten"));
            }
            let newline = ctx.encoding.map_or_else(
                || memrchr(b'\n', &ctx.buffer[..read]).map(|offset| offset + 1),
                |encoding| encoding.last_line_end(&ctx.buffer[..read]),
            );
            let end = match newline {
                Some(end) => end,
                None if read < ctx.buffer.len() => {
                    self.partial_line_len = Some(read);
                    ctx.shrink_buffer();
                    return Ok(0);
                }
                None if read < MAX_LINE_BYTES => {
                    ctx.buffer.resize(read * 2, 0);
                    continue;
                }
                None => {
                    let path = &*self.tracked.path;
                    tracing::warn!(path, bytes = read, "line is too long, splitting it");
                    read
                }
            };
            let chunk_end = self.position + end as u64;
            let lines = self.push_lines(end, labels, ctx, now);
            if read < ctx.buffer.len() && self.position == chunk_end {
                self.partial_line_len = Some(read - end);
            }
            ctx.shrink_buffer();
            return Ok(lines);
        }
    }

    /// Pushes the unterminated last line into the feed.
    pub(super) fn flush_partial_line(
        &mut self,
        labels: &Arc<LabelSet>,
        ctx: &mut ReadContext<'_>,
        now: Timestamp,
    ) {
        if !ctx.feed.is_full()
            && let Ok(read) = self.content.read(self.position, ctx.buffer)
            && Some(read) == self.partial_line_len
        {
            self.push_lines(read, labels, ctx, now);
        }
    }

    /// Pushes the lines in the first `end` bytes of the buffer into the feed, and returns their count.
    fn push_lines(
        &mut self,
        end: usize,
        labels: &Arc<LabelSet>,
        ctx: &mut ReadContext<'_>,
        now: Timestamp,
    ) -> u64 {
        let range = self.read_time(end as u64, now);
        let end = end.min((range.end - self.position) as usize);
        let (first, file) = (self.position, self.feed_id);
        // A line's timestamp is the read time plus 1 ns per byte of its offset, which keeps lines in order.
        let line_info = |from: usize| {
            let start = first + from as u64;
            (range.time.saturating_add((start - range.start) as i64), Origin { file, start })
        };
        let bytes = &ctx.buffer[..end];
        let mut lines = 0;
        match ctx.encoding {
            None => {
                let mut writer = ctx.feed.line_writer(bytes, labels, now);
                let mut from = 0;
                let last = (bytes.last() != Some(&b'\n')).then_some(end);
                for to in memchr_iter(b'\n', bytes).chain(last) {
                    let next = (to + 1).min(end);
                    let (timestamp, origin) = line_info(from);
                    lines += 1;
                    self.position = first + next as u64;
                    if !writer.push(from, to, timestamp, origin, self.position) {
                        break;
                    }
                    from = next;
                }
            }
            Some(encoding) => {
                for (from, to, next) in encoding.split_lines(bytes) {
                    let text = encoding.decode(&bytes[from..to]);
                    let (timestamp, origin) = line_info(from);
                    lines += 1;
                    self.position = first + next as u64;
                    let mut writer = ctx.feed.line_writer(text.as_bytes(), labels, now);
                    if !writer.push(0, text.len(), timestamp, origin, self.position) {
                        break;
                    }
                }
            }
        }
        (self.last_line_at, self.partial_line_len) = (now, None);
        let consumed = (self.position - first) as usize;
        self.record_consumed(&ctx.buffer[..consumed]);
        // Backpressure may have stopped the loop before the end of the chunk. The remaining lines get a new
        // read time when they are read again, so the recorded range must not cover them.
        self.tracked.update(|details| {
            if let Some(last) = details.read_times.last_mut().filter(|last| last.start == range.start) {
                last.end = last.end.min(self.position);
            }
        });
        lines
    }

    /// Returns the read time for the range at the current position, reusing the previous run's if any.
    fn read_time(&mut self, bytes: u64, now: Timestamp) -> ReadTime {
        let position = self.position;
        self.restored_read_times.retain(|range| range.end > position);
        if let Some(restored) = self.restored_read_times.iter().find(|range| range.start <= position) {
            return *restored;
        }
        let next = self.restored_read_times.iter().map(|range| range.start).min().unwrap_or(u64::MAX);
        let range = ReadTime { start: position, end: (position + bytes).min(next), time: now };
        let acknowledged = self.checkpoint.position();
        self.tracked.update(|FileDetails { read_times: ranges, .. }| {
            if let Some(last) = ranges.last_mut().filter(|last| last.time == now && last.end == position) {
                last.end = range.end;
                return *last;
            }
            // Bound the list between saves by dropping the acknowledged ranges.
            if ranges.len() >= 64 {
                ranges.retain(|range| range.end > acknowledged);
            }
            ranges.push(range);
            range
        })
    }
}

/// Reads the bytes to fingerprint and the bytes just before `position`. Neither extends past `position`.
fn read_first_and_last_bytes(content: &Content, position: u64) -> io::Result<(Vec<u8>, LastBytes)> {
    let Content::Plain(file) = content else { return Ok((vec![], LastBytes::default())) };
    let len = |max: usize| usize::try_from(position).map_or(max, |position| position.min(max));
    let (mut first, mut last) = (vec![0; len(MAX_FINGERPRINT_BYTES)], [0; MAX_LAST_BYTES]);
    let last_len = len(MAX_LAST_BYTES);
    let last_start = position - last_len as u64;
    file.read_exact_at(&mut first, 0)?;
    file.read_exact_at(&mut last[..last_len], last_start)?;
    Ok((first, (last, last_len)))
}
