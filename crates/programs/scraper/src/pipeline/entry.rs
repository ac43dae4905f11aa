//! The mutable log entry that pipeline stages operate on.
//!
//! An entry allocates nothing per line. Strings are [`Span`]s into the source buffer or into an arena that is
//! cleared for each line. Labels are the target's labels plus a list of changes. The extracted map has one slot
//! per interned name. A slot is valid only if it carries the current *generation*, a counter that each line
//! increments, so the map is cleared in constant time.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use skald_formats::state_report::{self, StateReport};
use skald_model::Timestamp;
use skald_model::time::nanos;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::extent::Extent;

/// An interned label name or extracted map key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct NameId(u32);

/// Interns the names of one job, mostly while its targets and pipeline are set up. Names are never removed.
#[derive(Clone, Debug, Default)]
pub(crate) struct NameInterner(Arc<RwLock<NameTable>>);

#[derive(Debug, Default)]
struct NameTable {
    ids: HashMap<Arc<str>, NameId>,
    strings: Vec<Arc<str>>,
}

impl NameInterner {
    /// Returns the ID of a name, assigning one on first use.
    pub(crate) fn intern(&self, text: &str) -> NameId {
        if let Some(name) = self.0.read().ids.get(text) {
            return *name;
        }

        // Another thread may have added the name since the lookup. Its ID then wins, and this one stays
        // unused.
        let mut table = self.0.write();
        let name = NameId(table.strings.len() as u32);
        let text: Arc<str> = text.into();
        table.strings.push(text.clone());
        *table.ids.entry(text).or_insert(name)
    }

    /// Returns the string that `name` was interned from.
    pub(crate) fn resolve(&self, name: NameId) -> Arc<str> {
        self.0.read().strings[name.0 as usize].clone()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.read().strings.len()
    }
}

/// The initial labels of a target's entries.
#[derive(Debug, Default)]
pub(crate) struct LabelSet {
    /// Identifies the label set within its job.
    id: u32,
    /// A hash of the labels, which is the same after a restart.
    hash: u64,
    pairs: Vec<(NameId, Box<[u8]>)>,
    /// Whether the labels mark a stream of state reports.
    has_reports: bool,
}

impl LabelSet {
    pub(crate) fn new<'a>(
        id: u32,
        names: &NameInterner,
        pairs: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Self {
        let mut hash = 0;
        let mut has_reports = false;
        let pairs = pairs.into_iter();
        let mut interned = Vec::with_capacity(pairs.size_hint().0);
        for (name, value) in pairs {
            hash ^= xxh3_64_with_seed(value.as_bytes(), xxh3_64(name.as_bytes()));
            has_reports |= name == state_report::LABEL && value == state_report::LABEL_VALUE;
            interned.push((names.intern(name), value.as_bytes().into()));
        }
        Self { id, hash, pairs: interned, has_reports }
    }

    fn get(&self, name: NameId) -> Option<&[u8]> {
        self.pairs.iter().find(|(other, _)| *other == name).map(|(_, value)| &**value)
    }
}

/// The timestamp of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryTime {
    pub(crate) base: Timestamp,
    /// Nanoseconds after `base`. A line without a timestamp is one step after the previous line.
    pub(crate) step: u32,
    pub(crate) source: TimeSource,
    /// How long after `base` a stage's timeout released the entry. Later stages treat the entry as having
    /// arrived that much later when they apply their own timeouts.
    pub(super) delay_nanos: i64,
    /// The generated timestamp that the line was read with, even if a stage has replaced it. For a file, it is
    /// the same when the line is read again.
    pub(super) read_at: Option<Timestamp>,
}

/// Where a timestamp comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TimeSource {
    /// The time of reading.
    Generated,
    /// The log itself.
    #[default]
    Logged,
    /// The receiver spool, which has already given equal lines distinct timestamps.
    Distinct,
    /// A sender that may send the entry again, and relies on deduplication.
    Upstream,
}

impl EntryTime {
    pub(crate) fn new(base: Timestamp, source: TimeSource) -> Self {
        Self {
            base,
            step: 0,
            source,
            delay_nanos: 0,
            read_at: (source == TimeSource::Generated).then_some(base),
        }
    }

