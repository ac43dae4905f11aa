//! Tests of the columns that store structured metadata and parsed fields: their content, and which names get
//! one.
//!
//! `check_columns` verifies all columns of a block, and returns the names that have no column in at least one
//! row group. `projection(labels, fields)` describes the names that a query reads.

use parquet::file::reader::{FileReader as _, SerializedFileReader};
use parquet::record::Field;
use proptest::prelude::*;
use skald_model::{Labels, StreamId};

use super::*;
use crate::block::page::Compressor;
use crate::block::tests::fixtures::*;
use crate::block::tests::parquet_reader::read_and_rewrite;
use crate::block::{BlockMeta, BlockOptions, BlockWriter};

/// A line and its structured metadata.
type TestRow = (String, Labels);

/// Writes a block in which the first half of the rows is one stream, and the second half another.
fn write_block(rows: &[TestRow], row_group_rows: usize, fields: FieldOptions) -> (BlockMeta, Bytes) {
    let mut writer = BlockWriter::new(&BlockOptions { row_group_rows, ..BlockOptions::default() }).unwrap();
    writer.enable_field_columns(fields);
    let (first, second) = rows.split_at(rows.len() / 2);
    for (name, rows) in [("a", first), ("b", second)] {
        writer.begin_stream(&Labels::from_pairs([(name, "label")]), StreamId(1)).unwrap();
        for ((line, metadata), time) in rows.iter().zip(0..) {
            writer.add_row(time, line.as_bytes(), metadata.as_ref()).unwrap();
        }
    }
    let file = Bytes::from(writer.finish().unwrap().output);
    (BlockMeta::parse(&file, file.len() as u64).unwrap(), file)
}

fn lines(count: usize, line: impl Fn(usize) -> String) -> Vec<TestRow> {
    (0..count).map(|n| (line(n), Labels::empty())).collect()
}

fn hash(n: usize) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&(n as u64).to_le_bytes())
}

/// Generates rows whose metadata and logfmt fields are named `a` to `d`, so that they collide with each other
/// and with the stream labels `a` and `b`.
fn arb_rows() -> impl Strategy<Value = Vec<TestRow>> {
    let metadata = prop::collection::btree_map("[a-d]", "[0-2é]", 0..4)
        .prop_map(|pairs| Labels::from_pairs(pairs.iter().map(|(name, value)| (&**name, &**value))));
    prop::collection::vec(("[?]?( [a-d]=([0-3]|x{0,2})){0,4}", metadata), 1..150)
}

fn encode_chunk(codes: &[u32]) -> (Vec<String>, chunk::EncodedChunk) {
    let values: Vec<String> = (0..*codes.iter().max().unwrap()).map(|n| format!("v{n:03}é")).collect();
    let dictionary: Vec<&[u8]> = values.iter().map(String::as_bytes).collect();
    let levels: Vec<u32> = codes.iter().map(|code| u32::from(*code != 0)).collect();
    let indices: Vec<u32> = codes.iter().filter_map(|code| code.checked_sub(1)).collect();
    let validity: Vec<u64> = levels
        .chunks(64)
        .map(|bits| bits.iter().rev().fold(0, |word, bit| word << 1 | u64::from(*bit)))
        .collect();
    let chunk =
        chunk::write(&dictionary, levels.len(), &validity, &indices, &mut Compressor::new(1).unwrap())
            .unwrap();
    (values, chunk)
}

