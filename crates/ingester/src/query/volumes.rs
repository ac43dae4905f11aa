//! Volume queries over in-memory segments: bytes and entries per time step.

use std::collections::HashSet;
use std::sync::Arc;

use skald_model::{GroupVolume, Result, StepVolume, StreamId, VolumeCollector, VolumeSpec};
use skald_rpc::tasks::VolumesTask;
use skald_runtime::pool::Cancellation;

use super::removals;
use crate::segment::{Row, Segment, StreamRows};
use crate::wal::Lsn;

/// Computes exact volumes for the task's streams, excluding those in `skip`.
pub(crate) fn volumes(
    segments: &[Arc<Segment>],
    VolumesTask { streams: task, spec }: VolumesTask,
    skip: &HashSet<StreamId>,
    cancellation: &Cancellation,
) -> Result<Vec<GroupVolume>> {
    let mut delete_filter = removals::delete_filter(task.removals.as_ref(), cancellation)?;
    let is_selected = |s: &StreamRows| !skip.contains(&s.id) && task.matches(s.labels.as_ref());
    let mut collector = VolumeCollector::new(spec, task.range);
    for segment in segments {
        for stream in segment.streams().iter().filter(|s| is_selected(s)) {
            cancellation.check()?;
            let rows = removals::retained_rows(&mut delete_filter, segment, stream, &task.range, Lsn::MAX);
            let steps = step_volumes(segment, stream, &rows, collector.spec());
            collector.add_exact(&stream.labels, steps)?;
        }
    }
    Ok(collector.finish())
}

fn step_volumes(
    segment: &Segment,
    stream: &StreamRows,
    mut rows: &[Row],
    spec: &VolumeSpec,
) -> Vec<StepVolume> {
    let has_all_rows = rows.len() == stream.rows.len();
    let mut steps = Vec::new();
    while let Some(first) = rows.first() {
        let step = spec.step_index(first.timestamp);
        let end = spec.step_end(step);
        let (step_rows, rest) = rows.split_at(rows.partition_point(|r| r.timestamp < end).max(1));
        let bytes = if has_all_rows && rest.is_empty() && steps.is_empty() {
            // Fast path: the entire stream falls into one step.
            stream.bytes + stream.metadata_bytes
        } else {
            let batches = segment.batches();
            step_rows.iter().map(|r| batches.line_len(r) + batches.metadata_text_len(r)).sum()
        };
        steps.push(StepVolume { step, chunks: 1, entries: step_rows.len() as u64, bytes });
        rows = rest;
    }
    steps
}
