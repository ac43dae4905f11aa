//! Tests of the WAL: replay, torn tails, corruption, rotation and I/O failures.

use std::io::{ErrorKind, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use proptest::prelude::*;
use skald_model::{Batch, PushStamp};

use super::format::{FILE_HEADER_LEN, RecordHeader};
use super::writer::WalFile;
use super::*;
use crate::metrics::Metrics;
use crate::test_util::{self, tenant};

fn config(dir: &Path) -> WalConfig {
    WalConfig { dir: dir.to_owned(), ..WalConfig::default() }
}

fn metrics() -> WalMetrics {
    Metrics::for_test().wal
}

fn sample(tenant_name: &str, line: &str) -> Batch {
    test_util::batch(&tenant(tenant_name), &[("a", &[(1, line, ""), (2, "second", "m")])])
}

fn compress(batch: &Batch) -> CompressedBatch {
    CompressedBatch::new(&batch.encode(|_| true))
}

fn decompress(record: &Record) -> Batch {
    CompressedBatch::from_bytes(record.batch.clone()).unwrap().decompress().unwrap()
}

fn run<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

/// Appends a push that was received at Unix time `second`, and waits until it is written.
async fn append(wal: &Wal, tenant_name: &str, second: i64, batch: &Batch) -> skald_model::Result<Lsn> {
    let record = EncodedRecord::new(&tenant(tenant_name), &PushStamp::unnumbered(second), &compress(batch))?;
    let reservation = wal.reserve(&record).await;
    let (lsn, ack) = wal.append(&tenant(tenant_name), record, reservation)?;
    ack.wait().await?;
    Ok(lsn)
}

/// Appends one record per line, syncing each separately, then closes the WAL.
fn write(config: &WalConfig, lines: &[&str]) -> Vec<Lsn> {
    let (wal, mut replay) = Wal::open(config, &metrics()).unwrap();
    while replay.read_next().unwrap().is_some() {}
    let lsns = lines.iter().map(|t| run(append(&wal, "t", 5, &sample("t", t))).unwrap()).collect();
    wal.close();
    lsns
}

fn first_line(record: &Record) -> String {
    let batch = decompress(record);
    test_util::entries(&batch)[0].2.clone()
}

/// Replays the WAL and returns the first line of each record.
fn read(config: &WalConfig) -> Result<Vec<String>> {
    let (wal, mut replay) = Wal::open(config, &metrics())?;
    let mut lines = Vec::new();
    while let Some(record) = replay.read_next()? {
        lines.push(first_line(&record));
    }
    wal.close();
    Ok(lines)
}

/// Returns a watermark at `lsn`, with an arbitrary table version.
fn watermark(lsn: Lsn) -> WalWatermark {
    WalWatermark { lsn, version: 7 }
}

fn first_file(dir: &Path) -> PathBuf {
    dir.join(format!("{:020}.wal", 1))
}

/// Returns the start offset of each record, followed by the file length.
fn record_offsets(bytes: &[u8]) -> Vec<usize> {
    let mut offset = FILE_HEADER_LEN;
    let mut offsets = vec![offset];
    while let Some(header) = RecordHeader::decode(&bytes[offset..]) {
        offset += format::RECORD_HEADER_LEN + header.payload_len as usize;
        offsets.push(offset);
    }
    offsets
}

#[test]
fn refuses_other_format_version_even_if_corruption_is_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let config = WalConfig { corrupt_action: CorruptAction::Skip, ..config(dir.path()) };
    write(&config, &["one"]);

    let path = first_file(dir.path());
    let mut bytes = std::fs::read(&path).unwrap();
    let header = format::FileHeader { version: 1, ..format::FileHeader::decode(&bytes).unwrap() };
    bytes[..FILE_HEADER_LEN].copy_from_slice(&header.encode());
    std::fs::write(&path, &bytes).unwrap();

    assert!(matches!(read(&config), Err(Error::UnsupportedVersion { version: 1, .. })));
    assert_eq!(std::fs::read(&path).unwrap(), bytes);
}

