//! Test inputs, and assertions that compare a block's columns and indexes with its rows.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use proptest::prelude::*;
use skald_model::line_fields::Field;
use skald_model::line_filter::{LineFilter, LineRegex, Needle};
use skald_model::{
    ColumnBatch, ColumnProjection, ColumnSource, FieldReader, FieldReaderFactory, FieldRef, FieldValues,
    LabelProjection, Labels, LineFormat, LinePredicate,
};
use skald_regex::{Mode, Regex};

use crate::block::format::ROLLUP;
use crate::block::page::{Compressor, Decompressor, put_compressed, take_compressed};
use crate::block::*;

/// Parses lines such as `a=1 b=2` as if they were JSON. A leading `?` marks an unknown format.
#[derive(Default)]
pub(crate) struct PairReader {
    fields: Vec<Field>,
    skipped: BTreeSet<u32>,
}

impl PairReader {
    const MAX_FIELDS: usize = 256;

    /// Returns the first value of each name.
    fn pairs(line: &str) -> BTreeMap<&str, &str> {
        line.rsplit(' ').filter_map(|pair| pair.split_once('=')).collect()
    }
}

impl FieldReader for PairReader {
    fn read(&mut self, line: &[u8], values: &mut FieldValues) -> LineFormat {
        values.clear();
        if line.starts_with(b"?") {
            return LineFormat::Unknown;
        }
        for (name, value) in Self::pairs(str::from_utf8(line).unwrap()) {
            let index = self.fields.iter().position(|field| field.name == name).unwrap_or(self.fields.len());
            if index == Self::MAX_FIELDS {
                values.clear();
                return LineFormat::Unknown;
            }
            if index == self.fields.len() {
                self.fields.push(Field { name: name.to_owned(), json_path: Some(format!("{name}\"")) });
            }
            if !self.skipped.contains(&(index as u32)) {
                values.push(index as u32, value.as_bytes());
            }
        }
        LineFormat::Json
    }

    fn fields(&self) -> &[Field] {
        &self.fields
    }

    fn skip(&mut self, field: u32) {
        self.skipped.insert(field);
    }
}

/// Returns options that extract fields with a [`PairReader`].
pub(crate) fn field_options() -> FieldOptions {
    FieldOptions {
        readers: FieldReaderFactory(|| Box::<PairReader>::default()),
        budget_percent: DEFAULT_COLUMN_BUDGET_PERCENT,
        preferred: [].into(),
        retained: [].into(),
        excluded: [].into(),
    }
}

pub(crate) fn contains(needle: impl AsRef<[u8]>) -> LinePredicate {
    LinePredicate { all: vec![LineFilter::Contains(Needle::new(needle.as_ref()))] }
}

pub(crate) fn substring_keys(needle: impl AsRef<[u8]>) -> LineIndexKeys {
    LineIndexKeys::new(&contains(needle))
}

/// Returns the keys of a case-insensitive search for `needle`.
pub(crate) fn folded_keys(needle: impl AsRef<[u8]>) -> LineIndexKeys {
    // The keys are derived from the literals in `folded` alone, so an empty regex is enough.
    let regex = Regex::new("", Mode::Search).unwrap();
    let folded = vec![vec![needle.as_ref().to_ascii_lowercase().into()]];
    let filter = LineFilter::Matches(LineRegex { regex, required: vec![], folded, tokens: vec![] });
    LineIndexKeys::new(&LinePredicate { all: vec![filter] })
}

/// Returns a projection of the given label and metadata names, and fields.
pub(crate) fn projection(labels: &[&str], fields: &[&str]) -> ColumnProjection {
    let field = |name: &&str| FieldRef { name: (*name).to_owned(), lookup: skald_model::FieldLookup::First };
    ColumnProjection {
        labels: LabelProjection::Names(labels.iter().map(|name| (*name).to_owned()).collect()),
        fields: Some(fields.iter().map(field).collect()),
        templates: false,
        metadata_names: None,
    }
}

/// Returns only `ranges` of a file.
pub(crate) fn fetch(file: &Bytes, ranges: impl IntoIterator<Item = Range<u64>>) -> FetchedBytes {
    let mut fetched = FetchedBytes::new();
    for range in ranges {
        fetched.insert(range.start, file.slice(range.start as usize..range.end as usize));
    }
    fetched
}

