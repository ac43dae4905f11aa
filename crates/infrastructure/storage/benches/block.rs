//! Throughput of building, scanning and rewriting blocks, in raw line bytes, against zstd and memmem.
//!
//! The generated lines are deterministic and rich in IDs. `SKALD_BENCH_LINES` names a file to use instead.
//!
//! A `Merge` rewrites a block by re-encoding every row, whereas a `Purge` copies the row groups that lose no
//! rows.
#![expect(clippy::disallowed_methods, reason = "benchmarks may spawn threads and read the system clock")]

use std::hint::black_box;
use std::sync::Arc;

use bytes::Bytes;
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use memchr::memmem::Finder;
use skald_model::line_filter::{LineFilter, Needle};
use skald_model::{
    Digest, EntryHash, Labels, LabelsRef, LinePredicate, Selector, StreamId, TenantId, TimeRange, Verdict,
};
use skald_storage::block::merge::{Merge, MergeOptions, MergeStep, Purge, Rewriter, RowFilter, StreamFilter};
use skald_storage::block::{
    BlockDecoder, BlockMeta, BlockOptions, BlockWriter, FetchedBytes, LINE_INDEXES, LineIndexKeys,
    LoadedIndex, PageProbe, PageSet, PreparedPredicate, RowSelection, ScanBuffers,
};
use zstd_safe::{CCtx, CParameter, DCtx};

const RAW_BYTES: usize = 24_000_000;
const STREAMS: usize = 400;
const PAGE_BYTES: usize = 256 << 10;

/// The timestamps and lines of one stream, stored contiguously as in an ingester.
#[derive(Default)]
struct Lines {
    timestamps: Vec<i64>,
    ends: Vec<usize>,
    data: Vec<u8>,
}

impl Lines {
    fn push(&mut self, timestamp: i64, line: &[u8]) {
        self.timestamps.push(timestamp);
        self.data.extend_from_slice(line);
        self.ends.push(self.data.len());
    }

    fn iter(&self) -> impl Iterator<Item = (i64, &[u8])> {
        let starts = std::iter::once(0).chain(self.ends.iter().copied());
        let spans = starts.zip(&self.ends);
        self.timestamps.iter().copied().zip(spans.map(|(start, end)| &self.data[start..*end]))
    }
}

/// Sorted streams, each with its lines in timestamp order.
struct Corpus {
    streams: Vec<(Labels, StreamId, Lines)>,
    raw_bytes: u64,
    rows: u64,
}

impl Corpus {
    fn new() -> Self {
        let lines = match std::env::var("SKALD_BENCH_LINES") {
            Ok(path) => file_lines(&path),
            Err(_) => generated_lines(),
        };
        let tenant = TenantId::new("bench").expect("tenant ID is valid");
        let mut streams: Vec<_> = (0..STREAMS)
            .map(|i| {
                let app = format!("app-{:02}", i / 20);
                let pod = format!("pod-{i:04}");
                let labels =
                    Labels::from_pairs([("app", app.as_str()), ("cluster", "c1"), ("pod", pod.as_str())]);
                let id = StreamId::new(&tenant, labels.as_ref());
                (labels, id, Lines::default())
            })
            .collect();
        let mut rng = XorShift(7);
        let mut timestamp = 1_750_000_000_000_000_000;
        let raw_bytes = lines.iter().map(|l| l.len() as u64).sum();
        let rows = lines.len() as u64;
        for (i, line) in lines.into_iter().enumerate() {
            timestamp += (rng.next() % 40_000_000) as i64;
            // Skewed distribution: most streams are small, a few are large. Each stream has one line format.
            let stream = (rng.next() % STREAMS as u64 * (rng.next() % STREAMS as u64)) as usize / STREAMS;
            // Line `i` has format `i % 4`, and goes to a stream with the same remainder.
            streams[stream / 4 * 4 + i % 4].2.push(timestamp, &line);
        }
        streams.sort_by(|a, b| (&a.0, a.1).cmp(&(&b.0, b.1)));
        Self { streams, raw_bytes, rows }
    }

    fn lines(&self) -> impl Iterator<Item = (i64, &[u8])> {
        self.streams.iter().flat_map(|s| s.2.iter())
    }