#[test]
fn replays_in_order_across_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let mut lsns = write(&config, &["one", "two"]);
    lsns.extend(write(&config, &["three"]));
    assert!(lsns.is_sorted_by(|a, b| a < b), "{lsns:?}");
    // Each open starts a new range (term) of 2^40 LSNs.
    assert!(lsns[2] - lsns[1] > 1 << 39, "reopening starts a new term");
    assert_eq!(read(&config).unwrap(), ["one", "two", "three"]);
    assert_eq!(read(&config).unwrap(), ["one", "two", "three"], "replay is idempotent");
}

#[test]
fn truncates_torn_tail_at_any_offset() {
    let dir = tempfile::tempdir().unwrap();
    write(&config(dir.path()), &["one", "two", "three"]);
    let bytes = std::fs::read(first_file(dir.path())).unwrap();
    let offsets = record_offsets(&bytes);
    assert_eq!(*offsets.last().unwrap(), bytes.len());
    for len in 0..bytes.len() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(first_file(dir.path()), &bytes[..len]).unwrap();
        let complete = offsets[1..].iter().filter(|end| **end <= len).count();
        let config = config(dir.path());
        assert_eq!(read(&config).unwrap(), ["one", "two", "three"][..complete], "truncated to {len}");
        write(&config, &["four"]);
        let lines = read(&config).unwrap();
        assert_eq!(lines.len(), complete + 1, "truncated to {len}");
        assert_eq!(lines.last().unwrap(), "four", "truncated to {len}");
    }
}

#[test]
fn reports_or_skips_corrupt_acknowledged_record() {
    let dir = tempfile::tempdir().unwrap();
    write(&config(dir.path()), &["one", "two", "three"]);
    let path = first_file(dir.path());
    let bytes = std::fs::read(&path).unwrap();
    let offsets = record_offsets(&bytes);
    for position in offsets[1]..offsets[2] {
        let mut corrupt = bytes.clone();
        corrupt[position] ^= 0x40;
        std::fs::write(&path, &corrupt).unwrap();
        let error = read(&config(dir.path())).unwrap_err();
        assert!(matches!(&error, Error::Corrupt { offset, .. } if *offset == offsets[1] as u64), "{error}");
        assert!(error.to_string().contains("corrupt_action"), "{error}");
        let skip = WalConfig { corrupt_action: CorruptAction::Skip, ..config(dir.path()) };
        assert_eq!(read(&skip).unwrap(), ["one", "three"], "corrupt at {position}");
    }
}

#[test]
fn detects_corruption_in_older_file() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    write(&config, &["one"]);
    write(&config, &["two"]);
    let path = first_file(dir.path());
    let bytes = std::fs::read(&path).unwrap();
    std::fs::write(&path, &bytes[..bytes.len() - 1]).unwrap();
    assert!(matches!(read(&config).unwrap_err(), Error::Corrupt { .. }));
    std::fs::write(&path, b"garbage where a header should be, and then some").unwrap();
    assert!(matches!(read(&config).unwrap_err(), Error::Corrupt { offset: 0, .. }));
    let skip = WalConfig { corrupt_action: CorruptAction::Skip, ..config };
    assert_eq!(read(&skip).unwrap(), ["two"]);
}

/// A crash can lose only unsynced bytes, so this is not a torn tail.
#[test]
fn detects_truncation_below_synced_length() {
    let dir = tempfile::tempdir().unwrap();
    write(&config(dir.path()), &["one", "two"]);
    let path = first_file(dir.path());
    let bytes = std::fs::read(&path).unwrap();
    let offsets = record_offsets(&bytes);
    // Each case is the length to truncate the file to, and the number of records that survive.
    for (len, surviving) in [(0, 0), (10, 0), (offsets[1], 1), (offsets[1] + 5, 1), (offsets[2] - 1, 1)] {
        std::fs::write(&path, &bytes[..len]).unwrap();
        let error = read(&config(dir.path())).unwrap_err();
        assert!(matches!(error, Error::Corrupt { .. }), "truncated to {len}");
        let skip = WalConfig { corrupt_action: CorruptAction::Skip, ..config(dir.path()) };
        let (_wal, mut replay) = Wal::open(&skip, &metrics()).unwrap();
        let lines = std::iter::from_fn(|| replay.read_next().unwrap());
        assert_eq!(lines.count(), surviving, "truncated to {len}");
    }
}

