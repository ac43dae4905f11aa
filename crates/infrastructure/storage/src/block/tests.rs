//! Round-trip, scan and corruption tests on complete blocks.

pub(crate) mod fixtures;
mod golden;
pub(crate) mod parquet_reader;

use bytes::Bytes;
use parquet::file::reader::{FileReader, SerializedFileReader};
use proptest::prelude::*;
use skald_model::line_filter::{LineFilter, Needle};
use skald_model::{
    ColumnBatch, ColumnProjection, ColumnSource, Digest, Direction, EntryHash, LabelProjection, Labels,
    LabelsRef, LinePredicate, MatchOp, Matcher, Selector, StreamId, TimeRange,
};

use self::fixtures::*;
use super::*;

/// Index into [`TestBlock::streams`], timestamp, line and structured metadata.
type TestRow = (u32, i64, String, Labels);

#[derive(Clone, Debug)]
struct TestBlock {
    streams: Vec<Labels>,
    rows: Vec<TestRow>,
}

impl TestBlock {
    fn write(&self, options: &BlockOptions) -> FinishedBlock<Vec<u8>> {
        self.write_with(BlockWriter::new(options).unwrap())
    }

    fn write_with_fields(&self, options: &BlockOptions) -> Bytes {
        let mut writer = BlockWriter::new(options).unwrap();
        writer.enable_field_columns(field_options());
        self.write_with(writer).output.into()
    }

    fn write_with(&self, mut writer: BlockWriter<Vec<u8>>) -> FinishedBlock<Vec<u8>> {
        let mut last = None;
        for (stream, ts, line, metadata) in &self.rows {
            if last.replace(*stream) != Some(*stream) {
                // The top bits let `open` recover the index of the stream.
                let id = StreamId(u64::from(*stream) << 60 | 5);
                writer.begin_stream(&self.streams[*stream as usize], id).unwrap();
            }
            writer.add_row(*ts, line.as_bytes(), metadata.as_ref()).unwrap();
        }
        writer.finish().unwrap()
    }

    /// Returns the rows that a query must find, by brute force.
    fn expected(&self, selector: &Selector, range: TimeRange, p: &LinePredicate) -> Vec<TestRow> {
        let passes = |r: &&TestRow| {
            selector.matches(self.streams[r.0 as usize].as_ref())
                && range.contains(r.1)
                && p.matches(r.2.as_bytes())
        };
        self.rows.iter().filter(passes).cloned().collect()
    }
}

struct OpenedBlock {
    meta: BlockMeta,
    file: Bytes,
    /// Maps the block's stream ordinals to indices into [`TestBlock::streams`].
    streams: Vec<u32>,
}

fn open(block: &TestBlock, options: &BlockOptions) -> OpenedBlock {
    let finished = block.write(options);
    let file = Bytes::from(finished.output);
    let s = &finished.summary;
    assert_eq!(s.file_size, file.len() as u64);
    let meta = BlockMeta::parse(&file.slice(s.tail_offset as usize..), s.file_size).unwrap();
    assert_eq!(meta.tail_offset(), s.tail_offset);
    let test_stream = |i| (meta.streams().get(i).unwrap().id.0 >> 60) as u32;
    let streams = (0..meta.streams().len() as u32).map(test_stream).collect();
    OpenedBlock { meta, file, streams }
}

impl OpenedBlock {
    fn select(&self, selector: &Selector, range: TimeRange) -> RowSelection {
        let streams = self.meta.streams().select(selector, range).unwrap();
        RowSelection::for_streams(&self.meta, &streams, range).unwrap()
    }

    /// Prunes `selection` with the line indexes, fetching only the ranges that they ask for.
    fn prune(&self, selection: &mut RowSelection, keys: &LineIndexKeys) -> Result<()> {
        let mut probe = PageProbe::new(keys);
        for location in LINE_INDEXES.iter().filter_map(|kind| kind.locate(self.meta.sections())) {
            let index = location.load(&fetch(&self.file, location.header_ranges()))?;
            probe.apply(keys, &index, &fetch(&self.file, index.missing_ranges(keys)));
        }
        probe.pages().iter().for_each(|pages| selection.retain_pages(&self.meta, pages, |_| true));
        Ok(())
    }

