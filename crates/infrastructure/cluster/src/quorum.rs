//! Write and read quorums. Writers and readers both use [`Quorums`], and both count *failure domains*: an ingester's
//! zone, or the ingester itself if it has none.
//!
//! A push is acknowledged once it is in a majority of `replication_factor` domains. A read is complete if the ingesters
//! that it misses are in fewer domains than that. Neither side depends on which ingesters it can reach, or on what the
//! other side knows.
//!
//! There is one exception. If all registered ingesters together have too few domains, writers count ingesters instead.
//! A reader cannot tell what the writers knew, so it relies only on each ingester's own [`Guarantee`], which that
//! ingester enforces with [`WriteQuorum::satisfies`].

use std::collections::{BTreeMap, BTreeSet};

use skald_model::lost_wal;
use skald_rpc::ingester::WriteQuorum;

/// What an ingester promises about each entry that it has acknowledged, unless that entry is in the table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Guarantee {
    /// The *written factor*: the entry is on a majority of this many replicas. It differs from the configured factor
    /// while that changes. `None` if it is unknown, in which case the configured one is assumed.
    pub written_factor: Option<usize>,
    /// Whether those replicas are in distinct failure domains.
    pub spans_zones: bool,
}

/// A set of ingesters that may fail together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FailureDomain<'a> {
    /// The ingesters of this availability zone.
    Zone(&'a str),
    /// The ingester with this name.
    Ingester(&'a str),
}

/// The quorums of the registered ingesters, whether they are reachable or not.
///
/// # Examples
/// ```
/// use skald_cluster::quorum::{Guarantee, Quorums};
///
/// let mut quorums = Quorums::new(3);
/// for (name, zone) in [("a1", "a"), ("a2", "a"), ("b1", "b"), ("c1", "c")] {
///     quorums.register(name, zone);
///     quorums.set_guarantee(name, Guarantee { written_factor: Some(3), spans_zones: true });
/// }
///
/// assert_eq!(quorums.write_domain("a1"), quorums.write_domain("a2"));
/// assert!(quorums.can_read_without(["a1", "a2"]));
/// assert!(!quorums.can_read_without(["a1", "b1"]));
/// ```
#[derive(Clone, Debug)]
pub struct Quorums {
    replication_factor: usize,
    /// The zone of each ingester, by name. It is empty if the ingester has none.
    zones: BTreeMap<String, String>,
    guarantees: BTreeMap<String, Guarantee>,
    /// Whether there are enough failure domains for a write quorum.
    spans_zones: bool,
}

impl Quorums {
    /// Creates the quorums of a cluster without ingesters.
    pub fn new(replication_factor: usize) -> Self {
        Self {
            replication_factor: replication_factor.max(1),
            zones: BTreeMap::new(),
            guarantees: BTreeMap::new(),
            spans_zones: false,
        }
    }

    /// Adds an ingester. `zone` is empty if it has none.
    pub fn register(&mut self, name: &str, zone: &str) {
        self.zones.insert(name.to_owned(), zone.to_owned());
        if !self.spans_zones {
            let domains: BTreeSet<_> = self.zones.keys().map(|name| self.domain(name, true)).collect();
            self.spans_zones = domains.len() >= majority(self.replication_factor);
        }
    }

    /// Records what the ingester `name` has published.
    pub fn set_guarantee(&mut self, name: &str, guarantee: Guarantee) {
        self.guarantees.insert(name.to_owned(), guarantee);
    }

    /// Returns the target number of replicas per entry.
    pub fn replication_factor(&self) -> usize {
        self.replication_factor
    }

    /// Returns the quorum that a push must reach.
    pub fn write_quorum(&self) -> WriteQuorum {
        WriteQuorum { size: majority(self.replication_factor), spans_zones: self.spans_zones }
    }

    /// Returns `true` if a write quorum can be formed without ingesters that have no zone. Only then should an ingester
    /// guarantee that its entries span zones: the others may be about to join its own.
    pub fn has_enough_zones(&self) -> bool {
        let zones: BTreeSet<_> = self.zones.values().filter(|zone| !zone.is_empty()).collect();
        zones.len() >= majority(self.replication_factor)
    }

    /// Returns the zone of the ingester `name`. It is empty if the ingester has none.
    pub fn zone(&self, name: &str) -> &str {
        self.zones.get(name).map_or("", String::as_str)
    }

    /// Returns what a copy on the ingester `name` counts as. A write quorum has [`WriteQuorum::size`] distinct values.
    pub fn write_domain<'a>(&'a self, name: &'a str) -> FailureDomain<'a> {
        self.domain(name, self.spans_zones)
    }

    /// Returns `true` if a read that skips the `missing` ingesters still sees every acknowledged entry.
    pub fn can_read_without<'a>(&self, missing: impl IntoIterator<Item = &'a str>) -> bool {
        let mut domains = BTreeSet::new();
        let mut ingesters = BTreeSet::new();
        let mut smallest_quorum = usize::MAX;
        for name in missing {
            let guarantee = self.guarantees.get(name).copied().unwrap_or_default();
            let factor = guarantee.written_factor.unwrap_or(self.replication_factor);
            domains.insert(self.domain(name, guarantee.spans_zones));
            // A writer counts an ingester once, so the WALs that it has lost add no further replica.
            ingesters.insert(lost_wal::ingester(name).unwrap_or(name));
            smallest_quorum = smallest_quorum.min(majority(factor));
        }
        domains.len().min(ingesters.len()) < smallest_quorum
    }

    fn domain<'a>(&'a self, name: &'a str, by_zone: bool) -> FailureDomain<'a> {
        let zone = self.zone(name);
        if by_zone && !zone.is_empty() { FailureDomain::Zone(zone) } else { FailureDomain::Ingester(name) }
    }
}

