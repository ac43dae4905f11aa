//! The blocks of a table, as the table's log describes them.

use std::collections::BTreeSet;

use chrono::{DateTime, SecondsFormat};
use serde::{Deserialize, Serialize};
use skald_model::time::day_of;

use super::action::{Add, Properties, Remove};
use super::error::LogError;
use super::paths::{date_of_text, date_text};
use crate::block::{BlockSummary, PushesPlace, is_zero};

/// The tag of an `add` action that has a [`BlockTag`].
const BLOCK_TAG: &str = "skald.block";

/// The origin of a block.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockOrigin {
    /// 0: as flushed by an ingester. Above: compacted, with a level more at each pass.
    pub level: u8,
    /// The time at which the first of its entries was received, seconds since the Unix epoch; 0 when nobody knows.
    #[serde(default)]
    pub received_min: i64,
    /// The time at which the last of its entries was received, seconds since the Unix epoch.
    #[serde(default)]
    pub received_max: i64,
    /// Number of names under which it was written before, because commits of them were given up.
    #[serde(default)]
    pub part: u32,
    /// The ingester or compactor that wrote it.
    #[serde(default)]
    pub writer: String,
    /// The place of its list of pushes, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pushes: Option<PushesPlace>,
    /// The generation of the tenant's delete requests up to which all have been carried out on its rows.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub deletes: u64,
    /// The number of the rewrite that wrote it; 0 for a flushed block. The blocks of one rewrite in one slice follow each other in the order
    /// of streams, by `part`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub run: u64,
}

impl BlockOrigin {
    /// Parses the part of the origin that a file name records. Returns `None` for a name that Skald does not generate.
    ///
    /// ```text
    /// flushed    <received>-<writer>-<first LSN>-<last LSN>-<attempt>-<hash>[-d<generation>-<deletes>][-p<part>]
    /// rewritten  <received>-<writer>-c<level>-<hash>-<part>[-d<deletes>]
    /// ```
    pub fn from_path(path: &str) -> Option<Self> {
        let parts: Vec<&str> = path.rsplit('/').next()?.strip_suffix(".parquet")?.split('-').collect();
        let hash =
            parts.iter().rposition(|part| part.len() == 16 && u64::from_str_radix(part, 16).is_ok())?;
        let [received, _, .., kind] = &parts[..hash] else { return None };
        let number = |part: &str, prefix: &str| part.strip_prefix(prefix)?.parse::<u64>().ok();
        let level = number(kind, "c");
        let mut suffix = &parts[hash + 1..];
        if let [rest @ .., last] = suffix
            && number(last, "p").is_some()
        {
            suffix = rest;
        }
        let deletes = match (level, suffix) {
            (Some(_), [part]) => number(part, "").and(Some(0)),
            (Some(_), [part, deletes]) => number(part, "").and(number(deletes, "d")),
            (None, []) => number(kind, "").and(Some(0)),
            (None, [generation, deletes]) => number(generation, "d").and(number(deletes, "")),
            _ => None,
        }?;
        let (received, level) = (received.parse().ok()?, level.unwrap_or(0).try_into().ok()?);
        Some(Self { level, received_min: received, received_max: received, deletes, ..Self::default() })
    }

    /// The same for a copy in another table. That has delete requests of its own, counted anew; and lists of pushes are for
    /// ingesters, of which none writes there.
    pub fn in_another_table(&self) -> Self {
        Self { pushes: None, deletes: 0, ..self.clone() }
    }
}

/// A block that the table holds.
#[derive(Clone, Debug, PartialEq)]
pub struct BlockEntry {
    /// Path below the tenant's folder: `date=2026-01-31/<name>.parquet`. It identifies the block.
    pub path: String,
    /// The day of all its entries (UTC), days since the Unix epoch.
    pub date: i32,
    /// Its summary.
    pub summary: BlockSummary,
    /// Its origin.
    pub origin: BlockOrigin,
}

