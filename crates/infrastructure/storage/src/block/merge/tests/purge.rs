//! Compares a purged block with a block written from scratch from the retained rows.
//!
//! A purge removes rows from one block, and copies the unaffected row groups without re-encoding them.
//!
//! A row is `(stream, timestamp, line, metadata)`. A rewrite returns `(files, their descriptions, statistics)`.
//! The boolean argument of `new_purge` and `Purge::new` lets a purge write nothing if it removes no rows.

use std::sync::Arc;

use super::*;
use crate::block::format::FIELD_ROLLUPS;
use crate::block::{Derive, LINE_INDEXES, SectionDirectory};

/// Selects the rows to remove, by stream, timestamp and line.
#[derive(Clone, Debug)]
struct RemovalSpec {
    dropped_stream: u8,
    /// Rows of this stream are removed from `cutoff` onward.
    truncated_stream: u8,
    cutoff: Timestamp,
    /// Rows of this stream are removed if their line contains `needle`.
    filtered_stream: u8,
    needle: &'static str,
    /// Whether the row filter has removal keys, which enable page pruning.
    use_line_index: bool,
}

impl RemovalSpec {
    /// Removes nothing, because there is no stream 9.
    const KEEP_ALL: Self = Self {
        dropped_stream: 9,
        truncated_stream: 9,
        cutoff: 0,
        filtered_stream: 9,
        needle: "",
        use_line_index: false,
    };

    fn stream_filter(&self) -> StreamFilter {
        let spec = self.clone();
        let keys = spec.use_line_index.then(|| Arc::new(substring_keys(spec.needle)));
        Box::new(move |l, first, last| {
            assert!(first <= last);
            let stream = (0..8).find(|n| labels(*n).as_ref() == l).unwrap();
            let cutoff = spec.cutoff;
            let needle = spec.needle;
            match stream {
                s if s == spec.dropped_stream => Verdict::Drop,
                s if s == spec.truncated_stream && last < cutoff => Verdict::Keep,
                s if s == spec.truncated_stream && first >= cutoff => Verdict::Drop,
                s if s == spec.truncated_stream => {
                    Verdict::Check(RowFilter::new(move |ts, _, _| ts < cutoff))
                }
                s if s == spec.filtered_stream => {
                    let filter = RowFilter::new(move |_, line, _| {
                        memchr::memmem::find(line, needle.as_bytes()).is_none()
                    });
                    Verdict::Check(filter.with_removal_keys(keys.clone().map(|keys| vec![keys])))
                }
                _ => Verdict::Keep,
            }
        })
    }

    fn is_retained(&self, row: &Row) -> bool {
        row.0 != self.dropped_stream
            && (row.0 != self.truncated_stream || row.1 < self.cutoff)
            && (row.0 == self.truncated_stream
                || row.0 != self.filtered_stream
                || !row.2.contains(self.needle))
    }
}

fn arb_spec() -> impl Strategy<Value = RemovalSpec> {
    let needle = prop_oneof![Just("a"), Just("id="), Just("ff"), Just("two"), Just("nowhere")];
    (0u8..12, 0u8..12, 0i64..400, 0u8..12, needle, any::<bool>()).prop_map(
        |(dropped_stream, truncated_stream, cutoff, filtered_stream, needle, use_line_index)| RemovalSpec {
            dropped_stream,
            truncated_stream,
            cutoff: cutoff * 999,
            filtered_stream,
            needle,
            use_line_index,
        },
    )
}

/// Generates sorted, distinct rows.
fn arb_rows() -> impl Strategy<Value = Vec<Row>> {
    proptest::collection::vec(arb_row(), 1..160).prop_map(|rows| model(&[rows]))
}

fn open_for_copy(file: &Bytes, max_index_bytes: u64) -> BlockMeta {
    let fetched = FetchedBytes::from_file(file.clone());
    BlockMeta::parse_for_copy(&fetched, file.len() as u64, max_index_bytes).unwrap()
}

fn new_purge(file: &Bytes, spec: &RemovalSpec, skip_unchanged: bool, options: &MergeOptions) -> Box<Purge> {
    Purge::new(open_for_copy(file, u64::MAX), spec.stream_filter(), skip_unchanged, options).unwrap()
}

fn purge(file: &Bytes, spec: &RemovalSpec, options: &MergeOptions) -> Rewritten {
    drive(&mut *new_purge(file, spec, false, options), std::slice::from_ref(file))
}

/// Returns options under which no row group is too small to be copied.
fn copy_all_groups(options: &MergeOptions) -> MergeOptions {
    let block = BlockOptions { row_group_rows: 1, ..options.block };
    MergeOptions { block, range: TimeRange::ALL, ..options.clone() }
}

