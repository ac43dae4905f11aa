//! Tells imports from live entries by their streams. A range of arrivals cannot, because it also has the entries of other streams.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use skald_model::{Error, Kind, Result, StreamId, TenantId, TimeRange};
use skald_rpc::Ingester;
use skald_rpc::ingester::{ImportsTask, StreamSpan};
use skald_storage::table::Imports;
use tokio::time::timeout;

use super::{Feed, silence};

/// An ingester may queue the question behind queries.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Bounds the size of an answer.
const MAX_STREAMS_PER_CALL: usize = 2048;
/// How often the question is asked while flushes overtake it.
const MAX_ATTEMPTS: usize = 3;

impl Feed {
    /// Returns which entries of `streams` in `range` are imports. It covers the entries that were read before the call.
    ///
    /// If that cannot be found out, as with a corrupt block, all count as live: a missed failure is worse than a needless message.
    ///
    /// # Errors
    /// Fails if the ingesters or the table cannot be read now.
    pub async fn imports(
        &self,
        tenant: &TenantId,
        streams: BTreeSet<StreamId>,
        range: TimeRange,
    ) -> Result<Imports> {
        if streams.is_empty() {
            return Ok(Imports::default());
        }

        let streams = Vec::from_iter(streams);
        for _ in 0..MAX_ATTEMPTS {
            let error = match self.read_imports(tenant, &streams, range).await {
                Ok(imports) => return Ok(imports),
                Err(error) => error,
            };
            match error.kind {
                Kind::SnapshotTooOld => {}
                Kind::Unavailable | Kind::LimitExceeded | Kind::Cancelled => return Err(error),
                Kind::Timeout => return Err(Error::unavailable(error.message)),
                _ => {
                    tracing::warn!(%tenant, %error, "failed to look for old logs, so they may cause messages");
                    return Ok(Imports::default());
                }
            }
        }
        Err(Error::unavailable("failed to look for old logs: too many concurrent flushes"))
    }

    async fn read_imports(
        &self,
        tenant: &TenantId,
        streams: &[StreamId],
        range: TimeRange,
    ) -> Result<Imports> {
        let members = self.topology.view();
        let table = self.catalog.view(tenant).await?;
        let task =
            ImportsTask { tenant: tenant.clone(), version: table.version, range, streams: streams.into() };

        let mut calls = FuturesUnordered::new();
        for (index, ingester) in members.ingesters().iter().enumerate() {
            let call = timeout(TIMEOUT, ask(&*ingester.service, &task));
            calls.push(async move { (index, call.await.unwrap_or_else(|_| Err(silence(&ingester.name)))) });
        }

        let mut imports = Imports::for_streams(streams.iter().copied());
        let mut missing = BTreeSet::from_iter(0..calls.len());
        let mut failure = Error::unavailable("too few ingesters are available");
        loop {
            let Some((index, answer)) = calls.next().await else { return Err(failure) };
            match answer {
                Ok(spans) => {
                    for span in spans {
                        imports.add(span.stream, span.times, span.is_import);
                    }
                    missing.remove(&index);
                }
                Err(error) => failure = error,
            }
            if members.has_read_quorum_without(missing.iter().copied()) {
                break;
            }
        }
        drop(calls);

        let snapshot = table.load(table.dates(range)).await?;
        self.catalog.read_imports(tenant, &snapshot.blocks, range, &mut imports).await?;
        Ok(imports)
    }
}

async fn ask(ingester: &dyn Ingester, task: &ImportsTask) -> Result<Vec<StreamSpan>> {
    let mut spans = Vec::new();
    for streams in task.streams.chunks(MAX_STREAMS_PER_CALL) {
        let part = ImportsTask { tenant: task.tenant.clone(), streams: streams.into(), ..*task };
        spans.extend(ingester.imports(part).await?);
    }
    Ok(spans)
}
