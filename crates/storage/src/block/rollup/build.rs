//! Builds the rollup while a block is written.
//!
//! The rollup holds row counts per minute and line bytes per five minutes for each *class*: the rows with
//! equal labels and log level. To bound the number of classes, the names with the most values are *excluded*,
//! that is, ignored.

use std::collections::{BTreeMap, BTreeSet};

use rustc_hash::FxHashMap;
use skald_model::labels::pack_pair_bytes;
use skald_model::time::{DAY, MINUTE};
use skald_model::varint::put_varint;
use skald_model::{Labels, LabelsRef, Timestamp};

use super::{MAX_CLASSES, MINUTES_PER_BLOCK, SUM_INTERVAL_MINUTES, bucket_for_minute};
use crate::block::codec::{put_length_prefixed, take_length_prefixed};
use crate::block::error::Result;
use crate::block::page::{Compressor, put_compressed};

/// The structured metadata that classes distinguish, because Grafana groups its log volume histogram by it.
pub(crate) const LEVEL_NAMES: [&str; 2] = ["detected_level", "level"];
/// A level with more values than this is excluded like any label.
const MAX_LEVEL_VALUES: usize = 16;
/// A block with more high-cardinality names than this gets no rollup.
const MAX_EXCLUDED_NAMES: usize = 16;
/// The rollup may take 1/500 of the block size, plus [`BASE_BUDGET_BYTES`].
const BLOCK_SIZE_DIVISOR: u64 = 500;
/// Size that the rollup may have regardless of the block size.
const BASE_BUDGET_BYTES: u64 = 512;
/// Maximum number of classes that are cached for the current stream.
const MAX_STREAM_CLASSES: usize = 8;
const BUCKET_MINUTES: usize = SUM_INTERVAL_MINUTES as usize;

/// Aggregates the rows of a block by class. Memory use is bounded by [`MAX_CLASSES`].
#[derive(Default)]
pub(crate) struct RollupBuilder {
    classes: Vec<ClassBuilder>,
    by_key: FxHashMap<Box<[u8]>, usize>,
    /// Label and metadata names that would create too many classes.
    excluded_names: Vec<String>,
    is_disabled: bool,
    current_stream: Option<Labels>,
    is_first_row: bool,
    /// The packed levels that the current stream has had, with their classes.
    stream_classes: Vec<(Vec<u8>, usize)>,
    /// The packed level metadata of the current row.
    levels: Vec<u8>,
    /// Start of the rows' day, in minutes since the Unix epoch.
    day_start_minute: Option<i64>,
    /// Start (exclusive) and end (inclusive) of the previous row's minute.
    current_minute: (Timestamp, Timestamp),
    /// Indices of the previous row's minute and of its five-minute bucket.
    counter_indices: (usize, usize),
}

struct ClassBuilder {
    /// Labels and metadata in the rollup encoding.
    key: Box<[u8]>,
    streams: u64,
    rows: Vec<u64>,
    bytes: Vec<u64>,
}

impl ClassBuilder {
    fn new(key: &[u8]) -> Self {
        let buckets = bucket_for_minute(MINUTES_PER_BLOCK as i64 - 1) as usize + 1;
        Self { key: key.into(), streams: 0, rows: vec![0; MINUTES_PER_BLOCK], bytes: vec![0; buckets] }
    }

    fn merge(&mut self, other: &Self) {
        self.streams += other.streams;
        self.rows.iter_mut().zip(&other.rows).for_each(|(sum, rows)| *sum += rows);
        self.bytes.iter_mut().zip(&other.bytes).for_each(|(sum, bytes)| *sum += bytes);
    }

    fn labels_and_metadata(&self) -> (LabelsRef<'_>, LabelsRef<'_>) {
        let mut rest = &*self.key;
        let mut next_labels = || LabelsRef::from_trusted(take_length_prefixed(&mut rest).unwrap_or_default());
        (next_labels(), next_labels())
    }
}

/// Encodes `labels` and `metadata` as a class key, omitting the excluded names.
fn class_key(labels: LabelsRef<'_>, metadata: LabelsRef<'_>, excluded_names: &[String]) -> Vec<u8> {
    let mut key = Vec::new();
    let mut projected = Vec::new();
    for pairs in [labels, metadata] {
        projected.clear();
        project(
            pairs,
            |name| excluded_names.iter().all(|excluded| excluded.as_bytes() != name),
            &mut projected,
        );
        put_length_prefixed(&mut key, &projected);
    }
    key
}

