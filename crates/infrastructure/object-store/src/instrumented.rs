//! Object store request metrics, named as in Loki.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, RenameOptions, Result,
};
use parking_lot::Mutex;
use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec, Registry};
use skald_runtime::LogThrottle;
use tokio::time::Instant;
use tracing::Instrument as _;

use super::conceal::conceal;
use super::service_error::{MISSING_BUCKET, SKEWED_CLOCK, clarify, describe_briefly, has_code};

/// The values of the `operation` label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A read of an entire object.
    Get,
    /// A range read.
    GetRange,
    /// A metadata (HEAD) request.
    Attributes,
    /// A put, copy or rename, or the start of a multipart upload.
    Upload,
    /// A deletion.
    Delete,
    /// A listing.
    Iter,
    /// Never used by Skald, but exported because dashboards sum over it.
    Exists,
}

/// The label values, in the order of [`Operation`].
const OPERATIONS: [&str; 7] = ["get", "get_range", "attributes", "upload", "delete", "iter", "exists"];

/// The buckets of the latency histogram, in seconds.
const LATENCY_BUCKETS: [f64; 15] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0];

/// A response that takes this long does not show that the store works. It is far above the latency of a small request.
const LATE_RESPONSE: Duration = Duration::from_secs(1);

/// A refused write shows that the store refuses writes for this long, or until one succeeds. Flushes are retried sooner.
const REFUSAL_LASTS: Duration = Duration::from_secs(60);

/// Request count, failure count and latency per operation. Cheap to clone.
#[derive(Clone, Debug)]
pub struct StoreMetrics {
    /// In the order of [`OPERATIONS`].
    instruments: Arc<[Instruments]>,
    /// The start of the first request after the last timely response.
    unanswered_since: Arc<Mutex<Option<Instant>>>,
    last_failure: Arc<Mutex<Option<Failure>>>,
    /// The last write and its end, if it was refused.
    refused_write: Arc<Mutex<Option<(Instant, Failure)>>>,
}

/// Why a request has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// What is to blame.
    pub kind: FailureKind,
    /// The cause, with a remedy if one is known.
    pub message: String,
}

/// The failures that have different remedies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The store has refused the credentials, or what they ask for.
    Refusal,
    /// The store has refused a signature, because the clock of this machine is wrong.
    SkewedClock,
    /// The bucket does not exist. `object_store` reports that like a missing object.
    MissingBucket,
    /// The store cannot be reached, or has failed.
    Other,
}

impl Failure {
    /// Returns `None` if `error` is an answer of a working store, such as a missing object or a lost race.
    fn from_error(error: &Error) -> Option<Self> {
        let kind = match error {
            _ if has_code(error, MISSING_BUCKET) => FailureKind::MissingBucket,
            _ if has_code(error, SKEWED_CLOCK) => FailureKind::SkewedClock,
            Error::NotFound { .. } | Error::AlreadyExists { .. } | Error::Precondition { .. } => return None,
            Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => FailureKind::Refusal,
            _ => FailureKind::Other,
        };
        Some(Self { kind, message: describe_briefly(error) })
    }
}

skald_runtime::metrics! {
    struct RequestMetrics {
        /// Requests sent to the object store.
        total: IntCounterVec = "loki_objstore_bucket_operations_total", labels: ["operation"];
        /// Failed object store requests, excluding not-found, already-exists and precondition errors.
        failures: IntCounterVec = "loki_objstore_bucket_operation_failures_total", labels: ["operation"];
        /// Latency of object store requests in seconds.
        seconds: HistogramVec = "loki_objstore_bucket_operation_duration_seconds", labels: ["operation"],
            buckets: LATENCY_BUCKETS;
    }
}

/// The metrics of one operation.
#[derive(Debug)]
struct Instruments {
    total: IntCounter,
    failures: IntCounter,
    seconds: Histogram,
}

impl StoreMetrics {
    /// Registers `loki_objstore_bucket_operations_total`, `…_operation_failures_total` and
    /// `…_operation_duration_seconds`.
    ///
    /// # Errors
    /// Fails if the metrics are already registered.
    pub fn new(registry: &Registry) -> prometheus::Result<Self> {
        let RequestMetrics { total, failures, seconds } = RequestMetrics::new(registry)?;
        let instruments = OPERATIONS.iter().map(|name| Instruments {
            total: total.with_label_values(&[name]),
            failures: failures.with_label_values(&[name]),
            seconds: seconds.with_label_values(&[name]),
        });
        Ok(Self {
            instruments: instruments.collect(),
            unanswered_since: Arc::default(),
            last_failure: Arc::default(),
            refused_write: Arc::default(),
        })
    }