/// Appends two records, and returns a copy of the directory as `kill -9` would leave it.
fn killed_after_two_records() -> tempfile::TempDir {
    let [live, killed] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (wal, _) = Wal::open(&config(live.path()), &metrics()).unwrap();
    for line in ["one", "two"] {
        run(append(&wal, "t", 5, &sample("t", line))).unwrap();
    }
    for entry in std::fs::read_dir(live.path()).unwrap().map(|entry| entry.unwrap()) {
        std::fs::copy(entry.path(), killed.path().join(entry.file_name())).unwrap();
    }
    wal.close();
    killed
}

/// Replays the WAL and closes it, as a start does. Returns whether records are lost.
fn has_lost_records(config: &WalConfig) -> Result<bool> {
    let (wal, mut replay) = Wal::open(config, &metrics())?;
    let records: Result<Vec<_>> = std::iter::from_fn(|| replay.read_next().transpose()).collect();
    wal.close();
    records.map(|_| replay.has_lost_records())
}

#[test]
fn detects_cut_right_after_acknowledgment_at_every_start() {
    let offsets = record_offsets(&std::fs::read(first_file(killed_after_two_records().path())).unwrap());
    for len in [0, offsets[0], offsets[1], offsets[1] + 5, offsets[2] - 1] {
        let dir = killed_after_two_records();
        let file = std::fs::File::options().write(true).open(first_file(dir.path())).unwrap();
        file.set_len(len as u64).unwrap();

        for _ in 0..2 {
            let error = has_lost_records(&config(dir.path())).unwrap_err();
            assert!(matches!(error, Error::Corrupt { .. }), "cut to {len}");
        }
        let skip = WalConfig { corrupt_action: CorruptAction::Skip, ..config(dir.path()) };
        assert!(has_lost_records(&skip).unwrap(), "cut to {len}");
    }
}

/// A power failure can leave any part of the unsynced record, and of the unsynced end.
#[test]
fn torn_tail_and_torn_end_are_no_loss() {
    let end = std::fs::read(killed_after_two_records().path().join("synced")).unwrap();
    let mut flipped = end.clone();
    flipped[10] ^= 1;
    for end in [&end[..], &end[..12], &flipped, &[0; 20], &[]] {
        let dir = killed_after_two_records();
        let mut bytes = std::fs::read(first_file(dir.path())).unwrap();
        bytes.extend_from_within(FILE_HEADER_LEN..FILE_HEADER_LEN + 40);
        std::fs::write(first_file(dir.path()), bytes).unwrap();
        std::fs::write(dir.path().join("synced"), end).unwrap();

        assert!(!has_lost_records(&config(dir.path())).unwrap());
        assert_eq!(read(&config(dir.path())).unwrap(), ["one", "two"]);
    }
}

#[test]
fn treats_unsynced_corruption_as_torn_tail() {
    let dir = tempfile::tempdir().unwrap();
    // Each record's header states how much of the file was synced when it was written. Without fsync that is
    // 0, so no record shows that the damaged bytes were ever durable.
    let config = WalConfig { fsync: false, ..config(dir.path()) };
    write(&config, &["one", "two", "three"]);
    // A clean close records the synced length in the file `synced`. Remove it to simulate a crash.
    std::fs::remove_file(dir.path().join("synced")).unwrap();
    let path = first_file(dir.path());
    let mut bytes = std::fs::read(&path).unwrap();
    // A byte in the payload of the second record, whose header has 32 bytes.
    let offset = record_offsets(&bytes)[1] + 40;
    bytes[offset] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    assert_eq!(read(&config).unwrap(), ["one"]);
}