    fn scan(&self, selector: &Selector, range: TimeRange, predicate: &LinePredicate) -> Result<Vec<TestRow>> {
        let mut selection = self.select(selector, range);
        let predicate = PreparedPredicate::new(predicate);
        self.prune(&mut selection, predicate.keys())?;
        let mut rows = vec![];
        let mut buffers = ScanBuffers::default();
        let mut timestamps = vec![];
        for (page, mut part) in selection.split_by_page(&self.meta) {
            let fetched = fetch(&self.file, part.entry_ranges(&self.meta));
            let mut decoder = BlockDecoder::new(&self.meta, &fetched, &mut buffers);
            let base = part.row_ranges()[0].rows.start;
            decoder.read_timestamps(&part, base, &mut timestamps)?;
            part.retain_time_range(range, base, &timestamps);
            for row_range in decoder.search_page(page, &part, &predicate)?.row_ranges() {
                for row in row_range.rows.clone() {
                    let row = decoder.row(row_range.stream, row)?;
                    let line = String::from_utf8(row.line.to_vec()).unwrap();
                    rows.push((
                        self.streams[row_range.stream as usize],
                        row.timestamp,
                        line,
                        row.metadata.to_owned(),
                    ));
                }
            }
        }
        Ok(rows)
    }

    fn scan_all(&self) -> Result<Vec<TestRow>> {
        self.scan(&Selector::default(), TimeRange::ALL, &LinePredicate::default())
    }

    /// Returns the timestamp, line length, stream labels and metadata of each selected row, without reading lines.
    fn scan_columns(
        &self,
        selector: &Selector,
        range: TimeRange,
    ) -> Result<Vec<(i64, usize, Labels, Labels)>> {
        let projection = ColumnProjection::for_labels(LabelProjection::All);
        let meta = &self.meta;
        let mut rows = vec![];
        let mut buffers = ScanBuffers::default();
        for (group, mut part) in self.select(selector, range).split_by_row_group(meta) {
            let columns = meta.row_group_columns(group)?;
            let base = meta.row_group_rows(group).start;
            assert_eq!(columns.unavailable_metadata(&projection), None);
            let ranges = part.timestamp_ranges(meta).chain(part.line_length_ranges(meta));
            let fetched = fetch(&self.file, ranges.chain(columns.byte_ranges(&projection)));
            let mut decoder = BlockDecoder::new(meta, &fetched, &mut buffers);
            let mut batch = ColumnBatch::default();
            decoder.read_timestamps(&part, base, &mut batch.timestamps)?;
            part.retain_time_range(range, base, &batch.timestamps);
            decoder.read_line_lengths(&part, base, &mut batch.line_lengths)?;
            decoder.read_columns(group, &part, &projection, &mut batch)?;
            for row in part.to_indexes(base) {
                let labels = batch.column(ColumnSource::Stream, "").unwrap().get(row).unwrap();
                rows.push((
                    batch.timestamps[row as usize],
                    batch.line_lengths[row as usize] as usize,
                    Labels::from_packed(labels).unwrap(),
                    batch.pack_labels(ColumnSource::Metadata, row, &mut vec![]).to_owned(),
                ));
            }
        }
        Ok(rows)
    }
}

/// Uses small pages and row groups, so that a few rows cross many boundaries.
fn arb_options() -> impl Strategy<Value = BlockOptions> {
    (20usize..300, 1usize..12, 3usize..40).prop_map(|(line_page_bytes, page_rows, row_group_rows)| {
        // Half of the blocks have one index part per row group.
        let index_part_bytes = if page_rows % 2 == 0 { 0 } else { usize::MAX };
        let compression = if row_group_rows % 2 == 0 { Compression::Fast } else { Compression::Strong };
        BlockOptions {
            compression,
            line_page_bytes,
            row_group_rows,
            page_rows,
            index_part_bytes,
            derive: Derive::Always,
        }
    })
}

