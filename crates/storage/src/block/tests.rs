//! Round-trip, scan and corruption tests on complete blocks.

use std::ops::ControlFlow;

use bytes::Bytes;
use parquet::file::reader::{FileReader, SerializedFileReader};
use proptest::prelude::*;
use skald_model::line_filter::{LineFilter, Needle};
use skald_model::time::MINUTE;
use skald_model::{
    Digest, Direction, EntryHash, LabelCondition, Labels, LabelsRef, LinePredicate, MatchOp, Matcher,
    MetadataProjection, Selector, StreamId, TimePrecision, TimeRange,
};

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
        let mut writer = BlockWriter::new(options).unwrap();
        let mut last = None;
        for (stream, ts, line, metadata) in &self.rows {
            if last.replace(*stream) != Some(*stream) {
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
    ids: Option<IdFilter>,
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
    let ids = BlockMeta::parse(&file, s.file_size).unwrap().id_filter().cloned();
    OpenedBlock { meta, ids, file, streams }
}

impl OpenedBlock {
    fn plan(&self, selector: &Selector, range: TimeRange, p: &LinePredicate) -> ScanPlan {
        let streams = self.meta.streams().select(selector, range).unwrap();
        self.plan_streams(&streams, range, &PreparedPredicate::new(p), &[], &MetadataProjection::All)
    }

    fn plan_all(&self, predicate: &LinePredicate) -> ScanPlan {
        self.plan(&Selector::default(), TimeRange::ALL, predicate)
    }

    fn plan_streams(
        &self,
        streams: &[u32],
        range: TimeRange,
        predicate: &PreparedPredicate,
        conditions: &[LabelCondition],
        metadata: &MetadataProjection,
    ) -> ScanPlan {
        let request = ScanRequest { streams, range, predicate, conditions, metadata, ids: self.ids.as_ref() };
        plan_scan(&self.meta, &request).unwrap()
    }

    fn fetch(&self, ranges: &[std::ops::Range<u64>]) -> FetchedBytes {
        let mut fetched = FetchedBytes::new();
        for r in ranges {
            fetched.insert(r.start, self.file.slice(r.start as usize..r.end as usize));
        }
        fetched
    }

    fn scan(&self, plan: &ScanPlan) -> Result<Vec<TestRow>> {
        let (mut out, mut buffers) = (vec![], ScanBuffers::new());
        for part in plan.parts(&self.meta, 200) {
            let fetched = self.fetch(&plan.part_ranges(&self.meta, &part));
            let visit = |row: Row<'_>| {
                out.push(self.test_row(row.stream, row.timestamp, row.line, row.metadata));
                ControlFlow::Continue(())
            };
            let _ = scan_pages(&self.meta, plan, &part, &fetched, &mut buffers, visit)?;
        }
        Ok(out)
    }

    fn top(
        &self,
        plan: ScanPlan,
        direction: Direction,
        limit: usize,
        accepts_all: bool,
    ) -> Result<Vec<TestRow>> {
        let mut search = TopRows::new(plan, direction, limit, accepts_all);
        let (mut fetched, mut buffers) = (FetchedBytes::new(), ScanBuffers::new());
        while let TopStep::Fetch(ranges) =
            search.step(&self.meta, &fetched, &mut buffers, |r| accepts_all || r.timestamp % 3 != 0)?
        {
            fetched = self.fetch(&ranges);
        }
        let row = |r: TopRow| self.test_row(r.stream, r.timestamp, &r.line, r.metadata.as_ref());
        Ok(search.into_rows().into_iter().map(row).collect())
    }

    fn test_row(&self, stream: u32, timestamp: i64, line: &[u8], metadata: LabelsRef<'_>) -> TestRow {
        let line = String::from_utf8(line.to_vec()).unwrap();
        (self.streams[stream as usize], timestamp, line, metadata.to_owned())
    }
}