    pub(crate) fn timestamp(self) -> Timestamp {
        self.base.saturating_add(i64::from(self.step))
    }

    /// Returns `true` if the log shows that `later` arrived more than `gap` after this time.
    #[inline]
    pub(super) fn is_older_by(self, gap: Duration, later: Self) -> bool {
        if self.source == TimeSource::Generated || later.source == TimeSource::Generated {
            return false;
        }

        let logged_nanos = later.base.saturating_sub(self.base);
        logged_nanos.saturating_add(later.delay_nanos - self.delay_nanos) > nanos(gap)
    }
}

/// A byte range in the source buffer or in the arena.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Span {
    start: u32,
    len: u32,
}

/// Set in `Span::start` if the span points into the arena instead of the source buffer.
const ARENA_BIT: u32 = 1 << 31;

impl Span {
    /// Returns the subrange `from..to`, relative to the start of this span.
    pub(crate) fn slice(self, from: usize, to: usize) -> Self {
        debug_assert!(from <= to && to <= self.len as usize);
        Self { start: self.start + from as u32, len: (to - from) as u32 }
    }
}

/// A value in the extracted map.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Value {
    Null,
    Bool(bool),
    Number(f64),
    /// A string, or a JSON object or array in compact form.
    Text(Span),
}

/// A [`Value`] with its span resolved to bytes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum ValueRef<'e> {
    Null,
    Bool(bool),
    Number(f64),
    Text(&'e [u8]),
}

/// A map slot that is valid only while `generation` equals that of the current line.
#[derive(Clone, Copy, Debug)]
struct Slot<T> {
    generation: u64,
    value: Option<T>,
}

/// Maximum capacity that the arena retains after a long line.
const MAX_RETAINED_ARENA_BYTES: usize = 512 << 10;

/// The approximate memory use of a buffered label or value, apart from its text.
const FIELD_OVERHEAD_BYTES: usize = 64;

/// Buffers that are reused from line to line to avoid allocation.
#[derive(Debug, Default)]
pub(crate) struct Buffers {
    arena: Vec<u8>,
    generation: u64,
    /// The extracted map, indexed by [`NameId`].
    values: Vec<Slot<Value>>,
    /// The slots of `values` that the current line has set.
    extracted: Vec<NameId>,
    /// Changes to the base labels, indexed by [`NameId`]. A valid slot without a value removes the label.
    labels: Vec<Slot<Span>>,
    /// The slots of `labels` that the current line has set.
    changed_labels: Vec<NameId>,
    metadata: Vec<(NameId, Span)>,
}

/// The entry that a pipeline is currently processing.
#[derive(Debug)]
pub(crate) struct Entry<'s> {
    source: &'s [u8],
    /// The initial labels of every line in `source`.
    target: Arc<LabelSet>,
    /// The initial labels of the current entry. These equal `target`, unless `restore` has loaded an
    /// entry that a stage buffered while it was processing the lines of a different target.
    base: Arc<LabelSet>,
    line: Span,
    buffers: Buffers,
    pub(crate) time: EntryTime,
    /// The ranges of the input that the entry was read from.
    pub(crate) extent: Extent,
    /// Whether a `progress` stage has already cut the line at its carriage returns. A second such stage skips
    /// the entry, because the extent can record only one of these cuts.
    pub(super) is_frame: bool,
    /// Whether a carriage return and more text follow the entry in its line.
    pub(super) is_overwritten: bool,
}

impl<'s> Entry<'s> {
    /// Creates an entry for the lines in `source`. Call [`Entry::start_line`] for each line.
    pub(crate) fn new(source: &'s [u8], target: Arc<LabelSet>, buffers: Buffers) -> Self {
        Self {
            source,
            base: target.clone(),
            target,
            line: Span::default(),
            buffers,
            time: EntryTime::new(0, TimeSource::Generated),
            extent: Extent::default(),
            is_frame: false,
            is_overwritten: false,
        }
    }

