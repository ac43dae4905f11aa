//! Label sets, packed into a single allocation.
//!
//! The packed form is `varint(len) name varint(len) value` for each pair, sorted by name. Names are unique
//! and values are non-empty. Stream labels and structured metadata both use this form, in memory, in batches
//! and in the WAL.

use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use xxhash_rust::xxh3::Xxh3;

use crate::tenant::TenantId;
use crate::varint::{get_varint, put_length_prefixed};

/// The label that tells apart the shards of a stream, which are one stream to a reader.
pub const SHARD_LABEL: &str = "__stream_shard__";

/// Room for the two length prefixes of a pair, for preallocation.
const PAIR_OVERHEAD_BYTES: usize = 4;

/// A stream's 64-bit ID: the XXH3 hash of its tenant and labels.
///
/// IDs can collide, so indexes also compare the labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

impl StreamId {
    /// Computes the ID of the stream with this tenant and these labels.
    pub fn new(tenant: &TenantId, labels: LabelsRef<'_>) -> Self {
        let mut hasher = Xxh3::new();
        hasher.update(tenant.as_str().as_bytes());
        // A separator that cannot occur in a tenant ID.
        hasher.update(&[0xff]);
        hasher.update(labels.0);
        StreamId(hasher.digest())
    }
}

/// An immutable label set, sorted by name. Cloning is cheap.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Labels(Arc<[u8]>);

/// A borrowed label set in packed form.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct LabelsRef<'a>(&'a [u8]);

impl Labels {
    /// Returns the empty set.
    pub fn empty() -> Self {
        Self(Arc::from(&[][..]))
    }

    /// Builds a set from `pairs`. The last value of a repeated name wins, and empty values are dropped.
    pub fn from_pairs<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let mut pairs: Vec<_> = pairs.into_iter().collect();
        // The sort is stable, so values of the same name stay in their order.
        pairs.sort_by_key(|(name, _)| *name);

        let capacity = pairs.iter().map(|(name, value)| name.len() + value.len() + PAIR_OVERHEAD_BYTES).sum();
        let mut packed = Vec::with_capacity(capacity);
        for (name, value) in pairs.chunk_by(|a, b| a.0 == b.0).filter_map(<[_]>::last) {
            if !value.is_empty() {
                pack_pair(&mut packed, name, value);
            }
        }
        Self(Arc::from(packed))
    }

    /// Copies a set from the form returned by [`Labels::packed`]. Returns `None` if `bytes` is malformed.
    pub fn from_packed(bytes: &[u8]) -> Option<Self> {
        LabelsRef::try_from_packed(bytes).map(LabelsRef::to_owned)
    }

    /// Returns the packed form.
    pub fn packed(&self) -> &[u8] {
        &self.0
    }

    /// Returns a borrowed view.
    pub fn as_ref(&self) -> LabelsRef<'_> {
        LabelsRef(&self.0)
    }

    /// Returns the value of the label `name`, if present.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.as_ref().get(name)
    }

    /// Iterates over the pairs in name order.
    pub fn iter(&self) -> Iter<'_> {
        self.as_ref().iter()
    }

    /// Returns the number of labels.
    pub fn len(&self) -> usize {
        self.as_ref().iter_bytes().count()
    }

    /// Returns `true` if the set has no labels.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<'a> LabelsRef<'a> {
    /// The empty set.
    pub const EMPTY: LabelsRef<'static> = LabelsRef(&[]);

    /// Borrows `bytes` as a packed set. Returns `None` if a length is out of bounds or a string is not UTF-8.
    /// Name order is not validated.
    pub fn try_from_packed(bytes: &'a [u8]) -> Option<Self> {
        let is_ascii = bytes.is_ascii();
        let mut rest = bytes;
        while !rest.is_empty() {
            let (name, after) = split_str(rest)?;
            let (value, after) = split_str(after)?;
            if !is_ascii {
                str::from_utf8(name).ok()?;
                str::from_utf8(value).ok()?;
            }
            rest = after;
        }
        Some(Self(bytes))
    }

    /// Borrows `bytes` without validation. They should come from [`pack_pair`] or have been validated
    /// earlier. Malformed input yields fewer pairs but never panics.
    pub fn from_trusted(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Returns the packed bytes.
    pub fn packed(self) -> &'a [u8] {
        self.0
    }

    /// Returns an owned copy.
    pub fn to_owned(self) -> Labels {
        Labels(Arc::from(self.0))
    }

    /// Returns the value of the label `name`, if present.
    pub fn get(self, name: &str) -> Option<&'a str> {
        let (_, value) = self.iter_bytes().find(|(found, _)| *found == name.as_bytes())?;
        str::from_utf8(value).ok()
    }

    /// Divides the set into the labels whose names sort before `name`, and the others.
    pub fn split_at_name(self, name: &str) -> (Self, Self) {
        let mut rest = self.0;
        while let Some((found, after)) = split_str(rest)
            && let Some((_, after)) = split_str(after)
            && found < name.as_bytes()
        {
            rest = after;
        }
        (Self(&self.0[..self.0.len() - rest.len()]), Self(rest))
    }

    /// Iterates over the pairs in name order.
    pub fn iter(self) -> Iter<'a> {
        Iter(self.0)
    }

    /// Like [`Self::iter`], but faster, because it does not validate UTF-8.
    #[inline]
    pub fn iter_bytes(self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let (name, after) = split_str(rest)?;
            let (value, after) = split_str(after)?;
            rest = after;
            Some((name, value))
        })
    }

    /// Returns `true` if the set has no labels.
    pub fn is_empty(self) -> bool {
        self.0.is_empty()
    }
}

