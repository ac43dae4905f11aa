//! An [`Operator`] that reads only the timestamps of the selected rows of a block. Deduplication and volume
//! tasks use it.
//!
//! The executor fetches the bytes of each `Unit` of work, here the selected rows of one row group, and then
//! passes the unit to the operator.

use std::sync::Arc;

use skald_model::{Result, Timestamp};
use skald_storage::block::{RowRange, RowSelection};

use crate::blocks::Block;
use crate::executor::{BlockTask, Operator, Queue, ScanContext, Unit};

/// Receives the timestamps of a scan, in storage order.
pub(crate) trait TimestampVisitor: Send + 'static {
    /// Receives consecutive rows of one stream, with one timestamp per row, ascending.
    fn visit(&mut self, row_range: &RowRange, timestamps: &[Timestamp]) -> Result<()>;
}

struct TimestampScan<V> {
    visitor: V,
    timestamps: Vec<Timestamp>,
}

impl BlockTask<'_> {
    /// Passes the timestamps of `rows` to `visitor`, and returns it.
    pub(crate) async fn scan_timestamps<V: TimestampVisitor>(
        &mut self,
        block: &Arc<Block>,
        rows: &RowSelection,
        visitor: V,
    ) -> Result<V> {
        let mut queue = Queue::new();
        for (group, rows) in rows.split_by_row_group(&block.meta) {
            let ranges = rows.timestamp_ranges(&block.meta).collect();
            queue.push_back(Unit { group, rows, ranges, stage: () });
        }

        let operator = TimestampScan { visitor, timestamps: Vec::new() };
        Ok(self.scan(block, operator, queue).await?.value.visitor)
    }
}

impl<V: TimestampVisitor> Operator for TimestampScan<V> {
    type Stage = ();

    fn process(&mut self, unit: Unit<()>, _: &mut Queue<()>, scan: &mut ScanContext<'_>) -> Result<()> {
        let base = scan.block.meta.row_group_rows(unit.group).start;
        scan.block.check(scan.decoder.read_timestamps(&unit.rows, base, &mut self.timestamps))?;

        for row_range in unit.rows.row_ranges() {
            let start = (row_range.rows.start - base) as usize;
            let end = (row_range.rows.end - base) as usize;
            self.visitor.visit(row_range, &self.timestamps[start..end])?;
        }
        Ok(())
    }

    fn memory_bytes(&self) -> usize {
        size_of_val(&self.timestamps[..])
    }
}
