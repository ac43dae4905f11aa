//! Reader for jobs with `decompression` enabled. Each file is read once, and its position is a line count.
//!
//! The lines go to the job's feed, which batches them and advances the file's position once the server has
//! acknowledged them. After a restart, the reader decompresses the file again and skips that many lines.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use memchr::memchr;
use skald_model::Timestamp;

use super::TailerKey;
use super::content::{Compression, DecompressingReader};
use super::open_file::ReadContext;
use super::positions::Positions;
use super::record::{FileDetails, FileId, RecordKey, TrackedFile};
use crate::feed::{Feed, FeedState};
use crate::metrics::FileCounters;
use crate::pipeline::{LabelSet, Origin};

/// Reads one compressed file from start to end.
pub(crate) struct Decompressor {
    pub(crate) path: Arc<Path>,
    pub(crate) name: Arc<str>,
    pub(crate) counters: Arc<FileCounters>,
    labels: Arc<LabelSet>,
    /// The hash of the target that matched the file.
    target: u64,
    compression: Compression,
    /// The end of the configured `initial_delay`.
    not_before: Timestamp,
    file: Option<CompressedFile>,
    is_done: bool,
}

struct CompressedFile {
    reader: DecompressingReader,
    /// The ID under which the file is registered with the feed.
    feed_id: u32,
    tracked: Arc<TrackedFile>,
    /// Byte offset in the decompressed content.
    offset: u64,
    /// Number of lines before `offset`.
    line_number: u64,
    /// Number of lines that were delivered before the last restart.
    lines_to_skip: u64,
}

impl Decompressor {
    pub(crate) fn new(
        key: TailerKey,
        name: Arc<str>,
        counters: Arc<FileCounters>,
        labels: Arc<LabelSet>,
        compression: Compression,
        not_before: Timestamp,
    ) -> Self {
        let (path, target) = key;
        Self { path, name, counters, labels, target, compression, not_before, file: None, is_done: false }
    }

    /// Returns the number of acknowledged lines.
    pub(crate) fn position(&self) -> u64 {
        self.file.as_ref().map_or(0, |file| file.tracked.checkpoint.position())
    }

    /// Reads the next chunk. Returns the number of lines read.
    pub(crate) fn read(&mut self, ctx: &mut ReadContext<'_>, now: Timestamp) -> io::Result<u64> {
        if self.is_done || now < self.not_before || ctx.feed.is_full() {
            return Ok(0);
        }
        if self.file.is_none() {
            self.file = Some(self.open(ctx)?);
        }
        let Some(file) = &mut self.file else { return Ok(0) };
        let (lines, is_eof) = file.read(&self.labels, ctx, now).inspect_err(|_| self.is_done = true)?;
        self.is_done = is_eof;
        Ok(lines)
    }

    fn open(&self, ctx: &mut ReadContext<'_>) -> io::Result<CompressedFile> {
        let file = File::open(&self.path)?;
        let id = FileId::from_metadata(&file.metadata()?);
        let lines_to_skip = ctx.positions.resume(&self.name, self.target).position;
        let key = RecordKey { path: self.name.clone(), target: self.target, id };
        let tracked = ctx.positions.track(key, lines_to_skip, FeedState::default(), FileDetails::default());
        *ctx.last_feed_id += 1;
        let feed_id = *ctx.last_feed_id;
        ctx.feed.register_file(feed_id, tracked.checkpoint.clone());
        let reader = DecompressingReader::open(file, self.compression)?;
        Ok(CompressedFile { reader, feed_id, tracked, offset: 0, line_number: 0, lines_to_skip })
    }

    /// Hands the position over to `positions`, so that it outlives this reader.
    pub(crate) fn retain_position(&self, positions: &Positions) {
        self.file.iter().for_each(|file| positions.retain(&file.tracked));
    }

    pub(crate) fn unregister(&self, feed: &mut Feed) {
        self.file.iter().for_each(|file| feed.unregister_file(file.feed_id));
    }
}

impl CompressedFile {
    /// Pushes the next chunk of lines into the feed. Returns their count, and whether the file has ended.
    fn read(
        &mut self,
        labels: &Arc<LabelSet>,
        ctx: &mut ReadContext<'_>,
        now: Timestamp,
    ) -> io::Result<(u64, bool)> {
        // Grow the chunk until it contains a complete line or the end of the file.
        let mut min_len = super::BUFFER_BYTES;
        let bytes = loop {
            let bytes = self.reader.fill(self.offset, min_len)?;
            if bytes.len() < min_len || bytes.contains(&b'\n') {
                break bytes;
            }
            min_len *= 2;
        };
        let is_eof = bytes.len() < min_len;
        let (mut from, mut lines) = (0, 0);
        let mut writer = ctx.feed.line_writer(bytes, labels, now);
        while from < bytes.len() {
            let newline = memchr(b'\n', &bytes[from..]).map(|len| from + len);
            let to = match newline {
                Some(to) => to,
                None if is_eof => bytes.len(),
                None => break,
            };
            let next = (to + 1).min(bytes.len());
            self.line_number += 1;
            if self.line_number > self.lines_to_skip {
                let end = to - usize::from(to > from && bytes[to - 1] == b'\r');
                lines += 1;
                let origin = Origin { file: self.feed_id, start: self.line_number - 1 };
                if !writer.push(from, end, now, origin, self.line_number) {
                    self.offset += next as u64;
                    return Ok((lines, false));
                }
            }
            from = next;
        }
        self.offset += from as u64;
        Ok((lines, is_eof))
    }
}