    /// Returns the buffers for reuse.
    pub(crate) fn into_buffers(mut self) -> Buffers {
        self.buffers.arena.clear();
        self.buffers.arena.shrink_to(MAX_RETAINED_ARENA_BYTES);
        self.buffers
    }

    /// Returns the length of the source buffer in bytes.
    pub(crate) fn source_len(&self) -> usize {
        self.source.len()
    }

    /// Resets the entry to the line at `source[from..to]`.
    pub(crate) fn start_line(&mut self, from: usize, to: usize, time: EntryTime, extent: Extent) {
        self.clear();
        if !Arc::ptr_eq(&self.base, &self.target) {
            self.base = self.target.clone();
        }

        self.line = Span { start: from as u32, len: (to - from) as u32 };
        self.time = time;
        self.extent = extent;
        self.is_frame = false;
        self.is_overwritten = false;
    }

    /// Sets a timestamp that was taken from the log.
    pub(super) fn set_logged_time(&mut self, base: Timestamp, step: u32) {
        let source =
            if self.time.source == TimeSource::Upstream { TimeSource::Upstream } else { TimeSource::Logged };
        self.time = EntryTime { base, step, source, delay_nanos: 0, read_at: self.time.read_at };
    }

    fn clear(&mut self) {
        let buffers = &mut self.buffers;
        buffers.generation += 1;
        buffers.arena.clear();
        buffers.extracted.clear();
        buffers.changed_labels.clear();
        buffers.metadata.clear();
    }

    /// Resolves a span to its bytes.
    pub(crate) fn bytes(&self, span: Span) -> &[u8] {
        let buffer = if span.start & ARENA_BIT == 0 { self.source } else { &self.buffers.arena };
        let start = span.start & !ARENA_BIT;
        &buffer[start as usize..][..span.len as usize]
    }

    /// Copies `bytes` into the arena. The span is valid until the next line.
    pub(crate) fn alloc(&mut self, bytes: &[u8]) -> Span {
        let start = self.buffers.arena.len() as u32 | ARENA_BIT;
        self.buffers.arena.extend_from_slice(bytes);
        Span { start, len: bytes.len() as u32 }
    }

    pub(crate) fn line(&self) -> &[u8] {
        self.bytes(self.line)
    }

    /// Returns `true` if the line is a valid state report, and its target has the label of one.
    pub(crate) fn is_report(&self) -> bool {
        self.base.has_reports && StateReport::parse(self.line()).is_ok()
    }

    pub(crate) fn line_span(&self) -> Span {
        self.line
    }

    pub(crate) fn set_line(&mut self, line: Span) {
        self.line = line;
    }

    // --- Extracted map

