//! Tests that reads return the stored bytes whether the cache is warm, corrupt or missing.
//!
//! The store counts its requests. Creating a new reader on the same cache directory simulates a restart.

use std::fs::{self, File};
use std::path::Path as FsPath;

use object_store::memory::InMemory;
use prometheus::Registry;
use proptest::prelude::*;
use skald_model::{Labels, LabelsRef, StreamId, TenantId};
use skald_testkit::fault::{FaultConfig, FaultHandle, FaultStore};

use super::*;
use crate::block::{BlockOptions, BlockWriter};
use crate::store::instrumented::{InstrumentedStore, Operation, StoreMetrics};
use crate::table::{Catalog, CatalogConfig, block_path};

const PAGE_BYTES: u64 = 1000;

struct Fixture {
    store: Arc<dyn ObjectStore>,
    metrics: StoreMetrics,
    /// When enabled, delays every request.
    faults: FaultHandle,
    directory: tempfile::TempDir,
    file: Bytes,
    location: Path,
}

impl Fixture {
    /// Creates a store with one file of `pages` pages.
    async fn new(pages: u64) -> Self {
        let metrics = StoreMetrics::new(&Registry::new()).unwrap();
        let slow = FaultStore::new(InMemory::new(), FaultConfig { slow: 1.0, ..FaultConfig::default() });
        let faults = slow.handle();
        faults.set_enabled(false);
        let store = Arc::new(InstrumentedStore::new(slow, metrics.clone()));
        let location = Path::from("t/date=2026-01-01/x.parquet");
        let file: Bytes = (0..pages * PAGE_BYTES).map(|i| (i * i / 7) as u8).collect();
        store.put(&location, file.clone().into()).await.unwrap();
        Self { store, metrics, faults, directory: tempfile::tempdir().unwrap(), file, location }
    }

    /// Creates a reader, as a newly started process would, with a memory cache and a disk cache of the given
    /// capacities. A capacity of 0 disables that cache.
    async fn reader(&self, memory_bytes: u64, disk_bytes: u64) -> BlockReader {
        let config = BucketReadConfig {
            max_requests: 3,
            memory_bytes,
            max_idle: Duration::from_secs(60),
            disk: (disk_bytes > 0).then(|| DiskCacheOptions {
                directory: self.directory.path().join("cache"),
                max_bytes: disk_bytes,
            }),
        };
        let metrics = CacheMetrics::new(&Registry::new()).unwrap();
        BlockReader::for_bucket(self.store.clone(), config, &metrics).await
    }

    /// Reads and verifies pages. Returns the number of requests sent to the store.
    async fn read(&self, reader: &BlockReader, pages: impl IntoIterator<Item = u64>) -> u64 {
        let before = self.metrics.requests(Operation::GetRange);
        let pages: Vec<_> =
            pages.into_iter().map(|page| page * PAGE_BYTES..(page + 1) * PAGE_BYTES).collect();
        let budget = MemoryBudget::new(1 << 20);
        let read = reader.read(&self.location, pages.clone(), &budget).await.unwrap();
        for page in pages {
            let expected = &self.file[page.start as usize..page.end as usize];
            assert_eq!(read.fetched.get(page).unwrap(), expected);
        }
        drop(read);
        assert_eq!(budget.used(), 0);
        reader.flush().await;
        self.metrics.requests(Operation::GetRange) - before
    }

    /// Lists the cache files with the given extension.
    fn files(&self, extension: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.directory.path().join("cache")).unwrap();
        let mut files: Vec<_> = entries.map(|e| e.unwrap().path()).collect();
        files.retain(|f| f.extension().is_some_and(|e| e == extension));
        files.sort();
        files
    }
}

impl BlockReader {
    /// Waits for pending writes to the disk cache.
    async fn flush(&self) {
        if let Some(disk) = &self.0.disk {
            disk.flush().await;
        }
    }
}