fn arb_metadata() -> impl Strategy<Value = Labels> {
    let pairs = proptest::collection::btree_map("[a-c]{1,2}", "([x-zé]{1,3}|trace[0-9]{4})", 0..3);
    let non_empty = pairs.prop_map(|m| Labels::from_pairs(m.iter().map(|(k, v)| (k.as_str(), v.as_str()))));
    prop_oneof![3 => Just(Labels::empty()), 1 => non_empty]
}

fn arb_block() -> impl Strategy<Value = TestBlock> {
    let streams = proptest::collection::btree_set("[a-c]{1,2}", 1..5);
    let row = (0i64..3000, "(GET|get|id=[0-9a-f]{8}|[ab]{0,3}|\n|é ){0,4}", arb_metadata());
    (streams, proptest::collection::vec((0usize..5, row), 0..80)).prop_map(|(names, rows)| {
        let streams: Vec<_> =
            names.iter().map(|n| Labels::from_pairs([("app", n.as_str()), ("x", "1")])).collect();
        let base = 1_750_000_000_000_000_000;
        let n = streams.len();
        let mut rows: Vec<TestRow> =
            rows.into_iter().map(|(s, (t, l, m))| ((s % n) as u32, base + t * 700, l, m)).collect();
        rows.sort_by_key(|r| (r.0, r.1));
        TestBlock { streams, rows }
    })
}

fn arb_predicate() -> impl Strategy<Value = LinePredicate> {
    let contains = |s: String| LineFilter::Contains(Needle::new(s.as_bytes()));
    let needle = || "(GET|G|id=|[0-9a-f]{8}|a|ba|getGET|)";
    let filter = prop_oneof![
        needle().prop_map(contains),
        needle().prop_map(|s| LineFilter::NotContains(Needle::new(s.as_bytes()))),
        proptest::collection::vec(needle().prop_map(contains), 1..4).prop_map(LineFilter::Any),
    ];
    proptest::collection::vec(filter, 0..3).prop_map(|all| LinePredicate { all })
}

fn arb_range() -> impl Strategy<Value = TimeRange> {
    let base = 1_750_000_000_000_000_000;
    let bounded =
        (0i64..3000, 0i64..3000).prop_map(move |(a, b)| TimeRange::new(base + a * 700, base + (a + b) * 700));
    prop_oneof![Just(TimeRange::ALL), bounded]
}

