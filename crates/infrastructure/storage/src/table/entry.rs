//! Block metadata, and its encoding in Delta `add` and `remove` actions.

use chrono::{DateTime, SecondsFormat};
use serde::{Deserialize, Serialize};
use skald_model::TimeRange;
use skald_model::time::epoch_day;

use super::action::{Add, Properties, Remove};
use super::arrivals::{ArrivalKind, ArrivalSpan};
use super::error::LogError;
use super::imports::StreamImport;
use super::paths::{format_date, parse_date};
use crate::block::{BlockSummary, Section, is_zero};

/// The key of the `add` action tag that holds a [`BlockTag`].
const BLOCK_TAG: &str = "skald.block";
/// The hexadecimal digits of the hash in a block's file name.
const NAME_HASH_DIGITS: usize = 16;
/// The size of the reference counts of an `Arc`.
const ARC_OVERHEAD_BYTES: usize = 16;
const NANOS_PER_MILLI: i64 = 1_000_000;

/// The provenance of a block: when, how and by which process it was written.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockOrigin {
    /// The compaction level: 0 for a flushed block, 1 for an intermediate merge, and 2 for a final one.
    pub level: u8,
    /// When the first entry was received, in Unix seconds; 0 if unknown.
    #[serde(rename = "received_min", default)]
    pub min_received: i64,
    /// When the last entry was received, in Unix seconds.
    #[serde(rename = "received_max", default)]
    pub max_received: i64,
    /// For a rewritten block, its position in the rewrite's output. For a flushed block, the number of times
    /// that the ingester gave up on a commit and wrote the entries again under a new file name.
    #[serde(default)]
    pub part: u32,
    /// The ingester or compactor that wrote the block.
    #[serde(default)]
    pub writer: String,
    /// The location of the block's push list, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pushes: Option<Section>,
    /// The generation (version number) of the tenant's list of delete requests up to which all requests have
    /// been applied to the block.
    #[serde(rename = "deletes", default, skip_serializing_if = "is_zero")]
    pub delete_generation: u64,
    /// The ID of the rewrite that wrote the block; 0 for a flushed block, and for one that a repair recovered.
    /// Within a time slice, the blocks of one rewrite are in stream order when sorted by `part`.
    #[serde(rename = "run", default, skip_serializing_if = "is_zero")]
    pub sorted_run: u64,
    /// Which entries were received when. Empty if that is unknown; see [`BlockEntry::arrivals`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub arrivals: Vec<ArrivalSpan>,
    /// The imports that lie in a live span of `arrivals`, as far as there is room.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub imports: Vec<StreamImport>,
}

impl BlockOrigin {
    /// Parses the origin fields that are encoded in a file name. Returns `None` for a name that Skald does
    /// not generate.
    ///
    /// ```text
    /// flushed    <received>-<writer>-<first LSN>-<last LSN>-<attempt>-<hash>
    ///            [-d<generation>-<deletes>][-p<part>]
    /// rewritten  <received>-<writer>-c<level>-<hash>-<part>[-d<deletes>]
    /// ```
    ///
    /// `<received>` is `min_received`, and `<deletes>` is `delete_generation`. `<generation>` is the version
    /// of the tenant's list of delete requests at the time of the flush, which this function ignores.
    pub fn from_path(path: &str) -> Option<Self> {
        let name = path.rsplit('/').next()?.strip_suffix(".parquet")?;
        let parts: Vec<&str> = name.split('-').collect();

        // The writer may contain dashes, so parse outward from the hash. `kind` is `c<level>` or the attempt.
        let hash = parts.iter().rposition(|part| is_name_hash(part))?;
        let [received, _, .., kind] = &parts[..hash] else { return None };
        let level = parse_prefixed(kind, "c");
        let suffix = match &parts[hash + 1..] {
            [rest @ .., last] if parse_prefixed(last, "p").is_some() => rest,
            suffix => suffix,
        };

        // Only the name of a rewritten block has a level.
        let delete_generation = match (level, suffix) {
            (Some(_), [part]) if is_number(part) => 0,
            (Some(_), [part, deletes]) if is_number(part) => parse_prefixed(deletes, "d")?,
            (None, []) if is_number(kind) => 0,
            (None, [generation, deletes]) if parse_prefixed(generation, "d").is_some() => {
                deletes.parse().ok()?
            }
            _ => return None,
        };

        let received = received.parse().ok()?;
        let level = level.unwrap_or(0).try_into().ok()?;
        Some(Self {
            level,
            min_received: received,
            max_received: received,
            delete_generation,
            ..Self::default()
        })
    }

    /// Returns the origin for a copy of the block in another table. Resets the delete generation, which is
    /// per table, and drops the push list, which only ingesters use.
    pub fn for_other_table(&self) -> Self {
        Self { pushes: None, delete_generation: 0, ..self.clone() }
    }
}