/// Generates the codes of a column with at least one value. A code is a dictionary index plus one, or 0 for
/// null.
fn arb_codes() -> impl Strategy<Value = Vec<u32>> {
    prop::sample::select(vec![0..2u32, 1..2, 0..4, 1..7, 0..20, 0..300])
        .prop_flat_map(|codes| prop::collection::vec(codes, 1..80))
        .prop_filter("all null", |codes| codes.iter().any(|code| *code != 0))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn columns_match_lines_and_metadata(rows in arb_rows(), row_group_rows in 1usize..150) {
        let (_, file) = write_block(&rows, row_group_rows, field_options());
        prop_assert_eq!(check_columns(&file), [""; 0]);
    }

    #[test]
    fn chunk_round_trips(codes in arb_codes()) {
        let (values, chunk) = encode_chunk(&codes);
        let column = PackedColumn::read(&chunk.bytes, chunk.dictionary_len, codes.len(), &mut Decompressor::default()).unwrap();
        for (row, code) in codes.iter().enumerate() {
            prop_assert_eq!(column.get(row).unwrap(), code.checked_sub(1).map(|index| values[index as usize].as_bytes()));
        }

        let column = column.unpack().unwrap();
        prop_assert_eq!(&column.codes, &codes);
        for code in codes {
            prop_assert_eq!(column.value(code), code.checked_sub(1).map(|index| values[index as usize].as_bytes()));
        }
    }

    #[test]
    fn corrupt_chunk_never_panics(codes in arb_codes(), corruption in arb_corruption(), rows in 1usize..100) {
        let (_, chunk) = encode_chunk(&codes);
        // The directory and the footer supply the other arguments, which may be wrong too.
        for (bytes, dictionary_len, rows) in [
            (&corruption.apply(&chunk.bytes), chunk.dictionary_len, codes.len()),
            (&chunk.bytes, rows, codes.len()),
            (&chunk.bytes, chunk.dictionary_len, rows),
        ] {
            let Ok(packed) = PackedColumn::read(bytes, dictionary_len, rows, &mut Decompressor::default()) else { continue };
            (0..rows).for_each(|row| _ = packed.get(row));
            if let Ok(column) = packed.unpack() {
                (0..rows as u32).for_each(|row| _ = column.get(row));
            }
        }
    }

    #[test]
    fn corrupt_directory_never_panics(rows in arb_rows(), corruption in arb_corruption()) {
        let (meta, file) = write_block(&rows, usize::MAX, field_options());
        let (directory, fetched) = (meta.column_directory(), FetchedBytes::from_file(file));
        let section = meta.sections().get(crate::block::format::COLUMNS).unwrap();
        let section = corruption.apply(fetched.get(section.byte_range()).unwrap());
        let _ = ColumnDirectory::open(section.into(), vec![0]).map(|directory| directory.row_group(0).is_ok());
        let part = corruption.apply_decompressed(directory.part_bytes(0));
        if let Ok(columns) = RowGroupColumns::decode(&part, directory.base_offsets[0]) {
            for entry in columns.stored() {
                let _ = (entry.page_ranges(), entry.read(&fetched, rows.len(), &mut Decompressor::default()));
            }
        }
    }
}

#[test]
fn omits_columns_of_ids_but_not_of_numbers() {
    let row = |n: usize| {
        let id = format!("{:016x}", hash(n));
        let user = format!("u{}", hash(n) % 500);
        (
            format!("level=info ms={} id={id}", n % 900),
            Labels::from_pairs([("trace", &*id), ("user", &*user)]),
        )
    };
    let (_, file) = write_block(&Vec::from_iter((0..9000).map(row)), usize::MAX, field_options());
    assert_eq!(check_columns(&file), ["id", "trace"]);
}

#[test]
fn honors_preferred_retained_and_excluded_fields() {
    let rows = lines(2000, |n| format!("level=info a={0:016x} b={0:016x} c={0:016x}", hash(n)));
    let names = |name: &str| [name.to_owned()].into();
    let fields = FieldOptions {
        budget_percent: 200,
        preferred: names("a"),
        retained: names("b"),
        excluded: names("level"),
        ..field_options()
    };
    assert_eq!(check_columns(&write_block(&rows, usize::MAX, fields).1), ["c", "level"]);
}

