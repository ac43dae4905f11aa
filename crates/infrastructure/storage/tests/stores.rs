//! Integration test of the store and the catalog against real servers: SeaweedFS, MinIO and Azurite.
//!
//! Each test starts its server (`weed`, `minio` or `azurite-blob` from `PATH`) on free loopback ports, with a temporary data
//! directory. Run with `cargo test -- --include-ignored`.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]
#![expect(clippy::disallowed_methods, reason = "tests may spawn threads and read the system clock")]

use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use object_store::azure::{AzureAccessKey, AzureAuthorizer, AzureCredential};
use object_store::client::{HttpConnector as _, HttpRequest, HttpRequestBody, ReqwestConnector};
use object_store::path::Path;
use object_store::{ClientOptions, ObjectStore, ObjectStoreExt, PutMode, PutOptions};
use prometheus::Registry;
use skald_model::{Digest, TenantId, time::DAY};
use skald_storage::store::{AzureConfig, S3Config, StoreConfig, open};
use skald_storage::table::{
    BlockOrigin, BlockSummary, Catalog, CatalogConfig, FlushCommit, IngestCommit, NewBlock, block_path,
};
use tempfile::TempDir;

const DATE: i32 = 20_000;
const BUCKET: &str = "skald-test";
const ACCOUNT: &str = "test";
/// Azure needs keys in Base64.
const KEY: &str = "c2VjcmV0";
const WRONG_KEY: &str = "d3Jvbmch";
const START_TIMEOUT: Duration = Duration::from_secs(120);

struct Server {
    child: Child,
    port: u16,
    /// Returns the settings for a port and a secret key.
    config: fn(u16, &str) -> StoreConfig,
    // Dropped after the server has stopped.
    _data: TempDir,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Server {
    fn seaweedfs() -> Self {
        let data = tempfile::tempdir().unwrap();
        let identities = serde_json::json!({"identities": [{
            "name": ACCOUNT,
            "credentials": [{"accessKey": ACCOUNT, "secretKey": KEY}],
            "actions": ["Admin", "Read", "Write", "List"],
        }]});
        let config = data.path().join("s3.json");
        std::fs::write(&config, identities.to_string()).unwrap();

        let [master, volume, filer, s3] = free_ports();
        let mut command = Command::new("weed");
        command
            .args([
                "server",
                "-ip=127.0.0.1",
                "-ip.bind=127.0.0.1",
                "-filer",
                "-s3",
                "-master.telemetry=false",
            ])
            .args(["-volume.max=20", "-master.volumeSizeLimitMB=64", "-s3.port.iceberg=0"])
            .arg(format!("-dir={}", data.path().display()))
            .arg(format!("-s3.config={}", config.display()))
            .arg(format!("-master.port={master}"))
            .arg(format!("-volume.port={volume}"))
            .arg(format!("-filer.port={filer}"))
            .arg(format!("-s3.port={s3}"));
        Self::start(command, s3, s3_config, data)
    }

    fn minio() -> Self {
        let data = tempfile::tempdir().unwrap();
        std::fs::create_dir(data.path().join(BUCKET)).unwrap();

        let [port, console] = free_ports();
        let mut command = Command::new("minio");
        command
            .args([
                "server",
                &format!("--address=127.0.0.1:{port}"),
                &format!("--console-address=127.0.0.1:{console}"),
            ])
            .arg(data.path())
            .envs([("MINIO_ROOT_USER", ACCOUNT), ("MINIO_ROOT_PASSWORD", KEY), ("MINIO_UPDATE", "off")]);
        Self::start(command, port, s3_config, data)
    }

    async fn azurite() -> Self {
        let data = tempfile::tempdir().unwrap();
        let [port] = free_ports();
        let mut command = Command::new("azurite-blob");
        command
            .args([
                "--blobHost",
                "127.0.0.1",
                "--blobPort",
                &port.to_string(),
                "--disableTelemetry",
                "--location",
            ])
            .arg(data.path())
            .env("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{KEY}"));
        let server = Self::start(command, port, azure_config, data);

        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.method_mut() = "PUT".parse().unwrap();
        *request.uri_mut() =
            format!("http://127.0.0.1:{port}/{ACCOUNT}/{BUCKET}?restype=container").parse().unwrap();
        let key = AzureCredential::AccessKey(AzureAccessKey::try_new(KEY).unwrap());
        AzureAuthorizer::new(&key, ACCOUNT).try_authorize(&mut request).unwrap();

        let client =
            ReqwestConnector::default().connect(&ClientOptions::new().with_allow_http(true)).unwrap();
        assert_eq!(client.execute(request).await.unwrap().status(), 201);
        server
    }

