//! An object store that injects faults.
//!
//! Each request may get one of these faults, chosen by a seeded RNG:
//! * **error**: the request never reaches the store, and the caller gets an error.
//! * **lost**: the request succeeds, but its response is lost. This is the hard case: a commit that reported
//!   failure has been applied.
//! * **torn**: an upload stops halfway, and the caller gets an error. Data files are left truncated. Delta
//!   log files never are, because every store with conditional put writes objects atomically.
//! * **slow**: the request is delayed by up to `max_delay`.
//!
//! Responses may be missing or late, but never incorrect. [`FaultHandle`] toggles and counts the faults, and
//! can arm a one-shot fault for a given path.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fastrand::Rng;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, PutMode,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, RenameOptions, Result, UploadPart,
};
use parking_lot::Mutex;

/// The probability of each kind of fault, from 0 to 1.
#[derive(Clone, Debug, PartialEq)]
pub struct FaultConfig {
    /// RNG seed. The same seed and request sequence produce the same faults.
    pub seed: u64,
    /// Probability that a request fails without being executed.
    pub error: f64,
    /// Probability that a request is executed but reports an error.
    pub lost: f64,
    /// Probability that a request is delayed.
    pub slow: f64,
    /// Probability that an upload stops halfway.
    pub torn: f64,
    /// Maximum delay of a slow request.
    pub max_delay: Duration,
}

impl Default for FaultConfig {
    fn default() -> Self {
        Self { seed: 0, error: 0.0, lost: 0.0, slow: 0.0, torn: 0.0, max_delay: Duration::from_millis(200) }
    }
}

impl FaultConfig {
    /// Maps a uniform random number in `0..1` to a fault, or to none.
    fn fault_for_sample(&self, sample: f64) -> Option<Fault> {
        if sample < self.error {
            Some(Fault::Error)
        } else if sample < self.error + self.lost {
            Some(Fault::Lost)
        } else if sample < self.error + self.lost + self.torn {
            Some(Fault::Torn)
        } else {
            None
        }
    }
}

/// A fault injected into one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The request is not executed and reports an error.
    Error,
    /// The request is executed but reports an error.
    Lost,
    /// An upload is partially executed and reports an error. Other requests behave as with `Error`.
    Torn,
}

/// The kind of request that triggers an armed fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// Reading an object, a range of it or its attributes.
    Get,
    /// Writing an object, including multipart uploads.
    Put,
    /// Listing.
    List,
    /// Deleting.
    Delete,
}

/// The number of injected faults of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FaultCounts {
    /// Requests that failed without being executed.
    pub error: u64,
    /// Requests that were executed but reported an error.
    pub lost: u64,
    /// Torn uploads.
    pub torn: u64,
    /// Delayed requests.
    pub slow: u64,
}

/// Controls and counts the faults of a [`FaultStore`]. Clones control the same store.
#[derive(Clone, Debug)]
pub struct FaultHandle(Arc<State>);

#[derive(Debug)]
struct State {
    config: FaultConfig,
    enabled: AtomicBool,
    rng: Mutex<Rng>,
    counts: Mutex<FaultCounts>,
    armed: Mutex<Vec<ArmedFault>>,
    aborted_uploads: AtomicU64,
}

/// A one-shot fault for the next matching request.
#[derive(Debug)]
struct ArmedFault {
    request: Request,
    /// A substring of the request's path.
    path: String,
    fault: Fault,
}

impl FaultHandle {
    /// Enables or disables random faults. Armed faults are unaffected.
    pub fn set_enabled(&self, enabled: bool) {
        self.0.enabled.store(enabled, Ordering::SeqCst);
    }

    /// Arms a one-shot `fault` for the next `request` whose path contains `path`.
    pub fn arm(&self, request: Request, path: &str, fault: Fault) {
        self.0.armed.lock().push(ArmedFault { request, path: path.to_owned(), fault });
    }

    /// Returns the number of faults injected so far.
    pub fn counts(&self) -> FaultCounts {
        *self.0.counts.lock()
    }

    /// Returns the number of multipart uploads that were aborted.
    pub fn aborted_uploads(&self) -> u64 {
        self.0.aborted_uploads.load(Ordering::SeqCst)
    }
}

impl State {
    /// Returns a uniform random number in `0..1`.
    fn sample(&self) -> f64 {
        self.rng.lock().f64()
    }

    fn take_armed(&self, request: Request, path: &str) -> Option<Fault> {
        let mut armed = self.armed.lock();
        let index = armed.iter().position(|armed| armed.request == request && path.contains(&armed.path))?;
        Some(armed.remove(index).fault)
    }

    /// Applies any injected delay, then returns the fault for this request, if any.
    async fn next_fault(&self, request: Request, path: &str) -> Option<Fault> {
        let fault = match self.take_armed(request, path) {
            Some(fault) => fault,
            None => self.random_fault().await?,
        };

        let mut counts = self.counts.lock();
        match fault {
            Fault::Error => counts.error += 1,
            Fault::Lost => counts.lost += 1,
            Fault::Torn => counts.torn += 1,
        }
        Some(fault)
    }

    async fn random_fault(&self) -> Option<Fault> {
        if !self.enabled.load(Ordering::SeqCst) {
            return None;
        }

        if self.sample() < self.config.slow {
            self.counts.lock().slow += 1;
            tokio::time::sleep(self.config.max_delay.mul_f64(self.sample())).await;
        }
        self.config.fault_for_sample(self.sample())
    }
}

fn injected_error(fault: Fault, path: &str) -> Error {
    Error::Generic { store: "FaultStore", source: format!("injected fault ({fault:?}) at {path}").into() }
}

/// An `ObjectStore` wrapper that injects faults. See the [module documentation](self).
#[derive(Debug)]
pub struct FaultStore<S> {
    inner: S,
    handle: FaultHandle,
}

