//! The files of the log, and the tenants whose uncovered records keep each of them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use skald_model::TenantId;
use tokio::time::Instant;

use super::Lsn;
use super::error::{Error, Result};
use super::marks::{self, LogEnd, Mark, Marks};
use crate::metrics::WalMetrics;

/// The time after which the end of the log is written down again while it grows.
const END_PERIOD: Duration = Duration::from_secs(10);

/// The files of one log directory.
///
/// A file can be deleted when it is neither written to nor replayed, and every record in it is covered. A flush may
/// overtake the writer of the log. So a record that comes after its coverage does not keep its file.
#[derive(Debug)]
pub(crate) struct Files {
    dir: PathBuf,
    state: Mutex<State>,
    /// Held while the marks are written, so that one writer does not take the new file from another.
    writing_marks: Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    files: BTreeMap<u64, FileState>,
    /// The marks of an earlier process, which the tables have to prove.
    earlier: Marks,
    marks: Marks,
    /// The tables have more than the marks on disk say.
    marks_are_old: bool,
    /// The log has grown since.
    end_is_old: bool,
    /// The time at which the marks were written last.
    marked_at: Option<Instant>,
}

#[derive(Debug)]
struct FileState {
    bytes: u64,
    /// No record in the file has a lower number.
    first_lsn: Lsn,
    /// The file is still written to, or still to be replayed.
    in_use: bool,
    /// The highest uncovered LSN of each tenant with uncovered records in the file.
    pins: FxHashMap<TenantId, Lsn>,
}

impl Files {
    /// Reads the marks in `dir`. The files are added later.
    pub(crate) fn new(dir: &Path) -> Self {
        let state = State { earlier: marks::read(dir), ..State::default() };
        Self { dir: dir.to_owned(), state: Mutex::new(state), writing_marks: Mutex::default() }
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn path(&self, sequence: u64) -> PathBuf {
        self.dir.join(format!("{sequence:020}.wal"))
    }

    /// Adds a file that is written to or has to be replayed.
    pub(crate) fn add(&self, sequence: u64, bytes: u64, first_lsn: Lsn) {
        let file = FileState { bytes, first_lsn, in_use: true, pins: FxHashMap::default() };
        self.state.lock().files.insert(sequence, file);
    }

    pub(crate) fn set_len(&self, sequence: u64, bytes: u64) {
        if let Some(file) = self.state.lock().files.get_mut(&sequence) {
            file.bytes = bytes;
        }
    }

    /// Notes that the file will not be written to or read any more.
    pub(crate) fn done(&self, sequence: u64) {
        if let Some(file) = self.state.lock().files.get_mut(&sequence) {
            file.in_use = false;
        }
    }

    /// Keeps the file until `tenant` is covered up to `lsn`.
    pub(crate) fn pin(&self, sequence: u64, tenant: &TenantId, lsn: Lsn) {
        let mut state = self.state.lock();
        if state.marks.covered.get(tenant).is_some_and(|covered| covered.lsn >= lsn) {
            return;
        }
        if let Some(file) = state.files.get_mut(&sequence) {
            match file.pins.get_mut(tenant) {
                Some(highest) => *highest = lsn.max(*highest),
                None => {
                    file.pins.insert(tenant.clone(), lsn);
                }
            }
        }
    }

    /// Notes that the table has some records of `tenant`.
    pub(crate) fn cover(&self, tenant: &TenantId, mark: Mark) {
        let mut state = self.state.lock();
        if state.marks.covered.get(tenant).is_none_or(|known| known.lsn < mark.lsn) {
            state.marks.covered.insert(tenant.clone(), mark);
            state.marks_are_old = true;
        }
        for file in state.files.values_mut() {
            if file.pins.get(tenant).is_some_and(|highest| *highest <= mark.lsn) {
                file.pins.remove(tenant);
            }
        }
    }

    /// Returns the mark that an earlier process has left for `tenant`.
    pub(crate) fn earlier_mark(&self, tenant: &TenantId) -> Option<Mark> {
        self.state.lock().earlier.covered.get(tenant).copied()
    }

    /// Returns the highest LSN that an earlier process has marked; 0 if there is none.
    pub(crate) fn highest_marked(&self) -> Lsn {
        self.state.lock().earlier.covered.values().map(|mark| mark.lsn).max().unwrap_or(0)
    }

    /// Notes how much of the newest file is on disk.
    pub(crate) fn set_synced(&self, sequence: u64, synced: u64) {
        let mut state = self.state.lock();
        state.marks.end = Some(LogEnd { sequence, synced });
        state.end_is_old = true;
    }

    /// Returns the number of the newest file that an earlier process wrote to.
    pub(crate) fn last_earlier(&self) -> Option<u64> {
        self.state.lock().earlier.end.map(|end| end.sequence)
    }

    /// Returns how much of a file was on disk when an earlier process looked last; 0 if nobody knows.
    pub(crate) fn synced_earlier(&self, sequence: u64) -> u64 {
        let end = self.state.lock().earlier.end;
        end.filter(|end| end.sequence == sequence).map_or(0, |end| end.synced)
    }

    /// Writes down for the next start which records are covered, and from time to time where the log ends. Blocks on the file
    /// system.
    pub(crate) fn mark(&self, is_last: bool) -> Result<()> {
        let _one_at_a_time = self.writing_marks.lock();
        let marks = {
            let mut state = self.state.lock();
            let is_time = is_last || state.marked_at.is_none_or(|at| at.elapsed() >= END_PERIOD);
            if !(state.marks_are_old || state.end_is_old && is_time) {
                return Ok(());
            }
            (state.marks_are_old, state.end_is_old) = (false, false);
            state.marked_at = Some(Instant::now());
            state.forget_old_marks();
            state.marks_to_write()
        };
        let written = marks::write(&self.dir, &marks);
        if written.is_err() {
            self.state.lock().marks_are_old = true;
        }
        written
    }

    /// Deletes the files that nobody needs, and returns how many. Blocks on the file system.
    pub(crate) fn remove_unpinned(&self, metrics: &WalMetrics) -> Result<usize> {
        let mut removed = 0;
        loop {
            let free = |f: &FileState| !f.in_use && f.pins.is_empty();
            let Some((sequence, file)) = ({
                let mut state = self.state.lock();
                let next = state.files.iter().find(|(_, f)| free(f)).map(|(s, _)| *s);
                next.and_then(|s| state.files.remove_entry(&s))
            }) else {
                metrics.disk_bytes.set(self.bytes() as i64);
                return Ok(removed);
            };
            let path = self.path(sequence);
            match std::fs::remove_file(&path) {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                    self.state.lock().files.insert(sequence, file);
                    return Err(Error::io("removing", &path, e));
                }
                _ => removed += 1,
            }
        }
    }

