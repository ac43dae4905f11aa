//! Object store backed by a local directory.
//!
//! Wraps [`LocalFileSystem`] with fsync enabled, which writes to a staging file `NAME#N`, syncs it, publishes
//! it atomically and syncs the directory. This wrapper adds cleanup of abandoned staging files, sorted
//! listings, and reads of several ranges in one blocking call.
//!
//! It also maintains the *reserve*, a ballast file that shrinks on a full disk to make room for the writes
//! that retention needs in order to free space. See the `space` module.

use std::fs::{self, DirEntry, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path as FsPath, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryFutureExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, PutMode,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, RenameOptions, Result, UploadPart,
};
use parking_lot::Mutex;
use skald_runtime::{create_dir_durably, sync_dir};
use tokio::time::Instant;

use super::error::io_error_kind;
use super::space::{Reserve, UseReserve};

const STORE: &str = "LocalStore";
/// Every this many writes, [`LocalStore::housekeep`] runs.
const WRITES_PER_HOUSEKEEPING: u64 = 16;
/// Staging files older than this were left by a killed process. Newer ones may belong to a running process
/// that shares the directory.
const MAX_STAGING_AGE: Duration = Duration::from_secs(3600);

/// Tells from the names of a directory and of a file in it whether Skald writes such files. A local store deletes their
/// abandoned staging files, and no others.
pub type IsDataFile = fn(&str, &str) -> bool;

/// An `ObjectStore` on a local directory, with atomic and durable writes.
#[derive(Clone, Debug)]
pub(crate) struct LocalStore {
    inner: LocalFileSystem,
    root: Arc<PathBuf>,
    writes: Arc<AtomicU64>,
    last_cleanup: Arc<Mutex<Option<Instant>>>,
    reserve: Arc<Reserve>,
    is_data_file: IsDataFile,
}

impl LocalStore {
    /// Opens `root`, creating it if necessary.
    pub(crate) fn open(root: &FsPath, is_data_file: IsDataFile) -> io::Result<Self> {
        create_dir_durably(root)?;
        sync_tables(root);
        let store = Self { is_data_file, ..Self::open_existing(root)? };
        store.housekeep();
        Ok(store)
    }

    /// Opens `root` without writing to it.
    pub(crate) fn open_existing(root: &FsPath) -> io::Result<Self> {
        let root = fs::canonicalize(root)?;
        Ok(Self {
            inner: LocalFileSystem::new_with_prefix(&root).map_err(io::Error::other)?.with_fsync(true),
            reserve: Arc::new(Reserve::new(&root)),
            root: Arc::new(root),
            writes: Arc::default(),
            last_cleanup: Arc::default(),
            is_data_file: |_, _| false,
        })
    }

    /// Refills the space reserve and, once an hour, deletes abandoned staging files. Best effort.
    fn housekeep(&self) {
        let _ = self.reserve.fill();
        let Some(mut last_cleanup) = self.last_cleanup.try_lock() else { return };
        if last_cleanup.is_none_or(|last| last.elapsed() > MAX_STAGING_AGE) {
            *last_cleanup = Some(Instant::now());
            delete_abandoned_uploads(&self.root, self.is_data_file);
        }
    }

    async fn before_write(&self) -> Result<()> {
        let writes = self.writes.fetch_add(1, Ordering::Relaxed) + 1;
        if writes.is_multiple_of(WRITES_PER_HOUSEKEEPING) {
            let store = self.clone();
            blocking(move || store.housekeep()).await?;
        }
        Ok(())
    }
}

/// Deletes the old staging files of data files below `dir`. `LocalFileSystem` can neither list nor delete them.
/// Other staging files are small, and their names do not prove that they are Skald's.
fn delete_abandoned_uploads(dir: &FsPath, is_data_file: IsDataFile) {
    for entry in readable_entries(dir) {
        let path = entry.path();
        if entry.file_type().is_ok_and(|file_type| file_type.is_dir()) {
            delete_abandoned_uploads(&path, is_data_file);
        } else if is_staged(&path, is_data_file) && age(&entry).is_some_and(|age| age > MAX_STAGING_AGE) {
            let _ = fs::remove_file(path);
        }
    }
}

