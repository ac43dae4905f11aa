//! The incarnations of a write-ahead log, which fence copies of its volume from each other.
//!
//! A restored or cloned volume assigns LSNs that the original has used for other records. So each process start is an
//! *incarnation* with a random id, and a flush commits under the incarnation that wrote its last record. A pair of incarnation and
//! LSN therefore names one prefix of one log, and a table's transactions count only for the records of this lineage.
//!
//! If the file `incarnations` is lost, more records are replayed than necessary, and the duplicates are removed.

use std::path::Path;

use serde::{Deserialize, Serialize};
use skald_storage::checksum;

use crate::wal::{Error, Lsn};

const FILE: &str = "incarnations";

/// Incarnations that are remembered even without records, so that the ingester recognizes its own registration.
const REMEMBERED: usize = 32;

/// The incarnations of one log, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    incarnations: Vec<Incarnation>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Incarnation {
    id: String,
    /// It wrote the records from this LSN up to the next incarnation's.
    first_lsn: Lsn,
}

impl Lineage {
    /// Reads the lineage of the log in `dir`. Without a stored one, all records belong to the incarnation `fallback`.
    pub(crate) fn read(dir: &Path, fallback: &str) -> Self {
        let stored = std::fs::read(dir.join(FILE)).ok().and_then(|file| checksum::from_json(&file, 0).ok());
        stored
            .unwrap_or_else(|| Self { incarnations: vec![Incarnation { id: fallback.into(), first_lsn: 0 }] })
    }

    /// Stores the lineage durably. This must precede the first record of the current incarnation.
    pub(crate) fn write(&self, dir: &Path) -> Result<(), Error> {
        let (path, file) = (dir.join(FILE), checksum::to_json(self, 0).expect("a lineage is plain data"));
        skald_runtime::replace_file(&path, &file).map_err(|e| Error::io("writing", &path, e))
    }

    /// Begins an incarnation at `first_lsn`. The log has no record below `oldest_lsn`.
    pub(crate) fn begin(&mut self, oldest_lsn: Lsn, first_lsn: Lsn) {
        // The log files may have been restored without this file.
        self.incarnations.retain(|incarnation| incarnation.first_lsn < first_lsn);
        let unused = self.position(oldest_lsn).min(self.incarnations.len().saturating_sub(REMEMBERED));
        self.incarnations.drain(..unused);
        self.incarnations.push(Incarnation { id: format!("{:016x}", skald_runtime::random()), first_lsn });
    }

    /// Returns the id of the running incarnation.
    pub fn current(&self) -> &str {
        self.writer(Lsn::MAX)
    }

    /// Returns the ids of the earlier incarnations.
    pub fn predecessors(&self) -> impl Iterator<Item = &str> {
        self.incarnations.iter().rev().skip(1).map(|incarnation| incarnation.id.as_str())
    }

    /// Returns true if this log descends from the incarnation `id`, so that it has what that one acknowledged. An empty `id`
    /// matches any predecessor.
    pub fn continues(&self, id: &str) -> bool {
        id == self.current() || self.predecessors().any(|predecessor| id.is_empty() || predecessor == id)
    }

    /// Returns the id of the incarnation that wrote the record `lsn`.
    pub(crate) fn writer(&self, lsn: Lsn) -> &str {
        self.incarnations.get(self.position(lsn)).map_or("", |incarnation| &incarnation.id)
    }

    /// Returns the LSN up to which a table has this log's records, given the LSN that it has `committed` for each incarnation.
    pub(crate) fn covered(&self, committed: impl Fn(&str) -> Option<Lsn>) -> Option<Lsn> {
        let ends =
            self.incarnations.iter().skip(1).map(|next| next.first_lsn.saturating_sub(1)).chain([Lsn::MAX]);
        self.incarnations
            .iter()
            .zip(ends)
            .filter_map(|(incarnation, end)| Some(committed(&incarnation.id)?.min(end)))
            .max()
    }

    fn position(&self, lsn: Lsn) -> usize {
        self.incarnations.partition_point(|incarnation| incarnation.first_lsn <= lsn).saturating_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_of_a_sibling_cover_no_records() {
        let dir = tempfile::tempdir().unwrap();
        let mut original = Lineage::read(dir.path(), "base");
        let mut clone = original.clone();
        original.begin(0, 100);
        clone.begin(0, 100);
        let committed = |id: &str| (id == original.current()).then_some(150);
        assert_eq!((original.covered(committed), clone.covered(committed)), (Some(150), None));
        assert!(clone.continues("base") && !clone.continues(original.current()));
        // The shared ancestor covers only the records from before the fork.
        assert_eq!(clone.covered(|id| (id == "base").then_some(150)), Some(99));
        assert_eq!((clone.writer(99), clone.writer(100)), ("base", clone.current()));
    }

    #[test]
    fn only_incarnations_without_records_are_forgotten() {
        let mut lineage = Lineage::default();
        (1..=100).for_each(|lsn| lineage.begin(1, lsn));
        assert_eq!(lineage.predecessors().count(), 99);
        lineage.begin(100, 101);
        assert_eq!(lineage.predecessors().count(), REMEMBERED);
    }
}
