//! Builds the rollup while a block is written.
//!
//! The rollup holds row counts per minute and line bytes per five minutes for each [class](super). To bound the
//! number of classes, the names with the most values are excluded.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use rustc_hash::FxHashMap;
use skald_model::labels::pack_pair_bytes;
use skald_model::time::{DAY, MINUTE};
use skald_model::varint::{put_length_prefixed, put_varint, take_length_prefixed};
use skald_model::{Labels, LabelsRef, Timestamp};

use super::{MAX_CLASSES, MINUTES_PER_BLOCK, SUM_INTERVAL_MINUTES, bucket_for_minute};
use crate::block::error::Result;
use crate::block::field_rollups::VALUE_NAME;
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
    /// The previous row's minute.
    minute: Minute,
}

/// A minute of the day, and the positions of its counters.
#[derive(Default)]
struct Minute {
    /// Exclusive.
    start: Timestamp,
    /// Inclusive.
    end: Timestamp,
    index: usize,
    /// The index of its five-minute bucket.
    bucket: usize,
}

/// What the rows of a class have in common.
struct ClassKey<'a> {
    labels: LabelsRef<'a>,
    metadata: LabelsRef<'a>,
}

struct ClassBuilder {
    /// Labels and metadata in the rollup encoding.
    key: Box<[u8]>,
    streams: u64,
    rows: Vec<u32>,
    bytes: Vec<u64>,
}

impl ClassBuilder {
    fn new(key: &[u8]) -> Self {
        let buckets = bucket_for_minute(MINUTES_PER_BLOCK as i64 - 1) as usize + 1;
        Self { key: key.into(), streams: 0, rows: vec![0; MINUTES_PER_BLOCK], bytes: vec![0; buckets] }
    }

    fn merge(&mut self, other: &Self) {
        self.streams += other.streams;
        for (sum, rows) in self.rows.iter_mut().zip(&other.rows) {
            *sum += rows;
        }
        for (sum, bytes) in self.bytes.iter_mut().zip(&other.bytes) {
            *sum += bytes;
        }
    }

    /// Appends the line bytes of the buckets that cover `minutes`. Each sum is stored plus one, and 0 means no rows.
    fn encode_bytes(&self, minutes: &RangeInclusive<usize>, out: &mut Vec<u8>) {
        let first = bucket_for_minute(*minutes.start() as i64) as usize;
        let last = bucket_for_minute(*minutes.end() as i64) as usize;

        for bucket in first..=last {
            let last_minute = bucket * BUCKET_MINUTES;
            let first_minute = last_minute.saturating_sub(BUCKET_MINUTES - 1);
            let has_rows = self.rows[first_minute..=last_minute].iter().any(|rows| *rows > 0);
            put_varint(out, if has_rows { self.bytes[bucket] + 1 } else { 0 });
        }
    }
}

impl<'a> ClassKey<'a> {
    fn decode(mut key: &'a [u8]) -> Self {
        let labels = take_length_prefixed(&mut key).unwrap_or_default();
        let metadata = take_length_prefixed(&mut key).unwrap_or_default();
        Self { labels: LabelsRef::from_trusted(labels), metadata: LabelsRef::from_trusted(metadata) }
    }

    /// Encodes the key without the `excluded` names.
    fn encode(&self, excluded: &[String]) -> Vec<u8> {
        let mut key = Vec::new();
        let mut projected = Vec::new();
        for pairs in [self.labels, self.metadata] {
            projected.clear();
            project(pairs, |name| excluded.iter().all(|other| other.as_bytes() != name), &mut projected);
            put_length_prefixed(&mut key, &projected);
        }
        key
    }
}

#[inline]
fn is_level_name(name: &[u8]) -> bool {
    LEVEL_NAMES.iter().any(|level| level.as_bytes() == name)
}

