//! Encodes structured metadata as packed labels: sanitizes names, then sorts and deduplicates pairs.
//! Different values whose names collide are [all kept](sanitize_pairs).
//!
//! Packed labels are the flat byte encoding of `skald_model::Labels`. All push decoders share this module.

use std::ops::Range;

use skald_model::label_text::{SentPair, sanitize_name, sanitize_pairs};
use skald_model::labels::pack_pair_bytes;
use skald_model::{Labels, LabelsRef};

use crate::budget::{BudgetExceeded, DecodeBudget};
use crate::utf8;

/// Resolving a collision among up to this many pairs is not worth charging for.
const UNCHARGED_PAIRS: usize = 128;
/// The temporary memory that each pair needs for that. It is never given back, so the budget also bounds the time.
const COLLISION_BYTES_PER_PAIR: usize = 384;

/// Packs the structured metadata of consecutive entries into one buffer.
#[derive(Debug, Default)]
pub(crate) struct MetadataPacker {
    current: Pairs,
    packed: Vec<u8>,
    /// Buffer capacity already deducted from the decode budget, in bytes.
    reserved_bytes: usize,
}

/// Pairs that entries inherit, such as the attributes of an OTLP resource.
#[derive(Debug)]
pub(crate) struct Level<'p> {
    /// Its own pairs and those that it has inherited.
    pub(crate) labels: Labels,
    own: Pairs,
    parent: Option<&'p Level<'p>>,
}

/// The pairs of one entry or level.
#[derive(Clone, Debug, Default)]
struct Pairs {
    text: Vec<u8>,
    ranges: Vec<Pair>,
}

#[derive(Clone, Debug)]
struct Pair {
    name: Range<usize>,
    value: Range<usize>,
    /// The name before it was sanitized.
    spelling: Range<usize>,
}

