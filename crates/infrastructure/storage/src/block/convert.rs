//! Conversion of foreign Parquet files into blocks.
//!
//! A foreign file was written by another engine, for example by Delta's `OPTIMIZE`. It has the table's
//! columns, but arbitrary encodings and row order, and none of Skald's sections.

use std::collections::BTreeMap;

use bytes::Bytes;
use parquet::file::reader::{FileReader, SerializedFileReader};
use parquet::record::{Field, Map, Row};
use skald_model::{Labels, StreamId, Timestamp};

use super::columns::{SLOT_NAMES_COLUMN, slot_column_name};
use super::error::{Error, Result, corrupt};
use super::writer::{BlockOptions, BlockWriter, FinishedBlock};

/// Reads all rows of `file`, sorts them and writes them to an in-memory block.
///
/// This buffers all rows and uses Parquet's slow record reader (under 100 MB/s), hence the size limit.
///
/// # Errors
/// Returns [`Error::TooLarge`] if the uncompressed size exceeds `max_bytes`, and [`Error::Foreign`] if a row
/// is missing a required column.
pub fn convert_foreign(
    file: Bytes,
    max_bytes: u64,
    options: &BlockOptions,
) -> Result<FinishedBlock<Vec<u8>>> {
    let reader = SerializedFileReader::new(file)?;
    let size: i64 = reader.metadata().row_groups().iter().map(|g| g.total_byte_size()).sum();
    if size as u64 > max_bytes {
        return Err(Error::TooLarge { what: "foreign file size", value: size as u64, limit: max_bytes });
    }

    let streams = read_streams(&reader)?;

    let mut writer = BlockWriter::new(options)?;
    for ((labels, id), mut entries) in streams {
        writer.begin_stream(&labels, id)?;
        // A stable sort preserves the file order of rows with equal timestamps.
        entries.sort_by_key(|entry| entry.timestamp);
        for entry in entries {
            writer.add_row(entry.timestamp, entry.line.as_bytes(), entry.metadata.as_ref())?;
        }
    }
    writer.finish()
}

struct ForeignRow {
    stream: StreamId,
    labels_json: String,
    entry: ForeignEntry,
}

struct ForeignEntry {
    timestamp: Timestamp,
    line: String,
    metadata: Labels,
}

/// Groups all entries by stream, in the sort order of a block.
fn read_streams(
    reader: &SerializedFileReader<Bytes>,
) -> Result<BTreeMap<(Labels, StreamId), Vec<ForeignEntry>>> {
    let mut streams: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let mut labels_cache: BTreeMap<String, Labels> = BTreeMap::new();

    for row in reader.get_row_iter(None)? {
        let ForeignRow { stream, labels_json, entry } = read_row(row?)?;
        let labels = match labels_cache.get(&labels_json) {
            Some(labels) => labels.clone(),
            None => {
                let labels = parse_labels(&labels_json)?;
                labels_cache.insert(labels_json, labels.clone());
                labels
            }
        };
        streams.entry((labels, stream)).or_default().push(entry);
    }
    Ok(streams)
}

/// Converts a Parquet record.
fn read_row(row: Row) -> Result<ForeignRow> {
    let mut timestamp = None;
    let mut nanos = 0;
    let mut id = None;
    let mut labels = None;
    let mut line = None;
    let mut metadata = Labels::empty();
    let mut strings = BTreeMap::new();

    for (name, field) in row.into_columns() {
        match (name.as_str(), field) {
            ("timestamp", Field::TimestampMicros(us)) => timestamp = us.checked_mul(1000),
            ("timestamp", Field::TimestampMillis(ms)) => timestamp = ms.checked_mul(1_000_000),
            ("timestamp", Field::Long(ns)) => timestamp = Some(ns),
            ("nanos", Field::Int(value)) => nanos = i64::from(value),
            ("stream_id", Field::Long(value)) => id = Some(StreamId(value as u64)),
            ("labels", Field::Str(text)) => labels = Some(text),
            ("line", Field::Str(text)) => line = Some(text),
            ("metadata", Field::MapInternal(map)) => metadata = read_metadata_map(&map),
            (_, Field::Str(text)) => {
                strings.insert(name, text);
            }
            _ => {}
        }
    }

    // Structured metadata may also be in slots. One more column lists the name of each.
    if let Some(names) = strings.get(SLOT_NAMES_COLUMN) {
        let slots = names.split(',').enumerate();
        let pairs =
            slots.filter_map(|(index, name)| Some((name, strings.get(&slot_column_name(index))?.as_str())));
        metadata = Labels::from_pairs(metadata.iter().chain(pairs));
    }

    let timestamp = required(timestamp)?.saturating_add(nanos);
    let entry = ForeignEntry { timestamp, line: required(line)?, metadata };
    Ok(ForeignRow { stream: required(id)?, labels_json: required(labels)?, entry })
}

fn required<T>(column: Option<T>) -> Result<T> {
    column.ok_or(Error::Foreign("row is missing timestamp, stream_id, labels or line"))
}

/// Returns the pairs of strings in `map`.
fn read_metadata_map(map: &Map) -> Labels {
    let pairs = map.entries().iter().filter_map(|entry| match entry {
        (Field::Str(name), Field::Str(value)) => Some((name.as_str(), value.as_str())),
        _ => None,
    });
    Labels::from_pairs(pairs)
}

fn parse_labels(json: &str) -> Result<Labels> {
    let pairs: BTreeMap<String, String> = serde_json::from_str(json)
        .map_err(|e| corrupt("labels", format!("expected a JSON object of strings, got {json:?}: {e}")))?;
    Ok(Labels::from_pairs(pairs.iter().map(|(name, value)| (name.as_str(), value.as_str()))))
}
