use std::collections::BTreeSet;

use parquet::file::reader::{FileReader as _, SerializedFileReader};
use parquet::record::Field;
use proptest::prelude::*;
use skald_model::{
    ExtractedFields, FieldReader, FieldReaderFactory, FieldValues as _, LabelCondition, Labels, LabelsRef,
    MetadataProjection, StreamId, TimePrecision, TimeRange,
};

use super::column::ColumnValues;
use super::*;
use crate::block::page::Compressor;
use crate::block::{
    BlockMeta, BlockOptions, BlockWriter, FetchedBytes, PreparedPredicate, ScanBuffers, ScanRequest,
    plan_scan, scan_columns, scan_pages,
};

/// Parses lines such as `a=1 b=2`. A leading `?` marks an unknown format, and a leading `!` marks plain text.
struct PairReader;

impl FieldReader for PairReader {
    fn read(&mut self, line: &[u8], visit: &mut dyn FnMut(&str, Option<&str>) -> bool) -> LineFormat {
        let line = std::str::from_utf8(line).unwrap();
        for (name, value) in line.split(' ').filter_map(|pair| pair.split_once('=')) {
            visit(name, (value != "-").then_some(value));
        }
        match line.bytes().next() {
            Some(b'?') => LineFormat::Unknown,
            Some(b'!') => LineFormat::Text,
            _ => LineFormat::Json,
        }
    }
}

/// Returns the projection of a query that rejects lines with `a=1`.
fn projection(names: &[&str]) -> FieldProjection {
    let field = |name: &&str| ProjectedField {
        name: (*name).to_owned(),
        read_if_shadowed: false,
        condition: (*name == "a").then(|| LabelCondition::new(name, |value| value != "1")),
    };
    FieldProjection {
        format: LineFormat::Json,
        names: names.iter().map(field).collect(),
        sample: None,
        order_guards: [].into(),
    }
}

/// Like [`PairReader`], but skips rejected fields and is full after 1,000 lines.
#[derive(Default)]
struct LimitedReader {
    lines: usize,
    rejected: BTreeSet<String>,
}

impl FieldReader for LimitedReader {
    fn read(&mut self, line: &[u8], visit: &mut dyn FnMut(&str, Option<&str>) -> bool) -> LineFormat {
        self.lines += 1;
        PairReader.read(line, &mut |name, value| {
            if !self.rejected.contains(name) && !visit(name, value) {
                self.rejected.insert(name.to_owned());
            }
            true
        })
    }

    fn is_full(&self) -> bool {
        self.lines == 1000
    }
}

/// Writes a block with two streams of the given lines.
fn write_block(streams: &[Vec<String>; 2], row_group_rows: usize) -> (BlockMeta, Bytes) {
    write_block_with(FieldReaderFactory(|| Box::new(PairReader)), streams, row_group_rows)
}

fn write_block_with(
    readers: FieldReaderFactory,
    streams: &[Vec<String>; 2],
    row_group_rows: usize,
) -> (BlockMeta, Bytes) {
    let options =
        BlockOptions { row_group_rows, line_page_bytes: 60, page_rows: 3, ..BlockOptions::default() };
    let mut writer = BlockWriter::new(&options).unwrap();
    let preferred = ["wanted".to_owned()].into();
    writer.enable_field_columns(FieldOptions {
        readers,
        budget_percent: 5,
        preferred,
        queried: [].into(),
        excluded: [].into(),
    });
    for (ordinal, lines) in streams.iter().enumerate() {
        let name = ["a", "b"][ordinal];
        writer
            .begin_stream(&Labels::from_pairs([("app", name), (name, "label")]), StreamId(ordinal as u64))
            .unwrap();
        for (time, line) in lines.iter().enumerate() {
            writer.add_row(time as i64, line.as_bytes(), LabelsRef::EMPTY).unwrap();
        }
    }
    let finished = writer.finish().unwrap();
    let file = Bytes::from(finished.output);
    let tail = file.slice(finished.summary.tail_offset as usize..);
    (BlockMeta::parse(&tail, finished.summary.file_size).unwrap(), file)
}

