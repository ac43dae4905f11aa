//! Goal: whatever is cached, damaged or gone, reads give what the store has. Method: a store that counts its requests, and a
//! directory that outlives readers, as it outlives processes.

use std::fs::{self, File};
use std::path::Path as FsPath;

use object_store::memory::InMemory;
use prometheus::Registry;
use proptest::prelude::*;
use skald_model::{Labels, LabelsRef, StreamId, TenantId};

use super::*;
use crate::block::{BlockOptions, BlockWriter};
use crate::store::fault::{FaultConfig, FaultHandle, FaultStore};
use crate::store::instrumented::{InstrumentedStore, Operation, StoreMetrics};
use crate::table::{Catalog, CatalogConfig, block_path};

/// Bytes of each page.
const PAGE: u64 = 1000;

struct Rig {
    store: Arc<dyn ObjectStore>,
    metrics: StoreMetrics,
    /// Switched on, they make all requests slow.
    faults: FaultHandle,
    directory: tempfile::TempDir,
    file: Bytes,
    location: Path,
}

impl Rig {
    /// A store with one file of so many pages.
    async fn new(pages: u64) -> Self {
        let metrics = StoreMetrics::unregistered();
        let slow = FaultStore::new(InMemory::new(), FaultConfig { slow: 1.0, ..FaultConfig::default() });
        let faults = slow.handle();
        faults.set_enabled(false);
        let store = Arc::new(InstrumentedStore::new(slow, metrics.clone()));
        let location = Path::from("t/date=2026-01-01/x.parquet");
        let file: Bytes = (0..pages * PAGE).map(|i| (i * i / 7) as u8).collect();
        store.put(&location, file.clone().into()).await.unwrap();
        Self { store, metrics, faults, directory: tempfile::tempdir().unwrap(), file, location }
    }

    /// Begins to read as a new process does.
    async fn reader(&self, memory_bytes: u64, disk_bytes: u64) -> BlockReader {
        let config = BucketReadConfig {
            requests_max: 3,
            memory_bytes,
            idle_max: Duration::from_secs(60),
            disk: (disk_bytes > 0).then(|| (self.directory.path().join("cache"), disk_bytes)),
        };
        let metrics = CacheMetrics::new(&Registry::new()).unwrap();
        BlockReader::of_bucket(self.store.clone(), config, &metrics).await
    }

    /// Reads pages, checks them, and returns the number of requests that this took.
    async fn read(&self, reader: &BlockReader, pages: impl IntoIterator<Item = u64>) -> u64 {
        let before = self.metrics.requests(Operation::GetRange);
        let pages: Vec<_> = pages.into_iter().map(|page| page * PAGE..(page + 1) * PAGE).collect();
        let budget = MemoryBudget::new(1 << 20);
        let read = reader.read(&self.location, pages.clone(), &budget).await.unwrap();
        for page in pages {
            let expected = &self.file[page.start as usize..page.end as usize];
            assert_eq!(read.fetched.get(page).unwrap(), expected);
        }
        drop(read);
        assert_eq!(budget.used(), 0);
        reader.settle().await;
        self.metrics.requests(Operation::GetRange) - before
    }

    /// Returns the files of the cache with this ending.
    fn files(&self, ending: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.directory.path().join("cache")).unwrap();
        let mut files: Vec<_> = entries.map(|e| e.unwrap().path()).collect();
        files.retain(|f| f.extension().is_some_and(|e| e == ending));
        files.sort();
        files
    }
}

impl BlockReader {
    /// Waits until everything is written to the disk.
    async fn settle(&self) {
        if let Some(disk) = &self.0.disk {
            disk.settle().await;
        }
    }
}

