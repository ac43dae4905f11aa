//! Tracks WAL segment files and deletes them once no tenant's unflushed records pin them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use skald_model::TenantId;

use super::Lsn;
use super::end::WalEnd;
use super::error::{Error, Operation, Result};
use super::format::FILE_HEADER_LEN;
use super::watermarks::{self, WalWatermark, Watermarks};
use crate::metrics::WalMetrics;

/// The width of the sequence number in a file name.
const SEQUENCE_DIGITS: usize = 20;

/// The segment files of one WAL directory.
///
/// A file can be deleted once it is neither being written nor replayed and all its records are flushed. A
/// record's flush may be reported before the writer or replay pins it; such a record does not pin its file.
#[derive(Debug)]
pub(crate) struct SegmentFiles {
    dir: PathBuf,
    state: Mutex<State>,
    /// Serializes writes of the watermark file, which share one temporary file.
    persist_lock: Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    files: BTreeMap<u64, FileState>,
    /// Watermarks from an earlier process. Replay must check each against its table before using it, because
    /// the table may have been rolled back since.
    recovered: Watermarks,
    watermarks: Watermarks,
    /// Whether a flush watermark has advanced since the last persist.
    watermarks_dirty: bool,
}

#[derive(Debug)]
struct FileState {
    bytes: u64,
    /// Lower bound on the LSNs in the file.
    first_lsn: Lsn,
    /// Whether the file is being written or has yet to be replayed.
    in_use: bool,
    /// The highest unflushed LSN of each tenant with unflushed records in the file.
    pins: FxHashMap<TenantId, Lsn>,
}