#[test]
fn omits_largest_columns_over_budget() {
    let rows = lines(4000, |n| format!("large={:x} level=l{}", hash(n) >> 32, hash(n) % 3));
    let unavailable = |budget_percent| {
        check_columns(&write_block(&rows, usize::MAX, FieldOptions { budget_percent, ..field_options() }).1)
    };
    assert_eq!(unavailable(5), ["large"]);
    assert_eq!(unavailable(200), [""; 0]);
}

#[test]
fn accidental_keys_do_not_displace_a_frequent_field() {
    let rows = lines(1000, |n| if n < 200 { format!("key{n}=1") } else { format!("took={}", hash(n) % 50) });
    let options = FieldOptions { budget_percent: 255, ..field_options() };
    let unavailable = check_columns(&write_block(&rows, usize::MAX, options).1);
    assert!(!unavailable.is_empty() && unavailable.iter().all(|name| name != "took"), "{unavailable:?}");
}

#[test]
fn free_text_does_not_share_a_row_group_with_structured_lines() {
    let rows = lines(60, |n| if n < 30 { "some text" } else { "level=info" }.to_owned());
    assert_eq!(write_block(&rows, 100, field_options()).0.row_group_rows(0), 0..30);
}

/// The field `late` has so many distinct values that the writer gives up on its column partway through the
/// first row group. The second row group is judged on its own, and gets the column.
#[test]
fn never_writes_partial_column() {
    let rows =
        lines(4000, |n| if n < 1000 { format!("late={:016x}", hash(n)) } else { "late=1 new=1".to_owned() });
    let (meta, file) = write_block(&rows, 2000, field_options());
    assert_eq!(check_columns(&file), ["late"]);
    assert_eq!(meta.row_group_columns(1).unwrap().unavailable_fields(&projection(&[], &["late"])).count(), 0);
}

#[test]
fn ends_row_group_before_codes_run_out() {
    // A dictionary index has 16 bits, so a column holds at most 65,536 distinct values per row group.
    let rows = lines(66_000, |n| format!("n={n}"));
    let fields = FieldOptions { budget_percent: 255, preferred: ["n".to_owned()].into(), ..field_options() };
    assert_eq!(check_columns(&write_block(&rows, usize::MAX, fields).1), [""; 0]);
}

