//! Rendezvous (highest random weight) hashing, for assigning work to members.

use std::cmp::Reverse;

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Returns the index of the highest-scoring member for `key`. Removing a member reassigns only its own keys.
pub fn choose<'a>(key: &str, members: impl Iterator<Item = &'a str>) -> Option<usize> {
    let (index, _) = scores(key, members).enumerate().max_by_key(|&(_, score)| score)?;
    Some(index)
}

/// Returns the indices of all members by descending score for `key`.
pub fn preference_order<'a>(
    key: &str,
    members: impl Iterator<Item = &'a str>,
) -> impl Iterator<Item = usize> {
    let mut scored: Vec<_> = scores(key, members).enumerate().collect();
    scored.sort_unstable_by_key(|&(index, score)| Reverse((score, index)));
    scored.into_iter().map(|(index, _)| index)
}

fn scores<'a>(key: &str, members: impl Iterator<Item = &'a str>) -> impl Iterator<Item = u64> {
    let seed = xxh3_64_with_seed(key.as_bytes(), 0);
    members.map(move |member| xxh3_64_with_seed(member.as_bytes(), seed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn balances_keys_and_moves_only_removed_members_keys() {
        let members = ["a", "b", "c", "d"];
        let mut count = [0; 4];
        for i in 0..4000 {
            let key = format!("block-{i}");
            let owner = choose(&key, members.into_iter()).unwrap();
            assert_eq!(preference_order(&key, members.into_iter()).next(), Some(owner));
            count[owner] += 1;
            let owner_after_removal = choose(&key, ["a", "b", "c"].into_iter()).unwrap();
            assert!(owner == 3 || owner == owner_after_removal);
        }
        assert!(count.iter().all(|c| (800..1200).contains(c)), "{count:?}");
    }
}
