//! The mutable label set of the entry that a pipeline is processing.
//!
//! Names are interned, so a lookup is an array access. Values are stored in one buffer that is reused across
//! entries. Stream labels are loaded once per stream, and finished label sets are cached, so an entry with a
//! repeated label set allocates nothing. A label is *touched* once the entry's structured metadata or a stage
//! has set or removed it.
//!
//! A lookup tries the entry's `slots` first, and then the stream's `stream_slots`. Both point into the buffer:
//!
//! ```text
//! values:  | stream label values       | metadata and parsed values  |
//!            kept until the next stream  discarded at the next entry
//! ```

use std::sync::Arc;

use rustc_hash::FxHashMap;
use skald_model::label_text::name_char;
use skald_model::labels::pack_pair;
use skald_model::{EntryLabels, Labels, LabelsRef};

/// The label that holds the error type when a stage fails.
pub const ERROR: &str = "__error__";
/// The label that holds the error message when a stage fails.
pub const ERROR_DETAILS: &str = "__error_details__";
/// The suffix for a label whose name collides with an existing label.
pub(crate) const DUPLICATE_SUFFIX: &str = "_extracted";

/// Maximum cached label sets per stream. Reaching a cache limit clears that cache.
const MAX_SETS: usize = 4096;
const MAX_STREAMS: usize = 16_384;
/// Soft limits on interned names. A task resets when it reaches one, so that high-cardinality keys cannot
/// exhaust memory.
const MAX_NAMES: usize = 200_000;
const MAX_NAME_BYTES: usize = 8 << 20;
/// Maximum bytes of cached label sets across all streams.
const MAX_SET_BYTES: usize = 8 << 20;
/// A stream's cache checks its hit rate after this many lookups.
const HIT_RATE_WINDOW: u32 = 1024;
/// Entries that bypass a stream's cache after a window with a low hit rate.
const BYPASSED_ENTRIES: u32 = 16 * 1024;
/// The hit rate is low if there are more than this many misses per hit.
const MAX_MISSES_PER_HIT: u32 = 4;

/// An interned name.
pub(crate) type NameId = u32;

/// The origin of a label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Category {
    Stream,
    Metadata,
    Parsed,
}

/// Maps label names to dense IDs.
#[derive(Debug, Default)]
pub(crate) struct NameInterner {
    ids: FxHashMap<Arc<str>, NameId>,
    names: Vec<Arc<str>>,
    /// The ID of each name with [`DUPLICATE_SUFFIX`] appended, computed lazily.
    suffixed: Vec<Option<NameId>>,
    bytes: usize,
}

impl NameInterner {
    pub(crate) fn intern(&mut self, name: &str) -> NameId {
        if let Some(id) = self.ids.get(name) {
            return *id;
        }
        let name: Arc<str> = name.into();
        let id = self.names.len() as NameId;
        self.names.push(name.clone());
        self.suffixed.push(None);
        self.bytes += name.len();
        self.ids.insert(name, id);
        id
    }

    /// Counts memory held elsewhere, such as a parser's key cache, toward the size limits.
    pub(crate) fn charge_bytes(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    pub(crate) fn name(&self, id: NameId) -> &str {
        &self.names[id as usize]
    }

    pub(crate) fn get(&self, name: &str) -> Option<NameId> {
        self.ids.get(name).copied()
    }

    /// Returns the ID of the name with [`DUPLICATE_SUFFIX`] appended.
    pub(crate) fn suffixed(&mut self, id: NameId) -> NameId {
        if let Some(id) = self.suffixed[id as usize] {
            return id;
        }
        let suffixed_name = format!("{}{DUPLICATE_SUFFIX}", self.name(id));
        let suffixed_id = self.intern(&suffixed_name);
        self.suffixed[id as usize] = Some(suffixed_id);
        suffixed_id
    }

    /// Returns `true` if the interner should be reset after the current entry.
    pub(crate) fn is_over_soft_limit(&self) -> bool {
        self.names.len() >= MAX_NAMES || self.bytes >= MAX_NAME_BYTES
    }

    /// Returns `true` if the names exceed twice the soft limit, so the current entry alone exceeds it.
    pub(crate) fn is_over_hard_limit(&self) -> bool {
        self.bytes > 2 * MAX_NAME_BYTES
    }
}

/// The location of a value in [`EntryState::values`].
#[derive(Clone, Copy, Debug, Default)]
struct BufferRange {
    start: u32,
    len: u32,
}

/// An entry's value for one name. Valid only if `version` equals [`EntryState::entry_version`], so slots need
/// no clearing between entries.
#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    version: u32,
    /// `None` if the label was removed.
    value: Option<LabelValue>,
}