/// Returns the part of a [generated name](BlockOrigin::from_path) between `<received>` and `<hash>`. All blocks of one flush
/// or rewrite share it.
pub(super) fn write_name(path: &str) -> Option<Vec<&str>> {
    let name = path.rsplit('/').next()?.strip_suffix(".parquet")?;
    let mut parts: Vec<&str> = name.split('-').skip(1).collect();
    parts.truncate(parts.iter().rposition(|part| is_name_hash(part))?);
    Some(parts)
}

fn is_name_hash(part: &str) -> bool {
    part.len() == NAME_HASH_DIGITS && u64::from_str_radix(part, 16).is_ok()
}

fn is_number(part: &str) -> bool {
    part.parse::<u64>().is_ok()
}

/// Parses the number that follows `prefix`.
fn parse_prefixed(part: &str, prefix: &str) -> Option<u64> {
    part.strip_prefix(prefix)?.parse().ok()
}

/// A committed block: an active data file of the table.
#[derive(Clone, Debug, PartialEq)]
pub struct BlockEntry {
    /// The unique path relative to the table root: `date=2026-01-31/<name>.parquet`.
    pub path: String,
    /// The partition value: the UTC date of all entries, in days since the Unix epoch.
    pub date: i32,
    /// Statistics for query planning and pruning.
    pub summary: BlockSummary,
    /// The block's provenance.
    pub origin: BlockOrigin,
}

impl BlockEntry {
    /// Returns the file size in bytes.
    pub fn size(&self) -> u64 {
        self.summary.file_size
    }

    /// Returns true if the time ranges of both blocks overlap.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.summary.min_ts <= other.summary.max_ts && other.summary.min_ts <= self.summary.max_ts
    }

    /// Returns which of its entries were received when. If the block does not record that, any of them may be live, or an event.
    pub fn arrivals(&self) -> Vec<ArrivalSpan> {
        let BlockOrigin { min_received, max_received, .. } = self.origin;
        let times = TimeRange::inclusive(self.summary.min_ts, self.summary.max_ts);
        if self.origin.arrivals.is_empty() {
            let kinds = [ArrivalKind::Live, ArrivalKind::Event];
            return kinds.map(|kind| ArrivalSpan { kind, times, min_received, max_received }).into();
        }
        self.origin.arrivals.iter().filter_map(|span| span.within(times)).collect()
    }

    /// Decodes an entry from its `add` action.
    pub(super) fn from_add(add: &Add) -> Result<Self, LogError> {
        let path = decode_path(&add.path)?;
        let Some(tag) = add.tags.as_ref().and_then(|tags| tags.get(BLOCK_TAG)?.as_deref()) else {
            return Err(LogError::Foreign(format!("file {path} was not written by Skald")));
        };
        let BlockTag { summary, origin } = serde_json::from_str(tag)
            .map_err(|e| LogError::Corrupt(format!("file {path}: tag {BLOCK_TAG}: {e}")))?;

        let Some(date) = add.partition_values.get("date").and_then(|date| parse_date(date.as_deref()?))
        else {
            return Err(LogError::Corrupt(format!("file {path}: missing or invalid date partition value")));
        };
        Ok(Self { path, date, summary, origin })
    }

    /// Builds the block's `remove` action. `data_change` is false if its entries remain in the table.
    pub(super) fn to_remove_action(&self, data_change: bool, now_ms: i64) -> Remove {
        Remove {
            path: self.path.clone(),
            deletion_timestamp: Some(now_ms),
            data_change,
            extended_file_metadata: Some(true),
            partition_values: Some(partition_values(self.date)),
            size: Some(self.size() as i64),
        }
    }

    /// Estimates the memory usage in bytes, in an `Arc`.
    pub(super) fn memory_bytes(&self) -> usize {
        let fields = self.summary.fields.iter().map(|name| size_of::<String>() + string_heap_bytes(name));
        size_of::<Self>()
            + fields.sum::<usize>()
            + ARC_OVERHEAD_BYTES
            + string_heap_bytes(&self.path)
            + string_heap_bytes(&self.origin.writer)
            + self.origin.arrivals.capacity() * size_of::<ArrivalSpan>()
            + self.origin.imports.capacity() * size_of::<StreamImport>()
            + self.summary.sections.heap_bytes()
            + self.summary.label_values.heap_bytes()
    }
}

/// Estimates the heap allocation of a string. Allocators round sizes up to 16 bytes.
pub(super) fn string_heap_bytes(string: &str) -> usize {
    string.len().next_multiple_of(16)
}

