//! Volume queries over memtables: bytes and entries per time step.
//!
//! A query may also ask for *stored bytes*, the compressed size. Entries in a memtable are not
//! compressed yet, so that size is estimated by compressing a sample.

use std::collections::HashSet;
use std::sync::Arc;

use skald_model::{Error, GroupVolume, Result, StepVolume, StreamId, VolumeCollector, VolumeSpec};
use skald_removal::RemovalRules;
use skald_rpc::tasks::StreamsTask;
use skald_runtime::pool::Cancellation;

use super::{removals, stored};
use crate::memtable::{Memtable, Row, StreamRows};
use crate::wal::Lsn;

/// The uncompressed bytes that one task compresses to estimate stored bytes.
const SAMPLE_BYTES: u64 = 8 << 20;

/// Computes exact volumes for the task's streams, excluding those in `skip`.
pub(crate) fn volumes(
    memtables: &[Arc<Memtable>],
    rules: &RemovalRules,
    task: &StreamsTask,
    mut collector: VolumeCollector,
    skip: &HashSet<StreamId>,
    cancellation: &Cancellation,
) -> Result<Vec<GroupVolume>> {
    let mut delete_filter = removals::delete_filter(rules, cancellation);

    for memtable in memtables {
        let mut streams = Vec::new();
        for stream in memtable.streams() {
            if skip.contains(&stream.id) || !task.matches(stream.labels.as_ref()) {
                continue;
            }
            cancellation.check()?;
            let rows = removals::retained_rows(&mut delete_filter, memtable, stream, &task.range, Lsn::MAX);
            if !rows.is_empty() {
                streams.push((stream, rows));
            }
        }

        // The compression ratio of each of `streams`. Empty unless the query asks for stored bytes.
        let mut ratios = Vec::new();
        if collector.spec().stored && !streams.is_empty() {
            streams.sort_unstable_by_key(|&(stream, _)| (&stream.labels, stream.id));
            ratios = stored::compression_ratios(memtable, &streams, SAMPLE_BYTES / memtables.len() as u64)
                .map_err(|e| Error::internal(format!("failed to estimate stored bytes: {e}")))?;
        }

        for (index, (stream, rows)) in streams.iter().enumerate() {
            cancellation.check()?;
            let mut steps = step_volumes(memtable, stream, rows, collector.spec());
            let ratio = ratios.get(index).copied().unwrap_or(0.0);
            for step in &mut steps {
                step.stored_bytes = (stored::weight(step.entries, step.bytes) as f64 * ratio).round() as u64;
                // `estimated_bytes` is the part of `stored_bytes` that is an estimate, which here is all of it.
                step.estimated_bytes = step.stored_bytes;
            }
            collector.add_exact(&stream.labels, steps)?;
        }
    }
    Ok(collector.finish())
}

fn step_volumes(
    memtable: &Memtable,
    stream: &StreamRows,
    mut rows: &[Row],
    spec: &VolumeSpec,
) -> Vec<StepVolume> {
    let has_all_rows = rows.len() == stream.rows.len();
    let mut steps = Vec::new();
    while let Some(first) = rows.first() {
        let step = spec.step_index(first.timestamp);
        let end = spec.step_end(step);
        let count = rows.partition_point(|row| row.timestamp < end).max(1);
        let (step_rows, rest) = rows.split_at(count);

        let bytes = if has_all_rows && rest.is_empty() && steps.is_empty() {
            // Fast path: the entire stream falls into one step.
            stream.bytes + stream.metadata_bytes
        } else {
            let batches = memtable.batches();
            step_rows.iter().map(|row| batches.line_len(row) + batches.metadata_text_len(row)).sum()
        };

        steps.push(StepVolume {
            step,
            chunks: 1,
            entries: step_rows.len() as u64,
            bytes,
            ..StepVolume::default()
        });
        rows = rest;
    }
    steps
}
