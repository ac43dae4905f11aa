//! Server lifecycle: ingestion, durability across restarts, and startup errors.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use skald_rpc::grpc::{ClientConfig, Connection, DistributorClient};
use skald_runtime::grpc::MessageLimits;

use crate::support::{Server, assert_contains, expect_failure, list_files, now, poll_until, run, skald};

#[test]
fn entries_survive_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let start = now();

    let server = Server::start(&data, &[]);
    server.push(&[(start, "one"), (start + 1, "two")]);
    assert_eq!(server.lines(), ["one", "two"]);
    let (status, log) = server.terminate();
    assert_eq!(status.code(), Some(0), "{log}");
    assert!(log.contains("msg=\"stopped\""), "{log}");
    assert!(!log.contains("level=error") && !log.contains("level=warn"), "{log}");

    // The entries are replayed from the WAL, even after a crash.
    let server = Server::start(&data, &[]);
    assert_eq!(server.lines(), ["one", "two"]);
    server.push(&[(start + 2, "three")]);
    server.kill();
    let server = Server::start(&data, &[]);
    assert_eq!(server.lines(), ["one", "two", "three"]);

    // After a flush, the entries are read from the table.
    server.flush();
    assert_eq!(server.lines(), ["one", "two", "three"]);
    assert_eq!(server.terminate().0.code(), Some(0));
    std::fs::remove_dir_all(data.join("wal")).unwrap();
    let server = Server::start(&data, &[]);
    assert_eq!(server.lines(), ["one", "two", "three"]);
    assert!(list_files(&data.join("tables")).iter().any(|(name, _)| name.ends_with(".parquet")));
}

/// A client retries a push whose acknowledgment was lost. Queries must see each entry once, wherever the
/// duplicates are stored.
#[test]
fn deduplicates_retried_push_in_log_and_metric_queries() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = now();
    let count = || {
        let query = "/loki/api/v1/query?query=sum(count_over_time(%7Bapp%3D%22test%22%7D%5B1h%5D))";
        let response = server.get_json(query);
        response["data"]["result"][0]["value"][1].as_str().map(str::to_owned)
    };
    // The duplicates are first both in memory, then in memory and in a block, then both in blocks.
    for flush in [false, true, true] {
        if flush {
            server.flush();
        }
        server.push(&[(start, "one"), (start + 1, "two")]);
        assert_eq!(server.lines(), ["one", "two"]);
        assert_eq!(count().as_deref(), Some("2"));
    }
    server.flush();
    server.push(&[(start + 2, "three")]);
    assert_eq!(server.lines(), ["one", "two", "three"]);
    assert_eq!(count().as_deref(), Some("3"));
}

#[test]
fn serves_status_endpoints() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("f.yaml");
    std::fs::write(&config, "server: {log_level: warn}\ningester: {chunk_retain_period: 1m}\n").unwrap();
    let mut server =
        Server::start(dir.path(), &["-config.file", config.to_str().unwrap(), "-log.level=info"]);
    let warning = server.wait_for_log("level=warn");
    assert!(warning.contains("ingester.chunk_retain_period"), "{warning}");
    let storage_line = server.wait_for_log("msg=\"opened storage\"");
    assert!(storage_line.contains(&format!("tables={}/tables", dir.path().display())), "{storage_line}");
    assert!(server.get("/metrics").1.contains("process_resident_memory_bytes"));
    assert!(server.get("/metrics").1.contains("loki_build_info"));
    assert!(server.get("/config").1.contains("log_level: info"));
    assert!(server.get("/config?mode=diff").1.contains("path_prefix"));
    assert_eq!(server.get("/services").1, "all => Running\n");
    assert!(server.post("/log_level?log_level=debug", "text/plain", "").1.contains("debug"));
    assert!(server.get("/log_level").1.contains("debug"));
    assert!(run(&["health", "--addr", &format!("http://{}", server.address())]).status.success());
}