#[derive(Clone, Copy, Debug)]
struct LabelValue {
    category: Category,
    span: BufferRange,
}

/// A stream's value for one name. Valid only if `version` equals [`EntryState::stream_version`].
#[derive(Clone, Copy, Debug, Default)]
struct StreamSlot {
    version: u32,
    span: BufferRange,
}

/// The state that [`EntryState::rollback`] restores.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Savepoint {
    touched_count: usize,
    value_bytes: usize,
}

/// A stream's interned label names and its cache of finished label sets.
#[derive(Debug)]
struct StreamState {
    labels: Labels,
    names: Vec<NameId>,
    /// The stream labels that remained in the last entry where a stage such as `drop` changed them. Later entries with
    /// the same remainder share this buffer, because labels can be long.
    remaining: Option<Labels>,
    /// Finished label sets, keyed by the output of [`EntryState::append_changes`].
    sets: FxHashMap<Box<[u8]>, Arc<EntryLabels>>,
    hits: u32,
    misses: u32,
    /// How many more entries bypass the cache because its hit rate was low.
    bypass_remaining: u32,
}

impl StreamState {
    fn new(labels: Labels, names: Vec<NameId>) -> Self {
        Self {
            labels,
            names,
            remaining: None,
            sets: FxHashMap::default(),
            hits: 0,
            misses: 0,
            bypass_remaining: 0,
        }
    }

    fn get_cached(&mut self, key: &[u8]) -> Option<Arc<EntryLabels>> {
        let cached = self.sets.get(key).cloned();
        if cached.is_some() {
            self.hits += 1;
        } else {
            self.misses += 1;
        }

        if self.hits + self.misses >= HIT_RATE_WINDOW {
            if self.hits * MAX_MISSES_PER_HIT < self.misses {
                self.bypass_remaining = BYPASSED_ENTRIES;
                self.sets.clear();
            }
            self.hits = 0;
            self.misses = 0;
        }
        cached
    }
}

/// The labels and error state of the current entry.
#[derive(Debug, Default)]
pub(crate) struct EntryState {
    pub(crate) names: NameInterner,
    streams: Vec<StreamState>,
    stream_indexes: FxHashMap<Labels, usize>,
    /// The index of the current entry's stream in `streams`.
    current: Option<usize>,
    /// Incremented whenever `streams` is cleared, because stream indexes are then reused.
    epoch: u32,

    /// The stream's label values, indexed by [`NameId`].
    stream_slots: Vec<StreamSlot>,
    stream_version: u32,
    /// The length of the prefix of `values` that holds the stream's values.
    stream_bytes: usize,

    /// The entry's changes to the stream's labels, indexed by [`NameId`].
    slots: Vec<Slot>,
    entry_version: u32,
    /// The labels set or removed for this entry, in order of first change.
    touched: Vec<NameId>,
    values: Vec<u8>,
    /// The maximum length of `values` for this entry; `None` means unlimited.
    max_value_bytes: Option<usize>,
    is_over_budget: bool,
    /// Estimated bytes of the cached label sets of all streams.
    set_bytes: usize,

    error: Option<&'static str>,
    error_details: String,
    /// A reusable buffer for cache keys.
    key: Vec<u8>,
}

impl EntryState {
    /// Resets the state for a new entry of `stream` with `metadata`.
    pub(crate) fn start_entry(&mut self, stream: &Labels, metadata: LabelsRef<'_>) {
        self.enter_stream(stream);

        self.entry_version = self.entry_version.wrapping_add(1);
        if self.entry_version == 0 {
            // The counter wrapped around, so old slots could appear valid. Version 0 is reserved for unused slots.
            self.slots.fill(Slot::default());
            self.entry_version = 1;
        }
        self.touched.clear();
        self.values.truncate(self.stream_bytes);
        self.max_value_bytes = None;
        self.is_over_budget = false;
        self.error = None;
        self.error_details.clear();

        for (name, value) in metadata.iter() {
            let mut id = self.names.intern(name);
            if self.has_stream_label(id) {
                id = self.names.suffixed(id);
            }
            self.set(Category::Metadata, id, value.as_bytes());
        }
    }

