//! Keeps every value when several names [sanitize](super::sanitize_name) alike, as `user.id` and `user_id` do.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::sanitize_name;

/// A name as its sender spelled it, and its value.
pub type SentPair<'a> = (&'a [u8], &'a [u8]);

/// Returns the values by their sanitized names. `levels` are nested scopes from the innermost on, such as a record and
/// its resource. A pair overrides those of outer levels that have the same spelling.
///
/// Among different values for one name, the innermost keeps it, then one whose name needs no change, and then the last
/// of one spelling. The others get the first free name of `alt_NAME`, `alt2_NAME` and so on. That is a prefix because
/// credentials are recognized by the end of their name.
///
/// ```
/// let pairs = vec![(&b"user.id"[..], &b"1"[..]), (b"user_id", b"2")];
/// let named = skald_model::label_text::sanitize_pairs([pairs]);
/// assert_eq!(named[&b"user_id"[..]], b"2");
/// assert_eq!(named[&b"alt_user_id"[..]], b"1");
/// ```
pub fn sanitize_pairs<'a>(
    levels: impl IntoIterator<Item = Vec<SentPair<'a>>>,
) -> BTreeMap<Vec<u8>, &'a [u8]> {
    let mut candidates = BTreeMap::<Vec<u8>, Vec<&[u8]>>::new();
    let mut inner_spellings = BTreeSet::new();
    for mut level in levels {
        level.retain(|(spelling, _)| !inner_spellings.contains(spelling));
        inner_spellings.extend(level.iter().map(|(spelling, _)| *spelling));

        let mut ranked: Vec<_> = level.into_iter().rev().map(|pair| (sanitized(pair.0), pair)).collect();
        ranked.sort_by_key(|(name, (spelling, _))| (name != spelling, *spelling));
        for (name, (_, value)) in ranked {
            candidates.entry(name).or_default().push(value);
        }
    }

    let mut named: BTreeMap<_, _> =
        candidates.iter().map(|(name, values)| (name.clone(), values[0])).collect();
    for (name, values) in candidates.iter().filter(|(_, values)| values.len() > 1) {
        let mut kept = BTreeSet::from([values[0]]);
        let mut number = 1;
        for value in values.iter().filter(|value| kept.insert(value)) {
            loop {
                let entry = named.entry(alternative_name(name, number));
                number += 1;
                if let Entry::Vacant(entry) = entry {
                    entry.insert(value);
                    break;
                }
            }
        }
    }
    named
}

fn sanitized(spelling: &[u8]) -> Vec<u8> {
    let mut name = Vec::with_capacity(spelling.len());
    sanitize_name(spelling, &mut name);
    name
}

fn alternative_name(name: &[u8], number: usize) -> Vec<u8> {
    let prefix = if number == 1 { "alt_".to_owned() } else { format!("alt{number}_") };
    [prefix.as_bytes(), name].concat()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sanitize(levels: &[&[(&str, &str)]]) -> Vec<String> {
        let levels = levels
            .iter()
            .map(|level| level.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())).collect());
        let named = sanitize_pairs(levels).into_iter();
        named.map(|(name, value)| format!("{}={}", name.escape_ascii(), value.escape_ascii())).collect()
    }

    #[test]
    fn gives_further_values_the_first_free_name() {
        let pairs = [("a.b", "1"), ("a_b", "2"), ("a-b", "3"), ("a b", "2"), ("alt_a_b", "4")];
        assert_eq!(sanitize(&[&pairs]), ["a_b=2", "alt2_a_b=3", "alt3_a_b=1", "alt_a_b=4"]);
    }

    #[test]
    fn inner_pair_overrides_only_its_own_spelling() {
        assert_eq!(sanitize(&[&[("a.b", "1")], &[("a.b", "2"), ("a_b", "3")]]), ["a_b=1", "alt_a_b=3"]);
    }

    proptest! {
        #[test]
        fn keeps_every_value_in_any_order(
            names in prop::collection::btree_set("(alt2?[._])?a[._-]?b", 0..8).prop_map(Vec::from_iter).prop_shuffle()
        ) {
            let mut pairs: Vec<_> = names.iter().map(|name| (name.as_str(), name.as_str())).collect();
            let named = sanitize(&[&pairs]);
            for name in &names {
                let has_value = named.iter().any(|pair| pair.ends_with(&format!("={name}")));
                prop_assert!(has_value, "{} in {:?}", name, named);
            }

            pairs.sort_unstable();
            prop_assert_eq!(sanitize(&[&pairs]), named);
        }
    }
}