#[test]
fn write_target_serves_grpc() {
    let dir = tempfile::tempdir().unwrap();
    let arguments = ["--target", "write", "--set", "server.grpc_listen_port=0"];
    let mut server = Server::start(dir.path(), &arguments);
    let address = server.wait_for_log("protocol=grpc").split("address=").nth(1).unwrap().to_owned();
    assert_eq!(server.get("/loki/api/v1/labels").0, 404);
    server.push(&[(now(), "one")]);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let connection =
            Connection::new(&address, &ClientConfig::default(), MessageLimits::default(), None).unwrap();
        DistributorClient::new(connection).report_usage(&[]).await.unwrap();
    });
    // Dropping the runtime closes the connection, so that graceful shutdown does not wait for it.
    drop(runtime);
    assert_eq!(server.terminate().0.code(), Some(0));
    assert_eq!(Server::start(dir.path(), &[]).lines(), ["one"]);
}

#[test]
fn applies_http_path_prefix() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = skald(&["serve", "--listen", "127.0.0.1:0", "--set", "server.http_path_prefix=/logs"]);
    let data = dir.path().join("d");
    let server = Server::spawn(command.arg("--data").arg(&data));
    server.wait_for_status("/logs/ready", 200);
    assert_eq!(server.get("/ready").0, 404);

    let mut stream = TcpStream::connect(server.address()).unwrap();
    stream
        .write_all(b"GET /logs/?query=%7B HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert_contains(&response, &["HTTP/1.1 307", ": /logs?query=%7B\r\n"]);
}

#[test]
fn starts_with_loki_config() {
    let dir = tempfile::tempdir().unwrap();
    let fixture =
        concat!(env!("CARGO_MANIFEST_DIR"), "/../server-config/tests/fixtures/single-binary-filesystem.yaml");
    let text = std::fs::read_to_string(fixture).unwrap().replace("/tmp/loki", dir.path().to_str().unwrap());
    let file = dir.path().join("loki.yaml");
    std::fs::write(&file, text).unwrap();
    let server = Server::start(&dir.path().join("data"), &["-config.file", file.to_str().unwrap()]);
    server.push(&[(now(), "one")]);
    server.flush();
    assert!(list_files(&dir.path().join("data")).iter().any(|(path, _)| path.ends_with(".parquet")));
    assert!(!dir.path().join("chunks").exists());
}

#[test]
fn reports_port_in_use_without_writing_data() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let error = expect_failure(&["serve", "--listen", &address, "--data", data.to_str().unwrap()]);
    assert!(error.contains(&address) && error.contains("in use") && error.contains("--listen"), "{error}");
    assert!(!data.exists());
}

#[test]
fn reports_unwritable_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, "x").unwrap();
    let data = file.join("data");
    let error = expect_failure(&["serve", "--listen", "127.0.0.1:0", "--data", data.to_str().unwrap()]);
    assert!(error.contains(data.to_str().unwrap()) && error.contains("--data"), "{error}");
    assert_eq!(std::fs::read_to_string(file).unwrap(), "x");
}

#[test]
fn not_ready_while_object_store_is_unreachable() {
    let dir = tempfile::tempdir().unwrap();
    let closed_address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let endpoint = format!("common.storage.s3.endpoint=http://{closed_address}");
    let set = |value| ["--set", value];
    let sets = [set("common.storage.s3.bucketnames=logs"), set(&endpoint)].concat();
    let data = dir.path().to_str().unwrap();
    let arguments = [&["serve", "--listen", "127.0.0.1:0", "--data", data][..], &sets].concat();
    let keys = [("AWS_ACCESS_KEY_ID", "k"), ("AWS_SECRET_ACCESS_KEY", "s")];
    let server = Server::spawn(skald(&arguments).envs(keys));
    server.wait_for_status("/ready", 503);
    let reason = || server.get("/ready").1;
    poll_until(|| reason().contains("waiting for the object store"), reason);
    assert_eq!(server.get("/live").0, 200, "a liveness probe would restart it");
    let (status, log) = server.terminate();
    assert_eq!(status.code(), Some(0), "{log}");
}

#[test]
fn rejects_second_process_on_same_data_directory() {
    let (dir, server) = Server::start_temp(&[]);
    server.push(&[(now(), "one")]);
    // The comparison ignores `covered`, in which the running server records how much of the WAL is flushed.
    let wal_files = || {
        let all = list_files(&dir.path().join("wal")).into_iter();
        all.filter(|(path, _)| !path.contains("covered")).collect::<Vec<_>>()
    };
    let before = wal_files();
    let error = expect_failure(&["serve", "--listen", "127.0.0.1:0", "--data", dir.path().to_str().unwrap()]);
    assert!(error.contains("in use by another process"), "{error}");
    assert_eq!(wal_files(), before);
    assert_eq!(server.lines(), ["one"]);
}

