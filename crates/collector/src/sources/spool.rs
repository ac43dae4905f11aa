//! Disk spool for received lines whose senders do not support backpressure.
//!
//! Batches are appended to numbered segment files as length-delimited protobuf records. A segment is deleted
//! once all its lines are acknowledged. Servers can therefore accept pushes and syslog messages during an
//! outage, and a restart does not lose them. Lines without a timestamp get their arrival time. When the spool
//! reaches its size limit, senders wait.
//!
//! Each *job* (one scrape config) has its own spool. The job reads the spooled lines into its `Feed`, which
//! runs the pipeline stages and batches the lines for sending. A line is *acknowledged* once the collector
//! has finished sending it, or has dropped it.

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message as _;
use skald_model::Timestamp;
use skald_runtime::blocking;
use tokio::sync::Notify;

use super::push_message::SpooledBatch;
use super::{IncomingLine, LabelSetCache, LineBatch};
use crate::feed::{Checkpoint, Feed};
use crate::files::Positions;
use crate::job::{PollResult, Source};
use crate::pipeline::Origin;

/// The writer starts a new segment once the active one reaches this size.
const SEGMENT_BYTES: u64 = 8 << 20;

/// A larger length prefix indicates corruption.
const MAX_BATCH_BYTES: usize = 256 << 20;

const MAX_BATCHES_PER_POLL: usize = 64;

/// The writing half of a job's spool.
pub(crate) struct Spool {
    dir: PathBuf,
    max_bytes: u64,
    state: Mutex<WriterState>,
    /// Wakes blocked senders when a segment is deleted.
    space_freed: Notify,
    /// Wakes the job.
    wake: Arc<Notify>,
}

struct WriterState {
    file: File,
    /// The ID of the active segment.
    segment_id: u32,
    segment_bytes: u64,
    /// The size of all segments.
    total_bytes: u64,
}

/// The reading half of a spool, which is the job's [`Source`].
pub(crate) struct SpoolReader {
    spool: Arc<Spool>,
    positions: Arc<Positions>,
    /// The positions file key of the cursor: the `segment_id:offset` up to which all lines are acknowledged.
    cursor_key: String,
    /// Open segments, oldest first. The last one is being read.
    segments: VecDeque<SegmentReader>,
    next_segment_id: u32,
    label_sets: LabelSetCache,
}

struct SegmentReader {
    segment_id: u32,
    file: File,
    /// The byte offset of the next batch to read.
    offset: u64,
    /// The byte offset up to which all lines are acknowledged.
    checkpoint: Arc<Checkpoint>,
}

impl Spool {
    /// Opens a job's spool. Batches left by earlier runs are replayed first.
    pub(crate) fn open(
        dir: &Path,
        job: &str,
        max_bytes: u64,
        positions: Arc<Positions>,
        wake: Arc<Notify>,
    ) -> io::Result<(Arc<Self>, SpoolReader)> {
        let dir = dir.join(job_dir_name(job));
        fs::create_dir_all(&dir)?;
        let mut existing: Vec<(u32, u64)> = vec![];
        for entry in fs::read_dir(&dir)? {
            let entry = entry?;
            let id = entry.file_name().to_str().and_then(|name| name.parse().ok());
            existing.extend(id.map(|id| (id, entry.metadata().map_or(0, |metadata| metadata.len()))));
        }
        existing.sort_unstable();
        // Always start a new segment: after a crash, the last one may end with a torn write.
        let segment_id = existing.last().map_or(1, |(last, _)| last + 1);
        let total_bytes = existing.iter().map(|(_, size)| size).sum();
        let file = create_segment(&dir, segment_id)?;
        let state = Mutex::new(WriterState { file, segment_id, segment_bytes: 0, total_bytes });
        let spool = Arc::new(Self { dir, max_bytes, state, space_freed: Notify::new(), wake });
        let reader = SpoolReader {
            next_segment_id: existing.first().map_or(segment_id, |(first, _)| *first),
            spool: spool.clone(),
            positions,
            cursor_key: format!("cursor-{job}-spool"),
            segments: VecDeque::new(),
            label_sets: LabelSetCache::default(),
        };
        Ok((spool, reader))
    }

