//! Groups JSON documents into the streams of a push, and gives equal documents distinct timestamps.
//!
//! The server stores entries with the same stream, timestamp, line and metadata only once, which would lose
//! documents that a client really sent twice.

use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::Range;

use bytes::Bytes;
use skald_model::batch::Entries;
use skald_model::labels::pack_pair;
use skald_model::{EntryRef, Labels, Push, PushLabels, PushStream, Timestamp};

use super::DecodeContext;
use crate::budget::{BudgetExceeded, DecodeBudget};
use crate::json::SyntaxError;
use crate::ties::separate_repetitions;

/// The placeholder timestamp of a document that has none. [`assign_arrival_times`] replaces it.
const ON_ARRIVAL: Timestamp = Timestamp::MIN;
/// Structured metadata key for the ID that a client gave to a document.
const ID: &str = "_id";
/// Memory per stream besides its labels: the stream, and its slot in a map that grows by doubling.
const STREAM_OVERHEAD_BYTES: usize = 3 * size_of::<PushStream>() + 200;
/// The size of an ID's metadata pair beyond the ID itself: the key `_id`, and the lengths of key and value.
const ID_OVERHEAD_BYTES: usize = 10;

/// Builds a push whose entries are documents within `body`.
pub(super) struct PushBuilder<'a> {
    body: &'a Bytes,
    context: &'a DecodeContext,
    /// The index of each stream, in order of first occurrence.
    streams: HashMap<Labels, u32>,
    documents: Vec<Document>,
    /// The packed structured metadata of all documents.
    metadata: Vec<u8>,
}

/// The documents of a request.
pub struct DocumentPush {
    /// One entry per valid document.
    pub push: Push,
    /// For each entry of the push, the position of its document in the request.
    pub positions: Vec<u32>,
}

struct Document {
    timestamp: Timestamp,
    stream: u32,
    position: u32,
    range: Range<u32>,
    /// Empty unless the document has an ID.
    metadata: Range<u32>,
}

impl Document {
    #[inline]
    fn to_entry(&self) -> EntryRef {
        EntryRef {
            timestamp: self.timestamp,
            line_start: self.range.start,
            line_len: self.range.end - self.range.start,
            metadata_start: self.metadata.start,
            metadata_len: self.metadata.end - self.metadata.start,
        }
    }
}

impl<'a> PushBuilder<'a> {
    /// Creates a builder for up to `capacity` documents.
    pub(super) fn new(
        body: &'a Bytes,
        context: &'a DecodeContext,
        capacity: usize,
        budget: &mut DecodeBudget,
    ) -> Result<Self, BudgetExceeded> {
        budget.try_reserve(capacity * (size_of::<Document>() + size_of::<EntryRef>() + size_of::<u32>()))?;
        Ok(Self {
            body,
            context,
            streams: HashMap::new(),
            documents: Vec::with_capacity(capacity),
            metadata: Vec::new(),
        })
    }

    /// Adds the document at `range` of the body. `position` identifies it in the response, and must ascend.
    /// `id` becomes structured metadata if the tenant allows that.
    ///
    /// The inner error means that only this document is invalid.
    pub(super) fn add(
        &mut self,
        position: u32,
        range: Range<usize>,
        base_labels: &Labels,
        id: Option<&str>,
        budget: &mut DecodeBudget,
    ) -> Result<Result<(), SyntaxError>, BudgetExceeded> {
        let document = &self.body[range.clone()];
        let mapping = &self.context.mapping;
        let timestamp = match mapping.timestamp(document, &self.context.arrival) {
            Ok(timestamp) => timestamp.unwrap_or(ON_ARRIVAL),
            Err(error) => return Ok(Err(error)),
        };
        let stream = self.stream_index(mapping.labels(document, base_labels), budget)?;

        let metadata_start = self.metadata.len() as u32;
        if let Some(id) = id
            && self.context.limits.allow_structured_metadata
        {
            // The buffer grows by doubling.
            budget.try_reserve(2 * (id.len() + ID_OVERHEAD_BYTES))?;
            pack_pair(&mut self.metadata, ID, id);
        }

        self.documents.push(Document {
            timestamp,
            stream,
            position,
            range: range.start as u32..range.end as u32,
            metadata: metadata_start..self.metadata.len() as u32,
        });
        Ok(Ok(()))
    }

    /// Returns the index of the stream with `labels`, creating it if necessary.
    #[inline]
    fn stream_index(
        &mut self,
        labels: Cow<'_, Labels>,
        budget: &mut DecodeBudget,
    ) -> Result<u32, BudgetExceeded> {
        if let Some(&stream) = self.streams.get(&*labels) {
            return Ok(stream);
        }

        budget.try_reserve(labels.packed().len() + STREAM_OVERHEAD_BYTES)?;
        let stream = self.streams.len() as u32;
        self.streams.insert(labels.into_owned(), stream);
        Ok(stream)
    }

    pub(super) fn finish(self, budget: DecodeBudget) -> Result<DocumentPush, BudgetExceeded> {
        let Self { body, context, streams, mut documents, metadata } = self;
        assign_arrival_times(&mut documents, context);
        documents.sort_unstable_by_key(|document| (document.stream, document.timestamp, document.position));

        let entries = Entries {
            body: body.clone(),
            metadata: metadata.into(),
            refs: documents.iter().map(Document::to_entry).collect(),
        };
        let mut push = Push { streams: push_streams(streams, &documents), entries, ..Push::default() };

        // A document with an ID keeps its timestamp. The ID already makes it distinct, and a retry is then
        // deduplicated even if the client groups the documents into different requests.
        let has_id = |entry: &EntryRef| entry.metadata_len > 0;
        separate_repetitions(&mut push, has_id, budget)?;
        Ok(DocumentPush { push, positions: documents.iter().map(|d| d.position).collect() })
    }
}

/// Gives the documents without a timestamp consecutive nanoseconds at about the current time, in request order.
fn assign_arrival_times(documents: &mut [Document], context: &DecodeContext) {
    let count = documents.iter().filter(|document| document.timestamp == ON_ARRIVAL).count();
    let first = context.arrival.reserve(count, context.now);

    let untimed = documents.iter_mut().filter(|document| document.timestamp == ON_ARRIVAL);
    for (document, timestamp) in untimed.zip(first..) {
        document.timestamp = timestamp;
    }
}

/// Pairs each stream with its range of `documents`, which must be sorted by stream.
fn push_streams(indexes: HashMap<Labels, u32>, documents: &[Document]) -> Vec<PushStream> {
    let mut labels: Vec<_> = indexes.into_iter().collect();
    labels.sort_unstable_by_key(|(_, index)| *index);

    let mut streams = Vec::with_capacity(labels.len());
    let mut start = 0;
    for (group, (labels, _)) in documents.chunk_by(|a, b| a.stream == b.stream).zip(labels) {
        let end = start + group.len() as u32;
        streams.push(PushStream { labels: PushLabels::Set(labels), entries: start..end });
        start = end;
    }
    streams
}
