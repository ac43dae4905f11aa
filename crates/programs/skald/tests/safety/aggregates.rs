//! Stored aggregates are derived data: they survive a crash, change no result, and do not outlive deleted entries.

use skald_model::time::MINUTE;
use skald_storage::aggregates::{AggregateStore, RecordReader};
use skald_storage::table::{Catalog, CatalogConfig};

use super::*;

const SECRET: &str = "Swordfish";

/// The response to a panel.
#[derive(Debug, PartialEq)]
struct Panel {
    total: u64,
    reads_blocks: bool,
}

fn cached(total: u64) -> Panel {
    Panel { total, reads_blocks: false }
}

fn computed(total: u64) -> Panel {
    Panel { total, reads_blocks: true }
}

impl Server {
    /// Flushes a block in which a `user` of `app` fails twice, in a `minute` of the day before yesterday.
    fn flush_failures(&self, app: &str, user: &str, minute: i64) -> &Self {
        let lines = ["failed", "ok", "failed"].map(|result| format!("user={user} result={result}"));
        self.push_lines_at(app, start_of_day(2) + minute * MINUTE + SECOND, &lines).flush()
    }

    fn panel(&self, step: &str) -> Panel {
        self.panel_with(step, "", &[])
    }

    fn panel_with(&self, step: &str, suffix: &str, headers: &[(&str, &str)]) -> Panel {
        let query =
            format!("sum by (user) (count_over_time({ALL_STREAMS} |= `failed` | logfmt [{step}])) {suffix}");
        let range = format!("start={}&end={}&step={step}", start_of_day(2), start_of_day(1));
        let path = format!("/loki/api/v1/query_range?explain=true&{range}&query={}", url_encode(&query));
        let (status, body) = self.get_with_headers(&path, headers);
        assert_eq!(status, 200, "{body}");

        let response: Value = serde_json::from_str(&body).unwrap();
        let series = response["data"]["result"].as_array().unwrap().iter();
        let points = series.flat_map(|series| series["values"].as_array().unwrap());
        let total = points.map(|point| point[1].as_str().unwrap().parse::<u64>().unwrap()).sum();
        Panel { total, reads_blocks: body.contains("stream_index") }
    }
}

fn stored_files(data: &Path) -> Vec<PathBuf> {
    let mut files = walk(&data.join("tables/_skald/aggregates"));
    files.retain(|file| path_str(file).ends_with(".aggregate"));
    files
}

/// Returns the decompressed aggregates of the `blocks`, as text.
fn stored_text(data: &Path, blocks: &[PathBuf]) -> String {
    let tables = object_store::local::LocalFileSystem::new_with_prefix(data.join("tables")).unwrap();
    let catalog = Catalog::new(
        &CatalogConfig::default(),
        std::sync::Arc::new(tables),
        "",
        &prometheus::Registry::new(),
    )
    .unwrap();
    let tenant = skald_model::TenantId::new("fake").unwrap();
    let store = AggregateStore::new(&catalog, &tenant);

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut text = String::new();
    for object in runtime.block_on(store.list_day((start_of_day(2) / DAY) as i32)).unwrap() {
        let day = runtime.block_on(store.read(object.name)).unwrap();
        let paths = blocks.iter().map(|block| path_str(block).rsplit("/fake/").next().unwrap());
        for record in paths.flat_map(|path| day.records(path)) {
            text += &String::from_utf8_lossy(&RecordReader::default().read(record).unwrap());
        }
    }
    text
}

/// Answers the panel over two blocks, and kills the server once it has stored the aggregates.
fn store_panel() -> tempfile::TempDir {
    let (dir, server) = Server::start_temp(&[NO_COMPACTION]);
    server.flush_failures("a", SECRET, 1).flush_failures("b", "bob", 500);
    assert_eq!(server.panel("5m"), computed(4));
    wait_until("stored aggregates", || !stored_files(dir.path()).is_empty());
    server.kill();
    dir
}

#[test]
fn serve_any_step_of_whole_minutes_after_a_crash() {
    let dir = store_panel();
    let server = Server::start(dir.path(), &[NO_COMPACTION]);
    for step in ["1m", "7m", "2h"] {
        assert_eq!(server.panel_with(step, "> 1", &[]), cached(4), "{step}");
    }
}