    /// Returns the number of `operation` requests so far.
    pub fn requests(&self, operation: Operation) -> u64 {
        self.for_operation(operation).total.get()
    }

    /// Returns for how long requests have been made without one that succeeded within a second. A request that was
    /// cancelled, or was merely large, counts until the next such success.
    pub fn unanswered_for(&self) -> Duration {
        self.unanswered_since.lock().map_or_default(|since| since.elapsed())
    }

    /// Returns the last failure, unless a request has succeeded since.
    pub fn last_failure(&self) -> Option<Failure> {
        self.last_failure.lock().clone()
    }

    /// Returns the failure of the last write, if the store has just refused it. Reads may work all the same.
    pub fn refused_write(&self) -> Option<Failure> {
        let (refused_at, failure) = self.refused_write.lock().clone()?;
        (refused_at.elapsed() < REFUSAL_LASTS).then_some(failure)
    }

    /// Records the start of a request, and returns its time.
    fn begin(&self) -> Instant {
        let now = Instant::now();
        self.unanswered_since.lock().get_or_insert(now);
        now
    }

    fn for_operation(&self, operation: Operation) -> &Instruments {
        &self.instruments[operation as usize]
    }

    fn record<T>(&self, operation: Operation, start: Instant, result: &Result<T>) {
        let Instruments { total, failures, seconds } = self.for_operation(operation);
        total.inc();
        seconds.observe(start.elapsed().as_secs_f64());

        let failure = result.as_ref().err().and_then(Failure::from_error);
        if failure.is_some() {
            failures.inc();
        } else if operation != Operation::Delete && start.elapsed() < LATE_RESPONSE {
            // The latency of a deletion is unknown, so it says nothing about a slow store.
            *self.unanswered_since.lock() = None;
        }
        if operation == Operation::Upload {
            let refusal = failure.clone().filter(|failure| failure.kind == FailureKind::Refusal);
            *self.refused_write.lock() = refusal.map(|failure| (Instant::now(), failure));
        }
        *self.last_failure.lock() = failure;
    }
}

/// An `ObjectStore` wrapper that records metrics for every request, and makes its errors readable.
#[derive(Debug)]
pub struct InstrumentedStore<S> {
    inner: S,
    metrics: StoreMetrics,
    disclosure: Disclosure,
}

/// How much an error says.
#[derive(Clone, Debug)]
enum Disclosure {
    Full,
    /// Only the log has the text of a failure, as often as this allows.
    Concealed(Arc<LogThrottle>),
}

impl Disclosure {
    fn apply(&self, error: Error) -> Error {
        let Self::Concealed(throttle) = self else { return clarify(error) };

        let concealed = conceal(&error);
        if Failure::from_error(&error).is_some()
            && let Some(requests) = throttle.record()
        {
            tracing::warn!(error = %clarify(error), requests, "a request to the object store has failed");
        }
        concealed
    }
}

impl<S: ObjectStore> InstrumentedStore<S> {
    /// Wraps `inner`.
    pub fn new(inner: S, metrics: StoreMetrics) -> Self {
        Self { inner, metrics, disclosure: Disclosure::Full }
    }

    /// See [`StoreConfig::conceals_errors`](crate::StoreConfig::conceals_errors).
    #[must_use]
    pub fn with_concealed_errors(self, conceals: bool) -> Self {
        let disclosure = if conceals { Disclosure::Concealed(Arc::default()) } else { Disclosure::Full };
        Self { disclosure, ..self }
    }

    async fn measure<T>(&self, operation: Operation, request: impl Future<Output = Result<T>>) -> Result<T> {
        let start = self.metrics.begin();
        let span = request_span(operation);
        let result = request.instrument(span.clone()).await;
        // A missing object or a lost race is an answer.
        if matches!(
            result,
            Err(Error::Generic { .. } | Error::PermissionDenied { .. } | Error::Unauthenticated { .. })
        ) {
            skald_runtime::telemetry::mark_failed(&span);
        }

        self.metrics.record(operation, start, &result);
        result.map_err(|error| self.disclosure.apply(error))
    }
}

/// The span has no path, which may hold the name of a rule.
fn request_span(operation: Operation) -> tracing::Span {
    tracing::trace_span!("object_store", ?operation)
}

impl<S: fmt::Display> fmt::Display for InstrumentedStore<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

