//! Encodes query statistics in Loki's format. Statistics that Skald does not track are reported as 0.
//!
//! Skald's blocks are reported as Loki's chunks, and entries in ingester memory as head
//! chunks.

use std::io::{self, Write as _};

use skald_model::{CacheStats, Explain, QueryStats};

use super::json;
use super::responder::Responder;

/// How much the statistics of a response say.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StatsDetail {
    /// Only what Loki's format has.
    Totals,
    /// Also the executed plan.
    WithPlan,
}

impl Responder {
    /// Appends `"stats":{…}`, without what the request's label policy withholds. No response gets statistics in
    /// another way.
    pub(crate) fn write_stats(&self, out: &mut Vec<u8>, stats: &QueryStats, detail: StatsDetail) {
        if self.policy.is_unrestricted() {
            return write(out, stats, detail);
        }

        // Streams share blocks, pages and indexes. What a query pruned or read would therefore reveal whether a
        // hidden stream has a label value or a search term.
        let QueryStats { entries_returned, exec_seconds, queue_seconds, .. } = *stats;
        write(
            out,
            &QueryStats { entries_returned, exec_seconds, queue_seconds, ..QueryStats::default() },
            detail,
        );
    }
}

fn write(out: &mut Vec<u8>, stats: &QueryStats, detail: StatsDetail) {
    write_sections(out, stats, detail).expect("writing to a vector cannot fail");
}

fn write_sections(out: &mut Vec<u8>, stats: &QueryStats, detail: StatsDetail) -> io::Result<()> {
    out.write_all(b"\"stats\":{")?;
    write_summary(out, stats)?;
    write_querier(out, stats)?;
    write_ingester(out, stats)?;
    write_caches(out, stats)?;
    write_index(out, stats)?;
    if detail == StatsDetail::WithPlan {
        write_explain(out, &stats.explain)?;
    }
    out.write_all(b"}")
}

fn write_summary(out: &mut Vec<u8>, stats: &QueryStats) -> io::Result<()> {
    let bytes = stats.block_bytes + stats.head_bytes + stats.structured_metadata_bytes;
    let lines = stats.block_lines + stats.head_lines;

    write!(
        out,
        "\"summary\":{{\"bytesProcessedPerSecond\":{},\"linesProcessedPerSecond\":{},\"totalBytesProcessed\":{bytes},\
         \"totalLinesProcessed\":{lines},\"execTime\":{},\"queueTime\":{},\"subqueries\":{},\
         \"totalEntriesReturned\":{},\"splits\":{},\"shards\":0,\"totalPostFilterLines\":{},\
         \"totalStructuredMetadataBytesProcessed\":{}}},",
        per_second(bytes, stats.exec_seconds),
        per_second(lines, stats.exec_seconds),
        finite_or_zero(stats.exec_seconds),
        finite_or_zero(stats.queue_seconds),
        stats.subqueries,
        stats.entries_returned,
        stats.subqueries,
        stats.post_filter_lines,
        stats.structured_metadata_bytes,
    )
}

fn write_querier(out: &mut Vec<u8>, stats: &QueryStats) -> io::Result<()> {
    let blocks = StoreStats {
        chunk_refs: stats.blocks + stats.blocks_pruned,
        chunks_downloaded: stats.blocks,
        head: Scanned::default(),
        decompressed: Scanned { bytes: stats.block_bytes, lines: stats.block_lines },
        compressed_bytes: stats.compressed_bytes,
        duplicates: stats.duplicates,
        post_filter_lines: stats.post_filter_lines,
        metadata_bytes: stats.structured_metadata_bytes,
    };

    out.write_all(b"\"querier\":{")?;
    write_store(out, &blocks)?;
    out.write_all(b"},")
}

fn write_ingester(out: &mut Vec<u8>, stats: &QueryStats) -> io::Result<()> {
    write!(
        out,
        "\"ingester\":{{\"totalReached\":{},\"totalChunksMatched\":0,\"totalBatches\":0,\"totalLinesSent\":0,",
        stats.ingesters
    )?;

    let head = Scanned { bytes: stats.head_bytes, lines: stats.head_lines };
    write_store(out, &StoreStats { head, ..StoreStats::default() })?;
    out.write_all(b"},")
}

