//! Estimates the compressed size of unflushed entries, by encoding a sample of them as a block in memory.
//!
//! The *weight* of an entry is its uncompressed size. The rows of all streams are laid end to end, and divided
//! into *stripes* of equal weight. The sample takes one stripe in every `stride`. With a stride of 3:
//!
//! ```text
//! streams   aaaaaaaaaabbccccccccccccccccdddddddd
//! sampled   ####........####........####........      b and d have no sampled rows
//! ```

use std::borrow::Cow;

use bytes::Bytes;
use skald_storage::block::{self, BlockMeta, BlockOptions, BlockWriter, FetchedBytes, StreamSizes};

use crate::memtable::{Batches, Memtable, Row, StreamRows};

/// The sample consists of stripes of consecutive rows, because neighbors compress better than distant rows.
const STRIPE_BYTES: u64 = 8 << 10;

/// Returns the compressed size divided by the [`weight`] for each of `streams`, which must be sorted as in a
/// block. The sample has about `budget` bytes. A stream without sampled rows gets the ratio of the stream before
/// it, which usually belongs to the same service.
pub(super) fn compression_ratios(
    memtable: &Memtable,
    streams: &[(&StreamRows, Cow<'_, [Row]>)],
    budget: u64,
) -> block::Result<Vec<f64>> {
    let Sample { file, weights } = write_sample(memtable.batches(), streams, budget)?;
    let meta = BlockMeta::parse(&file, file.len() as u64)?;
    let sizes = StreamSizes::plan(&meta)?.compute(&meta, &FetchedBytes::from_file(file), meta.file_size())?;

    let mut sizes = sizes.into_iter();
    let mut ratios = Vec::with_capacity(weights.len());
    let mut ratio = 0.0;
    for weight in weights {
        // The block omits the streams without sampled rows.
        if weight > 0 {
            ratio = sizes.next().unwrap_or(0) as f64 / weight as f64;
        }
        ratios.push(ratio);
    }
    Ok(ratios)
}

/// A block with some of the rows of a memtable.
struct Sample {
    file: Bytes,
    /// The [`weight`] of the sampled rows of each stream.
    weights: Vec<u64>,
}

fn write_sample(
    batches: &Batches,
    streams: &[(&StreamRows, Cow<'_, [Row]>)],
    budget: u64,
) -> block::Result<Sample> {
    let all_rows = streams.iter().flat_map(|(_, rows)| rows.iter());
    let total: u64 = all_rows.map(|row| row_weight(batches, row)).sum();
    let stride = total.div_ceil(budget.max(STRIPE_BYTES)).max(1);

    let mut writer = BlockWriter::new(&BlockOptions::default())?;
    let mut position = 0;
    let mut weights = vec![0; streams.len()];
    for ((stream, rows), sampled) in streams.iter().zip(&mut weights) {
        writer.begin_stream(&stream.labels, stream.id)?;
        for row in rows.iter() {
            let weight = row_weight(batches, row);
            if (position / STRIPE_BYTES).is_multiple_of(stride) {
                writer.add_row(row.timestamp, batches.line(row), batches.metadata(row))?;
                *sampled += weight;
            }
            position += weight;
        }
    }

    Ok(Sample { file: writer.finish()?.output.into(), weights })
}

#[inline]
fn row_weight(batches: &Batches, row: &Row) -> u64 {
    weight(1, batches.line_len(row) + batches.metadata_text_len(row))
}

/// Returns the uncompressed size of entries with their timestamps. It is positive even for empty lines.
pub(super) fn weight(entries: u64, bytes: u64) -> u64 {
    bytes + entries * size_of::<skald_model::Timestamp>() as u64
}
