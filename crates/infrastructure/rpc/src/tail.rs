//! Live tail messages, and a bounded buffer that decouples pushes from a slow reader.
//!
//! A tail is a stream of batches that ends when the reader drops it. A reader never applies backpressure to
//! pushes: when its buffer is full, entries are dropped, and the next batch reports them.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::Stream;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use skald_model::{Error, LabelPolicy, Labels, LogEntry, Result, TenantId, Timestamp};

/// A request to an ingester for the entries that it appends from now on.
#[derive(Clone, Debug)]
pub struct TailTask {
    /// The tenant to tail.
    pub tenant: TenantId,
    /// The LogQL log query.
    pub query: Arc<str>,
}

/// A request to a query frontend to tail a log query.
#[derive(Clone, Debug)]
pub struct TailQuery {
    /// The tenant to tail.
    pub tenant: TenantId,
    /// The streams that the caller may see.
    pub policy: LabelPolicy,
    /// The LogQL log query.
    pub query: String,
    /// The tail first returns existing entries from this timestamp on.
    pub start: Timestamp,
    /// The maximum number of existing entries to return.
    pub limit: usize,
    /// How long entries are buffered, so that late arrivals are delivered in order.
    pub delay: Duration,
}

/// An entry that was dropped because the reader was too slow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DroppedEntry {
    /// The timestamp of the entry.
    pub timestamp: Timestamp,
    /// The labels of its stream.
    pub labels: Labels,
}

/// A summary of the entries that were dropped because the reader was too slow.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DroppedEntries {
    /// Number of dropped entries.
    pub count: u64,
    /// The first [`Self::MAX_SAMPLES`] dropped entries.
    pub samples: Vec<DroppedEntry>,
}

impl DroppedEntries {
    /// The maximum number of dropped entries that are reported individually, as in Loki.
    pub const MAX_SAMPLES: usize = 10;

    /// Records a dropped entry.
    pub fn add(&mut self, timestamp: Timestamp, labels: &Labels) {
        self.count += 1;
        if self.samples.len() < Self::MAX_SAMPLES {
            self.samples.push(DroppedEntry { timestamp, labels: labels.clone() });
        }
    }

    /// Merges `other` into this summary.
    pub fn merge(&mut self, other: DroppedEntries) {
        self.count += other.count;
        self.samples.extend(other.samples);
        self.samples.truncate(Self::MAX_SAMPLES);
    }

    /// Returns `true` if no entry was dropped.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }
}

/// The next entries of a tail.
#[derive(Clone, Debug, Default)]
pub struct TailBatch {
    /// The entries, without duplicates. Later batches may contain older entries.
    pub entries: Vec<LogEntry>,
    /// Entries dropped since the previous batch.
    pub dropped: DroppedEntries,
}

/// A stream of tail batches. An error ends the stream. Dropping the stream cancels the tail in all processes
/// and frees its memory.
pub type TailStream = BoxStream<'static, Result<TailBatch>>;

/// Batch size limits. The byte limit may be exceeded by one entry.
const MAX_BATCH_ENTRIES: usize = 1000;
const MAX_BATCH_BYTES: usize = 512 << 10;

/// The approximate memory usage of an entry, excluding its line and labels.
const ENTRY_OVERHEAD_BYTES: usize = size_of::<LogEntry>() + 64;

/// Creates a single-reader buffer that holds at most `max_bytes` bytes, or one oversized entry.
pub fn buffer(max_bytes: usize) -> (TailWriter, TailReader) {
    let shared = Arc::new(Shared { state: Mutex::default(), max_bytes });
    (TailWriter(shared.clone()), TailReader(shared))
}

struct Shared {
    state: Mutex<State>,
    max_bytes: usize,
}

#[derive(Default)]
struct State {
    entries: VecDeque<LogEntry>,
    bytes: usize,
    dropped: DroppedEntries,
    /// Whether the writer has closed the buffer.
    is_closed: bool,
    /// The error with which the writer failed, until the reader takes it.
    error: Option<Error>,
    waker: Option<Waker>,
}

/// The non-blocking write half of a tail buffer. Dropping it ends the stream once the buffer is drained.
pub struct TailWriter(Arc<Shared>);

/// The read half of a tail buffer, which yields the buffered entries in batches.
pub struct TailReader(Arc<Shared>);

/// Returns the approximate memory usage of a buffered entry, in bytes.
pub fn entry_bytes(entry: &LogEntry) -> usize {
    let labels = &entry.labels;
    let label_bytes = labels.stream.packed().len()
        + labels.structured_metadata.packed().len()
        + labels.parsed.packed().len();
    ENTRY_OVERHEAD_BYTES + entry.line.len() + label_bytes
}