/// Parses a block's metadata and loads its line indexes.
pub(crate) fn parse_with_indexes(file: &Bytes) -> BlockMeta {
    BlockMeta::parse_for_copy(&FetchedBytes::from_file(file.clone()), file.len() as u64, u64::MAX).unwrap()
}

/// An owned row with the labels of its stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) labels: Labels,
    pub(crate) timestamp: i64,
    pub(crate) line: String,
    pub(crate) metadata: Labels,
}

pub(crate) fn read_entries(file: &Bytes) -> Vec<Entry> {
    let meta = BlockMeta::parse(file, file.len() as u64).unwrap();
    let mut entries = Vec::new();
    let visit = |row: Row<'_>| {
        entries.push(Entry {
            labels: meta.streams().get(row.stream).unwrap().labels,
            timestamp: row.timestamp,
            line: String::from_utf8(row.line.to_vec()).unwrap(),
            metadata: row.metadata.to_owned(),
        });
    };
    scan_all(&meta, file.clone(), visit).unwrap();
    entries
}

/// Asserts that every field and metadata name has a correct column, that the line indexes have no false
/// negatives, and that the rollup (precomputed counts), if there is one, is correct. Fields must come from a
/// [`PairReader`].
pub(crate) fn assert_sections_match_rows(file: &Bytes) {
    assert_eq!(check_columns(file), [""; 0], "names without a column");
    let meta = parse_with_indexes(file);
    let entries = read_entries(file);
    for (entry, row) in entries.iter().zip(0..) {
        let page = meta.pages.line.page_for_row(row);
        let values = entry.metadata.iter().map(|(_, value)| value);
        let values = values.chain(PairReader::pairs(&entry.line).into_values()).map(value_keys);
        for keys in entry.line.split(' ').chain([&*entry.line]).map(substring_keys).chain(values) {
            assert!(meta.probe(&keys).is_none_or(|pages| pages.contains(page)), "{keys:?} prunes {entry:?}");
        }
    }
    if let Some(section) = meta.sections().get(ROLLUP) {
        let bytes = section.read(ROLLUP, &FetchedBytes::from_file(file.clone())).unwrap();
        assert_rollup_matches(&Rollup::read(&bytes).unwrap(), &entries);
    }
}

/// Asserts that a projection of each field and metadata name either yields the rows' values or is reported as
/// unavailable. Returns the names that are unavailable in some row group.
pub(crate) fn check_columns(file: &Bytes) -> Vec<String> {
    let meta = BlockMeta::parse(file, file.len() as u64).unwrap();
    let entries = read_entries(file);
    let fields: Vec<_> = entries.iter().map(|entry| PairReader::pairs(&entry.line)).collect();
    let metadata_names = entries.iter().flat_map(|entry| entry.metadata.iter().map(|(name, _)| name));
    let names: BTreeSet<&str> =
        fields.iter().flat_map(BTreeMap::keys).copied().chain(metadata_names).collect();
    let mut unavailable = BTreeSet::new();
    let mut buffers = ScanBuffers::default();
    for (group, selection) in select_all(&meta).unwrap().split_by_row_group(&meta) {
        let columns = meta.row_group_columns(group).unwrap();
        assert!(columns.has_fields(), "row group {group} was not parsed");
        for name in &names {
            let projection = projection(&[name], &[name]);
            let mut batch = ColumnBatch::default();
            let fetched = fetch(file, columns.byte_ranges(&projection));
            let mut decoder = BlockDecoder::new(&meta, &fetched, &mut buffers);
            decoder.read_columns(group, &selection, &projection, &mut batch).unwrap();
            let has_metadata = columns.unavailable_metadata(&projection).is_none();
            let has_field = batch.unavailable_fields.is_empty();
            unavailable.extend((!has_metadata || !has_field).then_some(*name));
            for (row, index) in meta.row_group_rows(group).zip(0..) {
                let entry = &entries[row as usize];
                let value = |source, name| batch.column(source, name).and_then(|column| column.get(index));
                let is_parsed = LineFormat::from_value(value(ColumnSource::Format, "")) == LineFormat::Json;
                assert!(names.len() > PairReader::MAX_FIELDS || is_parsed != entry.line.starts_with('?'));
                let field = fields[row as usize].get(name).copied().filter(|_| is_parsed);
                for (source, expected) in [
                    (ColumnSource::Label, entry.labels.get(name)),
                    (ColumnSource::Metadata, entry.metadata.get(name).filter(|_| has_metadata)),
                    (ColumnSource::Field, field.filter(|_| has_field)),
                ] {
                    assert_eq!(
                        value(source, name),
                        expected.map(str::as_bytes),
                        "{source:?} {name}: {entry:?}"
                    );
                }
            }
        }
    }
    unavailable.into_iter().map(str::to_owned).collect()
}