fn parse_meta(file: &Bytes) -> BlockMeta {
    BlockMeta::parse(file, file.len() as u64).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// The result does not depend on which row groups are copied, checked or re-encoded.
    #[test]
    fn purge_matches_fresh_write(
        rows in arb_rows(), spec in arb_spec(), options in arb_options(), small in any::<bool>(),
    ) {
        let (file, _) = write_block(&rows, &options.block);
        let options = if small { MergeOptions { range: TimeRange::ALL, ..options } } else { copy_all_groups(&options) };
        let (files, blocks, stats) = purge(&file, &spec, &options);
        let expected: Vec<Row> = rows.iter().filter(|r| spec.is_retained(r)).cloned().collect();
        // `skip_if_unchanged` affects the result only if no row is removed.
        let checked = drive(&mut *new_purge(&file, &spec, true, &options), std::slice::from_ref(&file));
        if expected.len() == rows.len() {
            prop_assert!(checked.0.is_empty() && checked.2.rows_written == 0);
        } else {
            prop_assert_eq!((&checked.0, &checked.1), (&files, &blocks));
        }
        prop_assert_eq!(files.len(), usize::from(!expected.is_empty()));
        prop_assert_eq!(stats.rows_written as usize, expected.len());
        let Some(purged) = files.first() else { return Ok(()) };
        prop_assert_eq!(&read_rows(purged), &expected);
        // The summary and the indexes match those of a freshly written block.
        let (fresh, summary) = write_block(&expected, &options.block);
        let actual = &blocks[0].summary;
        let without_sizes = |s: &BlockSummary| BlockSummary { crc32: None, file_size: 0, tail_offset: 0, sections: SectionDirectory::default(), ..s.clone() };
        prop_assert_eq!(without_sizes(actual), without_sizes(&summary));
        prop_assert_eq!(actual.file_size, purged.len() as u64);
        let (meta, fresh) = (parse_meta(purged), parse_meta(&fresh));
        prop_assert_eq!(actual.tail_offset, meta.tail_offset());
        for stream in 0..fresh.streams().len() as u32 {
            prop_assert_eq!(meta.streams().get(stream).unwrap(), fresh.streams().get(stream).unwrap());
        }
        let rollup_checksum = |summary: &BlockSummary| summary.sections.get(ROLLUP).unwrap().crc;
        prop_assert_eq!(rollup_checksum(actual), rollup_checksum(&summary));
        assert_sections_match_rows(purged);
    }

    #[test]
    fn keeping_all_rows_reproduces_the_file(rows in arb_rows(), options in arb_options()) {
        let (file, summary) = write_block(&rows, &options.block);
        let (files, blocks, stats) = purge(&file, &RemovalSpec::KEEP_ALL, &copy_all_groups(&options));
        prop_assert_eq!(stats.rows_copied as usize, rows.len());
        prop_assert_eq!(files, [file]);
        prop_assert_eq!((blocks[0].summary.digest, &blocks[0].summary.fields), (summary.digest, &summary.fields));
    }
}

/// Returns a block with four row groups of 100 rows. The first two belong to stream 0, and the others to
/// streams 2 and 3. Row `n` has the timestamp `1000 * n`, and its line contains `id` followed by `n` in eight
/// digits.
fn four_groups() -> (Bytes, Vec<Row>, MergeOptions) {
    let block =
        BlockOptions { row_group_rows: 100, line_page_bytes: 500, page_rows: 30, ..BlockOptions::default() };
    let stream = |n: i64| if n < 200 { 0 } else { (n / 100) as u8 };
    let row = |n: i64| (stream(n), n * 1000, format!("line id{n:08} end"), Labels::empty());
    let rows: Vec<Row> = (0..400).map(row).collect();
    let options = MergeOptions { block, ..MergeOptions::default() };
    (write_block(&rows, &block).0, rows, options)
}

#[test]
fn reencodes_only_affected_row_groups() {
    let (file, _, options) = four_groups();
    // Returns the number of rows copied, written (including those copied), and decoded other than for a copy.
    let row_counts = |spec: RemovalSpec| {
        let (_, _, stats) = purge(&file, &spec, &options);
        (stats.rows_copied, stats.rows_written, stats.rows_read - stats.rows_copied)
    };
    assert_eq!(row_counts(RemovalSpec::KEEP_ALL), (400, 400, 0));
    // An entire row group is dropped without reading any rows.
    assert_eq!(row_counts(RemovalSpec { dropped_stream: 2, ..RemovalSpec::KEEP_ALL }), (300, 300, 0));
    // The second of a stream's two row groups is dropped.
    let truncated = RemovalSpec { truncated_stream: 0, cutoff: 100_000, ..RemovalSpec::KEEP_ALL };
    assert_eq!(row_counts(truncated), (300, 300, 0));
    // A row filter on the lines.
    let with_needle = |needle| RemovalSpec { filtered_stream: 0, needle, ..RemovalSpec::KEEP_ALL };
    assert_eq!(row_counts(with_needle("nowhere")), (400, 400, 200));
    let (copied, written, read) = row_counts(with_needle("id00000150"));
    assert_eq!((copied, written), (300, 399));
    assert!(
        (250..=300).contains(&read),
        "read {read} rows, expected a check up to the removed row, then a rewrite"
    );
    // The same filter, with page pruning by the line index.
    let indexed = |needle| RemovalSpec { use_line_index: true, ..with_needle(needle) };
    assert_eq!(row_counts(indexed("nowhere")), (400, 400, 0));
    let (copied, written, read) = row_counts(indexed("id00000150"));
    assert_eq!((copied, written), (300, 399));
    assert!((100..150).contains(&read), "read {read} rows, expected part of a page and the rewrite");
    let single_group = |needle| RemovalSpec { filtered_stream: 3, ..indexed(needle) };
    let (copied, written, read) = row_counts(single_group("id00000350"));
    assert_eq!((copied, written), (300, 399));
    assert!((100..150).contains(&read), "read {read} rows, expected the check to read one page");
}