/// Appends the packed pairs of `labels` whose name passes `keep`.
#[inline]
fn project(labels: LabelsRef<'_>, keep: impl Fn(&[u8]) -> bool, out: &mut Vec<u8>) {
    labels
        .iter_bytes()
        .filter(|(name, _)| keep(name))
        .for_each(|(name, value)| pack_pair_bytes(out, name, value));
}

impl RollupBuilder {
    pub(crate) fn begin_stream(&mut self, labels: &Labels) {
        self.current_stream = Some(labels.clone());
        self.is_first_row = true;
        self.stream_classes.clear();
    }

    /// Adds the next row.
    #[inline]
    pub(crate) fn add_row(&mut self, timestamp: Timestamp, line_len: usize, metadata: LabelsRef<'_>) {
        if self.is_disabled {
            return;
        }
        if timestamp <= self.current_minute.0 || timestamp > self.current_minute.1 {
            self.select_minute(timestamp);
        }

        // Most rows have no metadata other than their level, and so need no projection.
        let class = self.known_class(metadata.packed()).unwrap_or_else(|| {
            self.levels.clear();
            project(
                metadata,
                |name| LEVEL_NAMES.iter().any(|level| level.as_bytes() == name),
                &mut self.levels,
            );
            self.known_class(&self.levels).unwrap_or_else(|| self.select_class())
        });
        if let Some(class) = self.classes.get_mut(class) {
            class.streams += u64::from(std::mem::take(&mut self.is_first_row));
            class.rows[self.counter_indices.0] += 1;
            class.bytes[self.counter_indices.1] += line_len as u64;
        }
    }

    /// Returns the class of the current stream's earlier rows with these packed `levels`.
    #[inline]
    fn known_class(&self, levels: &[u8]) -> Option<usize> {
        self.stream_classes.iter().find(|(known, _)| known == levels).map(|(_, class)| *class)
    }

    /// Selects the counters for `timestamp`. A minute excludes its start and includes its end.
    fn select_minute(&mut self, timestamp: Timestamp) {
        let minute = timestamp.saturating_sub(1).div_euclid(MINUTE) + 1;
        let day = *self.day_start_minute.get_or_insert(timestamp.div_euclid(DAY) * (DAY / MINUTE));
        match usize::try_from(minute - day) {
            Ok(index) if index < MINUTES_PER_BLOCK => {
                self.counter_indices = (index, bucket_for_minute(index as i64) as usize)
            }
            // The rollup covers a single day.
            _ => self.disable(),
        }
        self.current_minute = ((minute - 1).saturating_mul(MINUTE), minute.saturating_mul(MINUTE));
    }

    /// Finds or creates the class for the current stream and levels. Excludes names at the class limit.
    fn select_class(&mut self) -> usize {
        let class = loop {
            if self.is_disabled {
                return 0;
            }
            let labels = self.current_stream.as_ref().map_or(LabelsRef::EMPTY, Labels::as_ref);
            let key = class_key(labels, LabelsRef::from_trusted(&self.levels), &self.excluded_names);
            if let Some(existing) = self.by_key.get(&key[..]) {
                break *existing;
            }
            if self.classes.len() < MAX_CLASSES {
                break self.insert_class(ClassBuilder::new(&key));
            }
            self.exclude_highest_cardinality_name();
        };
        self.stream_classes.truncate(MAX_STREAM_CLASSES);
        self.stream_classes.push((self.levels.clone(), class));
        class
    }

    fn insert_class(&mut self, class: ClassBuilder) -> usize {
        let index = self.classes.len();
        self.by_key.insert(class.key.clone(), index);
        self.classes.push(class);
        index
    }

