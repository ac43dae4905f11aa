//! Read-ahead planning: selects the byte ranges to fetch from a merge input.

use std::ops::Range;

use crate::block::fetched::{coalesce, sort_and_dedup};
use crate::block::meta::BlockMeta;

/// Ranges closer than this are coalesced into one read.
const COALESCE_GAP_BYTES: u64 = 64 << 10;

/// Accumulates the byte ranges of the pages to fetch. Rows are added in order, so the `last_*` fields suffice to
/// avoid adding a page twice.
#[derive(Default)]
pub(super) struct FetchPlan {
    ranges: Vec<Range<u64>>,
    bytes: u64,
    max_bytes: u64,
    last_line_page: Option<usize>,
    last_timestamp_page: Option<usize>,
    last_metadata_page: Option<usize>,
    last_slot_group: Option<usize>,
}

impl FetchPlan {
    /// Creates a plan that is full after about `max_bytes` of compressed lines and structured metadata.
    ///
    /// Slots span a whole row group. The caller already has those of `decoded_group`.
    pub(super) fn new(max_bytes: u64, decoded_group: Option<usize>) -> Self {
        Self { max_bytes, last_slot_group: decoded_group, ..Self::default() }
    }

    /// Returns the planned ranges, deduplicated and coalesced.
    pub(super) fn into_ranges(self) -> Vec<Range<u64>> {
        coalesce(&sort_and_dedup(self.ranges), COALESCE_GAP_BYTES, u64::MAX)
    }

    /// Adds the pages that contain `rows`. Returns `false` if the plan fills up first.
    pub(super) fn add(&mut self, meta: &BlockMeta, rows: Range<u32>) -> bool {
        let lines = &meta.pages.line;
        let mut row = rows.start;
        while row < rows.end {
            let page = lines.page_for_row(row);
            if self.last_line_page != Some(page) {
                if self.bytes >= self.max_bytes && !self.ranges.is_empty() {
                    return false;
                }
                self.add_range(lines.byte_range(page));
                self.last_line_page = Some(page);
            }

            let end = lines.rows(page).end.min(rows.end);
            self.add_timestamps(meta, &(row..end));
            self.add_metadata(meta, &(row..end));
            row = end;
        }
        true
    }

    fn add_timestamps(&mut self, meta: &BlockMeta, rows: &Range<u32>) {
        let pages = &meta.pages;
        for page in pages.timestamp.pages_for_rows(rows) {
            if self.last_timestamp_page.replace(page) != Some(page) {
                self.ranges.push(pages.timestamp.byte_range(page));
                self.ranges.push(pages.nanos.byte_range(page));
                let first_row = pages.timestamp.rows(page).start;
                self.ranges.push(meta.row_group_for_row(first_row).nanos_dictionary.clone());
            }
        }
    }

    fn add_metadata(&mut self, meta: &BlockMeta, rows: &Range<u32>) {
        let group = meta.row_group_index(rows.start);
        if self.last_slot_group.replace(group) != Some(group) {
            for slot in meta.slot_ranges(group) {
                self.add_range(slot);
            }
        }

        if meta.uses_metadata_map(group) {
            let pages = &meta.pages;
            for page in pages.metadata_key.pages_for_rows(rows) {
                if self.last_metadata_page.replace(page) != Some(page) {
                    self.add_range(pages.metadata_key.byte_range(page));
                    self.add_range(pages.metadata_value.byte_range(page));
                }
            }
        }
    }

    /// Adds a range that counts toward `max_bytes`. Timestamp pages do not count.
    fn add_range(&mut self, range: Range<u64>) {
        self.bytes += range.end - range.start;
        self.ranges.push(range);
    }
}
