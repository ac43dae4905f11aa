//! Lists the identities of in-memory entries, for deduplication across sources.

use std::collections::HashSet;
use std::sync::Arc;

use skald_model::{EntryHash, Result, StreamId};
use skald_rpc::tasks::{IdentitiesTask, MAX_IDENTITIES, check_identity_limit};
use skald_runtime::pool::Cancellation;

use super::removals;
use crate::segment::Segment;

/// Returns the distinct identities of the task's entries up to `read_lsn`, in arbitrary order.
pub(crate) fn identities(
    segments: &[Arc<Segment>],
    task: &IdentitiesTask,
    read_lsn: u64,
    cancellation: &Cancellation,
) -> Result<Vec<(StreamId, EntryHash)>> {
    let stream_ids: HashSet<StreamId> = task.streams.iter().copied().collect();
    let mut delete_filter = removals::delete_filter(task.removals.as_ref(), cancellation)?;
    let mut found = HashSet::new();
    for segment in segments {
        let batches = segment.batches();
        for stream in segment.streams().iter().filter(|s| stream_ids.contains(&s.id)) {
            cancellation.check()?;
            let rows = removals::retained_rows(&mut delete_filter, segment, stream, &task.range, read_lsn);
            for row in rows.iter().filter(|r| batches.get(r.batch).lsn <= read_lsn) {
                found.insert((stream.id, batches.identity(row)));
            }
            check_identity_limit(found.len(), MAX_IDENTITIES)?;
        }
    }
    Ok(found.into_iter().collect())
}
