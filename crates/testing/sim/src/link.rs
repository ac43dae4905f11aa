//! An ingester client that routes its calls through the simulated network.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use skald_model::{GroupVolume, Result, StreamId, TenantId};
use skald_rpc::ingester::{
    ArrivalReport, FlushProgress, ImportsTask, IngesterPush, IngesterStreams, MemorySource, ReceiveTimes,
    StreamSpan,
};
use skald_rpc::tail::{TailStream, TailTask};
use skald_rpc::tasks::{
    EntryKey, EntryKeysTask, LogResult, LogTask, MetricResult, MetricTask, StreamsTask, VolumesTask,
};
use skald_rpc::{Ingester, Rejections};

use crate::network::Network;

/// The simulated connection of one caller to one ingester.
pub(crate) struct Link {
    pub(crate) network: Network,
    pub(crate) caller: String,
    pub(crate) ingester: String,
}

impl Link {
    async fn call<T, F: Future<Output = Result<T>>>(
        &self,
        method: &str,
        handler: impl FnOnce(Arc<skald_ingester::Ingester>) -> F,
    ) -> Result<T> {
        self.network.call(&self.caller, &self.ingester, method, handler).await
    }
}

#[async_trait]
impl Ingester for Link {
    async fn push(&self, push: IngesterPush) -> Result<Rejections> {
        let method = format!("push {}", push.stamp.sequence);
        self.call(&method, |i| async move { i.push(push).await }).await
    }

    async fn query_logs(
        &self,
        task: LogTask,
        version: i64,
        skip: Arc<HashSet<StreamId>>,
    ) -> Result<LogResult> {
        self.call("query_logs", |i| async move { i.query_logs(task, version, skip).await }).await
    }

    async fn query_metric(&self, task: MetricTask, source: MemorySource) -> Result<MetricResult> {
        self.call("query_metric", |i| async move { i.query_metric(task, source).await }).await
    }

    async fn streams(&self, task: StreamsTask, version: i64) -> Result<IngesterStreams> {
        self.call("streams", |i| async move { i.streams(task, version).await }).await
    }

    async fn digests(&self, task: StreamsTask, version: i64) -> Result<IngesterStreams> {
        self.call("digests", |i| async move { i.digests(task, version).await }).await
    }

    async fn entry_keys(&self, task: EntryKeysTask, version: i64, read_lsn: u64) -> Result<Vec<EntryKey>> {
        self.call("entry_keys", |i| async move { i.entry_keys(task, version, read_lsn).await }).await
    }

    async fn fence(&self, tenant: TenantId, second: Option<i64>) -> Result<ReceiveTimes> {
        self.call("fence", |i| async move { i.fence(tenant, second).await }).await
    }

    async fn flush_progress(&self) -> Result<FlushProgress> {
        self.call("flush_progress", |i| async move { i.flush_progress().await }).await
    }

    async fn arrivals(&self, within: Duration) -> Result<ArrivalReport> {
        self.call("arrivals", |i| async move { i.arrivals(within).await }).await
    }

    async fn imports(&self, task: ImportsTask) -> Result<Vec<StreamSpan>> {
        self.call("imports", |i| async move { i.imports(task).await }).await
    }

    async fn tail(&self, task: TailTask) -> Result<TailStream> {
        self.call("tail", |i| async move { i.tail(task).await }).await
    }

    async fn volumes(
        &self,
        task: VolumesTask,
        version: i64,
        skip: Arc<HashSet<StreamId>>,
    ) -> Result<Vec<GroupVolume>> {
        self.call("volumes", |i| async move { i.volumes(task, version, skip).await }).await
    }

    async fn flush(&self, tenant: Option<TenantId>) -> Result<()> {
        self.call("flush", |i| async move { i.flush(tenant).await }).await
    }
}
