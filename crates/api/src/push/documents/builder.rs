//! Groups JSON documents into the streams of a push, and gives equal documents distinct timestamps.

use std::collections::{HashMap, HashSet};
use std::ops::Range;

use bytes::Bytes;
use skald_model::batch::Entries;
use skald_model::labels::pack_pair;
use skald_model::lines::TieBreaker;
use skald_model::{EntryRef, Labels, Push, PushLabels, PushStream, Timestamp};

use super::DecodeContext;
use crate::push::decode_budget::{BudgetExceeded, DecodeBudget};
use crate::push::json::reader::SyntaxError;

/// Marks a document that is timestamped on arrival.
const ON_ARRIVAL: Timestamp = Timestamp::MIN;
/// Structured metadata key for the ID that a client gave to a document.
const ID: &str = "_id";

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

/// The result of a [`PushBuilder`].
pub(super) struct DocumentPush {
    pub(super) push: Push,
    /// For each entry of the push, the position that was given to [`PushBuilder::add`].
    pub(super) positions: Vec<u32>,
}

struct Document {
    timestamp: Timestamp,
    stream: u32,
    position: u32,
    range: Range<u32>,
    /// Empty unless the document has an ID.
    metadata: Range<u32>,
}

impl<'a> PushBuilder<'a> {
    /// Creates a builder for up to `capacity` documents.
    pub(super) fn new(
        body: &'a Bytes,
        context: &'a DecodeContext,
        capacity: usize,
        budget: &mut DecodeBudget,
    ) -> Result<Self, BudgetExceeded> {
        // The last term covers the position, and a slot in the set of `separate_repetitions`.
        budget.try_reserve(capacity * (size_of::<Document>() + size_of::<EntryRef>() + 40))?;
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
        let (document, mapping) = (&self.body[range.clone()], &self.context.mapping);
        let timestamp = match mapping.timestamp(document) {
            Ok(timestamp) => timestamp.unwrap_or(ON_ARRIVAL),
            Err(error) => return Ok(Err(error)),
        };
        let labels = mapping.labels(document, base_labels);
        let stream = match self.streams.get(&*labels) {
            Some(stream) => *stream,
            None => {
                // Covers the labels, the stream, and its slot in a map that grows by doubling.
                budget.try_reserve(labels.packed().len() + 3 * size_of::<PushStream>() + 200)?;
                let stream = self.streams.len() as u32;
                self.streams.insert(labels.into_owned(), stream);
                stream
            }
        };
        let metadata_start = self.metadata.len() as u32;
        if let Some(id) = id.filter(|_| self.context.limits.allow_structured_metadata) {
            // Covers the name and the lengths, in a buffer that grows by doubling.
            budget.try_reserve(2 * (id.len() + 10))?;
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

    pub(super) fn finish(self) -> DocumentPush {
        let Self { body, context, streams, mut documents, metadata } = self;
        let untimed = documents.iter().filter(|d| d.timestamp == ON_ARRIVAL).count();
        let untimed_documents = documents.iter_mut().filter(|d| d.timestamp == ON_ARRIVAL);
        untimed_documents.zip(context.arrival.reserve(untimed)..).for_each(|(d, time)| d.timestamp = time);

        let key = |d: &Document| (d.stream, d.timestamp, d.metadata.is_empty());
        documents.sort_unstable_by_key(|d| (key(d), d.position));
        for tied in documents.chunk_by_mut(|a, b| key(a) == key(b)) {
            // IDs already tell documents apart, however a client divides them into requests.
            if tied[0].metadata.is_empty() {
                separate_repetitions(tied, body);
            }
        }

        let mut labels: Vec<_> = streams.into_iter().collect();
        labels.sort_unstable_by_key(|(_, stream)| *stream);
        let mut end = 0;
        let streams =
            documents.chunk_by(|a, b| a.stream == b.stream).zip(labels).map(|(group, (labels, _))| {
                let start = end;
                end += group.len() as u32;
                PushStream { labels: PushLabels::Set(labels), entries: start..end }
            });
        let refs = documents.iter().map(|d| EntryRef {
            metadata_start: d.metadata.start,
            metadata_len: d.metadata.end - d.metadata.start,
            ..entry(d.timestamp, d.range.clone())
        });
        let entries = Entries {
            body: body.clone(),
            metadata: metadata.into(),
            refs: refs.collect(),
            ..Entries::default()
        };
        let push = Push { streams: streams.collect(), entries, imported: false };
        DocumentPush { push, positions: documents.iter().map(|d| d.position).collect() }
    }
}

/// Returns an entry without structured metadata.
pub(super) fn entry(timestamp: Timestamp, line: Range<u32>) -> EntryRef {
    EntryRef {
        timestamp,
        line_start: line.start,
        line_len: line.end - line.start,
        metadata_start: 0,
        metadata_len: 0,
    }
}

/// Adds nanoseconds to documents with the same stream and timestamp, so that none is a duplicate of another.
fn separate_repetitions(tied: &mut [Document], body: &[u8]) {
    let text = |d: &Document| &body[d.range.start as usize..d.range.end as usize];
    // A tie breaker sometimes moves distinct lines too. Without repetitions, the timestamps must not depend on
    // the other documents, so that a shipper can resend them in different batches.
    if tied.len() == 1 || tied.iter().map(text).collect::<HashSet<_>>().len() == tied.len() {
        return;
    }
    let mut ties = TieBreaker::default();
    for document in tied {
        document.timestamp = ties.assign(document.timestamp, text(document));
    }
}
