//! Selects the rows of an unreferenced block that a repair adds to the table.
//!
//! Such a block may also have rows that the table still has, and rows that were deleted or archived on purpose.

use std::collections::BTreeMap;
use std::sync::Arc;

use skald_model::{Digest, EntryHash, Labels, LabelsRef, StreamId, TenantId, TimeRange, Timestamp, Verdict};

use crate::rewrite::{Removal, RowFilter};
use crate::table::catalog::Catalog;
use crate::table::entry::{BlockEntry, BlockOrigin};
use crate::table::error::Result;
use crate::table::orphans::{ROWS_PER_PASS, entry_key};
use crate::table::verify::split_corruption;

/// An intact unreferenced block with entries that are missing from the table.
#[derive(Clone, Debug)]
pub struct Recoverable {
    /// The whole block.
    pub block: Arc<BlockEntry>,
    /// The digest of the missing entries.
    pub missing: Digest,
    /// Selects the missing entries, unless all are missing.
    pub(in crate::table) selection: Option<Arc<Selection>>,
    /// By the path of a lost block, the digest of the missing entries that it can have held.
    pub(super) shares: BTreeMap<String, Digest>,
}

impl Recoverable {
    pub(super) fn whole(block: Arc<BlockEntry>) -> Self {
        Self { missing: block.summary.digest, block, selection: None, shares: BTreeMap::new() }
    }
}

/// Some rows of a block. As a [`Removal`], it drops the others.
#[derive(Debug)]
pub(in crate::table) struct Selection {
    streams: BTreeMap<Labels, StreamId>,
    /// The sorted [`entry_key`]s, 16 bytes for each row.
    keys: Arc<[u128]>,
}

impl Selection {
    fn contains(&self, key: u128) -> bool {
        self.keys.binary_search(&key).is_ok()
    }
}

impl Removal for Selection {
    fn verdict(
        &self,
        _: &BlockOrigin,
        labels: LabelsRef<'_>,
        _: Timestamp,
        _: Timestamp,
    ) -> Verdict<RowFilter> {
        let Some(&stream) = self.streams.get(&labels.to_owned()) else { return Verdict::Drop };
        let keys = self.keys.clone();
        Verdict::Check(RowFilter::new(move |timestamp, line, metadata| {
            keys.binary_search(&entry_key(stream, EntryHash::new(timestamp, line, metadata))).is_ok()
        }))
    }

    fn generation(&self) -> u64 {
        0
    }
}

/// The blocks with which orphans are compared.
#[derive(Default)]
pub(super) struct TableBlocks {
    pub(super) intact: Vec<Arc<BlockEntry>>,
    pub(super) lost: LostBlocks,
    /// What is recovered from the orphans that are not wholly in `intact`.
    selections: Vec<Arc<Selection>>,
}

impl TableBlocks {
    /// Counts the missing entries of `recoverable` as present.
    pub(super) fn add(&mut self, recoverable: &Recoverable) {
        match &recoverable.selection {
            Some(selection) => self.selections.push(selection.clone()),
            None => self.intact.push(recoverable.block.clone()),
        }
    }
}

/// As a [`Removal`], drops the rows that none of the blocks can have held.
#[derive(Default)]
pub(super) struct LostBlocks(pub(super) Vec<LostBlock>);

pub(super) struct LostBlock {
    pub(super) block: Arc<BlockEntry>,
    /// Sorted. Empty if the footer is lost too.
    pub(super) streams: Vec<Labels>,
}

impl LostBlock {
    fn may_have_stream(&self, labels: LabelsRef<'_>) -> bool {
        if !self.streams.is_empty() {
            return self.streams.binary_search_by(|stream| stream.as_ref().cmp(&labels)).is_ok();
        }

        let summary = &self.block.summary.label_values;
        let is_listed = |name: &str, value: &str| {
            summary.values(name).is_none_or(|mut values| values.any(|listed| listed == value))
        };
        labels.iter().all(|(name, value)| is_listed(name, value))
            && summary.names().all(|name| labels.get(name).is_some() || is_listed(name, ""))
    }

    fn times(&self) -> TimeRange {
        TimeRange::inclusive(self.block.summary.min_ts, self.block.summary.max_ts)
    }
}

impl LostBlocks {
    fn with_stream(&self, labels: LabelsRef<'_>) -> Vec<&LostBlock> {
        self.0.iter().filter(|lost| lost.may_have_stream(labels)).collect()
    }
}

impl Removal for LostBlocks {
    fn verdict(
        &self,
        _: &BlockOrigin,
        labels: LabelsRef<'_>,
        min_ts: Timestamp,
        max_ts: Timestamp,
    ) -> Verdict<RowFilter> {
        let times = self.with_stream(labels).into_iter().map(LostBlock::times);
        let ranges: Vec<_> = times.filter(|range| range.overlaps(min_ts, max_ts)).collect();
        if ranges.is_empty() {
            return Verdict::Drop;
        }
        Verdict::Check(RowFilter::new(move |timestamp, _, _| {
            ranges.iter().any(|range| range.contains(timestamp))
        }))
    }

    fn generation(&self) -> u64 {
        0
    }
}

impl Catalog {
    /// Finds the entries of `orphan` that `removal` retains and `blocks` lack. Returns `None` if there are none.
    pub(super) async fn find_missing(
        &self,
        tenant: &TenantId,
        orphan: Arc<BlockEntry>,
        blocks: &TableBlocks,
        removal: &dyn Removal,
    ) -> Result<Option<Recoverable>> {
        let opened = self.open_streams(tenant, &orphan).await?;
        let mut keys = Vec::new();
        for pass in 0..orphan.summary.rows.div_ceil(ROWS_PER_PASS) {
            let mut part = self.retained_keys(tenant, &orphan, &opened, removal, pass).await?;
            part.retain(|key| !blocks.selections.iter().any(|selection| selection.contains(*key)));
            for block in blocks.intact.iter().filter(|block| block.overlaps(&orphan)) {
                // A block that turns out to be corrupt proves nothing.
                split_corruption(Box::pin(self.subtract_entries(tenant, block, &mut part)).await)?;
            }
            keys.append(&mut part);
        }
        if keys.is_empty() {
            return Ok(None);
        }

        keys.sort_unstable();
        let streams = opened.streams.iter().map(|stream| (stream.labels.clone(), stream.id)).collect();
        let selection = Selection { streams, keys: keys.into() };

        let holders: Vec<_> =
            opened.streams.iter().map(|stream| blocks.lost.with_stream(stream.labels.as_ref())).collect();
        let mut shares: BTreeMap<&str, Digest> = BTreeMap::new();
        let mut missing = Digest::default();
        let scan = self.scan_rows(tenant, &orphan.path, &opened.meta, None, |row, hash| {
            let stream = row.stream as usize;
            if selection.contains(entry_key(opened.streams[stream].id, hash)) {
                missing.add(hash);
                for lost in holders[stream].iter().filter(|lost| lost.times().contains(row.timestamp)) {
                    shares.entry(&lost.block.path).or_default().add(hash);
                }
            }
        });
        scan.await?;

        Ok(Some(Recoverable {
            selection: (missing.count < orphan.summary.rows).then(|| Arc::new(selection)),
            shares: shares.into_iter().map(|(path, digest)| (path.to_owned(), digest)).collect(),
            block: orphan,
            missing,
        }))
    }
}
