//! Reads the lines of one tracked file into the feed.
//!
//! Where a line ends can depend on time: the reader eventually gives up waiting for a newline, or for a NUL
//! hole to be filled. It records each such decision as a [`Chunk`], and after a restart it *replays* the
//! unacknowledged chunks instead of deciding again.

use std::io;
use std::sync::Arc;

use memchr::memchr_iter;
use skald_model::Timestamp;
use skald_model::time::{MINUTE, SECOND};
use skald_relabel::TargetLabels;

use super::content::Content;
use super::encoding::LineEncoding;
use super::framing::{Frame, MAX_UNCUT_BYTES, is_record, next_frame, redrawn_len};
use super::identity::{Comparison, Fingerprint, WINDOW_BYTES};
use super::record::{Chunk, Record, SharedRecord};
use crate::feed::Feed;
use crate::pipeline::{LabelSet, Origin};

/// Size of a read, unless a line is longer.
const READ_BYTES: usize = 256 << 10;

/// Size of the buffer that the readers of a job share. Only long lines touch more than [`READ_BYTES`] of it.
pub(super) const BUFFER_BYTES: usize = WINDOW_BYTES + MAX_UNCUT_BYTES + 2;

/// How long a line must stop growing to be sent without a newline. A buffered writer pauses within lines.
const QUIET_WAIT: i64 = 45 * SECOND;

/// Replaces [`QUIET_WAIT`] if the writer has probably finished.
const FINISHED_WAIT: i64 = 3 * SECOND;

/// Interval at which the states of a running progress bar are sent.
const REDRAW_INTERVAL: i64 = 10 * SECOND;

/// How long a hole must persist to be skipped. NFS shows NUL bytes in place of writes that are in transit.
const HOLE_WAIT: i64 = 5 * SECOND;

/// An unterminated line up to this size is kept in memory, in case the file is truncated.
const MAX_RETAINED_BYTES: usize = 16 << 10;

/// Generated timestamps follow a clock that is set back by more than this, or the server would reject them.
const MAX_TIMESTAMP_LEAD: i64 = 5 * MINUTE;

/// What the readers of a job share.
pub(super) struct ReadContext<'a> {
    pub(super) feed: &'a mut Feed,
    pub(super) buffer: &'a mut [u8],
    pub(super) encoding: Option<&'a LineEncoding>,
    /// The lowest timestamp that has not been generated yet.
    pub(super) next_timestamp: &'a mut Timestamp,
    /// The wall clock.
    pub(super) now: Timestamp,
    /// The job's monotonic clock, which all timers use.
    pub(super) uptime: i64,
}

/// The file to read from.
pub(super) struct Input<'a> {
    /// `None` if the file is gone.
    pub(super) content: Option<&'a mut Content>,
    pub(super) record: &'a SharedRecord,
    pub(super) labels: &'a Arc<LabelSet>,
    pub(super) feed_id: u32,
    /// Whether the file was rotated or deleted, or its target was removed.
    pub(super) is_finished: bool,
    /// Whether the file has not changed since long before it was discovered.
    pub(super) is_old: bool,
}

/// The read state of one file.
#[derive(Debug, Default)]
pub(super) struct Reader {
    /// The offset of the next line.
    pub(super) offset: u64,
    /// The end of the last line that entered the feed.
    pub(super) pushed: u64,
    /// Whether the next read can make progress.
    pub(super) has_more: bool,
    /// When to read again even if the file does not change.
    pub(super) retry_at: Option<i64>,
    partial: Option<Box<Partial>>,
    hole: Option<Box<Hole>>,
    /// The label set for replaying chunks that were sent with other labels.
    former_labels: Option<(Arc<TargetLabels>, Arc<LabelSet>)>,
}

/// An unterminated line at the reader's offset.
#[derive(Debug)]
struct Partial {
    end: u64,
    started_at: i64,
    grown_at: i64,
    /// The line and the window before it, or nothing if the line exceeds [`MAX_RETAINED_BYTES`].
    retained: Vec<u8>,
}