#[test]
fn ignores_environment_variable_that_is_not_utf8() {
    use std::os::unix::ffi::OsStrExt as _;

    let dir = tempfile::tempdir().unwrap();
    let mut command = skald(&["config", "show", "--data", dir.path().to_str().unwrap()]);
    let output = command.env("OTHER", std::ffi::OsStr::from_bytes(b"\xff")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn rejects_foreign_delta_table() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("tables/fake/_delta_log");
    std::fs::create_dir_all(&log).unwrap();
    let commit = r#"{"protocol":{"minReaderVersion":1,"minWriterVersion":2}}
{"metaData":{"id":"7b1a6a0e-4b0e-4a3c-9d55-0d6f0e6a3f10","format":{"provider":"parquet","options":{}},"schemaString":"{\"type\":\"struct\",\"fields\":[{\"name\":\"id\",\"type\":\"long\",\"nullable\":true,\"metadata\":{}}]}","partitionColumns":[],"configuration":{},"createdTime":1700000000000}}
"#;
    std::fs::write(log.join("00000000000000000000.json"), commit).unwrap();
    let before = list_files(&dir.path().join("tables"));
    let error = expect_failure(&["serve", "--listen", "127.0.0.1:0", "--data", dir.path().to_str().unwrap()]);
    assert!(error.contains("was not written by this version of Skald") && error.contains("fake"), "{error}");
    assert_eq!(list_files(&dir.path().join("tables")), before);
}

#[test]
fn refuses_store_of_newer_format_level() {
    let dir = tempfile::tempdir().unwrap();
    Server::start(dir.path(), &[]).kill();
    let formats = dir.path().join("tables/_skald/formats");
    assert_eq!(list_files(&formats).len(), 1, "the server records what it writes");

    std::fs::write(formats.join("writes-999"), "").unwrap();
    let data = dir.path().to_str().unwrap();
    let serve = expect_failure(&["serve", "--listen", "127.0.0.1:0", "--data", data]);
    let repair = expect_failure(&["table", "repair", "--data", data]);
    for error in [serve, repair] {
        assert!(error.contains("a newer release has written format level 999"), "{error}");
    }
}

#[test]
fn explains_invalid_config() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("f.yaml");
    std::fs::write(&file, "server:\n  http_listen_prt: 3100\n").unwrap();
    let name = file.to_str().unwrap();
    for arguments in [vec!["serve", "--config.file", name], vec!["config", "check", name]] {
        let error = expect_failure(&arguments);
        let expected = "unknown key server.http_listen_prt; did you mean server.http_listen_port?";
        assert_eq!(error, format!("error: {name}: line 2: {expected}"));
    }
    let error = expect_failure(&["serve", "--target", "rulers"]);
    assert!(error.contains("rulers"), "{error}");
    let error = expect_failure(&["-server.http-listen-prt=1"]);
    assert!(error.contains("-server.http-listen-prt") && error.contains("http_listen_port"), "{error}");
}

#[test]
fn refuses_an_archive_that_overlaps_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().to_str().unwrap();
    std::fs::create_dir(dir.path().join("tables")).unwrap();
    std::os::unix::fs::symlink("tables", dir.path().join("link")).unwrap();

    let file = format!("{root}/skald.yaml");
    let configure = |store: &str, archive: &str| {
        let settings = format!("common: {{storage: {store}}}\ncompactor: {{archive: {archive}}}");
        std::fs::write(&file, settings).unwrap();
    };
    let directory = |name: &str| format!("{{filesystem: {{chunks_directory: '{root}/{name}'}}}}");
    let bucket = |prefix: &str| {
        format!("{{s3: {{bucketnames: b, endpoint: 'http://127.0.0.1:1'}}, prefix: '{prefix}'}}")
    };

    for (store, archive) in [
        (directory("tables"), directory("tables")),
        (directory("tables"), directory("link/old")),
        (directory("link/new"), directory("tables")),
        (bucket(""), bucket("old")),
        (bucket("logs/new"), bucket("logs")),
    ] {
        configure(&store, &archive);
        let error = expect_failure(&["config", "check", &file]);
        assert!(error.contains("must not overlap common.storage"), "{store}, {archive}: {error}");
        let serve = ["serve", "--listen=127.0.0.1:0", "--data", root, "--config.file", &file];
        assert_eq!(expect_failure(&serve), error);
    }

    for archive in ["tables-old", "tables/../old"] {
        configure(&directory("tables"), &directory(archive));
        let output = run(&["config", "check", &file]);
        assert!(output.status.success(), "{archive}: {output:?}");
    }
}