/// Estimates the node memory of a B-tree with `len` entries of `entry_bytes` each.
pub(super) fn btree_heap_bytes(len: usize, entry_bytes: usize) -> usize {
    const NODE_CAPACITY: usize = 11;
    const TYPICAL_NODE_ENTRIES: usize = 8;
    const NODE_HEADER_BYTES: usize = 16;

    len.div_ceil(TYPICAL_NODE_ENTRIES) * (NODE_CAPACITY * entry_bytes + NODE_HEADER_BYTES)
}

impl From<&BlockEntry> for NewBlock {
    /// Prepares a committed block to be added again, to the same table or another one.
    fn from(block: &BlockEntry) -> Self {
        let BlockEntry { path, date, summary, origin } = block.clone();
        Self { path, date, summary, origin, stream_ids: None }
    }
}

/// An uploaded block that is ready to be committed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewBlock {
    /// The path relative to the table root, from [`block_path`](super::block_path).
    pub path: String,
    /// The partition value: the UTC date of all entries, in days since the Unix epoch.
    pub date: i32,
    /// Statistics for query planning and pruning.
    pub summary: BlockSummary,
    /// The block's provenance.
    pub origin: BlockOrigin,
    /// The minimum and maximum of the signed `stream_id` column, for data skipping by other engines.
    pub stream_ids: Option<(i64, i64)>,
}

/// An invariant that a [`NewBlock`] violates.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct InvalidBlock(String);

impl NewBlock {
    /// Builds the block's `add` action. `data_change` is false if its entries are already in the table.
    pub(super) fn to_add_action(&self, data_change: bool, now_ms: i64) -> serde_json::Result<Add> {
        let tag = BlockTag { summary: self.summary.clone(), origin: self.origin.clone() };
        let tag = serde_json::to_string(&tag)?;
        Ok(Add {
            path: self.path.clone(),
            partition_values: partition_values(self.date),
            size: self.summary.file_size as i64,
            modification_time: now_ms,
            data_change,
            stats: Some(self.stats()),
            tags: Some([(BLOCK_TAG.to_owned(), Some(tag))].into()),
        })
    }

    /// Encodes Delta's per-file statistics, which other engines use for data skipping. Timestamps have
    /// millisecond precision, so the minimum is rounded down and the maximum up.
    fn stats(&self) -> String {
        let summary = &self.summary;
        let min = format_stats_timestamp(summary.min_ts.div_euclid(NANOS_PER_MILLI));
        // Negating before and after the division makes it round up.
        let max = format_stats_timestamp(-(-summary.max_ts).div_euclid(NANOS_PER_MILLI));
        let (min_id, max_id) = match self.stream_ids {
            Some((min, max)) => (format!(",\"stream_id\":{min}"), format!(",\"stream_id\":{max}")),
            None => Default::default(),
        };
        format!(
            "{{\"numRecords\":{},\"minValues\":{{\"timestamp\":\"{min}\"{min_id}}},\"maxValues\":{{\"timestamp\":\"{max}\"{max_id}}},\"nullCount\":{{\"timestamp\":0,\"nanos\":0,\"stream_id\":0}}}}",
            summary.rows
        )
    }

    /// Checks the invariants that snapshot ordering and block pruning rely on. Reports the first violation.
    pub(super) fn validate(&self) -> Result<(), InvalidBlock> {
        let date = format_date(self.date);
        let file_name = self.path.strip_prefix(&format!("date={date}/"));
        let Some(name) = file_name.and_then(|name| name.strip_suffix(".parquet")) else {
            return Err(InvalidBlock("path does not match the partition date".to_owned()));
        };
        if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c)) {
            return Err(InvalidBlock(
                "invalid file name: expected only the characters 0-9A-Za-z._-".to_owned(),
            ));
        }

        let BlockSummary { min_ts: min, max_ts: max, rows, file_size, tail_offset, .. } = self.summary;
        if min > max || epoch_day(min) != self.date || epoch_day(max) != self.date {
            return Err(InvalidBlock(format!("time range {min} to {max} is not within {date}")));
        }
        if rows == 0 || file_size == 0 || tail_offset > file_size {
            return Err(InvalidBlock(format!(
                "invalid sizes (rows {rows}, bytes {file_size}, footer offset {tail_offset})"
            )));
        }
        Ok(())
    }
}

/// Block metadata stored in the `add` action, so that queries can be planned without opening the file.
#[derive(Debug, Serialize, Deserialize)]
struct BlockTag {
    summary: BlockSummary,
    origin: BlockOrigin,
}

fn partition_values(date: i32) -> Properties {
    [("date".to_owned(), Some(format_date(date)))].into()
}

