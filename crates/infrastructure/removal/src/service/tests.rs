//! Tests of the delete request service on an in-memory object store.

use object_store::ObjectStore;
use object_store::memory::InMemory;
use prometheus::Registry;
use skald_model::Kind;
use skald_model::time::SECOND;
use skald_runtime::clock::ManualClock;
use skald_storage::table::{
    BlockOrigin, BlockSummary, Catalog, CatalogConfig, FlushCommit, IngestCommit, NewBlock, RewriteCommit,
    block_path,
};

use super::*;

const CANCEL_PERIOD: Duration = Duration::from_secs(3600);
/// How long after its cancel period a request waits for flushes that started without seeing it.
const FLUSH_DRAIN_TIME: Duration = Duration::from_secs(60);
const CREATED: i64 = 1000 * SECOND;

struct Fixture {
    catalog: Arc<Catalog>,
    lists: Arc<DeleteLists>,
    service: Service,
    clock: ManualClock,
}

fn tenant() -> TenantId {
    TenantId::new("t").unwrap()
}

fn fixture() -> Fixture {
    let store: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
    let catalog = Arc::new(Catalog::new(&CatalogConfig::default(), store, "", &Registry::new()).unwrap());
    let lists = Arc::new(DeleteLists::new(catalog.clone()));
    let clock = ManualClock::new(CREATED);
    let topology = Topology::new(skald_cluster::View::new(Vec::new(), Vec::new(), 1));
    let service =
        Service::new(lists.clone(), Arc::new(clock.clone()), topology, CANCEL_PERIOD, &Registry::new())
            .unwrap();
    Fixture { catalog, lists, service, clock }
}

impl Fixture {
    async fn add(&self, query: &str, start: i64, end: i64) -> Result<String> {
        self.service
            .add(NewDeleteRequest { tenant: tenant(), query: query.into(), start, end: Some(end) })
            .await
    }

    async fn progress(&self, id: &str) -> DeleteProgress {
        let statuses = self.service.list(&tenant()).await.unwrap();
        statuses.into_iter().find(|s| s.id == id).unwrap().progress
    }

    /// Returns the IDs of the requests that are fully applied, but not yet marked as processed.
    async fn completed(&self) -> Vec<String> {
        let now = self.clock.now();
        let snapshot = self.catalog.view(&tenant()).await.unwrap();
        let loaded = self.lists.for_snapshot(&tenant(), &snapshot).await.unwrap().unwrap();
        let progress = progress(&loaded, &snapshot, now, CANCEL_PERIOD).await.unwrap();
        completed_ids(&loaded, &progress, now, CANCEL_PERIOD, FLUSH_DRAIN_TIME)
    }
}

/// Describes a block of `size` bytes with entries of `{app="a"}`, received before any request.
fn block(name: &str, size: u64, delete_generation: u64) -> NewBlock {
    let summary = BlockSummary {
        rows: 10,
        streams: 1,
        min_ts: 5 * SECOND,
        max_ts: 6 * SECOND,
        file_size: size,
        tail_offset: size - 1,
        label_values: std::collections::BTreeMap::from([("app".to_owned(), Some(["a".to_owned()].into()))])
            .into(),
        ..BlockSummary::default()
    };
    let origin =
        BlockOrigin { min_received: 7, max_received: 8, delete_generation, ..BlockOrigin::default() };
    NewBlock { path: block_path(0, name), date: 0, summary, origin, stream_ids: None }
}