fn arb_selector() -> impl Strategy<Value = Selector> {
    let by_app = "[a-c]"
        .prop_map(|v| Selector::new(vec![Matcher::new("app", MatchOp::Match, &format!("{v}.?")).unwrap()]));
    prop_oneof![Just(Selector::default()), by_app]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn scan_matches_brute_force(
        block in arb_block(), options in arb_options(), selector in arb_selector(), range in arb_range(),
        predicate in arb_predicate(),
    ) {
        let opened = open(&block, &options);
        prop_assert_eq!(opened.scan(&selector, range, &predicate).unwrap(), block.expected(&selector, range, &predicate));
    }

    #[test]
    fn narrowed_range_keeps_first_rows(
        block in arb_block(), options in arb_options(), selector in arb_selector(), range in arb_range(),
        limit in 0usize..20, forward in any::<bool>(),
    ) {
        let opened = open(&block, &options);
        let direction = if forward { Direction::Forward } else { Direction::Backward };
        let narrowed = opened.select(&selector, range).range_of_first_rows(&opened.meta, range, direction, limit).unwrap();
        let first_rows = |range| {
            let mut rows = block.expected(&selector, range, &LinePredicate::default());
            rows.sort_by_key(|r| if forward { r.1 } else { -r.1 });
            rows.truncate(limit);
            rows
        };
        prop_assert_eq!(first_rows(narrowed), first_rows(range));
    }

    #[test]
    fn selection_behaves_like_set_of_rows(rows in prop::collection::vec(any::<[bool; 2]>(), 0..40), base in 0u32..9) {
        let select = |keep: fn(&[bool; 2]) -> bool| {
            let mut selection = RowSelection::default();
            rows.iter().zip(base..).filter(|(r, _)| keep(r)).for_each(|(_, row)| selection.push(row / 7, row..row + 1));
            selection
        };
        let (mut left, both) = (select(|r| r[0]), select(|r| r[0] && r[1]));
        prop_assert_eq!(&left.with_indexes(base, &both.to_indexes(base)), &both);
        left.subtract(&select(|r| r[1]));
        prop_assert_eq!(left, select(|r| r[0] && !r[1]));
    }

    #[test]
    fn column_scan_matches_brute_force(
        block in arb_block(), options in arb_options(), selector in arb_selector(), range in arb_range(),
    ) {
        let expected: Vec<_> = block.expected(&selector, range, &LinePredicate::default())
            .into_iter().map(|r| (r.1, r.2.len(), block.streams[r.0 as usize].clone(), r.3)).collect();
        prop_assert_eq!(open(&block, &options).scan_columns(&selector, range).unwrap(), expected);
    }

    #[test]
    fn sections_match_rows(mut block in arb_block(), options in arb_options()) {
        // Spread the rows over 25 minutes.
        block.rows.iter_mut().for_each(|row| row.1 += row.1 % 1_000_000_000 * 700_000);
        let file = block.write_with_fields(&options);
        prop_assert_eq!(parse_with_indexes(&file).sections().get(format::ROLLUP).is_some(), !block.rows.is_empty());
        assert_sections_match_rows(&file);
    }

    #[test]
    fn stream_index_and_summary_match_rows(block in arb_block(), options in arb_options()) {
        let finished = block.write(&options);
        let opened = open(&block, &options);
        let mut total = Digest::default();
        for i in 0..opened.meta.streams().len() as u32 {
            let info = opened.meta.streams().get(i).unwrap();
            let test_stream = (info.id.0 >> 60) as u32;
            let rows: Vec<_> = block.rows.iter().filter(|r| r.0 == test_stream).collect();
            let mut digest = Digest::default();
            for r in rows.iter() { digest.add(EntryHash::new(r.1, r.2.as_bytes(), r.3.as_ref())); }
            prop_assert_eq!(info.digest, digest);
            prop_assert_eq!(&info.labels, &block.streams[test_stream as usize]);
            prop_assert_eq!(info.rows.len(), rows.len());
            prop_assert_eq!(info.bytes, rows.iter().map(|r| r.2.len() as u64).sum::<u64>());
            prop_assert_eq!((info.min_ts, info.max_ts), (rows[0].1, rows[rows.len() - 1].1));
            total.merge(&digest);
        }
        let s = &finished.summary;
        prop_assert_eq!(s.digest, total);
        prop_assert_eq!(s.rows, block.rows.len() as u64);
        prop_assert_eq!(s.metadata_bytes, block.rows.iter().map(|r| r.3.packed().len() as u64).sum::<u64>());
    }

    /// The `parquet` crate reads back the same rows, so converting the file reproduces it byte for byte.
    #[test]
    fn round_trips_through_parquet_reader(block in arb_block(), options in arb_options()) {
        let file = Bytes::from(block.write(&options).output);
        let reader = SerializedFileReader::new(file.clone()).unwrap();
        prop_assert_eq!(reader.metadata().file_metadata().num_rows(), block.rows.len() as i64);
        let converted = parquet_reader::read_and_rewrite(file.clone(), &options).unwrap();
        prop_assert_eq!(converted.output, file);
    }

    #[test]
    fn corruption_never_panics_or_returns_wrong_rows(
        block in arb_block(), options in arb_options(), predicate in arb_predicate(), corruption in arb_corruption(),
    ) {
        let (good, selector, range) = (open(&block, &options), Selector::default(), TimeRange::ALL);
        let file = Bytes::from(corruption.apply(&good.file));
        let _ = BlockMeta::parse(&file, good.file.len() as u64);
        let _ = BlockMeta::parse_for_copy(&FetchedBytes::from_file(file.clone()), file.len() as u64, u64::MAX);
        let Ok(meta) = BlockMeta::parse(&file, file.len() as u64) else { return Ok(()) };
        prop_assert_eq!(file.len(), good.file.len(), "accepted a truncated file");
        // The footer has no checksum, so it may locate sections outside the file, which fails to fetch them.
        prop_assume!(meta.sections().iter().all(|entry| entry.section.byte_range().end <= file.len() as u64));
        let opened = OpenedBlock { meta, file, streams: good.streams.clone() };
        if let Ok(rows) = opened.scan(&selector, range, &predicate) {
            prop_assert_eq!(rows, block.expected(&selector, range, &predicate));
        }
        if let Ok(rows) = opened.scan_columns(&selector, range) {
            // Line lengths are read without their page's checksum.
            let checked = |rows: Vec<(i64, usize, Labels, Labels)>| Vec::from_iter(rows.into_iter().map(|r| (r.0, r.2, r.3)));
            prop_assert_eq!(checked(rows), checked(good.scan_columns(&selector, range).unwrap()));
        }
    }
}

