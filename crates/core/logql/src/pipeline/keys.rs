//! Caches the mapping from JSON and logfmt keys to label names.
//!
//! The cache is a tree with one table of keys per nested object. For `{"a":{"b":1}}`, object 0 maps the key `a` to the
//! label `a` and to object 1, which maps the key `b` to the label `a_b`. Logfmt uses only object 0.

use skald_model::label_text::name_char;
use skald_model::line_fields::PATH_TERMINATOR;
use skald_model::{FieldLookup, FieldRef, StringInterner};

use super::labels::{NameId, sanitize};
use super::path::Step;

/// The index of the outermost object in a [`KeyCache`].
pub(super) const TOP_LEVEL: u32 = 0;

/// A resolved key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Key {
    /// The label name; `None` if the key is empty after sanitizing.
    pub(super) name: Option<NameId>,
    /// The nested object's index in the [`KeyCache`], once the key has had an object value.
    pub(super) object: Option<u32>,
    /// Whether the key's own label may be required.
    pub(super) needs_value: bool,
    /// Whether a label nested under the key may be required.
    pub(super) needs_children: bool,
}

impl Key {
    /// A key that yields no label.
    pub(super) const IGNORED: Self =
        Self { name: None, object: None, needs_value: false, needs_children: false };
}

/// Returns the label name for a key, or `None` if the key is empty after sanitizing. A nested key is joined
/// to `prefix` with `_`.
pub(super) fn label_name(prefix: Option<&str>, raw: &[u8]) -> Option<String> {
    let key = String::from_utf8_lossy(raw);
    let key = key.trim();
    if key.is_empty() {
        return None;
    }

    let Some(prefix) = prefix else { return Some(sanitize(key)) };
    let mut name = format!("{prefix}_");
    name.extend(key.chars().map(name_char));
    Some(name)
}

/// Returns the field that the `json` stage extracts from the value at `path`, if it extracts one.
pub(super) fn json_path_field(path: &[Step]) -> Option<FieldRef> {
    let mut name = None;
    let mut json_path = String::new();
    for step in path {
        let Step::Key(key) = step else { return None };
        if key.contains(PATH_TERMINATOR) {
            return None;
        }
        name = Some(label_name(name.as_deref(), key.as_bytes())?);
        json_path.push_str(key);
        json_path.push(PATH_TERMINATOR);
    }
    Some(FieldRef { name: name?, lookup: FieldLookup::JsonPath(json_path) })
}

/// A per-parser cache, so that each distinct key is resolved only once.
#[derive(Debug, Default)]
pub(super) struct KeyCache {
    /// The keys of each object, starting with [`TOP_LEVEL`].
    objects: Vec<ObjectKeys>,
}

/// The keys of one object.
#[derive(Debug, Default)]
struct ObjectKeys {
    interner: StringInterner,
    /// The resolved keys, indexed by interned key ID.
    resolved: Vec<Key>,
    /// The key ID last seen at each position. Lines with the same layout skip the hash lookup.
    last_order: Vec<u32>,
}

/// A key in a [`KeyCache`].
pub(super) struct CachedKey {
    /// Identifies the key within its object.
    pub(super) id: u32,
    pub(super) key: Key,
}

impl KeyCache {
    /// Returns the ID and resolution of the key `raw` at `position` in `object`. Calls `resolve` on a miss.
    #[inline]
    pub(super) fn get_or_resolve(
        &mut self,
        object: u32,
        position: usize,
        raw: &[u8],
        resolve: impl FnOnce() -> Key,
    ) -> CachedKey {
        let index = object as usize;
        if self.objects.len() <= index {
            self.objects.resize_with(index + 1, ObjectKeys::default);
        }
        let ObjectKeys { interner, resolved, last_order } = &mut self.objects[index];

        if let Some(key_id) = last_order.get(position)
            && interner.get(*key_id) == raw
        {
            return CachedKey { id: *key_id, key: resolved[*key_id as usize] };
        }

        let key_id = interner.intern(raw);
        if interner.len() > resolved.len() {
            resolved.push(resolve());
        }
        match last_order.get_mut(position) {
            Some(last) => *last = key_id,
            None => last_order.push(key_id),
        }
        CachedKey { id: key_id, key: resolved[key_id as usize] }
    }

    /// Returns the index of the object nested under a key of `object`, allocating it on first use.
    pub(super) fn child_object(&mut self, object: u32, key_id: u32) -> u32 {
        let next = self.objects.len() as u32;
        let key = &mut self.objects[object as usize].resolved[key_id as usize];
        let child = *key.object.get_or_insert(next);
        if child == next {
            self.objects.push(ObjectKeys::default());
        }
        child
    }
}
