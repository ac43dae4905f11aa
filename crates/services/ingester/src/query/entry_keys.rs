//! Lists the keys of in-memory entries, for deduplication across sources.
//!
//! A key is an entry's stream, timestamp and content hash. Metric queries use the keys to count an entry only
//! once if several replicas or blocks have it.

use std::collections::HashSet;
use std::sync::Arc;

use skald_model::{Result, StreamId};
use skald_removal::RemovalRules;
use skald_rpc::memory::QueryReservation;
use skald_rpc::tasks::{EntryKey, EntryKeysTask};
use skald_runtime::pool::Cancellation;

use super::removals;
use crate::memtable::Memtable;

/// Returns the distinct keys of the task's entries up to the WAL position `read_lsn`, sorted, and at most
/// `task.limit` of them. Their memory is charged to `reservation`.
pub(crate) fn entry_keys(
    memtables: &[Arc<Memtable>],
    rules: &RemovalRules,
    task: &EntryKeysTask,
    read_lsn: u64,
    reservation: &mut QueryReservation,
    cancellation: &Cancellation,
) -> Result<Vec<EntryKey>> {
    let stream_ids: HashSet<StreamId> = task.streams.iter().copied().collect();
    let mut delete_filter = removals::delete_filter(rules, cancellation);

    let mut found = Vec::new();
    'scan: for memtable in memtables {
        let batches = memtable.batches();
        for stream in memtable.streams().iter().filter(|stream| stream_ids.contains(&stream.id)) {
            cancellation.check()?;

            let rows = removals::retained_rows(&mut delete_filter, memtable, stream, &task.range, read_lsn);
            for row in rows.iter().filter(|row| batches.get(row.batch).lsn <= read_lsn) {
                found.push(EntryKey {
                    stream: stream.id,
                    timestamp: row.timestamp,
                    hash: batches.identity(row),
                });

                // The caller takes a response with fewer than `limit` keys to be complete, so duplicates must
                // not count toward the limit. Removing them needs a sort, which runs only once twice the
                // limit has accumulated.
                if found.len() / 2 >= task.limit {
                    reservation.grow_to(size_of_val(&found[..]))?;
                    found.sort_unstable();
                    found.dedup();
                    if found.len() >= task.limit {
                        break 'scan;
                    }
                }
            }
            reservation.grow_to(size_of_val(&found[..]))?;
        }
    }

    found.sort_unstable();
    found.dedup();
    found.truncate(task.limit);
    Ok(found)
}
