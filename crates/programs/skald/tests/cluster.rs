//! Multi-process cluster tests on one machine. Each entry is acknowledged by a quorum and read exactly once,
//! even when members crash, restart or leave.

mod front_door;
mod incidents;
mod status;
mod traces;

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use serde_json::Value;

use crate::support::{
    Server, assert_contains, expect_failure, files_containing, list_files, now, poll_until, skald,
};

/// State shared by all processes of a test cluster.
struct Cluster {
    dir: tempfile::TempDir,
    /// The gossip port of the seed member.
    seed_port: u16,
}

impl Cluster {
    fn new() -> Self {
        // The port is unbound until the seed starts and while it restarts. It lies below the ephemeral range, so that
        // no socket that binds port 0 can take it meanwhile. Each cluster of a process gets a different one.
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let candidate =
            || (20_000 + (std::process::id() * 16 + NEXT.fetch_add(1, Ordering::Relaxed)) % 10_000) as u16;
        let seed_port = std::iter::repeat_with(candidate)
            .find(|port| UdpSocket::bind(("127.0.0.1", *port)).is_ok())
            .unwrap();
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("gossip.key"), "the key of the test cluster").unwrap();
        Self { dir, seed_port }
    }

    fn data(&self, name: &str) -> std::path::PathBuf {
        self.dir.path().join(name)
    }

    /// Starts a process without waiting until it is ready. A `gossip_port` of 0 selects any free port.
    fn start(&self, name: &str, target: &str, gossip_port: u16) -> Server {
        Server::spawn(&mut self.command(name, target, gossip_port))
    }

    fn start_with_factor(&self, name: &str, target: &str, factor: usize) -> Server {
        let gossip_port = if name == "gateway" { self.seed_port } else { 0 };
        Server::spawn(
            self.command(name, target, gossip_port).arg(format!("--set=common.replication_factor={factor}")),
        )
    }

    /// Spares a command the wait for a process that was killed.
    fn expire_heartbeat(&self, identity: &str) {
        for (path, _) in list_files(&self.data("tables/_skald/processes").join(identity)) {
            std::fs::File::open(path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        }
    }

    /// Runs a command with the settings of a member, in the cluster's directory.
    fn run(&self, arguments: &[&str]) -> std::process::Output {
        let serve = self.command("tool", "querier", 0);
        skald(arguments).args(serve.get_args().skip(1)).current_dir(&self.dir).output().unwrap()
    }

    fn command(&self, name: &str, target: &str, gossip_port: u16) -> std::process::Command {
        let set = |key: &str, value: String| format!("--set={key}={value}");
        let mut command = skald(&["serve", "--listen", "127.0.0.1:0", "--target", target, "--data"]);
        command.arg(self.data(name)).args([
            set("common.storage.filesystem.chunks_directory", self.data("tables").display().to_string()),
            set("server.grpc_listen_port", "0".into()),
            set("memberlist.node_name", name.into()),
            set("memberlist.bind_port", gossip_port.to_string()),
            set("memberlist.join_members", format!("127.0.0.1:{}", self.seed_port)),
            set("memberlist.gossip_key_file", self.data("gossip.key").display().to_string()),
            set("memberlist.gossip_interval", "50ms".into()),
            set("ingester.lifecycler.join_after", "100ms".into()),
        ]);
        command
    }
}

fn get_json(server: &Server, path: &str) -> Value {
    let (status, body) = server.get_with_headers(path, &[("Accept", "application/json")]);
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).unwrap()
}

/// Returns the state of each ingester, by name, as `server` reports it on `/ring`.
fn ring(server: &Server) -> BTreeMap<String, String> {
    let as_string = |v: &Value| v.as_str().unwrap().to_owned();
    let shards = get_json(server, "/ring")["shards"].as_array().unwrap().clone();
    shards.iter().map(|s| (as_string(&s["id"]), as_string(&s["state"]))).collect()
}

fn wait_for_ring(server: &Server, expected: &[(&str, &str)]) {
    server.wait_for_status("/ring", 200);
    let expected: BTreeMap<_, _> = expected.iter().map(|(n, s)| ((*n).to_owned(), (*s).to_owned())).collect();
    let describe = || format!("expected ring {expected:?}, got {:?}\n{}", ring(server), server.log());
    poll_until(|| ring(server) == expected, describe);
}