#[tokio::test]
async fn cached_pages_survive_restart() {
    let fixture = Fixture::new(1000).await;
    let reader = fixture.reader(1 << 20, 64 << 20).await;
    assert_eq!(fixture.read(&reader, [3, 1, 2, 1]).await, 1, "adjacent pages are coalesced");
    assert_eq!(fixture.read(&reader, [1, 2, 3]).await, 0);
    assert_eq!(fixture.read(&reader, [2, 4, 900]).await, 2);
    drop(reader);
    let reader = fixture.reader(1 << 20, 64 << 20).await;
    assert_eq!(fixture.read(&reader, [1, 2, 3, 4, 900]).await, 0);
    let uncached = reader.without_caches();
    assert_eq!(fixture.read(&uncached, [1]).await, 1);
}

#[tokio::test(start_paused = true)]
async fn concurrent_reads_share_loads() {
    let fixture = Fixture::new(1000).await;
    let reader = fixture.reader(0, 64 << 20).await;
    fixture.faults.set_enabled(true);
    // Eight reads of four distinct pages. Only 900 and 901 are adjacent, and no read needs both.
    let reads = (0..8).map(|n| fixture.read(&reader, [100, 500, 900 + n % 2]));
    let request_counts = futures::future::join_all(reads).await;
    assert_eq!(fixture.metrics.requests(Operation::GetRange), 4, "{request_counts:?}");
}

#[tokio::test]
async fn cached_footer_survives_restart() {
    let fixture = Fixture::new(10).await;
    // The count is cumulative: the second reader sends no request.
    for requests in [1, 1] {
        let reader = fixture.reader(0, 64 << 20).await;
        assert_eq!(
            reader.read_footer(&fixture.location, 5000..10_000).await.unwrap(),
            fixture.file.slice(5000..)
        );
        assert_eq!(fixture.metrics.requests(Operation::GetRange), requests);
        reader.flush().await;
    }
}

#[tokio::test]
async fn upload_warms_disk_cache() {
    let fixture = Fixture::new(1).await;
    let reader = fixture.reader(0, 64 << 20).await;
    let catalog =
        Catalog::new(&CatalogConfig::default(), fixture.store.clone(), "", &Registry::new()).unwrap();
    let catalog = catalog.with_reader(reader.clone());
    let tenant = TenantId::new("t").unwrap();
    let mut writer = BlockWriter::new(&BlockOptions::default()).unwrap();
    let labels = Labels::from_pairs([("app", "a")]);
    writer.begin_stream(&labels, StreamId::new(&tenant, labels.as_ref())).unwrap();
    (0..10_000).for_each(|time| writer.add_row(time, b"some line", LabelsRef::EMPTY).unwrap());
    let block = writer.finish().unwrap();
    let path = block_path(0, "a");
    let size = block.output.len() as u64;
    catalog.put_block(&tenant, &path, block.output.into()).await.unwrap();
    reader.flush().await;
    let meta =
        catalog.read_block_meta(&tenant, &path, size, block.summary.tail_offset).await.unwrap().unwrap();
    let budget = MemoryBudget::new(1 << 20);
    reader.read(&catalog.location(&tenant, &path), meta.page_ranges(), &budget).await.unwrap();
    assert_eq!(fixture.metrics.requests(Operation::GetRange), 0);
}

