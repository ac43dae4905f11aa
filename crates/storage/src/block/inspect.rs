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
    let footer_len = tail.len() - footer_start(tail);
    let parquet = ParquetMetaDataReader::decode_metadata(&tail[footer_start(tail)..tail.len() - 8])?;
    let mut out = String::new();
    let (field_index, field_columns) = meta.field_index().map_or(Ok((0, 0)), FieldIndex::compressed_sizes)?;
    describe(&mut out, &meta, field_index, field_columns, &parquet, footer_len as u64)
        .expect("writing to a String cannot fail");
    describe_streams(&mut out, &meta)?;
    Ok(out)
}

/// Returns the offset of the footer in a validated tail.
fn footer_start(tail: &[u8]) -> usize {
    let len_offset = tail.len() - 8;
    let len = u32::from_le_bytes([
        tail[len_offset],
        tail[len_offset + 1],
        tail[len_offset + 2],
        tail[len_offset + 3],
    ]);
    len_offset - len as usize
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
    writeln!(
        out,
        "rows    {} in {} row groups, {} streams",
        totals.rows,
        parquet.num_row_groups(),
        totals.streams
    )?;
    let ratio = totals.raw_bytes as f64 / file_size as f64;
    writeln!(
        out,
        "bytes   {} lines, {} metadata, {file_size} file (ratio {ratio:.2})",
        totals.raw_bytes, totals.metadata_bytes
    )?;
    writeln!(out, "digest  {} rows, {:032x}", totals.digest.count, totals.digest.sum)?;
    writeln!(out)?;
    writeln!(
        out,
        "{:<24} {:>12} {:>12} {:>7} {:>9} {:>7}",
        "part", "encoded", "stored", "of file", "B/row", "pages"
    )?;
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
    let page_index = file_size
        - meta.tail_offset()
        - streams
        - ids_in_tail
        - words
        - sets
        - minutes
        - field_index
        - footer_len;
    write_part("page index", page_index, page_index, None)?;
    write_part("footer", footer_len, footer_len, None)?;
    if let Some(f) = meta.id_filter() {
        let percent = filter as f64 * 100.0 / (totals.raw_bytes as f64).max(1.0);
        writeln!(
            out,
            "\nfilter  {percent:.2} % of the lines, {} of {} pages without ids",
            f.empty_pages(),
            f.pages()
        )?;
    }
    if let Some(w) = meta.word_index() {
        writeln!(
            out,
            "words   {} indexed, {} of {} pages with unindexed words",
            w.word_count(),
            w.overflow_pages(),
            w.pages()
        )?;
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