proptest! {
    #[test]
    fn columnar_and_line_scans_partition_rows(
        lines in prop::collection::vec("[?!]?( ?(a|b|c|d)=([0-3]|-|x{1,2})){0,4}", 1..60), split in any::<prop::sample::Index>(),
        rows in 1usize..40, needed in prop::sample::subsequence(vec!["a", "b", "c", "d", "e"], 1..4),
    ) {
        let split = split.index(lines.len());
        let streams = [lines[..split].to_vec(), lines[split..].to_vec()];
        let (meta, file) = write_block(&streams, rows);
        let projection = projection(&needed);
        let ordinals: Vec<u32> = (0..meta.streams().len() as u32).collect();
        let request = ScanRequest {
            streams: &ordinals, range: TimeRange::ALL, predicate: &PreparedPredicate::all(), conditions: &[],
            metadata: &MetadataProjection::empty(), ids: None,
        };
        let mut remaining = plan_scan(&meta, &request).unwrap();
        let columnar = remaining.split_off_columnar(&meta, &projection).unwrap();
        let name = |ordinal: u32| meta.streams().label_value(ordinal, "app").unwrap().unwrap().to_owned();
        // In queries, a stream label shadows a field of the same name.
        let expected = |app: &str, line: &str| {
            let mut fields = Vec::new();
            let format = PairReader.read(line.as_bytes(), &mut |name, value| {
                if needed.contains(&name) && name != app && !fields.iter().any(|(seen, _)| seen == name) {
                    fields.push((name.to_owned(), value.map(str::to_owned)));
                }
                true
            });
            (format, if format == LineFormat::Json { fields } else { Vec::new() })
        };
        let mut found = Vec::new();
        let columns = columnar.column_sources(&meta, TimePrecision::Multiples(1), false);
        let fetched = FetchedBytes::from_file(file.clone());
        scan_columns(&meta, &columnar, &fetched, &mut ScanBuffers::new(), columns, |ordinal, rows| {
            let fields = rows.fields.unwrap();
            for (time, set_id) in rows.times.iter().zip(fields.ids) {
                let is_rejected = fields.rejected_set == Some(*set_id);
                found.push((name(ordinal), *time, Some((is_rejected, fields.sets.get(*set_id)))));
            }
        }).unwrap();
        for part in remaining.parts(&meta, 100) {
            let _ = scan_pages(&meta, &remaining, &part, &fetched, &mut ScanBuffers::new(), |row| {
                found.push((name(row.stream), row.timestamp, None));
                std::ops::ControlFlow::Continue(())
            }).unwrap();
        }
        found.sort_by(|a, b| (&a.0, a.1).cmp(&(&b.0, b.1)));
        let all: Vec<_> = streams.iter().zip(["a", "b"]).flat_map(|(lines, app)| {
            lines.iter().enumerate().map(move |(time, line)| (app, time as i64, line))
        }).collect();
        prop_assert_eq!(found.len(), all.len());
        for ((app, time, parsed), (expected_app, expected_time, line)) in found.iter().zip(all) {
            prop_assert_eq!((&**app, *time), (expected_app, expected_time));
            let (format, fields) = expected(app, line);
            let Some((is_rejected, parsed)) = parsed else { continue };
            if *is_rejected {
                // A label shadows the field.
                prop_assert!(app != "a" && fields.contains(&("a".to_owned(), Some("1".to_owned()))));
                continue;
            }
            prop_assert_eq!(parsed.format, format);
            let mut actual: Vec<_> = parsed.fields.iter().map(|(name, value)| (&**name, &**value)).collect();
            actual.retain(|(name, _)| name != app);
            actual.sort_unstable();
            let mut fields: Vec<_> = fields.iter().map(|(name, value)| (&**name, value.as_deref().unwrap())).collect();
            fields.sort_unstable();
            prop_assert_eq!(actual, fields);
        }
    }

    #[test]
    fn prunes_rows_with_failing_fields(
        lines in prop::collection::vec("[?!]?( ?(a|b|c)=([0-3]|-)){0,3}", 1..60), split in any::<prop::sample::Index>(),
        rows in 1usize..40, streams in prop::sample::subsequence(vec![0u32, 1], 1..=2),
    ) {
        let split = split.index(lines.len());
        let stream_lines = [lines[..split].to_vec(), lines[split..].to_vec()];
        let (meta, file) = write_block(&stream_lines, rows);
        let streams: Vec<u32> = streams.into_iter().filter(|stream| (*stream as usize) < meta.streams().len()).collect();
        let request = ScanRequest {
            streams: &streams, range: TimeRange::ALL, predicate: &PreparedPredicate::all(), conditions: &[],
            metadata: &MetadataProjection::empty(),
            ids: None,
        };
        let mut plan = plan_scan(&meta, &request).unwrap();
        let name = |stream| meta.streams().label_value(stream, "app").unwrap().unwrap().to_owned();
        let passes = |stream: u32, parsed: &ExtractedFields| {
            let has = |name: &str, value: &str| parsed.fields.contains(&(name.to_owned(), value.to_owned()));
            // A label shadows the field.
            (name(stream) == "b" || !has("b", "2")) && (name(stream) == "a" || !has("a", "1"))
        };
        let fetched = FetchedBytes::from_file(file.clone());
        let (projection, metadata) = (projection(&["a", "b"]), MetadataProjection::empty());
        let all_passed = plan.prune_by_fields(
            &meta, &projection, &metadata, &fetched, &mut ScanBuffers::new(), &mut |stream, _, parsed| Ok(Some(passes(stream, parsed))),
        ).unwrap();
        let remaining: Vec<u32> = plan.spans.iter().flat_map(|span| span.rows.clone()).collect();
        for stream in streams {
            for row in meta.streams().extent(stream).unwrap().rows {
                let line = &lines[row as usize];
                let mut parsed = ExtractedFields { format: LineFormat::Unknown, fields: Vec::new() };
                parsed.format = PairReader.read(line.as_bytes(), &mut |name, value| {
                    if !parsed.fields.iter().any(|(seen, _)| seen == name) {
                        parsed.add(name, value.unwrap_or("-"));
                    }
                    true
                });
                let fails = parsed.format == LineFormat::Json && !passes(stream, &parsed);
                prop_assert!(fails || remaining.contains(&row), "{line} was wrongly pruned");
                prop_assert!(!(fails && all_passed && remaining.contains(&row)), "{line} was not pruned");
            }
        }
    }

    #[test]
    fn column_round_trips(
        codes in prop_oneof![
            prop::collection::vec(0u16..4, 1..50), prop::collection::vec(1u16..4, 1..50), prop::collection::vec(0u16..300, 1..50),
        ],
        ends in any::<[prop::sample::Index; 2]>(),
    ) {
        let values: Vec<String> = (0..codes.iter().max().copied().unwrap_or(0)).map(|n| format!("v{n:03}é")).collect();
        let dictionary: Vec<&[u8]> = values.iter().map(String::as_bytes).collect();
        let pages = column::write(&dictionary, &codes, &mut Compressor::new(1).unwrap()).unwrap();
        let [one, other] = ends.map(|end| end.index(codes.len() + 1));
        let selection = one.min(other)..one.max(other);
        let decoded = ColumnValues::read(
            &pages.bytes, pages.dictionary_len, codes.len(), selection.clone(), &mut Decompressor::default(),
        ).unwrap();
        prop_assert_eq!(&decoded.codes, &codes[selection]);
        for code in codes {
            prop_assert_eq!(decoded.get(code), values[..].get(usize::from(code).wrapping_sub(1)).map(String::as_str));
        }
    }

    #[test]
    fn corrupt_input_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
        let _ = RowGroupHeader::read(&bytes);
        let _ = column::decode_dictionary(&bytes);
        let _ = column::decode_codes(&bytes, 3, 20, 5..20);
    }
}

