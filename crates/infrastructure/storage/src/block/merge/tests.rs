//! Model-based tests of merges. The model is the sorted, deduplicated list of all retained input rows.
//!
//! A `Purge` is a faster rewrite of a single block that copies the row groups that lose no rows.

mod purge;

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;
use skald_model::Selector;

use super::*;
use crate::block::format::ROLLUP;
use crate::block::tests::fixtures::*;
use crate::block::{BlockSummary, BlockWriter, Compression, scan_all};

impl Default for MergeOptions {
    fn default() -> Self {
        Self {
            block: BlockOptions::default(),
            fields: None,
            range: TimeRange::ALL,
            target_bytes: 128 << 20,
            fetch_bytes: 1 << 20,
            output_bytes: 8 << 20,
            max_writer_bytes: 96 << 20,
        }
    }
}

/// Stream, timestamp, line and structured metadata.
type Row = (u8, i64, String, Labels);

/// The output files of a rewrite, their descriptions, and the statistics.
type Rewritten = (Vec<Bytes>, Vec<MergedBlock>, MergeStats);

fn labels(stream: u8) -> Labels {
    // Covers a label value that is a prefix of another, and a label that only some streams have.
    match stream {
        0 => Labels::from_pairs([("app", "a")]),
        1 => Labels::from_pairs([("app", "a"), ("pod", "1")]),
        2 => Labels::from_pairs([("app", "ab")]),
        n => Labels::from_pairs([("app", "b"), ("pod", &*n.to_string())]),
    }
}

fn write_block(rows: &[Row], options: &BlockOptions) -> (Bytes, BlockSummary) {
    let mut writer = BlockWriter::new(options).unwrap();
    writer.enable_field_columns(field_options());
    let mut last = None;
    for (stream, ts, line, metadata) in rows {
        if last.replace(*stream) != Some(*stream) {
            writer.begin_stream(&labels(*stream), StreamId(u64::from(*stream) << 62)).unwrap();
        }
        writer.add_row(*ts, line.as_bytes(), metadata.as_ref()).unwrap();
    }
    let finished = writer.finish().unwrap();
    (finished.output.into(), finished.summary)
}

fn read_rows(file: &Bytes) -> Vec<Row> {
    let meta = BlockMeta::parse(file, file.len() as u64).unwrap();
    let streams: Vec<u32> = (0..meta.streams().len() as u32).collect();
    assert_eq!(meta.streams().select(&Selector::default(), TimeRange::ALL).unwrap(), streams);
    let mut rows = Vec::new();
    let visit = |r: crate::block::Row<'_>| {
        let stream_labels = meta.streams().get(r.stream).unwrap().labels;
        let stream = (0..8).find(|n| labels(*n) == stream_labels).unwrap();
        rows.push((stream, r.timestamp, String::from_utf8(r.line.to_vec()).unwrap(), r.metadata.to_owned()));
    };
    scan_all(&meta, file.clone(), visit).unwrap();
    rows
}

/// Merges `sorted_runs`, applying `keep` to every stream.
fn merge(
    sorted_runs: &[Vec<Bytes>],
    keep: impl Fn(LabelsRef<'_>) -> Verdict<RowFilter> + Send + Clone + 'static,
    options: MergeOptions,
) -> Rewritten {
    let files: Vec<Bytes> = sorted_runs.iter().flatten().cloned().collect();
    let mut indexes = 0..files.len();
    let input_runs = sorted_runs.iter().map(|r| indexes.by_ref().take(r.len()).collect()).collect();
    let filters = files.iter().map(|_| {
        let keep = keep.clone();
        Box::new(move |labels: LabelsRef<'_>, first, last| {
            assert!(first <= last);
            keep(labels)
        }) as StreamFilter
    });
    drive(&mut Merge::new(input_runs, filters.collect(), options), &files)
}

