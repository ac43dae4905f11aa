//! Reads the lines of one tracked file into the feed.
//!
//! Where a line ends can depend on time: the reader eventually gives up waiting for a newline, or for a NUL
//! hole to be filled. It records each such decision as a [`Chunk`], and after a restart it *replays* the
//! unacknowledged chunks instead of deciding again.
//!
//! Each read starts a *window* of up to [`WINDOW_BYTES`] before the reader's offset. Comparing the window
//! with the file's fingerprint detects a rewritten file. The functions here describe the buffer by two
//! lengths:
//!
//! ```text
//! | `window` bytes, already read | `len` unread bytes |
//!                                ^ Reader::offset
//! ```

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use memchr::memchr_iter;
use skald_formats::utf8::strip_bom;
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use skald_relabel::TargetLabels;

use super::content::Content;
use super::encoding::{LineEncoding, LineSpan};
use super::framing::{Frame, MAX_UNCUT_BYTES, is_record, next_frame, redrawn_len};
use super::identity::{Comparison, Fingerprint, WINDOW_BYTES};
use super::record::{Chunk, Record, SharedRecord};
use crate::feed::Feed;
use crate::pipeline::{LabelSet, Origin};

/// Size of a read, unless a line is longer.
const READ_BYTES: usize = 256 << 10;

/// Size of the buffer that the readers of a job share. Only long lines touch more than [`READ_BYTES`] of it.
/// The two extra bytes, one UTF-16 code unit, reveal that a line exceeds [`MAX_UNCUT_BYTES`].
pub(super) const BUFFER_BYTES: usize = WINDOW_BYTES + MAX_UNCUT_BYTES + 2;

/// How long a line must stop growing to be sent without a newline. A buffered writer pauses within lines.
const QUIET_WAIT: Duration = Duration::from_secs(45);

/// Replaces [`QUIET_WAIT`] if the writer has probably finished.
const FINISHED_WAIT: Duration = Duration::from_secs(3);

/// Interval at which the states of a running progress bar are sent.
const REDRAW_INTERVAL: Duration = Duration::from_secs(10);

/// How long a hole must persist to be skipped. NFS shows NUL bytes in place of writes that are in transit.
const HOLE_WAIT: Duration = Duration::from_secs(5);

/// Interval at which a preallocated file is read. Its writer may fill it through `mmap`, which causes no file
/// event.
const PREALLOCATED_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// An unterminated line up to this size is kept in memory, in case the file is truncated.
const MAX_RETAINED_BYTES: usize = 16 << 10;

/// Generated timestamps normally never decrease. If the clock is set back by more than this, they restart
/// from the clock, because the server rejects timestamps that are too far in the future.
const MAX_TIMESTAMP_LEAD: Duration = Duration::from_mins(5);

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
    pub(super) uptime: Duration,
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
    pub(super) retry_at: Option<Duration>,
    partial: Option<Box<Partial>>,
    hole: Option<Box<Hole>>,
    /// The label set for replaying chunks that were sent with other labels.
    former_labels: Option<FormerLabels>,
    /// The encoding that the file's byte order mark names. It outlives the file, like a partial line.
    detected_encoding: Option<&'static LineEncoding>,
}

#[derive(Debug)]
struct FormerLabels {
    target_labels: Arc<TargetLabels>,
    label_set: Arc<LabelSet>,
}

/// An unterminated line at the reader's offset.
#[derive(Debug)]
struct Partial {
    end: u64,
    started_at: Duration,
    grown_at: Duration,
    /// The line and the window before it, or nothing if the line exceeds [`MAX_RETAINED_BYTES`].
    retained: Vec<u8>,
}

/// A run of NUL bytes.
#[derive(Debug, Default)]
struct Hole {
    start: u64,
    /// The end of the run, as far as it has been scanned.
    end: u64,
    /// The file size when the wait began. All holes before this offset share one wait, until `skippable_at`.
    size_at_wait: u64,
    skippable_at: Duration,
}

/// The content of the shared buffer after a read.
struct FramedBytes {
    /// The number of bytes that precede the reader's offset.
    window: usize,
    /// The number of unread bytes after them.
    len: usize,
    /// What the unread bytes start with.
    frame: Frame,
}

impl Reader {
    pub(super) fn new(record: &Record) -> Self {
        let has_more = !record.is_complete || !record.chunks.is_empty();
        Self { offset: record.resume_offset(), has_more, ..Self::default() }
    }

    /// Goes back to `offset` if it has read further, and forgets what it has seen beyond.
    pub(super) fn rewind(&mut self, offset: u64) {
        self.offset = self.offset.min(offset);
        self.partial = None;
        self.hole = None;
    }

    fn skip(&mut self, bytes: u64) {
        self.offset += bytes;
        self.partial = None;
        self.has_more = true;
    }

