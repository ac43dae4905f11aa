//! Apportions the size of a block to its streams.
//!
//! Rows are sorted by stream, so most pages belong to one stream, and the page index has their compressed sizes.
//! A *shared* page has rows of several streams, which may compress very differently. If it is a noticeable part
//! of the block, each stream's rows in it are compressed again to find their shares. Otherwise it is divided by
//! uncompressed size. Other value columns, line indexes and the footer are spread in proportion to the pages.
//!
//! A page has one [`RowRange`] per stream. The *weight* of a row range decides its share of the page's bytes.
//! Weights are increased by one, so that their sum is never zero.

use std::io::Write;
use std::ops::Range;

use super::decode::ScanBuffers;
use super::error::Result;
use super::fetched::FetchedBytes;
use super::format::STREAMS;
use super::meta::{BlockMeta, PageLocations};
use super::scan::{BlockDecoder, select_all};
use super::selection::{RowRange, RowSelection};
use super::writer::FAST_ZSTD_LEVEL;

/// A shared page is compressed again if it is at least this fraction (1/N) of the block. That bounds both the
/// pages read, and the error from each other page. Blocks above about 30 MB have no such page.
const MAX_MEASURED_PAGES: u64 = 100;

/// The plan for apportioning one block.
pub struct StreamSizes {
    pages: Vec<Page>,
}

/// A line page.
struct Page {
    rows: RowSelection,
    /// The compressed size of the rows.
    bytes: Sizes,
}

/// The sizes of the two parts of some rows that are apportioned separately.
struct Sizes {
    lines: f64,
    metadata: f64,
}

impl StreamSizes {
    /// Plans from the stream index and the page index.
    ///
    /// # Errors
    /// Fails if the stream index is corrupt.
    pub fn plan(meta: &BlockMeta) -> Result<Self> {
        let mut pages = Vec::new();
        for (group, rows) in select_all(meta)?.split_by_row_group(meta) {
            // Metadata slots span the row group, so its pages share them by uncompressed size.
            let slot_bytes: f64 = meta.slot_ranges(group).map(|range| (range.end - range.start) as f64).sum();
            let group_weight = raw_metadata_bytes(meta, &rows)?.max(1.0);

            for (page, rows) in rows.split_by_page(meta) {
                let mut bytes = page_bytes(meta, page);
                bytes.metadata += slot_bytes * raw_metadata_bytes(meta, &rows)? / group_weight;
                pages.push(Page { rows, bytes });
            }
        }
        Ok(Self { pages })
    }

    /// Returns the byte ranges that [`Self::compute`] needs.
    pub fn ranges(&self, meta: &BlockMeta) -> Vec<Range<u64>> {
        let measured = self.pages.iter().filter(|page| page.is_measured(meta));
        measured.flat_map(|page| page.rows.entry_ranges(meta)).collect()
    }

    /// Returns the bytes of each stream by ordinal. They sum to exactly `file_size`.
    ///
    /// # Errors
    /// Fails if the block is corrupt, or if `fetched` lacks one of [`Self::ranges`].
    pub fn compute(&self, meta: &BlockMeta, fetched: &FetchedBytes, file_size: u64) -> Result<Vec<u64>> {
        let streams = meta.streams().len();
        // The stream index grows with the number of streams, whatever their size.
        let index_bytes = meta.sections().get(STREAMS).map_or(1, |section| section.length);
        let mut sizes = vec![index_bytes as f64 / streams as f64; streams];

        let mut buffers = ScanBuffers::default();
        for page in &self.pages {
            let rows = &page.rows;
            let weights = if page.is_measured(meta) {
                compressed_weights(&mut BlockDecoder::new(meta, fetched, &mut buffers), rows)?
            } else {
                rows.row_ranges()
                    .iter()
                    .map(|row_range| raw_weights(meta, row_range))
                    .collect::<Result<_>>()?
            };
            page.apportion(meta, &weights, &mut sizes);
        }
        Ok(scale_to(&sizes, file_size))
    }
}

impl Page {
    /// Returns `true` if the page is shared, and large enough that its row ranges are compressed again to weigh them.
    fn is_measured(&self, meta: &BlockMeta) -> bool {
        let Sizes { lines, metadata } = self.bytes;
        self.rows.row_ranges().len() > 1 && (lines + metadata) as u64 * MAX_MEASURED_PAGES >= meta.file_size()
    }

