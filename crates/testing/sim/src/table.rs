//! Reads the table with the generic `parquet` reader, independently of the query path.

use bytes::Bytes;
use object_store::ObjectStore as _;
use object_store::memory::InMemory;
use object_store::path::Path;
use parquet::errors::ParquetError;
use parquet::file::reader::{FileReader as _, SerializedFileReader};
use parquet::record::{Field, Row};
use skald_model::TenantId;
use skald_storage::block::{self, BlockMeta};
use skald_storage::table::Snapshot;

use crate::history::{APPS, Entry, parse_entry_id};

/// A block of the table could not be read.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {cause}")]
pub struct ReadError {
    path: String,
    cause: BlockError,
}

#[derive(Debug, thiserror::Error)]
enum BlockError {
    #[error(transparent)]
    Store(#[from] object_store::Error),
    #[error(transparent)]
    Parquet(#[from] ParquetError),
    #[error(transparent)]
    Footer(#[from] block::Error),
    #[error("unexpected row: {0}")]
    UnexpectedRow(Row),
    #[error("footer declares {declared} rows, Parquet reader found {found}")]
    RowCountMismatch { declared: usize, found: usize },
}

/// Returns all rows in the blocks of `snapshot`, including duplicates. Fails if a block's row count differs
/// from its footer.
pub(crate) async fn read_rows(
    store: &InMemory,
    tenant: &TenantId,
    snapshot: &Snapshot,
) -> Result<Vec<Entry>, ReadError> {
    let mut rows = Vec::new();
    for block in snapshot.blocks.iter() {
        let location = Path::from(format!("{}/{}", tenant.as_str(), block.path));
        match read_block(store, &location).await {
            Ok(entries) => rows.extend(entries),
            Err(cause) => return Err(ReadError { path: block.path.to_string(), cause }),
        }
    }
    Ok(rows)
}

async fn read_block(store: &InMemory, location: &Path) -> Result<Vec<Entry>, BlockError> {
    let file = store.get_opts(location, Default::default()).await?.bytes().await?;
    let entries = parse_rows(&file)?;

    let declared = BlockMeta::parse(&file, file.len() as u64)?.rows() as usize;
    if declared != entries.len() {
        return Err(BlockError::RowCountMismatch { declared, found: entries.len() });
    }
    Ok(entries)
}

fn parse_rows(file: &Bytes) -> Result<Vec<Entry>, BlockError> {
    let reader = SerializedFileReader::new(file.clone())?;
    let mut entries = Vec::new();
    for row in reader.get_row_iter(None)? {
        let row = row?;
        entries.push(parse_row(&row).ok_or(BlockError::UnexpectedRow(row))?);
    }
    Ok(entries)
}

fn parse_row(row: &Row) -> Option<Entry> {
    let micros = match field(row, "timestamp")? {
        Field::TimestampMicros(micros) | Field::Long(micros) => *micros,
        _ => return None,
    };
    let Field::Int(nanos) = field(row, "nanos")? else { return None };

    let labels = str::from_utf8(bytes_field(row, "labels")?).ok()?;
    let app = APPS.iter().position(|app| labels.contains(&format!("\"app\":\"{app}\"")))?;
    let id = parse_entry_id(bytes_field(row, "line")?)?;
    Some(Entry { id, app, timestamp: micros * 1000 + i64::from(*nanos) })
}

fn bytes_field<'a>(row: &'a Row, name: &str) -> Option<&'a [u8]> {
    match field(row, name)? {
        Field::Str(text) => Some(text.as_bytes()),
        Field::Bytes(bytes) => Some(bytes.data()),
        _ => None,
    }
}

fn field<'a>(row: &'a Row, name: &str) -> Option<&'a Field> {
    row.get_column_iter().find(|(column, _)| *column == name).map(|(_, field)| field)
}
