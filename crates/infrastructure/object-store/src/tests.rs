//! Tests of the object store layers, individually and combined.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use object_store::aws::AmazonS3Builder;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error as StoreError, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, ObjectStoreExt, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult,
};
use prometheus::Registry;
use skald_testkit::fault::{Fault, FaultConfig, FaultStore, Request};

use super::instrumented::{InstrumentedStore, Operation, StoreMetrics};
use super::local::LocalStore;
use super::retry::{RetryPolicy, RetryStore};
use super::*;

type StoreResult<T> = object_store::Result<T>;

fn create_only() -> PutOptions {
    PutOptions { mode: PutMode::Create, ..Default::default() }
}

fn local_config(path: &std::path::Path) -> StoreConfig {
    let filesystem = FilesystemConfig { directory: path.to_owned() };
    StoreConfig { filesystem: Some(filesystem), ..Default::default() }
}

async fn read(store: &dyn ObjectStore, path: &str) -> Bytes {
    store.get(&Path::from(path)).await.unwrap().bytes().await.unwrap()
}

async fn paths(store: &dyn ObjectStore) -> Vec<String> {
    let mut paths: Vec<_> = store.list(None).map_ok(|m| m.location.to_string()).try_collect().await.unwrap();
    paths.sort();
    paths
}

#[tokio::test]
async fn open_creates_empty_directory() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("a/b");
    open(&local_config(&path), &Registry::new(), |_, _| false).await.unwrap();
    assert_eq!(std::fs::read_dir(&path).unwrap().count(), 0);
}

#[tokio::test]
async fn directory_error_names_path_and_setting() {
    let temp = tempfile::tempdir().unwrap();
    let file = temp.path().join("file");
    std::fs::write(&file, b"x").unwrap();
    for path in [file.join("sub"), file.clone()] {
        let error = open(&local_config(&path), &Registry::new(), |_, _| false).await.unwrap_err();
        let message = error.to_string();
        assert!(message.contains(&path.display().to_string()), "{message}");
        assert!(message.contains("common.storage.filesystem.chunks_directory"), "{message}");
    }
    assert_eq!(std::fs::read(&file).unwrap(), b"x");
}

#[tokio::test]
async fn rejects_conflicting_or_missing_settings() {
    let check = async |config: StoreConfig, expected: &str| {
        let message = open(&config, &Registry::new(), |_, _| false).await.unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    };
    let two_backends = StoreConfig {
        filesystem: Some(Default::default()),
        s3: Some(Default::default()),
        ..Default::default()
    };
    check(two_backends, "only one of").await;
    check(StoreConfig { s3: Some(Default::default()), ..Default::default() }, "s3.bucketnames is not set")
        .await;
    let several = S3Config { bucketnames: "a,b".into(), ..Default::default() };
    check(StoreConfig { s3: Some(several), ..Default::default() }, "must name one bucket").await;
    check(StoreConfig { gcs: Some(Default::default()), ..Default::default() }, "gcs.bucket_name").await;
    check(StoreConfig { azure: Some(Default::default()), ..Default::default() }, "azure.container_name")
        .await;
}

#[test]
fn parses_loki_settings_and_redacts_secrets() {
    let json = r#"{"endpoint": "127.0.0.1:8333", "bucketnames": "logs", "region": "r", "access_key_id": "k",
        "secret_access_key": "hush", "s3forcepathstyle": true, "insecure": true}"#;
    let s3: S3Config = serde_json::from_str(json).unwrap();
    assert_eq!(s3.secret_access_key.expose(), "hush");
    assert!(s3.s3forcepathstyle && s3.insecure);
    assert!(!serde_json::to_string(&s3).unwrap().contains("hush"));
    let config = StoreConfig { s3: Some(s3), ..StoreConfig::default() };
    assert!(!format!("{config:?}").contains("hush"));
}

/// A store that ignores `PutMode::Create`, like S3-compatible stores without conditional put.
#[derive(Debug)]
struct Overwriting(InMemory);

impl std::fmt::Display for Overwriting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Overwriting")
    }
}