/// Uses small pages and row groups, so that a few rows cross many boundaries.
fn arb_options() -> impl Strategy<Value = BlockOptions> {
    (20usize..300, 1usize..12, 3usize..40, prop_oneof![Just(0.0), Just(6.0)], any::<bool>()).prop_map(
        |(line_page_bytes, page_rows, row_group_rows, filter_bits_per_key, word_index)| BlockOptions {
            zstd_level: 1,
            line_page_bytes,
            filter_bits_per_key,
            word_index,
            row_group_rows,
            page_rows,
        },
    )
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
    let needle = || "(GET|G|id=|[0-9a-f]{8}|a|ba|)";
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
    let by_app = "[a-c]".prop_map(|v| Selector {
        matchers: vec![Matcher::new("app", MatchOp::Match, &format!("{v}.?")).unwrap()],
    });
    prop_oneof![Just(Selector::default()), by_app]
}

proptest! {
    #[test]
    fn scan_matches_brute_force(
        block in arb_block(), options in arb_options(), selector in arb_selector(), range in arb_range(),
        predicate in arb_predicate(),
    ) {
        let opened = open(&block, &options);
        let plan = opened.plan(&selector, range, &predicate);
        prop_assert_eq!(opened.scan(&plan).unwrap(), block.expected(&selector, range, &predicate));
    }

    #[test]
    fn top_k_matches_full_sort(
        block in arb_block(), options in arb_options(), selector in arb_selector(), range in arb_range(),
        predicate in arb_predicate(), limit in 0usize..20, forward in any::<bool>(), accepts_all in any::<bool>(),
    ) {
        let opened = open(&block, &options);
        let plan = opened.plan(&selector, range, &predicate);
        let direction = if forward { Direction::Forward } else { Direction::Backward };
        let mut expected = block.expected(&selector, range, &predicate);
        expected.retain(|r| accepts_all || r.1 % 3 != 0);
        expected.sort_by_key(|r| r.1);
        if !forward {
            expected.reverse();
        }
        expected.truncate(limit);
        prop_assert_eq!(opened.top(plan, direction, limit, accepts_all).unwrap(), expected);
    }

    /// Only rows that fail a condition are pruned, whichever index is used.
    #[test]
    fn conditions_prune_only_failing_rows(
        block in arb_block(), options in arb_options(), range in arb_range(), predicate in arb_predicate(),
        conditions in prop::collection::vec(("(app|x|a|b|bc)", "([a-cx]?|trace[0-9]{4})", any::<bool>()), 0..3), limit in 0usize..20,
    ) {
        let conditions: Vec<LabelCondition> = conditions.into_iter()
            .map(|(name, value, equal)| if equal {
                LabelCondition::equal(&name, &value)
            } else {
                LabelCondition::new(&name, move |v| v != value)
            })
            .collect();
        let opened = open(&block, &options);
        let streams = opened.meta.streams().select(&Selector::default(), range).unwrap();
        let prepared = PreparedPredicate::new(&predicate);
        let request = ScanRequest {
            streams: &streams, range, predicate: &prepared, conditions: &conditions, metadata: &MetadataProjection::All, ids: None,
        };
        let plan = plan_scan(&opened.meta, &request).unwrap();
        let satisfies = |r: &TestRow| {
            let value = |name: &str| block.streams[r.0 as usize].get(name).or(r.3.get(name)).unwrap_or_default().to_owned();
            conditions.iter().all(|c| c.matches(&value(c.name())))
        };
        let mut expected = block.expected(&Selector::default(), range, &predicate);
        expected.retain(satisfies);
        prop_assert_eq!(opened.scan(&plan).unwrap(), expected.clone());
        expected.sort_by_key(|r| r.1);
        expected.truncate(limit);
        prop_assert_eq!(opened.top(plan, Direction::Forward, limit, true).unwrap(), expected);
    }

    #[test]
    fn column_scan_matches_brute_force(
        block in arb_block(), options in arb_options(), selector in arb_selector(), range in arb_range(),
        lengths in any::<bool>(),
    ) {
        let opened = open(&block, &options);
        let plan = opened.plan(&selector, range, &LinePredicate::default());
        prop_assert!(plan.can_scan_columns(), "low-cardinality names should be in the metadata sets");
        let columns = plan.column_sources(&opened.meta, TimePrecision::Multiples(1), lengths);
        let fetched = opened.fetch(&plan.column_ranges(&opened.meta, columns));
        let mut found = vec![];
        scan_columns(&opened.meta, &plan, &fetched, &mut ScanBuffers::new(), columns, |stream, rows| {
            for (i, time) in rows.times.iter().enumerate() {
                let set = rows.sets.get(i).copied().unwrap_or(0);
                let length = rows.lengths.get(i).copied();
                found.push((opened.streams[stream as usize], *time, length, rows.metadata[usize::from(set)].clone()));
            }
        }).unwrap();
        let expected: Vec<_> = block.expected(&selector, range, &LinePredicate::default())
            .into_iter().map(|r| (r.0, r.1, lengths.then_some(r.2.len() as u32), r.3)).collect();
        prop_assert_eq!(found, expected);
    }

    /// For minute-aligned windows, the minute index gives the same row counts and bytes as the pages.
    #[test]
    fn minute_index_counts_without_page_reads(
        mut block in arb_block(), options in arb_options(), selector in arb_selector(),
        (from, minutes) in (0i64..250, 0i64..120), unit in prop::sample::select(vec![1, MINUTE, 5 * MINUTE]),
    ) {
        // Spread the generated rows from microseconds apart to seconds apart.
        let base = 1_750_000_000_000_000_000;
        block.rows.iter_mut().for_each(|row| row.1 = base + (row.1 - base) * 7_000);
        let opened = open(&block, &options);
        let align = |time: i64| time.div_euclid(unit) * unit + 1;
        let range = TimeRange::new(align(base + from * MINUTE), align(base + (from + minutes) * MINUTE));
        let streams = opened.meta.streams().select(&selector, range).unwrap();
        // No row has this name.
        let projection = MetadataProjection::Names(["level".to_owned()].into());
        let plan = opened.plan_streams(&streams, range, &PreparedPredicate::all(), &[], &projection);
        let columns = plan.column_sources(&opened.meta, TimePrecision::Multiples(unit), true);
        let ranges = plan.column_ranges(&opened.meta, columns);
        prop_assert!(unit < 5 * MINUTE || ranges.is_empty());
        // With a unit of 1 ns, each timestamp is its own window.
        let window = |time: i64| (time - 1).div_euclid(unit);
        let mut sums = std::collections::BTreeMap::<_, (usize, usize)>::new();
        for (stream, time, line, _) in block.expected(&selector, range, &LinePredicate::default()) {
            let (rows, bytes) = sums.entry((stream, window(time))).or_default();
            (*rows, *bytes) = (*rows + 1, *bytes + line.len());
        }
        let mut found = std::collections::BTreeMap::<_, (usize, usize)>::new();
        scan_columns(&opened.meta, &plan, &opened.fetch(&ranges), &mut ScanBuffers::new(), columns, |stream, rows| {
            for (time, length) in rows.times.iter().zip(rows.lengths) {
                let (count, bytes) = found.entry((opened.streams[stream as usize], window(*time))).or_default();
                (*count, *bytes) = (*count + 1, *bytes + *length as usize);
            }
        }).unwrap();
        prop_assert_eq!(found, sums);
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
            rows.iter().for_each(|r| digest.add(EntryHash::new(r.1, r.2.as_bytes(), r.3.as_ref())));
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
        let converted = convert_foreign(file.clone(), 1 << 30, &options).unwrap();
        prop_assert_eq!(converted.output, file);
    }

    #[test]
    fn corruption_never_panics_or_returns_wrong_rows(
        block in arb_block(), options in arb_options(), offset in any::<prop::sample::Index>(), flip in 1u8..=255,
        cut in any::<prop::sample::Index>(),
    ) {
        let good = open(&block, &options);
        let expected = good.scan(&good.plan_all(&LinePredicate::default())).unwrap();
        let mut bytes = good.file.to_vec();
        let i = offset.index(bytes.len());
        bytes[i] ^= flip;
        let file = Bytes::from(bytes);
        if let Ok(meta) = BlockMeta::parse(&file, file.len() as u64) {
            let opened = OpenedBlock { meta, ids: None, file: file.clone(), streams: good.streams.clone() };
            if let Ok(rows) = opened.scan(&opened.plan_all(&LinePredicate::default())) {
                prop_assert_eq!(rows, expected);
            }
            let _ = inspect(&file, file.len() as u64);
        }
        let truncated = good.file.slice(..cut.index(good.file.len()));
        prop_assert!(BlockMeta::parse(&truncated, truncated.len() as u64).is_err());
        let _ = BlockMeta::parse(&truncated, good.file.len() as u64);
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
    newer[offset + 2] = b'2';
    let newer = Bytes::from(newer);
    assert!(matches!(
        BlockMeta::parse(&newer, newer.len() as u64),
        Err(Error::UnsupportedVersion { found: 2, supported: 1 })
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
    let plan = opened.plan_all(&LinePredicate::default());
    assert!(plan.is_empty());
    assert_eq!(opened.scan(&plan).unwrap(), []);
}

#[test]
fn round_trips_negative_and_extreme_timestamps() {
    let times = [i64::MIN, -1_000_001, -1, 0, 999, 1000, i64::MAX - 1];
    let rows = times.iter().map(|t| (0, *t, "x".to_owned(), Labels::empty())).collect::<Vec<_>>();
    let block = TestBlock { streams: one_row().streams, rows };
    let opened = open(&block, &BlockOptions::default());
    let plan = opened.plan_all(&LinePredicate::default());
    assert_eq!(opened.scan(&plan).unwrap(), block.rows);
}

#[test]
fn round_trips_empty_and_very_long_lines() {
    let mut rows: Vec<TestRow> = (0..30_000).map(|i| (0, i, String::new(), Labels::empty())).collect();
    rows.push((0, 40_000, "a".repeat(1 << 20), Labels::empty()));
    rows.push((0, 40_001, "end".into(), Labels::empty()));
    let block = TestBlock { streams: one_row().streams, rows };
    let opened = open(&block, &BlockOptions::default());
    let needle = LinePredicate { all: vec![LineFilter::Contains(Needle::new(b"a"))] };
    for p in [LinePredicate::default(), needle] {
        let plan = opened.plan_all(&p);
        assert_eq!(opened.scan(&plan).unwrap(), block.expected(&Selector::default(), TimeRange::ALL, &p));
    }
}

#[test]
fn top_k_reads_few_pages() {
    let rows = (0..2u32)
        .flat_map(|s| (0..5000i64).map(move |i| (s, i, format!("line {i:040}"), Labels::empty())))
        .collect();
    let streams = ["a", "b"].map(|v| Labels::from_pairs([("app", v)])).to_vec();
    let options = BlockOptions { line_page_bytes: 4096, ..Default::default() };
    let opened = open(&TestBlock { streams, rows }, &options);
    let count = |p: &LinePredicate, limit, accepts_all| {
        let plan = opened.plan_all(p);
        let pages = plan.pages();
        let mut search = TopRows::new(plan, Direction::Backward, limit, accepts_all);
        let fetched = FetchedBytes::from_file(opened.file.clone());
        search.step(&opened.meta, &fetched, &mut ScanBuffers::new(), |_| true).unwrap();
        (search.stats().pages as usize, pages)
    };
    let (read, planned) = count(&LinePredicate::default(), 10, true);
    assert_eq!(read, 2, "{planned} pages planned");
    let every_tenth = LinePredicate { all: vec![LineFilter::Contains(Needle::new(b"7"))] };
    let (read, planned) = count(&every_tenth, 10, false);
    assert!(read <= 4, "{read} of {planned}");
}

#[test]
fn inspect_describes_block() {
    let file = Bytes::from(one_row().write(&BlockOptions::default()).output);
    let text = inspect(&file, file.len() as u64).unwrap();
    for part in
        ["block format 1", "2025-06-15T15:06:40.123456789Z", "metadata.key_value.value", r#"{app="a\"b"}"#]
    {
        assert!(text.contains(part), "{part} in {text}");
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
    assert_eq!(sizes(&meta), [20, 0, 10]);

    // Simulate a legacy block without the metadata sizes section by changing its footer key.
    let mut legacy = file.to_vec();
    let offset = memchr::memmem::find(&legacy, b"skald.metadata").unwrap();
    legacy[offset] = b'x';
    let meta = BlockMeta::parse(&Bytes::from(legacy), file.len() as u64).unwrap();
    let packed = metadata.packed().len() as u64 * 3;
    assert_eq!(sizes(&meta), [packed / 2, packed / 4, packed / 4]);
}

/// High-cardinality names are excluded from the metadata sets, but remain readable from the map column.
#[test]
fn excludes_high_cardinality_metadata_from_sets() {
    let rows: Vec<TestRow> = (0..3000i64)
        .map(|i| {
            let (level, trace, span) =
                (["info", "error"][(i % 7 == 0) as usize], i.to_string(), (i / 2).to_string());
            let metadata = Labels::from_pairs([("level", level), ("trace", &trace), ("span", &span)]);
            (0, i, "x".to_owned(), metadata)
        })
        .collect();
    let block = TestBlock { streams: one_row().streams, rows };
    let opened = open(&block, &BlockOptions { row_group_rows: 1000, ..BlockOptions::default() });
    let predicate = PreparedPredicate::all();
    let plan = |metadata| opened.plan_streams(&[0], TimeRange::ALL, &predicate, &[], &metadata);
    let names = |names: &[&str]| MetadataProjection::Names(names.iter().map(|n| (*n).to_owned()).collect());
    assert!(!plan(names(&["trace"])).can_scan_columns() && !plan(MetadataProjection::All).can_scan_columns());
    let levels = plan(names(&["level", "other"]));
    let columns = levels.column_sources(&opened.meta, TimePrecision::Multiples(1), false);
    let fetched = opened.fetch(&levels.column_ranges(&opened.meta, columns));
    let (mut errors, mut buffers) = (0, ScanBuffers::new());
    scan_columns(&opened.meta, &levels, &fetched, &mut buffers, columns, |_, rows| {
        let is_error = |set: u8| rows.metadata[usize::from(set)].get("level") == Some("error");
        errors += rows.sets.iter().filter(|set| is_error(**set)).count();
    })
    .unwrap();
    assert_eq!(errors, 3000usize.div_ceil(7));
    assert_eq!(opened.scan(&plan(MetadataProjection::All)).unwrap(), block.rows);
}

/// If every row has a new metadata name, the writer omits the sets, so its cost does not grow with the names.
#[test]
fn unique_metadata_names_disable_sets() {
    let rows = (0..5000i64).map(|i| {
        let name = format!("n{i}");
        (0, i, "x".to_owned(), Labels::from_pairs([(name.as_str(), "v")]))
    });
    let block = TestBlock { streams: one_row().streams, rows: rows.collect() };
    let opened = open(&block, &BlockOptions::default());
    let plan = opened.plan_all(&LinePredicate::default());
    assert!(!plan.can_scan_columns());
    assert_eq!(opened.scan(&plan).unwrap(), block.rows);
}

/// Covers both legacy formats: per-page Bloom filters, and an ID filter stored in the tail.
#[test]
fn reads_legacy_id_filters() {
    for file in [
        &include_bytes!("../../tests/golden/old-id-filter.parquet")[..],
        include_bytes!("../../tests/golden/id-filter-in-tail.parquet"),
    ] {
        assert_id_filter_prunes(&Bytes::from_static(file));
    }
}

fn assert_id_filter_prunes(file: &Bytes) {
    let meta = BlockMeta::parse(file, file.len() as u64).unwrap();
    assert!(meta.legacy_id_filter_bytes() > 0 && meta.id_filter_sizes() == (0, 0));
    let may_contain = |needle: &str| {
        let predicate = LinePredicate { all: vec![LineFilter::Contains(Needle::new(needle.as_bytes()))] };
        meta.probe(PreparedPredicate::new(&predicate).keys(), None).may_match_any()
    };
    let id = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
    for present in ["id=4bf92f3577b34da6a3ce929d0e0e4736 ", "user-7f3a9c2e41", " ORD20260101", id, "words"] {
        assert!(may_contain(present), "{present}");
    }
    for absent in ["id=5bf92f3577b34da6a3ce929d0e0e4736 ", "user-7f3a9c2e42\"", " ORD20990102", "sword"] {
        assert!(!may_contain(absent), "{absent}");
    }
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
    let conditions = [LabelCondition::equal("trace_id", &trace(2500))];
    let (predicate, metadata) = (PreparedPredicate::all(), MetadataProjection::All);
    let plan = opened.plan_streams(&[0], TimeRange::ALL, &predicate, &conditions, &metadata);
    assert!((1..4).contains(&plan.pages()), "{} pages", plan.pages());
    let found = opened.scan(&plan).unwrap();
    assert!(block.rows[2499..2502].iter().all(|row| found.contains(row)), "{found:?}");
}