impl SegmentFiles {
    /// Reads the watermarks and the end of the WAL in `dir`. Segment files are registered later with [`Self::add`].
    pub(crate) fn new(dir: &Path) -> Self {
        let mut recovered = watermarks::read(dir);
        recovered.end = recovered.end.max(WalEnd::read(dir));
        let state = State { recovered, ..State::default() };
        Self { dir: dir.to_owned(), state: Mutex::new(state), persist_lock: Mutex::default() }
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn path(&self, sequence: u64) -> PathBuf {
        self.dir.join(format!("{sequence:0SEQUENCE_DIGITS$}.wal"))
    }

    /// Registers a file that is being written or has yet to be replayed.
    pub(crate) fn add(&self, sequence: u64, bytes: u64, first_lsn: Lsn) {
        let file = FileState { bytes, first_lsn, in_use: true, pins: FxHashMap::default() };
        self.state.lock().files.insert(sequence, file);
    }

    pub(crate) fn set_len(&self, sequence: u64, bytes: u64) {
        if let Some(file) = self.state.lock().files.get_mut(&sequence) {
            file.bytes = bytes;
        }
    }

    /// Marks the file as no longer being written or replayed.
    pub(crate) fn release(&self, sequence: u64) {
        if let Some(file) = self.state.lock().files.get_mut(&sequence) {
            file.in_use = false;
        }
    }

    /// Retains the file until `tenant` is flushed up to `lsn`.
    pub(crate) fn pin(&self, sequence: u64, tenant: &TenantId, lsn: Lsn) {
        let mut state = self.state.lock();
        if state.watermarks.flushed.get(tenant).is_some_and(|flushed| flushed.lsn >= lsn) {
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

    /// Advances the tenant's watermark and removes its pins up to that LSN.
    pub(crate) fn mark_flushed(&self, tenant: &TenantId, watermark: WalWatermark) {
        let mut state = self.state.lock();
        if state.watermarks.flushed.get(tenant).is_none_or(|current| current.lsn < watermark.lsn) {
            state.watermarks.flushed.insert(tenant.clone(), watermark);
            state.watermarks_dirty = true;
        }

        for file in state.files.values_mut() {
            if file.pins.get(tenant).is_some_and(|highest| *highest <= watermark.lsn) {
                file.pins.remove(tenant);
            }
        }
    }

    /// Returns the watermark that an earlier process persisted for `tenant`.
    pub(crate) fn recovered_watermark(&self, tenant: &TenantId) -> Option<WalWatermark> {
        self.state.lock().recovered.flushed.get(tenant).copied()
    }

    /// Returns the highest LSN among the recovered watermarks, or 0 if there are none.
    pub(crate) fn max_recovered_lsn(&self) -> Lsn {
        self.state.lock().recovered.flushed.values().map(|watermark| watermark.lsn).max().unwrap_or(0)
    }

    /// Returns the sequence number of the newest file that an earlier process recorded.
    pub(crate) fn recovered_last_sequence(&self) -> Option<u64> {
        self.state.lock().recovered.end.map(|end| end.sequence)
    }

    /// Returns a file's synced length as recorded by an earlier process, or 0 if it is unknown.
    pub(crate) fn recovered_synced_len(&self, sequence: u64) -> u64 {
        match self.state.lock().recovered.end {
            Some(end) if end.sequence == sequence => end.synced,
            _ => 0,
        }
    }

    /// Persists the flush watermarks if they changed. Performs blocking I/O.
    pub(crate) fn persist_watermarks(&self) -> Result<()> {
        let _guard = self.persist_lock.lock();
        let Some(watermarks) = self.state.lock().begin_persist() else { return Ok(()) };

        let result = watermarks::write(&self.dir, &watermarks);
        if result.is_err() {
            self.state.lock().watermarks_dirty = true;
        }
        result
    }

    /// Deletes the files that are neither in use nor pinned, and returns their count. Performs blocking I/O.
    pub(crate) fn remove_unpinned(&self, metrics: &WalMetrics) -> Result<usize> {
        let mut removed = 0;
        while let Some((sequence, file)) = self.take_unpinned() {
            let path = self.path(sequence);
            match std::fs::remove_file(&path) {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                    self.state.lock().files.insert(sequence, file);
                    return Err(Error::io(Operation::Remove, &path, e));
                }
                _ => removed += 1,
            }
        }

        metrics.disk_bytes.set(self.bytes() as i64);
        Ok(removed)
    }

    /// Unregisters the oldest file that is neither in use nor pinned, and returns it with its sequence number.
    fn take_unpinned(&self) -> Option<(u64, FileState)> {
        let mut state = self.state.lock();
        let (&sequence, _) = state.files.iter().find(|(_, file)| !file.in_use && file.pins.is_empty())?;
        state.files.remove_entry(&sequence)
    }

    /// Returns the total size of all files in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.state.lock().files.values().map(|file| file.bytes).sum()
    }

    /// Returns the sequence number of the newest file that has records, or 0 if none has.
    pub(crate) fn last_with_records(&self) -> u64 {
        let state = self.state.lock();
        let last = state.files.iter().rfind(|(_, file)| file.bytes > FILE_HEADER_LEN as u64);
        last.map_or(0, |(sequence, _)| *sequence)
    }

    /// Returns the tenants that pin the files up to `sequence`, or `None` if all of those files are deleted.
    pub(crate) fn tenants_pinning_until(&self, sequence: u64) -> Option<BTreeSet<TenantId>> {
        let state = self.state.lock();
        let mut files = state.files.range(..=sequence).peekable();
        files.peek()?;
        Some(files.flat_map(|(_, file)| file.pins.keys().cloned()).collect())
    }

    /// Returns the tenants that pin the oldest files, considering only as many files as must be deleted to
    /// shrink the WAL to `max_bytes`.
    pub(crate) fn tenants_pinning_excess(&self, max_bytes: u64) -> Vec<TenantId> {
        let state = self.state.lock();
        let mut excess = state.files.values().map(|file| file.bytes).sum::<u64>().saturating_sub(max_bytes);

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
    /// If a write of the watermark file is due, marks the state as persisted and returns the contents.
    fn begin_persist(&mut self) -> Option<Watermarks> {
        if !self.watermarks_dirty {
            return None;
        }

        self.watermarks_dirty = false;
        self.evict_obsolete_watermarks();
        Some(self.watermarks_to_persist())
    }

    /// Evicts the watermarks that precede all remaining files. The highest one always stays, so that the next
    /// process can continue above that LSN even if all segment files are lost.
    fn evict_obsolete_watermarks(&mut self) {
        let first = self.files.values().map(|file| file.first_lsn).min().unwrap_or(0);
        let flushed = &mut self.watermarks.flushed;
        let highest = flushed.values().map(|watermark| watermark.lsn).max();
        flushed.retain(|_, watermark| watermark.lsn >= first || Some(watermark.lsn) == highest);
    }

    /// Returns the current watermarks, plus the highest recovered one if it exceeds all of them.
    fn watermarks_to_persist(&self) -> Watermarks {
        let mut watermarks = self.watermarks.clone();
        let highest = watermarks.flushed.values().map(|watermark| watermark.lsn).max();
        if let Some((tenant, watermark)) =
            self.recovered.flushed.iter().max_by_key(|(_, watermark)| watermark.lsn)
            && Some(watermark.lsn) > highest
        {
            watermarks.flushed.entry(tenant.clone()).or_insert(*watermark);
        }
        watermarks
    }
}

/// Returns the sequence numbers of the segment files in `dir`, sorted.
pub(crate) fn list(dir: &Path) -> Result<Vec<u64>> {
    let mut sequences = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(|e| Error::io(Operation::List, dir, e))? {
        let name = entry.map_err(|e| Error::io(Operation::List, dir, e))?.file_name();
        sequences.extend(name.to_str().and_then(parse_sequence));
    }
    sequences.sort_unstable();
    Ok(sequences)
}

fn parse_sequence(file_name: &str) -> Option<u64> {
    let digits = file_name.strip_suffix(".wal")?;
    if digits.len() != SEQUENCE_DIGITS {
        return None;
    }
    digits.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_metrics() -> WalMetrics {
        crate::metrics::Metrics::for_test().wal
    }

    fn tenant(name: &str) -> TenantId {
        TenantId::new(name).unwrap()
    }

    fn watermark(lsn: Lsn) -> WalWatermark {
        WalWatermark { lsn, version: 1 }
    }

    /// Creates one file per sequence number. Each is registered as 10 bytes long, and their first LSNs are 1,
    /// 4, 7 and so on.
    fn files(dir: &Path, sequences: std::ops::Range<u64>) -> SegmentFiles {
        let files = SegmentFiles::new(dir);
        for s in sequences {
            std::fs::write(files.path(s), b"x").unwrap();
            files.add(s, 10, s * 3 - 2);
        }
        files
    }

    #[test]
    fn removes_file_once_all_tenants_are_flushed() {
        let dir = tempfile::tempdir().unwrap();
        let files = files(dir.path(), 1..4);
        let metrics = test_metrics();
        // The arguments are the file, the tenant and the LSN of its record.
        files.pin(1, &tenant("a"), 5);
        files.pin(1, &tenant("b"), 6);
        files.pin(2, &tenant("a"), 9);
        files.release(1);
        files.release(2);
        assert_eq!(files.remove_unpinned(&metrics).unwrap(), 0);
        files.mark_flushed(&tenant("a"), watermark(5));
        assert_eq!(files.tenants_pinning_excess(0), [tenant("a"), tenant("b")]);
        assert_eq!(files.remove_unpinned(&metrics).unwrap(), 0);
        files.mark_flushed(&tenant("b"), watermark(7));
        assert_eq!(files.remove_unpinned(&metrics).unwrap(), 1);
        files.mark_flushed(&tenant("a"), watermark(100));
        assert_eq!(files.remove_unpinned(&metrics).unwrap(), 1);
        assert_eq!(list(dir.path()).unwrap(), [3], "the file in use is retained");
    }

    #[test]
    fn retains_watermarks_while_records_remain() {
        let dir = tempfile::tempdir().unwrap();
        // The files start at LSNs 1, 4 and 7.
        let files = files(dir.path(), 1..4);
        files.mark_flushed(&tenant("a"), watermark(3));
        files.mark_flushed(&tenant("b"), watermark(9));
        files.persist_watermarks().unwrap();
        assert_eq!(watermarks::read(dir.path()).flushed.len(), 2);
        files.release(1);
        files.remove_unpinned(&test_metrics()).unwrap();
        files.mark_flushed(&tenant("b"), watermark(10));
        files.persist_watermarks().unwrap();
        let flushed = watermarks::read(dir.path()).flushed;
        assert_eq!(flushed, [(tenant("b"), watermark(10))].into_iter().collect());
    }

    #[test]
    fn persists_watermarks_concurrently() {
        let dir = tempfile::tempdir().unwrap();
        let files = files(dir.path(), 1..2);
        std::thread::scope(|scope| {
            for name in ["a", "b", "c", "d"] {
                let files = &files;
                scope.spawn(move || {
                    for lsn in 1..50 {
                        files.mark_flushed(&tenant(name), watermark(lsn));
                        files.persist_watermarks().unwrap();
                    }
                });
            }
        });
        assert!(watermarks::read(dir.path()).flushed.values().all(|watermark| watermark.lsn == 49));
    }

    #[test]
    fn ignores_pin_for_flushed_record() {
        let dir = tempfile::tempdir().unwrap();
        let files = files(dir.path(), 1..2);
        files.mark_flushed(&tenant("a"), watermark(8));
        files.pin(1, &tenant("a"), 8);
        files.release(1);
        assert_eq!(files.remove_unpinned(&test_metrics()).unwrap(), 1);
    }

    #[test]
    fn reports_only_tenants_pinning_excess() {
        let dir = tempfile::tempdir().unwrap();
        let files = files(dir.path(), 1..4);
        files.pin(1, &tenant("a"), 1);
        files.pin(2, &tenant("b"), 2);
        files.pin(3, &tenant("c"), 3);
        assert_eq!(files.tenants_pinning_excess(15), [tenant("a"), tenant("b")]);
        assert!(files.tenants_pinning_excess(30).is_empty());
    }
}
