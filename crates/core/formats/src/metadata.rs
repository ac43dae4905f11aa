//! Encodes structured metadata as packed labels: sanitizes names, then sorts and deduplicates pairs.
//!
//! Packed labels are the flat byte encoding of `skald_model::Labels`. All push decoders share this module.

use std::ops::Range;

use skald_model::label_text::sanitize_name;
use skald_model::labels::pack_pair_bytes;
use skald_model::{Labels, LabelsRef};

use crate::budget::{BudgetExceeded, DecodeBudget};
use crate::utf8;

const MAX_REPORTED_NAME_BYTES: usize = 100;

/// Packs the structured metadata of consecutive entries into one buffer.
#[derive(Debug, Default)]
pub(crate) struct MetadataPacker {
    /// Names and values of the current entry.
    scratch: Vec<u8>,
    pairs: Vec<Pair>,
    packed: Vec<u8>,
    /// Buffer capacity already deducted from the decode budget, in bytes.
    reserved_bytes: usize,
    /// The first name that had two values in one entry.
    conflict: Option<String>,
}

#[derive(Clone, Debug)]
struct Pair {
    name: Range<usize>,
    value: Range<usize>,
}

/// The position of one entry's pairs in a buffer of packed metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MetadataSpan {
    pub(crate) start: u32,
    pub(crate) len: u32,
}

impl MetadataSpan {
    #[inline]
    pub(crate) fn new(range: Range<usize>) -> Self {
        Self { start: range.start as u32, len: (range.end - range.start) as u32 }
    }
}

impl MetadataPacker {
    /// Creates a packer with capacity for `bytes` of packed pairs, and deducts them from `budget`.
    pub(crate) fn with_capacity(bytes: usize, budget: &mut DecodeBudget) -> Result<Self, BudgetExceeded> {
        budget.try_reserve(bytes)?;
        Ok(Self { packed: Vec::with_capacity(bytes), reserved_bytes: bytes, ..Self::default() })
    }

    /// Adds a pair to the current entry. As in Loki, invalid UTF-8 is stripped from the value. Pairs with an
    /// empty name or value are dropped.
    pub(crate) fn add(&mut self, name: &[u8], value: &[u8]) {
        let start = self.scratch.len();
        sanitize_name(name, &mut self.scratch);
        let name_end = self.scratch.len();

        if value.is_ascii() || simdutf8::basic::from_utf8(value).is_ok() {
            self.scratch.extend_from_slice(value);
        } else {
            utf8::strip_invalid(value, &mut self.scratch);
        }

        let end = self.scratch.len();
        if name_end > start && end > name_end {
            self.pairs.push(Pair { name: start..name_end, value: name_end..end });
        } else {
            self.scratch.truncate(start);
        }
    }

    /// Deducts from `budget` the growth of the buffers since the last call.
    #[inline]
    pub(crate) fn reserve_growth(&mut self, budget: &mut DecodeBudget) -> Result<(), BudgetExceeded> {
        let bytes =
            self.scratch.capacity() + self.pairs.capacity() * size_of::<Pair>() + self.packed.capacity();
        if bytes > self.reserved_bytes {
            // During reallocation, the old and the new buffer coexist. A buffer at least doubles, so the old
            // one is no larger than the growth.
            let growth = bytes - self.reserved_bytes;
            budget.try_reserve(growth + growth.min(bytes / 2))?;
            self.reserved_bytes = bytes;
        }
        Ok(())
    }

    /// Finishes the current entry and packs its pairs. For duplicate names, the last value wins.
    #[inline]
    pub(crate) fn finish_entry(&mut self) -> MetadataSpan {
        if self.is_entry_empty() {
            return MetadataSpan { start: self.packed.len() as u32, len: 0 };
        }
        self.finish_entry_over(LabelsRef::EMPTY)
    }