    /// Looks up a key in the extracted map, which initially contains the target's labels.
    pub(crate) fn value(&self, name: NameId) -> Option<ValueRef<'_>> {
        match self.buffers.values.get(name.0 as usize) {
            Some(slot) if slot.generation == self.buffers.generation => {
                slot.value.map(|value| self.resolve_value(value))
            }
            _ => self.base.get(name).map(ValueRef::Text),
        }
    }

    fn resolve_value(&self, value: Value) -> ValueRef<'_> {
        match value {
            Value::Null => ValueRef::Null,
            Value::Bool(flag) => ValueRef::Bool(flag),
            Value::Number(number) => ValueRef::Number(number),
            Value::Text(span) => ValueRef::Text(self.bytes(span)),
        }
    }

    /// Returns an extracted value converted to a string, or `None` if it is missing or null.
    pub(crate) fn value_span(&mut self, name: NameId) -> Option<Span> {
        let value = match self.buffers.values.get(name.0 as usize) {
            Some(slot) if slot.generation == self.buffers.generation => slot.value?,
            _ => {
                let base = self.base.clone();
                return base.get(name).map(|value| self.alloc(value));
            }
        };

        match value {
            Value::Null => None,
            Value::Text(span) => Some(span),
            Value::Bool(flag) => Some(self.alloc(if flag { b"true" } else { b"false" })),
            Value::Number(number) => Some(self.alloc(number.to_string().as_bytes())),
        }
    }

    /// Sets a key in the extracted map. `None` removes it.
    pub(crate) fn set_value(&mut self, name: NameId, value: Option<Value>) {
        let Buffers { values, extracted, generation, .. } = &mut self.buffers;
        set_slot(values, extracted, *generation, name, value);
    }

    /// Returns all keys of the extracted map.
    pub(crate) fn value_names(&self) -> impl Iterator<Item = NameId> {
        let base = self.base.pairs.iter().map(|(name, _)| *name);
        let mut names: Vec<NameId> = base.chain(self.buffers.extracted.iter().copied()).collect();
        names.sort_unstable();
        names.dedup();
        names.into_iter().filter(|name| self.value(*name).is_some())
    }

    // --- Labels

    /// Returns the value of a label.
    pub(crate) fn label(&self, name: NameId) -> Option<&[u8]> {
        match self.buffers.labels.get(name.0 as usize) {
            Some(slot) if slot.generation == self.buffers.generation => {
                slot.value.map(|span| self.bytes(span))
            }
            _ => self.base.get(name),
        }
    }

    /// Sets a label. `None` removes it.
    pub(crate) fn set_label(&mut self, name: NameId, value: Option<Span>) {
        let Buffers { labels, changed_labels, generation, .. } = &mut self.buffers;
        set_slot(labels, changed_labels, *generation, name, value);
    }

    /// Returns the labels in arbitrary order.
    pub(crate) fn labels(&self) -> impl Iterator<Item = (NameId, &[u8])> {
        let unchanged = self.base.pairs.iter().filter(|(name, _)| !self.is_label_changed(*name));
        let changed = self.buffers.changed_labels.iter().filter_map(|name| Some((*name, self.label(*name)?)));
        unchanged.map(|(name, value)| (*name, &**value)).chain(changed)
    }

    #[inline]
    fn is_label_changed(&self, name: NameId) -> bool {
        self.buffers
            .labels
            .get(name.0 as usize)
            .is_some_and(|slot| slot.generation == self.buffers.generation)
    }

    /// Replaces `out` with a map key for the labels: the ID of the base label set, followed by the changes.
    pub(crate) fn write_label_key(&self, out: &mut Vec<u8>) {
        out.clear();
        out.extend_from_slice(&self.base.id.to_le_bytes());

        for name in &self.buffers.changed_labels {
            out.extend_from_slice(&name.0.to_le_bytes());
            match self.buffers.labels[name.0 as usize].value {
                Some(span) => {
                    // The length plus one, because 0 marks a removed label.
                    out.extend_from_slice(&(span.len + 1).to_le_bytes());
                    out.extend_from_slice(self.bytes(span));
                }
                None => out.extend_from_slice(&[0; 4]),
            }
        }
    }

    /// Returns a hash of the target's labels, which is the same after a restart.
    pub(crate) fn target_hash(&self) -> u64 {
        self.base.hash
    }

    /// Returns a hash of the labels and of one metadata value, which is the same after a restart.
    pub(super) fn stream_hash(&self, seed: u64, metadata: NameId) -> u64 {
        let changes = self.buffers.changed_labels.iter().map(|name| self.label(*name));
        let values = changes.chain([self.metadata_value(metadata)]);
        values.fold(seed ^ self.base.hash, |hash, value| xxh3_64_with_seed(value.unwrap_or_default(), hash))
    }

    /// Copies the current labels into the extracted map, as Promtail does at the start of a nested pipeline.
    pub(super) fn extract_labels(&mut self) {
        // First undo the stages' writes to keys that are also base labels. Both loops index, as they modify
        // `self`.
        for index in 0..self.buffers.extracted.len() {
            let name = self.buffers.extracted[index];
            if self.base.get(name).is_some() && self.label(name).is_some() {
                let base = self.base.clone();
                let value = base.get(name).map(|value| Value::Text(self.alloc(value)));
                self.set_value(name, value);
            }
        }

        // Then copy the labels that stages have set.
        for index in 0..self.buffers.changed_labels.len() {
            let name = self.buffers.changed_labels[index];
            if let Some(span) = self.buffers.labels[name.0 as usize].value {
                self.set_value(name, Some(Value::Text(span)));
            }
        }
    }

    /// Returns the values that stages have set in the extracted map.
    pub(crate) fn extracted(&self) -> impl Iterator<Item = (NameId, ValueRef<'_>)> {
        self.buffers.extracted.iter().filter_map(|name| Some((*name, self.value(*name)?)))
    }

    // --- Structured metadata

    pub(crate) fn add_metadata(&mut self, name: NameId, value: Span) {
        self.buffers.metadata.push((name, value));
    }

    pub(crate) fn metadata(&self) -> impl ExactSizeIterator<Item = (NameId, &[u8])> {
        self.buffers.metadata.iter().map(|(name, value)| (*name, self.bytes(*value)))
    }

    /// Returns the first structured metadata value with the given name.
    pub(super) fn metadata_value(&self, name: NameId) -> Option<&[u8]> {
        self.metadata().find(|(other, _)| *other == name).map(|(_, value)| value)
    }

    // --- Buffering

    /// Returns an owned copy that a stage can buffer across lines.
    pub(crate) fn to_buffered(&self) -> BufferedEntry {
        let labels = self.buffers.changed_labels.iter();
        let values = self.buffers.extracted.iter();

        BufferedEntry {
            field_bytes: self.field_bytes(),
            line: self.line().to_vec(),
            time: self.time,
            extent: self.extent.clone(),
            is_frame: self.is_frame,
            is_overwritten: self.is_overwritten,
            base: self.base.clone(),
            labels: labels.map(|name| (*name, self.label(*name).map(<[u8]>::to_vec))).collect(),
            values: values.map(|name| (*name, self.value(*name).map(OwnedValue::from_ref))).collect(),
            metadata: self.metadata().map(|(name, value)| (name, value.to_vec())).collect(),
        }
    }

    /// Returns the approximate size of a copy of the extracted values, changed labels and structured metadata.
    fn field_bytes(&self) -> usize {
        let values = self.extracted().map(|(_, value)| match value {
            ValueRef::Text(text) => text.len(),
            _ => 0,
        });
        let labels = self.buffers.changed_labels.iter().filter_map(|name| self.label(*name)).map(<[u8]>::len);
        let metadata = self.metadata().map(|(_, value)| value.len());
        values.chain(labels).chain(metadata).map(|len| FIELD_OVERHEAD_BYTES + len).sum()
    }

    /// Replaces the current entry with a buffered one.
    pub(crate) fn restore(&mut self, buffered: &BufferedEntry) {
        self.clear();
        self.base = buffered.base.clone();
        self.line = self.alloc(&buffered.line);
        self.time = buffered.time;
        self.extent = buffered.extent.clone();
        self.is_frame = buffered.is_frame;
        self.is_overwritten = buffered.is_overwritten;

        for (name, value) in &buffered.labels {
            let value = value.as_ref().map(|value| self.alloc(value));
            self.set_label(*name, value);
        }
        for (name, value) in &buffered.values {
            let value = value.as_ref().map(|value| value.copy_to(self));
            self.set_value(*name, value);
        }
        for (name, value) in &buffered.metadata {
            let value = self.alloc(value);
            self.add_metadata(*name, value);
        }
    }
}

