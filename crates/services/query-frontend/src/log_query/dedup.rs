//! Deduplication of entries that become identical in the query pipeline.
//!
//! After `keep`, `drop` or `label_format`, entries of different streams can have the same timestamp, line and
//! labels. Loki returns only one of them, and so does Skald with `loki_strict`.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use skald_model::{EntryLabels, LogEntry, Result, StreamId};
use skald_rpc::tasks::LogTask;

use super::LogPage;

/// Maximum number of retries with a higher limit to replace removed duplicates. After that, the result may be
/// shorter than the limit.
const MAX_RETRIES: usize = 3;

/// Fetches up to `task.limit` entries, without those that duplicate an entry of another stream.
pub(super) async fn fetch_deduplicated<F>(
    mut task: LogTask,
    fetch_page: impl Fn(LogTask) -> F,
) -> Result<LogPage>
where
    F: Future<Output = Result<LogPage>>,
{
    let limit = task.limit;
    for _ in 0..MAX_RETRIES {
        let mut page = fetch_page(task.clone()).await?;
        let fetched = page.entries.len();
        dedup_across_streams(&mut page.entries);

        let remaining = page.entries.len();
        if remaining >= limit || fetched < task.limit {
            page.entries.truncate(limit);
            return Ok(page);
        }

        // The additional entries may contain as many duplicates again.
        task.limit += 2 * (fetched - remaining);
    }

    let mut page = fetch_page(task).await?;
    dedup_across_streams(&mut page.entries);
    page.entries.truncate(limit);
    Ok(page)
}

/// Removes entries that equal an earlier entry of another stream. `entries` must be sorted by timestamp.
fn dedup_across_streams(entries: &mut Vec<LogEntry>) {
    let mut first_stream: HashMap<(Bytes, Arc<EntryLabels>), StreamId> = HashMap::new();
    let mut current_timestamp = None;
    entries.retain(|entry| {
        if current_timestamp != Some(entry.timestamp) {
            current_timestamp = Some(entry.timestamp);
            first_stream.clear();
        }

        let content = (entry.line.clone(), entry.labels.clone());
        let first = *first_stream.entry(content).or_insert(entry.stream);
        first == entry.stream
    });
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use skald_model::{Direction, EntryHash, Labels, LabelsRef, QueryStats, TenantId, TimeRange};
    use skald_rpc::memory::{QueryMemory, QueryMemoryConfig};

    use super::*;

    fn entry(stream: u64, timestamp: i64, line: &'static str, label: &str) -> LogEntry {
        let labels = EntryLabels {
            stream: Labels::from_pairs([("kept", label)]),
            structured_metadata: Labels::empty(),
            parsed: Labels::empty(),
        };
        let identity = EntryHash::new(timestamp, line.as_bytes(), LabelsRef::EMPTY);
        LogEntry {
            timestamp,
            line: line.into(),
            labels: labels.into(),
            stream: StreamId(stream),
            identity,
            sequence: 0,
        }
    }

    #[test]
    fn removes_duplicates_across_streams_only() {
        let mut entries = vec![
            entry(1, 5, "x", "a"),
            // Equal entries within one stream are retained.
            entry(1, 5, "x", "a"),
            entry(2, 5, "x", "a"),
            entry(2, 5, "y", "a"),
            entry(3, 5, "x", "b"),
            entry(2, 6, "x", "a"),
        ];
        dedup_across_streams(&mut entries);
        let remaining: Vec<_> = entries.iter().map(|e| (e.stream.0, e.timestamp, &e.line[..])).collect();
        assert_eq!(remaining, [(1, 5, &b"x"[..]), (1, 5, b"x"), (2, 5, b"y"), (3, 5, b"x"), (2, 6, b"x")]);
    }

    #[tokio::test]
    async fn refetches_until_limit_is_reached() {
        let tenant = TenantId::new("t").unwrap();
        let task = LogTask {
            tenant: tenant.clone(),
            query: "".into(),
            range: TimeRange::new(0, 100),
            direction: Direction::Forward,
            limit: 10,
            max_bytes: u64::MAX,
            removals: None,
        };
        let fetches = Cell::new(0);
        let memory = QueryMemory::new(&QueryMemoryConfig::default());
        let fetch_page = |task: LogTask| {
            fetches.set(fetches.get() + 1);
            let all = (0..50).flat_map(|time| [entry(1, time, "x", "a"), entry(2, time, "x", "a")]);
            let entries = all.take(task.limit).collect();
            let reservation = memory.new_tenant_reservation(&task.tenant);
            async move { Ok(LogPage { entries, stats: QueryStats::default(), reservation }) }
        };
        let page = fetch_deduplicated(task, fetch_page).await.unwrap();
        let times: Vec<_> = page.entries.iter().map(|e| e.timestamp).collect();
        assert_eq!((times, fetches.get()), ((0..10).collect(), 2));
    }
}