#[test]
fn selects_low_cardinality_and_numeric_fields() {
    let line = |n: usize| format!("level=info ms={} id=x{:08x} text=-", n % 900, n * 7919);
    let (meta, _) = write_block(&[(0..9000).map(line).collect(), vec![]], 65_536);
    let index = meta.field_index().unwrap();
    let mut names: Vec<&str> = index.column_sizes().unwrap().iter().map(|(name, _)| *name).collect();
    names.sort_unstable();
    assert_eq!(names, ["level", "ms"]);
    let uncovered = |names: &[&str]| index.uncovered_fields(0, &projection(names)).unwrap().unwrap().len();
    assert_eq!((uncovered(&["level", "ms", "other"]), uncovered(&["id", "text"])), (0, 2));
}

#[test]
fn never_writes_partial_column() {
    // The first line fills all tracking slots. Abandoning `k0` for high cardinality later frees one.
    let first = (0..64).map(|n| format!("k{n}=1")).collect::<Vec<_>>().join(" ") + " late=1";
    let line = |n: usize| if n < 1000 { format!("k0=x{n}") } else { "late=2 new=1 wanted=1".to_owned() };
    let lines: Vec<String> = std::iter::once(first).chain((1..9000).map(line)).collect();
    let (meta, _) =
        write_block_with(FieldReaderFactory(|| Box::<LimitedReader>::default()), &[lines, vec![]], 65_536);
    let columns = meta.field_index().unwrap().column_sizes().unwrap();
    let has = |name: &str| columns.iter().any(|(column, _)| *column == name);
    assert_eq!(["k0", "k1", "late", "new", "wanted"].map(has), [false, true, false, false, true]);
}

