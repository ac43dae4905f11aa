//! Scan windows: the rows of a merge input that a cursor reads in one pass.
//!
//! A *merge* combines several blocks (Parquet files), and a *purge* removes rows from a single block, copying
//! the row groups that lose none. Each stream has a *verdict*: keep it, drop it, or check each row. A
//! stream's *totals* are its statistics in the block's stream index, and its *ordinal* is its position there.

use std::ops::Range;

use skald_model::Verdict;

use super::RowFilter;
use crate::block::stream_index::StreamInfo;
use crate::block::writer::RowTotals;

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
    /// Only the rows that a purge must read before it can copy the row group: rows that a [`RowFilter`] must
    /// evaluate, and rows whose timestamps or hashes are needed for their stream's new totals.
    NeedsCheck,
}

/// How to derive the totals (rows, timestamps, bytes, digest) of a stream that extends beyond the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TotalsMode {
    /// Every row is kept, so the old totals are still valid.
    Reuse,
    /// Every removed row is read, so it can be subtracted from the old totals.
    Subtract,
    /// Some of the stream's rows are dropped without being read, so they cannot be subtracted. The totals are
    /// recomputed from the retained rows instead.
    Recompute,
}

/// The rows of one stream within a window.
pub(super) struct WindowStream {
    pub(super) info: StreamInfo,
    pub(super) rows: Range<u32>,
    pub(super) verdict: Verdict<RowFilter>,
    /// How to derive the stream's new totals, or `None` if all of its rows are in the window.
    pub(super) totals_mode: Option<TotalsMode>,
}

impl WindowStream {
    /// Returns the stream's totals in the input block, if it extends beyond the window and its new totals are
    /// derived from them.
    pub(super) fn old_totals(&self) -> Option<RowTotals> {
        let uses_old_totals = matches!(self.totals_mode, Some(TotalsMode::Reuse | TotalsMode::Subtract));
        uses_old_totals.then(|| RowTotals::from_stream(&self.info))
    }

    /// Returns `true` if a purge must read some of these rows before it can copy their row group, either to
    /// apply a row filter or to update the stream's totals.
    pub(super) fn needs_check(&self) -> bool {
        matches!(self.verdict, Verdict::Check(_))
            || matches!(self.totals_mode, Some(TotalsMode::Subtract | TotalsMode::Recompute))
    }
}