/// Lists a directory, skipping whatever cannot be read.
fn readable_entries(dir: &FsPath) -> impl Iterator<Item = DirEntry> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

/// Returns the time since a file was last modified.
fn age(entry: &DirEntry) -> Option<Duration> {
    let modified = entry.metadata().ok()?.modified().ok()?;
    modified.elapsed().ok()
}

/// Returns `true` if `path` is the staging file of a data file.
fn is_staged(path: &FsPath, is_data_file: IsDataFile) -> bool {
    let Some((name, suffix)) = file_name(path).and_then(|name| name.rsplit_once('#')) else { return false };
    let Some(directory) = path.parent().and_then(file_name) else { return false };
    suffix.parse::<u64>().is_ok() && is_data_file(directory, name)
}

fn file_name(path: &FsPath) -> Option<&str> {
    path.file_name()?.to_str()
}

fn read_ranges(path: &FsPath, ranges: &[Range<u64>]) -> io::Result<Vec<Bytes>> {
    let file = File::open(path)?;
    let mut buffers = Vec::with_capacity(ranges.len());
    for range in ranges {
        let length = usize::try_from(range.end.saturating_sub(range.start)).map_err(io::Error::other)?;
        let mut buffer = vec![0; length];
        file.read_exact_at(&mut buffer, range.start)?;
        buffers.push(Bytes::from(buffer));
    }
    Ok(buffers)
}

fn read_error(path: &FsPath, error: io::Error) -> Error {
    let path = path.display().to_string();
    match error.kind() {
        ErrorKind::NotFound => Error::NotFound { path, source: error.into() },
        _ => Error::Generic { store: STORE, source: format!("failed to read {path}: {error}").into() },
    }
}

/// Maps `EACCES` to [`Error::PermissionDenied`], which is not retried.
fn write_error(location: &Path, error: Error) -> Error {
    match io_error_kind(&error) {
        Some(ErrorKind::PermissionDenied) => {
            Error::PermissionDenied { path: location.to_string(), source: error.into() }
        }
        _ => error,
    }
}

/// Makes the commits below `root` durable. A process may have been killed between publishing one and syncing it,
/// and its successor deletes the WAL records that it finds committed.
fn sync_tables(root: &FsPath) {
    // Errors are ignored: `root` may hold unrelated directories, and one bad table must not block all tenants.
    let _ = sync_dir(root);
    for table in readable_entries(root).map(|entry| entry.path()).filter(|path| path.is_dir()) {
        let _ = sync_dir(&table).and_then(|()| sync_dir(&table.join("_delta_log")));
    }
}

/// Runs file I/O on a blocking thread, or inline outside a Tokio runtime.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    match tokio::runtime::Handle::try_current() {
        Ok(_) => Ok(skald_runtime::blocking(work).await?),
        Err(_) => Ok(work()),
    }
}

impl std::fmt::Display for LocalStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "LocalStore({})", self.root.display())
    }
}

#[async_trait]
impl ObjectStore for LocalStore {
    async fn put_opts(&self, location: &Path, payload: PutPayload, opts: PutOptions) -> Result<PutResult> {
        self.before_write().await?;

        let reserve = self.reserve.clone();
        let bytes = payload.content_length() as u64;
        let loan = opts.extensions.get::<UseReserve>().map(|_| Loan(reserve.clone()));
        if loan.is_some() {
            blocking(move || reserve.lend(bytes)).await?;
        } else if opts.mode == PutMode::Create {
            // A conditional put is usually a commit, which must succeed on a full disk too, so the reserve
            // makes room for it. If that fails, the put below reports the full disk.
            let _ = blocking(move || reserve.release(bytes)).await?;
        }

        self.inner.put_opts(location, payload, opts).await.map_err(|error| write_error(location, error))
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        opts: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.before_write().await?;
        let loan = opts.extensions.get::<UseReserve>().map(|_| Loan(self.reserve.clone()));
        let inner =
            self.inner.put_multipart_opts(location, opts).await.map_err(|e| write_error(location, e))?;

        let mut staging_path = self.inner.path_to_filesystem(location)?.into_os_string();
        // `LocalFileSystem` numbers the staging files of a path from 1.
        staging_path.push("#1");
        let staging_path = staging_path.into();
        Ok(Box::new(LocalUpload { inner, staging_path, loan, unwritten_parts: Arc::default() }))
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.inner.get_opts(location, options).await
    }