    /// Allows stages to add `bytes` of label values to the entry. Values beyond that are discarded, and
    /// [`EntryState::is_over_budget`] returns `true`.
    pub(crate) fn set_value_budget(&mut self, bytes: usize) {
        self.max_value_bytes = Some(self.values.len().saturating_add(bytes));
    }

    /// Marks the entry as over budget if the interned names exceed their hard limit. Returns
    /// [`EntryState::is_over_budget`].
    pub(crate) fn exceeds_name_budget(&mut self) -> bool {
        self.is_over_budget |= self.max_value_bytes.is_some() && self.names.is_over_hard_limit();
        self.is_over_budget
    }

    /// Returns `true` if a label was discarded because the entry exceeded its byte budget.
    pub(crate) fn is_over_budget(&self) -> bool {
        self.is_over_budget
    }

    fn enter_stream(&mut self, stream: &Labels) {
        if let Some(current) = self.current {
            let current_labels = &self.streams[current].labels;
            let is_same_buffer = std::ptr::eq(current_labels.packed(), stream.packed());
            if is_same_buffer || current_labels == stream {
                return;
            }
        }

        let index = self.intern_stream(stream);
        self.load_stream(index);
    }

    /// Returns the index of `stream` in `streams`, adding it if necessary.
    fn intern_stream(&mut self, stream: &Labels) -> usize {
        if self.streams.len() >= MAX_STREAMS || self.names.is_over_soft_limit() {
            self.streams.clear();
            self.stream_indexes.clear();
            self.set_bytes = 0;
            self.epoch += 1;
        }
        if let Some(index) = self.stream_indexes.get(stream) {
            return *index;
        }

        let index = self.streams.len();
        let names = stream.iter().map(|(name, _)| self.names.intern(name)).collect();
        self.streams.push(StreamState::new(stream.clone(), names));
        self.stream_indexes.insert(stream.clone(), index);
        index
    }

    /// Makes the stream at `index` the current one, and copies its values to the start of `values`.
    fn load_stream(&mut self, index: usize) {
        self.current = Some(index);
        self.stream_version = self.stream_version.wrapping_add(1);
        if self.stream_version == 0 {
            self.stream_slots.fill(StreamSlot::default());
            self.stream_version = 1;
        }

        self.values.clear();
        let state = &self.streams[index];
        for (id, (_, value)) in state.names.iter().zip(state.labels.iter()) {
            let span = BufferRange { start: self.values.len() as u32, len: value.len() as u32 };
            self.values.extend_from_slice(value.as_bytes());
            let name_index = *id as usize;
            if self.stream_slots.len() <= name_index {
                self.stream_slots.resize(name_index + 1, StreamSlot::default());
            }
            self.stream_slots[name_index] = StreamSlot { version: self.stream_version, span };
        }
        self.stream_bytes = self.values.len();
    }

    /// Returns an empty state with the next `epoch` number, so that its cache keys differ from this state's.
    pub(crate) fn next_epoch(&self) -> Self {
        Self { epoch: self.epoch + 1, ..Self::default() }
    }

    /// Returns `true` if so many names are interned that the task should be reset.
    pub(crate) fn should_reset(&self) -> bool {
        self.names.is_over_soft_limit()
    }

    /// Returns `true` if the stored stream has this label, even if a stage has removed it.
    pub(crate) fn has_stream_label(&self, id: NameId) -> bool {
        self.stream_slot(id).is_some()
    }

    #[inline]
    fn stream_slot(&self, id: NameId) -> Option<&StreamSlot> {
        self.stream_slots.get(id as usize).filter(|slot| slot.version == self.stream_version)
    }

    fn slot(&self, id: NameId) -> Option<&Slot> {
        self.slots.get(id as usize).filter(|s| s.version == self.entry_version)
    }

    fn lookup(&self, id: NameId) -> Option<LabelValue> {
        match self.slot(id) {
            Some(slot) => slot.value,
            None => {
                self.stream_slot(id).map(|slot| LabelValue { category: Category::Stream, span: slot.span })
            }
        }
    }

    fn value_str(&self, span: BufferRange) -> &str {
        // Values are validated as UTF-8 when they are set.
        str::from_utf8(&self.values[span.start as usize..][..span.len as usize]).unwrap_or_default()
    }