/// An owned entry that a stage buffers until its continuation lines arrive.
#[derive(Clone, Debug)]
pub(crate) struct BufferedEntry {
    pub(crate) line: Vec<u8>,
    pub(crate) time: EntryTime,
    pub(crate) extent: Extent,
    is_frame: bool,
    pub(super) is_overwritten: bool,
    base: Arc<LabelSet>,
    labels: Vec<(NameId, Option<Vec<u8>>)>,
    values: Vec<(NameId, Option<OwnedValue>)>,
    metadata: Vec<(NameId, Vec<u8>)>,
    /// The approximate size of `labels`, `values` and `metadata`.
    field_bytes: usize,
}

impl BufferedEntry {
    /// Returns the approximate memory use in bytes.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + self.line.capacity() + size_of_val(self.extent.ranges()) + self.field_bytes
    }
}

/// A [`Value`] that owns its text.
#[derive(Clone, Debug)]
pub(super) enum OwnedValue {
    Scalar(Value),
    Text(Vec<u8>),
}

impl OwnedValue {
    pub(super) fn copy_to(&self, entry: &mut Entry<'_>) -> Value {
        match self {
            Self::Scalar(value) => *value,
            Self::Text(text) => Value::Text(entry.alloc(text)),
        }
    }

    fn from_ref(value: ValueRef<'_>) -> Self {
        match value {
            ValueRef::Null => Self::Scalar(Value::Null),
            ValueRef::Bool(flag) => Self::Scalar(Value::Bool(flag)),
            ValueRef::Number(number) => Self::Scalar(Value::Number(number)),
            ValueRef::Text(text) => Self::Text(text.to_vec()),
        }
    }
}