    /// Returns the bytes of all files.
    pub(crate) fn bytes(&self) -> u64 {
        self.state.lock().files.values().map(|f| f.bytes).sum()
    }

    /// Returns the tenants whose records keep the oldest files, as long as all files have more than `bytes_max` bytes.
    pub(crate) fn pinning_beyond(&self, bytes_max: u64) -> Vec<TenantId> {
        let state = self.state.lock();
        let mut excess = state.files.values().map(|f| f.bytes).sum::<u64>().saturating_sub(bytes_max);
        let mut tenants = Vec::new();
        for file in state.files.values() {
            if excess == 0 {
                break;
            }
            excess = excess.saturating_sub(file.bytes);
            tenants.extend(file.pins.keys().cloned());
        }
        tenants.sort_unstable();
        tenants.dedup();
        tenants
    }
}

impl State {
    /// Forgets the marks of tenants that have no records in the files. The highest mark stays: it tells which numbers were
    /// used, should the files be lost.
    fn forget_old_marks(&mut self) {
        let first = self.files.values().map(|f| f.first_lsn).min().unwrap_or(0);
        let covered = &mut self.marks.covered;
        let highest = covered.values().map(|mark| mark.lsn).max();
        covered.retain(|_, mark| mark.lsn >= first || Some(mark.lsn) == highest);
    }

    /// Returns the marks to write, and with them the highest one of the earlier process if no new one is higher.
    fn marks_to_write(&self) -> Marks {
        let mut marks = self.marks.clone();
        let highest = marks.covered.values().map(|mark| mark.lsn).max();
        if let Some((tenant, mark)) = self.earlier.covered.iter().max_by_key(|(_, mark)| mark.lsn)
            && Some(mark.lsn) > highest
        {
            marks.covered.entry(tenant.clone()).or_insert(*mark);
        }
        marks
    }
}

