//! Human-readable description of a block, for `skald block inspect`.
//!
//! Besides the Parquet columns that every block has, it lists the sections and the value columns.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use parquet::file::metadata::{ParquetMetaData, ParquetMetaDataReader};
use skald_model::ColumnSource;

use super::error::Result;
use super::format::{Column, TRAILER_BYTES, VERSION};
use super::meta::BlockMeta;
use super::stream_index::StreamInfo;

/// Number of largest streams to list.
const TOP_STREAMS: usize = 10;

/// Describes a block: its totals, the size of each column and section, and its largest streams.
///
/// # Errors
/// Fails like [`BlockMeta::parse`], which takes the same arguments, or if an index is corrupt.
pub fn inspect(tail: &Bytes, file_size: u64) -> Result<String> {
    let meta = BlockMeta::parse(tail, file_size)?;

    let (rest, trailer) = tail.split_at(tail.len() - TRAILER_BYTES as usize);
    let footer_len = u32::from_le_bytes([trailer[0], trailer[1], trailer[2], trailer[3]]);
    let footer = &rest[rest.len() - footer_len as usize..];

    let description = Description {
        meta: &meta,
        parquet: ParquetMetaDataReader::decode_metadata(footer)?,
        footer_bytes: u64::from(footer_len) + TRAILER_BYTES,
        value_columns: meta.column_sizes()?,
        largest_streams: largest_streams(&meta)?,
    };
    Ok(description.to_string())
}

fn largest_streams(meta: &BlockMeta) -> Result<Vec<StreamInfo>> {
    let mut streams = meta.streams().decode_all()?;
    streams.sort_by_key(|stream| Reverse(stream.bytes));
    streams.truncate(TOP_STREAMS);
    Ok(streams)
}

struct Description<'a> {
    meta: &'a BlockMeta,
    parquet: ParquetMetaData,
    /// Includes the trailer.
    footer_bytes: u64,
    /// The compressed size of each value column.
    value_columns: BTreeMap<(ColumnSource, &'a str), u64>,
    largest_streams: Vec<StreamInfo>,
}

/// A line of the size table.
struct Part {
    name: String,
    encoded: u64,
    stored: u64,
    pages: Option<usize>,
}

impl Part {
    /// Describes a part of which only the stored size is known.
    fn opaque(name: &str, bytes: u64) -> Self {
        Self { name: name.to_owned(), encoded: bytes, stored: bytes, pages: None }
    }
}

impl fmt::Display for Description<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_totals(f)?;
        self.write_parts(f)?;
        writeln!(f, "\nmemory  {} bytes when cached", self.meta.memory_bytes())?;
        self.write_streams(f)
    }
}

impl Description<'_> {
    fn write_totals(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let totals = self.meta.streams().totals();
        let written_by = self.parquet.file_metadata().created_by().unwrap_or("unknown");
        writeln!(f, "block format {VERSION}, written by {written_by}")?;
        writeln!(f, "time    {} to {}", format_timestamp(totals.min_ts), format_timestamp(totals.max_ts))?;

        let row_groups = quantity(self.parquet.num_row_groups(), "row group");
        let streams = quantity(self.meta.streams().len(), "stream");
        writeln!(f, "rows    {} in {row_groups}, {streams}", totals.rows)?;

        let lines = totals.raw_bytes;
        let metadata = totals.metadata_bytes;
        let file_size = self.meta.file_size();
        let ratio = lines as f64 / file_size as f64;
        writeln!(f, "bytes   {lines} lines, {metadata} metadata, {file_size} file (ratio {ratio:.2})")?;
        writeln!(f, "digest  {}, {:032x}", quantity(totals.digest.count as usize, "row"), totals.digest.sum)
    }

    fn write_parts(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows = self.meta.streams().totals().rows.max(1);

        writeln!(f, "\npart                          encoded       stored of file     B/row   pages")?;
        for Part { name, encoded, stored, pages } in self.parts() {
            let percent = stored as f64 * 100.0 / self.meta.file_size() as f64;
            let per_row = stored as f64 / rows as f64;
            let pages = pages.map(|count| count.to_string()).unwrap_or_default();
            writeln!(f, "{name:<24} {encoded:>12} {stored:>12} {percent:>6.2}% {per_row:>9.3} {pages:>7}")?;
        }
        Ok(())
    }

    fn write_streams(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n{:>12} {:>10}  stream (largest of {})", "bytes", "rows", self.meta.streams().len())?;
        for stream in &self.largest_streams {
            writeln!(f, "{:>12} {:>10}  {}", stream.bytes, stream.rows.len(), stream.labels)?;
        }
        Ok(())
    }

    fn parts(&self) -> Vec<Part> {
        let mut parts = Vec::from(Column::ALL.map(|column| self.fixed_column(column)));
        for ((source, name), bytes) in &self.value_columns {
            let name = format!("{source:?} {name}").to_lowercase();
            parts.push(Part::opaque(name.trim_end(), *bytes));
        }

        let derived = (0..self.parquet.num_row_groups()).map(|group| self.meta.derived_columns(group));
        let times = derived.clone().filter_map(|columns| columns.time_range());
        let templates = derived.filter_map(|columns| columns.template_range());
        parts.push(Part::opaque("derived times", times.map(|range| range.end - range.start).sum()));
        parts.push(Part::opaque("derived templates", templates.map(|range| range.end - range.start).sum()));

        let mut sections_end = self.meta.tail_offset();
        for entry in self.meta.sections().iter() {
            parts.push(Part::opaque(&format!("section {}", entry.name), entry.section.length));
            sections_end = sections_end.max(entry.section.byte_range().end);
        }

        let page_index_bytes = self.meta.file_size().saturating_sub(sections_end + self.footer_bytes);
        parts.push(Part::opaque("page index", page_index_bytes));
        parts.push(Part::opaque("footer", self.footer_bytes));
        parts
    }

    fn fixed_column(&self, column: Column) -> Part {
        let chunks = self.parquet.row_groups().iter().map(|group| group.column(column as usize));
        let encoded: i64 = chunks.clone().map(|chunk| chunk.uncompressed_size()).sum();
        let stored: i64 = chunks.map(|chunk| chunk.compressed_size()).sum();

        let locations = &self.meta.pages;
        let pages = match column {
            Column::Timestamp => Some(locations.timestamp.len()),
            Column::Nanos => Some(locations.nanos.len()),
            Column::Line => Some(locations.line.len()),
            Column::MetadataKey => Some(locations.metadata_key.len()),
            Column::MetadataValue => Some(locations.metadata_value.len()),
            Column::StreamId | Column::Labels => None,
        };
        Part { name: column.path().join("."), encoded: encoded as u64, stored: stored as u64, pages }
    }
}

fn quantity(count: usize, noun: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{plural}")
}

fn format_timestamp(ns: i64) -> String {
    chrono::DateTime::from_timestamp_nanos(ns).to_rfc3339_opts(chrono::SecondsFormat::Nanos, true)
}