/// One name has two values.
struct Collision;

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
        let Pairs { text, ranges } = &mut self.current;
        let start = text.len();
        sanitize_name(name, text);
        let name_end = text.len();

        if value.is_ascii() || simdutf8::basic::from_utf8(value).is_ok() {
            text.extend_from_slice(value);
        } else {
            utf8::strip_invalid(value, text);
        }

        let end = text.len();
        if name_end == start || end == name_end {
            text.truncate(start);
            return;
        }

        let mut spelling = start..name_end;
        if text[spelling.clone()] != *name {
            text.extend_from_slice(name);
            spelling = end..text.len();
        }
        ranges.push(Pair { name: start..name_end, value: name_end..end, spelling });
    }

    /// Deducts from `budget` the growth of the buffers since the last call.
    #[inline]
    pub(crate) fn reserve_growth(&mut self, budget: &mut DecodeBudget) -> Result<(), BudgetExceeded> {
        let Pairs { text, ranges } = &self.current;
        let bytes = text.capacity() + ranges.capacity() * size_of::<Pair>() + self.packed.capacity();
        if bytes > self.reserved_bytes {
            // During reallocation, the old and the new buffer coexist. A buffer at least doubles, so the old
            // one is no larger than the growth.
            let growth = bytes - self.reserved_bytes;
            budget.try_reserve(growth + growth.min(bytes / 2))?;
            self.reserved_bytes = bytes;
        }
        Ok(())
    }

    /// Finishes the current entry, packs its pairs, and deducts the memory for them from `budget`.
    #[inline]
    pub(crate) fn finish_entry(&mut self, budget: &mut DecodeBudget) -> Result<MetadataSpan, BudgetExceeded> {
        if self.is_entry_empty() {
            return Ok(MetadataSpan { start: self.packed.len() as u32, len: 0 });
        }
        self.finish_entry_over(None, budget)
    }

    /// Like [`Self::finish_entry`], but includes the pairs of `parent` that the entry does not override.
    pub(crate) fn finish_entry_over(
        &mut self,
        parent: Option<&Level<'_>>,
        budget: &mut DecodeBudget,
    ) -> Result<MetadataSpan, BudgetExceeded> {
        let start = self.packed.len();
        let inherited = parent.map_or(LabelsRef::EMPTY, |parent| parent.labels.as_ref());
        if self.pack_merged(inherited).is_err() {
            self.packed.truncate(start);
            self.pack_colliding(parent, budget)?;
        }

        self.discard_entry();
        self.reserve_growth(budget)?;
        Ok(MetadataSpan::new(start..self.packed.len()))
    }

    /// Packs the current and the inherited pairs without allocating. Stops at a name with two values.
    fn pack_merged(&mut self, inherited: LabelsRef<'_>) -> Result<(), Collision> {
        let Pairs { text, ranges } = &mut self.current;
        let name = |pair: &Pair| &text[pair.name.clone()];
        let value = |pair: &Pair| &text[pair.value.clone()];
        if !ranges.is_sorted_by(|a, b| name(a) < name(b)) {
            ranges.sort_by(|a, b| name(a).cmp(name(b)));
        }

        let mut inherited = inherited.iter_bytes().peekable();
        for (index, pair) in ranges.iter().enumerate() {
            if let Some(next) = ranges.get(index + 1).filter(|next| name(next) == name(pair)) {
                if value(next) != value(pair) {
                    return Err(Collision);
                }
                continue;
            }

            while let Some((other, other_value)) = inherited.next_if(|(other, _)| *other <= name(pair)) {
                if other != name(pair) {
                    pack_pair_bytes(&mut self.packed, other, other_value);
                } else if other_value != value(pair) {
                    return Err(Collision);
                }
            }
            pack_pair_bytes(&mut self.packed, name(pair), value(pair));
        }
        for (name, value) in inherited {
            pack_pair_bytes(&mut self.packed, name, value);
        }
        Ok(())
    }

    /// Packs the current and the inherited pairs, some of which collide, from their spellings.
    #[cold]
    fn pack_colliding(
        &mut self,
        parent: Option<&Level<'_>>,
        budget: &mut DecodeBudget,
    ) -> Result<(), BudgetExceeded> {
        let ancestors = std::iter::successors(parent, |level| level.parent).map(|level| &level.own);
        let levels: Vec<_> = [&self.current].into_iter().chain(ancestors).collect();
        let count: usize = levels.iter().map(|pairs| pairs.ranges.len()).sum();
        budget.try_reserve(count.saturating_sub(UNCHARGED_PAIRS) * COLLISION_BYTES_PER_PAIR)?;

        for (name, value) in sanitize_pairs(levels.into_iter().map(Pairs::as_sent)) {
            pack_pair_bytes(&mut self.packed, &name, value);
        }
        Ok(())
    }

    /// Like [`Self::finish_entry_over`], but moves the pairs into a set, which it deducts from `budget`.
    pub(crate) fn take_entry(
        &mut self,
        parent: Option<&Level<'_>>,
        budget: &mut DecodeBudget,
    ) -> Result<Labels, BudgetExceeded> {
        let start = self.packed.len();
        self.finish_entry_over(parent, budget)?;

        budget.try_reserve(self.packed.len() - start)?;
        let labels = LabelsRef::from_trusted(&self.packed[start..]).to_owned();
        self.packed.truncate(start);
        Ok(labels)
    }

    /// Like [`Self::take_entry`], but returns a level from which later entries can inherit.
    pub(crate) fn take_level<'p>(
        &mut self,
        parent: Option<&'p Level<'p>>,
        budget: &mut DecodeBudget,
    ) -> Result<Level<'p>, BudgetExceeded> {
        budget.try_reserve(self.current.text.len() + size_of_val(&self.current.ranges[..]))?;
        let own = self.current.clone();
        Ok(Level { labels: self.take_entry(parent, budget)?, own, parent })
    }

    /// Removes the pairs of the current entry.
    pub(crate) fn discard_entry(&mut self) {
        self.current.ranges.clear();
        self.current.text.clear();
    }

    /// Returns `true` if the current entry has no pairs.
    pub(crate) fn is_entry_empty(&self) -> bool {
        self.current.ranges.is_empty()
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

impl Pairs {
    fn as_sent(&self) -> Vec<SentPair<'_>> {
        let text = |range: &Range<usize>| &self.text[range.clone()];
        self.ranges.iter().map(|pair| (text(&pair.spelling), text(&pair.value))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pack(pairs: &[(&[u8], &[u8])]) -> String {
        let mut packer = MetadataPacker::default();
        packer.add(b"before", b"1");
        packer.finish_entry(&mut DecodeBudget::default()).unwrap();
        for (n, v) in pairs {
            packer.add(n, v);
        }
        let MetadataSpan { start, len } = packer.finish_entry(&mut DecodeBudget::default()).unwrap();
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
    fn keeps_colliding_values_and_drops_empty_pairs() {
        assert_eq!(pack(&[(b"a", b"1"), (b"b", b"x"), (b"a", b"2")]), r#"{a="2", alt_a="1", b="x"}"#);
        assert_eq!(pack(&[(b"a.b", b"1"), (b"a_b", b"2")]), r#"{a_b="2", alt_a_b="1"}"#);
        assert_eq!(pack(&[(b"a.b", b"1"), (b"a_b", b"1")]), r#"{a_b="1"}"#);
        assert_eq!(pack(&[(b"a", b""), (b"", b"x")]), "{}");
    }

    #[test]
    fn dropped_pairs_take_no_memory() {
        let mut packer = MetadataPacker::default();
        packer.add(b"name", b"");
        assert!(packer.current.text.is_empty());
    }

    #[test]
    fn charges_each_entry_for_a_collision_among_many_pairs() {
        let mut packer = MetadataPacker::default();
        let mut budget = DecodeBudget { remaining_bytes: 2 << 20, ..DecodeBudget::default() };
        for _ in 0..1000 {
            packer.add(b"a", b"1");
        }
        let level = packer.take_level(None, &mut budget).unwrap();

        let override_pair = |_: &u32| {
            packer.add(b"a", b"2");
            packer.finish_entry_over(Some(&level), &mut budget).is_ok()
        };
        assert!((1..10).contains(&(0..100).take_while(override_pair).count()));
    }

    #[test]
    fn strips_invalid_utf8_from_values() {
        assert_eq!(pack(&[(b"a", b"x\xffy\xe2\x82")]), r#"{a="xy"}"#);
    }
}