    /// Reads one chunk. Returns the number of lines.
    ///
    /// # Errors
    /// Fails with `InvalidData` if the content no longer matches the file's fingerprint.
    pub(super) fn read(&mut self, mut input: Input<'_>, ctx: &mut ReadContext<'_>) -> io::Result<u64> {
        self.has_more = false;
        self.retry_at = None;
        if let Some(content) = &input.content {
            self.detected_encoding = LineEncoding::detect(content.head());
        }

        let record = input.record.get();
        let next_chunk = record.chunks.partition_point(|chunk| chunk.end <= self.offset);
        let replayed = record.chunks.get(next_chunk).cloned();
        let fingerprint = record.fingerprint;
        let size = record.stat.size;
        drop(record);
        if let Some(chunk) = &replayed {
            self.offset = self.offset.max(chunk.start);
        }

        // Stop at the size of the last check, so that the recorded mtime is never older than a line.
        let is_compressed = input.content.as_ref().is_some_and(|content| content.is_compressed());
        let size = if is_compressed { u64::MAX } else { size };
        let FramedBytes { window, len, frame } =
            self.read_frame(&mut input, &fingerprint, replayed.as_ref(), size, ctx)?;

        let is_complete = input.content.as_ref().is_some_and(|content| content.is_complete());
        let bytes_to_send = match frame {
            Frame::Lines(end) => Some(end),
            Frame::Terminator(end) => {
                self.skip(end as u64);
                None
            }
            // Nothing can fill a hole in a compressed file.
            Frame::Hole(0) if is_compressed => {
                self.skip(count_zeros(&ctx.buffer[window..window + len]) as u64);
                None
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
        let Some(end) = bytes_to_send else { return Ok(0) };

        let lines = self.push(window, end, replayed.as_ref(), &input, ctx);
        self.has_more |= lines > 0 && self.offset < size;
        Ok(lines)
    }

    /// Returns the encoding of the file, or `None` for UTF-8.
    fn encoding<'a>(&self, ctx: &ReadContext<'a>) -> Option<&'a LineEncoding> {
        ctx.encoding.or(self.detected_encoding)
    }

    /// Reads into the shared buffer, up to the end of `replayed` or else to `size`, and finds the first frame.
    fn read_frame(
        &self,
        input: &mut Input<'_>,
        fingerprint: &Fingerprint,
        replayed: Option<&Chunk>,
        size: u64,
        ctx: &mut ReadContext<'_>,
    ) -> io::Result<FramedBytes> {
        let encoding = self.encoding(ctx);
        let available = replayed.map_or(size, |chunk| chunk.end).saturating_sub(self.offset);
        let window = self.offset.min(WINDOW_BYTES as u64) as usize;

        // The second, larger read is needed only for a long line.
        let mut len = 0;
        let mut frame = Frame::Partial;
        for limit in [READ_BYTES, BUFFER_BYTES - WINDOW_BYTES] {
            let buffer = &mut ctx.buffer[..window + available.min(limit as u64) as usize];
            len = self.fill(input.content.as_deref_mut(), fingerprint, window, buffer)?;
            frame = match replayed {
                Some(_) if len > 0 && len as u64 == available => Frame::Lines(len),
                Some(_) => Frame::Partial,
                None => next_frame(&buffer[..window], &buffer[window..window + len], encoding),
            };
            if frame != Frame::Partial || len < limit {
                break;
            }
        }
        Ok(FramedBytes { window, len, frame })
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
            // The file is gone, so only the unterminated line that was kept in memory is left to read.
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
        if len < window || !is_unchanged {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(len - window)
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
        let grown_at = match previous {
            Some(partial) if partial.end == end => partial.grown_at,
            _ => ctx.uptime,
        };

        let wait = match input.content {
            None => Duration::ZERO,
            Some(_) if input.is_finished || (input.is_old && !is_record(line)) => FINISHED_WAIT,
            Some(_) => QUIET_WAIT,
        };
        let mut deadline = grown_at + wait;
        if deadline <= ctx.uptime {
            return Some(len);
        }

        let is_wide = self.encoding(ctx).is_some_and(|encoding| encoding.newline().len() > 1);
        if !is_wide && let Some(redrawn) = redrawn_len(line) {
            deadline = deadline.min(started_at + REDRAW_INTERVAL);
            if deadline <= ctx.uptime {
                return Some(redrawn);
            }
        }

        self.retry_at = Some(deadline);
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
            hole.start = start;
            hole.end = start;
        }

        // Scan one more block for the end of the hole.
        hole.end = content.skip_sparse(hole.end);
        let mut block = vec![0; size.saturating_sub(hole.end).min(READ_BYTES as u64) as usize];
        let read = content.read(hole.end, &mut block)?;
        let zeros = count_zeros(&block[..read]);
        hole.end += zeros as u64;

        if read == 0 {
            // The hole extends to the end, so the file is preallocated.
            let end = self.wait_for_newline(window, len, input, ctx);
            if !input.is_finished {
                self.retry_at = Some(ctx.uptime + PREALLOCATED_POLL_INTERVAL);
            }
            return Ok(end);
        }
        if zeros == read {
            // The hole continues beyond this block. The next read scans further.
            self.has_more = true;
            return Ok(None);
        }

        // Data follows the hole. Start a wait for the hole to be filled, unless an earlier wait covers it.
        self.partial = None;
        if hole.end >= hole.size_at_wait {
            hole.size_at_wait = size;
            hole.skippable_at = ctx.uptime + HOLE_WAIT;
        }
        if ctx.uptime < hole.skippable_at {
            // Any part of the hole may be filled in the meantime.
            hole.end = start;
            self.retry_at = Some(hole.skippable_at);
            return Ok(None);
        }

        // The wait is over. Send the text before the hole first; the next read then skips the hole.
        if len > 0 {
            return Ok(Some(len));
        }
        let hole_len = hole.end - start;
        self.skip(hole_len);
        Ok(None)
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
            None if *ctx.next_timestamp > ctx.now.plus(MAX_TIMESTAMP_LEAD) => ctx.now,
            None => ctx.now.max(*ctx.next_timestamp),
        };
        let labels = match replayed.and_then(|chunk| chunk.labels.as_ref()) {
            Some(former) => self.former_label_set(former, input, ctx.feed),
            None => input.labels.clone(),
        };