fn one_row() -> TestBlock {
    TestBlock {
        streams: vec![Labels::from_pairs([("app", "a\"b")])],
        rows: vec![(0, 1_750_000_000_123_456_789, "hello".into(), Labels::from_pairs([("k", "v")]))],
    }
}

#[test]
fn need_tail_error_leads_to_tail_offset() {
    let file = Bytes::from(one_row().write(&BlockOptions::default()).output);
    let size = file.len() as u64;
    let mut suffix_len = 8;
    let meta = loop {
        match BlockMeta::parse(&file.slice(file.len() - suffix_len..), size) {
            Ok(meta) => break meta,
            Err(Error::NeedTail { offset }) => {
                assert!(size - offset > suffix_len as u64);
                suffix_len = (size - offset) as usize;
            }
            Err(e) => panic!("{e}"),
        }
    };
    assert_eq!(meta.tail_offset(), size - suffix_len as u64);
    assert_eq!(meta.rows(), 1);
}

#[test]
fn rejects_foreign_file_and_newer_version() {
    use parquet::file::properties::WriterProperties;
    use parquet::file::writer::SerializedFileWriter;
    let schema = parquet::schema::parser::parse_message_type("message m { required int32 a; }").unwrap();
    let mut file = vec![];
    let properties = WriterProperties::builder().build();
    SerializedFileWriter::new(&mut file, schema.into(), properties.into()).unwrap().close().unwrap();
    let file = Bytes::from(file);
    assert!(matches!(BlockMeta::parse(&file, file.len() as u64), Err(Error::Foreign(_))));

    let mut newer = one_row().write(&BlockOptions::default()).output;
    let offset = memchr::memmem::find(&newer, b"skald.version").unwrap() + "skald.version".len();
    // Skip the value's Thrift field header and length, and overwrite its only digit.
    newer[offset + 2] = b'9';
    let newer = Bytes::from(newer);
    assert!(matches!(
        BlockMeta::parse(&newer, newer.len() as u64),
        Err(Error::UnsupportedVersion { found: 9 })
    ));
}

