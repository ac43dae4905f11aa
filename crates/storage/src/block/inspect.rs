//! Human-readable description of a block, for `skald block inspect`.
//!
//! Besides the Parquet columns that every block has, it lists the *sections*, which are the indexes that Skald adds to
//! the file, and the *value columns*, which each hold one structured metadata name or one field of the lines.

use std::collections::BTreeMap;
use std::fmt::Write;

use bytes::Bytes;
use parquet::file::metadata::{ParquetMetaData, ParquetMetaDataReader};
use skald_model::ColumnSource;

use super::error::Result;
use super::format::Column;
use super::meta::BlockMeta;

/// Number of largest streams to list.
const TOP_STREAMS: usize = 10;

/// Describes a block: its totals, the size of each column and section, and its largest streams.
///
/// # Errors
/// Fails like [`BlockMeta::parse`], which takes the same arguments, or if an index is corrupt.
pub fn inspect(tail: &Bytes, file_size: u64) -> Result<String> {
    let meta = BlockMeta::parse(tail, file_size)?;
    // The file ends with the length of the footer and the magic, four bytes each.
    let (rest, trailer) = tail.split_at(tail.len() - 8);
    let len = u32::from_le_bytes([trailer[0], trailer[1], trailer[2], trailer[3]]);
    let parquet = ParquetMetaDataReader::decode_metadata(&rest[rest.len() - len as usize..])?;
    let mut out = String::new();
    describe(&mut out, &meta, &meta.column_sizes()?, &parquet, u64::from(len) + 8)
        .expect("writing to a String cannot fail");
    describe_streams(&mut out, &meta)?;
    Ok(out)
}

fn describe(
    out: &mut String,
    meta: &BlockMeta,
    value_columns: &BTreeMap<(ColumnSource, &str), u64>,
    parquet: &ParquetMetaData,
    footer_len: u64,
) -> std::fmt::Result {
    let totals = meta.streams().totals();
    let file_size = meta.file_size();
    let written_by = parquet.file_metadata().created_by().unwrap_or("unknown");
    writeln!(out, "block format {}, written by {written_by}", meta.version())?;
    writeln!(out, "time    {} to {}", format_timestamp(totals.min_ts), format_timestamp(totals.max_ts))?;
    let quantity = |count: usize, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
    let row_groups = quantity(parquet.num_row_groups(), "row group");
    writeln!(out, "rows    {} in {row_groups}, {}", totals.rows, quantity(meta.streams().len(), "stream"))?;
    let ratio = totals.raw_bytes as f64 / file_size as f64;
    let lines = totals.raw_bytes;
    let metadata = totals.metadata_bytes;
    writeln!(out, "bytes   {lines} lines, {metadata} metadata, {file_size} file (ratio {ratio:.2})")?;
    writeln!(out, "digest  {}, {:032x}", quantity(totals.digest.count as usize, "row"), totals.digest.sum)?;
    writeln!(out, "\npart                          encoded       stored of file     B/row   pages")?;
    let mut write_part = |name: &str, encoded: u64, stored: u64, pages: Option<usize>| {
        let percent = stored as f64 * 100.0 / file_size as f64;
        let per_row = stored as f64 / (totals.rows as f64).max(1.0);
        let pages = pages.map(|p| p.to_string()).unwrap_or_default();
        writeln!(out, "{name:<24} {encoded:>12} {stored:>12} {percent:>6.2}% {per_row:>9.3} {pages:>7}")
    };
    for column in Column::ALL {
        let chunks = || parquet.row_groups().iter().map(|g| g.column(column as usize));
        let encoded: i64 = chunks().map(|c| c.uncompressed_size()).sum();
        let stored: i64 = chunks().map(|c| c.compressed_size()).sum();
        let p = &meta.pages;
        let pages = match column {
            Column::Timestamp => Some(p.timestamp.len()),
            Column::Nanos => Some(p.nanos.len()),
            Column::Line => Some(p.line.len()),
            Column::MetadataKey => Some(p.metadata_key.len()),
            Column::MetadataValue => Some(p.metadata_value.len()),
            _ => None,
        };
        write_part(&column.path().join("."), encoded as u64, stored as u64, pages)?;
    }
    for ((source, name), bytes) in value_columns {
        write_part(format!("{source:?} {name}").to_lowercase().trim_end(), *bytes, *bytes, None)?;
    }
    let mut sections_end = meta.tail_offset();
    for (name, _, section) in meta.sections().iter() {
        write_part(&format!("section {name}"), section.length, section.length, None)?;
        sections_end = sections_end.max(section.byte_range().end);
    }
    let page_index = file_size.saturating_sub(sections_end + footer_len);
    write_part("page index", page_index, page_index, None)?;
    write_part("footer", footer_len, footer_len, None)?;
    writeln!(out, "\nmemory  {} bytes when cached", meta.memory_bytes())
}

fn describe_streams(out: &mut String, meta: &BlockMeta) -> Result<()> {
    let n = meta.streams().len() as u32;
    let mut streams = (0..n).map(|i| meta.streams().get(i)).collect::<Result<Vec<_>>>()?;
    streams.sort_by_key(|s| std::cmp::Reverse(s.bytes));
    let _ = writeln!(out, "\n{:>12} {:>10}  stream (largest of {n})", "bytes", "rows");
    for s in streams.iter().take(TOP_STREAMS) {
        let _ = writeln!(out, "{:>12} {:>10}  {}", s.bytes, s.rows.len(), s.labels);
    }
    Ok(())
}

fn format_timestamp(ns: i64) -> String {
    chrono::DateTime::from_timestamp_nanos(ns).to_rfc3339_opts(chrono::SecondsFormat::Nanos, true)
}