    /// Appends a batch, waiting while the spool is full (backpressure). Returns `false` if the write fails.
    pub(crate) async fn push(self: &Arc<Self>, batch: LineBatch, now: Timestamp) -> bool {
        let bytes = SpooledBatch::new(batch, now).encode_length_delimited_to_vec();
        loop {
            let space_freed = self.space_freed.notified();
            if self.state.lock().total_bytes < self.max_bytes {
                break;
            }
            space_freed.await;
        }
        let spool = self.clone();
        let result = blocking(move || spool.append(&bytes)).await;
        match result {
            Ok(Ok(())) => {
                self.wake.notify_one();
                true
            }
            Ok(Err(error)) => {
                tracing::error!(%error, dir = %self.dir.display(), "failed to write lines to spool");
                false
            }
            Err(_) => false,
        }
    }

    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.segment_bytes >= SEGMENT_BYTES {
            let segment_id = state.segment_id + 1;
            state.file = create_segment(&self.dir, segment_id)?;
            (state.segment_id, state.segment_bytes) = (segment_id, 0);
        }
        if let Err(error) = state.file.write_all(bytes) {
            // Force a new segment, because records after a torn write would be unreadable.
            state.segment_bytes = SEGMENT_BYTES;
            return Err(error);
        }
        state.segment_bytes += bytes.len() as u64;
        state.total_bytes += bytes.len() as u64;
        Ok(())
    }

    /// Deletes a segment of `size` bytes and wakes blocked senders.
    fn remove_segment(&self, segment_id: u32, size: u64) {
        if let Err(error) = fs::remove_file(segment_path(&self.dir, segment_id)) {
            tracing::warn!(%error, segment_id, "failed to remove spool segment");
        }
        let mut state = self.state.lock();
        state.total_bytes = state.total_bytes.saturating_sub(size);
        self.space_freed.notify_waiters();
    }
}

/// Converts a job name to a safe directory name.
pub(crate) fn job_dir_name(job: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    job.chars().map(|c| if is_plain(c) { c } else { '_' }).collect()
}

fn segment_path(dir: &Path, segment_id: u32) -> PathBuf {
    dir.join(format!("{segment_id:010}"))
}

fn create_segment(dir: &Path, segment_id: u32) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).open(segment_path(dir, segment_id))
}

impl SpoolReader {
    /// Opens the next segment, at the saved cursor if it points there. Returns `false` if there is none.
    fn open_next(&mut self, feed: &mut Feed) -> io::Result<bool> {
        let active_segment_id = self.spool.state.lock().segment_id;
        while self.next_segment_id <= active_segment_id {
            let segment_id = self.next_segment_id;
            self.next_segment_id += 1;
            let file = match File::open(segment_path(&self.spool.dir, segment_id)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                result => result?,
            };
            let cursor = self.positions.cursor(&self.cursor_key);
            let cursor = cursor.as_deref().and_then(|text| text.split_once(':'));
            let cursor = cursor.filter(|(id, _)| id.parse() == Ok(segment_id));
            let offset = cursor.and_then(|(_, position)| position.parse().ok()).unwrap_or(0);
            let checkpoint = Checkpoint::new(offset);
            feed.register_file(segment_id, checkpoint.clone());
            self.segments.push_back(SegmentReader { segment_id, file, offset, checkpoint });
            return Ok(true);
        }
        Ok(false)
    }

    /// Deletes fully acknowledged segments, and sets the cursor to the oldest remaining one's checkpoint.
    fn remove_acknowledged(&mut self, feed: &mut Feed) {
        let active_segment_id = self.spool.state.lock().segment_id;
        while let Some(segment) = self.segments.front() {
            let is_acknowledged = segment.checkpoint.position() >= segment.offset;
            // The last open segment stays even if it is acknowledged, because it may have unread batches.
            if !is_acknowledged || self.segments.len() == 1 || segment.segment_id == active_segment_id {
                let cursor = format!("{}:{}", segment.segment_id, segment.checkpoint.position());
                self.positions.set_cursor(&self.cursor_key, &cursor);
                return;
            }
            let size = segment.file.metadata().map_or(segment.offset, |metadata| metadata.len());
            feed.unregister_file(segment.segment_id);
            self.spool.remove_segment(segment.segment_id, size);
            self.segments.pop_front();
        }
    }