impl<S: ObjectStore> FaultStore<S> {
    /// Wraps `inner`, with faults enabled.
    pub fn new(inner: S, config: FaultConfig) -> Self {
        let state = State {
            rng: Mutex::new(Rng::with_seed(config.seed)),
            config,
            enabled: AtomicBool::new(true),
            counts: Default::default(),
            armed: Mutex::default(),
            aborted_uploads: AtomicU64::new(0),
        };
        Self { inner, handle: FaultHandle(Arc::new(state)) }
    }

    /// Returns a handle that controls this store's faults.
    pub fn handle(&self) -> FaultHandle {
        self.handle.clone()
    }

    /// Runs one request with fault injection. `torn` performs the partial write of a torn upload.
    async fn run<T>(
        &self,
        request: Request,
        path: &str,
        operation: impl Future<Output = Result<T>>,
        torn: impl Future<Output = ()>,
    ) -> Result<T> {
        let Some(fault) = self.handle.0.next_fault(request, path).await else { return operation.await };
        match fault {
            Fault::Error => {}
            Fault::Lost => {
                operation.await?;
            }
            Fault::Torn => torn.await,
        }
        Err(injected_error(fault, path))
    }
}

impl<S: fmt::Display> fmt::Display for FaultStore<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FaultStore({})", self.inner)
    }
}

/// Returns `true` if a torn upload to `location` leaves a truncated object.
fn can_tear(location: &Path, mode: &PutMode) -> bool {
    matches!(mode, PutMode::Overwrite) && !location.as_ref().contains("_delta_log/")
}

#[async_trait]
impl<S: ObjectStore> ObjectStore for FaultStore<S> {
    async fn put_opts(&self, location: &Path, payload: PutPayload, opts: PutOptions) -> Result<PutResult> {
        let half = can_tear(location, &opts.mode).then(|| {
            let bytes = Bytes::from(payload.clone());
            bytes.slice(..bytes.len() / 2)
        });
        let torn = async {
            if let Some(half) = half {
                // The caller gets the injected error whether or not this write succeeds.
                let _ = self.inner.put_opts(location, half.into(), PutOptions::default()).await;
            }
        };

        let operation = self.inner.put_opts(location, payload, opts);
        self.run(Request::Put, location.as_ref(), operation, torn).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        opts: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let operation = self.inner.put_multipart_opts(location, opts);
        let inner = self.run(Request::Put, location.as_ref(), operation, async {}).await?;
        Ok(Box::new(FaultUpload { inner, handle: self.handle(), path: location.to_string() }))
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let operation = self.inner.get_opts(location, options);
        self.run(Request::Get, location.as_ref(), operation, async {}).await
    }

    async fn get_ranges(&self, location: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        let operation = self.inner.get_ranges(location, ranges);
        self.run(Request::Get, location.as_ref(), operation, async {}).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let handle = self.handle();
        self.inner
            .delete_stream(locations)
            .then(move |deleted| {
                let handle = handle.clone();
                async move {
                    let path = deleted?;
                    // The object is already deleted, so every fault acts as a lost response.
                    match handle.0.next_fault(Request::Delete, path.as_ref()).await {
                        None => Ok(path),
                        Some(fault) => Err(injected_error(fault, path.as_ref())),
                    }
                }
            })
            .boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        inject_list_fault(self.handle(), prefix, self.inner.list(prefix))
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        inject_list_fault(self.handle(), prefix, self.inner.list_with_offset(prefix, offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let path = prefix.map_or("", |p| p.as_ref());
        self.run(Request::List, path, self.inner.list_with_delimiter(prefix), async {}).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.run(Request::Put, to.as_ref(), self.inner.copy_opts(from, to, options), async {}).await
    }

    async fn rename_opts(&self, from: &Path, to: &Path, options: RenameOptions) -> Result<()> {
        self.run(Request::Put, to.as_ref(), self.inner.rename_opts(from, to, options), async {}).await
    }
}

/// Wraps a listing so that it may fail before its first item.
fn inject_list_fault(
    handle: FaultHandle,
    prefix: Option<&Path>,
    listing: BoxStream<'static, Result<ObjectMeta>>,
) -> BoxStream<'static, Result<ObjectMeta>> {
    let path = prefix.map_or_default(ToString::to_string);
    let decision = async move {
        match handle.0.next_fault(Request::List, &path).await {
            Some(fault) => futures::stream::iter([Err(injected_error(fault, &path))]).boxed(),
            None => listing,
        }
    };
    decision.flatten_stream().boxed()
}

/// A multipart upload whose parts and completion may fail.
#[derive(Debug)]
struct FaultUpload {
    inner: Box<dyn MultipartUpload>,
    handle: FaultHandle,
    path: String,
}

#[async_trait]
impl MultipartUpload for FaultUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let part = self.inner.put_part(data);
        let handle = self.handle.clone();
        let path = self.path.clone();
        async move {
            let Some(fault) = handle.0.next_fault(Request::Put, &path).await else { return part.await };
            if fault == Fault::Lost {
                part.await?;
            }
            Err(injected_error(fault, &path))
        }
        .boxed()
    }

    async fn complete(&mut self) -> Result<PutResult> {
        match self.handle.0.next_fault(Request::Put, &self.path).await {
            None => self.inner.complete().await,
            Some(Fault::Lost) => {
                self.inner.complete().await?;
                Err(injected_error(Fault::Lost, &self.path))
            }
            Some(fault) => Err(injected_error(fault, &self.path)),
        }
    }

    async fn abort(&mut self) -> Result<()> {
        self.handle.0.aborted_uploads.fetch_add(1, Ordering::SeqCst);
        self.inner.abort().await
    }
}
