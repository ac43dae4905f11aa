//! Operational hazards: shared stores, duplicate processes and clock jumps.
//!
//! `push_aged(app, days_ago, lines)` pushes to the stream with that `app` label. The entries belong to the
//! default tenant, `fake`. `live_blocks` lists the blocks of that tenant's table.

use super::*;

const LOSS_WARNING: &str = "may be missing because write-ahead logs or table commits were lost";

#[test]
fn standalone_processes_on_one_store_detect_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let store =
        format!("--set=common.storage.filesystem.chunks_directory={}", dir.path().join("store").display());
    let [a, b] = ["a", "b"].map(|name| Server::start(&dir.path().join(name), &[&store]));
    a.push_aged("app", 0, &["a"]);
    b.push_aged("app", 0, &["b"]);
    for server in [&a, &b] {
        wait_until("both lines", || server.all_lines().unwrap() == ["a", "b"]);
        assert_eq!(server.metric("skald_duplicate_processes"), 1.0);
    }
    b.terminate();
    wait_until("the conflict to clear", || a.metric("skald_duplicate_processes") == 0.0);
    assert!(!a.get("/loki/api/v1/labels").1.contains(LOSS_WARNING));
}

#[test]
fn process_without_wal_of_its_predecessor_reports_missing_entries() {
    let dir = tempfile::tempdir().unwrap();
    let store =
        format!("--set=common.storage.filesystem.chunks_directory={}", dir.path().join("store").display());
    let killed = Server::start(&dir.path().join("lost"), &[&store]);
    killed.push_aged("app", 0, &["unflushed"]);
    drop(killed);

    let server = Server::start(&dir.path().join("empty"), &[&store]);
    assert!(server.get("/loki/api/v1/labels").1.contains(LOSS_WARNING));
    wait_until("the report", || server.log().contains("entries may be missing"));
    assert!(server.log().contains("received_from="), "{}", server.log());
    assert!(!server.log().contains("duplicate process"), "{}", server.log());
    server.wait_for_body("/loki/api/v1/labels", LOSS_WARNING);

    server.push_aged("app", 0, &["kept"]).flush();
    for (command, argument) in [("query", r#"{app="app"}"#), ("labels", "app")] {
        let output =
            crate::support::run(&[command, argument, "--addr", &format!("http://{}", server.address())]);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(errors.matches(LOSS_WARNING).count(), 1, "{command}: {errors}");
    }
    for (tool, query) in [("search", "kept"), ("search", "unflushed"), ("count", "unflushed")] {
        let params = json!({"name": tool, "arguments": {"query": query}});
        let call = json!({"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params}).to_string();
        let headers =
            [("Content-Type", "application/json"), ("Accept", "application/json, text/event-stream")];
        let body = server.send("POST", "/mcp", &headers, Some(&call)).body;
        let text = String::from_utf8_lossy(&body);
        assert_eq!(text.matches(LOSS_WARNING).count(), 1, "{tool} {query}: {text}");
    }
    server.terminate();

    let [backup, restored] = ["backup", "restored"].map(|name| dir.path().join(name));
    assert_succeeds(&dir.path().join("empty"), &["backup", "--to", path_str(&backup), &store]);
    assert_succeeds(&restored, &["restore", "--from", path_str(&backup)]);
    let server = Server::start(&restored, &[]);
    assert!(server.get("/loki/api/v1/labels").1.contains(LOSS_WARNING));

    fs::remove_dir_all(restored.join("tables/_skald/ingesters")).unwrap();
    wait_until("the warning to end", || !server.get("/loki/api/v1/labels").1.contains(LOSS_WARNING));
}

#[test]
fn crash_is_a_loss_only_if_a_part_of_the_wal_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    let warns = |server: &Server| server.get("/loki/api/v1/labels").1.contains(LOSS_WARNING);
    Server::start(dir.path(), &[]).push_aged("app", 3, &["old"]);
    let server = Server::start(dir.path(), &["--set=ingester.wal.flush_on_shutdown=false"]);
    assert!(!warns(&server));
    server.push_aged("app", 0, &["new"]);
    server.terminate();

    let mut segments = walk(&dir.path().join("wal"));
    segments.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
    fs::remove_file(segments.last().unwrap()).unwrap();
    let server = Server::start(dir.path(), &[]);
    assert!(warns(&server));
    assert_eq!(server.get_json("/api/v1/status")["findings"][0]["fault"], "entries_lost");
}

/// The store records the last time that Skald trusted. Here that time is a year behind the system clock, as
/// if the clock had jumped forward. Retention must not delete anything until the operator confirms the clock
/// with `max_clock_jump=0s`.
#[test]
fn retention_ignores_unconfirmed_clock_jump() {
    let dir = tempfile::tempdir().unwrap();
    let trusted = json!({"trusted": now() - 365 * DAY, "ahead_for": 0});
    write_file(&dir.path().join("tables/_skald/clock.json"), trusted.to_string().as_bytes());
    let retention = ["--set=compactor.retention_enabled=true", "--set=limits_config.retention_period=24h"];
    let server = start_compacting(dir.path(), &retention);
    server.push_aged("a", 3, &["kept"]).flush().wait_for_compaction_round();
    assert_eq!(server.all_lines().unwrap(), ["kept"]);
    assert!(server.metric("skald_retention_clock_jump_seconds") > 364.0 * 86_400.0);
    server.terminate();
    start_compacting(dir.path(), &[&retention[..], &["--set=compactor.max_clock_jump=0s"]].concat())
        .wait_for_compaction_round();
    assert!(live_blocks(dir.path()).is_empty());
}

#[test]
fn ignores_table_and_block_copies_in_store() {
    let dir = tempfile::tempdir().unwrap();
    let tables = dir.path().join("tables");
    Server::start(dir.path(), &[NO_COMPACTION]).push_aged("a", 3, &["expired"]).flush();
    let partition = live_blocks(dir.path())[0].parent().unwrap().to_owned();
    copy_dir(&partition, &tables.join("legal-hold").join(partition.file_name().unwrap()));
    copy_dir(&tables.join("fake"), &tables.join("fake.bak"));
    let copies = || ["legal-hold", "fake.bak"].map(|name| crate::support::list_files(&tables.join(name)));
    let before = copies();
    let retention = ["--set=compactor.retention_enabled=true", "--set=limits_config.retention_period=24h"];
    start_compacting(dir.path(), &retention).wait_for_compaction_round();
    assert!(assert_succeeds(dir.path(), &["table", "files", "--tenant", "fake"]).is_empty());
    assert_succeeds(dir.path(), &["table", "repair"]);
    assert_eq!(copies(), before);
}

#[test]
fn does_not_write_to_loki_chunks_directory() {
    let dir = tempfile::tempdir().unwrap();
    let chunks = dir.path().join("chunks");
    let file = dir.path().join("loki.yaml");
    write_file(&chunks.join("fake/5c1d0e7a9b3f2468/chunk"), b"");
    let schema = json!({"configs": [{"from": "2024-04-01", "object_store": "filesystem"}]});
    let config = json!({"auth_enabled": false, "schema_config": schema, "common": {"storage": {"filesystem": {"chunks_directory": chunks}}}});
    write_file(&file, config.to_string().as_bytes());
    Server::start(&dir.path().join("skald"), &["--config.file", path_str(&file)])
        .push_aged("a", 0, &["line"])
        .flush();
    assert_eq!(walk(&chunks).len(), 1);
}

/// An S3 bucket with Object Lock rejects uploads that carry no checksum.
#[test]
fn sends_upload_checksums_to_object_lock_bucket() {
    use http::{HeaderMap, Method, StatusCode};

    // A mock bucket that supports only the write probe: it rejects the second create of an object.
    let bucket = async |method: Method, headers: HeaderMap, body: String| match method {
        Method::PUT if !headers.contains_key("x-amz-checksum-sha256") => {
            (StatusCode::BAD_REQUEST, [("etag", "1")])
        }
        Method::PUT if body == "second" => (StatusCode::PRECONDITION_FAILED, [("etag", "1")]),
        _ => (StatusCode::OK, [("etag", "1")]),
    };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(bucket)).into_future());
        let s3 = json!({"endpoint": endpoint, "bucketnames": "logs", "access_key_id": "a", "secret_access_key": "b"});
        let config = skald_storage::store::StoreConfig { s3: serde_json::from_value(s3).unwrap(), ..Default::default() };
        let store = skald_storage::store::open(&config, &prometheus::Registry::new()).await.unwrap();
        skald_storage::store::put_object(&store, &"block".into(), &"content".into()).await.unwrap();
    });
}
