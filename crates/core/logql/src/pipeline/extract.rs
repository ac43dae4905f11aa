//! Label extraction: the sink that receives a parser's output and applies the pushed-down projection and
//! filters.
//!
//! The projection lists the *required* labels, which later stages read. The parser stops early once it has found all
//! of them, or once a value fails a filter that would drop the entry later anyway.

use super::ParserHints;
use super::json_scan::{Kind, ScanError};
use super::keys::{Key, label_name};
use super::labels::{Category, DUPLICATE_SUFFIX, ERROR, ERROR_DETAILS, EntryState, NameId};

/// The reason a parser stops before the end of the line.
#[derive(Clone, Copy)]
pub(super) enum Stop {
    Error(ScanError),
    /// A pushed-down filter failed.
    Drop,
    /// The sink needs no more labels.
    Complete,
}

impl From<ScanError> for Stop {
    fn from(e: ScanError) -> Self {
        Stop::Error(e)
    }
}

/// Receives the labels that the `json` and `logfmt` parsers extract.
pub(super) trait LabelSink {
    /// Resolves a key that is not in the key cache yet. `prefix` is the label name of the enclosing object.
    fn resolve_key(&mut self, prefix: Option<NameId>, raw: &[u8]) -> Key;

    /// Sees each JSON value and its key before the value is parsed. `text` is empty for an object.
    fn inspect_json_value(&mut self, _key: Option<NameId>, _kind: Kind, _text: &[u8]) {}

    /// Sees a logfmt key that is skipped because it has no value. Returns `true` to also see the others before the next value.
    fn inspect_empty_key(&mut self, _raw: &[u8]) -> bool {
        false
    }

    /// Returns the label to store the key `name` in, or `None` if it is not required or already extracted.
    fn target_label(&mut self, name: NameId) -> Option<NameId>;

    /// Sets a label returned by [`LabelSink::target_label`]. An error stops the parser.
    fn set(&mut self, label: NameId, value: &[u8]) -> Result<(), Stop>;

    /// Returns the number of labels that have been touched so far.
    fn touched_count(&self) -> usize;

    /// Removes all touched labels except the first `count`.
    fn remove_touched_since(&mut self, count: usize);
}

/// A [`LabelSink`] that writes the required labels to an [`EntryState`].
pub(super) struct Extractor<'a> {
    pub(super) state: &'a mut EntryState,
    hints: &'a ParserHints,
    /// The number of required labels that are still missing; `usize::MAX` if all labels are required.
    missing: usize,
}

impl<'a> Extractor<'a> {
    pub(super) fn new(state: &'a mut EntryState, hints: &'a ParserHints) -> Self {
        let missing = match &hints.required {
            None => usize::MAX,
            Some(required) => required.iter().filter(|id| is_missing(state, **id)).count(),
        };
        Self { state, hints, missing }
    }

    /// Returns `true` if all required labels are present.
    pub(super) fn is_complete(&self) -> bool {
        self.missing == 0
    }

    /// Returns `true` if a pushed-down filter rejects the value of this label.
    fn is_rejected(&self, id: NameId) -> bool {
        let mut filters = self.hints.filters.iter().filter(|(label, _)| *label == id);
        filters.any(|(_, filter)| self.state.get(id).is_some_and(|value| filter.rejects_value(value)))
    }
}

/// Returns `true` if a parser may still supply the label `id`.
#[inline]
fn is_missing(state: &EntryState, id: NameId) -> bool {
    match state.category(id) {
        None => true,
        Some(Category::Parsed) => false,
        // If the key `a` collides with a stream label or metadata, the parser stores it as `a_extracted`, which
        // overwrites any stream label or metadata of that name.
        Some(Category::Stream | Category::Metadata) => state.names.name(id).ends_with(DUPLICATE_SUFFIX),
    }
}

impl LabelSink for Extractor<'_> {
    fn resolve_key(&mut self, prefix: Option<NameId>, raw: &[u8]) -> Key {
        // Nested keys repeat their parents' names, so flattened names can be far larger than the line.
        if self.state.exceeds_name_budget() {
            return Key::IGNORED;
        }

        let names = &mut self.state.names;
        names.charge_bytes(raw.len());
        let Some(name) = label_name(prefix.map(|id| names.name(id)), raw) else { return Key::IGNORED };
        let id = names.intern(&name);
        let Some(required) = &self.hints.required else {
            return Key { name: Some(id), object: None, needs_value: true, needs_children: true };
        };

        let suffixed = names.suffixed(id);
        let needs_value = required.contains(&id) || required.contains(&suffixed);
        // Skip a nested object unless its name is a prefix of a required label.
        let child_prefix = format!("{name}_");
        let needs_children = required.iter().any(|id| names.name(*id).starts_with(&child_prefix));
        Key { name: Some(id), object: None, needs_value, needs_children }
    }

    fn target_label(&mut self, name: NameId) -> Option<NameId> {
        let id = self.state.parsed_name(name);
        let is_required = self.hints.required.as_ref().is_none_or(|required| required.contains(&id));
        (is_required && !self.state.is_parsed(id)).then_some(id)
    }

    fn set(&mut self, id: NameId, value: &[u8]) -> Result<(), Stop> {
        self.state.set(Category::Parsed, id, value);
        if self.is_rejected(id) {
            return Err(Stop::Drop);
        }

        // A query that reads an error label needs the whole line checked for syntax errors. A key that happens to
        // be named `__error__` must therefore not count as found, or the parser could stop early.
        if self.hints.required.is_some() && ![ERROR, ERROR_DETAILS].contains(&self.state.names.name(id)) {
            self.missing = self.missing.saturating_sub(1);
            if self.missing == 0 {
                return Err(Stop::Complete);
            }
        }
        Ok(())
    }

    fn touched_count(&self) -> usize {
        self.state.touched_count()
    }

    fn remove_touched_since(&mut self, count: usize) {
        self.state.remove_touched_since(count);
    }
}