/// Sets the slot of `name`, and adds `name` to `used` on its first write in this generation.
fn set_slot<T: Copy>(
    slots: &mut Vec<Slot<T>>,
    used: &mut Vec<NameId>,
    generation: u64,
    name: NameId,
    value: Option<T>,
) {
    let index = name.0 as usize;
    if slots.len() <= index {
        slots.resize(index + 1, Slot { generation: 0, value: None });
    }
    if slots[index].generation != generation {
        used.push(name);
    }
    slots[index] = Slot { generation, value };
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns an entry for the buffer `one two`, set to the line `one` (bytes `0..3`) with timestamp 5.
    fn sample_entry(names: &NameInterner) -> Entry<'static> {
        let base = LabelSet::new(1, names, [("job", "app"), ("zone", "z")]);
        let mut entry = Entry::new(b"one two", Arc::new(base), Buffers::default());
        entry.start_line(0, 3, EntryTime::new(5, TimeSource::Logged), Extent::default());
        entry
    }

    fn sorted_labels(names: &NameInterner, entry: &Entry<'_>) -> Vec<String> {
        let pair = |(name, value)| format!("{}={}", names.resolve(name), String::from_utf8_lossy(value));
        let mut all: Vec<_> = entry.labels().map(pair).collect();
        all.sort();
        all
    }

    #[test]
    fn next_line_resets_labels_and_values() {
        let names = NameInterner::default();
        let job = names.intern("job");
        let zone = names.intern("zone");
        let word = names.intern("word");
        let mut entry = sample_entry(&names);
        let line = entry.line_span();
        entry.set_label(zone, None);
        entry.set_label(word, Some(line));
        entry.set_value(job, Some(Value::Number(1e21)));
        assert_eq!(sorted_labels(&names, &entry), ["job=app", "word=one"]);
        let text = entry.value_span(job).unwrap();
        assert_eq!(entry.bytes(text), b"1000000000000000000000");
        assert_eq!(entry.value(zone), Some(ValueRef::Text(b"z")));

        entry.start_line(4, 7, EntryTime::new(6, TimeSource::Logged), Extent::default());
        assert_eq!(entry.line(), b"two");
        assert_eq!(sorted_labels(&names, &entry), ["job=app", "zone=z"]);
        assert_eq!(entry.value(job), Some(ValueRef::Text(b"app")));
    }

    #[test]
    fn buffered_entry_round_trips() {
        let names = NameInterner::default();
        let zone = names.intern("zone");
        let word = names.intern("word");
        let mut entry = sample_entry(&names);
        let line = entry.line_span();
        entry.set_label(zone, None);
        entry.set_label(word, Some(line));
        entry.set_value(word, Some(Value::Text(line)));
        entry.add_metadata(word, line);
        let mut key = vec![];
        entry.write_label_key(&mut key);
        let buffered = entry.to_buffered();
        entry.start_line(4, 7, EntryTime::new(6, TimeSource::Logged), Extent::default());
        entry.restore(&buffered);
        let mut restored = vec![];
        entry.write_label_key(&mut restored);
        assert_eq!((key, entry.line(), entry.time.base), (restored, &b"one"[..], 5));
        assert_eq!(entry.value(word), Some(ValueRef::Text(b"one")));
        assert_eq!(entry.metadata().next(), Some((word, &b"one"[..])));
    }
}