    /// Pushes the next batch into `feed`, or moves to the next segment. Returns `false` if nothing is left.
    fn read_next(&mut self, feed: &mut Feed, now: Timestamp) -> io::Result<bool> {
        let Some(segment) = self.segments.back_mut() else { return self.open_next(feed) };
        // Check this before reading. Otherwise the writer could append a batch and start a new segment
        // between the read and the check, and the reader would skip that batch.
        let is_active = self.spool.state.lock().segment_id == segment.segment_id;
        let (start, end, batch) = match segment.next_batch()? {
            Some(record) => record,
            None if is_active => return Ok(false),
            None => return self.open_next(feed),
        };
        let origin = Origin { file: segment.segment_id, start };
        segment.offset = end;
        let batch = batch.into_batch();
        let Some(labels) = self.label_sets.get_or_insert(batch.labels, feed) else { return Ok(true) };
        for (index, IncomingLine { timestamp, text, metadata }) in batch.lines.iter().enumerate() {
            // A restart can resume only at the start of a batch, so the checkpoint moves past this batch only
            // when its last line is acknowledged.
            let next_position = if index + 1 == batch.lines.len() { end } else { start };
            let mut writer = feed.line_writer(text, &labels, now);
            writer.push_with_metadata(*timestamp, metadata, origin, next_position);
        }
        Ok(true)
    }
}

impl SegmentReader {
    /// Reads the batch at `offset`. Returns its start offset, its end offset, and the batch.
    fn next_batch(&mut self) -> io::Result<Option<(u64, u64, SpooledBatch)>> {
        // A varint has at most 10 bytes.
        let mut length_prefix = [0; 10];
        self.file.seek(SeekFrom::Start(self.offset))?;
        let mut len = 0;
        while len < length_prefix.len() {
            match self.file.read(&mut length_prefix[len..])? {
                0 => break,
                read => len += read,
            }
        }
        let Ok(size) = prost::decode_length_delimiter(&length_prefix[..len]) else { return Ok(None) };
        if size > MAX_BATCH_BYTES {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "corrupt spool segment"));
        }
        let start = self.offset + prost::length_delimiter_len(size) as u64;
        let mut buffer = vec![0; size];
        self.file.seek(SeekFrom::Start(start))?;
        match self.file.read_exact(&mut buffer) {
            // The record is still being written, or the write was torn.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            result => result?,
        }
        let batch = SpooledBatch::decode(buffer.as_slice()).map_err(io::Error::other)?;
        Ok(Some((self.offset, start + size as u64, batch)))
    }
}

impl Source for SpoolReader {
    fn poll(&mut self, feed: &mut Feed, now: Timestamp) -> PollResult {
        self.remove_acknowledged(feed);
        for _ in 0..MAX_BATCHES_PER_POLL {
            if feed.is_full() || feed.throttled_until() > now {
                return PollResult::More;
            }
            match self.read_next(feed, now) {
                Ok(true) => {}
                // A push wakes the job. The one-second poll removes acknowledged segments.
                Ok(false) => return PollResult::Idle(now + 1_000_000_000),
                Err(error) => {
                    tracing::error!(%error, "failed to read spool segment, dropping its remaining lines");
                    let _ = self.open_next(feed);
                    return PollResult::Idle(now + 1_000_000_000);
                }
            }
        }
        PollResult::More
    }