#[async_trait]
impl ObjectStore for Overwriting {
    async fn put_opts(&self, to: &Path, payload: PutPayload, _: PutOptions) -> StoreResult<PutResult> {
        self.0.put(to, payload).await
    }
    async fn put_multipart_opts(
        &self,
        to: &Path,
        o: PutMultipartOptions,
    ) -> StoreResult<Box<dyn MultipartUpload>> {
        self.0.put_multipart_opts(to, o).await
    }
    async fn get_opts(&self, from: &Path, options: GetOptions) -> StoreResult<GetResult> {
        self.0.get_opts(from, options).await
    }
    async fn get_ranges(&self, from: &Path, ranges: &[Range<u64>]) -> StoreResult<Vec<Bytes>> {
        self.0.get_ranges(from, ranges).await
    }
    fn delete_stream(
        &self,
        paths: BoxStream<'static, StoreResult<Path>>,
    ) -> BoxStream<'static, StoreResult<Path>> {
        self.0.delete_stream(paths)
    }
    /// Panics if polled after completion, as the listings of the HTTP stores do.
    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, StoreResult<ObjectMeta>> {
        let listing = self.0.list(prefix);
        futures::stream::unfold(listing, |mut l| async move { l.next().await.map(|item| (item, l)) }).boxed()
    }
    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> StoreResult<ListResult> {
        self.0.list_with_delimiter(prefix).await
    }
    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> StoreResult<()> {
        self.0.copy_opts(from, to, options).await
    }
}

#[tokio::test]
async fn rejects_bucket_without_conditional_put() {
    let store = Arc::new(Overwriting(InMemory::new()));
    let error = open::testing::verify(Arc::clone(&store)).await.unwrap_err();
    assert!(matches!(error, Error::NoConditionalPut { .. }));
    assert!(error.to_string().contains("does not support conditional put"), "{error}");
    assert!(paths(&*store).await.is_empty());
    open::testing::verify(InMemory::new()).await.unwrap();
}