impl BlockEntry {
    /// Length of the file in bytes.
    pub fn size(&self) -> u64 {
        self.summary.file_size
    }

    /// Returns true if the time ranges of both blocks overlap.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.summary.min_ts <= other.summary.max_ts && other.summary.min_ts <= self.summary.max_ts
    }

    /// Reads a block from the action that adds it.
    pub(super) fn from_add(add: &Add) -> Result<Self, LogError> {
        let path = decode_path(&add.path)?;
        let Some(tag) = add.tags.as_ref().and_then(|tags| tags.get(BLOCK_TAG)?.as_deref()) else {
            return Err(LogError::Foreign(format!("its file {path} was written by something else")));
        };
        let damaged = |reason: String| LogError::Damaged(format!("file {path}: {reason}"));
        let BlockTag { summary, origin } =
            serde_json::from_str(tag).map_err(|e| damaged(format!("tag {BLOCK_TAG}: {e}")))?;
        let date = add.partition_values.get("date").and_then(|date| date_of_text(date.as_deref()?));
        let date = date.ok_or_else(|| damaged("no date".into()))?;
        Ok(Self { path, date, summary, origin })
    }

    /// The action that removes the block. `data_change` is false if its entries stay in the table.
    pub(super) fn remove(&self, data_change: bool, now_ms: i64) -> Remove {
        Remove {
            path: self.path.clone(),
            deletion_timestamp: Some(now_ms),
            data_change,
            extended_file_metadata: Some(true),
            partition_values: Some(partition(self.date)),
            size: Some(self.size() as i64),
        }
    }

    /// Bytes in memory, about.
    pub(super) fn memory_bytes(&self) -> usize {
        let set = |values: &BTreeSet<String>| {
            tree_bytes(values.len(), size_of::<String>())
                + values.iter().map(|v| text_bytes(v)).sum::<usize>()
        };
        let labels = &self.summary.label_values;
        let texts = labels.iter().map(|(name, values)| text_bytes(name) + values.as_ref().map_or(0, set));
        let entry = size_of::<String>() + size_of::<Option<BTreeSet<String>>>();
        let fields = self.summary.fields.iter().map(|name| size_of::<String>() + text_bytes(name));
        size_of::<Self>()
            + fields.sum::<usize>()
            + 16
            + text_bytes(&self.path)
            + text_bytes(&self.origin.writer)
            + tree_bytes(labels.len(), entry)
            + texts.sum::<usize>()
    }
}

/// Bytes of an allocation for a text, about.
pub(super) fn text_bytes(text: &str) -> usize {
    text.len().next_multiple_of(16)
}

/// Bytes of the nodes of a tree with `len` entries of `entry_bytes`, about. A node has room for 11, and mostly two thirds of it
/// are used.
pub(super) fn tree_bytes(len: usize, entry_bytes: usize) -> usize {
    len.div_ceil(8) * (11 * entry_bytes + 16)
}

impl From<&BlockEntry> for NewBlock {
    /// The same block, to be added again or to another table.
    fn from(block: &BlockEntry) -> Self {
        let BlockEntry { path, date, summary, origin } = block.clone();
        Self { path, date, summary, origin, stream_ids: None }
    }
}

/// A block whose file lies in place already and that a commit is to add.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewBlock {
    /// Path below the tenant's folder, as [`block_path`](super::block_path) makes it.
    pub path: String,
    /// The day of all its entries (UTC), days since the Unix epoch.
    pub date: i32,
    /// Its summary.
    pub summary: BlockSummary,
    /// Its origin.
    pub origin: BlockOrigin,
    /// The least and the greatest stream id as the file's signed column has them, for other engines' pruning.
    pub stream_ids: Option<(i64, i64)>,
}