    fn finish(&mut self) {
        if let Some(segment) = self.segments.front() {
            let cursor = format!("{}:{}", segment.segment_id, segment.checkpoint.position());
            self.positions.set_cursor(&self.cursor_key, &cursor);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::PositionsConfig;
    use crate::feed::{BatchConfig, ClientLabels, Delivery};
    use crate::metrics::Metrics;
    use crate::pipeline::{NameInterner, Pipeline};
    use crate::sources::PushRequest;

    /// Opens a spool in `dir`, and a feed for its lines.
    fn open(dir: &Path, max_bytes: u64) -> (Arc<Spool>, SpoolReader, Feed, Arc<Positions>) {
        let filename = dir.join("positions.yaml").display().to_string();
        let positions =
            Positions::load(&PositionsConfig { filename, ..PositionsConfig::default() }, false).unwrap();
        let (spool, reader) =
            Spool::open(&dir.join("spool"), "j", max_bytes, positions.clone(), Arc::default()).unwrap();
        let (names, metrics) = (NameInterner::default(), Metrics::new().unwrap());
        let pipeline = Pipeline::compile(&[], &names, &metrics, false).unwrap();
        let clients = vec![ClientLabels::default()];
        let config = BatchConfig { clients, max_bytes: 1 << 20, ..BatchConfig::default() };
        (spool, reader, Feed::new(pipeline, names, Arc::new(config), None, metrics), positions)
    }

    fn batch(text: &str) -> LineBatch {
        let line = IncomingLine { text: text.into(), ..IncomingLine::default() };
        LineBatch { labels: vec![("a".into(), "b".into())], lines: vec![line], ack: None }
    }

    /// Reads all spooled lines. Returns each as `"<timestamp> <text>"`, along with the deliveries (groups of
    /// push requests) that contain them, which are not acknowledged yet.
    fn read_all(reader: &mut SpoolReader, feed: &mut Feed) -> (Vec<String>, Vec<Delivery>) {
        while reader.poll(feed, 0) == PollResult::More {}
        feed.finish(0);
        let deliveries: Vec<Delivery> = std::iter::from_fn(|| feed.pop_delivery()).collect();
        let pushes = deliveries.iter().flat_map(|delivery| &delivery.pushes[0]);
        let requests = pushes.map(|push| PushRequest::from_snappy(&push.batch.body, 1 << 24).unwrap());
        let entries = requests.flat_map(|request| request.streams).flat_map(|stream| stream.entries);
        let lines =
            entries.map(|entry| format!("{} {}", entry.timestamp(), String::from_utf8(entry.line).unwrap()));
        (lines.collect(), deliveries)
    }

    #[tokio::test]
    async fn replays_unacknowledged_lines_with_original_timestamps() {
        let dir = tempfile::tempdir().unwrap();
        let (spool, mut reader, mut feed, positions) = open(dir.path(), 1 << 20);
        assert!(spool.push(batch("one"), 1).await);
        let (lines, deliveries) = read_all(&mut reader, &mut feed);
        assert_eq!(lines, ["1 one"]);
        deliveries.iter().for_each(Delivery::acknowledge);
        assert!(spool.push(batch("two"), 2).await);
        assert_eq!(read_all(&mut reader, &mut feed).0, ["2 two"]);
        reader.finish();
        positions.save();
        drop((spool, reader));

        let (spool, mut reader, mut feed, _) = open(dir.path(), 1 << 20);
        assert!(spool.push(batch("three"), 3).await);
        let (lines, deliveries) = read_all(&mut reader, &mut feed);
        assert_eq!(lines, ["2 two", "3 three"]);
        deliveries.iter().for_each(Delivery::acknowledge);
        reader.poll(&mut feed, 0);
        assert_eq!(fs::read_dir(dir.path().join("spool/j")).unwrap().count(), 1);
    }

    #[tokio::test]
    async fn applies_backpressure_when_full() {
        let dir = tempfile::tempdir().unwrap();
        let (spool, ..) = open(dir.path(), 10);
        assert!(spool.push(batch("fills it up"), 1).await);
        let second =
            tokio::time::timeout(std::time::Duration::from_millis(20), spool.push(batch("waits"), 2));
        assert!(second.await.is_err());
        spool.remove_segment(1, 100);
        assert!(spool.push(batch("waits"), 2).await);
    }
}