#[test]
fn rotates_and_removes_flushed_files() {
    let dir = tempfile::tempdir().unwrap();
    let config = WalConfig { segment_bytes: 200, ..config(dir.path()) };
    let (wal, _) = Wal::open(&config, &metrics()).unwrap();
    let long = "x".repeat(150);
    let lsns: Vec<_> =
        (0..4).map(|i| run(append(&wal, ["a", "b"][i % 2], 0, &sample("a", &long))).unwrap()).collect();
    assert_eq!(files::list(dir.path()).unwrap().len(), 4, "one record per file");
    wal.mark_flushed(&tenant("a"), watermark(lsns[2]));
    assert_eq!(wal.remove_flushed().unwrap(), 2);
    wal.mark_flushed(&tenant("b"), watermark(lsns[3]));
    assert_eq!(wal.remove_flushed().unwrap(), 1, "the active file is retained");
    wal.close();
}

#[test]
fn flushed_records_do_not_pin_replayed_files() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let lsns = write(&config, &["one", "two"]);
    let (wal, mut replay) = Wal::open(&config, &metrics()).unwrap();
    wal.mark_flushed(&tenant("t"), watermark(lsns[1]));
    while replay.read_next().unwrap().is_some() {}
    assert_eq!(wal.remove_flushed().unwrap(), 1);
    wal.close();
}

#[test]
fn recovers_watermarks_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let (wal, _) = Wal::open(&config, &metrics()).unwrap();
    let lsns: Vec<_> =
        ["one", "two", "three"].map(|l| run(append(&wal, "t", 0, &sample("a", l))).unwrap()).into();
    wal.mark_flushed(&tenant("t"), watermark(lsns[1]));
    assert_eq!(wal.remove_flushed().unwrap(), 0);
    wal.close();
    assert_eq!(read(&config).unwrap(), ["one", "two", "three"], "watermarks alone do not skip records");
    let (wal, _) = Wal::open(&config, &metrics()).unwrap();
    assert_eq!(wal.recovered_watermark(&tenant("t")), Some(watermark(lsns[1])));
    wal.close();
    // If the segment files are lost but the watermarks survive, new records must not appear flushed.
    for sequence in files::list(dir.path()).unwrap() {
        std::fs::remove_file(dir.path().join(format!("{sequence:020}.wal"))).unwrap();
    }
    let four = write(&config, &["four"]);
    assert!(four[0] > lsns[1]);
}

#[test]
fn group_commit_preserves_order() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let metrics = metrics();
    let (wal, _) = Wal::open(&config, &metrics).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).build().unwrap();
    runtime.block_on(async {
        let mut acks = Vec::new();
        for i in 0..500 {
            let batch = sample("t", &format!("{i:03}"));
            let record = EncodedRecord::new(&tenant("t"), &PushStamp::default(), &compress(&batch)).unwrap();
            let reservation = wal.reserve(&record).await;
            acks.push(wal.append(&tenant("t"), record, reservation).unwrap().1);
        }
        for ack in acks {
            ack.wait().await.unwrap();
        }
    });
    assert_eq!(metrics.records_logged.get(), 500);
    assert!(metrics.sync_seconds.get_sample_count() < 500, "records share syncs");
    wal.close();
    let lines = read(&config).unwrap();
    assert_eq!(lines.len(), 500);
    assert!(lines.is_sorted());
}

#[test]
fn accepts_record_larger_than_queue() {
    let dir = tempfile::tempdir().unwrap();
    let config = WalConfig { queue_bytes: 1024, segment_bytes: 1024, ..config(dir.path()) };
    let long = "y".repeat(10_000);
    write(&config, &[&long]);
    assert_eq!(read(&config).unwrap(), [long]);
}

#[test]
fn rejects_append_after_close() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, _) = Wal::open(&config(dir.path()), &metrics()).unwrap();
    wal.close();
    let error = run(append(&wal, "t", 0, &sample("t", "late"))).unwrap_err();
    assert_eq!(error.kind, skald_model::Kind::Unavailable);
}

/// A file whose writes or syncs fail while the corresponding flag is set.
struct FaultyFile {
    file: std::fs::File,
    fail_writes: Arc<AtomicBool>,
    fail_syncs: Arc<AtomicBool>,
}