#[test]
fn runs_offline_commands() {
    let stdout = |arguments: &[&str]| {
        let output = run(arguments);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    assert!(stdout(&["version"]).starts_with("skald, version "));
    assert_eq!(stdout(&["-version"]), stdout(&["version"]));
    assert!(stdout(&["config", "show", "--listen", "0.0.0.0:80"]).contains("http_listen_port: 80"));
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/../server-config/tests/fixtures/docker-compose.yaml");
    assert!(stdout(&["config", "check", fixture]).contains("ingester.lifecycler.{address, ring}"));
    assert!(stdout(&[&format!("-config.file={fixture}"), "-verify-config"]).contains("is valid"));
    assert!(expect_failure(&["health", "--addr", "http://127.0.0.1:1"]).contains("failed to connect"));
}

#[test]
fn otlp_port_serves_only_otlp_and_must_bind() {
    let arguments = ["--set", "server.otlp_grpc_listen_port=0", "--set", "server.http_path_prefix=/logs"];
    let dir = tempfile::tempdir().unwrap();
    let mut server =
        Server::spawn(skald(&["serve", "--listen", "127.0.0.1:0", "--data"]).arg(dir.path()).args(arguments));
    server.wait_for_status("/logs/ready", 200);
    let line = server.wait_for_log("protocol=otlp");
    let address = line.split("address=").nth(1).unwrap();
    let otlp = skald_harness::server::Client::new(format!("http://{address}"));

    // A gRPC frame with an empty message.
    let path = skald_api::push::otlp::GRPC_PATH;
    let empty = "\0\0\0\0\0";
    let response = otlp.request("POST", path, &[("Content-Type", "application/grpc")], Some(empty)).unwrap();
    assert_eq!((response.status, &response.body[..]), (200, empty.as_bytes()));
    assert_eq!(server.post(path, "application/grpc", empty), (200, empty.to_owned()));
    for path in ["/ready", "/logs/ready", "/logs/otlp/v1/logs"] {
        assert_eq!(otlp.get(path, &[]).unwrap().status, 404, "{path}");
    }

    let taken = format!("server.otlp_grpc_listen_port={}", address.rsplit(':').next().unwrap());
    let data = dir.path().join("second");
    let error = expect_failure(&[
        "serve",
        "--listen",
        "127.0.0.1:0",
        "--data",
        data.to_str().unwrap(),
        "--set",
        &taken,
    ]);
    assert_contains(&error, &["port is in use", "server.otlp_grpc_listen_port"]);
}

#[test]
fn clean_stop_needs_no_wal_and_does_not_wait_for_a_slow_client_to_flush() {
    use std::io::{Read as _, Write as _};

    let (dir, server) = Server::start_temp(&[
        "--set=server.graceful_shutdown_timeout=1h",
        "--set=server.http_server_read_timeout=1h",
    ]);
    server.push(&[(now(), "acknowledged")]);
    let mut slow = std::net::TcpStream::connect(server.address()).unwrap();
    write!(slow, "POST /loki/api/v1/push HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\ncontent-length: 9\r\n\r\n").unwrap();
    slow.read_exact(&mut [0]).unwrap();

    let stopping = std::thread::spawn(|| server.terminate());
    let is_committed = || {
        !crate::support::files_containing(&dir.path().join("tables/fake/_delta_log"), ".parquet").is_empty()
    };
    crate::support::poll_until(is_committed, || "a flush".into());
    drop(slow);
    assert!(stopping.join().unwrap().0.success());

    std::fs::remove_dir_all(dir.path().join("wal")).unwrap();
    assert_eq!(Server::start(dir.path(), &[]).lines(), ["acknowledged"]);
}

#[test]
fn rejects_a_member_name_that_gossip_cannot_carry() {
    let error = expect_failure(&["serve", "--verify-config", "--set=memberlist.node_name=rack1,slot2"]);
    assert!(error.contains("memberlist.node_name") && error.contains("comma"), "{error}");
}

#[test]
fn config_check_refuses_what_a_start_refuses() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        std::fs::write(dir.path().join(name), text).unwrap();
        dir.path().join(name).display().to_string()
    };
    let users = write("users.yaml", "{}");
    let junk = write("junk", "- junk");
    let data = dir.path().join("data");

    for (settings, expected) in [
        (format!("auth: {{file: {junk}}}"), "auth.file"),
        (format!("auth: {{file: {users}}}\nmemberlist: {{join_members: [127.0.0.1]}}"), "gossip_key_file"),
        (format!("memberlist: {{gossip_key_file: {junk}.missing}}"), "gossip_key_file"),
        (format!("server: {{http_tls_config: {{cert_file: {junk}, key_file: {junk}}}}}"), "http_tls_config"),
        (format!("runtime_config: {{file: {junk}}}"), "runtime_config.file"),
        (format!("runtime_config: {{known_failures_file: {junk}.missing}}"), "junk.missing"),
        (format!("ingester: {{wal: {{dir: {junk}/wal}}}}"), "not a directory"),
        (format!("ruler: {{kubernetes: {{enabled: true, kubeconfig: {junk}}}}}"), "ruler.kubernetes"),
        ("ruler: {kubernetes: {enabled: true, tenant: a/b}}".to_owned(), "ruler.kubernetes.tenant"),
        ("server: {grpc_listen_address: '127.0.0.1:9095'}".to_owned(), "without a port"),
        ("tracing: {endpoint: 'not a url'}".to_owned(), "endpoint"),
        ("target: distributor".to_owned(), "needs ingester"),
    ] {
        let file = write("skald.yaml", &settings);
        let serve =
            ["serve", "--listen=127.0.0.1:0", "--data", data.to_str().unwrap(), "--config.file", &file];
        let error = expect_failure(&["config", "check", &file]);
        assert!(error.contains(expected), "{settings}: {error}");
        assert_eq!(expect_failure(&["serve", "--verify-config", "--config.file", &file]), error);
        assert_eq!(expect_failure(&serve), error);
    }

    let overrides = write("overrides.yaml", "overrides:\n  a:\n    max_line_size: big\n");
    let file = write("skald.yaml", &format!("runtime_config: {{file: '{overrides},{users}'}}"));
    let error = expect_failure(&["config", "check", &file]);
    assert!(error.contains("overrides.yaml: line 3"), "{error}");
}

