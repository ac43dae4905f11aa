//! Human-readable description of a block, for `skald block inspect`.

use std::fmt::Write;

use bytes::Bytes;
use parquet::file::metadata::{ParquetMetaData, ParquetMetaDataReader};

use super::error::Result;
use super::fields::FieldIndex;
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
    let (rest, trailer) = tail.split_at(tail.len() - 8);
    let len = u32::from_le_bytes([trailer[0], trailer[1], trailer[2], trailer[3]]);
    let parquet = ParquetMetaDataReader::decode_metadata(&rest[rest.len() - len as usize..])?;
    let mut out = String::new();
    let (field_index, field_columns) = meta.field_index().map_or(Ok((0, 0)), FieldIndex::compressed_sizes)?;
    describe(&mut out, &meta, field_index, field_columns, &parquet, u64::from(len) + 8)
        .expect("writing to a String cannot fail");
    describe_streams(&mut out, &meta)?;
    Ok(out)
}

fn describe(
    out: &mut String,
    meta: &BlockMeta,
    field_index: u64,
    field_columns: u64,
    parquet: &ParquetMetaData,
    footer_len: u64,
) -> std::fmt::Result {
    let totals = meta.streams().totals();
    let file_size = meta.file_size();
    let written_by = parquet.file_metadata().created_by().unwrap_or("unknown");
    writeln!(out, "block format {}, written by {written_by}", meta.version())?;
    writeln!(out, "time    {} to {}", format_timestamp(totals.min_ts), format_timestamp(totals.max_ts))?;
    let row_groups = parquet.num_row_groups();
    writeln!(out, "rows    {} in {row_groups} row groups, {} streams", totals.rows, totals.streams)?;
    let ratio = totals.raw_bytes as f64 / file_size as f64;
    let (lines, metadata) = (totals.raw_bytes, totals.metadata_bytes);
    writeln!(out, "bytes   {lines} lines, {metadata} metadata, {file_size} file (ratio {ratio:.2})")?;
    writeln!(out, "digest  {} rows, {:032x}", totals.digest.count, totals.digest.sum)?;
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
    let streams = meta.streams().section_len() as u64;
    let ((id_header, id_slices), ids_in_tail) =
        (meta.id_filter_sizes(), meta.legacy_id_filter_bytes() as u64);
    let filter = id_header + id_slices + ids_in_tail;
    write_part("stream index", streams, streams, None)?;
    write_part("id filter", filter, filter, meta.id_filter().map(|f| f.pages()))?;
    let words = meta.word_index().map_or(0, |w| w.section_len()) as u64;
    write_part("word index", words, words, meta.word_index().map(|w| w.pages()))?;
    let sets = meta.metadata_sets().map_or(0, |s| s.section_len()) as u64;
    write_part("metadata sets", sets, sets, None)?;
    let minutes = meta.minute_index().map_or(0, |m| m.section_len()) as u64;
    write_part("minute index", minutes, minutes, None)?;
    write_part("count index", meta.count_index_bytes(), meta.count_index_bytes(), None)?;
    write_part("field index", field_index, field_index, None)?;
    write_part("field columns", field_columns, field_columns, None)?;
    let sections = streams + ids_in_tail + words + sets + minutes + field_index;
    let page_index = file_size - meta.tail_offset() - sections - footer_len;
    write_part("page index", page_index, page_index, None)?;
    write_part("footer", footer_len, footer_len, None)?;
    if let Some(f) = meta.id_filter() {
        let percent = filter as f64 * 100.0 / (totals.raw_bytes as f64).max(1.0);
        let (empty, pages) = (f.empty_pages(), f.pages());
        writeln!(out, "\nfilter  {percent:.2} % of the lines, {empty} of {pages} pages without ids")?;
    }
    if let Some(w) = meta.word_index() {
        let (count, overflow, pages) = (w.word_count(), w.overflow_pages(), w.pages());
        writeln!(out, "words   {count} indexed, {overflow} of {pages} pages with unindexed words")?;
    }
    writeln!(out, "memory  {} bytes when cached", meta.memory_bytes())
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