#[tokio::test]
async fn nothing_is_fetched_twice_even_by_the_next_process() {
    let rig = Rig::new(1000).await;
    let reader = rig.reader(1 << 20, 64 << 20).await;
    assert_eq!(rig.read(&reader, [3, 1, 2, 1]).await, 1, "they are near each other");
    assert_eq!(rig.read(&reader, [1, 2, 3]).await, 0);
    assert_eq!(rig.read(&reader, [2, 4, 900]).await, 2);
    drop(reader);
    let reader = rig.reader(1 << 20, 64 << 20).await;
    assert_eq!(rig.read(&reader, [1, 2, 3, 4, 900]).await, 0);
    let direct = reader.without_caches();
    assert_eq!(rig.read(&direct, [1]).await, 1);
}

#[tokio::test(start_paused = true)]
async fn callers_that_come_together_share_their_loads() {
    let rig = Rig::new(1000).await;
    let reader = rig.reader(0, 64 << 20).await;
    rig.faults.set_enabled(true);
    let reads = (0..8).map(|n| rig.read(&reader, [100, 500, 900 + n % 2]));
    let together = futures::future::join_all(reads).await;
    assert_eq!(rig.metrics.requests(Operation::GetRange), 4, "{together:?}");
}

#[tokio::test]
async fn the_end_of_a_file_outlives_the_process() {
    let rig = Rig::new(10).await;
    for requests in [1, 1] {
        let reader = rig.reader(0, 64 << 20).await;
        assert_eq!(reader.read_end(&rig.location, 5000..10_000).await.unwrap(), rig.file.slice(5000..));
        assert_eq!(rig.metrics.requests(Operation::GetRange), requests);
        reader.settle().await;
    }
}

#[tokio::test]
async fn a_block_that_this_process_has_written_is_not_fetched() {
    let rig = Rig::new(1).await;
    let reader = rig.reader(0, 64 << 20).await;
    let catalog = Catalog::new(&CatalogConfig::default(), rig.store.clone(), "", &Registry::new()).unwrap();
    let catalog = catalog.with_reader(reader.clone());
    let tenant = TenantId::new("t").unwrap();
    let mut writer = BlockWriter::new(&BlockOptions::default()).unwrap();
    let labels = Labels::from_pairs([("app", "a")]);
    writer.begin_stream(&labels, StreamId::of(&tenant, labels.as_ref())).unwrap();
    (0..10_000).for_each(|time| writer.row(time, b"some line", LabelsRef::EMPTY).unwrap());
    let block = writer.finish().unwrap();
    let (path, size) = (block_path(0, "a"), block.output.len() as u64);
    catalog.put_block(&tenant, &path, block.output.into()).await.unwrap();
    reader.settle().await;
    let meta = catalog.read_end(&tenant, &path, size, block.summary.tail_offset).await.unwrap().unwrap();
    let budget = MemoryBudget::new(1 << 20);
    reader.read(&catalog.location(&tenant, &path), meta.page_places(), &budget).await.unwrap();
    assert_eq!(rig.metrics.requests(Operation::GetRange), 0);
}