/// A block written by another tool may contain duplicates. Only a re-encoded row group loses them.
#[test]
fn counts_duplicates_of_copied_row_groups() {
    let (_, mut rows, options) = four_groups();
    rows[50] = rows[49].clone();
    rows[150] = rows[149].clone();
    let file = write_block(&rows, &options.block).0;

    let spec = RemovalSpec { filtered_stream: 0, needle: "id00000160", ..RemovalSpec::KEEP_ALL };
    let (files, blocks, stats) = purge(&file, &spec, &options);

    rows.remove(160);
    rows.remove(150);
    assert_eq!(read_rows(&files[0]), rows);
    assert_eq!((stats.rows_copied, blocks[0].summary.digest.count), (300, 398));
}

#[test]
fn keeps_pruning_in_copied_and_reencoded_row_groups() {
    let (file, _, options) = four_groups();
    let spec =
        RemovalSpec { dropped_stream: 2, filtered_stream: 0, needle: "id00000050", ..RemovalSpec::KEEP_ALL };
    let (files, _, stats) = purge(&file, &spec, &options);
    assert_eq!((stats.rows_copied, stats.rows_written), (200, 299));
    let meta = parse_with_indexes(&files[0]);
    let pages = |n: u32| meta.probe(&substring_keys(format!(" id{n:08} "))).unwrap().len();
    // Each retained row is found in one page. Row 50 was filtered out, and row 250 was in the dropped stream.
    assert_eq!([20, 50, 150, 250, 350].map(pages), [1, 0, 1, 0, 1]);
}

#[test]
fn requires_all_line_indexes() {
    let (file, _, options) = four_groups();
    let can_purge = |file: &Bytes, max_index_bytes| {
        let meta = open_for_copy(file, max_index_bytes);
        Purge::new(meta, RemovalSpec::KEEP_ALL.stream_filter(), false, &options).is_some()
    };
    assert!(can_purge(&file, u64::MAX));
    assert!(!can_purge(&file, 10), "line indexes are too large to load");
    for kind in LINE_INDEXES {
        // Changing the index's name in the footer makes the block appear not to have it.
        let mut renamed = file.to_vec();
        let entry = format!("{}:{}:", kind.header.name, kind.header.version);
        renamed[memchr::memmem::rfind(&file, entry.as_bytes()).unwrap()] = b'x';
        // The blocks of 0.2 have no number filter.
        assert_eq!(can_purge(&renamed.into(), u64::MAX), kind.header.name == "numbers", "{entry}");
    }
}

#[test]
fn fails_on_corrupt_page() {
    let (file, _, options) = four_groups();
    for page in open_for_copy(&file, u64::MAX).row_group_layouts[2].as_ref().unwrap().pages() {
        let mut corrupted = file.to_vec();
        corrupted[page.end as usize - 1] ^= 1;
        let corrupted = Bytes::from(corrupted);
        let mut purge = new_purge(&corrupted, &RemovalSpec::KEEP_ALL, false, &options);
        let error = loop {
            match purge.step() {
                Ok(MergeStep::Fetch { .. }) => {
                    purge.supply_bytes(0, FetchedBytes::from_file(corrupted.clone()));
                }
                Ok(MergeStep::Output(_)) => {}
                Ok(step) => panic!("unexpected {step:?} for a corrupt page at {page:?}"),
                Err(error) => break error,
            }
        };
        assert!(matches!(error, Error::Corrupt { .. }), "{error}");
    }
}

#[test]
fn field_rollups_count_copied_and_rewritten_rows() {
    let line = |n: i64| if n < 70 { "started".to_owned() } else { format!("status={}", 200 + n % 3) };
    let rows: Vec<Row> =
        (0..300).map(|n| ((n / 50) as u8, n * 7_000_000_000, line(n), Labels::empty())).collect();
    let block = BlockOptions { row_group_rows: 32, derive: Derive::Always, ..BlockOptions::default() };
    let options = MergeOptions { block, fields: Some(field_options()), ..MergeOptions::default() };
    let spec = RemovalSpec { filtered_stream: 3, needle: "201", ..RemovalSpec::KEEP_ALL };

    let (_, purged, _) = purge(&write_block(&rows, &block).0, &spec, &copy_all_groups(&options));
    let retained: Vec<Row> = rows.into_iter().filter(|row| spec.is_retained(row)).collect();
    let checksum = |summary: &BlockSummary| summary.sections.get(FIELD_ROLLUPS).unwrap().crc;
    assert_eq!(checksum(&purged[0].summary), checksum(&write_block(&retained, &block).1));
}