fn format_stats_timestamp(ms: i64) -> String {
    DateTime::from_timestamp_millis(ms).unwrap_or_default().to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// Decodes the percent-encoded path of an action to an object store path.
pub(super) fn decode_path(path: &str) -> Result<String, LogError> {
    let decoded = percent_encoding::percent_decode_str(path).decode_utf8();
    decoded.map(|p| p.into_owned()).map_err(|_| LogError::Corrupt(format!("path {path:?} is not UTF-8")))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use skald_model::Digest;
    use skald_model::time::DAY;

    use super::*;
    use crate::table::paths::block_path;

    fn block(min_ts: i64, max_ts: i64) -> NewBlock {
        let date = epoch_day(min_ts);
        let summary = BlockSummary { rows: 3, min_ts, max_ts, file_size: 10, ..Default::default() };
        let path = block_path(date, "a-1");
        NewBlock { path, date, summary, origin: BlockOrigin::default(), stream_ids: Some((-5, i64::MAX)) }
    }

    #[test]
    fn stats_round_timestamps_outward() {
        let stats = |min, max| serde_json::from_str::<serde_json::Value>(&block(min, max).stats()).unwrap();
        let rounded = stats(1_999_999, 2_000_001);
        assert_eq!(rounded["numRecords"], 3);
        assert_eq!(rounded["minValues"]["timestamp"], "1970-01-01T00:00:00.001Z");
        assert_eq!(rounded["maxValues"]["timestamp"], "1970-01-01T00:00:00.003Z");
        assert_eq!(rounded["minValues"]["stream_id"], -5);
        assert_eq!(stats(2_000_000, 2_000_000)["maxValues"]["timestamp"], "1970-01-01T00:00:00.002Z");
    }

    #[test]
    fn a_block_of_an_earlier_release_counts_as_live() {
        let NewBlock { path, date, summary, .. } = block(5, 6);
        let origin = serde_json::from_str(r#"{"level":0,"received_min":7,"received_max":8}"#).unwrap();
        let arrivals = BlockEntry { path, date, summary, origin }.arrivals();

        let span = |kind| ArrivalSpan { kind, times: TimeRange::new(5, 7), min_received: 7, max_received: 8 };
        assert_eq!(arrivals, [span(ArrivalKind::Live), span(ArrivalKind::Event)]);
    }

    #[test]
    fn rejects_invalid_blocks() {
        block(5, 6).validate().unwrap();
        let mut spanning = block(5, DAY + 1);
        assert!(spanning.validate().unwrap_err().to_string().contains("is not within 1970-01-01"));
        spanning.path = block_path(1, "a-1");
        assert!(spanning.validate().unwrap_err().to_string().contains("does not match the partition date"));
        let bad_name = NewBlock { path: block_path(0, "a b"), ..block(5, 6) };
        assert!(bad_name.validate().unwrap_err().to_string().contains("characters"));
        let mut empty = block(5, 6);
        empty.summary.rows = 0;
        assert!(empty.validate().unwrap_err().to_string().contains("rows 0"));
    }

    proptest! {
        #[test]
        fn add_action_round_trips(
            start in 0i64..DAY / 2,
            duration in 0i64..DAY / 2,
            rows in 1u64..,
            sum in any::<u128>(),
            value in "[ -~ü]{0,12}",
        ) {
            let mut new = block(start, start + duration);
            new.summary.rows = rows;
            new.summary.digest = Digest { count: rows, sum };
            new.summary.label_values = BTreeMap::from([("app".into(), Some([value, String::new()].into()))]).into();
            let json = serde_json::to_string(&new.to_add_action(true, 1).unwrap()).unwrap();
            let add: Add = serde_json::from_str(&json).unwrap();
            let read = BlockEntry::from_add(&add).unwrap();
            prop_assert_eq!(NewBlock { stream_ids: new.stream_ids, ..NewBlock::from(&read) }, new);
        }
    }

    #[test]
    fn tag_round_trips_extreme_values() {
        let values = |values: &[&str]| Some(values.iter().map(|v| (*v).to_owned()).collect());
        let summary = BlockSummary {
            digest: Digest { count: 3, sum: u128::MAX - 7 },
            min_ts: i64::MIN,
            label_values: BTreeMap::from([
                ("app".to_owned(), values(&["", "\"ü"])),
                ("many".to_owned(), None),
            ])
            .into(),
            ..Default::default()
        };
        let origin = BlockOrigin {
            level: 1,
            min_received: -1,
            max_received: 9,
            part: 2,
            writer: "i-\"1\"".into(),
            pushes: Some(Section { offset: 1, length: 2, crc: 3 }),
            delete_generation: 7,
            sorted_run: u64::MAX,
            arrivals: vec![ArrivalSpan::for_entry(ArrivalKind::Import, i64::MIN, -1)],
            imports: vec![StreamImport { stream: skald_model::StreamId(u64::MAX), times: TimeRange::ALL }],
        };
        let tag = BlockTag { summary, origin };
        let json = serde_json::to_string(&tag).unwrap();
        let decoded: BlockTag = serde_json::from_str(&json).unwrap();
        assert_eq!((decoded.summary, decoded.origin), (tag.summary, tag.origin));
    }
}
