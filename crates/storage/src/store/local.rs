//! Crash-safe object store backed by a local directory.
//!
//! Wraps `LocalFileSystem`, adding sorted listings, pooled buffers for range reads, and durable writes,
//! because `LocalFileSystem` does not fsync. A write goes to a file under `.staging`, which is fsynced and
//! then published atomically: by hard link for a create, which fails if the path exists, or by rename for an
//! overwrite. The parent directory is fsynced before the write is acknowledged. Readers never see a partial
//! file, even after a power loss.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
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
    CopyOptions, Error, Extensions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, RenameOptions, Result,
    UploadPart,
};
use parking_lot::Mutex;

use super::buffer_pool::BufferPool;
use super::error::StorageFull;
use super::space::{Reserve, UseReserve};

const STORE: &str = "LocalStore";
const STAGING: &str = ".staging";
const WRITES_PER_HOUSEKEEPING: u64 = 16;
/// Staging files older than this were left by a killed process. Newer ones may belong to a running process
/// that shares the directory.
const MAX_STAGING_AGE: Duration = Duration::from_secs(3600);

/// An `ObjectStore` on a local directory, with atomic and durable writes.
#[derive(Clone, Debug)]
pub(crate) struct LocalStore {
    inner: LocalFileSystem,
    root: Arc<PathBuf>,
    sequence: Arc<AtomicU64>,
    buffers: Arc<BufferPool>,
    reserve: Arc<Reserve>,
}

impl LocalStore {
    /// Opens `root`, creating it if necessary.
    pub(crate) fn open(root: &FsPath) -> io::Result<Self> {
        create_dir_durably(root)?;
        let store = Self::open_existing(root)?;
        store.housekeep();
        Ok(store)
    }

    /// Opens `root` without writing to it.
    pub(crate) fn open_existing(root: &FsPath) -> io::Result<Self> {
        let root = fs::canonicalize(root)?;
        let inner = LocalFileSystem::new_with_prefix(&root).map_err(io::Error::other)?;
        let reserve = Arc::new(Reserve::new(&root));
        Ok(Self { inner, reserve, root: Arc::new(root), sequence: Arc::default(), buffers: Arc::default() })
    }

    /// Removes the staging directory if it is empty.
    pub(crate) fn remove_empty_staging(&self) {
        // A non-empty or missing directory is not an error.
        let _ = fs::remove_dir(self.root.join(STAGING));
    }

    /// Refills the space reserve, and deletes the staging files of killed processes. Failures are retried the next time.
    fn housekeep(&self) {
        let _ = self.reserve.fill();
        let Ok(entries) = fs::read_dir(self.root.join(STAGING)) else { return };
        for entry in entries.flatten() {
            let modified = entry.metadata().and_then(|m| m.modified());
            let age = modified.ok().and_then(|time| time.elapsed().ok());
            if age.is_some_and(|age| age > MAX_STAGING_AGE)
                && entry.file_name().to_str().is_some_and(is_staging_name)
            {
                let _ = fs::remove_file(entry.path());
            }
        }
    }

    fn stage(&self, extensions: &Extensions) -> Result<StagedFile> {
        let dir = self.root.join(STAGING);
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
        if (sequence + 1).is_multiple_of(WRITES_PER_HOUSEKEEPING) {
            self.housekeep();
        }
        let random = skald_runtime::random();
        // `LocalFileSystem` omits names that end in `#<digits>` from listings.
        let path = dir.join(format!("{}-{random}#{sequence}", std::process::id()));
        let create = || OpenOptions::new().write(true).create_new(true).open(&path);
        let file = create().or_else(|e| match e.kind() {
            ErrorKind::NotFound => fs::create_dir_all(&dir).and_then(|()| create()),
            _ => Err(e),
        });
        let file = file.map_err(|e| io_error("create", &path, &e))?;
        let reserve = extensions.get::<UseReserve>().map(|_| self.reserve.clone());
        Ok(StagedFile { file: Some(file), path, reserve })
    }

    fn destination(&self, location: &Path) -> Result<PathBuf> {
        self.inner.path_to_filesystem(location)
    }
}

/// Returns true for a name of the form `<pid>-<random>#<sequence>`.
fn is_staging_name(name: &str) -> bool {
    name.replace(|c: char| c.is_ascii_digit(), "") == "-#"
}