#[test]
fn rejects_out_of_order_rows() {
    let (a, b) = (Labels::from_pairs([("a", "1")]), Labels::from_pairs([("a", "2")]));
    let mut writer = BlockWriter::new(&BlockOptions::default()).unwrap();
    assert!(matches!(writer.add_row(1, b"x", LabelsRef::EMPTY), Err(Error::OutOfOrder(_))));
    writer.begin_stream(&b, StreamId(1)).unwrap();
    writer.add_row(5, b"x", LabelsRef::EMPTY).unwrap();
    assert!(matches!(writer.add_row(4, b"x", LabelsRef::EMPTY), Err(Error::OutOfOrder(_))));
    assert!(matches!(writer.begin_stream(&a, StreamId(2)), Err(Error::OutOfOrder(_))));
    assert!(matches!(writer.begin_stream(&b, StreamId(1)), Err(Error::OutOfOrder(_))));
    writer.begin_stream(&b, StreamId(2)).unwrap();
    let finished = writer.finish().unwrap();
    assert_eq!((finished.summary.rows, finished.summary.streams), (1, 1), "empty streams should be omitted");
}

#[test]
fn reads_empty_block() {
    let block = TestBlock { streams: vec![], rows: vec![] };
    let opened = open(&block, &BlockOptions::default());
    assert_eq!(opened.scan_all().unwrap(), []);
}

#[test]
fn round_trips_negative_and_extreme_timestamps() {
    let times = [i64::MIN, -1_000_001, -1, 0, 999, 1000, i64::MAX - 1];
    let rows = times.iter().map(|t| (0, *t, "x".to_owned(), Labels::empty())).collect::<Vec<_>>();
    let block = TestBlock { streams: one_row().streams, rows };
    let opened = open(&block, &BlockOptions::default());
    assert_eq!(opened.scan_all().unwrap(), block.rows);
}

#[test]
fn round_trips_empty_and_very_long_lines() {
    let mut rows: Vec<TestRow> = (0..30_000).map(|i| (0, i, String::new(), Labels::empty())).collect();
    rows.push((0, 40_000, "a".repeat(1 << 20), Labels::empty()));
    rows.push((0, 40_001, "end".into(), Labels::empty()));
    let block = TestBlock { streams: one_row().streams, rows };
    let opened = open(&block, &BlockOptions::default());
    let selector = Selector::default();
    let range = TimeRange::ALL;
    for p in [LinePredicate::default(), contains("a")] {
        assert_eq!(opened.scan(&selector, range, &p).unwrap(), block.expected(&selector, range, &p));
    }
}

#[test]
fn narrowed_range_selects_few_pages() {
    let rows = (0..2u32)
        .flat_map(|s| (0..5000i64).map(move |i| (s, i * 1000, "x".to_owned(), Labels::empty())))
        .collect();
    let streams = ["a", "b"].map(|v| Labels::from_pairs([("app", v)])).to_vec();
    let options = BlockOptions { page_rows: 100, ..Default::default() };
    let opened = open(&TestBlock { streams, rows }, &options);
    let all = opened.select(&Selector::default(), TimeRange::ALL);
    for direction in [Direction::Forward, Direction::Backward] {
        let range = all.range_of_first_rows(&opened.meta, TimeRange::ALL, direction, 10).unwrap();
        assert_eq!(opened.select(&Selector::default(), range).row_count(), 200, "one page per stream");
    }
}

#[test]
fn records_metadata_size_per_stream() {
    let metadata = Labels::from_pairs([("key", "value"), ("k", "v")]);
    let row = |stream, ts| (stream, ts, "x".to_owned(), metadata.clone());
    let block = TestBlock {
        streams: ["a", "b", "c"].map(|app| Labels::from_pairs([("app", app)])).to_vec(),
        rows: vec![row(0, 1), row(0, 2), (1, 1, "x".to_owned(), Labels::empty()), row(2, 1)],
    };
    let sizes = |meta: &BlockMeta| -> Vec<u64> {
        (0..3).map(|i| meta.streams().get(i).unwrap().metadata_bytes).collect()
    };
    let OpenedBlock { meta, file, .. } = open(&block, &BlockOptions::default());
    // The names and values of one row take 10 bytes. The streams have two, zero and one such rows.
    assert_eq!(sizes(&meta), [20, 0, 10]);

    // Early blocks have no metadata sizes section. Renaming the section simulates that, because readers
    // ignore unknown names. They then divide the block's total among the streams by row count, here 2:1:1.
    let mut unsized_file = file.to_vec();
    let offset = memchr::memmem::find(&unsized_file, b"metadata:1:").unwrap();
    unsized_file[offset] = b'x';
    let meta = BlockMeta::parse(&Bytes::from(unsized_file), file.len() as u64).unwrap();
    let packed = metadata.packed().len() as u64 * 3;
    assert_eq!(sizes(&meta), [packed / 2, packed / 4, packed / 4]);
}

