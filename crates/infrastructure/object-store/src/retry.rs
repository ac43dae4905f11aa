//! Time-bounded retries of idempotent requests, with exponential backoff.
//!
//! The `object_store` clients already retry failed HTTP requests. This layer covers the rest: interrupted
//! response bodies and local I/O errors. It does not retry:
//! - conditional puts, because the first attempt may have succeeded and only the caller can recognize its own
//!   object;
//! - listings that have returned an object;
//! - deletes, because their callers run periodically;
//! - parts of a multipart upload, because the caller restarts the upload.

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
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, RenameOptions, Result,
};
use skald_runtime::Backoff;
use tokio::time::Instant;

use super::error::{is_full, is_out_of_range};
use super::hedge::{Hedging, HedgingConfig};

/// Bodies up to this size are buffered, so interrupted transfers can be retried. Larger ones are streamed.
const MAX_BUFFERED_BODY_BYTES: u64 = 16 << 20;

type Listing = BoxStream<'static, Result<ObjectMeta>>;

skald_config::with_defaults! {
    /// Deadline and backoff for retries.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct RetryPolicy {
        /// No attempt starts after this long. A higher value tolerates longer outages but reports failures later.
        pub max_elapsed: Duration = Duration::from_secs(15),
        /// The initial delay. It doubles after each failure, with jitter.
        pub min_backoff: Duration = Duration::from_millis(20),
        /// The maximum delay.
        pub max_backoff: Duration = Duration::from_secs(1),
    }
}

impl RetryPolicy {
    async fn retry<T, F: Future<Output = Result<T>>>(self, attempt: impl Fn() -> F) -> Result<T> {
        let mut retries = RetryState::new(self);
        loop {
            let error = match attempt().await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            if !is_retryable(&error) || !retries.backoff().await {
                return Err(error);
            }
            tracing::debug!(%error, "retrying object store request");
        }
    }
}

/// Tracks the failed attempts of one operation.
pub struct RetryState {
    policy: RetryPolicy,
    started: Instant,
    failures: u32,
}

impl RetryState {
    /// Starts the deadline.
    pub fn new(policy: RetryPolicy) -> Self {
        Self { policy, started: Instant::now(), failures: 0 }
    }

    /// Sleeps before the next attempt. Returns `false` immediately if the delay would exceed the deadline.
    pub async fn backoff(&mut self) -> bool {
        self.failures += 1;
        let RetryPolicy { min_backoff: min, max_backoff: max, .. } = self.policy;
        let delay = Backoff { min, max }.delay(self.failures);
        if self.started.elapsed() + delay > self.policy.max_elapsed {
            return false;
        }
        tokio::time::sleep(delay).await;
        true
    }
}

/// An `ObjectStore` wrapper that retries transient errors.
#[derive(Debug)]
pub struct RetryStore<S> {
    inner: Arc<S>,
    policy: RetryPolicy,
    hedging: Hedging,
}

impl<S: ObjectStore> RetryStore<S> {
    /// Wraps `inner`.
    pub fn new(inner: S, policy: RetryPolicy) -> Self {
        Self { inner: Arc::new(inner), policy, hedging: Hedging::new(HedgingConfig::OFF) }
    }

    /// Enables hedging of slow reads.
    #[must_use]
    pub fn with_hedging(self, config: HedgingConfig) -> Self {
        Self { hedging: Hedging::new(config), ..self }
    }

    /// Retries a listing until it has its first object. Listings have no order, so a later failure cannot be resumed.
    fn retry_listing(&self, start: impl Fn(&S) -> Listing + Send + Sync + 'static) -> Listing {
        let inner = self.inner.clone();
        let attempt = move || read_first_object(start(&inner));
        futures::stream::once(self.policy.retry(attempt)).try_flatten().boxed()
    }

    /// Makes one attempt at a read, with hedging.
    async fn try_get(&self, location: &Path, options: &GetOptions) -> Result<GetResult> {
        let result = self.hedging.run(|| self.inner.get_opts(location, options.clone())).await?;
        // The response to `HEAD` has the length of the object, but no body.
        if options.head { Ok(result) } else { buffer_body(result).await }
    }
}

/// Detects transient errors. Rejections, missing objects, a full disk and invalid ranges are permanent.
fn is_retryable(error: &Error) -> bool {
    matches!(error, Error::Generic { .. } | Error::JoinError { .. })
        && !is_full(error)
        && !is_out_of_range(error)
}

/// Returns the whole listing, once its first request has succeeded.
async fn read_first_object(listing: Listing) -> Result<Listing> {
    let mut rest = listing.fuse();
    let first = rest.try_next().await?;
    Ok(futures::stream::iter(first.map(Ok)).chain(rest).boxed())
}

/// Buffers a small streamed body, so that it cannot fail outside the retry loop. File payloads pass through.
async fn buffer_body(result: GetResult) -> Result<GetResult> {
    let length = result.range.end.saturating_sub(result.range.start);
    let is_streamed = matches!(result.payload, GetResultPayload::Stream(_));
    if !is_streamed || length > MAX_BUFFERED_BODY_BYTES {
        return Ok(result);
    }

    let meta = result.meta.clone();
    let range = result.range.clone();
    let attributes = result.attributes.clone();
    let extensions = result.extensions.clone();
    let bytes = result.bytes().await?;
    let payload = GetResultPayload::Stream(futures::stream::iter([Ok(bytes)]).boxed());
    Ok(GetResult { payload, meta, range, attributes, extensions })
}

impl<S: fmt::Display> fmt::Display for RetryStore<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

#[async_trait]
impl<S: ObjectStore> ObjectStore for RetryStore<S> {
    async fn put_opts(&self, location: &Path, payload: PutPayload, opts: PutOptions) -> Result<PutResult> {
        match opts.mode {
            PutMode::Overwrite => {
                self.policy.retry(|| self.inner.put_opts(location, payload.clone(), opts.clone())).await
            }
            _ => self.inner.put_opts(location, payload, opts).await,
        }
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        opts: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.policy.retry(|| self.inner.put_multipart_opts(location, opts.clone())).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.policy.retry(|| self.try_get(location, &options)).await
    }

    async fn get_ranges(&self, location: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        self.policy.retry(|| self.inner.get_ranges(location, ranges)).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        self.inner.delete_stream(locations)
    }

    fn list(&self, prefix: Option<&Path>) -> Listing {
        let prefix = prefix.cloned();
        self.retry_listing(move |store| store.list(prefix.as_ref()))
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> Listing {
        let prefix = prefix.cloned();
        let offset = offset.clone();
        self.retry_listing(move |store| store.list_with_offset(prefix.as_ref(), &offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.policy.retry(|| self.inner.list_with_delimiter(prefix)).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await
    }

    async fn rename_opts(&self, from: &Path, to: &Path, options: RenameOptions) -> Result<()> {
        self.inner.rename_opts(from, to, options).await
    }
}