impl NewBlock {
    /// The action that adds the block. `data_change` is false if its entries were in the table before.
    pub(super) fn add(&self, data_change: bool, now_ms: i64) -> serde_json::Result<Add> {
        let tag = BlockTag { summary: self.summary.clone(), origin: self.origin.clone() };
        let tag = serde_json::to_string(&tag)?;
        Ok(Add {
            path: self.path.clone(),
            partition_values: partition(self.date),
            size: self.summary.file_size as i64,
            modification_time: now_ms,
            data_change,
            stats: Some(self.stats()),
            tags: Some([(BLOCK_TAG.to_owned(), Some(tag))].into()),
        })
    }

    /// Delta's statistics, by which other engines skip files. Times are milliseconds there: the least is rounded
    /// down, the greatest up, so that no entry lies outside.
    fn stats(&self) -> String {
        let summary = &self.summary;
        let min = delta_time(summary.min_ts.div_euclid(1_000_000));
        let max = delta_time(-(-summary.max_ts).div_euclid(1_000_000));
        let (id_min, id_max) = match self.stream_ids {
            Some((min, max)) => (format!(",\"stream_id\":{min}"), format!(",\"stream_id\":{max}")),
            None => Default::default(),
        };
        format!(
            "{{\"numRecords\":{},\"minValues\":{{\"timestamp\":\"{min}\"{id_min}}},\"maxValues\":{{\"timestamp\":\"{max}\"{id_max}}},\"nullCount\":{{\"timestamp\":0,\"nanos\":0,\"stream_id\":0}}}}",
            summary.rows
        )
    }

    /// Returns the rule that the block breaks, if it does. The order of the table and the choice of blocks for a query rely
    /// on these rules.
    pub(super) fn check(&self) -> Result<(), String> {
        let (summary, date) = (&self.summary, date_text(self.date));
        let name = self.path.strip_prefix(&format!("date={date}/"));
        let name = name.and_then(|n| n.strip_suffix(".parquet")).ok_or("the path does not fit its date")?;
        if name.is_empty() || name.chars().any(|c| !(c.is_ascii_alphanumeric() || "._-".contains(c))) {
            return Err("the name has characters other than 0-9A-Za-z._-".into());
        }
        let (min, max) = (summary.min_ts, summary.max_ts);
        if min > max || day_of(min) != self.date || day_of(max) != self.date {
            return Err(format!("its times {min} to {max} do not lie within {date}"));
        }
        if summary.rows == 0 || summary.file_size == 0 || summary.tail_offset > summary.file_size {
            return Err(format!(
                "its sizes are not those of a block (rows {}, bytes {}, tail at {})",
                summary.rows, summary.file_size, summary.tail_offset
            ));
        }
        Ok(())
    }
}

/// The tag of an `add` action by which queries are planned without opening the file.
#[derive(Debug, Serialize, Deserialize)]
struct BlockTag {
    summary: BlockSummary,
    origin: BlockOrigin,
}

fn partition(date: i32) -> Properties {
    [("date".to_owned(), Some(date_text(date)))].into()
}