    /// Like [`Self::finish_entry`], but includes the `inherited` pairs whose names the entry does not have.
    pub(crate) fn finish_entry_over(&mut self, inherited: LabelsRef<'_>) -> MetadataSpan {
        let start = self.packed.len();
        let scratch = &self.scratch;
        let name = |pair: &Pair| &scratch[pair.name.clone()];
        if !self.pairs.is_sorted_by(|a, b| name(a) < name(b)) {
            self.pairs.sort_by(|a, b| name(a).cmp(name(b)));
        }

        // Merge the two sorted lists. The sort is stable, so the last pair of a name is the one added last.
        let mut inherited = inherited.iter_bytes().peekable();
        for (index, pair) in self.pairs.iter().enumerate() {
            if let Some(next) = self.pairs.get(index + 1).filter(|next| name(next) == name(pair)) {
                if self.conflict.is_none() && scratch[pair.value.clone()] != scratch[next.value.clone()] {
                    let start = name(pair).iter().take(MAX_REPORTED_NAME_BYTES);
                    self.conflict = Some(start.copied().map(char::from).collect());
                }
                continue;
            }

            while let Some((other, value)) = inherited.next_if(|(other, _)| *other <= name(pair)) {
                if other != name(pair) {
                    pack_pair_bytes(&mut self.packed, other, value);
                }
            }
            pack_pair_bytes(&mut self.packed, name(pair), &scratch[pair.value.clone()]);
        }
        for (name, value) in inherited {
            pack_pair_bytes(&mut self.packed, name, value);
        }

        self.discard_entry();
        MetadataSpan::new(start..self.packed.len())
    }

    /// Like [`Self::finish_entry_over`], but moves the pairs into a set, which it deducts from `budget`.
    pub(crate) fn take_entry(
        &mut self,
        inherited: LabelsRef<'_>,
        budget: &mut DecodeBudget,
    ) -> Result<Labels, BudgetExceeded> {
        let start = self.packed.len();
        self.finish_entry_over(inherited);
        self.reserve_growth(budget)?;

        budget.try_reserve(self.packed.len() - start)?;
        let labels = LabelsRef::from_trusted(&self.packed[start..]).to_owned();
        self.packed.truncate(start);
        Ok(labels)
    }

    /// Removes the pairs of the current entry.
    pub(crate) fn discard_entry(&mut self) {
        self.pairs.clear();
        self.scratch.clear();
    }

    /// Returns `true` if the current entry has no pairs.
    pub(crate) fn is_entry_empty(&self) -> bool {
        self.pairs.is_empty()
    }

    /// Returns the first name of which a value was dropped for a later one.
    pub(crate) fn conflict(&self) -> Option<&str> {
        self.conflict.as_deref()
    }

    /// Returns all packed pairs.
    pub(crate) fn into_packed(self) -> Vec<u8> {
        self.packed
    }

    /// Returns the number of bytes packed so far.
    pub(crate) fn len(&self) -> usize {
        self.packed.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pack(pairs: &[(&[u8], &[u8])]) -> String {
        let mut packer = MetadataPacker::default();
        packer.add(b"before", b"1");
        packer.finish_entry();
        for (n, v) in pairs {
            packer.add(n, v);
        }
        let MetadataSpan { start, len } = packer.finish_entry();
        let packed = packer.into_packed();
        LabelsRef::try_from_packed(&packed[start as usize..][..len as usize]).unwrap().to_string()
    }

    #[test]
    fn sanitizes_and_sorts_names() {
        assert_eq!(pack(&[]), "{}");
        assert_eq!(
            pack(&[(b"c-d", b"dashed"), (b"a.b", b"dotted"), (b"1x", b"digit")]),
            r#"{a_b="dotted", c_d="dashed", key_1x="digit"}"#
        );
        assert_eq!(pack(&[("größe".as_bytes(), b"1"), (b"b\xff\xfe", b"2")]), r#"{b__="2", gr__e="1"}"#);
        assert_eq!(pack(&[(b"_x", b"1"), (b"__y", b"2")]), r#"{__y="2", _x="1"}"#);
    }

    #[test]
    fn keeps_last_duplicate_and_drops_empty_pairs() {
        assert_eq!(pack(&[(b"a", b"1"), (b"b", b"x"), (b"a", b"2")]), r#"{a="2", b="x"}"#);
        assert_eq!(pack(&[(b"a.b", b"1"), (b"a_b", b"2")]), r#"{a_b="2"}"#);
        assert_eq!(pack(&[(b"a", b""), (b"", b"x")]), "{}");
    }

    #[test]
    fn dropped_pairs_take_no_memory() {
        let mut packer = MetadataPacker::default();
        packer.add(b"name", b"");
        packer.finish_entry();
        assert!(packer.scratch.is_empty());
    }

    #[test]
    fn strips_invalid_utf8_from_values() {
        assert_eq!(pack(&[(b"a", b"x\xffy\xe2\x82")]), r#"{a="xy"}"#);
    }
}