/// Drives a rewriter to completion, supplying only the bytes that it requests.
fn drive(rewriter: &mut dyn Rewriter, files: &[Bytes]) -> Rewritten {
    let mut out = Vec::new();
    let mut blocks = Vec::new();
    let mut buffer = Vec::new();
    loop {
        match rewriter.step().unwrap() {
            MergeStep::Open { input } => {
                let file = &files[input];
                let size = files[input].len() as u64;
                let mut fetched = FetchedBytes::new();
                let mut meta = loop {
                    match BlockMeta::parse_fetched(&fetched, size) {
                        Ok(meta) => break meta,
                        Err(Error::NotFetched { start, end }) => {
                            fetched.insert(start, file.slice(start as usize..end as usize));
                        }
                        Err(e) => panic!("{e}"),
                    }
                };
                meta.compression = Compression::Strong;
                rewriter.supply_meta(input, meta);
            }
            MergeStep::Fetch { input, ranges } => {
                let mut fetched = FetchedBytes::new();
                for r in ranges {
                    fetched.insert(r.start, files[input].slice(r.start as usize..r.end as usize));
                }
                rewriter.supply_bytes(input, fetched);
            }
            MergeStep::Output(bytes) => buffer.extend(bytes),
            MergeStep::BlockFinished(block) => {
                blocks.push(*block);
                out.push(Bytes::from(std::mem::take(&mut buffer)));
            }
            MergeStep::Unchanged { .. } => assert!(out.is_empty() && buffer.is_empty()),
            MergeStep::Done => break,
        }
    }
    assert!(buffer.is_empty());
    (out, blocks, rewriter.stats())
}

/// Returns the sorted, deduplicated rows of `inputs`, which are ordered oldest first.
fn model(inputs: &[Vec<Row>]) -> Vec<Row> {
    let mut all: Vec<Row> = inputs.iter().flatten().cloned().collect();
    all.sort_by_key(|r| (r.0, r.1));
    let mut seen = BTreeSet::new();
    all.retain(|r| seen.insert((r.0, r.1, r.2.clone(), r.3.packed().to_vec())));
    all
}

fn arb_row() -> impl Strategy<Value = Row> {
    let metadata = prop_oneof![3 => Just(Labels::empty()), 1 => "[xy]|trace000[0-9]".prop_map(|v| Labels::from_pairs([("m", v.as_str())]))];
    // Few distinct timestamps and lines produce many duplicates. The wider range adds long sequences.
    let ts = prop_oneof![0i64..6, 0i64..400];
    (0u8..6, ts, "(a|b|id=[0-9a-f]{8}|one two| ip=10[.]0[.][0-9][.]1 exp_4[0-9] ){0,2}", metadata)
        .prop_map(|(s, ts, line, m)| (s, ts * 999, line, m))
}

fn arb_block() -> impl Strategy<Value = Vec<Row>> {
    proptest::collection::vec(arb_row(), 1..60).prop_map(|mut rows| {
        rows.sort_by_key(|r| (r.0, r.1));
        rows
    })
}