#[tokio::test]
async fn damage_costs_requests_and_nothing_else() {
    let overwrite = |file: &FsPath, at: usize, with: &[u8]| {
        let mut bytes = fs::read(file).unwrap();
        bytes.splice(at..at + with.len(), with.iter().copied());
        fs::write(file, bytes).unwrap();
    };
    let cut =
        |file: &FsPath, length: u64| File::options().write(true).open(file).unwrap().set_len(length).unwrap();
    type Damage<'a> = &'a dyn Fn(&FsPath, &FsPath);
    let damages: [(&str, Damage<'_>, u64); 7] = [
        ("a changed page", &|pages, _| overwrite(pages, 1500, b"?"), 1),
        ("a changed record", &|_, index| overwrite(index, 50, b"????"), 1),
        ("a process that died before it wrote a record", &|_, index| cut(index, 99), 1),
        ("pages that were never written", &|pages, _| cut(pages, 2500), 1),
        ("pages that are lost", &|pages, _| fs::remove_file(pages).unwrap(), 1),
        ("records that are lost", &|_, index| fs::remove_file(index).unwrap(), 1),
        ("nothing", &|_, _| {}, 0),
    ];
    for (name, damage, requests) in damages {
        let rig = Rig::new(10).await;
        rig.read(&rig.reader(0, 64 << 20).await, [0, 1, 2]).await;
        damage(&rig.files("pages")[0], &rig.files("index")[0]);
        let reader = rig.reader(0, 64 << 20).await;
        assert_eq!(rig.read(&reader, [0, 1, 2]).await, requests, "{name}");
        assert_eq!(rig.read(&reader, [0, 1, 2]).await, 0, "after {name}");
    }
}

#[tokio::test]
async fn a_directory_that_cannot_be_used_is_done_without() {
    let rig = Rig::new(10).await;
    let first = rig.reader(0, 64 << 20).await;
    let second = rig.reader(0, 64 << 20).await;
    assert_eq!(
        (rig.read(&second, [1]).await, rig.read(&second, [1]).await),
        (1, 1),
        "another process has it"
    );
    assert_eq!((rig.read(&first, [1]).await, rig.read(&first, [1]).await), (1, 0));
    drop((first, second));
    fs::remove_dir_all(rig.directory.path().join("cache")).unwrap();
    fs::write(rig.directory.path().join("cache"), "no directory").unwrap();
    let reader = rig.reader(0, 64 << 20).await;
    assert_eq!((rig.read(&reader, [1]).await, rig.read(&reader, [1]).await), (1, 1));
}

#[tokio::test]
async fn the_disk_cache_keeps_to_its_bound_and_what_is_read_stays() {
    let rig = Rig::new(1000).await;
    // A file has room for four pages, which count as 8 KB each.
    let bytes_max = 32 * (32 << 10);
    let reader = rig.reader(0, bytes_max).await;
    for page in 0..300 {
        rig.read(&reader, [page]).await;
        assert_eq!(rig.read(&reader, [0]).await, 0, "page 0 is read all the time, now beside {page}");
    }
    assert!(rig.read(&reader, [1]).await > 0, "page 1 was not");
    let files = rig.files("pages").len();
    assert!((28..=32).contains(&files), "{files}");
    drop(reader);
    rig.reader(0, bytes_max / 2).await;
    assert!(rig.files("pages").len() <= 16, "the bound is smaller now");
}

#[tokio::test]
async fn a_file_that_is_too_short_is_an_error() {
    let rig = Rig::new(3).await;
    for reader in [rig.reader(1 << 20, 0).await, rig.reader(0, 64 << 20).await] {
        let budget = MemoryBudget::new(1 << 20);
        let pages = std::iter::once(2000..4000).collect();
        assert!(reader.read(&rig.location, pages, &budget).await.is_err());
    }
}

#[tokio::test]
async fn pages_of_deleted_files_are_erased_from_the_disk() {
    let rig = Rig::new(4).await;
    let reader = rig.reader(0, 64 << 20).await;
    rig.read(&reader, 0..4).await;
    reader.settle().await;
    reader.erase_except(std::slice::from_ref(&rig.location)).await;
    assert_eq!(rig.read(&reader, 0..4).await, 0);
    let has_data =
        || rig.files("pages").iter().any(|file| std::fs::read(file).unwrap().iter().any(|byte| *byte != 0));
    assert!(has_data());
    reader.erase_except(&[]).await;
    assert!(!has_data());
    assert!(rig.read(&reader, 0..4).await > 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn every_reader_gives_the_same(
        reads in prop::collection::vec(prop::collection::vec(0u64..600, 1..12), 1..8),
        memory_bytes in prop::sample::select(vec![0u64, 5_000, 1 << 20]),
        disk_bytes in prop::sample::select(vec![0u64, 32 * (16 << 10), 64 << 20]),
    ) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        runtime.block_on(async {
            let rig = Rig::new(600).await;
            let reader = rig.reader(memory_bytes, disk_bytes).await;
            let direct = reader.without_caches();
            // The rig compares what comes with the file.
            for pages in reads {
                rig.read(&reader, pages.clone()).await;
                rig.read(&direct, pages).await;
            }
        });
    }
}