/// Reads a column with the `parquet` crate. Returns `None` if the column does not exist.
fn read_parquet_column(file: &Bytes, name: &str) -> Option<Vec<Option<String>>> {
    let reader = SerializedFileReader::new(file.clone()).unwrap();
    let rows = reader.get_row_iter(None).unwrap().map(|row| {
        let field = row.unwrap().into_columns().into_iter().find(|(column, _)| column == name)?.1;
        Some(if let Field::Str(text) = field { Some(text) } else { None })
    });
    rows.collect()
}

#[test]
fn exposes_frequent_fields_in_parquet_schema() {
    let lines = |extra: &'static str| (0..40).map(move |n| format!("level=l{} {extra}=1", n % 3));
    let (meta, file) = write_block(&[lines("LEVEL").collect(), lines("other").collect()], 40);
    assert_eq!(meta.exposed_fields().unwrap(), ["level", "other"]);
    let levels = read_parquet_column(&file, "field_level").unwrap();
    assert_eq!(levels.len(), 80);
    assert!(
        levels.iter().enumerate().all(|(n, level)| *level == Some(format!("l{}", n % 40 % 3))),
        "{levels:?}"
    );
    let others = read_parquet_column(&file, "field_other").unwrap();
    assert!(others.iter().enumerate().all(|(n, other)| other.is_some() == (n >= 40)), "{others:?}");
    assert_eq!(read_parquet_column(&file, "field_LEVEL"), None, "would collide with field_level in SQL");
}

#[test]
fn size_is_bounded_for_many_field_names() {
    let line = |n: usize| format!("k{n}=1 k{}=2 level=info", n + 1);
    let bytes = |count: usize| {
        let lines = (0..20_000).map(|n| line(n % count)).collect();
        let (index, data) =
            write_block(&[lines, vec![]], 65_536).0.field_index().unwrap().compressed_sizes().unwrap();
        index + data
    };
    assert!(bytes(20_000) < 2 * bytes(100), "{} for 20,000 names, {} for 100", bytes(20_000), bytes(100));
}