fn majority(replication_factor: usize) -> usize {
    replication_factor / 2 + 1
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// An ingester, and what a writer and a reader know about it.
    #[derive(Clone, Debug)]
    struct Ingester {
        zone: &'static str,
        written_factor: usize,
        spans_zones: bool,
        is_known_to_writer: bool,
        /// Whether the reader has yet to learn that the ingester's quorums span zones.
        is_reader_behind: bool,
    }

    fn any_ingester() -> impl Strategy<Value = Ingester> {
        let zone = prop::sample::select(&["a", "a", "a", "b", "b", "c", "d", ""][..]);
        let written_factor = prop::sample::select(&[1, 2, 3, 3, 3, 3, 5][..]);
        (zone, written_factor, any::<[bool; 2]>(), prop::bool::weighted(0.2)).prop_map(
            |(zone, written_factor, [spans_zones, is_known_to_writer], is_reader_behind)| Ingester {
                zone,
                written_factor,
                spans_zones,
                is_known_to_writer,
                is_reader_behind,
            },
        )
    }

    const NAMES: [&str; 7] = ["0", "1", "2", "3", "4", "5", "6"];

    /// Returns the indexes of the bits that are set.
    fn members(set: u32) -> impl Iterator<Item = usize> + Clone {
        (0..NAMES.len()).filter(move |index| set & (1 << index) != 0)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1000))]

        /// No reader may do without all of the ingesters on which a push was acknowledged.
        #[test]
        fn write_and_read_quorums_intersect(
            ingesters in prop::collection::vec(any_ingester(), 1..=NAMES.len()),
            writer_factor in 1usize..6,
            reader_factor in 1usize..6,
        ) {
            let mut writer = Quorums::new(writer_factor);
            let mut reader = Quorums::new(reader_factor);
            for (name, ingester) in NAMES.into_iter().zip(&ingesters) {
                if ingester.is_known_to_writer {
                    writer.register(name, ingester.zone);
                }
                let spans_zones = ingester.spans_zones && !ingester.is_reader_behind;
                reader.register(name, ingester.zone);
                reader.set_guarantee(name, Guarantee { written_factor: Some(ingester.written_factor), spans_zones });
            }

            // Any other push is rejected, or written through to the table.
            let keeps_in_memory = |ingester: &Ingester| {
                let required = WriteQuorum { size: majority(ingester.written_factor), spans_zones: ingester.spans_zones };
                ingester.is_known_to_writer && writer.write_quorum().satisfies(required)
            };
            let is_write_quorum = |set: &u32| {
                let domains: BTreeSet<_> = members(*set).map(|index| writer.write_domain(NAMES[index])).collect();
                domains.len() >= writer.write_quorum().size && members(*set).all(|index| keeps_in_memory(&ingesters[index]))
            };

            let sets = 0..1 << ingesters.len();
            for holders in sets.clone().filter(is_write_quorum) {
                for missing in sets.clone().filter(|missing| missing & holders == holders) {
                    let names = members(missing).map(|index| NAMES[index]);
                    prop_assert!(!reader.can_read_without(names), "holders {holders:b}, missing {missing:b}");
                }
            }
        }
    }

    #[test]
    fn single_zone_counts_ingesters() {
        let mut quorums = Quorums::new(3);
        for name in ["a1", "a2", "a3"] {
            quorums.register(name, "a");
        }

        assert!(!quorums.write_quorum().spans_zones);
        assert_ne!(quorums.write_domain("a1"), quorums.write_domain("a2"));
        assert!(quorums.can_read_without(["a1"]));
        assert!(!quorums.can_read_without(["a1", "a2"]));
    }
}