fn count_entries(server: &Server) -> u64 {
    let path = "/loki/api/v1/query?query=sum(count_over_time(%7Bapp%3D%22test%22%7D%5B1h%5D))";
    let response = get_json(server, path);
    response["data"]["result"][0]["value"][1].as_str().unwrap().parse().unwrap()
}

/// Pushes `n` more entries and asserts that log and metric queries see every entry exactly once.
fn push_and_check(server: &Server, pushed: &mut Vec<String>, n: usize) {
    let start = now();
    let lines: Vec<_> = (0..n).map(|i| format!("line {:06}", pushed.len() + i)).collect();
    let entries: Vec<_> = lines.iter().zip(start..).map(|(line, t)| (t, line.as_str())).collect();
    server.push(&entries);
    pushed.extend(lines);
    assert_eq!(count_entries(server), pushed.len() as u64);
    assert_eq!(server.lines(), *pushed);
}

/// Returns the file names in the ingester registry, which has one object per ingester that may hold unflushed
/// entries.
fn registered_ingesters(dir: &Path) -> Vec<String> {
    let names = list_files(&dir.join("tables/_skald/ingesters")).into_iter();
    names.map(|(path, _)| path.rsplit('/').next().unwrap().to_owned()).collect()
}

#[test]
fn reads_exactly_once_while_ingesters_crash_restart_and_leave() {
    let cluster = Cluster::new();
    let gateway = cluster.start("gateway", "distributor,query-frontend", cluster.seed_port);
    let querier = cluster.start("querier", "querier", 0);
    let [a, b, c] = ["a", "b", "c"].map(|name| cluster.start(name, "ingester", 0));
    for server in [&gateway, &querier, &a, &b, &c] {
        server.wait_for_status("/ready", 200);
    }
    wait_for_ring(&gateway, &[("a", "ACTIVE"), ("b", "ACTIVE"), ("c", "ACTIVE")]);
    assert_eq!(registered_ingesters(cluster.dir.path()), ["a.json", "b.json", "c.json"]);
    assert_eq!(
        a.post("/loki/api/v1/push", "application/json", "{}").0,
        404,
        "ingester must not serve the push API"
    );
    let members = || get_json(&b, "/memberlist")["members"].clone();
    poll_until(|| members().as_array().unwrap().len() == 5, || members().to_string());
    // The page can show a member as active before it shows its tokens.
    let tokens_of_b = || {
        let read = || get_json(&gateway, "/ring")["shards"][1]["tokens"].clone();
        poll_until(|| !read().as_array().unwrap().is_empty(), || gateway.log());
        read()
    };
    let tokens = tokens_of_b();
    let mut pushed = Vec::new();
    push_and_check(&gateway, &mut pushed, 50);

    b.kill();
    wait_for_ring(&gateway, &[("a", "ACTIVE"), ("b", "Unhealthy"), ("c", "ACTIVE")]);
    assert_eq!(gateway.get("/ready").0, 200, "readiness must not depend on other members");
    push_and_check(&gateway, &mut pushed, 50);
    // Each member detects the failure independently.
    wait_for_ring(&a, &[("a", "ACTIVE"), ("b", "Unhealthy"), ("c", "ACTIVE")]);
    let (status, page) = a.get("/ring");
    assert!(status == 200 && page.contains("value=\"b\">Forget"), "{page}");

    let b = cluster.start("b", "ingester", 0);
    b.wait_for_status("/ready", 200);
    wait_for_ring(&gateway, &[("a", "ACTIVE"), ("b", "ACTIVE"), ("c", "ACTIVE")]);
    assert_eq!(tokens_of_b(), tokens, "tokens must survive a restart");
    push_and_check(&gateway, &mut pushed, 50);

    // This shutdown is permanent: the ingester flushes everything and deregisters.
    let (status, log) = b.terminate();
    assert_eq!(status.code(), Some(0), "{log}");
    assert_eq!(registered_ingesters(cluster.dir.path()), ["a.json", "c.json"], "{log}");
    push_and_check(&gateway, &mut pushed, 50);
    // A flush calls every ingester that the gateway knows to be alive.
    let has_left = || ring(&gateway).get("b").is_none_or(|state| state == "LEFT" || state == "Unhealthy");
    poll_until(has_left, || format!("{:?}", ring(&gateway)));
    gateway.flush();
    push_and_check(&gateway, &mut pushed, 50);
    for server in [a, c, querier, gateway] {
        let (status, log) = server.terminate();
        assert_eq!(status.code(), Some(0), "{log}");
        assert!(!log.contains("level=error"), "{log}");
    }
    assert!(registered_ingesters(cluster.dir.path()).is_empty());
}