/// An unpublished file in the staging directory, deleted on drop.
#[derive(Debug)]
struct StagedFile {
    file: Option<File>,
    path: PathBuf,
    /// Set if the file may borrow from the reserve.
    reserve: Option<Arc<Reserve>>,
}

impl StagedFile {
    fn write(&mut self, payload: &PutPayload) -> Result<()> {
        let Some(file) = self.file.as_mut() else {
            return Err(io_error("write", &self.path, &io::Error::other("upload already ended")));
        };
        if let Some(reserve) = &self.reserve {
            reserve.lend(payload.content_length() as u64);
        }
        payload
            .iter()
            .try_for_each(|chunk| file.write_all(chunk))
            .map_err(|e| io_error("write", &self.path, &e))
    }

    /// Fsyncs the file and atomically publishes it at `to`. The staging file is removed even on failure.
    fn publish(mut self, to: &FsPath, mode: &PutMode) -> Result<PutResult> {
        let Some(file) = self.file.take() else {
            return Err(io_error("publish", to, &io::Error::other("upload already ended")));
        };
        file.sync_all().map_err(|e| io_error("sync", &self.path, &e))?;
        drop(file);
        let link = || match mode {
            PutMode::Create => fs::hard_link(&self.path, to),
            _ => fs::rename(&self.path, to),
        };
        let dir = to.parent().unwrap_or(to);
        let result = link().or_else(|e| match e.kind() {
            ErrorKind::NotFound => create_dir_durably(dir).and_then(|()| link()),
            _ => Err(e),
        });
        match result {
            Ok(()) => {}
            Err(source) if source.kind() == ErrorKind::AlreadyExists => {
                return Err(Error::AlreadyExists { path: to.display().to_string(), source: source.into() });
            }
            Err(e) => return Err(io_error("publish", to, &e)),
        }
        sync_dir(dir).map_err(|e| io_error("sync", dir, &e))?;
        Ok(PutResult { e_tag: None, version: None, extensions: Extensions::default() })
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        self.file = None;
        // The file no longer exists after a rename.
        let _ = fs::remove_file(&self.path);
        let _ = self.reserve.as_ref().map(|reserve| reserve.reclaim());
    }
}

fn io_error(action: &str, path: &FsPath, source: &io::Error) -> Error {
    let message = format!("failed to {action} {}: {source}", path.display());
    match source.kind() {
        ErrorKind::PermissionDenied => {
            Error::PermissionDenied { path: path.display().to_string(), source: message.into() }
        }
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            Error::Generic { store: STORE, source: StorageFull(message).into() }
        }
        _ => Error::Generic { store: STORE, source: message.into() },
    }
}

/// Creates `dir` and any missing ancestors, and fsyncs the parent of each.
fn create_dir_durably(dir: &FsPath) -> io::Result<()> {
    match fs::create_dir(dir) {
        Ok(()) => sync_dir(dir.parent().unwrap_or(dir)),
        Err(e) if e.kind() == ErrorKind::AlreadyExists && dir.is_dir() => Ok(()),
        Err(e) if e.kind() == ErrorKind::NotFound => {
            let parent = dir.parent().filter(|p| !p.as_os_str().is_empty() && *p != dir).ok_or(e)?;
            create_dir_durably(parent)?;
            create_dir_durably(dir)
        }
        Err(e) => Err(e),
    }
}

#[cfg(unix)]
fn sync_dir(dir: &FsPath) -> io::Result<()> {
    let dir = if dir.as_os_str().is_empty() { FsPath::new(".") } else { dir };
    File::open(dir)?.sync_all()
}

/// Other platforms cannot open a directory as a file, and order directory updates themselves.
#[cfg(not(unix))]
fn sync_dir(_: &FsPath) -> io::Result<()> {
    Ok(())
}