    fn block(&self, options: &BlockOptions) -> Vec<u8> {
        let mut writer = BlockWriter::new(options).expect("options are valid");
        for (labels, id, lines) in &self.streams {
            writer.begin_stream(labels, *id).expect("streams in order");
            for (timestamp, line) in lines.iter() {
                writer.add_row(timestamp, line, LabelsRef::EMPTY).expect("rows in order");
            }
        }
        writer.finish().expect("failed to finish block").output
    }

    /// Splits the lines into pages. Each page is its data and its line lengths.
    fn pages(&self) -> Vec<(Vec<u8>, Vec<u32>)> {
        let mut pages = vec![(vec![], vec![])];
        for (_, line) in self.lines() {
            if pages.last().is_some_and(|p: &(Vec<u8>, Vec<u32>)| p.0.len() + line.len() > PAGE_BYTES) {
                pages.push((vec![], vec![]));
            }
            if let Some((data, lengths)) = pages.last_mut() {
                data.extend_from_slice(line);
                lengths.push(line.len() as u32);
            }
        }
        pages
    }
}

fn file_lines(path: &str) -> Vec<Vec<u8>> {
    let content = std::fs::read(path).expect("failed to read SKALD_BENCH_LINES");
    let mut bytes = 0;
    let lines = content.split(|b| *b == b'\n').take_while(|l| {
        bytes += l.len();
        bytes <= RAW_BYTES
    });
    lines.map(|l| String::from_utf8_lossy(l).into_owned().into_bytes()).collect()
}

fn generated_lines() -> Vec<Vec<u8>> {
    const PATHS: [&str; 6] =
        ["/api/v1/orders", "/api/v1/carts/items", "/healthz", "/login", "/static/app.js", "/api/v2/search"];
    let mut rng = XorShift(1);
    let mut out = vec![];
    let mut bytes = 0;
    while bytes < RAW_BYTES {
        let a = rng.next();
        let b = rng.next();
        let c = rng.next();
        let trace = u128::from(a) << 64 | u128::from(b);
        let path = PATHS[(c % 6) as usize];
        let ms = c >> 8 & 0xfff;
        let status = [200, 200, 200, 201, 304, 404, 500][(c >> 20) as usize % 7];
        // `Corpus::new` routes each of the four formats to its own streams.
        let line = match out.len() % 4 {
            0 => format!(
                r#"{{"level":"info","msg":"request completed","method":"GET","path":"{path}","status":{status},"duration_ms":{ms},"trace_id":"{trace:032x}","span_id":"{:016x}","user_id":{}}}"#,
                a ^ b,
                c >> 40
            ),
            1 => format!(
                r#"10.{}.{}.{} - - "GET {path}?q={} HTTP/1.1" {status} {} "-" "Mozilla/5.0 (X11; Linux x86_64)" rt=0.{ms} id={trace:032x}"#,
                a & 255,
                b & 255,
                c & 255,
                a >> 50,
                b >> 48
            ),
            2 => format!(
                "level=warn component=billing msg=\"retrying payment\" attempt={} order={:012x} amount={}.{} duration={ms}ms",
                a % 5,
                b >> 16,
                c >> 50,
                a & 63
            ),
            _ => format!(
                "ERROR [worker-{}] c.a.c.JobRunner - job {:08x} failed: java.lang.IllegalStateException: queue is full\n\tat com.acme.Queue.put(Queue.java:{})\n\tat com.acme.JobRunner.run(JobRunner.java:{})",
                a % 16,
                b >> 32,
                c % 300,
                a >> 55
            ),
        };
        bytes += line.len();
        out.push(line.into_bytes());
    }
    out
}

/// xorshift64* RNG, which generates the same lines on every platform.
struct XorShift(u64);

impl XorShift {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }
}

fn contains(needle: &str) -> PreparedPredicate {
    let all = vec![LineFilter::Contains(Needle::new(needle.as_bytes()))];
    PreparedPredicate::new(&LinePredicate { all })
}