    /// Returns the value of a label.
    pub(crate) fn get(&self, id: NameId) -> Option<&str> {
        self.lookup(id).map(|value| self.value_str(value.span))
    }

    /// Returns the origin of a label.
    pub(crate) fn category(&self, id: NameId) -> Option<Category> {
        self.lookup(id).map(|value| value.category)
    }

    /// Returns the value of a label by name. Does not cover the error labels.
    pub(crate) fn get_by_name(&self, name: &str) -> Option<&str> {
        self.names.get(name).and_then(|id| self.get(id))
    }

    /// Sets or overwrites a label. Invalid UTF-8 is replaced with U+FFFD.
    pub(crate) fn set(&mut self, category: Category, id: NameId, value: &[u8]) {
        if self.max_value_bytes.is_some_and(|max| self.values.len() + value.len() > max) {
            self.is_over_budget = true;
            return;
        }

        let start = self.values.len() as u32;
        match str::from_utf8(value) {
            Ok(_) => self.values.extend_from_slice(value),
            Err(_) => self.values.extend_from_slice(String::from_utf8_lossy(value).as_bytes()),
        }
        let span = BufferRange { start, len: self.values.len() as u32 - start };
        self.put(id, Some(LabelValue { category, span }));
    }

    /// Moves the value of `from` to `to`, which becomes a parsed label.
    pub(crate) fn rename(&mut self, from: NameId, to: NameId) {
        if let Some(value) = self.lookup(from) {
            self.put(to, Some(LabelValue { category: Category::Parsed, ..value }));
            self.put(from, None);
        }
    }

    /// Returns `true` if the entry's metadata or a stage has set or removed this label.
    pub(crate) fn is_touched(&self, id: NameId) -> bool {
        self.slot(id).is_some()
    }

    /// Returns a savepoint for [`EntryState::rollback`].
    pub(crate) fn savepoint(&self) -> Savepoint {
        Savepoint { touched_count: self.touched.len(), value_bytes: self.values.len() }
    }

    /// Undoes all changes since `savepoint`. At the savepoint, the entry must have had no error, and the labels
    /// changed since must have been untouched.
    pub(crate) fn rollback(&mut self, savepoint: Savepoint) {
        for id in self.touched.drain(savepoint.touched_count..) {
            self.slots[id as usize] = Slot::default();
        }
        self.values.truncate(savepoint.value_bytes);
        self.error = None;
        self.error_details.clear();
    }

    /// Returns the number of labels set or removed for this entry.
    pub(crate) fn touched_count(&self) -> usize {
        self.touched.len()
    }

    /// Removes all touched labels except the first `count`.
    pub(crate) fn remove_touched_since(&mut self, count: usize) {
        for i in count..self.touched.len() {
            self.put(self.touched[i], None);
        }
    }

    /// Removes a label.
    pub(crate) fn remove(&mut self, id: NameId) {
        self.put(id, None);
    }

    fn put(&mut self, id: NameId, value: Option<LabelValue>) {
        let index = id as usize;
        if self.slots.len() <= index {
            self.slots.resize(index + 1, Slot::default());
        }
        let slot = &mut self.slots[index];
        if slot.version != self.entry_version {
            slot.version = self.entry_version;
            self.touched.push(id);
        }
        slot.value = value;
    }

    /// Returns the name under which a parser stores a key. It is suffixed if it collides with a stream label
    /// or structured metadata.
    pub(crate) fn parsed_name(&mut self, id: NameId) -> NameId {
        if self.has_stream_label(id) || self.category(id) == Some(Category::Metadata) {
            self.names.suffixed(id)
        } else {
            id
        }
    }

    /// Returns `true` if an earlier key or stage has already extracted this label.
    pub(crate) fn is_parsed(&self, id: NameId) -> bool {
        self.slot(id).and_then(|slot| slot.value).is_some_and(|value| value.category == Category::Parsed)
    }

    /// Records a stage failure. Keeps the previous details if `details` is `None`.
    pub(crate) fn set_error(&mut self, error: &'static str, details: Option<&str>) {
        self.error = Some(error);
        if let Some(details) = details {
            self.error_details.clear();
            self.error_details.push_str(details);
        }
    }