/// A run of NUL bytes.
#[derive(Debug, Default)]
struct Hole {
    start: u64,
    /// The end of the run, as far as it has been scanned.
    end: u64,
    /// Holes before `aged_size` may be skipped from `aged_at` on. Many holes thus share one wait.
    aged_size: u64,
    aged_at: i64,
}

impl Reader {
    pub(super) fn new(record: &Record) -> Self {
        let has_more = !record.is_complete || !record.chunks.is_empty();
        Self { offset: record.resume_offset(), has_more, ..Self::default() }
    }

    /// Goes back to `offset` if it has read further, and forgets what it has seen beyond.
    pub(super) fn rewind(&mut self, offset: u64) {
        (self.offset, self.partial, self.hole) = (self.offset.min(offset), None, None);
    }

    fn skip(&mut self, bytes: u64) -> Option<usize> {
        (self.offset, self.partial, self.has_more) = (self.offset + bytes, None, true);
        None
    }

    /// Reads one chunk. Returns the number of lines.
    ///
    /// # Errors
    /// Fails with `InvalidData` if the content no longer matches the file's fingerprint.
    pub(super) fn read(&mut self, mut input: Input<'_>, ctx: &mut ReadContext<'_>) -> io::Result<u64> {
        (self.has_more, self.retry_at) = (false, None);
        let record = input.record.get();
        let replayed = record.chunks.get(record.chunks.partition_point(|chunk| chunk.end <= self.offset));
        let replayed = replayed.cloned();
        let fingerprint = record.fingerprint;
        let size = record.stat.size;
        drop(record);
        self.offset = self.offset.max(replayed.as_ref().map_or(0, |chunk| chunk.start));
        // Stop at the size of the last check, so that the recorded mtime is never older than a line.
        let is_compressed = input.content.as_ref().is_some_and(|content| content.is_compressed());
        let size = if is_compressed { u64::MAX } else { size };
        let available = replayed.as_ref().map_or(size, |chunk| chunk.end).saturating_sub(self.offset);
        let window = self.offset.min(WINDOW_BYTES as u64) as usize;
        let mut len = 0;
        let mut frame = Frame::Partial;
        for limit in [READ_BYTES, BUFFER_BYTES - WINDOW_BYTES] {
            let buffer = &mut ctx.buffer[..window + available.min(limit as u64) as usize];
            len = self.fill(input.content.as_deref_mut(), &fingerprint, window, buffer)?;
            frame = match replayed {
                Some(_) if len > 0 && len as u64 == available => Frame::Lines(len),
                Some(_) => Frame::Partial,
                None => next_frame(&buffer[..window], &buffer[window..window + len], ctx.encoding),
            };
            if frame != Frame::Partial || len < limit {
                break;
            }
        }
        let is_complete = input.content.as_ref().is_some_and(|content| content.is_complete());
        let end = match frame {
            Frame::Lines(end) => Some(end),
            Frame::Terminator(end) => self.skip(end as u64),
            // Nothing can fill a hole in a compressed file.
            Frame::Hole(0) if is_compressed => {
                self.skip(count_zeros(&ctx.buffer[window..window + len]) as u64)
            }
            Frame::Hole(end) if is_compressed => Some(end),
            Frame::Hole(end) => self.wait_for_hole(window, end, size, &mut input, ctx)?,
            Frame::Partial if replayed.is_some() => None,
            Frame::Partial if is_complete && len > 0 => Some(len),
            Frame::Partial => self.wait_for_newline(window, len, &input, ctx),
        };
        if is_complete && len == 0 {
            input.record.update(|record| record.is_complete = true);
        }
        let lines = end.map_or(0, |end| self.push(window, end, replayed.as_ref(), &input, ctx));
        self.has_more |= lines > 0 && self.offset < size;
        Ok(lines)
    }