/// Runs file I/O on a blocking thread, or inline outside a Tokio runtime.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    match tokio::runtime::Handle::try_current() {
        Ok(_) => skald_runtime::blocking(work).await?,
        Err(_) => work(),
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
        if matches!(opts.mode, PutMode::Update(_)) {
            return self.inner.put_opts(location, payload, opts).await;
        }
        let (store, to) = (self.clone(), self.destination(location)?);
        blocking(move || {
            if opts.mode == PutMode::Create {
                // Commits are conditional puts. Without a reserve the write below reports the full disk.
                let _ = store.reserve.release(payload.content_length() as u64);
            }
            let mut staged = store.stage(&opts.extensions)?;
            staged.write(&payload)?;
            staged.publish(&to, &opts.mode)
        })
        .await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        opts: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let (store, to) = (self.clone(), self.destination(location)?);
        let staged = blocking(move || store.stage(&opts.extensions)).await?;
        Ok(Box::new(LocalUpload {
            file: Arc::new(Mutex::new(UploadFile { staged: Some(staged), written: 0 })),
            next_offset: 0,
            destination: to,
        }))
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.inner.get_opts(location, options).await
    }

    async fn get_ranges(&self, location: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        let (path, ranges, buffers) = (self.destination(location)?, ranges.to_vec(), self.buffers.clone());
        blocking(move || {
            let read = || {
                let file = File::open(&path)?;
                let read_range = |r: &Range<u64>| {
                    let length = usize::try_from(r.end.saturating_sub(r.start)).map_err(io::Error::other)?;
                    buffers.read(length, |buffer| file.read_exact_at(buffer, r.start))
                };
                ranges.iter().map(read_range).collect::<io::Result<Vec<_>>>()
            };
            read().map_err(|e| match e.kind() {
                ErrorKind::NotFound => Error::NotFound { path: path.display().to_string(), source: e.into() },
                _ => io_error("read", &path, &e),
            })
        })
        .await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let reserve = self.reserve.clone();
        let reclaim = move |deleted| {
            let reserve = reserve.clone();
            async move {
                if reserve.has_lent() {
                    let _ = blocking(move || Ok(reserve.reclaim())).await;
                }
                deleted
            }
        };
        self.inner.delete_stream(locations).then(reclaim).boxed()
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
        let mut listing = self.inner.list_with_delimiter(prefix).await?;
        listing.common_prefixes.retain(|p| p.as_ref() != STAGING);
        Ok(listing)
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await?;
        self.sync_parent(to).await
    }

    async fn rename_opts(&self, from: &Path, to: &Path, options: RenameOptions) -> Result<()> {
        self.inner.rename_opts(from, to, options).await?;
        self.sync_parent(to).await
    }
}

impl LocalStore {
    async fn sync_parent(&self, location: &Path) -> Result<()> {
        let to = self.destination(location)?;
        blocking(move || {
            let dir = to.parent().unwrap_or(&to);
            sync_dir(dir).map_err(|e| io_error("sync", dir, &e))
        })
        .await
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

/// A multipart upload. Parts are laid out in `put_part` call order, regardless of polling order.
#[derive(Debug)]
struct LocalUpload {
    file: Arc<Mutex<UploadFile>>,
    next_offset: u64,
    destination: PathBuf,
}

#[derive(Debug)]
struct UploadFile {
    staged: Option<StagedFile>,
    written: u64,
}

impl UploadFile {
    fn write_at(&mut self, offset: u64, payload: &PutPayload) -> Result<()> {
        use std::io::{Seek, SeekFrom};
        let Some(staged) = self.staged.as_mut() else {
            return Err(Error::Generic { store: STORE, source: "upload already ended".into() });
        };
        if let Some(file) = staged.file.as_mut() {
            file.seek(SeekFrom::Start(offset)).map_err(|e| io_error("seek", &staged.path, &e))?;
        }
        staged.write(payload)?;
        self.written += payload.content_length() as u64;
        Ok(())
    }
}

#[async_trait]
impl MultipartUpload for LocalUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let offset = self.next_offset;
        self.next_offset += data.content_length() as u64;
        let file = Arc::clone(&self.file);
        blocking(move || file.lock().write_at(offset, &data)).boxed()
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let (file, to, size) = (Arc::clone(&self.file), self.destination.clone(), self.next_offset);
        blocking(move || {
            let mut file = file.lock();
            // A part that failed or was never polled leaves a hole, so the file must not be published.
            if file.written != size {
                let message = format!("upload has {} of {size} bytes", file.written);
                return Err(Error::Generic { store: STORE, source: message.into() });
            }
            let Some(staged) = file.staged.take() else {
                return Err(Error::Generic { store: STORE, source: "upload already ended".into() });
            };
            staged.publish(&to, &PutMode::Overwrite)
        })
        .await
    }

    async fn abort(&mut self) -> Result<()> {
        let file = Arc::clone(&self.file);
        blocking(move || {
            drop(file.lock().staged.take());
            Ok(())
        })
        .await
    }
}