#[test]
fn refuses_to_hide_lines_that_are_stored_under_a_former_spelling() {
    for (settings, is_flushed) in [
        ("common: {storage: {prefix: VALUE, filesystem: {chunks_directory: STORE}}}", true),
        ("no_auth_tenant: VALUE", true),
        ("no_auth_tenant: VALUE", false),
    ] {
        for (former, typed) in [("2024.1", "2024.10"), ("logs", "logs$UNSET")] {
            let dir = tempfile::tempdir().unwrap();
            let data = dir.path().join("data");
            let file = dir.path().join("skald.yaml");
            let settings = settings.replace("STORE", dir.path().join("store").to_str().unwrap());
            let flags = ["--config.expand-env", "--config.file", file.to_str().unwrap()];

            std::fs::write(&file, settings.replace("VALUE", former)).unwrap();
            let server = Server::start(&data, &flags);
            server.push(&[(now(), "kept")]);
            if is_flushed {
                server.flush();
            }
            server.kill();

            std::fs::write(&file, settings.replace("VALUE", typed)).unwrap();
            let serve = ["serve", "--listen=127.0.0.1:0", "--data", data.to_str().unwrap()];
            let error = expect_failure(&[&serve[..], &flags].concat());
            // A dollar is invalid in a tenant's name.
            let names_both = error.contains(typed) && error.contains("0.4 read it as");
            assert!(names_both || error.contains("unsupported character"), "{settings}: {error}");

            std::fs::write(&file, settings.replace("VALUE", former)).unwrap();
            assert_eq!(Server::start(&data, &flags).lines(), ["kept"]);
        }
    }
}