/// Iterator over the `(name, value)` pairs of a label set, in name order.
pub struct Iter<'a>(&'a [u8]);

impl<'a> Iterator for Iter<'a> {
    type Item = (&'a str, &'a str);

    fn next(&mut self) -> Option<Self::Item> {
        let (name, rest) = split_str(self.0)?;
        let (value, rest) = split_str(rest)?;
        self.0 = rest;
        Some((str::from_utf8(name).ok()?, str::from_utf8(value).ok()?))
    }
}

/// Splits off the length-prefixed string at the start of `bytes`.
#[inline]
fn split_str(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = get_varint(bytes)?;
    let len = usize::try_from(len).ok()?;
    rest.split_at_checked(len)
}

/// Appends one pair in packed form. The caller must keep names sorted and unique.
pub fn pack_pair(out: &mut Vec<u8>, name: &str, value: &str) {
    pack_pair_bytes(out, name.as_bytes(), value.as_bytes());
}

/// Like [`pack_pair`], for a name and a value that are known to be UTF-8.
#[inline]
pub fn pack_pair_bytes(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    put_length_prefixed(out, name);
    put_length_prefixed(out, value);
}

impl Ord for LabelsRef<'_> {
    /// Compares pair by pair, name before value. Blocks store their streams in this order.
    fn cmp(&self, other: &Self) -> Ordering {
        let mut left = self.0;
        let mut right = other.0;
        // Byte order equals code point order in UTF-8, so no decoding is needed.
        while let Some((left_text, left_rest)) = split_str(left)
            && let Some((right_text, right_rest)) = split_str(right)
        {
            let ordering = left_text.cmp(right_text);
            if ordering.is_ne() {
                return ordering;
            }
            left = left_rest;
            right = right_rest;
        }
        left.len().cmp(&right.len())
    }
}

impl PartialOrd for LabelsRef<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Labels {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_ref().cmp(&other.as_ref())
    }
}

impl PartialOrd for Labels {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for LabelsRef<'_> {
    /// Writes Loki's canonical form, `{a="b", c="d"}`, with Go-quoted values.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_pairs(f, self.iter())
    }
}

impl fmt::Display for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_ref().fmt(f)
    }
}

impl fmt::Debug for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Debug for LabelsRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Formats pairs like a label set, but keeps their order, repeated names and empty values.
pub fn format_pairs(pairs: &[(String, String)]) -> String {
    format_borrowed_pairs(pairs.iter().map(|(name, value)| (name.as_str(), value.as_str())))
}

/// Like [`format_pairs`], for pairs that are not in a slice.
pub fn format_borrowed_pairs<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let mut text = String::new();
    // Writing to a `String` cannot fail.
    let _ = write_pairs(&mut text, pairs);
    text
}

