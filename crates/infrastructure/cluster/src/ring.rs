//! Consistent hash ring with zone-aware replication and shuffle sharding.
//!
//! Each member owns several *tokens*, which are positions on a circle. A stream hashes to a position, and its replicas
//! are the owners of the next tokens clockwise. A *shuffle shard* restricts a tenant to a subset of the members.
//! Processes that know the same members compute the same placement.

use std::collections::BTreeSet;

use skald_model::{StreamId, TenantId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::rendezvous::preference_order;

/// The number of positions on the ring.
const RING_SIZE: u64 = 1 << 32;

/// A member of the ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RingMember {
    /// Unique node name.
    pub name: String,
    /// Availability zone, empty when zones are not used.
    pub zone: String,
    /// The member's positions on the ring.
    pub tokens: Vec<u32>,
}

/// A consistent hash ring. Independent of the order in which members are given.
#[derive(Clone, Debug, Default)]
pub struct Ring {
    members: Vec<RingMember>,
    /// Sorted by position.
    tokens: Vec<Token>,
}

/// A position on the ring, with its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Token {
    position: u32,
    /// An index into [`Ring::members`].
    member: usize,
}

impl Ring {
    /// Builds a ring from `members`, deduplicated by name.
    pub fn new(mut members: Vec<RingMember>) -> Self {
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members.dedup_by(|a, b| a.name == b.name);

        let mut tokens = Vec::new();
        for (index, member) in members.iter().enumerate() {
            tokens.extend(member.tokens.iter().map(|&position| Token { position, member: index }));
        }
        tokens.sort_unstable();

        Self { members, tokens }
    }

    /// Returns the members, sorted by name.
    pub fn members(&self) -> &[RingMember] {
        &self.members
    }

    /// Returns the fraction of the token space (0 to 1) where each of [`Ring::members`] is the first replica.
    pub fn ownership(&self) -> Vec<f64> {
        let mut fractions = vec![0.0; self.members.len()];
        let Some(mut previous) = self.tokens.last() else { return fractions };

        for (index, token) in self.tokens.iter().enumerate() {
            let distance = token.position.wrapping_sub(previous.position);
            // A single token owns the entire ring.
            let width = if index == 0 && distance == 0 { RING_SIZE } else { u64::from(distance) };
            fractions[token.member] += width as f64 / RING_SIZE as f64;
            previous = token;
        }
        fractions
    }

    /// Chooses the first `factor` distinct members clockwise from the stream's position. Members in distinct
    /// zones are preferred; a zone is reused only if there are too few zones.
    /// Returns indices into [`Ring::members`], and considers only members of `shuffle_shard`, if given.
    pub fn replica_indices(
        &self,
        stream: StreamId,
        factor: usize,
        shuffle_shard: Option<&ShuffleShard>,
    ) -> Vec<usize> {
        let candidates =
            self.walk(stream).filter(|&member| shuffle_shard.is_none_or(|shard| shard.contains(member)));
        let mut chosen: Vec<usize> = Vec::with_capacity(factor);

        // Take at most one member per zone.
        for member in candidates.clone() {
            if chosen.len() == factor {
                return chosen;
            }
            let zone = &self.members[member].zone;
            let zone_taken =
                !zone.is_empty() && chosen.iter().any(|&other| self.members[other].zone == *zone);
            if !zone_taken && !chosen.contains(&member) {
                chosen.push(member);
            }
        }

        // Fill up regardless of zone.
        for member in candidates {
            if chosen.len() == factor {
                break;
            }
            if !chosen.contains(&member) {
                chosen.push(member);
            }
        }
        chosen
    }

    /// Returns the distinct indices of all members that have tokens, clockwise from the stream's position.
    pub fn preference_list(&self, stream: StreamId) -> Vec<usize> {
        let mut order = Vec::with_capacity(self.members.len());
        let mut seen = vec![false; self.members.len()];
        for member in self.walk(stream) {
            if !seen[member] {
                seen[member] = true;
                order.push(member);
            }
        }
        order
    }

    /// Yields the member index of each token, clockwise from the stream's position.
    fn walk(&self, stream: StreamId) -> impl Iterator<Item = usize> + Clone {
        let position = ring_position(stream.0);
        let start = self.tokens.partition_point(|token| token.position < position);
        let (before, after) = self.tokens.split_at(start);
        after.iter().chain(before).map(|token| token.member)
    }

    /// Returns the tenant's shuffle shard of `size` members, or `None` if the tenant uses all members.
    ///
    /// Each zone contributes equally, so the size is rounded up to a multiple of the zone count. Members are
    /// chosen by rendezvous hashing, so a join or leave replaces at most one of them.
    pub fn shuffle_shard(&self, tenant: &TenantId, size: usize) -> Option<ShuffleShard> {
        let candidates: Vec<usize> =
            (0..self.members.len()).filter(|index| !self.members[*index].tokens.is_empty()).collect();
        if size == 0 || size >= candidates.len() {
            return None;
        }

        let zones: BTreeSet<&str> = candidates.iter().map(|index| &*self.members[*index].zone).collect();
        let per_zone = size.div_ceil(zones.len());

        let mut chosen = vec![false; self.members.len()];
        for zone in zones {
            let zone_members: Vec<usize> =
                candidates.iter().copied().filter(|index| self.members[*index].zone == zone).collect();
            let names = zone_members.iter().map(|index| &*self.members[*index].name);
            for index in preference_order(tenant.as_str(), names).take(per_zone) {
                chosen[zone_members[index]] = true;
            }
        }
        Some(ShuffleShard(chosen))
    }
}

/// The ring members that may store a tenant's streams.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShuffleShard(Vec<bool>);