fn arb_options() -> impl Strategy<Value = MergeOptions> {
    let block =
        (20usize..300, 1usize..12, 3usize..40).prop_map(|(line_page_bytes, page_rows, row_group_rows)| {
            BlockOptions { line_page_bytes, page_rows, row_group_rows, ..BlockOptions::default() }
        });
    let range = prop_oneof![
        2 => Just(TimeRange::ALL),
        1 => (0i64..400, 1i64..400).prop_map(|(a, b)| TimeRange::new(a * 999, (a + b) * 999)),
    ];
    (block, range, 0u64..4000, 1usize..2000, prop_oneof![Just(1u64 << 20), 200u64..3000]).prop_map(
        |(block, range, fetch_bytes, output_bytes, target_bytes)| MergeOptions {
            fields: Some(field_options()),
            block,
            range,
            target_bytes,
            fetch_bytes,
            output_bytes,
            max_writer_bytes: usize::MAX,
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// The result depends neither on how rows are distributed over blocks nor on the fetch size.
    #[test]
    fn merge_matches_model(
        inputs in proptest::collection::vec(arb_block(), 1..6), options in arb_options(),
        dropped_stream in 0u8..9, filtered_stream in 0u8..9,
    ) {
        let keep = move |l: LabelsRef<'_>| {
            let stream = (0..8).find(|n| labels(*n).as_ref() == l).unwrap();
            if stream == dropped_stream {
                Verdict::Drop
            } else if stream == filtered_stream {
                Verdict::Check(RowFilter::new(|ts, line, _| ts % 2 == 0 || line.starts_with(b"a")))
            } else {
                Verdict::Keep
            }
        };
        let files: Vec<_> = inputs.iter().map(|rows| vec![write_block(rows, &options.block).0]).collect();
        let range = options.range;
        let (files, blocks, stats) = merge(&files, keep, options);
        let merged: Vec<Row> = files.iter().flat_map(read_rows).collect();
        let is_retained = |r: &Row| {
            range.contains(r.1) && r.0 != dropped_stream
                && (r.0 != filtered_stream || r.1 % 2 == 0 || r.2.starts_with('a'))
        };
        let mut expected = model(&inputs);
        expected.retain(is_retained);
        prop_assert_eq!(&merged, &expected);
        prop_assert_eq!(stats.rows_written as usize, expected.len());
        prop_assert_eq!(stats.rows_read, stats.rows_written + stats.duplicates + stats.removed);
        let retained = inputs.iter().flatten().filter(|r| is_retained(r)).count();
        prop_assert_eq!(stats.duplicates as usize, retained - expected.len());
        // Summaries are correct, and rows with the same stream and timestamp are never split across blocks.
        for (file, block) in files.iter().zip(&blocks) {
            let (_, summary) = write_block(&read_rows(file), &BlockOptions::default());
            prop_assert_eq!(&block.summary.digest, &summary.digest);
            prop_assert_eq!(&block.summary.label_values, &summary.label_values);
            prop_assert_eq!(block.summary.file_size, file.len() as u64);
            prop_assert!(block.summary.sections.get(ROLLUP).is_some());
            assert_sections_match_rows(file);
        }
        let bounds: Vec<_> = files.iter().map(|f| { let r = read_rows(f); let (a, b) = (&r[0], &r[r.len() - 1]); ((a.0, a.1), (b.0, b.1)) }).collect();
        prop_assert!(bounds.windows(2).all(|w| w[0].1 < w[1].0), "{:?}", bounds);
    }

    /// The output blocks of one merge can be merged again as a sorted run.
    #[test]
    fn sorted_run_merges_like_single_block(
        older_rows in arb_block(), newer_rows in arb_block(), options in arb_options(), target in 200u64..2000,
    ) {
        let split_options = MergeOptions { target_bytes: target, range: TimeRange::ALL, ..options.clone() };
        let keep_all = |_: LabelsRef<'_>| Verdict::Keep;
        let (sorted_run, ..) = merge(&[vec![write_block(&older_rows, &options.block).0]], keep_all, split_options);
        let newer = vec![write_block(&newer_rows, &options.block).0];
        let range = options.range;
        let (files, ..) = merge(&[sorted_run, newer], keep_all, options);
        let merged: Vec<Row> = files.iter().flat_map(read_rows).collect();
        let mut expected = model(&[older_rows, newer_rows]);
        expected.retain(|r| range.contains(r.1));
        prop_assert_eq!(merged, expected);
    }
}

#[test]
fn deduplicates_equal_timestamps_in_order() {
    let row = |n: usize| (0, 5, format!("line {n}"), Labels::empty());
    let even: Vec<Row> = (0..300).step_by(2).map(row).collect();
    let all: Vec<Row> = (0..300).map(row).collect();
    let files = [&even, &all].map(|rows| vec![write_block(rows, &BlockOptions::default()).0]).to_vec();
    let (files, _, stats) = merge(&files, |_| Verdict::Keep, MergeOptions::default());
    assert_eq!((stats.rows_written, stats.duplicates), (300, 150));
    assert_eq!(read_rows(&files[0]), model(&[even, all]));
}

#[test]
fn reuses_only_pages_that_lose_no_row() {
    assert_reuses_pages(Compression::Strong, Compression::Fast);
    assert_reuses_pages(Compression::Fast, Compression::Strong);
}

fn assert_reuses_pages(input: Compression, output: Compression) {
    let line_pages = |file: &Bytes| {
        let pages = BlockMeta::parse(file, file.len() as u64).unwrap().pages.line;
        let ranges = (0..pages.len()).map(|page| pages.byte_range(page));
        ranges.map(|range| file.slice(range.start as usize..range.end as usize)).collect::<Vec<_>>()
    };
    let row = |n: i64| {
        let id = xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes());
        (0, n, format!("the job {id:016x} took {:07} ms", n * n), Labels::empty())
    };

    // The inputs are compressed in another way than the output, so equal bytes must have been copied.
    let output = BlockOptions { compression: output, line_page_bytes: 4000, ..BlockOptions::default() };
    let input = BlockOptions { compression: input, ..output };
    let older: Vec<Row> = (0..30).map(row).collect();
    let newer: Vec<Row> = (29..1029).map(row).collect();
    let sorted_runs = [&older, &newer].map(|rows| vec![write_block(rows, &input).0]);

    let options = MergeOptions { block: output, fields: Some(field_options()), ..MergeOptions::default() };
    let (files, ..) = merge(&sorted_runs, |_| Verdict::Keep, options);
    assert_eq!(read_rows(&files[0]), model(&[older, newer]));
    assert_sections_match_rows(&files[0]);

    let merged = line_pages(&files[0]);
    let is_copied: Vec<bool> =
        line_pages(&sorted_runs[1][0]).iter().map(|page| merged.contains(page)).collect();
    assert_eq!(is_copied[..4], [false, true, true, true], "the first page starts with a duplicate");
}