/// Returns the numbers of the log files in `dir`, in order.
pub(crate) fn list(dir: &Path) -> Result<Vec<u64>> {
    let failed = |e| Error::io("listing", dir, e);
    let mut sequences = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        let sequence = name.to_str().and_then(|n| n.strip_suffix(".wal")).filter(|n| n.len() == 20);
        sequences.extend(sequence.and_then(|n| n.parse::<u64>().ok()));
    }
    sequences.sort_unstable();
    Ok(sequences)
}

/// Makes a new or removed name in `dir` durable.
pub(crate) fn sync_dir(dir: &Path) -> Result<()> {
    std::fs::File::open(dir).and_then(|d| d.sync_all()).map_err(|e| Error::io("syncing", dir, e))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metrics_of_test() -> WalMetrics {
        crate::metrics::Metrics::of_test().wal
    }

    fn tenant(name: &str) -> TenantId {
        TenantId::new(name).unwrap()
    }

    fn mark(lsn: Lsn) -> Mark {
        Mark { lsn, version: 1 }
    }

    fn files(dir: &Path, sequences: std::ops::Range<u64>) -> Files {
        let files = Files::new(dir);
        for s in sequences {
            std::fs::write(files.path(s), b"x").unwrap();
            files.add(s, 10, s * 3 - 2);
        }
        files
    }

    #[test]
    fn a_file_goes_when_every_tenant_in_it_is_covered() {
        let dir = tempfile::tempdir().unwrap();
        let files = files(dir.path(), 1..4);
        let metrics = metrics_of_test();
        files.pin(1, &tenant("a"), 5);
        files.pin(1, &tenant("b"), 6);
        files.pin(2, &tenant("a"), 9);
        files.done(1);
        files.done(2);
        assert_eq!(files.remove_unpinned(&metrics).unwrap(), 0);
        files.cover(&tenant("a"), mark(5));
        assert_eq!(files.pinning_beyond(0), [tenant("a"), tenant("b")]);
        assert_eq!(files.remove_unpinned(&metrics).unwrap(), 0);
        files.cover(&tenant("b"), mark(7));
        assert_eq!(files.remove_unpinned(&metrics).unwrap(), 1);
        files.cover(&tenant("a"), mark(100));
        assert_eq!(files.remove_unpinned(&metrics).unwrap(), 1);
        assert_eq!(list(dir.path()).unwrap(), [3], "the file in use stays");
    }

    #[test]
    fn marks_stay_as_long_as_the_log_has_records_of_their_tenant() {
        let dir = tempfile::tempdir().unwrap();
        // The files begin with the records 1, 4 and 7.
        let files = files(dir.path(), 1..4);
        files.cover(&tenant("a"), mark(3));
        files.cover(&tenant("b"), mark(9));
        files.mark(false).unwrap();
        assert_eq!(marks::read(dir.path()).covered.len(), 2);
        files.done(1);
        files.remove_unpinned(&metrics_of_test()).unwrap();
        files.cover(&tenant("b"), mark(10));
        files.mark(false).unwrap();
        assert_eq!(marks::read(dir.path()).covered, [(tenant("b"), mark(10))].into_iter().collect());
    }

    #[test]
    fn many_may_write_the_marks_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let files = files(dir.path(), 1..2);
        std::thread::scope(|scope| {
            for name in ["a", "b", "c", "d"] {
                let files = &files;
                scope.spawn(move || {
                    for lsn in 1..50 {
                        files.cover(&tenant(name), mark(lsn));
                        files.mark(false).unwrap();
                    }
                });
            }
        });
        assert!(marks::read(dir.path()).covered.values().all(|mark| mark.lsn == 49));
    }

    #[test]
    fn a_pin_after_its_coverage_is_not_kept() {
        let dir = tempfile::tempdir().unwrap();
        let files = files(dir.path(), 1..2);
        files.cover(&tenant("a"), mark(8));
        files.pin(1, &tenant("a"), 8);
        files.done(1);
        assert_eq!(files.remove_unpinned(&metrics_of_test()).unwrap(), 1);
    }

    #[test]
    fn only_the_tenants_of_the_oldest_excess_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let files = files(dir.path(), 1..4);
        files.pin(1, &tenant("a"), 1);
        files.pin(2, &tenant("b"), 2);
        files.pin(3, &tenant("c"), 3);
        assert_eq!(files.pinning_beyond(15), [tenant("a"), tenant("b")]);
        assert!(files.pinning_beyond(30).is_empty());
    }
}