#[test]
fn deletes_a_tenant_under_load_while_an_ingester_is_down() {
    const SECRET: &str = "Swordfish";
    let cluster = Cluster::new();
    let start = |name, target, port| {
        Server::spawn(cluster.command(name, target, port).arg("--set=auth_enabled=true"))
    };
    let a = start("a", "all", cluster.seed_port);
    let [b, c] = ["b", "c"].map(|name| start(name, "ingester", 0));
    wait_for_ring(&a, &[("a", "ACTIVE"), ("b", "ACTIVE"), ("c", "ACTIVE")]);
    a.wait_for_status("/ready", 200);

    // Each tenant has one stream, which is named after it.
    let push = |tenant: &str, app: &str| {
        let body =
            serde_json::json!({"streams": [{"stream": {"app": app}, "values": [[now().to_string(), app]]}]});
        let headers = [("X-Scope-OrgID", tenant), ("Content-Type", "application/json")];
        assert_eq!(a.send("POST", "/loki/api/v1/push", &headers, Some(&body.to_string())).status, 204);
    };
    let count = |tenant: &str| {
        let path = "/loki/api/v1/query?query=sum(count_over_time(%7B%7D%5B1h%5D))";
        let (status, body) = a.get_with_headers(path, &[("X-Scope-OrgID", tenant)]);
        assert_eq!(status, 200, "{body}");
        let response: Value = serde_json::from_str(&body).unwrap();
        response["data"]["result"][0]["value"][1].as_str().map_or(0, |count| count.parse::<u64>().unwrap())
    };
    push("leaving", SECRET);
    a.flush();
    push("staying", "test");
    // A push need not reach a replica that is slow.
    let reaches_c = || {
        push("leaving", SECRET);
        !files_containing(&cluster.data("c"), SECRET).is_empty()
    };
    poll_until(reaches_c, || c.log());
    c.kill();
    cluster.expire_heartbeat("ingester-c");

    let is_done = AtomicBool::new(false);
    let (output, pushed) = std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            let mut pushed = 1;
            while !is_done.load(Ordering::Relaxed) {
                push("staying", "test");
                pushed += 1;
                assert_eq!(count("staying"), pushed);
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
            pushed
        });
        let output = cluster.run(&["tenant", "delete", "leaving", "--yes"]);
        is_done.store(true, Ordering::Relaxed);
        (output, load.join().unwrap())
    });
    assert!(output.status.success(), "{output:?}");
    assert_contains(&String::from_utf8_lossy(&output.stdout), &["no reply from ingester-c;"]);
    let left = files_containing(cluster.dir.path(), SECRET);
    assert!(!left.is_empty() && left.iter().all(|file| file.contains("c/wal/")), "{left:?}");

    let c = start("c", "ingester", 0);
    wait_for_ring(&a, &[("a", "ACTIVE"), ("b", "ACTIVE"), ("c", "ACTIVE")]);
    assert_eq!(count("leaving"), 0);
    poll_until(|| files_containing(cluster.dir.path(), SECRET).is_empty(), || c.log());
    assert_eq!((count("leaving"), count("staying")), (0, pushed));
    for server in [&a, &b, &c] {
        assert!(!server.log().contains("level=error"), "{}", server.log());
    }
}