impl WalFile for FaultyFile {
    fn write(&mut self, slices: &mut [IoSlice<'_>]) -> std::io::Result<()> {
        if self.fail_writes.load(Ordering::SeqCst) {
            // Simulate a partial write.
            let half = slices.len() / 2;
            WalFile::write(&mut self.file, &mut slices[..half])?;
            return Err(ErrorKind::StorageFull.into());
        }
        WalFile::write(&mut self.file, slices)
    }
    fn sync(&mut self) -> std::io::Result<()> {
        if self.fail_syncs.load(Ordering::SeqCst) { Err(ErrorKind::Other.into()) } else { self.file.sync() }
    }
    fn truncate(&mut self, len: u64) -> std::io::Result<()> {
        self.file.truncate(len)
    }
}

/// Opens a WAL on [`FaultyFile`]s. Also returns the flags that fail its writes and its syncs.
fn open_faulty(config: &WalConfig) -> (Wal, Arc<AtomicBool>, Arc<AtomicBool>) {
    let fail_writes = Arc::new(AtomicBool::new(false));
    let fail_syncs = Arc::new(AtomicBool::new(false));
    let w = fail_writes.clone();
    let s = fail_syncs.clone();
    let file_factory: FileFactory = Box::new(move |path| {
        let file = std::fs::File::create_new(path)?;
        Ok(Box::new(FaultyFile { file, fail_writes: w.clone(), fail_syncs: s.clone() }))
    });
    let (wal, _) = Wal::open_with(config, &metrics(), file_factory).unwrap();
    (wal, fail_writes, fail_syncs)
}

#[test]
fn rejects_appends_after_failed_sync() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, _, fail_syncs) = open_faulty(&config(dir.path()));
    run(append(&wal, "t", 0, &sample("t", "one"))).unwrap();
    fail_syncs.store(true, Ordering::SeqCst);
    run(append(&wal, "t", 0, &sample("t", "two"))).unwrap_err();
    fail_syncs.store(false, Ordering::SeqCst);
    let error = run(append(&wal, "t", 0, &sample("t", "three"))).unwrap_err();
    assert!(error.message.contains("rejects writes"), "{error}");
    assert!(wal.failure().is_some());
    wal.close();
}

#[test]
fn recovers_from_full_disk() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let (wal, fail_writes, _) = open_faulty(&config);
    run(append(&wal, "t", 0, &sample("t", "one"))).unwrap();
    fail_writes.store(true, Ordering::SeqCst);
    let error = run(append(&wal, "t", 0, &sample("t", "two"))).unwrap_err();
    assert!(error.message.contains("no space left"), "{error}");
    fail_writes.store(false, Ordering::SeqCst);
    run(append(&wal, "t", 0, &sample("t", "three"))).unwrap();
    wal.close();
    assert_eq!(read(&config).unwrap(), ["one", "three"]);
}

/// A file on a disk that is full after a number of writes.
struct QuotaFile {
    file: std::fs::File,
    remaining_writes: Arc<AtomicUsize>,
}