    /// Runs `command`, and waits until `port` accepts connections.
    fn start(mut command: Command, port: u16, config: fn(u16, &str) -> StoreConfig, data: TempDir) -> Self {
        let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let server = Self { child, port, config, _data: data };

        let deadline = Instant::now() + START_TIMEOUT;
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            assert!(Instant::now() < deadline, "timed out waiting for {command:?}");
            std::thread::sleep(Duration::from_millis(50));
        }
        server
    }

    /// Opens an independent client. Retries until the server accepts writes.
    async fn open(&self) -> Arc<dyn ObjectStore> {
        let config = (self.config)(self.port, KEY);
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            match open(&config, &Registry::new()).await {
                Ok(store) => return store,
                Err(e) => assert!(Instant::now() < deadline, "{e}"),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

fn s3_config(port: u16, key: &str) -> StoreConfig {
    let s3 = S3Config {
        endpoint: format!("http://127.0.0.1:{port}").into(),
        bucketnames: BUCKET.into(),
        access_key_id: ACCOUNT.into(),
        secret_access_key: key.into(),
        ..Default::default()
    };
    StoreConfig { s3: Some(s3), ..Default::default() }
}

fn azure_config(port: u16, key: &str) -> StoreConfig {
    let connection =
        format!("AccountName={ACCOUNT};AccountKey={key};BlobEndpoint=http://127.0.0.1:{port}/{ACCOUNT}");
    let azure = AzureConfig {
        container_name: BUCKET.into(),
        connection_string: connection.as_str().into(),
        ..Default::default()
    };
    StoreConfig { azure: Some(azure), ..Default::default() }
}

/// Finds free ports whose gRPC counterparts (port + 10000) are also free.
fn free_ports<const N: usize>() -> [u16; N] {
    let mut listeners = Vec::new();
    while listeners.len() < N {
        let candidate = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let port = candidate.local_addr().unwrap().port();
        match port.checked_add(10_000).map(|grpc| TcpListener::bind(("127.0.0.1", grpc))) {
            Some(Ok(grpc)) => listeners.push((port, candidate, grpc)),
            _ => continue,
        }
    }
    std::array::from_fn(|n| listeners[n].0)
}

fn catalog(store: Arc<dyn ObjectStore>) -> Catalog {
    let config = CatalogConfig { checkpoint_interval: 10, ..Default::default() };
    Catalog::new(&config, store, "tables", &Registry::new()).unwrap()
}

fn tenant() -> TenantId {
    TenantId::new("fake").unwrap()
}

fn flush(app: &str, version: i64) -> FlushCommit {
    let start = i64::from(DATE) * DAY;
    let summary = BlockSummary {
        rows: 1,
        streams: 1,
        min_ts: start,
        max_ts: start + 5,
        file_size: 8,
        digest: Digest { count: 1, sum: 7 },
        ..Default::default()
    };
    let path = block_path(DATE, &format!("{app}-{version}"));
    let block = NewBlock { path, date: DATE, summary, origin: BlockOrigin::default(), stream_ids: None };
    FlushCommit { blocks: vec![block], app_id: app.into(), app_version: version }
}

async fn conditional_put_works(store: &dyn ObjectStore) {
    let path = Path::from("conditional");
    let create = || PutOptions { mode: PutMode::Create, ..Default::default() };
    store.put_opts(&path, "one".into(), create()).await.unwrap();
    let duplicate = store.put_opts(&path, "two".into(), create()).await;
    assert!(matches!(duplicate, Err(object_store::Error::AlreadyExists { .. })), "{duplicate:?}");
    assert_eq!(store.get(&path).await.unwrap().bytes().await.unwrap(), "one");
    store.delete(&path).await.unwrap();
}

async fn blocks_round_trip(server: &Server) {
    let catalog = catalog(server.open().await);
    for length in [8usize, 35 << 20] {
        let bytes = Bytes::from((0..length).map(|n| (n % 251) as u8).collect::<Vec<_>>());
        let path = block_path(DATE, &format!("block-{length}"));
        catalog.put_block(&tenant(), &path, bytes.clone()).await.unwrap();
        let location = catalog.location(&tenant(), &path);
        let read = catalog.store().get(&location).await.unwrap().bytes().await.unwrap();
        assert!(read == bytes);
        let range = catalog.store().get_range(&location, 3..7).await.unwrap();
        assert_eq!(range, bytes.slice(3..7));
    }
}

async fn concurrent_commits_are_not_lost(server: &Server) {
    let mut writers = Vec::new();
    for w in 0..3 {
        let catalog = catalog(server.open().await);
        writers.push(tokio::spawn(async move {
            for version in 0..15 {
                catalog
                    .commit_after(&tenant(), &IngestCommit::Flush(flush(&format!("i-{w}"), version)), None)
                    .await
                    .unwrap();
            }
        }));
    }
    for writer in writers {
        writer.await.unwrap();
    }
    let reader = catalog(server.open().await);
    let before = reader.snapshot(&tenant()).await.unwrap();
    assert_eq!(before.version, 44);
    assert_eq!(before.blocks.len(), 45);
    assert!((0..3).all(|w| before.txn(&format!("i-{w}")) == Some(14)));

    let maintained = reader.maintain(&tenant()).await.unwrap();
    assert_eq!(maintained.checkpoint, Some(44));
    let reopened = catalog(server.open().await);
    assert_eq!(reopened.snapshot(&tenant()).await.unwrap(), before);
    assert_eq!(reopened.tenants().await.unwrap(), [tenant()]);
}

async fn reports_invalid_credentials(server: &Server) {
    let config = (server.config)(server.port, WRONG_KEY);
    let error = open(&config, &Registry::new()).await.unwrap_err().to_string();
    assert!(error.contains(BUCKET) && error.contains("common.storage."), "{error}");
}

async fn check(server: Server) {
    conditional_put_works(&*server.open().await).await;
    blocks_round_trip(&server).await;
    concurrent_commits_are_not_lost(&server).await;
    reports_invalid_credentials(&server).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
#[ignore = "needs SeaweedFS"]
async fn works_on_seaweedfs() {
    check(Server::seaweedfs()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
#[ignore = "needs MinIO"]
async fn works_on_minio() {
    check(Server::minio()).await;
}

#[tokio::test]
#[ignore = "needs MinIO"]
async fn reports_a_storage_class_that_the_store_lacks() {
    let server = Server::minio();
    server.open().await;
    let config = |class| StoreConfig { storage_class: Some(class), ..s3_config(server.port, KEY) };

    open(&config("REDUCED_REDUNDANCY"), &Registry::new()).await.unwrap();
    let error = open(&config("STANDARD_IA"), &Registry::new()).await.unwrap_err().to_string();
    assert!(error.contains("refuses the storage_class"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
#[ignore = "needs Azurite"]
async fn works_on_azurite() {
    check(Server::azurite().await).await;
}