    async fn get_ranges(&self, location: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        let path = self.inner.path_to_filesystem(location)?;
        let ranges = ranges.to_vec();
        blocking(move || read_ranges(&path, &ranges).map_err(|error| read_error(&path, error))).await?
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let reserve = self.reserve.clone();
        self.inner
            .delete_stream(locations)
            .then(move |deleted| reclaim(reserve.clone()).map(|()| deleted))
            .boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        sorted(self.inner.list(prefix))
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        sorted(self.inner.list_with_offset(prefix, offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await
    }

    async fn rename_opts(&self, from: &Path, to: &Path, options: RenameOptions) -> Result<()> {
        self.inner.rename_opts(from, to, options).await
    }
}

/// Gives the space that a deletion has freed back to the reserve. Best effort.
async fn reclaim(reserve: Arc<Reserve>) {
    if reserve.has_lent() {
        let _ = blocking(move || reserve.reclaim()).await;
    }
}

/// Sorts a listing by path, as cloud stores do. Delta log readers rely on this order.
fn sorted(listing: BoxStream<'static, Result<ObjectMeta>>) -> BoxStream<'static, Result<ObjectMeta>> {
    let collected = listing.try_collect().map_ok(|mut objects: Vec<ObjectMeta>| {
        objects.sort_unstable_by(|a, b| a.location.cmp(&b.location));
        futures::stream::iter(objects.into_iter().map(Ok))
    });
    collected.try_flatten_stream().boxed()
}

/// A guard for a write that may borrow space from the reserve. Dropping it grows the reserve again.
#[derive(Debug)]
struct Loan(Arc<Reserve>);

impl Drop for Loan {
    fn drop(&mut self) {
        let _ = self.0.reclaim();
    }
}

/// A multipart upload that may borrow from the reserve, and never publishes a file with a hole.
#[derive(Debug)]
struct LocalUpload {
    inner: Box<dyn MultipartUpload>,
    staging_path: PathBuf,
    loan: Option<Loan>,
    /// Parts that are in flight, failed or were dropped.
    unwritten_parts: Arc<AtomicU64>,
}

#[async_trait]
impl MultipartUpload for LocalUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let reserve = self.loan.as_ref().map(|loan| loan.0.clone());
        let bytes = data.content_length() as u64;
        let write = self.inner.put_part(data);
        let unwritten_parts = self.unwritten_parts.clone();
        unwritten_parts.fetch_add(1, Ordering::SeqCst);

        Box::pin(async move {
            if let Some(reserve) = reserve {
                blocking(move || reserve.lend(bytes)).await?;
            }
            write.await?;
            unwritten_parts.fetch_sub(1, Ordering::SeqCst);
            Ok(())
        })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        if self.unwritten_parts.load(Ordering::SeqCst) > 0 {
            return Err(Error::Generic { store: STORE, source: "upload has unwritten parts".into() });
        }

        let result = self.inner.complete().await;
        if result.is_err() {
            // `LocalFileSystem` leaks the staging file if the sync or the rename fails, as on a full disk.
            let _ = tokio::fs::remove_file(&self.staging_path).await;
        }
        result
    }

    async fn abort(&mut self) -> Result<()> {
        self.inner.abort().await
    }
}
