//! Simulated object store client, which adds latency to the shared in-memory store.
//!
//! A put that has been sent is applied even if its sender is cancelled. So a commit from a killed process can
//! land after its successor has started.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMultipartOptions, PutOptions, PutPayload, PutResult, RenameOptions, Result,
};

use crate::network::Network;
use crate::rng;
use crate::trace::{Trace, trace_event};

/// One process's client for the shared object store.
pub(crate) struct SimStore {
    pub(crate) inner: Arc<InMemory>,
    pub(crate) network: Network,
    pub(crate) trace: Trace,
    /// Name of the process that owns this client.
    pub(crate) process: String,
    /// Probability that a put takes 0.5 to 8 seconds.
    pub(crate) slow_put_probability: f64,
}

impl fmt::Debug for SimStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimStore({})", self.process)
    }
}

impl fmt::Display for SimStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimStore({})", self.process)
    }
}

impl SimStore {
    async fn simulate_latency(&self) {
        tokio::time::sleep(rng::millis_between(1, 15)).await;
        self.network.wait_until_thawed(&self.process).await;
    }
}

#[async_trait]
impl ObjectStore for SimStore {
    async fn put_opts(&self, location: &Path, payload: PutPayload, opts: PutOptions) -> Result<PutResult> {
        self.network.wait_until_thawed(&self.process).await;

        let inner = self.inner.clone();
        let trace = self.trace.clone();
        let process = self.process.clone();
        let path = location.clone();
        let is_slow = rng::chance(self.slow_put_probability);
        #[expect(
            clippy::disallowed_methods,
            reason = "an in-flight put must complete even if its sender is cancelled"
        )]
        let put = tokio::spawn(async move {
            let latency = if is_slow { rng::millis_between(500, 8000) } else { rng::millis_between(1, 15) };
            tokio::time::sleep(latency).await;
            let result = inner.put_opts(&path, payload, opts).await;
            trace_event!(trace, "{process} put {path}: {}", if result.is_ok() { "ok" } else { "failed" });
            result
        });

        let result = put.await.map_err(|e| Error::JoinError { source: e })?;
        self.simulate_latency().await;
        result
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        opts: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.simulate_latency().await;
        self.inner.put_multipart_opts(location, opts).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.simulate_latency().await;
        let result = self.inner.get_opts(location, options).await;
        self.simulate_latency().await;
        result
    }

    async fn get_ranges(&self, location: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        self.simulate_latency().await;
        self.inner.get_ranges(location, ranges).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let inner = self.inner.clone();
        let delete = move |location: Result<Path>| {
            let inner = inner.clone();
            async move {
                let location = location?;
                inner.delete(&location).await?;
                Ok(location)
            }
        };
        locations.then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.inner.list(prefix)
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        self.inner.list_with_offset(prefix, offset)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.simulate_latency().await;
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.simulate_latency().await;
        self.inner.copy_opts(from, to, options).await
    }

    async fn rename_opts(&self, from: &Path, to: &Path, options: RenameOptions) -> Result<()> {
        self.simulate_latency().await;
        self.inner.rename_opts(from, to, options).await
    }
}