/// Measures compression, search and hashing alone, which bound the throughput of the other benchmarks.
fn baselines(c: &mut Criterion, corpus: &Corpus) {
    let mut group = c.benchmark_group("limits");
    group.throughput(Throughput::Bytes(corpus.raw_bytes)).sample_size(10);
    let pages = corpus.pages();
    let mut context = CCtx::create();
    context.set_parameter(CParameter::CompressionLevel(1)).expect("level 1 is valid");
    let mut buffer = vec![0; 2 * PAGE_BYTES];
    let mut compress = || -> Vec<Vec<u8>> {
        let compress_page = |(data, _): &(Vec<u8>, Vec<u32>)| {
            let n = context.compress2(&mut buffer[..], data).expect("buffer is large enough");
            buffer[..n].to_vec()
        };
        pages.iter().map(compress_page).collect()
    };
    group.bench_function("zstd 1, compress", |b| b.iter(&mut compress));
    let compressed = compress();
    let mut context = DCtx::create();
    group.bench_function("zstd 1, decompress", |b| {
        b.iter(|| {
            for page in &compressed {
                context.decompress(&mut buffer[..], page).expect("valid zstd frame");
            }
        });
    });
    let finder = Finder::new("no such text");
    group.bench_function("memmem", |b| {
        b.iter(|| pages.iter().filter_map(|(data, _)| finder.find(data)).count());
    });
    group.bench_function("hash entries", |b| {
        b.iter(|| {
            let mut digest = Digest::default();
            corpus.lines().for_each(|(t, l)| digest.add(EntryHash::new(t, l, LabelsRef::EMPTY)));
            digest
        });
    });
    group.finish();
}

fn build(c: &mut Criterion, corpus: &Corpus) {
    let mut group = c.benchmark_group("build");
    group.throughput(Throughput::Bytes(corpus.raw_bytes)).sample_size(10);
    let options = BlockOptions::default();
    group.bench_function("block", |b| b.iter(|| corpus.block(&options)));
    group.finish();
}

struct OpenBlock {
    meta: BlockMeta,
    fetched: FetchedBytes,
    indexes: Vec<LoadedIndex>,
}

impl OpenBlock {
    fn load_indexes(&self) -> Vec<LoadedIndex> {
        let locations = LINE_INDEXES.iter().filter_map(|kind| kind.locate(self.meta.sections()));
        locations.map(|location| location.load(&self.fetched).expect("valid line index")).collect()
    }

    /// Returns the pages that the line indexes cannot prune, or `None` for all pages.
    fn probe(&self, keys: &LineIndexKeys) -> Option<PageSet> {
        let mut probe = PageProbe::new(keys);
        self.indexes.iter().for_each(|index| probe.apply(keys, index, &self.fetched));
        probe.pages()
    }

    fn select_all(&self) -> RowSelection {
        let streams = self.meta.streams().select(&Selector::default(), TimeRange::ALL);
        RowSelection::for_streams(&self.meta, &streams.expect("valid block"), TimeRange::ALL)
            .expect("valid block")
    }

    /// Returns the number of matching lines.
    fn scan(&self, predicate: &PreparedPredicate, buffers: &mut ScanBuffers) -> u64 {
        let mut selection = self.select_all();
        if let Some(pages) = self.probe(predicate.keys()) {
            selection.retain_pages(&self.meta, &pages, |_| true);
        }
        let mut decoder = BlockDecoder::new(&self.meta, &self.fetched, buffers);
        let search =
            |(page, part)| decoder.search_page(page, &part, predicate).expect("valid block").row_count();
        selection.split_by_page(&self.meta).into_iter().map(search).sum()
    }
}

fn read(c: &mut Criterion, corpus: &Corpus) {
    let file = Bytes::from(corpus.block(&BlockOptions::default()));
    let meta = BlockMeta::parse(&file, file.len() as u64).expect("valid block");
    let footer = file.slice(meta.tail_offset() as usize..);
    let mut block = OpenBlock { meta, fetched: FetchedBytes::from_file(file.clone()), indexes: Vec::new() };
    block.indexes = block.load_indexes();
    let mut buffers = ScanBuffers::default();

    let mut group = c.benchmark_group("read");
    group.throughput(Throughput::Bytes(corpus.raw_bytes)).sample_size(10);
    for needle in ["no such text", "IllegalState", "GET", "aaaaaaaabbbbbbbbcccccccc12345678", ""] {
        let predicate = contains(needle);
        group.bench_function(format!("scan for {needle:?}"), |b| {
            b.iter(|| block.scan(&predicate, &mut buffers));
        });
    }
    let all = block.select_all();
    let mut timestamps = Vec::new();
    let mut lengths = Vec::new();
    assert_eq!(all.row_count(), corpus.rows);
    let mut decoder = BlockDecoder::new(&block.meta, &block.fetched, &mut buffers);
    group.bench_function("timestamps", |b| {
        b.iter(|| decoder.read_timestamps(&all, 0, black_box(&mut timestamps)).expect("valid block"));
    });
    group.bench_function("line lengths", |b| {
        b.iter(|| decoder.read_line_lengths(&all, 0, black_box(&mut lengths)).expect("valid block"));
    });
    group.finish();

    let mut group = c.benchmark_group("index");
    group.bench_function("parse footer", |b| {
        b.iter(|| BlockMeta::parse(&footer, file.len() as u64).expect("valid block"));
    });
    group.bench_function("load line indexes", |b| b.iter(|| block.load_indexes()));
    for (name, needle) in [
        ("an id", "aaaaaaaabbbbbbbbcccccccc12345678"),
        ("words", "Connection refused"),
        ("an IP address", "10.1.2.3"),
    ] {
        let predicate = contains(needle);
        group.bench_function(format!("probe a block for {name}"), |b| {
            b.iter(|| block.probe(predicate.keys()));
        });
    }
    group.finish();
}