        let chunk = ChunkLines { bytes, labels: &labels, feed_id: input.feed_id, offset: first, time };
        let Pushed { lines, bytes: pushed_bytes } = match self.encoding(ctx) {
            Some(encoding) => chunk.push_decoded(encoding, ctx.feed, ctx.now),
            None => chunk.push(ctx.feed, ctx.now),
        };

        let end = first + pushed_bytes as u64;
        self.offset = end;
        self.pushed = end;
        self.partial = None;

        // Timestamps advance by one nanosecond per byte, so a replay can derive them from the offsets.
        let next_timestamp = time + pushed_bytes as i64;
        if replayed.is_some() {
            *ctx.next_timestamp = next_timestamp.max(*ctx.next_timestamp);
            return lines;
        }
        *ctx.next_timestamp = next_timestamp;

        let consumed = &ctx.buffer[..window + pushed_bytes];
        input.record.update(|record| {
            record.fingerprint.set_tail(end, consumed);
            record.fingerprint.prefix.extend(first - window as u64, consumed);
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
        if let Some(cached) = self.former_labels.take()
            && cached.target_labels == *labels
        {
            return self.former_labels.insert(cached).label_set.clone();
        }

        let label_set = new_label_set(labels, &input.record.get().path, feed);
        self.former_labels =
            Some(FormerLabels { target_labels: labels.clone(), label_set: label_set.clone() });
        label_set
    }
}

/// The lines of one chunk, on their way into the feed.
struct ChunkLines<'a> {
    bytes: &'a [u8],
    labels: &'a Arc<LabelSet>,
    feed_id: u32,
    /// The offset of `bytes` in the file.
    offset: u64,
    /// The timestamp of the first line.
    time: Timestamp,
}

/// How much of a chunk the feed took before it applied backpressure.
#[derive(Default)]
struct Pushed {
    lines: u64,
    bytes: usize,
}

impl ChunkLines<'_> {
    #[inline]
    fn push(&self, feed: &mut Feed, now: Timestamp) -> Pushed {
        let bytes = self.bytes;
        let unterminated_end = (!bytes.ends_with(b"\n")).then_some(bytes.len());
        let mut writer = feed.line_writer(bytes, self.labels, now);

        let mut pushed = Pushed::default();
        for line_end in memchr_iter(b'\n', bytes).chain(unterminated_end) {
            let start = pushed.bytes;
            pushed.lines += 1;
            pushed.bytes = (line_end + 1).min(bytes.len());

            let text = text_range(&bytes[start..line_end], line_end < bytes.len());
            let next_offset = self.offset + pushed.bytes as u64;
            if !writer.push(
                start + text.start,
                start + text.end,
                self.time + start as i64,
                self.origin(start),
                next_offset,
            ) {
                break;
            }
        }
        pushed
    }

    fn push_decoded(&self, encoding: &LineEncoding, feed: &mut Feed, now: Timestamp) -> Pushed {
        let mut pushed = Pushed::default();
        for LineSpan { start, end, next } in encoding.split_lines(self.bytes) {
            pushed.lines += 1;
            pushed.bytes = next;

            let text = encoding.decode(&self.bytes[start..end]);
            let range = text_range(text.as_bytes(), end < next);
            let mut writer = feed.line_writer(text.as_bytes(), self.labels, now);
            if !writer.push(
                range.start,
                range.end,
                self.time + start as i64,
                self.origin(start),
                self.offset + next as u64,
            ) {
                break;
            }
        }
        pushed
    }

    #[inline]
    fn origin(&self, start: usize) -> Origin {
        Origin { file: self.feed_id, start: self.offset + start as u64 }
    }
}

/// Returns the range of `line` without a byte order mark, and without the CR of a CRLF.
#[inline]
fn text_range(line: &[u8], is_terminated: bool) -> Range<usize> {
    let start = line.len() - strip_bom(line).len();
    let has_return = is_terminated && line.ends_with(b"\r");
    start..line.len() - usize::from(has_return)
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
