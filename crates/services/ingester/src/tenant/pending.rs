//! Cross-replica flush deduplication: tracks which pushes of a sealed memtable are still unflushed.
//!
//! The unit of tracking is a (push, stream) pair. An ingester holds either all of a pair's entries or none,
//! unless it rejected some and marked the push as [partial](skald_model::PushStamp::partial). With
//! replication, each block carries a push list that names the pairs it contains. A replica can thus detect
//! that its copy is flushed without comparing entries.
//!
//! This module refers to batches and streams by their indexes in the memtable.

use rustc_hash::FxHashMap;
use skald_model::{PushId, StreamId};
use skald_storage::block::PushList;

use crate::memtable::{Memtable, StreamRows, StreamSelection};
use crate::wal::Lsn;

/// The pushes of a memtable that are not confirmed as flushed, per stream.
#[derive(Debug, Default)]
pub(crate) struct PendingPushes {
    /// Parallel to [`Memtable::streams`].
    streams: Vec<PendingStream>,
    /// Number of streams with unflushed batches.
    pending_count: usize,
    /// Whether a push was marked as flushed since the last [`Self::take_has_shrunk`].
    has_shrunk: bool,
    /// Built lazily for the first push list, so never built without replication.
    index: Option<PushIndex>,
}

#[derive(Debug)]
struct PendingStream {
    /// Sorted indexes of the unflushed batches that hold the latest copy of an entry of this stream.
    batches: Vec<u32>,
    /// Whether `batches` is still the full list, because none of the stream's batches has been flushed.
    is_complete: bool,
}

/// Maps the stream and push IDs of a push list to stream and batch indexes in a memtable.
#[derive(Debug, Default)]
struct PushIndex {
    streams: FxHashMap<StreamId, Vec<u32>>,
    batches: FxHashMap<PushId, Vec<u32>>,
}

impl PendingPushes {
    /// Starts with all pushes of `memtable` pending.
    pub(crate) fn new(memtable: &Memtable) -> Self {
        let streams: Vec<_> =
            memtable.streams().iter().map(|stream| PendingStream::new(memtable, stream)).collect();
        let pending_count = streams.iter().filter(|stream| !stream.batches.is_empty()).count();
        Self { streams, pending_count, has_shrunk: false, index: None }
    }

    /// Marks the pushes in a block's push list as flushed. `memtable` must be the one passed to [`Self::new`].
    /// Returns the streams that have fewer pending pushes than before.
    pub(crate) fn mark_flushed(&mut self, memtable: &Memtable, list: &PushList) -> Vec<StreamId> {
        let mut advanced = Vec::new();
        let index = self.index.take().unwrap_or_else(|| PushIndex::new(memtable));
        for (stream, pushes) in list.streams() {
            let Some(stream_indexes) = index.streams.get(&stream) else { continue };
            let mut batches: Vec<u32> =
                pushes.filter_map(|push| index.batches.get(&push)).flatten().copied().collect();
            batches.sort_unstable();
            for stream_index in stream_indexes {
                if self.remove_batches(*stream_index, &batches) {
                    advanced.push(stream);
                }
            }
        }
        self.index = Some(index);
        advanced
    }

    /// Marks the selected pushes as flushed.
    pub(crate) fn mark_selection_flushed(&mut self, selection: &[StreamSelection]) {
        for selected in selection {
            self.remove_batches(selected.stream, &selected.batches);
        }
    }

    /// Returns `true` if any of the batches was pending.
    fn remove_batches(&mut self, stream: u32, flushed: &[u32]) -> bool {
        let stream = &mut self.streams[stream as usize];
        let before = stream.batches.len();
        stream.batches.retain(|batch| flushed.binary_search(batch).is_err());
        if stream.batches.len() == before {
            return false;
        }

        self.has_shrunk = true;
        stream.is_complete = false;
        if stream.batches.is_empty() {
            self.pending_count -= 1;
        }
        true
    }

    pub(crate) fn take_has_shrunk(&mut self) -> bool {
        std::mem::take(&mut self.has_shrunk)
    }

    /// Returns the number of streams with unflushed pushes.
    pub(crate) fn stream_count(&self) -> usize {
        self.pending_count
    }

    /// Selects the unflushed batches of the streams for which `is_due` returns `true`.
    pub(crate) fn select(&self, mut is_due: impl FnMut(u32) -> bool) -> Vec<StreamSelection> {
        let selected = self.stream_indexes().filter(|stream| is_due(*stream)).map(|stream| {
            let PendingStream { batches, is_complete } = &self.streams[stream as usize];
            StreamSelection { stream, batches: batches.clone(), is_complete: *is_complete }
        });
        selected.collect()
    }

    /// Returns the indexes of the streams with unflushed pushes.
    pub(crate) fn stream_indexes(&self) -> impl Iterator<Item = u32> + '_ {
        (0u32..).zip(&self.streams).filter(|(_, s)| !s.batches.is_empty()).map(|(index, _)| index)
    }
}

impl PendingStream {
    fn new(memtable: &Memtable, stream: &StreamRows) -> Self {
        let mut batches = Vec::new();
        for row in stream.rows.iter() {
            // An entry that was pushed several times counts as flushed only once its latest push is. A delete
            // request accepted between the pushes removes the earlier copies, but not the latest.
            let batch = memtable.batches().latest_batch(row, Lsn::MAX);
            if batches.last() != Some(&batch) {
                batches.push(batch);
            }
        }

        batches.sort_unstable();
        batches.dedup();
        Self { batches, is_complete: true }
    }
}

