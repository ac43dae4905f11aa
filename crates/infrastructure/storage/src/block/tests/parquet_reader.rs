//! Reads a block with the `parquet` crate alone, as other engines do, to check Skald's own encoders.

use std::collections::BTreeMap;

use bytes::Bytes;
use parquet::file::reader::{FileReader, SerializedFileReader};
use parquet::record::{Field, Map, Row};
use skald_model::{Labels, StreamId, Timestamp};

use crate::block::{
    BlockOptions, BlockWriter, Error, FinishedBlock, Result, SLOT_NAMES_COLUMN, corrupt, slot_column_name,
};

/// Reads all rows of `file`, sorts them and writes them to a new block.
pub(crate) fn read_and_rewrite(file: Bytes, options: &BlockOptions) -> Result<FinishedBlock<Vec<u8>>> {
    let reader = SerializedFileReader::new(file)?;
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

struct ParquetRow {
    stream: StreamId,
    labels_json: String,
    entry: ParquetEntry,
}

struct ParquetEntry {
    timestamp: Timestamp,
    line: String,
    metadata: Labels,
}

/// Groups all entries by stream, in the sort order of a block.
fn read_streams(
    reader: &SerializedFileReader<Bytes>,
) -> Result<BTreeMap<(Labels, StreamId), Vec<ParquetEntry>>> {
    let mut streams: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let mut labels_cache: BTreeMap<String, Labels> = BTreeMap::new();

    for row in reader.get_row_iter(None)? {
        let ParquetRow { stream, labels_json, entry } = read_row(row?)?;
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
fn read_row(row: Row) -> Result<ParquetRow> {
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
    let entry = ParquetEntry { timestamp, line: required(line)?, metadata };
    Ok(ParquetRow { stream: required(id)?, labels_json: required(labels)?, entry })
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