    /// Adds each row range's part of the page to the size of its stream. `weights` has one element per row range.
    fn apportion(&self, meta: &BlockMeta, weights: &[Sizes], sizes: &mut [f64]) {
        let total_lines: f64 = weights.iter().map(|weight| weight.lines).sum();
        let total_metadata: f64 = weights.iter().map(|weight| weight.metadata).sum();

        for (row_range, weight) in self.rows.row_ranges().iter().zip(weights) {
            let size = &mut sizes[row_range.stream as usize];
            *size += self.bytes.lines * weight.lines / total_lines;
            *size += self.bytes.metadata * weight.metadata / total_metadata;
            *size += timestamp_bytes(meta, &row_range.rows);
        }
    }
}

/// Estimates the uncompressed size of the structured metadata of `rows`.
fn raw_metadata_bytes(meta: &BlockMeta, rows: &RowSelection) -> Result<f64> {
    let mut bytes = 0.0;
    for row_range in rows.row_ranges() {
        let stream_rows = meta.streams().extent(row_range.stream)?.rows.len();
        let stream_bytes = meta.streams().metadata_bytes(row_range.stream, stream_rows as u64);
        bytes += stream_bytes as f64 * row_range.rows.len() as f64 / stream_rows as f64;
    }
    Ok(bytes)
}

/// Returns the compressed sizes of a line page, and of the `metadata` map of its rows.
fn page_bytes(meta: &BlockMeta, page: usize) -> Sizes {
    let pages = &meta.pages;
    let metadata = pages.metadata_key.page_for_row(pages.line.rows(page).start);
    let map_bytes = size(&pages.metadata_key, metadata) + size(&pages.metadata_value, metadata);
    Sizes { lines: size(&pages.line, page) as f64, metadata: map_bytes as f64 }
}

fn timestamp_bytes(meta: &BlockMeta, rows: &Range<u32>) -> f64 {
    let timestamps = &meta.pages.timestamp;
    let mut bytes = 0.0;
    for (page, part) in timestamps.split(rows) {
        let page_bytes = size(timestamps, page) + size(&meta.pages.nanos, page);
        bytes += page_bytes as f64 * part.len() as f64 / timestamps.rows(page).len() as f64;
    }
    bytes
}

fn size(column: &PageLocations, page: usize) -> u64 {
    let range = column.byte_range(page);
    range.end - range.start
}

/// Estimates the uncompressed sizes of the lines and the metadata of `row_range`. Both are positive.
fn raw_weights(meta: &BlockMeta, row_range: &RowRange) -> Result<Sizes> {
    let stream = meta.streams().get(row_range.stream)?;
    let fraction = row_range.rows.len() as f64 / stream.rows.len() as f64;
    Ok(Sizes {
        lines: 1.0 + stream.bytes as f64 * fraction,
        metadata: 1.0 + stream.metadata_bytes as f64 * fraction,
    })
}

/// Returns the compressed sizes of the lines and the metadata of each row range. Both are positive. As in the page, a
/// stream can refer to text of the preceding ones.
fn compressed_weights(decoder: &mut BlockDecoder<'_>, rows: &RowSelection) -> Result<Vec<Sizes>> {
    let mut lines = zstd::Encoder::new(Vec::new(), FAST_ZSTD_LEVEL)?;
    let mut metadata = zstd::Encoder::new(Vec::new(), FAST_ZSTD_LEVEL)?;

    let mut weights = Vec::new();
    for row_range in rows.row_ranges() {
        let mut selection = RowSelection::default();
        selection.push(row_range.stream, row_range.rows.clone());
        decoder.for_each_row(&selection, |row| {
            lines.write_all(row.line)?;
            Ok(metadata.write_all(row.metadata.packed())?)
        })?;
        weights.push(Sizes { lines: take_weight(&mut lines)?, metadata: take_weight(&mut metadata)? });
    }
    Ok(weights)
}

/// Returns one more than the compressed size of what was written since the last call.
fn take_weight(encoder: &mut zstd::Encoder<'_, Vec<u8>>) -> Result<f64> {
    encoder.flush()?;
    let compressed = std::mem::take(encoder.get_mut());
    Ok(1.0 + compressed.len() as f64)
}