impl PushIndex {
    fn new(memtable: &Memtable) -> Self {
        let mut index = Self::default();
        for (stream_index, stream) in (0u32..).zip(memtable.streams()) {
            index.streams.entry(stream.id).or_default().push(stream_index);
        }
        for batch_index in 0..memtable.batches().len() as u32 {
            if let Some(push) = memtable.batches().get(batch_index).stamp.push_id() {
                index.batches.entry(push).or_default().push(batch_index);
            }
        }
        index
    }
}

/// Builds the push list for a block: for each stream, the pushes whose entries are all in `selection`. If a
/// stream is selected completely, this includes pushes that contained only duplicates.
pub(super) fn push_list(memtable: &Memtable, selection: &[StreamSelection]) -> PushList {
    let mut by_stream: FxHashMap<StreamId, Vec<u32>> = FxHashMap::default();
    for batch_index in 0..memtable.batches().len() as u32 {
        let buffered = memtable.batches().get(batch_index);
        for stream in buffered.batch.streams.iter().filter(|stream| !stream.entries.is_empty()) {
            by_stream.entry(stream.id).or_default().push(batch_index);
        }
    }

    PushList::new(selection.iter().map(|selected| {
        let id = memtable.streams()[selected.stream as usize].id;
        let batches = by_stream.get(&id).map_or_default(Vec::as_slice);
        (id, selected_pushes(memtable, id, batches, selected))
    }))
}

/// Returns the pushes to list for the stream `id`, whose entries were pushed in `batches`.
fn selected_pushes(
    memtable: &Memtable,
    id: StreamId,
    batches: &[u32],
    selected: &StreamSelection,
) -> Vec<PushId> {
    let mut pushes = Vec::new();
    for batch in batches {
        let is_selected = selected.is_complete || selected.batches.binary_search(batch).is_ok();
        let stamp = memtable.batches().get(*batch).stamp;
        // Partial pushes are not listed, because another replica may hold entries that this one rejected.
        if is_selected && !stamp.partial {
            pushes.extend(stamp.push_id());
        }
    }

    if selected.is_complete {
        let duplicates = memtable.duplicate_pushes().iter().filter(|push| push.streams.contains(&id));
        pushes.extend(duplicates.map(|push| push.id));
    }
    pushes
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use skald_model::PushStamp;
    use skald_runtime::memory::MemoryBudget;

    use super::*;
    use crate::memtable::BufferedBatch;
    use crate::test_util::{batch, tenant};

    const NAMES: [&str; 3] = ["a", "b", "c"];

    /// Builds a memtable from pushes, each given as its sequence number and the indexes of its streams in
    /// `NAMES`.
    fn memtable(pushes: &[(u64, Vec<usize>)]) -> Memtable {
        let mut memtable = Memtable::new(true);
        for (lsn, (sequence, streams)) in pushes.iter().enumerate() {
            let line = format!("line {lsn}");
            let entries = [(*sequence as i64, line.as_str(), "")];
            let streams: Vec<_> = streams.iter().map(|s| (NAMES[*s], &entries[..])).collect();
            let batch = batch(&tenant("t"), &streams);
            let reservation = MemoryBudget::new(1 << 30).try_reserve(100).unwrap();
            let stamp = PushStamp { origin: 1, sequence: *sequence, ..PushStamp::default() };
            memtable.insert(BufferedBatch::new(batch, lsn as u64 + 1, stamp, reservation));
        }
        memtable
    }

    fn pushes() -> impl Strategy<Value = Vec<(u64, Vec<usize>)>> {
        let streams = proptest::sample::subsequence(vec![0usize, 1, 2], 1..=3);
        proptest::collection::vec((0u64..6, streams), 1..8)
    }

    proptest! {
        /// Two replicas receive different pushes, and one flushes some of its streams. On the other, exactly
        /// the unlisted pushes stay pending.
        #[test]
        fn marks_only_listed_pushes_flushed(local in pushes(), remote in pushes(), written in 0u8..8) {
            let (local, remote) = (memtable(&local), memtable(&remote));
            // `written` is a bit mask over `NAMES`.
            let is_written = |stream: u32| {
                let app = remote.streams()[stream as usize].labels.get("app").unwrap();
                written & 1 << NAMES.iter().position(|n| *n == app).unwrap() != 0
            };
            let selection = PendingPushes::new(&remote).select(is_written);
            let list = push_list(&remote, &selection);
            let listed: BTreeSet<_> =
                list.streams().flat_map(|(s, ids)| ids.map(move |p| (s, p)).collect::<Vec<_>>()).collect();
            let mut pending = PendingPushes::new(&local);
            pending.mark_flushed(&local, &list);
            for (stream_index, stream) in local.streams().iter().enumerate() {
                for row in stream.rows.iter() {
                    let push = local.batches().get(row.batch).stamp.push_id().unwrap();
                    let is_pending = pending.streams[stream_index].batches.contains(&row.batch);
                    prop_assert_eq!(is_pending, !listed.contains(&(stream.id, push)));
                }
            }
            let remaining = pending.select(|_| true);
            prop_assert_eq!(pending.stream_count(), remaining.len());
            pending.mark_selection_flushed(&remaining);
            prop_assert_eq!(pending.stream_count(), 0);
        }
    }

    #[test]
    fn tracks_pushes_per_stream() {
        let local = memtable(&[(1, vec![0, 1]), (2, vec![0, 1])]);
        // The flushing replica received the first push for stream a only.
        let remote = memtable(&[(1, vec![0]), (2, vec![0, 1])]);
        let all = PendingPushes::new(&remote).select(|_| true);
        let mut pending = PendingPushes::new(&local);
        pending.mark_flushed(&local, &push_list(&remote, &all));
        let remaining = pending.select(|_| true);
        assert_eq!(remaining.len(), 1);
        let first = &remaining[0];
        assert_eq!((&*first.batches, first.is_complete), (&[0][..], false), "first push of stream b");
    }
}