#[test]
fn serves_json_path_only_if_it_matches() {
    let (meta, _) = write_block(&lines(2, |_| "a_b=1".to_owned()), usize::MAX, field_options());
    let is_available = |path: &str| {
        let field =
            FieldRef { name: "a_b".to_owned(), lookup: skald_model::FieldLookup::JsonPath(path.to_owned()) };
        let projection = ColumnProjection { fields: Some(vec![field]), ..projection(&[], &[]) };
        meta.row_group_columns(0).unwrap().unavailable_fields(&projection).count() == 0
    };
    // In a path, each key ends with a quote. The first path is the key `a_b`, and the second is the key `b`
    // nested in `a`. Both yield the field name `a_b`, but the values come from the first.
    assert_eq!([r#"a_b""#, r#"a"b""#].map(is_available), [true, false]);
}

#[test]
fn reports_unlisted_metadata_as_unavailable() {
    // A row group lists at most 256 metadata names, so with 300 a reader cannot rule out any name. The block
    // also gets no rollup (pre-aggregated row counts), because a rollup must list every name that it ignores.
    let row = |n: usize| (String::new(), Labels::from_pairs([("level", "info"), (&*format!("n{n}"), "v")]));
    let (meta, file) = write_block(&Vec::from_iter((0..300).map(row)), usize::MAX, field_options());
    let unavailable = check_columns(&file);
    assert!(unavailable.contains(&"n299".to_owned()));
    assert!(meta.row_group_columns(0).unwrap().unavailable_metadata(&projection(&["absent"], &[])).is_some());
    assert_eq!(
        meta.sections().get(crate::block::format::ROLLUP),
        None,
        "cannot list the names that it excludes"
    );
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
    let rows = lines(80, |n| format!("level=l{} {}=1", n % 3, if n < 40 { "LEVEL" } else { "other" }));
    let (meta, file) = write_block(&rows, 40, field_options());
    assert_eq!(meta.exposed_fields(), ["level", "other"]);
    let levels = (0..80).map(|n| Some(format!("l{}", n % 3)));
    assert_eq!(read_parquet_column(&file, "field_level"), Some(levels.collect()));
    let others = (0..80).map(|n| (n >= 40).then(|| "1".to_owned()));
    assert_eq!(read_parquet_column(&file, "field_other"), Some(others.collect()));
    assert_eq!(read_parquet_column(&file, "field_LEVEL"), None, "would collide with field_level in SQL");
}

#[test]
fn size_is_bounded_for_many_names() {
    let bytes = |names: usize| {
        let row = |n: usize| {
            (
                format!("k{0}=1 level=info", n % names),
                Labels::from_pairs([(&*format!("m{}", n % names), "v")]),
            )
        };
        let (meta, _) = write_block(&Vec::from_iter((0..20_000).map(row)), usize::MAX, field_options());
        let columns =
            (0..meta.row_groups.len()).flat_map(|group| meta.row_group_columns(group).unwrap().stored());
        columns.map(|entry| entry.range.end - entry.range.start).sum::<u64>()
            + meta.column_directory().part_bytes(0).len() as u64
    };
    assert!(bytes(20_000) < 2 * bytes(100), "{} for 20,000 names, {} for 100", bytes(20_000), bytes(100));
}

/// Asserts that both Skald and the `parquet` crate read the structured metadata of `rows`.
fn assert_metadata_round_trips(rows: &[TestRow], file: &Bytes) {
    let converted = read_and_rewrite(file.clone(), &BlockOptions::default()).unwrap();
    for file in [file, &converted.output.into()] {
        assert!(read_entries(file).iter().map(|entry| &entry.metadata).eq(rows.iter().map(|row| &row.1)));
    }
}

#[test]
fn stores_metadata_only_in_slots() {
    let rows = [[("b", "1"), ("c", "2")], [("a", "3"), ("c", "4")]]
        .map(|pairs| (String::new(), Labels::from_pairs(pairs)));
    let (_, file) = write_block(&rows, usize::MAX, field_options());

    assert_eq!(read_parquet_column(&file, "metadata_names").unwrap()[1].as_deref(), Some("a,b,c"));
    assert_eq!(read_parquet_column(&file, "metadata_1").unwrap(), [None, Some("3".to_owned())]);
    for row in SerializedFileReader::new(file).unwrap().get_row_iter(None).unwrap() {
        assert!(
            matches!(&row.unwrap().into_columns()[5].1, Field::MapInternal(map) if map.entries().is_empty())
        );
    }
}

#[test]
fn metadata_round_trips_between_slots_and_map() {
    let mut rows = Vec::new();
    for n in 0..3000 {
        // IDs outgrow their slot, a comma rules one out, and 40 names are more than there are slots.
        let id = if n % 7 == 0 { String::new() } else { format!("{:016x}", hash(n)) };
        let name = format!("m{}", hash(n) % 40);
        rows.push((
            String::new(),
            Labels::from_pairs([("m2_id", &*id), (&*name, "v"), ("m3,", "é"), ("z", "1")]),
        ));
    }

    let (_, file) = write_block(&rows, 1400, field_options());
    assert_metadata_round_trips(&rows, &file);
    assert_eq!(check_columns(&file), ["m2_id"]);
}

#[test]
fn large_slots_end_the_row_group() {
    let row = |n: usize| (String::new(), Labels::from_pairs([("stack", &*format!("{:-<20000}", n / 2))]));
    let rows: Vec<_> = (0..300).map(row).collect();

    let (meta, file) = write_block(&rows, usize::MAX, field_options());
    assert_eq!(meta.row_groups.len(), 3);
    assert_metadata_round_trips(&rows, &file);
}