/// A trace ID that occurs only in structured metadata still prunes pages.
#[test]
fn line_index_prunes_by_metadata_id() {
    let trace = |i: i64| format!("4bf92f3577b34da6-{:016x}", i / 3 * 0x9e37_79b9);
    let rows: Vec<TestRow> = (0..5000i64)
        .map(|i| {
            let metadata = Labels::from_pairs([("level", "info"), ("trace_id", trace(i).as_str())]);
            (0, i, format!("line number {i} of this test"), metadata)
        })
        .collect();
    let block = TestBlock { streams: one_row().streams, rows };
    let opened = open(&block, &BlockOptions { line_page_bytes: 4096, ..BlockOptions::default() });
    let mut selection = opened.select(&Selector::default(), TimeRange::ALL);
    opened.prune(&mut selection, &value_keys(&trace(2500))).unwrap();
    assert!(selection.split_by_page(&opened.meta).len() < 4, "{selection:?}");
    assert!((2499..2502).all(|row| selection.to_indexes(0).contains(&row)), "{selection:?}");
}

#[test]
fn directory_ignores_unknown_and_malformed_sections() {
    // Each entry is `name:version:offset:length:crc`. Only the last is usable: the others have an unknown
    // name, an unknown version or too few parts.
    let directory = SectionDirectory::from(std::sync::Arc::from(
        "new:1:1:2:3,rollup:99:4:5:6,columns:1:7,,streams:1:8:9:10",
    ));
    assert_eq!([format::ROLLUP, format::COLUMNS].map(|kind| directory.get(kind)), [None, None]);
    assert_eq!(directory.get(format::STREAMS), Some(Section { offset: 8, length: 9, crc: 10 }));
}

/// Writes two streams of 10,000 lines each, and announces their length.
fn write_long_streams(compression: Compression) -> Bytes {
    let mut writer = BlockWriter::new(&BlockOptions { compression, ..BlockOptions::default() }).unwrap();
    for app in ["a", "b"] {
        writer.begin_stream(&Labels::from_pairs([("app", app)]), StreamId(1)).unwrap();
        writer.expect_stream_rows(10_000);
        for n in 0..10_000 {
            writer.add_row(n, format!("{app} {:-<98}", n * n).as_bytes(), Labels::empty().as_ref()).unwrap();
        }
    }
    writer.finish().unwrap().output.into()
}

#[test]
fn strong_compression_enlarges_pages_of_repetitive_lines() {
    let [fast, strong] = [Compression::Fast, Compression::Strong].map(write_long_streams);
    assert_eq!(read_entries(&strong), read_entries(&fast));
    assert!(parse_with_indexes(&strong).line_pages() < parse_with_indexes(&fast).line_pages());
}

#[test]
fn reads_end_of_stream_without_other_lines() {
    let file = write_long_streams(Compression::Strong);
    let meta = parse_with_indexes(&file);
    let mut newest = RowSelection::default();
    newest.push(0, 9_999..10_000);

    let fetched = fetch(&file, newest.entry_ranges(&meta));
    let mut buffers = ScanBuffers::default();
    let mut decoder = BlockDecoder::new(&meta, &fetched, &mut buffers);
    decoder.load_page(meta.pages.line.page_for_row(9_999), &newest).unwrap();

    assert!(decoder.line(9_999).starts_with(b"a 99980001-"));
    assert!(buffers.lines.data().len() < 32 << 10, "decompressed {} bytes", buffers.lines.data().len());
}