#[async_trait]
impl<S: ObjectStore> ObjectStore for InstrumentedStore<S> {
    async fn put_opts(&self, location: &Path, payload: PutPayload, opts: PutOptions) -> Result<PutResult> {
        self.measure(Operation::Upload, self.inner.put_opts(location, payload, opts)).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        opts: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.measure(Operation::Upload, self.inner.put_multipart_opts(location, opts)).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let operation = if options.head {
            Operation::Attributes
        } else if options.range.is_some() {
            Operation::GetRange
        } else {
            Operation::Get
        };
        self.measure(operation, self.inner.get_opts(location, options)).await
    }

    async fn get_ranges(&self, location: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        self.measure(Operation::GetRange, self.inner.get_ranges(location, ranges)).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        // Each deletion counts as one request. Its latency is unknown and is recorded as zero.
        let metrics = self.metrics.clone();
        let disclosure = self.disclosure.clone();
        let deleted = self.inner.delete_stream(locations);
        let span = request_span(Operation::Delete);
        deleted
            .inspect(move |item| span.in_scope(|| metrics.record(Operation::Delete, Instant::now(), item)))
            .map_err(move |error| disclosure.apply(error))
            .boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.measure_listing(self.inner.list(prefix))
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        self.measure_listing(self.inner.list_with_offset(prefix, offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.measure(Operation::Iter, self.inner.list_with_delimiter(prefix)).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.measure(Operation::Upload, self.inner.copy_opts(from, to, options)).await
    }

    async fn rename_opts(&self, from: &Path, to: &Path, options: RenameOptions) -> Result<()> {
        self.measure(Operation::Upload, self.inner.rename_opts(from, to, options)).await
    }
}

impl<S> InstrumentedStore<S> {
    /// Records a listing as one request, whose latency is the time to the first item.
    fn measure_listing(
        &self,
        listing: BoxStream<'static, Result<ObjectMeta>>,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        // Fused, because `chain` polls an empty listing again after its end.
        let mut listing = listing.fuse();
        let metrics = self.metrics.clone();
        let disclosure = self.disclosure.clone();

        let measured = async move {
            let start = metrics.begin();
            let first = listing.next().instrument(request_span(Operation::Iter)).await;
            match &first {
                Some(item) => metrics.record(Operation::Iter, start, item),
                None => metrics.record(Operation::Iter, start, &Ok(())),
            }
            futures::stream::iter(first).chain(listing)
        };
        futures::stream::once(measured).flatten().map_err(move |error| disclosure.apply(error)).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn late_response_counts_as_none() {
        let metrics = StoreMetrics::new(&Registry::new()).unwrap();
        let unanswered_after = async |latency: Duration| {
            let start = metrics.begin();
            tokio::time::advance(latency).await;
            metrics.record(Operation::Get, start, &Ok(()));
            metrics.unanswered_for()
        };

        assert_eq!(unanswered_after(LATE_RESPONSE).await, LATE_RESPONSE);
        assert_eq!(unanswered_after(LATE_RESPONSE).await, 2 * LATE_RESPONSE);
        metrics.record(Operation::Delete, Instant::now(), &Ok(()));
        assert_eq!(metrics.unanswered_for(), 2 * LATE_RESPONSE);
        assert_eq!(unanswered_after(LATE_RESPONSE / 2).await, Duration::ZERO);
    }

    #[test]
    fn tells_a_missing_bucket_from_a_missing_object() {
        let kind = |code: &str| {
            let source = format!("404 Not Found: <Error><Code>{code}</Code></Error>").into();
            Failure::from_error(&Error::NotFound { path: "p".into(), source }).map(|failure| failure.kind)
        };
        assert_eq!(kind("NoSuchBucket"), Some(FailureKind::MissingBucket));
        assert_eq!(kind("NoSuchKey"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn refused_write_outlasts_reads_but_not_a_write_or_a_minute() {
        let metrics = StoreMetrics::new(&Registry::new()).unwrap();
        let refusal = Err(Error::PermissionDenied { path: "p".into(), source: "403".into() });
        let is_refusing_after = |operation, result: &Result<()>| {
            metrics.record(operation, Instant::now(), result);
            metrics.refused_write().is_some()
        };

        assert!(is_refusing_after(Operation::Upload, &refusal));
        assert!(is_refusing_after(Operation::Get, &Ok(())));
        assert!(!is_refusing_after(Operation::Upload, &Ok(())));
        assert!(is_refusing_after(Operation::Upload, &refusal));
        tokio::time::advance(REFUSAL_LASTS).await;
        assert_eq!(metrics.refused_write(), None);
    }
}