    pub(crate) fn error(&self) -> &'static str {
        self.error.unwrap_or_default()
    }

    pub(crate) fn error_details(&self) -> &str {
        &self.error_details
    }

    /// Returns the value of `__error_details__` in the result. As in Loki, it is hidden if the entry has no
    /// error and no touched labels.
    fn visible_details(&self) -> &str {
        if self.error.is_none() && self.touched.is_empty() { "" } else { &self.error_details }
    }

    pub(crate) fn has_error(&self) -> bool {
        self.error.is_some()
    }

    pub(crate) fn clear_error(&mut self) {
        self.error = None;
    }

    pub(crate) fn clear_error_details(&mut self) {
        self.error_details.clear();
    }

    /// Returns the IDs of all present labels, unsorted, starting with the untouched stream labels.
    pub(crate) fn label_ids(&self) -> impl Iterator<Item = NameId> + '_ {
        let stream_ids = self.current.map_or(&[][..], |c| &self.streams[c].names[..]);
        let untouched = stream_ids.iter().copied().filter(|id| self.slot(*id).is_none());
        let set = self.touched.iter().copied();
        untouched.chain(set.filter(|id| self.slot(*id).is_some_and(|s| s.value.is_some())))
    }

    /// Returns all labels, including the error labels, unsorted.
    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.pairs_with(self.error(), self.visible_details())
    }

    /// Returns all labels as exposed to templates, unsorted.
    pub(crate) fn template_pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.pairs_with(self.error(), self.error_details())
    }

    fn pairs_with<'s>(
        &'s self,
        error: &'s str,
        details: &'s str,
    ) -> impl Iterator<Item = (&'s str, &'s str)> {
        let labels = self.label_ids().map(|id| (self.names.name(id), self.get(id).unwrap_or_default()));
        labels.chain([(ERROR, error), (ERROR_DETAILS, details)].into_iter().filter(|(_, v)| !v.is_empty()))
    }

    /// Appends a cache key for the entry's labels. Equal keys imply equal labels.
    pub(crate) fn append_cache_key(&self, key: &mut Vec<u8>) {
        key.extend_from_slice(&self.epoch.to_le_bytes());
        key.extend_from_slice(&(self.current.unwrap_or(usize::MAX) as u32).to_le_bytes());
        self.append_changes(key);
    }

    /// Appends an encoding of the changes to the stream's labels, which identifies a label set in its stream.
    /// The byte 0xff is neither a category nor valid UTF-8, and `u32::MAX` is not a name ID, so both serve as
    /// markers.
    fn append_changes(&self, key: &mut Vec<u8>) {
        for id in &self.touched {
            let slot = self.slots[*id as usize];
            key.extend_from_slice(&id.to_le_bytes());
            match slot.value {
                None => key.push(0xff),
                Some(LabelValue { category, span }) => {
                    key.push(category as u8);
                    key.extend_from_slice(&span.len.to_le_bytes());
                    key.extend_from_slice(&self.values[span.start as usize..][..span.len as usize]);
                }
            }
        }

        let details = self.visible_details();
        if self.error.is_some() || !details.is_empty() {
            key.extend_from_slice(&u32::MAX.to_le_bytes());
            key.extend_from_slice(self.error().as_bytes());
            key.push(0xff);
            key.extend_from_slice(details.as_bytes());
        }
    }

    /// Returns the entry's final labels, from the cache if possible.
    pub(crate) fn finish(&mut self) -> Arc<EntryLabels> {
        let Some(current) = self.current else { return Arc::new(self.build()) };
        if self.streams[current].bypass_remaining > 0 {
            self.streams[current].bypass_remaining -= 1;
            return Arc::new(self.build());
        }

        let mut key = std::mem::take(&mut self.key);
        key.clear();
        self.append_changes(&mut key);
        let cached = self.streams[current].get_cached(&key);
        let labels = cached.unwrap_or_else(|| self.build_and_cache(current, &key));
        self.key = key;
        labels
    }

    fn build_and_cache(&mut self, stream: usize, key: &[u8]) -> Arc<EntryLabels> {
        let labels = Arc::new(self.build());

        // The labels take about as much memory as their key.
        let bytes = 2 * key.len();
        self.set_bytes += bytes;
        if self.set_bytes >= MAX_SET_BYTES {
            for stream in &mut self.streams {
                stream.sets = FxHashMap::default();
            }
            self.set_bytes = bytes;
        }

        let sets = &mut self.streams[stream].sets;
        if sets.len() >= MAX_SETS {
            sets.clear();
        }
        sets.insert(key.into(), labels.clone());
        labels
    }

    fn build(&mut self) -> EntryLabels {
        // Stream labels are usually unchanged, in which case the result shares their buffer.
        let unchanged_stream = self.unchanged_stream();
        let mut groups = match unchanged_stream {
            Some(_) => self.group_by_category(self.touched.iter().copied()),
            None => self.group_by_category(self.label_ids()),
        };
        for (name, value) in [(ERROR, self.error()), (ERROR_DETAILS, self.visible_details())] {
            if !value.is_empty() {
                groups[Category::Parsed as usize].push((name, value));
            }
        }

        let [stream, structured_metadata, parsed] = groups.map(pack);
        let stream = unchanged_stream.cloned().unwrap_or_else(|| self.share_remaining(stream));
        EntryLabels { stream, structured_metadata, parsed }
    }

    /// Returns the stream's labels, unless one of them is touched.
    fn unchanged_stream(&self) -> Option<&Labels> {
        if self.touched.iter().any(|id| self.has_stream_label(*id)) {
            return None;
        }
        Some(&self.streams[self.current?].labels)
    }

    /// Returns the names and values of the present labels among `ids`, indexed by [`Category`].
    #[inline]
    fn group_by_category(&self, ids: impl Iterator<Item = NameId>) -> [Vec<(&str, &str)>; 3] {
        let mut groups: [Vec<_>; 3] = Default::default();
        for id in ids {
            if let Some(LabelValue { category, span }) = self.lookup(id) {
                groups[category as usize].push((self.names.name(id), self.value_str(span)));
            }
        }
        groups
    }

    /// Returns the previous entry's buffer if it has the same stream `labels`.
    fn share_remaining(&mut self, labels: Labels) -> Labels {
        let Some(current) = self.current else { return labels };
        let remaining = &mut self.streams[current].remaining;
        remaining.take_if(|previous| *previous != labels);
        remaining.get_or_insert(labels).clone()
    }
}