#[tokio::test(start_paused = true)]
async fn request_progresses_from_received_to_processed() {
    let fixture = fixture();
    let blocks = vec![block("one", 300, 0), block("two", 100, 0)];
    let flush = FlushCommit { blocks, app_id: "i".into(), app_version: 1 };
    fixture.catalog.commit_after(&tenant(), &IngestCommit::Flush(flush), None).await.unwrap();
    let id = fixture.add(r#"{app="a"}"#, 0, 10 * SECOND).await.unwrap();
    assert_eq!(fixture.progress(&id).await, DeleteProgress::Received);
    assert_eq!(fixture.service.generation(&tenant()).await.unwrap(), 1);
    // The cancel period ends.
    fixture.clock.set(CREATED + 3600 * SECOND);
    assert_eq!(fixture.progress(&id).await, DeleteProgress::Received, "no block is rewritten yet");

    let rewrite = |base, from: &str, to| RewriteCommit {
        base,
        removes: vec![block(from, 300, 0).path],
        adds: vec![to],
        data_change: true,
        extra_txn: None,
    };
    let base = fixture.catalog.snapshot(&tenant()).await.unwrap();
    let commit = rewrite(base, "one", block("one-d", 300, 1));
    let base = fixture.catalog.commit_rewrite(&tenant(), &commit).await.unwrap();
    // Progress is weighted by size, and the rewritten block has 300 of the 400 bytes.
    assert_eq!(fixture.progress(&id).await, DeleteProgress::Percent(75));
    let error = fixture.service.cancel(&tenant(), &id, false).await.unwrap_err();
    assert!(error.message.starts_with("Unable to cancel partially completed"), "{error}");
    let rewrite = rewrite(base.table.load_all().await.unwrap(), "two", block("two-d", 100, 1));
    fixture.catalog.commit_rewrite(&tenant(), &rewrite).await.unwrap();
    assert_eq!(fixture.progress(&id).await, DeleteProgress::Processed, "all blocks are rewritten");
    // A flush may still be in flight, so the request only completes once the drain time has passed too.
    assert_eq!(fixture.completed().await, [] as [String; 0]);
    fixture.clock.set(CREATED + 3660 * SECOND);
    let ids = fixture.completed().await;
    assert_eq!(ids, [id.clone(), format!("{id}-events")]);
    fixture.lists.mark_processed(&tenant(), &ids, fixture.clock.now()).await.unwrap();
    assert_eq!(fixture.progress(&id).await, DeleteProgress::Processed);
    assert_eq!(fixture.completed().await, [] as [String; 0]);
    // Even with `force` set, a processed request cannot be cancelled.
    let error = fixture.service.cancel(&tenant(), &id, true).await.unwrap_err();
    assert!(error.message.contains("already processed is not allowed"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn request_without_matches_completes_after_drain_time() {
    let fixture = fixture();
    let id = fixture.add(r#"{app="nobody"}"#, 0, 10).await.unwrap();
    // The cancel period and the drain time add up to 3660 seconds.
    fixture.clock.set(CREATED + 3659 * SECOND);
    assert_eq!(fixture.completed().await, [] as [String; 0]);
    fixture.clock.set(CREATED + 3660 * SECOND);
    assert_eq!(fixture.completed().await, [id.clone(), format!("{id}-events")]);
}

#[tokio::test(start_paused = true)]
async fn cancel_removes_request() {
    let fixture = fixture();
    let id = fixture.add("{}", 0, 10).await.unwrap();
    fixture.service.cancel(&tenant(), &id, false).await.unwrap();
    assert_eq!(fixture.service.list(&tenant()).await.unwrap(), []);
    assert_eq!(fixture.service.generation(&tenant()).await.unwrap(), 2);
    let error = fixture.service.cancel(&tenant(), &id, false).await.unwrap_err();
    assert_eq!(error.kind, Kind::NotFound);
    assert_eq!(&*error.message, "could not find delete request with given id");
}

/// A request deletes entries that are received up to the end of the second in which it was accepted. The
/// service delays its response until the next second, so that later pushes are not affected.
#[tokio::test(start_paused = true)]
async fn add_responds_in_next_second() {
    let fixture = fixture();
    fixture.clock.set(CREATED + SECOND / 4);
    let started = tokio::time::Instant::now();
    fixture.add("{}", 0, 10).await.unwrap();
    assert_eq!(started.elapsed().as_millis(), 750);
}

#[tokio::test(start_paused = true)]
async fn rejects_invalid_request_without_writing() {
    let fixture = fixture();
    for (query, start, end, expected) in [
        ("{app=}", 0, 9, "invalid query expression"),
        (r#"{app="a"} |~ "(""#, 0, 9, "invalid query expression"),
        ("{}", 10, 9, "start time can't be greater than end time"),
        (&*"x".repeat(MAX_QUERY_BYTES + 1), 0, 9, "the limit is 16384"),
    ] {
        let error = fixture.add(query, start, end).await.unwrap_err();
        assert!(error.kind == Kind::InvalidArgument && error.message.contains(expected), "{error}");
    }
    assert_eq!(fixture.service.generation(&tenant()).await.unwrap(), 0);
    assert!(fixture.catalog.tenants().await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn request_without_end_covers_senders_whose_clocks_are_ahead() {
    let fixture = fixture();
    let request = NewDeleteRequest { tenant: tenant(), query: "{app=\"a\"}".into(), start: 0, end: None };
    fixture.service.add(request).await.unwrap();

    let table = fixture.catalog.view(&tenant()).await.unwrap();
    let compiled = fixture.lists.for_snapshot(&tenant(), &table).await.unwrap().unwrap();
    assert!(compiled.deletes[0].rule().range.contains(CREATED + 300 * SECOND));
}
