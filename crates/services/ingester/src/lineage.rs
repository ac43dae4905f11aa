//! WAL lineage: incarnation IDs that fence copies of a WAL volume from each other.
//!
//! A restored or cloned volume reuses LSNs that the original assigned to other records. Each process start is
//! therefore an *incarnation* with a random ID, and a flush commits under the incarnation that wrote its last
//! record. An (incarnation, LSN) pair identifies one prefix of one WAL. The *lineage* is the list of a WAL's
//! incarnations. Only Delta transactions from this lineage mark its records as flushed.
//!
//! The lineage is stored in the file `incarnations` in the WAL directory. If that file is lost, the ingester
//! no longer recognizes its earlier commits. It then replays records that are already flushed, and the
//! resulting duplicates are removed later.

use std::path::Path;

use serde::{Deserialize, Serialize};
use skald_storage::checksum;

use crate::wal::{Error, Lsn, Operation};

const FILE_NAME: &str = "incarnations";

/// Number of past incarnations that are retained even if the WAL no longer has records from them. An
/// ingester's registration in the cluster names an incarnation, and after a restart the ingester must still
/// recognize that incarnation as its own.
const MIN_RETAINED: usize = 32;

/// The incarnations of one WAL, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    incarnations: Vec<Incarnation>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Incarnation {
    id: String,
    /// Start of this incarnation's LSN range, which ends before the next incarnation's `first_lsn`.
    first_lsn: Lsn,
}

impl Lineage {
    /// Reads the lineage of the WAL in `dir`. If the file is missing or corrupt, all records belong to the
    /// incarnation `fallback`.
    pub(crate) fn read(dir: &Path, fallback: &str) -> Self {
        if let Ok(file) = std::fs::read(dir.join(FILE_NAME))
            && let Ok(stored) = checksum::from_json(&file, 0)
        {
            return stored;
        }
        Self { incarnations: vec![Incarnation { id: fallback.into(), first_lsn: 0 }] }
    }

    /// Persists the lineage. Must be called before the current incarnation writes its first record.
    pub(crate) fn write(&self, dir: &Path) -> Result<(), Error> {
        let path = dir.join(FILE_NAME);
        let file = checksum::to_json(self, 0).expect("lineage serializes to JSON");
        skald_runtime::replace_file(&path, &file).map_err(|e| Error::io(Operation::Write, &path, e))
    }

    /// Starts a new incarnation at `first_lsn`. `oldest_lsn` is a lower bound on the LSNs still in the WAL.
    pub(crate) fn start_incarnation(&mut self, oldest_lsn: Lsn, first_lsn: Lsn) {
        // The WAL segment files may have been restored to an older state than the lineage file.
        self.incarnations.retain(|incarnation| incarnation.first_lsn < first_lsn);

        let max_expired = self.incarnations.len().saturating_sub(MIN_RETAINED);
        let expired = self.position(oldest_lsn).min(max_expired);
        self.incarnations.drain(..expired);

        let id = format!("{:016x}", skald_runtime::random());
        self.incarnations.push(Incarnation { id, first_lsn });
    }

    /// Returns the ID of the running incarnation.
    pub fn current(&self) -> &str {
        self.incarnation_at(Lsn::MAX)
    }

    /// Returns the IDs of earlier incarnations, newest first.
    pub fn predecessors(&self) -> impl Iterator<Item = &str> {
        self.incarnations.iter().rev().skip(1).map(|incarnation| incarnation.id.as_str())
    }

    /// Returns `true` if this WAL descends from incarnation `id` and thus holds the pushes it acknowledged.
    /// An empty `id` matches any predecessor.
    pub fn descends_from(&self, id: &str) -> bool {
        id == self.current() || self.predecessors().any(|predecessor| id.is_empty() || predecessor == id)
    }

    /// Returns the ID of the incarnation that wrote record `lsn`.
    pub(crate) fn incarnation_at(&self, lsn: Lsn) -> &str {
        self.incarnations.get(self.position(lsn)).map_or("", |incarnation| &incarnation.id)
    }

    /// Returns the LSN up to which this WAL is flushed to a table. `committed_lsn` looks up the last LSN that
    /// an incarnation committed to that table.
    pub(crate) fn flushed_lsn(&self, committed_lsn: impl Fn(&str) -> Option<Lsn>) -> Option<Lsn> {
        let mut flushed = None;
        for (index, incarnation) in self.incarnations.iter().enumerate() {
            let Some(mut committed) = committed_lsn(&incarnation.id) else { continue };

            // Cap the commit at the incarnation's last LSN in this WAL. Later LSNs are from another copy of the
            // volume.
            if let Some(next) = self.incarnations.get(index + 1) {
                committed = committed.min(next.first_lsn.saturating_sub(1));
            }
            flushed = flushed.max(Some(committed));
        }
        flushed
    }

    /// Returns the index of the incarnation that wrote record `lsn`.
    fn position(&self, lsn: Lsn) -> usize {
        self.incarnations.partition_point(|incarnation| incarnation.first_lsn <= lsn).saturating_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_commits_from_sibling_incarnation() {
        let dir = tempfile::tempdir().unwrap();
        let mut original = Lineage::read(dir.path(), "base");
        let mut clone = original.clone();
        // Both copies of the volume start an incarnation at LSN 100, and only the original commits, up to LSN
        // 150.
        original.start_incarnation(0, 100);
        clone.start_incarnation(0, 100);
        let committed_lsn = |id: &str| (id == original.current()).then_some(150);
        assert_eq!(original.flushed_lsn(committed_lsn), Some(150));
        assert_eq!(clone.flushed_lsn(committed_lsn), None);
        assert!(clone.descends_from("base") && !clone.descends_from(original.current()));
        // The common ancestor's commit counts only for records from before the fork.
        assert_eq!(clone.flushed_lsn(|id| (id == "base").then_some(150)), Some(99));
        assert_eq!((clone.incarnation_at(99), clone.incarnation_at(100)), ("base", clone.current()));
    }

    #[test]
    fn drops_only_incarnations_without_records() {
        let mut lineage = Lineage::default();
        // The WAL still has LSN 1, so all 100 incarnations have records.
        (1..=100).for_each(|lsn| lineage.start_incarnation(1, lsn));
        assert_eq!(lineage.predecessors().count(), 99);
        // Now the oldest record in the WAL has LSN 100.
        lineage.start_incarnation(100, 101);
        assert_eq!(lineage.predecessors().count(), MIN_RETAINED);
    }
}