impl TailWriter {
    /// Buffers the entries that fit and drops the rest. Returns the number of dropped entries.
    pub fn write(&self, entries: impl IntoIterator<Item = LogEntry>) -> u64 {
        let mut state = self.0.state.lock();
        let before = state.dropped.count;

        for entry in entries {
            let bytes = entry_bytes(&entry);
            if state.bytes + bytes > self.0.max_bytes && !state.entries.is_empty() {
                state.dropped.add(entry.timestamp, &entry.labels.stream);
                continue;
            }
            state.bytes += bytes;
            state.entries.push_back(entry);
        }

        let dropped = state.dropped.count - before;
        state.wake();
        dropped
    }

    /// Reports entries that were dropped upstream to the reader.
    pub fn add_dropped(&self, dropped: DroppedEntries) {
        let mut state = self.0.state.lock();
        state.dropped.merge(dropped);
        state.wake();
    }

    /// Returns `true` until the reader is dropped.
    pub fn has_reader(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Ends the stream with an error.
    pub fn fail(self, error: Error) {
        // Dropping `self` closes the buffer.
        self.0.state.lock().error = Some(error);
    }
}

impl Drop for TailWriter {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.is_closed = true;
        state.wake();
    }
}

impl State {
    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    fn take_batch(&mut self) -> Option<TailBatch> {
        if self.entries.is_empty() && self.dropped.is_empty() {
            return None;
        }

        let mut batch = TailBatch { entries: Vec::new(), dropped: std::mem::take(&mut self.dropped) };
        let mut batch_bytes = 0;
        while batch_bytes < MAX_BATCH_BYTES && batch.entries.len() < MAX_BATCH_ENTRIES {
            let Some(entry) = self.entries.pop_front() else { break };
            batch_bytes += entry_bytes(&entry);
            batch.entries.push(entry);
        }
        self.bytes -= batch_bytes;
        Some(batch)
    }
}

impl Stream for TailReader {
    type Item = Result<TailBatch>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut state = self.0.state.lock();
        if let Some(batch) = state.take_batch() {
            return Poll::Ready(Some(Ok(batch)));
        }
        if state.is_closed {
            return Poll::Ready(state.error.take().map(Err));
        }

        state.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt as _, StreamExt as _};
    use skald_model::{EntryHash, EntryLabels, LabelsRef, StreamId};

    fn entry(timestamp: i64, line: &'static str) -> LogEntry {
        let labels = EntryLabels {
            stream: Labels::from_pairs([("app", "a")]),
            structured_metadata: Labels::empty(),
            parsed: Labels::empty(),
        };
        LogEntry {
            timestamp,
            identity: EntryHash::new(timestamp, line.as_bytes(), LabelsRef::EMPTY),
            sequence: 0,
            line: line.into(),
            labels: Arc::new(labels),
            stream: StreamId(1),
        }
    }

    #[tokio::test]
    async fn drops_and_reports_entries_when_full() {
        let (writer, mut reader) = buffer(3 * entry_bytes(&entry(0, "x")));
        assert_eq!(writer.write((0..3).map(|t| entry(t, "x"))), 0);
        assert_eq!(writer.write((3..23).map(|t| entry(t, "x"))), 20);
        writer.add_dropped(DroppedEntries { count: 5, samples: vec![] });
        let batch = reader.next().await.unwrap().unwrap();
        assert_eq!(batch.entries.iter().map(|e| e.timestamp).collect::<Vec<_>>(), [0, 1, 2]);
        assert_eq!((batch.dropped.count, batch.dropped.samples.len()), (25, DroppedEntries::MAX_SAMPLES));
        assert_eq!(batch.dropped.samples[0].timestamp, 3);
        assert!(reader.next().now_or_never().is_none(), "buffer should be empty");
        assert_eq!(writer.write([entry(30, "x")]), 0, "buffer should have capacity again");
        let batch = reader.next().await.unwrap().unwrap();
        assert!(batch.entries.len() == 1 && batch.dropped.is_empty());
    }

    #[tokio::test]
    async fn empty_buffer_accepts_oversized_entry() {
        let (writer, mut reader) = buffer(1);
        assert_eq!(writer.write([entry(0, "large"), entry(1, "lost")]), 1);
        assert_eq!(reader.next().await.unwrap().unwrap().entries.len(), 1);
    }

    #[tokio::test]
    async fn drains_buffer_before_closing() {
        let (writer, reader) = buffer(1000);
        writer.write([entry(0, "x")]);
        writer.fail(Error::unavailable("gone"));
        let items: Vec<_> = reader.collect().await;
        assert!(items.len() == 2 && items[0].is_ok() && items[1].is_err());
        let (writer, mut reader) = buffer(1000);
        let waiting = tokio::spawn(async move { reader.next().await.is_none() });
        tokio::task::yield_now().await;
        drop(writer);
        assert!(waiting.await.unwrap());
    }
}