#[test]
fn ring_forget_requires_unhealthy_ingester() {
    let cluster = Cluster::new();
    let start = |name: &str, target: &str, port| cluster.start(name, target, port);
    let a = start("a", "all", cluster.seed_port);
    let b = start("b", "ingester", 0);
    for server in [&a, &b] {
        server.wait_for_status("/ready", 200);
    }
    wait_for_ring(&a, &[("a", "ACTIVE"), ("b", "ACTIVE")]);
    let form = "application/x-www-form-urlencoded";
    let (status, body) = a.post("/ring", form, "forget=b");
    assert!(status == 400 && body.contains("is alive"), "{status} {body}");
    assert_eq!(a.post("/ring", form, "forget=nobody").0, 404);
    b.kill();
    wait_for_ring(&a, &[("a", "ACTIVE"), ("b", "Unhealthy")]);
    // The response redirects to the ring page.
    assert_eq!(a.post("/ring", form, "forget=b").0, 200);
    assert_eq!(registered_ingesters(cluster.dir.path()), ["a.json"]);
    // Gossip still lists `b`, but the ring page shows the Unix epoch as its registration time, which means
    // unregistered. Poll for that, because a listing of the registry that started before the request may put
    // the registration back into the cache of `a` until the next listing.
    let row = || get_json(&a, "/ring")["shards"][1].clone();
    poll_until(|| row()["registered_timestamp"] == "1970-01-01T00:00:00Z", || row().to_string());
}

#[test]
fn prepare_shutdown_persists_and_flushes_on_exit() {
    let (dir, server) = Server::start_temp(&[]);
    assert_eq!(
        ring(&server).values().collect::<Vec<_>>(),
        ["ACTIVE"],
        "standalone server must form a one-member ring"
    );
    server.push(&[(now(), "one")]);
    assert_eq!(server.get("/ingester/prepare_shutdown"), (200, "unset\n".into()));
    assert_eq!(server.post("/ingester/prepare_shutdown", "text/plain", "").0, 204);
    assert_eq!(server.get("/ingester/prepare_shutdown").1, "set\n");
    // The marker and the entries survive a crash.
    server.kill();
    let server = Server::start(dir.path(), &[]);
    assert_eq!(server.get("/ingester/prepare_shutdown").1, "set\n");
    assert_eq!(server.terminate().0.code(), Some(0));
    let blocks = || list_files(dir.path()).iter().filter(|(name, _)| name.ends_with(".parquet")).count();
    assert_eq!(blocks(), 1);
    let server = Server::start(dir.path(), &[]);
    assert_eq!(server.get("/ingester/prepare_shutdown").1, "unset\n");
    server.push(&[(now(), "two")]);
    assert_eq!(server.get("/ingester/shutdown?terminate=false").0, 204);
    assert_eq!(blocks(), 2);
    assert_eq!(server.lines(), ["one", "two"]);
    assert_eq!(server.get("/ready").0, 503);
    assert_eq!(server.get("/ingester/shutdown?terminate=maybe").0, 400);
    assert_eq!(server.terminate().0.code(), Some(0));
}

#[test]
fn reports_missing_or_invalid_join_members() {
    let error = expect_failure(&["serve", "--listen", "127.0.0.1:0", "--target", "distributor"]);
    assert_contains(&error, &["distributor needs ingester", "memberlist.join_members"]);
    let error = expect_failure(&["serve", "--set", "memberlist.join_members=dnssrv+x"]);
    assert!(error.contains("memberlist.join_members") && error.contains("dnssrv"), "{error}");
}

/// Both replicas of a push crash, and `b` returns with an empty disk. Queries must fail until `a` returns,
/// rather than accept the empty result of `b`.
#[test]
fn ingester_with_wiped_disk_does_not_count_as_replica() {
    let cluster = Cluster::new();
    let gateway = cluster.start("gateway", "distributor,query-frontend,querier", cluster.seed_port);
    let [a, b] = ["a", "b"].map(|name| cluster.start(name, "ingester", 0));
    gateway.wait_for_status("/ready", 200);
    wait_for_ring(&gateway, &[("a", "ACTIVE"), ("b", "ACTIVE")]);
    push_and_check(&gateway, &mut Vec::new(), 10);
    a.kill();
    b.kill();
    std::fs::remove_dir_all(cluster.data("b")).unwrap();
    let b = cluster.start("b", "ingester", 0);
    b.wait_for_status("/ready", 200);
    let (status, body) = gateway.get("/loki/api/v1/labels");
    // `b` has registered its lost WAL as a missing replica named `b.lost-<ID>`.
    assert!(status == 503 && body.contains("b.lost-"), "{status} {body}");
    let _a = cluster.start("a", "ingester", 0);
    gateway.wait_for_status("/loki/api/v1/labels", 200);
    assert_eq!(count_entries(&gateway), 10);
}