#[test]
fn rolls_over_at_writer_memory_limit() {
    // Irregular timestamps do not compress, so they fill the writer's buffers.
    let timestamp = |n: i64| (n << 20) + (xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes()) >> 44) as i64;
    let rows: Vec<Row> =
        (0..20_000).map(|n| (0, timestamp(n), format!("id={n:012x}"), Labels::empty())).collect();
    let file = write_block(&rows, &BlockOptions::default()).0;
    let options = MergeOptions { max_writer_bytes: 20_000, ..MergeOptions::default() };
    let (files, ..) = merge(&[vec![file]], |_| Verdict::Keep, options);
    assert!(files.len() > 1, "{}", files.len());
    assert_eq!(files.iter().flat_map(read_rows).collect::<Vec<_>>(), rows);
}

#[test]
fn writes_no_block_if_all_rows_are_removed() {
    let rows: Vec<Row> = vec![(0, 1, "x".into(), Labels::empty())];
    let file = write_block(&rows, &BlockOptions::default()).0;
    let (files, ..) = merge(&[vec![file.clone()]], |_| Verdict::Drop, MergeOptions::default());
    assert!(files.is_empty());
    let reject_all = |_: LabelsRef<'_>| Verdict::Check(RowFilter::new(|_, _, _| false));
    let (files, _, stats) = merge(&[vec![file]], reject_all, MergeOptions::default());
    assert_eq!((files.len(), stats.removed), (0, 1));
}

#[test]
fn fails_on_corrupt_input() {
    let rows: Vec<Row> = (0..500).map(|n| (0, n, format!("line {n}"), Labels::empty())).collect();
    let file = write_block(&rows, &BlockOptions::default()).0;
    let mut corrupted = file.to_vec();
    corrupted[100] ^= 1;
    let corrupted = Bytes::from(corrupted);
    let meta = BlockMeta::parse(&corrupted, corrupted.len() as u64).unwrap();
    let mut merge =
        // One sorted run that consists of input 0, with a filter that keeps every stream.
        Merge::new(vec![vec![0]], vec![Box::new(|_, _, _| Verdict::Keep)], MergeOptions::default());
    assert!(matches!(merge.step().unwrap(), MergeStep::Open { input: 0 }));
    merge.supply_meta(0, meta);
    assert!(matches!(merge.step().unwrap(), MergeStep::Fetch { input: 0, .. }));
    merge.supply_bytes(0, FetchedBytes::from_file(corrupted));
    assert!(matches!(merge.step(), Err(Error::Corrupt { .. })));
}