    /// Excludes the name with the most distinct values, and merges the classes that differed only in it. Levels go
    /// after the other names that vary, because no other index can count by them.
    fn exclude_highest_cardinality_name(&mut self) {
        let mut values: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for (labels, metadata) in self.classes.iter().map(ClassBuilder::labels_and_metadata) {
            for (name, value) in labels.iter().chain(metadata.iter()) {
                values.entry(name).or_default().insert(value);
            }
        }
        let highest = values.into_iter().max_by_key(|(name, values)| {
            let is_level = LEVEL_NAMES.contains(name) && values.len() <= MAX_LEVEL_VALUES;
            (values.len() > 1, !is_level, values.len())
        });
        let Some((name, _)) = highest.filter(|_| self.excluded_names.len() < MAX_EXCLUDED_NAMES) else {
            return self.disable();
        };
        self.excluded_names.push(name.to_owned());
        self.by_key.clear();
        self.stream_classes.clear();
        for class in std::mem::take(&mut self.classes) {
            let (labels, metadata) = class.labels_and_metadata();
            let key = class_key(labels, metadata, &self.excluded_names);
            match self.by_key.get(&key[..]) {
                Some(existing) => self.classes[*existing].merge(&class),
                None => {
                    self.insert_class(ClassBuilder { key: key.into(), ..class });
                }
            }
        }
    }

    /// Discards all state. The block gets no rollup.
    fn disable(&mut self) {
        *self = Self { is_disabled: true, ..Self::default() };
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.classes.iter().map(|class| 8 * (class.rows.len() + class.bytes.len()) + class.key.len()).sum()
    }

    /// Encodes the rollup, excluding names until it fits the size budget for a block of `block_bytes`. Returns
    /// `None` if it cannot fit or is disabled. `metadata_names` are all structured metadata names in the block.
    pub(crate) fn finish(
        mut self,
        block_bytes: u64,
        metadata_names: &BTreeSet<String>,
        compressor: &mut Compressor,
    ) -> Result<Option<Vec<u8>>> {
        while !self.classes.is_empty() {
            let index = self.encode(metadata_names, compressor)?;
            if index.len() as u64 <= block_bytes / BLOCK_SIZE_DIVISOR + BASE_BUDGET_BYTES {
                return Ok(Some(index));
            }
            self.exclude_highest_cardinality_name();
        }
        Ok(None)
    }

    fn encode(&self, metadata_names: &BTreeSet<String>, compressor: &mut Compressor) -> Result<Vec<u8>> {
        let has_rows = |minute: &usize| self.classes.iter().any(|class| class.rows[*minute] > 0);
        let first = (0..MINUTES_PER_BLOCK).find(has_rows).unwrap_or(0);
        let last = (0..MINUTES_PER_BLOCK).rfind(has_rows).unwrap_or(0);
        let buckets = bucket_for_minute(first as i64) as usize..=bucket_for_minute(last as i64) as usize;
        let bucket_minutes = |bucket: usize| {
            (bucket * BUCKET_MINUTES).saturating_sub(BUCKET_MINUTES - 1)..=bucket * BUCKET_MINUTES
        };

        let mut classes = Vec::new();
        let mut rows = Vec::new();
        let mut bytes = Vec::new();
        let other_metadata = metadata_names.iter().filter(|name| !LEVEL_NAMES.contains(&name.as_str()));
        let excluded_names: Vec<&String> = self.excluded_names.iter().chain(other_metadata).collect();
        put_varint(&mut classes, excluded_names.len() as u64);
        excluded_names.iter().for_each(|name| put_length_prefixed(&mut classes, name.as_bytes()));
        let first_minute = self.day_start_minute.unwrap_or(0) + first as i64;
        classes.extend_from_slice(&first_minute.to_le_bytes());
        put_varint(&mut classes, (last + 1 - first) as u64);
        put_varint(&mut classes, self.classes.len() as u64);
        for class in &self.classes {
            classes.extend_from_slice(&class.key);
            put_varint(&mut classes, class.streams);
            class.rows[first..=last].iter().for_each(|n| put_varint(&mut rows, *n));
            for bucket in buckets.clone() {
                let has_rows = class.rows[bucket_minutes(bucket)].iter().any(|rows| *rows > 0);
                put_varint(&mut bytes, if has_rows { class.bytes[bucket] + 1 } else { 0 });
            }
        }
        let mut index = Vec::new();
        for buffer in [classes, rows, bytes] {
            put_compressed(&buffer, compressor, &mut index)?;
        }
        Ok(index)
    }
}
