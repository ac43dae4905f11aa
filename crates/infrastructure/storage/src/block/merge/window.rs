//! Scan windows: the rows of a merge input that a cursor reads in one pass.

use std::ops::Range;

use skald_model::Verdict;

use super::RowFilter;
use crate::block::stream_index::StreamInfo;

/// The row range that a cursor reads in one pass: an entire block for a merge, one row group for a purge.
#[derive(Clone, Debug)]
pub(super) struct Window {
    pub(super) rows: Range<u32>,
    /// The ordinal of the first row's stream.
    pub(super) first_stream: u32,
    pub(super) selection: Selection,
}

/// Which rows of a window the cursor reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Selection {
    /// All rows except those of dropped streams.
    MaybeRetained,
    /// Only the rows that a [`RowFilter`] must evaluate before a purge can copy the row group.
    NeedsCheck,
    /// All rows, which are already known to be retained.
    All,
}

/// The rows of one stream within a window.
pub(super) struct WindowStream {
    pub(super) info: StreamInfo,
    pub(super) rows: Range<u32>,
    pub(super) verdict: Verdict<RowFilter>,
}

impl WindowStream {
    /// Returns `true` if a row filter may remove some of these rows.
    pub(super) fn needs_check(&self) -> bool {
        matches!(self.verdict, Verdict::Check(_))
    }
}