    /// Fills `buffer` with the `window` bytes before the offset and the bytes after it. Returns the number of
    /// the latter.
    fn fill(
        &self,
        content: Option<&mut Content>,
        fingerprint: &Fingerprint,
        window: usize,
        buffer: &mut [u8],
    ) -> io::Result<usize> {
        let Some(content) = content else {
            let retained = self.partial.as_ref().map_or(&[][..], |partial| &partial.retained);
            let len = retained.len().min(buffer.len());
            buffer[..len].copy_from_slice(&retained[..len]);
            return Ok(len.saturating_sub(window));
        };
        let len = content.read(self.offset - window as u64, buffer)?;
        // The file may have been rewritten since the last check.
        let is_unchanged = if self.offset == 0 && fingerprint.offset == 0 {
            fingerprint.compare_head(&buffer[..len]) == Comparison::Same
        } else if self.offset == fingerprint.offset {
            fingerprint.matches_tail(&buffer[..window])
        } else {
            content.is_compressed() || content.compare(fingerprint)? == Comparison::Same
        };
        len.checked_sub(window).filter(|_| is_unchanged).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// Handles an unterminated line of `len` bytes. Returns how much of it to send now.
    fn wait_for_newline(
        &mut self,
        window: usize,
        len: usize,
        input: &Input<'_>,
        ctx: &ReadContext<'_>,
    ) -> Option<usize> {
        let previous = self.partial.take();
        if len == 0 {
            return None;
        }
        let end = self.offset + len as u64;
        let line = &ctx.buffer[window..window + len];
        let started_at = previous.as_ref().map_or(ctx.uptime, |partial| partial.started_at);
        let grown_at = previous.filter(|partial| partial.end == end).map_or(ctx.uptime, |same| same.grown_at);
        let wait = match input.content {
            None => 0,
            Some(_) if input.is_finished || (input.is_old && !is_record(line)) => FINISHED_WAIT,
            Some(_) => QUIET_WAIT,
        };
        let is_wide = ctx.encoding.is_some_and(|encoding| encoding.newline().len() > 1);
        let redrawn = redrawn_len(line).filter(|_| !is_wide).map(|len| (started_at + REDRAW_INTERVAL, len));
        let deadlines = [Some((grown_at + wait, len)), redrawn].into_iter().flatten();
        if let Some((_, len)) = deadlines.clone().find(|(deadline, _)| *deadline <= ctx.uptime) {
            return Some(len);
        }
        self.retry_at = deadlines.map(|(deadline, _)| deadline).min();
        let retained = if len <= MAX_RETAINED_BYTES { ctx.buffer[..window + len].to_vec() } else { vec![] };
        self.partial = Some(Box::new(Partial { end, started_at, grown_at, retained }));
        None
    }

    /// Handles a hole behind `len` bytes of an unterminated line. Returns how much of that line to send now.
    fn wait_for_hole(
        &mut self,
        window: usize,
        len: usize,
        size: u64,
        input: &mut Input<'_>,
        ctx: &ReadContext<'_>,
    ) -> io::Result<Option<usize>> {
        let Some(content) = &mut input.content else { return Ok(None) };
        let start = self.offset + len as u64;
        let hole = self.hole.get_or_insert_default();
        if hole.start != start {
            (hole.start, hole.end) = (start, start);
        }
        hole.end = content.skip_sparse(hole.end);
        let mut block = vec![0; size.saturating_sub(hole.end).min(READ_BYTES as u64) as usize];
        let read = content.read(hole.end, &mut block)?;
        let zeros = count_zeros(&block[..read]);
        hole.end += zeros as u64;
        if read == 0 {
            // The file is preallocated. Its writer may fill it through `mmap`, which causes no file event.
            let end = self.wait_for_newline(window, len, input, ctx);
            self.retry_at = if input.is_finished { self.retry_at } else { Some(ctx.uptime + SECOND) };
            return Ok(end);
        }
        if zeros == read {
            self.has_more = true;
            return Ok(None);
        }
        self.partial = None;
        if hole.end >= hole.aged_size {
            (hole.aged_size, hole.aged_at) = (size, ctx.uptime + HOLE_WAIT);
        }
        if ctx.uptime < hole.aged_at {
            // Any part of the hole may be filled in the meantime.
            (hole.end, self.retry_at) = (start, Some(hole.aged_at));
            return Ok(None);
        }
        let hole_len = hole.end - start;
        Ok(if len > 0 { Some(len) } else { self.skip(hole_len) })
    }

    /// Pushes the lines in the `len` bytes behind `window` into the feed, until it applies backpressure.
    /// Returns their number.
    fn push(
        &mut self,
        window: usize,
        len: usize,
        replayed: Option<&Chunk>,
        input: &Input<'_>,
        ctx: &mut ReadContext<'_>,
    ) -> u64 {
        let first = self.offset;
        let bytes = &ctx.buffer[window..window + len];
        let time = match replayed {
            Some(chunk) => chunk.time.saturating_add((first - chunk.start) as i64),
            None if *ctx.next_timestamp > ctx.now + MAX_TIMESTAMP_LEAD => ctx.now,
            None => ctx.now.max(*ctx.next_timestamp),
        };
        let labels = match replayed.and_then(|chunk| chunk.labels.as_ref()) {
            Some(former) => self.former_label_set(former, input, ctx.feed),
            None => input.labels.clone(),
        };
        // Promtail strips the `\r` of `\r\n` only in `decompression` jobs.
        let strips_return = input.record.get().lines.is_some();
        let origin = |from: usize| Origin { file: input.feed_id, start: first + from as u64 };
        let mut lines = 0;
        let mut from = 0;
        if let Some(encoding) = ctx.encoding {
            for (start, to, next) in encoding.split_lines(bytes) {
                let text = encoding.decode(&bytes[start..to]);
                let end = text.len() - usize::from(strips_return && text.ends_with('\r'));
                (lines, from) = (lines + 1, next);
                let mut writer = ctx.feed.line_writer(text.as_bytes(), &labels, ctx.now);
                if !writer.push(0, end, time + start as i64, origin(start), first + next as u64) {
                    break;
                }
            }
        } else {
            let mut writer = ctx.feed.line_writer(bytes, &labels, ctx.now);
            for to in memchr_iter(b'\n', bytes).chain((!bytes.ends_with(b"\n")).then_some(len)) {
                let start = std::mem::replace(&mut from, (to + 1).min(len));
                let end = to - usize::from(strips_return && bytes[start..to].ends_with(b"\r"));
                lines += 1;
                if !writer.push(start, end, time + start as i64, origin(start), first + from as u64) {
                    break;
                }
            }
        }
        let end = first + from as u64;
        (self.offset, self.pushed, self.partial) = (end, end, None);
        if replayed.is_some() {
            *ctx.next_timestamp = (time + from as i64).max(*ctx.next_timestamp);
            return lines;
        }
        *ctx.next_timestamp = time + from as i64;
        input.record.update(|record| {
            record.fingerprint.set_tail(end, &ctx.buffer[..window + from]);
            record.fingerprint.prefix.extend(first - window as u64, &ctx.buffer[..window + from]);
            record.chunks.push(Chunk { start: first, end, time, lines, labels: None });
        });
        lines
    }

    fn former_label_set(
        &mut self,
        labels: &Arc<TargetLabels>,
        input: &Input<'_>,
        feed: &mut Feed,
    ) -> Arc<LabelSet> {
        let cached = self.former_labels.take().filter(|(cached, _)| cached == labels);
        let new = || (labels.clone(), new_label_set(labels, &input.record.get().path, feed));
        self.former_labels.insert(cached.unwrap_or_else(new)).1.clone()
    }
}

fn count_zeros(bytes: &[u8]) -> usize {
    bytes.iter().take_while(|byte| **byte == 0).count()
}

/// Returns a target's labels together with the `filename` label.
pub(super) fn new_label_set(labels: &TargetLabels, path: &str, feed: &mut Feed) -> Arc<LabelSet> {
    let labels = labels.iter().filter(|(name, _)| *name != "filename");
    let pairs = labels.map(|(name, value)| (name.as_str(), value.as_str()));
    feed.new_label_set(pairs.chain([("filename", path)]))
}