fn write_index(out: &mut Vec<u8>, stats: &QueryStats) -> io::Result<()> {
    write!(
        out,
        ",\"index\":{{\"totalChunks\":{},\"postFilterChunks\":{},\"shardsDuration\":0,\"usedBloomFilters\":false,\
         \"totalStreams\":{},\"chunkRefsLookupTime\":0,\"bloomFilterTime\":0}}",
        stats.blocks + stats.blocks_pruned,
        stats.blocks,
        stats.streams,
    )
}

/// Appends `"cache":{…}`. Each of Skald's caches is reported under the name of the closest cache in Loki. The
/// page cache holds Parquet pages, and the section cache holds the footers and indexes of blocks.
fn write_caches(out: &mut Vec<u8>, stats: &QueryStats) -> io::Result<()> {
    let used = [("chunk", stats.page_cache), ("index", stats.section_cache), ("result", stats.results_cache)];
    let unused =
        ["statsResult", "volumeResult", "seriesResult", "labelResult", "instantMetricResult", "logResult"];
    let caches = used.into_iter().chain(unused.map(|name| (name, CacheStats::default())));

    out.write_all(b"\"cache\":{")?;
    for (i, (name, CacheStats { requested, found })) in caches.enumerate() {
        write!(
            out,
            "{}\"{name}\":{{\"entriesFound\":{found},\"entriesRequested\":{requested},\"entriesStored\":0,\
             \"bytesReceived\":0,\"bytesSent\":0,\"requests\":{requested},\"downloadTime\":0,\
             \"queryLengthServed\":0}}",
            separator(i),
        )?;
    }
    out.write_all(b"}")
}

/// Appends `,"explain":{"steps":[…],"rejections":[…]}`.
///
/// A step is one part of query execution, such as an index lookup or a scan of lines. `steps` lists the work
/// done by each step that ran. A rejection names a cheaper step that could not be used, with the reason and
/// the number of blocks affected.
fn write_explain(out: &mut Vec<u8>, explain: &Explain) -> io::Result<()> {
    out.write_all(b",\"explain\":{\"steps\":[")?;
    for (i, (step, stats)) in explain.steps.iter().enumerate() {
        write!(
            out,
            "{}{{\"step\":\"{}\",\"blocks\":{},\"pages\":{},\"rows\":{},\"bytes\":{},\"seconds\":{}}}",
            separator(i),
            step.name(),
            stats.blocks,
            stats.pages,
            stats.rows,
            stats.bytes,
            finite_or_zero(stats.seconds),
        )?;
    }

    out.write_all(b"],\"rejections\":[")?;
    for (i, rejection) in explain.rejections.iter().enumerate() {
        write!(out, "{}{{\"step\":\"{}\",\"reason\":", separator(i), rejection.step.name())?;
        json::write_string(out, &rejection.reason);
        write!(out, ",\"blocks\":{}}}", rejection.blocks)?;
    }
    out.write_all(b"]}")
}

fn separator(index: usize) -> &'static str {
    if index > 0 { "," } else { "" }
}

fn per_second(count: u64, seconds: f64) -> u64 {
    if seconds > 0.0 { (count as f64 / seconds) as u64 } else { 0 }
}

/// JSON cannot represent NaN or infinity.
fn finite_or_zero(seconds: f64) -> f64 {
    if seconds.is_finite() { seconds } else { 0.0 }
}

/// Loki's `store` section: statistics for reading blocks (querier) or unflushed entries (ingester).
#[derive(Default)]
struct StoreStats {
    chunk_refs: u64,
    chunks_downloaded: u64,
    /// What was read from memory.
    head: Scanned,
    /// What was decompressed from blocks.
    decompressed: Scanned,
    compressed_bytes: u64,
    duplicates: u64,
    post_filter_lines: u64,
    metadata_bytes: u64,
}

#[derive(Default)]
struct Scanned {
    bytes: u64,
    lines: u64,
}

