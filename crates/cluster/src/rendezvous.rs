//! Rendezvous (highest random weight) hashing, for assigning work to members.

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Returns the index of the highest-scoring member for `key`. Removing a member reassigns only its own keys.
pub fn choose<'a>(key: &str, members: impl Iterator<Item = &'a str>) -> Option<usize> {
    let seed = xxh3_64_with_seed(key.as_bytes(), 0);
    members.enumerate().max_by_key(|(_, m)| xxh3_64_with_seed(m.as_bytes(), seed)).map(|(i, _)| i)
}

/// Returns the indices of all members by descending score for `key`.
pub fn rank<'a>(key: &str, members: impl Iterator<Item = &'a str>) -> impl Iterator<Item = usize> {
    let seed = xxh3_64_with_seed(key.as_bytes(), 0);
    let mut scores: Vec<_> =
        members.enumerate().map(|(i, m)| (xxh3_64_with_seed(m.as_bytes(), seed), i)).collect();
    scores.sort_unstable_by(|a, b| b.cmp(a));
    scores.into_iter().map(|(_, i)| i)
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
            assert_eq!(rank(&key, members.into_iter()).next(), Some(owner));
            count[owner] += 1;
            let owner_after_removal = choose(&key, ["a", "b", "c"].into_iter()).unwrap();
            assert!(owner == 3 || owner == owner_after_removal);
        }
        assert!(count.iter().all(|c| (800..1200).contains(c)), "{count:?}");
    }
}