/// Asserts that the rollup has the row counts and line bytes of `entries` for each time bucket and class.
pub(crate) fn assert_rollup_matches(rollup: &Rollup, entries: &[Entry]) {
    let included = |labels: &Labels| {
        Labels::from_pairs(
            labels.iter().filter(|(name, _)| rollup.excluded_names().iter().all(|n| n != name)),
        )
    };
    for line_bytes in [false, true] {
        let unit = Rollup::unit(line_bytes);
        let mut expected = BTreeMap::new();
        for entry in entries {
            // A bucket is identified by its inclusive end, so round the timestamp up to a multiple of `unit`.
            let end = ((entry.timestamp - 1).div_euclid(unit) + 1) * unit;
            let sum = expected.entry((included(&entry.labels), included(&entry.metadata), end)).or_insert(0);
            *sum += if line_bytes { entry.line.len() as u64 } else { 1 };
        }
        let sums = rollup.classes().iter().flat_map(|class| {
            let key = |end| (class.labels.clone(), class.metadata.clone(), end);
            rollup.sums(class, line_bytes).map(move |(end, sum)| (key(end), sum))
        });
        let mut sums: Vec<_> = sums.collect();
        sums.sort();
        assert_eq!(sums, Vec::from_iter(expected));
    }
    let streams = entries.chunk_by(|a, b| a.labels == b.labels).count();
    assert_eq!(rollup.classes().iter().map(|class| class.streams).sum::<u64>(), streams as u64);
    assert_eq!(rollup.classes().iter().map(|class| rollup.rows(class)).sum::<u64>(), entries.len() as u64);
}

/// Changes one byte of a buffer, or truncates it.
#[derive(Clone, Debug)]
pub(crate) struct Corruption {
    offset: prop::sample::Index,
    /// The bits to flip, or `None` to truncate.
    flip: Option<u8>,
    part: prop::sample::Index,
}

pub(crate) fn arb_corruption() -> impl Strategy<Value = Corruption> {
    (any::<prop::sample::Index>(), prop::option::weighted(0.8, 1u8..=255), any::<prop::sample::Index>())
        .prop_map(|(offset, flip, part)| Corruption { offset, flip, part })
}

impl Corruption {
    pub(crate) fn apply(&self, bytes: &[u8]) -> Vec<u8> {
        let (mut bytes, offset) = (bytes.to_vec(), self.offset.index(bytes.len().max(1)));
        match self.flip.zip(bytes.get_mut(offset)) {
            Some((flip, byte)) => *byte ^= flip,
            None => bytes.truncate(offset),
        }
        bytes
    }

    /// Corrupts the content of one of the compressed parts of `section`, so that the parser sees it.
    pub(crate) fn apply_decompressed(&self, mut section: &[u8]) -> Vec<u8> {
        let mut parts = Vec::new();
        let mut out = Vec::new();
        while let Some(compressed) = take_compressed(&mut section) {
            parts.push(compressed.decompress(&mut Decompressor::default()).unwrap());
        }
        let part = self.part.get_mut(&mut parts);
        *part = self.apply(part);
        let mut compressor = Compressor::new(1).unwrap();
        for part in parts.iter() {
            put_compressed(part, &mut compressor, &mut out).unwrap();
        }
        out
    }
}

/// Returns the keys of a label filter for `value`.
pub(crate) fn value_keys(value: &str) -> LineIndexKeys {
    LineIndexKeys::for_value(&skald_model::RequiredValue::new(
        skald_model::ValuePlace::Label("id".into()),
        value,
    ))
}