fn write_store(out: &mut Vec<u8>, stats: &StoreStats) -> io::Result<()> {
    write!(
        out,
        "\"store\":{{\"totalChunksRef\":{},\"totalChunksDownloaded\":{},\"chunksDownloadTime\":0,\
         \"queryReferencedStructuredMetadata\":false,\"chunk\":{{\"headChunkBytes\":{},\"headChunkLines\":{},\
         \"decompressedBytes\":{},\"decompressedLines\":{},\"compressedBytes\":{},\"totalDuplicates\":{},\
         \"postFilterLines\":{},\"headChunkStructuredMetadataBytes\":0,\
         \"decompressedStructuredMetadataBytes\":{}}},\"chunkRefsFetchTime\":0,\"congestionControlLatency\":0,\
         \"pipelineWrapperFilteredLines\":0}}",
        stats.chunk_refs,
        stats.chunks_downloaded,
        stats.head.bytes,
        stats.head.lines,
        stats.decompressed.bytes,
        stats.decompressed.lines,
        stats.compressed_bytes,
        stats.duplicates,
        stats.post_filter_lines,
        stats.metadata_bytes,
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skald_model::{Step, StepStats};

    use super::*;

    fn encode(stats: &QueryStats, detail: StatsDetail) -> Value {
        let mut out = b"{".to_vec();
        write(&mut out, stats, detail);
        out.push(b'}');
        serde_json::from_slice(&out).unwrap()
    }

    #[test]
    fn writes_loki_stats_fields() {
        let stats = QueryStats {
            block_bytes: 1000,
            head_bytes: 24,
            block_lines: 9,
            exec_seconds: 0.5,
            blocks: 2,
            blocks_pruned: 3,
            page_cache: CacheStats { requested: 9, found: 8 },
            section_cache: CacheStats { requested: 7, found: 6 },
            results_cache: CacheStats { requested: 5, found: 4 },
            ..QueryStats::default()
        };
        let v = encode(&stats, StatsDetail::Totals);
        let field =
            |path: &str| v.pointer(&format!("/stats/{path}")).unwrap_or_else(|| panic!("{path}")).clone();
        assert_eq!(field("summary/totalBytesProcessed"), 1024);
        assert_eq!(field("summary/bytesProcessedPerSecond"), 2048);
        assert_eq!(field("summary/execTime"), 0.5);
        assert_eq!(field("querier/store/chunk/decompressedBytes"), 1000);
        assert_eq!(field("ingester/store/chunk/headChunkBytes"), 24);
        assert_eq!(field("cache/logResult/requests"), 0);
        assert_eq!(field("index/totalChunks"), 5);
        for (cache, requested, found) in [("chunk", 9, 8), ("index", 7, 6), ("result", 5, 4)] {
            assert_eq!(field(&format!("cache/{cache}/entriesRequested")), requested);
            assert_eq!(field(&format!("cache/{cache}/entriesFound")), found);
        }
    }

    #[test]
    fn writes_steps_and_rejections() {
        let mut stats = QueryStats::default();
        *stats.explain.step(Step::Lines) = StepStats { blocks: 1, pages: 2, rows: 3, bytes: 4, seconds: 0.5 };
        stats.explain.step(Step::DeltaLog).seconds = f64::NAN;
        // Each call rejects a step for one block. `Columns` would read Parquet columns instead of lines, and
        // `Rollup` would use precomputed counts.
        stats.explain.reject(Step::Columns, "field \"a\" has no column");
        stats.explain.reject(Step::Rollup, "disabled");
        let expected = json!({
            "steps": [
                {"step": "delta_log", "blocks": 0, "pages": 0, "rows": 0, "bytes": 0, "seconds": 0},
                {"step": "lines", "blocks": 1, "pages": 2, "rows": 3, "bytes": 4, "seconds": 0.5},
            ],
            "rejections": [
                {"step": "rollup", "reason": "disabled", "blocks": 1},
                {"step": "columns", "reason": "field \"a\" has no column", "blocks": 1},
            ],
        });
        assert_eq!(encode(&stats, StatsDetail::WithPlan)["stats"]["explain"], expected);
    }
}