/// Scales `weights` to integers that sum to `total`.
fn scale_to(weights: &[f64], total: u64) -> Vec<u64> {
    let sum = weights.iter().sum::<f64>();
    let mut prefix = 0.0;
    let mut assigned = 0;
    let mut scaled = Vec::with_capacity(weights.len());

    // The last prefix equals `sum` exactly, because it adds the same numbers in the same order.
    for weight in weights {
        prefix += weight;
        let scaled_prefix = (prefix / sum * total as f64) as u64;
        scaled.push(scaled_prefix - assigned);
        assigned = scaled_prefix;
    }
    scaled
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;
    use skald_model::{Labels, StreamId};
    use xxhash_rust::xxh3::xxh3_128;

    use super::*;
    use crate::block::BlockOptions;
    use crate::block::BlockWriter;
    use crate::block::tests::fixtures::fetch;

    const SERVICES: [&str; 4] = ["ids", "probes", "random", "requests"];

    fn entry(service: &str, index: u64) -> (String, Labels) {
        let random = |salt: u64| xxh3_128(&(index * 8 + salt).to_le_bytes());
        let line = match service {
            "probes" => "GET /healthz 200 from the kubelet, all dependencies are reachable. ".repeat(6),
            "random" => format!("payload {:032x}{:032x}{:032x}", random(0), random(1), random(2)),
            "requests" => format!("user {} waited {} ms for a response", random(3) % 9000, random(4) % 700),
            _ => "span finished".to_owned(),
        };
        let id = format!("{:032x}", random(5));
        (line, Labels::from_pairs((service == "ids").then_some(("trace_id", id.as_str()))))
    }

    /// Writes `pods` streams of `rows` rows for each service.
    fn write(services: &[&str], pods: u64, rows: u64, options: &BlockOptions) -> Bytes {
        let mut writer = BlockWriter::new(options).unwrap();
        for (service, pod) in services.iter().flat_map(|s| (0..pods).map(move |pod| (*s, pod))) {
            let labels = Labels::from_pairs([("app", service), ("pod", format!("{pod:04}").as_str())]);
            writer.begin_stream(&labels, StreamId(pod)).unwrap();
            for row in 0..rows {
                let (line, metadata) = entry(service, pod * rows + row);
                let timestamp = row * 1_000_000 + row * row * 7919 % 900_000;
                writer.add_row(timestamp as i64, line.as_bytes(), metadata.as_ref()).unwrap();
            }
        }
        writer.finish().unwrap().output.into()
    }

    fn stream_sizes(file: &Bytes) -> Vec<u64> {
        let meta = BlockMeta::parse(file, file.len() as u64).unwrap();
        let plan = StreamSizes::plan(&meta).unwrap();
        plan.compute(&meta, &fetch(file, plan.ranges(&meta)), meta.file_size()).unwrap()
    }

    #[test]
    fn shares_are_close_to_the_sizes_of_services_stored_alone() {
        // All services in one page, many small streams, a few pages each, and pages that are too small to measure.
        for (pods, rows, line_page_bytes) in
            [(1, 300, 256 << 10), (60, 20, 256 << 10), (2, 5000, 256 << 10), (1, 20_000, 16 << 10)]
        {
            let options = BlockOptions { line_page_bytes, ..BlockOptions::default() };
            let file = write(&SERVICES, pods, rows, &options);
            let overhead = write(&["probes"], 1, 1, &options).len();
            let alone = SERVICES.map(|s| (write(&[s], pods, rows, &options).len() - overhead) as f64);
            for (index, sizes) in stream_sizes(&file).chunks(pods as usize).enumerate() {
                let share = sizes.iter().sum::<u64>() as f64 / file.len() as f64;
                let expected = alone[index] / alone.iter().sum::<f64>();
                assert!((share - expected).abs() < 0.05, "{pods}x{rows} {index}: {share} for {expected}");
            }
        }
    }

    #[test]
    fn reads_no_page_that_is_small_or_has_one_stream() {
        let small_pages = BlockOptions { line_page_bytes: 2 << 10, ..BlockOptions::default() };
        for file in
            [write(&SERVICES, 1, 4000, &small_pages), write(&["random"], 1, 10, &BlockOptions::default())]
        {
            let meta = BlockMeta::parse(&file, file.len() as u64).unwrap();
            assert_eq!(StreamSizes::plan(&meta).unwrap().ranges(&meta), []);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn sizes_sum_to_the_file_size(
            pods in 1u64..5, rows in 1u64..40, line_page_bytes in 1usize..9000, row_group_rows in 9usize..500,
        ) {
            let options = BlockOptions { line_page_bytes, row_group_rows, page_rows: 7, ..BlockOptions::default() };
            let file = write(&SERVICES, pods, rows, &options);
            prop_assert_eq!(stream_sizes(&file).iter().sum::<u64>(), file.len() as u64);
        }
    }
}