/// Appends the packed pairs of `labels` whose name passes `keep`.
#[inline]
fn project(labels: LabelsRef<'_>, keep: impl Fn(&[u8]) -> bool, out: &mut Vec<u8>) {
    for (name, value) in labels.iter_bytes() {
        if keep(name) {
            pack_pair_bytes(out, name, value);
        }
    }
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
        let class = self.class_for_row(metadata);
        self.count(class, timestamp, 1, line_len as u64);
    }

    /// Adds `rows` rows to the class that has exactly this `metadata`, without their line bytes.
    pub(crate) fn add_rows(&mut self, timestamp: Timestamp, rows: u32, metadata: LabelsRef<'_>) {
        let class = self.cached_class(metadata.packed()).unwrap_or_else(|| {
            metadata.packed().clone_into(&mut self.levels);
            self.select_class()
        });
        self.count(class, timestamp, rows, 0);
    }

    #[inline]
    fn count(&mut self, class: usize, timestamp: Timestamp, rows: u32, line_bytes: u64) {
        if timestamp <= self.minute.start || timestamp > self.minute.end {
            self.select_minute(timestamp);
        }

        // There are no classes if the rollup is disabled.
        let Some(class) = self.classes.get_mut(class) else { return };
        class.streams += u64::from(std::mem::take(&mut self.is_first_row));
        class.rows[self.minute.index] += rows;
        class.bytes[self.minute.bucket] += line_bytes;
    }

    /// Returns the class of a row of the current stream.
    #[inline]
    fn class_for_row(&mut self, metadata: LabelsRef<'_>) -> usize {
        // Most rows have no metadata other than their level, and so need no projection.
        if let Some(class) = self.cached_class(metadata.packed()) {
            return class;
        }

        self.levels.clear();
        project(metadata, is_level_name, &mut self.levels);
        self.cached_class(&self.levels).unwrap_or_else(|| self.select_class())
    }

    /// Returns the class of the current stream's earlier rows with these packed `levels`.
    #[inline]
    fn cached_class(&self, levels: &[u8]) -> Option<usize> {
        self.stream_classes.iter().find(|(known, _)| known == levels).map(|(_, class)| *class)
    }

    /// Selects the counters for `timestamp`. A minute excludes its start and includes its end.
    fn select_minute(&mut self, timestamp: Timestamp) {
        let minute = timestamp.saturating_sub(1).div_euclid(MINUTE) + 1;
        let day = *self.day_start_minute.get_or_insert(timestamp.div_euclid(DAY) * (DAY / MINUTE));

        match usize::try_from(minute - day) {
            Ok(index) if index < MINUTES_PER_BLOCK => {
                self.minute = Minute {
                    start: (minute - 1).saturating_mul(MINUTE),
                    end: minute.saturating_mul(MINUTE),
                    index,
                    bucket: bucket_for_minute(index as i64) as usize,
                };
            }
            // The rollup covers a single day.
            _ => self.disable(),
        }
    }

    /// Finds or creates the class for the current stream and levels. Excludes names at the class limit.
    /// The result is meaningless if the rollup is disabled.
    fn select_class(&mut self) -> usize {
        let class = loop {
            if self.is_disabled {
                return 0;
            }

            let labels = self.current_stream.as_ref().map_or(LabelsRef::EMPTY, Labels::as_ref);
            let metadata = LabelsRef::from_trusted(&self.levels);
            let key = ClassKey { labels, metadata }.encode(&self.excluded_names);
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

    /// Excludes one more name, and merges the classes that differed only in it.
    fn exclude_highest_cardinality_name(&mut self) {
        if self.excluded_names.len() >= MAX_EXCLUDED_NAMES {
            return self.disable();
        }
        let Some(name) = self.highest_cardinality_name() else { return self.disable() };
        self.excluded_names.push(name.to_owned());

        self.by_key.clear();
        self.stream_classes.clear();
        for class in std::mem::take(&mut self.classes) {
            let key = ClassKey::decode(&class.key).encode(&self.excluded_names);
            match self.by_key.get(&key[..]) {
                Some(existing) => self.classes[*existing].merge(&class),
                None => {
                    self.insert_class(ClassBuilder { key: key.into(), ..class });
                }
            }
        }
    }

    /// Returns the next name to exclude, normally the one with the most distinct values. Log levels are chosen only
    /// if no other name varies, because no other index can count rows by level.
    fn highest_cardinality_name(&self) -> Option<&str> {
        let mut values: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for class in &self.classes {
            let key = ClassKey::decode(&class.key);
            for (name, value) in key.labels.iter().chain(key.metadata.iter()) {
                values.entry(name).or_default().insert(value);
            }
        }

        values.remove(VALUE_NAME);
        let (name, _) = values.into_iter().max_by_key(|(name, values)| {
            let is_level = LEVEL_NAMES.contains(name) && values.len() <= MAX_LEVEL_VALUES;
            (values.len() > 1, !is_level, values.len())
        })?;
        Some(name)
    }

    /// Discards all state. The block gets no rollup.
    fn disable(&mut self) {
        *self = Self { is_disabled: true, ..Self::default() };
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.classes
            .iter()
            .map(|class| size_of_val(&class.rows[..]) + size_of_val(&class.bytes[..]) + class.key.len())
            .sum()
    }

    /// Encodes the rollup, excluding names until it fits the size budget for a block of `block_bytes`. Returns
    /// `None` if it cannot fit or is disabled. `metadata_names` are all structured metadata names in the block.
    pub(crate) fn finish(
        self,
        block_bytes: u64,
        metadata_names: &BTreeSet<String>,
        compressor: &mut Compressor,
    ) -> Result<Option<Vec<u8>>> {
        let ignored_metadata: Vec<_> =
            metadata_names.iter().filter(|name| !LEVEL_NAMES.contains(&name.as_str())).collect();
        self.finish_within(
            block_bytes / BLOCK_SIZE_DIVISOR + BASE_BUDGET_BYTES,
            &ignored_metadata,
            compressor,
        )
    }

    /// Like [`Self::finish`], given the budget and the names of the structured metadata that classes do not distinguish.
    pub(crate) fn finish_within(
        mut self,
        max_bytes: u64,
        ignored_metadata: &[&String],
        compressor: &mut Compressor,
    ) -> Result<Option<Vec<u8>>> {
        while !self.classes.is_empty() {
            let section = self.encode(ignored_metadata, compressor)?;
            if section.len() as u64 <= max_bytes {
                return Ok(Some(section));
            }
            self.exclude_highest_cardinality_name();
        }
        Ok(None)
    }

    fn encode(&self, ignored_metadata: &[&String], compressor: &mut Compressor) -> Result<Vec<u8>> {
        let first = (0..MINUTES_PER_BLOCK).find(|minute| self.has_rows(*minute)).unwrap_or(0);
        let last = (0..MINUTES_PER_BLOCK).rfind(|minute| self.has_rows(*minute)).unwrap_or(0);
        let minutes = first..=last;

        let classes = self.encode_classes(ignored_metadata, &minutes);
        let mut rows = Vec::new();
        let mut bytes = Vec::new();
        for class in &self.classes {
            for count in &class.rows[minutes.clone()] {
                put_varint(&mut rows, u64::from(*count));
            }
            class.encode_bytes(&minutes, &mut bytes);
        }

        let mut section = Vec::new();
        for buffer in [classes, rows, bytes] {
            put_compressed(&buffer, compressor, &mut section)?;
        }
        Ok(section)
    }

    fn has_rows(&self, minute: usize) -> bool {
        self.classes.iter().any(|class| class.rows[minute] > 0)
    }

    /// Encodes the `classes` part of the rollup.
    fn encode_classes(&self, ignored_metadata: &[&String], minutes: &RangeInclusive<usize>) -> Vec<u8> {
        let mut out = Vec::new();
        let excluded_names: Vec<&String> =
            self.excluded_names.iter().chain(ignored_metadata.iter().copied()).collect();
        put_varint(&mut out, excluded_names.len() as u64);
        for name in excluded_names {
            put_length_prefixed(&mut out, name.as_bytes());
        }

        let first_minute = self.day_start_minute.unwrap_or(0) + *minutes.start() as i64;
        out.extend_from_slice(&first_minute.to_le_bytes());
        put_varint(&mut out, (minutes.end() + 1 - minutes.start()) as u64);

        put_varint(&mut out, self.classes.len() as u64);
        for class in &self.classes {
            out.extend_from_slice(&class.key);
            put_varint(&mut out, class.streams);
        }
        out
    }
}