impl ShuffleShard {
    /// Returns `true` if the shard has this index into [`Ring::members`].
    pub fn contains(&self, member: usize) -> bool {
        self.0[member]
    }
}

/// Generates `count` tokens for the member `name`. They depend only on the name, so a restarted member
/// regains its ring positions.
pub fn generate_tokens(name: &str, count: usize) -> Vec<u32> {
    (0..count as u64).map(|seed| ring_position(xxh3_64_with_seed(name.as_bytes(), seed))).collect()
}

fn ring_position(hash: u64) -> u32 {
    (hash >> 32) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    impl Ring {
        fn replicas(&self, stream: StreamId, factor: usize) -> Vec<&RingMember> {
            self.replica_indices(stream, factor, None).into_iter().map(|index| &self.members[index]).collect()
        }
    }

    impl ShuffleShard {
        fn indices(&self) -> impl Iterator<Item = usize> {
            (0..self.0.len()).filter(|&member| self.contains(member))
        }
    }

    fn ring(nodes: usize, zones: usize) -> Ring {
        Ring::new(
            (0..nodes)
                .map(|i| RingMember {
                    name: format!("n{i}"),
                    zone: if zones == 0 { String::new() } else { format!("z{}", i % zones) },
                    tokens: generate_tokens(&format!("n{i}"), 128),
                })
                .collect(),
        )
    }

    proptest! {
        #[test]
        fn replicas_are_distinct_and_in_distinct_zones(id in any::<u64>(), nodes in 1usize..9, rf in 1usize..5) {
            let r = ring(nodes, 3);
            let got = r.replicas(StreamId(id), rf);
            prop_assert_eq!(got.len(), rf.min(nodes));
            let mut names: Vec<_> = got.iter().map(|m| &m.name).collect();
            names.sort();
            names.dedup();
            prop_assert_eq!(names.len(), got.len());
            let zones: std::collections::BTreeSet<_> = got.iter().map(|m| &m.zone).collect();
            prop_assert_eq!(zones.len(), rf.min(3).min(nodes));
        }

        #[test]
        fn removing_member_moves_only_its_streams(id in any::<u64>()) {
            let before = ring(5, 0);
            let after = Ring::new(before.members()[1..].to_vec());
            let old_replicas = before.replicas(StreamId(id), 2);
            if old_replicas.iter().all(|m| m.name != "n0") {
                prop_assert_eq!(old_replicas, after.replicas(StreamId(id), 2));
            }
        }
    }

    proptest! {
        #[test]
        fn shuffle_shard_is_zone_balanced_and_stable(
            tenant in "[a-z]{1,9}", nodes in 1usize..12, zones in 0usize..4, size in 0usize..14,
        ) {
            let tenant = TenantId::new(&tenant).unwrap();
            let all = ring(nodes, zones);
            let names = |ring: &Ring| -> Option<BTreeSet<String>> {
                let shuffle_shard = ring.shuffle_shard(&tenant, size)?;
                Some(shuffle_shard.indices().map(|m| ring.members()[m].name.clone()).collect())
            };
            let Some(chosen) = names(&all) else {
                prop_assert!(size == 0 || size >= nodes);
                return Ok(());
            };
            let count_in_zone = |z: usize| chosen.iter().filter(|n| zones == 0 || n[1..].parse::<usize>().unwrap() % zones == z).count();
            for z in 0..zones.min(nodes) {
                prop_assert!(count_in_zone(z) <= size.div_ceil(zones.min(nodes)));
            }
            if zones == 0 {
                prop_assert_eq!(chosen.len(), size);
            } else if nodes >= size + zones {
                prop_assert!(chosen.len() >= size);
            }
            let shrunk = Ring::new(all.members()[1..].to_vec());
            if zones < 2 && let Some(after) = names(&shrunk) {
                prop_assert!(chosen.difference(&after).count() <= 1);
            }
            let shuffle_shard = all.shuffle_shard(&tenant, size).unwrap();
            let shard_members: Vec<_> = shuffle_shard.indices().collect();
            let placed = all.replica_indices(StreamId(7 << 60), 2, Some(&shuffle_shard));
            prop_assert_eq!(placed.len(), 2.min(shard_members.len()));
            prop_assert!(placed.iter().all(|p| shard_members.contains(p)));
        }

        #[test]
        fn preference_list_starts_with_replicas_without_zones(id in any::<u64>(), nodes in 1usize..9) {
            let r = ring(nodes, 0);
            let order = r.preference_list(StreamId(id));
            prop_assert_eq!(order.len(), nodes);
            prop_assert_eq!(&order[..nodes.min(3)], &r.replica_indices(StreamId(id), 3, None)[..]);
        }
    }

    #[test]
    fn ownership_matches_stream_distribution() {
        assert!(Ring::default().ownership().is_empty());
        let single_token_member =
            |token| RingMember { name: "a".into(), zone: String::new(), tokens: vec![token] };
        assert_eq!(Ring::new(vec![single_token_member(7)]).ownership(), [1.0]);
        let r = ring(4, 0);
        let fractions = r.ownership();
        assert!((fractions.iter().sum::<f64>() - 1.0).abs() < 1e-9);
        let mut counts = [0u32; 4];
        for key in 0..1u64 << 16 {
            let first = r.replicas(StreamId(key << 48), 1)[0];
            counts[r.members().iter().position(|m| m.name == first.name).unwrap()] += 1;
        }
        for (fraction, count) in fractions.iter().zip(counts) {
            assert!((fraction - f64::from(count) / 65536.0).abs() < 0.01, "{fractions:?} {counts:?}");
        }
    }

    #[test]
    fn empty_ring_has_no_replicas() {
        assert!(Ring::default().replicas(StreamId(7), 3).is_empty());
    }
}