impl WalFile for QuotaFile {
    fn write(&mut self, slices: &mut [IoSlice<'_>]) -> std::io::Result<()> {
        let Some(remaining) = self.remaining_writes.load(Ordering::SeqCst).checked_sub(1) else {
            WalFile::write(&mut self.file, &mut slices[..1])?;
            return Err(ErrorKind::StorageFull.into());
        };
        self.remaining_writes.store(remaining, Ordering::SeqCst);
        WalFile::write(&mut self.file, slices)
    }
    fn sync(&mut self) -> std::io::Result<()> {
        self.file.sync()
    }
    fn truncate(&mut self, len: u64) -> std::io::Result<()> {
        self.file.truncate(len)
    }
}

#[test]
fn full_disk_in_group_that_spans_files_keeps_exactly_acknowledged_records() {
    // Each record needs a file of its own, so it takes two writes: the file header and the record.
    for writes in 1..=6 {
        let dir = tempfile::tempdir().unwrap();
        let config = WalConfig { segment_bytes: 1, ..config(dir.path()) };
        let remaining_writes = Arc::new(AtomicUsize::new(writes));
        let factory: FileFactory = Box::new(move |path| {
            let file = std::fs::File::create_new(path)?;
            Ok(Box::new(QuotaFile { file, remaining_writes: remaining_writes.clone() }))
        });
        let files = Arc::new(SegmentFiles::new(dir.path()));
        let queue = Arc::new(WriteQueue::new(1));
        let mut writer = Writer::new(&config, 1, factory, &files, &metrics(), &queue).unwrap();
        let lines = ["one", "two", "three"];
        let outcomes = lines.map(|line| {
            let tenant = tenant("t");
            let outcome = WriteOutcome::default();
            let record =
                EncodedRecord::new(&tenant, &PushStamp::default(), &compress(&sample("t", line))).unwrap();
            let ack = oneshot::channel().0;
            let reservation = MemoryBudget::new(0).empty_reservation();
            let request =
                |lsn| WriteRequest { lsn, tenant, record, ack, outcome: outcome.clone(), reservation };
            queue.push(request).unwrap();
            outcome
        });
        writer.write_queued();
        writer.finish();
        let logged = outcomes.iter().filter(|outcome| outcome.is_logged().unwrap()).count();
        assert_eq!(read(&config).unwrap(), lines[..logged], "after {writes} writes");
        assert_eq!((logged, queue.failure()), (writes / 2, None));
        files.mark_flushed(&tenant("t"), watermark(logged as Lsn));
        files.remove_unpinned(&metrics()).unwrap();
        assert_eq!(files.bytes(), 0, "rejected records should not pin files");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn arbitrary_batches_round_trip(
        pushes in proptest::collection::vec(
            ("[ab]", any::<i64>(), proptest::collection::vec((any::<i64>(), ".{0,20}", "[a-z]{0,3}"), 0..6)), 1..20),
        segment_bytes in 64u64..2000,
        restart_at in 0usize..20,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let config = WalConfig { segment_bytes, ..config(dir.path()) };
        let (mut wal, _) = Wal::open(&config, &metrics()).unwrap();
        let mut sent = Vec::new();
        for (i, (tenant_name, stamp, entries)) in pushes.iter().enumerate() {
            if i == restart_at {
                wal.close();
                let (next, mut replay) = Wal::open(&config, &metrics()).unwrap();
                while replay.read_next().unwrap().is_some() {}
                wal = next;
            }
            let entries: Vec<_> = entries.iter().map(|(t, l, m)| (*t, l.as_str(), m.as_str())).collect();
            let batch = test_util::batch(&tenant(tenant_name), &[("a", &entries), ("b", &entries)]);
            let lsn = run(append(&wal, tenant_name, *stamp, &batch)).unwrap();
            sent.push((lsn, tenant_name.clone(), *stamp, test_util::entries(&batch)));
        }
        wal.close();
        let (wal, mut replay) = Wal::open(&config, &metrics()).unwrap();
        let mut got = Vec::new();
        while let Some(r) = replay.read_next().unwrap() {
            let batch = decompress(&r);
            got.push((r.lsn, r.tenant.to_string(), r.stamp.second, test_util::entries(&batch)));
        }
        wal.close();
        prop_assert_eq!(got, sent);
    }

    #[test]
    fn corruption_never_yields_unwritten_record(
        position in any::<prop::sample::Index>(), flip in 1u8..,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let config = WalConfig { corrupt_action: CorruptAction::Skip, ..config(dir.path()) };
        write(&config, &["one", "two", "three"]);
        let path = first_file(dir.path());
        let mut bytes = std::fs::read(&path).unwrap();
        let i = position.index(bytes.len());
        bytes[i] ^= flip;
        std::fs::write(&path, &bytes).unwrap();
        let got = read(&config).unwrap();
        let mut expected = ["one", "two", "three"].iter();
        prop_assert!(got.iter().all(|g| expected.any(|e| e == g)), "{got:?}");
        prop_assert!(got.len() >= 2 || i < FILE_HEADER_LEN);
    }
}
