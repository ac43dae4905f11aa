use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use futures::FutureExt as _;
use skald_model::time::{DAY, MINUTE};
use skald_model::{EntryHash, EntryLabels, LabelPolicy, LogEntry, QueryStats, StreamId, TenantId};
use skald_rpc::QueryFrontend;
use skald_rpc::frontend::{
    DetectedField, DetectedFieldsQuery, DetectedLabel, IndexStats, InstantQuery, MetadataRequest, QueryData,
    QueryResponse, RangeQuery, Series, StoredVolumes, SummaryQuery, SummaryResponse, VolumeQuery,
};
use skald_rpc::memory::{QueryMemory, RequestMemory};
use skald_rpc::tail::{TailQuery, TailStream};
use skald_rpc::tasks::{FieldColumnStats, StreamStats};
use skald_runtime::pool::WorkPool;

use super::*;
use crate::events::EventKind;

const NOW: Timestamp = 100 * DAY;

/// A service that has always logged at the same rate. Its scans never finish.
#[derive(Default)]
struct Service {
    bytes_per_second: f64,
    event: Option<RunEvent>,
    scans: Mutex<Vec<SummaryQuery>>,
}

impl Service {
    /// Returns the scans with which the examination of a newly sighted ID begins.
    fn first_scans(self) -> Vec<SummaryQuery> {
        let service = Arc::new(self);
        let analyzer = Analyzer {
            frontend: service.clone(),
            pool: Arc::new(WorkPool::new(1)),
            memory: RequestMemory::new(QueryMemory::default().new_reservation()),
            tenant: TenantId::new("team").unwrap(),
            policy: LabelPolicy::default(),
            requester: Default::default(),
        };

        assert!(
            examine(&analyzer, &Limits::default(), &locator(NOW), Reach::Unknown, NOW)
                .now_or_never()
                .is_none()
        );
        service.scans.lock().unwrap().clone()
    }
}

fn locator(first: Timestamp) -> Locator {
    Locator {
        key: RunKey { by: "run_id".to_owned(), run: "fit".to_owned() },
        query: r#"{service_name="worker"} |= "fit""#.to_owned(),
        first,
        last: first,
        ranks: 0,
    }
}

#[test]
fn the_more_a_service_logs_the_less_of_its_past_is_searched() {
    for (bytes_per_second, margin) in [(1e3, DAY), (1e5, 90 * MINUTE), (1e9, 5 * MINUTE)] {
        let scans = Service { bytes_per_second, ..Service::default() }.first_scans();
        assert_eq!(scans[0].range.start, NOW - margin, "at {bytes_per_second} B/s");
    }
}

#[test]
fn a_retry_in_a_large_service_is_read_from_the_start_that_its_events_have() {
    let first = NOW - DAY / 3;
    let event = RunEvent {
        time: first + MINUTE,
        kind: EventKind::Ended,
        locator: locator(first),
        run: Run::default(),
    };

    let scans = Service { bytes_per_second: 1e9, event: Some(event), ..Service::default() }.first_scans();
    assert_eq!(scans[0].range.start, first);
}

#[test]
fn labels_are_read_after_ids_so_that_no_new_process_lacks_them() {
    let scans = Service::default().first_scans();
    assert_eq!(scans.len(), 1);
    assert!(scans[0].query.contains("| json"), "{scans:?}");
}

#[async_trait]
impl QueryFrontend for Service {
    async fn volume(&self, query: VolumeQuery) -> Result<QueryResponse> {
        let bytes = self.bytes_per_second * query.end.since(query.start).as_secs_f64();
        let total = Series { labels: Labels::empty(), samples: vec![(query.end, bytes)] };
        Ok(QueryResponse::new(QueryData::Vector(vec![total]), QueryStats::default()))
    }

    async fn query_range(&self, query: RangeQuery) -> Result<QueryResponse> {
        let events = self.event.iter().filter(|event| (query.start..query.end).contains(&event.time));
        let entries = events.map(|event| LogEntry {
            timestamp: event.time,
            line: event.to_line().into(),
            labels: Arc::new(EntryLabels {
                stream: Labels::empty(),
                structured_metadata: Labels::empty(),
                parsed: Labels::empty(),
            }),
            stream: StreamId(0),
            identity: EntryHash(0),
            sequence: 0,
        });
        Ok(QueryResponse::new(QueryData::Streams(entries.collect()), QueryStats::default()))
    }

    async fn summarize(&self, query: SummaryQuery) -> Result<SummaryResponse> {
        self.scans.lock().unwrap().push(query);
        std::future::pending().await
    }

    async fn query(&self, _: InstantQuery) -> Result<QueryResponse> {
        unreachable!()
    }
    async fn label_names(&self, _: MetadataRequest) -> Result<Vec<String>> {
        unreachable!()
    }
    async fn label_values(&self, _: MetadataRequest, _: &str) -> Result<Vec<String>> {
        unreachable!()
    }
    async fn series(&self, _: MetadataRequest) -> Result<Vec<StreamStats>> {
        unreachable!()
    }
    async fn tail(&self, _: TailQuery) -> Result<TailStream> {
        unreachable!()
    }
    async fn index_stats(&self, _: MetadataRequest) -> Result<IndexStats> {
        unreachable!()
    }
    async fn stored_volumes(&self, _: MetadataRequest, _: &str) -> Result<StoredVolumes> {
        unreachable!()
    }
    async fn detected_labels(&self, _: MetadataRequest) -> Result<Vec<DetectedLabel>> {
        unreachable!()
    }
    async fn detected_fields(&self, _: DetectedFieldsQuery) -> Result<Vec<DetectedField>> {
        unreachable!()
    }
    async fn field_columns(&self, _: MetadataRequest) -> Result<FieldColumnStats> {
        unreachable!()
    }
    async fn detected_field_values(&self, _: DetectedFieldsQuery, _: &str) -> Result<Vec<String>> {
        unreachable!()
    }
}
