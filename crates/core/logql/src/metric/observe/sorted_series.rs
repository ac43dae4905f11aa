//! Finds the series of a whole dictionary with a merge join.
//!
//! Every row group of a block has its own sorted dictionary of a label such as `user`, with mostly the same values. A
//! hash lookup for each would miss the CPU cache, whereas a merge join with the earlier values reads memory in order.
//!
//! A *template* is a label set with one value left blank, such as `{level="info", user=_}`. For each template, the
//! cache keeps a sorted list that maps the values seen so far to their series.

use skald_model::StringInterner;

const MAX_TEMPLATES: usize = 16;
/// The maximum entries per template. A join may scan all of them even if it looks up only a few values.
const MAX_ENTRIES: usize = 1 << 17;

/// Maps a template and a short value for its blank to a series index.
#[derive(Debug, Default)]
pub(super) struct SortedSeries {
    templates: StringInterner,
    /// The entries of each template, sorted by key.
    entries: Vec<Vec<Entry>>,
}

/// Packing reduces the size of an entry from 32 bytes to 20.
#[derive(Clone, Copy, Debug)]
#[repr(C, packed(4))]
struct Entry {
    /// The value, encoded by [`sort_key`].
    key: u128,
    series: u32,
}

/// Looks up values of one template, which should arrive in ascending order. A value that is out of order misses the
/// cache, but still gets the right series. Dropping the join sorts the new entries into the list.
pub(super) struct Join<'a> {
    entries: &'a mut Vec<Entry>,
    /// The length of the sorted prefix of `entries`. This join appends new entries after it.
    sorted_len: usize,
    /// How far the join has advanced through the sorted prefix.
    position: usize,
}

impl SortedSeries {
    /// Starts a join, or returns `None` if there are too many templates.
    pub(super) fn join(&mut self, template: &[u8]) -> Option<Join<'_>> {
        let has_capacity = self.templates.len() < MAX_TEMPLATES;
        let id =
            if has_capacity { self.templates.intern(template) } else { self.templates.find(template)? };
        self.entries.resize_with(self.templates.len(), Vec::new);

        let entries = &mut self.entries[id as usize];
        Some(Join { sorted_len: entries.len(), entries, position: 0 })
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let capacity: usize = self.entries.iter().map(Vec::capacity).sum();
        self.templates.memory_bytes() + capacity * size_of::<Entry>()
    }
}

impl Join<'_> {
    /// Returns the series of `value`, calling `look_up` on a cache miss. Returns `None` if the value is empty or
    /// too long, or if it is missing from a full cache.
    #[inline]
    pub(super) fn series(&mut self, value: &[u8], look_up: impl FnOnce() -> u32) -> Option<u32> {
        let key = sort_key(value)?;
        let sorted = &self.entries[..self.sorted_len];
        self.position += sorted[self.position..].iter().take_while(|entry| key > entry.key).count();
        if let Some(entry) = sorted.get(self.position)
            && key == entry.key
        {
            return Some(entry.series);
        }

        if self.entries.len() == MAX_ENTRIES {
            return None;
        }
        let series = look_up();
        self.entries.push(Entry { key, series });
        Some(series)
    }
}

impl Drop for Join<'_> {
    fn drop(&mut self) {
        if self.entries.len() > self.sorted_len {
            // The stable sort merges the two sorted runs in linear time.
            self.entries.sort_by_key(|entry| entry.key);
            self.entries.dedup_by_key(|entry| entry.key);
        }
    }
}

/// Returns an integer that is unique to `value` and sorts like it: its zero-padded bytes, then its length. Returns `None`
/// if they do not fit.
#[inline]
fn sort_key(value: &[u8]) -> Option<u128> {
    if !(1..size_of::<u128>()).contains(&value.len()) {
        return None;
    }
    let bytes = value.iter().fold(0, |bytes, byte| bytes << 8 | u128::from(*byte));
    let padding_bits = 8 * (size_of::<u128>() - value.len());
    Some(bytes << padding_bits | value.len() as u128)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn agrees_with_hash_lookups(
            batches in prop::collection::vec(("[xy]", prop::collection::vec("(a{13})?[ab\0]{0,3}", 0..30)), 0..8),
        ) {
            let mut cache = SortedSeries::default();
            let mut model = StringInterner::default();
            for (template, mut values) in batches {
                for is_repeated in [false, true] {
                    let mut join = cache.join(template.as_bytes()).unwrap();
                    for value in &values {
                        let expected = model.intern(format!("{template}{value}").as_bytes());
                        let found = join.series(value.as_bytes(), || if is_repeated { u32::MAX } else { expected });
                        prop_assert_eq!(found, (1..16).contains(&value.len()).then_some(expected));
                    }
                    values.sort();
                }
            }
        }
    }
}