/// Runs a single-block rewrite to completion from memory. Returns the output size in bytes.
fn run_rewrite(rewriter: &mut dyn Rewriter, file: &Bytes) -> usize {
    let fetched = FetchedBytes::from_file(file.clone());
    let size = file.len() as u64;
    let mut bytes = 0;
    loop {
        match rewriter.step().expect("valid block") {
            MergeStep::Open { input } => {
                let meta = BlockMeta::parse_fetched(&fetched, size).expect("valid block");
                rewriter.supply_meta(input, meta);
            }
            MergeStep::Fetch { input, .. } => rewriter.supply_bytes(input, fetched.clone()),
            MergeStep::Output(part) => bytes += part.len(),
            MergeStep::Done => return bytes,
            MergeStep::BlockFinished(_) | MergeStep::Unchanged { .. } => {}
        }
    }
}

/// Measures the cost of removing rows from a block of about 30 row groups.
fn rewrite(c: &mut Criterion, corpus: &Corpus) {
    let block = BlockOptions { row_group_rows: 4096, ..BlockOptions::default() };
    let file = Bytes::from(corpus.block(&block));
    let options = MergeOptions {
        block,
        fields: None,
        range: TimeRange::ALL,
        target_bytes: 128 << 20,
        fetch_bytes: 1 << 20,
        output_bytes: 8 << 20,
        max_writer_bytes: 96 << 20,
    };
    let run_purge = |keep: StreamFilter| {
        let fetched = FetchedBytes::from_file(file.clone());
        let size = file.len() as u64;
        // `u64::MAX` loads the line indexes whatever their size, and `true` lets the purge skip writing if it
        // removes no rows.
        let meta = BlockMeta::parse_for_copy(&fetched, size, u64::MAX).expect("valid block");
        let mut purge = Purge::new(meta, keep, true, &options).expect("line indexes are loaded");
        run_rewrite(&mut *purge, &file)
    };
    let mut group = c.benchmark_group("rewrite");
    group.throughput(Throughput::Bytes(corpus.raw_bytes)).sample_size(10);
    group.bench_function("full rewrite", |b| {
        b.iter(|| {
            let keep: StreamFilter = Box::new(|_, _, _| Verdict::Keep);
            // The merge has one sorted run, which consists of input 0.
            run_rewrite(&mut Merge::new(vec![vec![0]], vec![keep], options.clone()), &file)
        });
    });
    group.bench_function("delete one stream", |b| {
        b.iter(|| {
            run_purge(Box::new(|labels, _, _| match labels.get("pod") {
                Some("pod-0007") => Verdict::Drop,
                _ => Verdict::Keep,
            }))
        });
    });
    let id = "aaaaaaaabbbbbbbbcccccccc12345678";
    let keys = Arc::new(contains(id).keys().clone());
    group.bench_function("delete an absent ID", |b| {
        b.iter(|| {
            let finder = Finder::new(id).into_owned();
            let keys = keys.clone();
            let keep: StreamFilter = Box::new(move |_, _, _| {
                let finder = finder.clone();
                let test = RowFilter::new(move |_, line, _| finder.find(line).is_none());
                Verdict::Check(test.with_removal_keys(Some(vec![keys.clone()])))
            });
            run_purge(keep)
        });
    });
    group.finish();
}

fn all(c: &mut Criterion) {
    let corpus = Corpus::new();
    baselines(c, &corpus);
    build(c, &corpus);
    read(c, &corpus);
    rewrite(c, &corpus);
}

criterion_group!(benches, all);
criterion_main!(benches);