#[tokio::test]
async fn refetches_after_cache_corruption() {
    let overwrite = |file: &FsPath, offset: usize, patch: &[u8]| {
        let mut bytes = fs::read(file).unwrap();
        bytes.splice(offset..offset + patch.len(), patch.iter().copied());
        fs::write(file, bytes).unwrap();
    };
    let truncate =
        |file: &FsPath, length: u64| File::options().write(true).open(file).unwrap().set_len(length).unwrap();
    type Corruption<'a> = &'a dyn Fn(&FsPath, &FsPath);
    // Each case has a name, a function that damages the cache's pages file or index file, and the number of
    // requests that the next read is expected to send to the store.
    let cases: [(&str, Corruption<'_>, u64); 7] = [
        ("corrupt page", &|pages, _| overwrite(pages, 1500, b"?"), 1),
        ("corrupt record", &|_, index| overwrite(index, 50, b"????"), 1),
        ("truncated index file", &|_, index| truncate(index, 99), 1),
        ("truncated pages file", &|pages, _| truncate(pages, 2500), 1),
        ("missing pages file", &|pages, _| fs::remove_file(pages).unwrap(), 1),
        ("missing index file", &|_, index| fs::remove_file(index).unwrap(), 1),
        ("no corruption", &|_, _| {}, 0),
    ];
    for (name, corrupt, requests) in cases {
        let fixture = Fixture::new(10).await;
        fixture.read(&fixture.reader(0, 64 << 20).await, [0, 1, 2]).await;
        corrupt(&fixture.files("pages")[0], &fixture.files("index")[0]);
        let reader = fixture.reader(0, 64 << 20).await;
        assert_eq!(fixture.read(&reader, [0, 1, 2]).await, requests, "{name}");
        assert_eq!(fixture.read(&reader, [0, 1, 2]).await, 0, "after {name}");
    }
}

#[tokio::test]
async fn disables_disk_cache_if_directory_unusable() {
    let fixture = Fixture::new(10).await;
    let first = fixture.reader(0, 64 << 20).await;
    let second = fixture.reader(0, 64 << 20).await;
    let requests = (fixture.read(&second, [1]).await, fixture.read(&second, [1]).await);
    assert_eq!(requests, (1, 1), "directory is locked by the first reader");
    assert_eq!((fixture.read(&first, [1]).await, fixture.read(&first, [1]).await), (1, 0));
    drop((first, second));
    fs::remove_dir_all(fixture.directory.path().join("cache")).unwrap();
    fs::write(fixture.directory.path().join("cache"), "no directory").unwrap();
    let reader = fixture.reader(0, 64 << 20).await;
    assert_eq!((fixture.read(&reader, [1]).await, fixture.read(&reader, [1]).await), (1, 1));
}

#[tokio::test]
async fn disk_cache_evicts_cold_pages() {
    let fixture = Fixture::new(1000).await;
    // The cache consists of 32 files, here of 32 KiB each. It charges at least 8 KiB per page, so each file
    // holds four pages.
    let max_bytes = 32 * (32 << 10);
    let reader = fixture.reader(0, max_bytes).await;
    for page in 0..300 {
        fixture.read(&reader, [page]).await;
        assert_eq!(fixture.read(&reader, [0]).await, 0, "hot page 0 was evicted by page {page}");
    }
    assert!(fixture.read(&reader, [1]).await > 0, "cold page 1 should be evicted");
    let files = fixture.files("pages").len();
    assert!((28..=32).contains(&files), "{files}");
    drop(reader);
    fixture.reader(0, max_bytes / 2).await;
    assert!(fixture.files("pages").len() <= 16, "cache should shrink to the new capacity");
}

#[tokio::test]
async fn rejects_truncated_file() {
    let fixture = Fixture::new(3).await;
    for reader in [fixture.reader(1 << 20, 0).await, fixture.reader(0, 64 << 20).await] {
        let budget = MemoryBudget::new(1 << 20);
        let pages = std::iter::once(2000..4000).collect();
        assert!(reader.read(&fixture.location, pages, &budget).await.is_err());
    }
}

#[tokio::test]
async fn erases_pages_of_deleted_files() {
    let fixture = Fixture::new(4).await;
    let reader = fixture.reader(0, 64 << 20).await;
    fixture.read(&reader, 0..4).await;
    reader.flush().await;
    reader.erase_except(std::slice::from_ref(&fixture.location)).await;
    assert_eq!(fixture.read(&reader, 0..4).await, 0);
    let has_data = || {
        fixture.files("pages").iter().any(|file| std::fs::read(file).unwrap().iter().any(|byte| *byte != 0))
    };
    assert!(has_data());
    reader.erase_except(&[]).await;
    assert!(!has_data());
    assert!(fixture.read(&reader, 0..4).await > 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn cached_reads_match_store(
        reads in prop::collection::vec(prop::collection::vec(0u64..600, 1..12), 1..8),
        memory_bytes in prop::sample::select(vec![0u64, 5_000, 1 << 20]),
        disk_bytes in prop::sample::select(vec![0u64, 32 * (16 << 10), 64 << 20]),
    ) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        runtime.block_on(async {
            let fixture = Fixture::new(600).await;
            let reader = fixture.reader(memory_bytes, disk_bytes).await;
            let uncached = reader.without_caches();
            // `Fixture::read` compares each page with the file.
            for pages in reads {
                fixture.read(&reader, pages.clone()).await;
                fixture.read(&uncached, pages).await;
            }
        });
    }
}