fn write_pairs<'a>(f: &mut impl fmt::Write, pairs: impl Iterator<Item = (&'a str, &'a str)>) -> fmt::Result {
    f.write_str("{")?;
    for (i, (name, value)) in pairs.enumerate() {
        if i > 0 {
            f.write_str(", ")?;
        }
        f.write_str(name)?;
        f.write_str("=")?;
        write_go_quoted(f, value)?;
    }
    f.write_str("}")
}

/// Writes `s` in double quotes, escaped like Go's `strconv.Quote`.
///
/// # Errors
/// Fails only if the writer fails.
pub fn write_go_quoted(f: &mut impl fmt::Write, s: &str) -> fmt::Result {
    f.write_char('"')?;
    for c in s.chars() {
        skald_literals::strings::write_escaped(f, c)?;
    }
    f.write_char('"')
}

/// Collects pairs in any order and builds a sorted set.
#[derive(Clone, Debug, Default)]
pub struct LabelsBuilder {
    /// In insertion order. The last value of a name wins.
    pairs: Vec<(String, String)>,
}

impl LabelsBuilder {
    /// Creates a builder initialized with `labels`.
    pub fn from_labels(labels: &Labels) -> Self {
        Self { pairs: labels.iter().map(|(n, v)| (n.to_owned(), v.to_owned())).collect() }
    }

    /// Sets `name`, replacing an earlier value. An empty value removes it.
    pub fn set(&mut self, name: &str, value: &str) -> &mut Self {
        self.pairs.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Returns the current value of `name`, if set.
    pub fn get(&self, name: &str) -> Option<&str> {
        let (_, value) = self.pairs.iter().rfind(|(found, _)| found == name)?;
        if value.is_empty() { None } else { Some(value) }
    }

    /// Builds the sorted set.
    pub fn build(self) -> Labels {
        Labels::from_pairs(self.pairs.iter().map(|(name, value)| (name.as_str(), value.as_str())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn canonical_form_is_sorted_and_quoted() {
        let l = Labels::from_pairs([("b", "x\"y"), ("a", "1"), ("c", ""), ("a", "2")]);
        assert_eq!(l.to_string(), r#"{a="2", b="x\"y"}"#);
        assert_eq!(l.get("b"), Some("x\"y"));
        assert_eq!(l.get("c"), None);
    }

    #[test]
    fn last_value_wins_and_empty_value_removes() {
        let mut b = LabelsBuilder::from_labels(&Labels::from_pairs([("a", "1"), ("b", "1")]));
        b.set("a", "2").set("b", "").set("c", "").set("c", "3");
        assert_eq!((b.get("a"), b.get("b"), b.get("c"), b.get("d")), (Some("2"), None, Some("3"), None));
        assert_eq!(b.build().to_string(), r#"{a="2", c="3"}"#);
    }

    #[test]
    fn tenants_do_not_share_stream_ids() {
        let l = Labels::from_pairs([("a", "1")]);
        let x = TenantId::new("x").unwrap();
        let y = TenantId::new("y").unwrap();
        assert_ne!(StreamId::new(&x, l.as_ref()), StreamId::new(&y, l.as_ref()));
    }

    proptest! {
        #[test]
        fn packed_form_round_trips(m in proptest::collection::btree_map("[a-z_]{1,5}", ".{1,9}", 0..6)) {
            let l = Labels::from_pairs(m.iter().map(|(k, v)| (k.as_str(), v.as_str())));
            let decoded = Labels::from_packed(l.packed()).unwrap();
            prop_assert_eq!(&decoded, &l);
            let pairs: Vec<_> = m.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
            prop_assert_eq!(decoded.iter().collect::<Vec<_>>(), pairs);
        }

        #[test]
        fn orders_lexicographically_by_pairs(
            a in proptest::collection::btree_map("[ab]{1,2}", "[abé]{1,2}", 0..4),
            b in proptest::collection::btree_map("[ab]{1,2}", "[abé]{1,2}", 0..4),
        ) {
            let labels = |m: &std::collections::BTreeMap<String, String>| {
                Labels::from_pairs(m.iter().map(|(k, v)| (k.as_str(), v.as_str())))
            };
            prop_assert_eq!(labels(&a).cmp(&labels(&b)), a.iter().cmp(b.iter()));
        }

        #[test]
        fn arbitrary_bytes_never_panic(b in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = Labels::from_packed(&b);
            let _ = LabelsRef::from_trusted(&b).iter().count();
        }
    }
}