#[test]
fn pipeline_error_fails_only_the_queries_that_cover_its_entry() {
    let (_dir, server) = Server::start_temp(&[NO_COMPACTION]);
    for (minute, line) in [(1, "took=1"), (11, "took=oops"), (21, "took=2")] {
        server.push_lines_at("a", start_of_day(2) + minute * MINUTE, &[line.to_owned()]);
    }
    server.flush();

    let query = url_encode(&format!("sum(sum_over_time({ALL_STREAMS} | logfmt | unwrap took [5m]))"));
    let range = format!("start={}&end={}", start_of_day(2) + 2 * MINUTE, start_of_day(2) + 22 * MINUTE);
    for (step, expected) in [("21m", 200), ("1m", 400), ("21m", 200)] {
        let (status, body) =
            server.get(&format!("/loki/api/v1/query_range?{range}&step={step}&query={query}"));
        assert_eq!(status, expected, "{step}: {body}");
    }
}

#[test]
fn count_late_entries_and_duplicates_once() {
    let dir = store_panel();
    let server = Server::start(dir.path(), &[NO_COMPACTION]);
    server.flush_failures("b", "bob", 500).flush_failures("b", "eve", 500);
    assert_eq!(server.panel("1m"), computed(6));
    assert_eq!(server.panel("3m"), cached(6));
}

#[test]
fn corrupt_object_changes_no_result_and_is_replaced() {
    let dir = store_panel();
    let file = stored_files(dir.path()).remove(0);
    let mut content = fs::read(&file).unwrap();
    let middle = content.len() / 2;
    content[middle] ^= 1;
    write_file(&file, &content);

    let server = Server::start(dir.path(), &[NO_COMPACTION]);
    assert_eq!(server.panel("5m"), computed(4));
    assert_eq!(server.metric(r#"skald_storage_corruptions_total{kind="aggregate"}"#), 1.0);
    server.terminate();
    assert_eq!(Server::start(dir.path(), &[NO_COMPACTION]).panel("5m"), cached(4));
}

#[test]
fn obey_label_policies() {
    let (_dir, server) = Server::start_temp(&[NO_COMPACTION, "--set=lbac.enabled=true"]);
    server.push_lines_at("a", start_of_day(2) + MINUTE, &["failed"]).flush_failures("b", "bob", 1);
    let policy = format!("fake:{}", url_encode(r#"{app="b"}"#));
    for _ in 0..2 {
        assert_eq!(server.panel("5m").total, 3);
        assert_eq!(server.panel_with("5m", "", &[("X-Prom-Label-Policy", &policy)]).total, 2);
    }
}

#[test]
fn obey_deletes_at_once_and_are_erased_with_their_blocks() {
    let dir = store_panel();
    let blocks = live_blocks(dir.path());
    let server = Server::start(dir.path(), &[NO_COMPACTION]);
    server.request_delete(&format!("{ALL_STREAMS} |= `{SECRET}`"));
    assert_eq!(server.panel("5m").total, 2);
    server.kill();

    // Without the results cache, only vacuum touches the aggregates.
    let settings = [FAST_DELETES, "--set=query_range.cache_results=false"];
    start_compacting(dir.path(), &settings).wait_for_body("/loki/api/v1/delete", "processed");
    assert!(stored_text(dir.path(), &blocks).contains(SECRET));

    backdate(dir.path());
    let _server = start_compacting(dir.path(), &settings);
    wait_until("erasure", || !stored_text(dir.path(), &blocks).contains(SECRET));
}

#[test]
fn deletes_a_tenant_with_its_aggregates() {
    let dir = store_panel();
    let server = Server::start(dir.path(), &[NO_COMPACTION]);
    server.panel("1m");
    server.terminate();
    assert_eq!(stored_files(dir.path()).len(), 1);

    assert_succeeds(dir.path(), &["tenant", "delete", "fake", "--yes"]);
    assert_eq!(stored_files(dir.path()).len(), 0);
}