/// Packs pairs into a label set. Keeps empty values, as Loki's responses do.
pub(crate) fn pack(mut pairs: Vec<(&str, &str)>) -> Labels {
    pairs.sort_unstable();
    // Allow two bytes for each of a pair's two length prefixes.
    let mut out = Vec::with_capacity(pairs.iter().map(|(n, v)| n.len() + v.len() + 4).sum());
    for (name, value) in pairs {
        pack_pair(&mut out, name, value);
    }
    LabelsRef::from_trusted(&out).to_owned()
}

/// Converts a key to a label name with [`name_char`]. A leading digit is prefixed with `_`.
pub(crate) fn sanitize(key: &str) -> String {
    let key = key.trim();
    let mut out = String::with_capacity(key.len() + 1);
    if key.starts_with(|c: char| c.is_ascii_digit()) {
        out.push('_');
    }
    out.extend(key.chars().map(name_char));
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_label_sets_and_separates_categories() {
        let mut state = EntryState::default();
        let stream = Labels::from_pairs([("app", "a"), ("pod", "p")]);
        let metadata = Labels::from_pairs([("pod", "m"), ("trace", "t")]);
        let mut run = |value: &str| {
            state.start_entry(&stream, metadata.as_ref());
            let id = state.names.intern("app");
            let id = state.parsed_name(id);
            state.set(Category::Parsed, id, value.as_bytes());
            state.finish()
        };
        let a = run("x");
        let b = run("x");
        let c = run("y");
        assert!(Arc::ptr_eq(&a, &b) && !Arc::ptr_eq(&a, &c));
        assert_eq!(a.stream, stream);
        assert_eq!(a.structured_metadata.to_string(), r#"{pod_extracted="m", trace="t"}"#);
        assert_eq!(a.parsed.to_string(), r#"{app_extracted="x"}"#);
    }

    #[test]
    fn label_removal_affects_only_current_entry() {
        let mut state = EntryState::default();
        let stream = Labels::from_pairs([("app", "a")]);
        state.start_entry(&stream, LabelsRef::EMPTY);
        let id = state.names.intern("app");
        state.remove(id);
        assert_eq!(state.get(id), None);
        assert!(state.has_stream_label(id) && state.finish().stream.is_empty());
        state.start_entry(&stream, LabelsRef::EMPTY);
        assert_eq!(state.get(id), Some("a"));
    }
}
