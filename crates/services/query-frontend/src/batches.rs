//! Splits the days of a query into batches, so that it holds the metadata of a bounded number of blocks.
//!
//! No entry is in the blocks of two days, so the batches are independent of each other.

use skald_model::{Direction, TimeRange};
use skald_storage::table::TableState;

/// About 50 MB of metadata, and more than a month at 10 MB/s.
const MAX_BLOCKS: usize = 16_384;
/// The first batch of a query that may stop early.
const FIRST_BLOCKS: usize = 256;
const GROWTH_FACTOR: usize = 8;

/// Returns the days that overlap `range`, oldest first, in as few batches as possible.
pub(crate) fn largest(table: &TableState, range: TimeRange) -> Vec<Vec<i32>> {
    split(table, table.dates(range), MAX_BLOCKS)
}

/// Returns the days that overlap `range` in the order of `direction`, in batches of growing size.
pub(crate) fn growing(table: &TableState, range: TimeRange, direction: Direction) -> Vec<Vec<i32>> {
    let mut dates = table.dates(range);
    if direction == Direction::Backward {
        dates.reverse();
    }
    split(table, dates, FIRST_BLOCKS)
}

/// Estimates the number of blocks in the entire table.
pub(crate) fn total_blocks(table: &TableState) -> u64 {
    table.dates(TimeRange::ALL).into_iter().map(|date| table.estimated_blocks(date) as u64).sum()
}

fn split(table: &TableState, dates: Vec<i32>, mut max_blocks: usize) -> Vec<Vec<i32>> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut blocks = 0;
    for date in dates {
        batch.push(date);
        blocks += table.estimated_blocks(date);
        if blocks >= max_blocks {
            batches.push(std::mem::take(&mut batch));
            blocks = 0;
            max_blocks = MAX_BLOCKS.min(max_blocks * GROWTH_FACTOR);
        }
    }

    if !batch.is_empty() {
        batches.push(batch);
    }
    batches
}