fn delta_time(ms: i64) -> String {
    DateTime::from_timestamp_millis(ms).unwrap_or_default().to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// The path of a file as the store has it, from the percent-encoded one of an action.
pub(super) fn decode_path(path: &str) -> Result<String, LogError> {
    let decoded = percent_encoding::percent_decode_str(path).decode_utf8();
    decoded.map(|p| p.into_owned()).map_err(|_| LogError::Damaged(format!("path {path:?} is not UTF-8")))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skald_model::Digest;
    use skald_model::time::DAY;

    use super::*;
    use crate::table::paths::block_path;

    fn block(min_ts: i64, max_ts: i64) -> NewBlock {
        let date = day_of(min_ts);
        let summary = BlockSummary { rows: 3, min_ts, max_ts, file_size: 10, ..Default::default() };
        NewBlock {
            path: block_path(date, "a-1"),
            date,
            summary,
            origin: BlockOrigin::default(),
            stream_ids: Some((-5, i64::MAX)),
        }
    }

    #[test]
    fn statistics_enclose_every_entry() {
        let stats = |min, max| serde_json::from_str::<serde_json::Value>(&block(min, max).stats()).unwrap();
        let rounded = stats(1_999_999, 2_000_001);
        assert_eq!(rounded["numRecords"], 3);
        assert_eq!(rounded["minValues"]["timestamp"], "1970-01-01T00:00:00.001Z");
        assert_eq!(rounded["maxValues"]["timestamp"], "1970-01-01T00:00:00.003Z");
        assert_eq!(rounded["minValues"]["stream_id"], -5);
        assert_eq!(stats(2_000_000, 2_000_000)["maxValues"]["timestamp"], "1970-01-01T00:00:00.002Z");
    }

    #[test]
    fn blocks_that_break_a_rule_are_refused() {
        block(5, 6).check().unwrap();
        let mut across = block(5, DAY + 1);
        assert!(across.check().unwrap_err().contains("do not lie within 1970-01-01"));
        across.path = block_path(1, "a-1");
        assert!(across.check().unwrap_err().contains("does not fit its date"));
        let odd = NewBlock { path: block_path(0, "a b"), ..block(5, 6) };
        assert!(odd.check().unwrap_err().contains("characters"));
        let mut hollow = block(5, 6);
        hollow.summary.rows = 0;
        assert!(hollow.check().unwrap_err().contains("rows 0"));
    }

    proptest! {
        #[test]
        fn a_block_reads_back_as_it_was_added(
            from in 0i64..DAY / 2,
            long in 0i64..DAY / 2,
            rows in 1u64..,
            sum in any::<u128>(),
            value in "[ -~ü]{0,12}",
        ) {
            let mut new = block(from, from + long);
            new.summary.rows = rows;
            new.summary.digest = Digest { count: rows, sum };
            new.summary.label_values.insert("app".into(), Some([value, String::new()].into()));
            let text = serde_json::to_string(&new.add(true, 1).unwrap()).unwrap();
            let add: Add = serde_json::from_str(&text).unwrap();
            let read = BlockEntry::from_add(&add).unwrap();
            prop_assert_eq!(NewBlock { stream_ids: new.stream_ids, ..NewBlock::from(&read) }, new);
        }
    }

    #[test]
    fn tags_keep_every_bit() {
        let values = |values: &[&str]| Some(values.iter().map(|v| (*v).to_owned()).collect());
        let summary = BlockSummary {
            digest: Digest { count: 3, sum: u128::MAX - 7 },
            min_ts: i64::MIN,
            label_values: [("app".to_owned(), values(&["", "\"ü"])), ("many".to_owned(), None)].into(),
            ..Default::default()
        };
        let origin = BlockOrigin {
            level: 1,
            received_min: -1,
            received_max: 9,
            part: 2,
            writer: "i-\"1\"".into(),
            pushes: Some(PushesPlace { offset: 1, length: 2, crc: 3 }),
            deletes: 7,
            run: u64::MAX,
        };
        let tag = BlockTag { summary, origin };
        let text = serde_json::to_string(&tag).unwrap();
        let back: BlockTag = serde_json::from_str(&text).unwrap();
        assert_eq!((back.summary, back.origin), (tag.summary, tag.origin));
    }

    /// Tags of tables out there; they have to stay readable.
    #[test]
    fn old_tags_stay_readable() {
        let text = r#"{"summary":{"rows":2,"raw_bytes":10,"metadata_bytes":0,"streams":1,"min_ts":1,"max_ts":2,"file_size":99,"tail_offset":50,"label_values":{"app":["a"],"id":null},"digest":{"count":2,"sum":340282366920938463463374607431768211448}},"origin":{"level":0,"received_min":5,"received_max":5}}"#;
        let tag: BlockTag = serde_json::from_str(text).unwrap();
        assert_eq!(tag.summary.digest, Digest { count: 2, sum: u128::MAX - 7 });
        assert_eq!(tag.summary.label_values["id"], None);
        assert_eq!(tag.origin, BlockOrigin { received_min: 5, received_max: 5, ..Default::default() });
    }
}