#[tokio::test]
async fn local_store_honors_put_mode() {
    let temp = tempfile::tempdir().unwrap();
    let store = LocalStore::open(temp.path(), |_, _| false).unwrap();
    let path = Path::from("t/date=2026-01-01/x");
    store.put_opts(&path, "one".into(), create_only()).await.unwrap();
    let duplicate = store.put_opts(&path, "two".into(), create_only()).await;
    assert!(matches!(duplicate, Err(StoreError::AlreadyExists { .. })));
    assert_eq!(read(&store, path.as_ref()).await, "one");
    store.put(&path, "three".into()).await.unwrap();
    assert_eq!(read(&store, path.as_ref()).await, "three");
    assert_eq!(std::fs::read_dir(temp.path().join("t/date=2026-01-01")).unwrap().count(), 1);
    let root = store.list_with_delimiter(None).await.unwrap();
    assert_eq!(root.common_prefixes, [Path::from("t")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_local_creates_have_one_winner() {
    let temp = tempfile::tempdir().unwrap();
    let store = LocalStore::open(temp.path(), |_, _| false).unwrap();
    for round in 0..20 {
        let path = Path::from(format!("t/{round}"));
        let puts = (0..8).map(|n| {
            let store = store.clone();
            let path = path.clone();
            tokio::spawn(async move {
                store.put_opts(&path, format!("{n}").into(), create_only()).await.map(|_| n)
            })
        });
        let results = futures::future::join_all(puts).await;
        let winners: Vec<_> = results.into_iter().filter_map(|r| r.unwrap().ok()).collect();
        assert_eq!(winners.len(), 1);
        assert_eq!(read(&store, path.as_ref()).await, winners[0].to_string());
    }
}

#[tokio::test]
async fn local_multipart_upload_is_atomic() {
    let temp = tempfile::tempdir().unwrap();
    let store = LocalStore::open(temp.path(), |_, _| false).unwrap();
    let path = Path::from("t/x");
    let mut upload = store.put_multipart(&path).await.unwrap();
    let parts = [upload.put_part("ab".into()), upload.put_part("cd".into()), upload.put_part("e".into())];
    // Poll the parts in reverse order.
    for part in parts.into_iter().rev() {
        part.await.unwrap();
    }
    assert!(store.head(&path).await.is_err());
    upload.complete().await.unwrap();
    assert_eq!(read(&store, "t/x").await, "abcde");

    let mut incomplete = store.put_multipart(&Path::from("t/y")).await.unwrap();
    drop(incomplete.put_part("ab".into()));
    incomplete.put_part("cd".into()).await.unwrap();
    assert!(incomplete.complete().await.is_err());
    let mut aborted = store.put_multipart(&Path::from("t/z")).await.unwrap();
    aborted.put_part("ab".into()).await.unwrap();
    aborted.abort().await.unwrap();
    incomplete.abort().await.unwrap();
    assert_eq!(paths(&store).await, ["t/x"]);
    assert_eq!(std::fs::read_dir(temp.path().join("t")).unwrap().count(), 1);
}

#[tokio::test]
async fn local_listings_are_sorted() {
    let temp = tempfile::tempdir().unwrap();
    let store = LocalStore::open(temp.path(), |_, _| false).unwrap();
    let mut expected: Vec<_> = (0..40).map(|n| format!("t/{:02}/x", n * 7 % 40)).collect();
    for path in &expected {
        store.put(&Path::from(path.as_str()), "".into()).await.unwrap();
    }
    expected.sort();
    let found: Vec<_> = store.list(None).map_ok(|m| m.location.to_string()).try_collect().await.unwrap();
    assert_eq!(found, expected);
    let after = store.list_with_offset(None, &Path::from("t/20"));
    let after: Vec<_> = after.map_ok(|m| m.location.to_string()).try_collect().await.unwrap();
    assert_eq!(after, expected[20..]);
}

/// Returns whether each of 50 puts succeeds under random faults, and checks the fault counts.
async fn outcomes(seed: u64) -> Vec<bool> {
    let config = FaultConfig { seed, error: 0.2, lost: 0.2, ..Default::default() };
    let store = FaultStore::new(InMemory::new(), config);
    let mut outcomes = Vec::new();
    for n in 0..50 {
        outcomes.push(store.put(&Path::from(format!("{n}")), "x".into()).await.is_ok());
    }
    let counts = store.handle().counts();
    assert_eq!(counts.error + counts.lost, outcomes.iter().filter(|ok| !**ok).count() as u64);
    store.handle().set_enabled(false);
    assert_eq!(paths(&store).await.len() as u64, 50 - counts.error);
    outcomes
}

#[tokio::test]
async fn faults_are_deterministic_per_seed() {
    assert_eq!(outcomes(1).await, outcomes(1).await);
    assert_ne!(outcomes(1).await, outcomes(2).await);
}

#[tokio::test]
async fn armed_faults_fire_once() {
    let store = FaultStore::new(InMemory::new(), FaultConfig::default());
    let handle = store.handle();
    let data = Path::from("t/x.parquet");
    let commit = Path::from("t/_delta_log/0.json");

    handle.arm(Request::Put, "_delta_log", Fault::Lost);
    store.put(&data, "12345678".into()).await.unwrap();
    assert!(store.put_opts(&commit, "c".into(), create_only()).await.is_err());
    assert_eq!(read(&store, commit.as_ref()).await, "c");

    handle.arm(Request::Put, "x.parquet", Fault::Torn);
    assert!(store.put(&data, "12345678".into()).await.is_err());
    assert_eq!(read(&store, data.as_ref()).await, "1234");

    store.delete(&commit).await.unwrap();
    handle.arm(Request::Put, "_delta_log", Fault::Torn);
    assert!(store.put_opts(&commit, "c".into(), create_only()).await.is_err());
    assert!(store.head(&commit).await.is_err());

    handle.arm(Request::Get, "", Fault::Error);
    handle.arm(Request::List, "", Fault::Error);
    handle.arm(Request::Delete, "", Fault::Lost);
    assert!(store.get(&data).await.is_err());
    assert!(store.list(None).try_collect::<Vec<_>>().await.is_err());
    assert!(store.delete(&data).await.is_err());
    assert!(paths(&store).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn retries_transient_errors_except_conditional_put() {
    let faults = FaultStore::new(InMemory::new(), FaultConfig::default());
    let handle = faults.handle();
    let metrics = StoreMetrics::new(&Registry::new()).unwrap();
    let store = RetryStore::new(InstrumentedStore::new(faults, metrics.clone()), RetryPolicy::default());
    let path = Path::from("x");

    (0..3).for_each(|_| handle.arm(Request::Put, "x", Fault::Error));
    store.put(&path, "abc".into()).await.unwrap();
    assert_eq!(metrics.requests(Operation::Upload), 4);

    (0..2).for_each(|_| handle.arm(Request::Get, "x", Fault::Lost));
    assert_eq!(read(&store, "x").await, "abc");
    assert_eq!(store.get_range(&path, 1..2).await.unwrap(), "b");
    assert_eq!(store.head(&path).await.unwrap().size, 3);
    let counts = [Operation::Get, Operation::GetRange, Operation::Attributes].map(|o| metrics.requests(o));
    assert_eq!(counts, [3, 1, 1]);

    handle.arm(Request::Put, "y", Fault::Lost);
    assert!(store.put_opts(&Path::from("y"), "1".into(), create_only()).await.is_err());
    assert_eq!(metrics.requests(Operation::Upload), 5);
    assert!(matches!(store.get(&Path::from("z")).await, Err(StoreError::NotFound { .. })));
    assert_eq!(metrics.requests(Operation::Get), 4);

    // A persistent failure stops at the policy's deadline.
    (0..1000).for_each(|_| handle.arm(Request::Get, "x", Fault::Error));
    assert!(store.get(&path).await.is_err());
    assert!(metrics.requests(Operation::Get) < 100);
}

#[tokio::test]
async fn head_of_a_cloud_store_has_a_size_but_no_body() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let object = async || ([("etag", "1"), ("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT")], "abc");
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(object)).into_future());

    let builder = AmazonS3Builder::new().with_endpoint(endpoint).with_bucket_name("logs");
    let bucket = builder.with_allow_http(true).with_skip_signature(true).build().unwrap();
    let store = RetryStore::new(bucket, RetryPolicy::default());
    assert_eq!(store.head(&Path::from("x")).await.unwrap().size, 3);
    assert_eq!(read(&store, "x").await, "abc");
}

#[tokio::test(start_paused = true)]
async fn retries_listings() {
    let faults = FaultStore::new(InMemory::new(), FaultConfig::default());
    let handle = faults.handle();
    let store = RetryStore::new(faults, RetryPolicy::default());
    for path in ["a", "b"] {
        store.put(&Path::from(path), "x".into()).await.unwrap();
    }

    handle.arm(Request::List, "", Fault::Lost);
    assert_eq!(paths(&store).await, ["a", "b"]);

    handle.arm(Request::List, "", Fault::Error);
    let later: Vec<_> = store.list_with_offset(None, &Path::from("a")).try_collect().await.unwrap();
    assert_eq!(later.len(), 1);
}

#[tokio::test]
async fn listings_pass_through_all_layers() {
    let backend = Overwriting(InMemory::new());
    let faulty = FaultStore::new(backend, FaultConfig::default());
    let instrumented = InstrumentedStore::new(faulty, StoreMetrics::new(&Registry::new()).unwrap());
    let store = RetryStore::new(instrumented, RetryPolicy::default());
    assert!(paths(&store).await.is_empty());
    for path in ["a", "b/c", "d"] {
        store.put(&Path::from(path), "x".into()).await.unwrap();
    }
    assert_eq!(paths(&store).await, ["a", "b/c", "d"]);
}

#[tokio::test]
async fn not_found_is_not_counted_as_failure() {
    let registry = Registry::new();
    let faults = FaultStore::new(InMemory::new(), FaultConfig::default());
    let handle = faults.handle();
    let store = InstrumentedStore::new(faults, StoreMetrics::new(&registry).unwrap());
    assert!(store.get(&Path::from("x")).await.is_err());
    handle.arm(Request::Get, "x", Fault::Error);
    assert!(store.get(&Path::from("x")).await.is_err());
    store.list(None).try_collect::<Vec<_>>().await.unwrap();
    let text = prometheus::TextEncoder::new().encode_to_string(&registry.gather()).unwrap();
    for line in [
        "loki_objstore_bucket_operations_total{operation=\"get\"} 2",
        "loki_objstore_bucket_operation_failures_total{operation=\"get\"} 1",
        "loki_objstore_bucket_operation_duration_seconds_count{operation=\"iter\"} 1",
    ] {
        assert!(text.contains(line), "{line} not in\n{text}");
    }
}