/// Both replicas of a push lose their disks. `a` returns, and `b` is forgotten.
#[test]
fn answers_with_a_warning_once_the_wals_are_known_to_be_lost() {
    const WARNING: &str = "may be missing because write-ahead logs or table commits were lost";
    let cluster = Cluster::new();
    let gateway = cluster.start("gateway", "distributor,query-frontend,querier", cluster.seed_port);
    let [a, b] = ["a", "b"].map(|name| cluster.start(name, "ingester", 0));
    gateway.wait_for_status("/ready", 200);
    wait_for_ring(&gateway, &[("a", "ACTIVE"), ("b", "ACTIVE")]);
    push_and_check(&gateway, &mut Vec::new(), 10);
    a.kill();
    b.kill();
    std::fs::remove_dir_all(cluster.data("a")).unwrap();
    let a = cluster.start("a", "ingester", 0);
    a.wait_for_status("/ready", 200);
    let (status, body) = gateway.get("/loki/api/v1/labels");
    assert!(status == 503 && body.contains("forget them"), "{status} {body}");

    let forget = || gateway.post("/ring", "application/x-www-form-urlencoded", "forget=b");
    poll_until(|| forget().0 == 200, || gateway.log());
    gateway.wait_for_status("/loki/api/v1/labels", 200);
    let later = cluster.start("later", "query-frontend", 0);
    later.wait_for_status("/ready", 200);

    let query = crate::support::url_encode(r#"{app=~".+"}"#);
    for frontend in [&gateway, &later] {
        assert_contains(&frontend.get("/loki/api/v1/labels").1, &[WARNING]);
        assert_contains(&frontend.get(&format!("/loki/api/v1/query_range?query={query}")).1, &[WARNING]);
    }
    let hour = 3_600_000_000_000;
    let (status, body) =
        gateway.get(&format!("/loki/api/v1/labels?start={}&end={}", now() + hour, now() + 2 * hour));
    assert!(status == 200 && !body.contains(WARNING), "{status} {body}");
}

#[test]
fn stores_audit_events_of_every_role_without_a_distributor() {
    let cluster = Cluster::new();
    let start = |target: &str, gossip_port| {
        let settings = ["--set=audit.enabled=true", "--set=common.replication_factor=1"];
        Server::spawn(cluster.command(target, target, gossip_port).args(settings))
    };
    let frontend = start("query-frontend", cluster.seed_port);
    // The first events are queued until an ingester has joined.
    let others = ["querier", "compactor", "ruler", "ingester"].map(|target| {
        let server = start(target, 0);
        server.wait_for_status("/config", 200);
        server
    });
    frontend.wait_for_status("/config", 200);
    let query = crate::support::url_encode(r#"{action="inspect"} | json | path="/config""#);
    let read = || frontend.tenant_request("_audit", &format!("/api/v1/entries?query={query}"), None);
    let is_complete = || matches!(read(), (200, body, _) if body.lines().count() == others.len() + 1);
    poll_until(is_complete, || format!("{:?}\n{}", read(), frontend.log()));
}

#[test]
fn rulers_hand_the_events_of_runs_over_without_a_gap_or_a_repeat() {
    let cluster = Cluster::new();
    let start = |name: &str, target: &str, gossip_port| {
        let settings = ["--set=ruler.run_monitor_interval=100ms", "--set=common.replication_factor=1"];
        Server::spawn(cluster.command(name, target, gossip_port).args(settings))
    };
    let server = start("server", "distributor,ingester,querier,query-frontend,compactor", cluster.seed_port);
    server.wait_for_status("/ready", 200);
    let fail = |job: usize| {
        let values = [[now().to_string(), "RuntimeError: bad batch".to_owned()]];
        let body =
            serde_json::json!({ "streams": [{ "stream": { "job_id": job.to_string() }, "values": values }] });
        assert_eq!(server.post("/loki/api/v1/push", "application/json", &body.to_string()).0, 204);
    };
    let query = crate::support::url_encode(r#"{__event__="run"} |= `"status":"failed"`"#);
    let ends = || server.get(&format!("/api/v1/entries?query={query}")).1;

    let mut ruler = start("ruler-0", "ruler", 0);
    for job in 0..3 {
        fail(job);
        let successor = start(&format!("ruler-{}", job + 1), "ruler", 0);
        successor.wait_for_status("/ready", 200);
        poll_until(|| ends().lines().count() == job + 1, || format!("{}\n{}", ends(), successor.log()));
        std::mem::replace(&mut ruler, successor).terminate();
    }

    fail(3);
    poll_until(|| ends().contains(r#""job_id":"3""#), || format!("{}\n{}", ends(), ruler.log()));
    assert_eq!(ends().lines().count(), 4, "{}", ends());
}

/// A standalone server becomes the first member of a cluster and copies its tables to the shared store. The
/// second member must wait for the copy.
#[test]
fn bootstrap_member_migrates_standalone_data() {
    let cluster = Cluster::new();
    let standalone = Server::start(&cluster.data("first"), &["--set=memberlist.node_name=first"]);
    standalone.push(&[(now(), "flushed")]);
    standalone.flush();
    standalone.push(&[(now(), "unflushed")]);
    standalone.kill();

    let start = |name: &str, gossip_port| {
        let settings = ["--set=common.bootstrap_member=first", "--set=common.replication_factor=1"];
        Server::spawn(cluster.command(name, "all", gossip_port).args(settings))
    };
    let mut second = start("second", 0);
    second.wait_for_log("first to initialize the store");
    assert_eq!(second.get("/ready").0, 503);
    let first = start("first", cluster.seed_port);
    first.wait_for_status("/ready", 200);
    second.wait_for_status("/ready", 200);
    // Queries fail until gossip has told `first` about the other ingester, which may hold entries.
    let query = "/loki/api/v1/query_range?query=%7Bapp%3D%22test%22%7D";
    first.wait_for_status(query, 200);
    assert_eq!(first.lines(), ["flushed", "unflushed"]);

    // A restart does not copy the data again.
    assert!(first.terminate().0.success());
    let first = start("first", cluster.seed_port);
    first.wait_for_status("/ready", 200);
    assert!(!first.log().contains("copying"));
    first.wait_for_status(query, 200);
    assert_eq!(first.lines(), ["flushed", "unflushed"]);
}

const GATEWAY: &str = "distributor,query-frontend,querier";

#[test]
fn raised_replication_factor_does_not_hide_a_missing_ingester() {
    let cluster = Cluster::new();
    let gateway = cluster.start_with_factor("gateway", GATEWAY, 1);
    let ingester = cluster.start_with_factor("a", "ingester", 1);
    gateway.wait_for_status("/ready", 200);
    let mut pushed = Vec::new();
    push_and_check(&gateway, &mut pushed, 60);
    gateway.terminate();
    ingester.kill();

    let gateway = cluster.start_with_factor("gateway", GATEWAY, 3);
    let _others = ["b", "c"].map(|name| cluster.start_with_factor(name, "ingester", 3));
    gateway.wait_for_status("/ready", 200);
    assert_eq!(gateway.get("/loki/api/v1/labels").0, 503);
    assert_eq!(gateway.post("/flush", "text/plain", "").0, 503);
    assert_contains(&gateway.get("/metrics").1, &["skald_cluster_missing_ingesters 1"]);

    let mut ingester = cluster.start_with_factor("a", "ingester", 3);
    ingester.wait_for_log("may have had fewer replicas");
    ingester.kill();
    gateway.wait_for_status("/loki/api/v1/labels", 200);
    assert_eq!(gateway.lines(), pushed);
}

#[test]
fn backup_needs_the_ingesters_and_restore_refuses_them() {
    let cluster = Cluster::new();
    let gateway = cluster.start_with_factor("gateway", GATEWAY, 1);
    let ingester = cluster.start_with_factor("a", "ingester", 1);
    gateway.wait_for_status("/ready", 200);
    push_and_check(&gateway, &mut Vec::new(), 5);

    let backup = ["backup", "--to", "backup"];
    assert_contains(&String::from_utf8_lossy(&cluster.run(&backup).stdout), &["5 rows", "is complete"]);
    ingester.kill();
    assert!(!cluster.run(&backup).status.success());

    let restore = ["restore", "--from", "backup"];
    std::fs::rename(cluster.data("tables/fake"), cluster.data("corrupt")).unwrap();
    assert_contains(&String::from_utf8_lossy(&cluster.run(&restore).stderr), &["stop all servers"]);
    gateway.kill();
    assert!(cluster.run(&restore).status.success());
}

#[test]
fn old_days_need_no_ingester_unless_it_holds_late_entries() {
    const DAY: i64 = 86_400_000_000_000;
    let cluster = Cluster::new();
    let gateway = cluster.start_with_factor("gateway", "distributor,query-frontend,querier", 1);
    let old = now() - 3 * DAY;
    let query = format!(
        "/loki/api/v1/query_range?query=%7Bapp%3D%22test%22%7D&start={}&end={}",
        old - DAY,
        old + DAY
    );
    let registration = cluster.data("tables/_skald/ingesters/a.json");
    let has_floor = || std::fs::read_to_string(&registration).is_ok_and(|json| json.contains("floor"));
    let start_ingester = || {
        let ingester = cluster.start_with_factor("a", "ingester", 1);
        ingester.wait_for_status("/ready", 200);
        gateway.wait_for_status("/ready", 200);
        ingester
    };

    let ingester = start_ingester();
    poll_until(has_floor, || ingester.log());
    gateway.push(&[(old, "late")]);
    drop(ingester);
    assert_contains(&gateway.get(&query).1, &["too many ingesters are unreachable"]);

    let ingester = start_ingester();
    assert_eq!(ingester.post("/flush", "text/plain", "").0, 204);
    poll_until(has_floor, || ingester.log());
    gateway.push(&[(now(), "recent")]);
    drop(ingester);
    assert_contains(&gateway.get(&query).1, &["success", "late"]);
    assert_contains(&gateway.get("/loki/api/v1/labels").1, &["too many ingesters are unreachable"]);
}

#[test]
fn member_with_another_store_is_refused_and_stays_unready() {
    let cluster = Cluster::new();
    let seed = cluster.start("seed", "all", cluster.seed_port);
    seed.wait_for_status("/ready", 200);

    let other_store =
        format!("--set=common.storage.filesystem.chunks_directory={}", cluster.data("other").display());
    let mut command = cluster.command("stranger", "all", 0);
    // Alone, it would be ready after this time.
    let stranger = Server::spawn(command.args([&other_store, "--set=ingester.lifecycler.join_after=3s"]));
    poll_until(|| stranger.get("/ready").1.contains("refused by memberlist.join_members"), || stranger.log());
    for server in [&seed, &stranger] {
        poll_until(|| server.log().contains("refused a member of another cluster"), || server.log());
    }
    wait_for_ring(&seed, &[("seed", "ACTIVE")]);
}

#[test]
fn rule_change_reaches_the_other_ruler_without_a_poll() {
    let cluster = Cluster::new();
    let start = |name: &str, target: &str, port: u16| {
        Server::spawn(
            cluster
                .command(name, target, port)
                .args(["--set=ruler.poll_interval=24h", "--set=common.replication_factor=1"]),
        )
    };
    let first = start("a", "all", cluster.seed_port);
    let second = start("b", "ruler", 0);
    for server in [&first, &second] {
        server.wait_for_status("/ready", 200);
    }

    // One change could ride on the last news of the members' start.
    for name in ["One", "Two", "Three"] {
        let group = format!("{{name: g, rules: [{{alert: {name}, expr: vector(1)}}]}}");
        assert_eq!(first.post("/loki/api/v1/rules/n", "application/yaml", &group).0, 202);
        let loaded = || second.get("/prometheus/api/v1/rules").1;
        poll_until(|| loaded().contains(name), loaded);
    }
}
