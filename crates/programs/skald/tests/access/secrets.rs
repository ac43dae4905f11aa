//! Plants a canary in every setting that can hold a credential, and searches every output for it.
//!
//! The receivers reject each request and echo it in the response.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use skald_harness::process::Process;
use skald_harness::server::Client;

use crate::support::{Server, WAIT_TIMEOUT, assert_contains, list_files, poll_until, run, skald};

/// A canary is this word and a suffix of letters. One that starts with `CANARYunsent` is not sent anywhere. One
/// that starts with `CANARYbasic` is sent as the password `a,CANARYbasic…` of the user `me`.
const CANARY: &str = "CANARY";

/// An HTTP server that records requests.
struct Receiver {
    host: String,
    requests: Arc<Mutex<String>>,
}

impl Receiver {
    #[expect(clippy::disallowed_methods, reason = "the threads end with the test process")]
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let receiver = Self { host: listener.local_addr().unwrap().to_string(), requests: Arc::default() };
        let requests = receiver.requests.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let requests = requests.clone();
                std::thread::spawn(move || reject(&stream, &requests));
            }
        });
        receiver
    }

    /// Returns a URL with a canary in each part.
    fn url(&self, name: &str) -> String {
        let host = &self.host;
        format!("http://me:a,CANARYbasic{name}@{host}/CANARYpath{name}?key=CANARYquery{name}#CANARYunsent")
    }

    /// Returns the settings of HTTP clients, one for each method of authentication.
    fn clients(&self) -> Vec<Value> {
        let url = format!("http://{}/push", self.host);
        let oauth2 = json!({"client_id": "id", "client_secret": "CANARYclient", "token_url": format!("{url}?key=CANARYoauth"),
            "endpoint_params": {"key": "CANARYparameter"}});
        vec![
            json!({"url": self.url("Client"), "headers": {"X-Api-Key": "CANARYheader"}}),
            json!({"url": url, "basic_auth": {"username": "me", "password": "a,CANARYbasicSection"}}),
            json!({"url": url, "authorization": {"credentials": "CANARYcredentials"}}),
            json!({"url": url, "oauth2": oauth2}),
            json!({"url": url, "proxy_url": format!("http://me:a,CANARYbasicProxy@{}", self.host)}),
        ]
    }

    /// Waits until every canary in `config` has arrived, and returns the forms in which they were sent.
    fn wait_for_canaries(&self, config: &str) -> Vec<String> {
        let words = config.split(|c: char| !c.is_ascii_alphabetic());
        let canaries = words.filter(|word| word.starts_with(CANARY) && !word.starts_with("CANARYunsent"));
        let sent: Vec<_> = canaries.map(wire_form).collect();
        let missing =
            || sent.iter().filter(|canary| !self.requests.lock().contains(*canary)).collect::<Vec<_>>();
        poll_until(|| missing().is_empty(), || format!("{:?} to reach the receiver", missing()));
        sent
    }
}

fn reject(stream: &TcpStream, requests: &Mutex<String>) -> std::io::Result<()> {
    let mut reader = BufReader::new(stream);
    let mut request = String::new();
    while !request.ends_with("\r\n\r\n") && reader.read_line(&mut request)? > 0 {}
    let length = request.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    request += &String::from_utf8_lossy(&body);
    requests.lock().push_str(&request);
    let headers = format!("content-length: {}\r\nconnection: close", request.len());
    write!(reader.into_inner(), "HTTP/1.1 401 Unauthorized\r\n{headers}\r\n\r\n{request}")
}

fn wire_form(canary: &str) -> String {
    if !canary.starts_with("CANARYbasic") {
        return canary.to_owned();
    }
    let header = skald_http_client::basic_authorization("me", &format!("a,{canary}"));
    header.to_str().unwrap().trim_start_matches("Basic ").to_owned()
}

/// Asserts that `text` has no canary, not even in lowercase as in a host name, and none of their `sent` forms.
#[track_caller]
fn assert_clean(place: &str, text: &str, sent: &[String]) {
    let leaks =
        |line: &&str| line.to_uppercase().contains(CANARY) || sent.iter().any(|form| line.contains(form));
    assert_eq!(text.lines().find(leaks), None, "in {place}");
}

fn assert_clean_files(dir: &Path, sent: &[String]) {
    for (path, _) in list_files(dir) {
        let name = path.strip_prefix(dir.to_str().unwrap()).unwrap();
        assert_clean(&path, &format!("{name}\n{}", crate::support::searchable_text(&path)), sent);
    }
}

/// Runs a command and asserts that it prints no canary. Returns whether it succeeded.
#[track_caller]
fn run_clean(arguments: &[&str]) -> bool {
    let output = run(arguments);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_clean(&format!("{arguments:?}"), &text, &[]);
    output.status.success()
}

fn write(dir: &Path, name: &str, content: &impl ToString) -> String {
    std::fs::write(dir.join(name), content.to_string()).unwrap();
    dir.join(name).to_str().unwrap().to_owned()
}

#[test]
fn server_sends_credentials_and_never_shows_them() {
    let dir = tempfile::tempdir().unwrap();
    let receiver = Receiver::start();
    let named = |(index, mut client): (usize, Value)| {
        client["queue_config"] = json!({"batch_send_deadline": "10ms"});
        (format!("c{index}"), client)
    };
    let clients: Value = receiver.clients().into_iter().enumerate().map(named).collect();
    let overrides = json!({"overrides": {
        // Overriding other settings must not corrupt the inherited credentials.
        "a": {
            "ruler_alertmanager_config": {"notification_timeout": "20s"},
            "ruler_remote_write_config": {"c0": {"remote_timeout": "20s"}},
        },
        "b": {
            "ruler_alertmanager_config": {
                "alertmanager_url": format!("http://{}?key=CANARYtenantQuery", receiver.host),
                "alertmanager_client": {"credentials": "CANARYtenantToken"},
                "unknown": "CANARYunsent",
            },
            "ruler_remote_write_config": {"c0": {"url": receiver.url("Tenant"), "headers": {"K": "CANARYtenantHeader"}}},
            "ruler_channels": {"default": {"url": receiver.url("Channel"), "headers": {"K": "CANARYchannelHeader"}}},
        },
        "idle": {
            "ruler_alertmanager_config": {"alertmanager_client": {"basic_auth_password": "CANARYunsent"}},
            "ruler_remote_write_config": {"c0": {"tls_config": {"key": "CANARYunsent"}}},
        },
    }});
    let storage = json!({
        "type": "filesystem",
        "s3": {"endpoint": "http://id:a/CANARYunsent@127.0.0.1:1", "session_token": "CANARYunsent"},
        "gcs": {"service_account": "CANARYunsent"},
        "azure": {"account_key": "CANARYunsent", "client_secret": "CANARYunsent", "connection_string": "AccountKey=CANARYunsent"},
    });
    let config = json!({
        "auth_enabled": true,
        "server": {"log_level": "trace"},
        "common": {"storage": storage},
        "compactor": {"archive": storage},
        "tracing": {"endpoint": format!("http://me:CANARYunsent@{}/?key=CANARYunsent", receiver.host)},
        "chunk_store_config": {"chunk_cache_config": {"redis": {"password": "CANARYunsent"}}},
        "runtime_config": {"file": write(dir.path(), "overrides.yaml", &overrides)},
        "limits_config": {
            "tenant_limits_allow_publish": ["ruler_alertmanager_config", "ruler_remote_write_config", "ruler_channels"],
            "ruler_remote_write_config": {"c0": {"headers": {"K": "CANARYunsent"}}},
        },
        "ruler": {
            "evaluation_interval": "200ms",
            "alertmanager_url": format!("{}, {}", receiver.url("One"), receiver.url("Two")),
            "remote_write": {"enabled": true, "clients": clients},
            "notify_url": receiver.url("Notify"),
            "channels": {"unused": {"url": "https://hooks.slack.com/services/CANARYunsent"}},
        },
    });
    let file = write(dir.path(), "skald.yaml", &config);
    let data = dir.path().join("data");
    let server = Server::start(&data, &["--config.file", &file, "--print-config-stderr"]);
    let rules = "{name: g, rules: [{alert: A, expr: vector(1)}, {record: r, expr: vector(1)}]}";
    for tenant in ["a", "b"] {
        assert_eq!(server.tenant_request(tenant, "/loki/api/v1/rules/n", Some(rules)).0, 202);
    }
    let sent = receiver.wait_for_canaries(&format!("{config}{overrides}"));
    let has_failed = || {
        let log = server.log();
        log.matches("failed to send alerts").count() >= 3
            && log.matches("failed to notify a channel").count() >= 2
            && (0..5).all(|n| log.contains(&format!("client=c{n}")))
    };
    poll_until(has_failed, || "every receiver to fail".into());

    for path in [
        "/config",
        "/config?mode=diff",
        "/config?mode=defaults",
        "/runtime_config",
        "/runtime_config?mode=diff",
        "/config/tenant/v1/limits",
        "/loki/api/v1/drilldown-limits",
        "/prometheus/api/v1/rules",
        "/prometheus/api/v1/alerts",
        "/api/v1/notifications",
        "/metrics",
    ] {
        for tenant in ["a", "b", "idle", "other"] {
            let (status, body, _) = server.tenant_request(tenant, path, None);
            assert_eq!(status, 200, "{path}: {body}");
            assert_clean(path, &body, &sent);
        }
    }
    let metrics = server.get("/metrics").1;
    let is_series =
        |line: &&str| line.contains("notifications_errors_total{") && line.contains(r#"user="a""#);
    assert_eq!(metrics.lines().filter(is_series).count(), 2, "one series per Alertmanager");
    assert_contains(&server.get("/config").1, &[&receiver.host, "X-Api-Key: <secret>"]);
    assert_clean("the log", &server.log(), &sent);
    assert_clean_files(&data, &sent);
    assert!(run_clean(&["config", "show", "--config.file", &file]) && run_clean(&["config", "check", &file]));
}

#[test]
fn object_store_errors_omit_credentials() {
    let dir = tempfile::tempdir().unwrap();
    let receiver = Receiver::start();
    let endpoint = format!("common.storage.s3.endpoint=http://id:a/CANARY,b@{}", receiver.host);
    let data = dir.path().to_str().unwrap();
    let serve =
        ["serve", "--listen", "127.0.0.1:0", "--data", data, "--set", "common.storage.s3.bucketnames=b"];
    let mut server =
        Server::spawn(skald(&serve).args(["--set", &endpoint, "--set", "server.log_level=trace"]));
    server.wait_for_log("is not usable");
    assert_contains(&receiver.requests.lock(), &["Credential=id/"]);
    assert_clean(
        "the outputs",
        &[server.log(), server.get("/ready").1, server.get("/config").1].concat(),
        &[],
    );
    server.kill();
    let endpoint = format!("common.storage.s3.endpoint=http://{}?key=CANARY", receiver.host);
    assert!(!run_clean(&[&serve[..], &["--set", &endpoint]].concat()));
}

#[test]
fn collector_sends_credentials_and_never_shows_them() {
    let dir = tempfile::tempdir().unwrap();
    let receiver = Receiver::start();
    let host = &receiver.host;
    let state = dir.path().join("state");
    std::fs::create_dir(&state).unwrap();
    let mut clients = receiver.clients();
    clients.push(json!({"url": format!("http://{host}"), "bearer_token": "CANARYbearer",
        "proxy_connect_header": {"K": ["CANARYunsent"]}, "http_headers": {"K": {"secrets": ["CANARYunsent"]}}}));
    let server_url = |name| format!("http://me:a,CANARYbasic{name}@{host}/CANARYpath{name}");
    let config = json!({
        "server": {"http_listen_address": "127.0.0.1", "http_listen_port": 0, "log_level": "trace",
            "grpc_tls_config": {"key": "CANARYunsent"}},
        "tracing": {"headers": {"K": "CANARYunsent"}},
        "positions": {"filename": state.join("positions.yaml")},
        "clients": clients,
        "scrape_configs": [
            {"job_name": "file", "static_configs": [{"labels": {"job": "a", "__path__": write(dir.path(), "a.log", &"line\n")}}]},
            {"job_name": "pods", "kubernetes_sd_configs": [{"role": "pod", "api_server": server_url("Pods")}]},
            {"job_name": "consul", "consul_sd_configs": [
                {"server": host, "token": "CANARYconsul", "username": "me", "password": "a,CANARYbasicConsul"}]},
            {"job_name": "docker", "docker_sd_configs": [{"host": format!("tcp://me:a,CANARYunsent@{host}")}]},
        ],
    });
    let file = write(dir.path(), "collector.yaml", &config);
    let mut command =
        skald(&["collect", "-config.file", &file, "-print-config-stderr", "-log-config-reverse-order"]);
    let mut process = Process::spawn(&mut command, &dir.path().join("output")).unwrap();
    let address = |process: &Process| {
        let log = process.log();
        let (line, _) = log.split_once("server listening")?.1.split_once('\n')?;
        Some(format!("http://{}", line.split_once("address=")?.1))
    };
    let client = Client::new(process.wait_for("the address", WAIT_TIMEOUT, address).unwrap());
    let sent = receiver.wait_for_canaries(&config.to_string());
    let has_failed = || {
        let log = process.log();
        let discoveries = ["failed to refresh Consul", "failed to ask Docker", "API server returned 401"];
        log.matches("error sending batch").count() >= clients.len()
            && discoveries.iter().all(|text| log.contains(text))
    };
    poll_until(has_failed, || format!("every receiver to fail:\n{}", process.log_tail()));

    for path in ["/config", "/metrics", "/status", "/targets", "/service-discovery"] {
        let response = client.get(path, &[]).unwrap();
        assert_eq!(response.status, 200, "{path}");
        assert_clean(path, &response.text(), &sent);
    }
    assert_clean("the log", &process.log(), &sent);
    assert_clean_files(&state, &sent);
    assert!(run_clean(&["collect", "-config.file", &file, "-dry-run", "-stdin"]));
    // An unsupported source prevents startup, but only after the configuration is printed.
    let unsupported =
        "scrape_configs: [{job_name: a, kafka: {password: CANARY}, ec2_sd_configs: [{secret_key: CANARY}]}]";
    let file = write(dir.path(), "unsupported.yaml", &unsupported);
    assert!(run_clean(&["collect", "-config.file", &file, "-print-config-stderr", "-check-syntax"]));
}

#[test]
fn configuration_errors_omit_credentials() {
    let dir = tempfile::tempdir().unwrap();
    let urls = ["me:a/CANARY@h", "me:a#CANARY@h", "me:CANARY%@[", "me:CANARY", "h:x/CANARY", "h:x?CANARY"];
    let mut clients: Vec<_> = urls.iter().map(|url| format!("url: 'http://{url}'")).collect();
    let misplaced = [
        "basic_auth: 'me:CANARY'",
        "basic_auth: {password: [CANARY]}",
        "basic_auth: {password: !!int CANARY, x: 1}",
        "basic_auth: {password: \"CANARY}",
        "headers: 'K: CANARY'",
        "headers: ['K: CANARY']",
        "oauth2: CANARY",
    ];
    clients.extend(misplaced.map(|setting| format!("url: 'http://h', {setting}")));
    let overrides = write(dir.path(), "overrides.yaml", &"");
    let verify = ["serve", "--verify-config", "--set", &format!("runtime_config.file={overrides}")];
    assert!(run_clean(&verify));
    for client in &clients {
        let file = write(
            dir.path(),
            "file.yaml",
            &format!("ruler: {{remote_write: {{clients: {{a: {{{client}}}}}}}}}"),
        );
        assert!(!run_clean(&["config", "check", &file]), "{client}");
        // An override's URL is parsed only when it is used.
        write(
            dir.path(),
            "overrides.yaml",
            &format!("overrides: {{a: {{ruler_remote_write_config: {{a: {{{client}}}}}}}}}"),
        );
        run_clean(&verify);
        write(dir.path(), "file.yaml", &format!("clients: [{{{client}}}]"));
        assert!(!run_clean(&["collect", "-config.file", &file, "-check-syntax"]), "{client}");
    }
    for text in [
        "common: {storage: {s3: 's3://id:CANARY@region/bucket'}}",
        "common: {storage: {s3: {bucketnames: 's3://id:CANARY@region/bucket'}}}",
        "ruler: {alertmanager_client: 'me:CANARY'}",
        "ruler: {alertmanager_url: ['http://me:CANARY@h']}",
        "limits_config: {ruler_remote_write_config: [{url: 'http://me:CANARY@h'}]}",
        "limits_config: {ruler_alertmanager_config: 'http://me:CANARY@h'}",
    ] {
        assert!(!run_clean(&["config", "check", &write(dir.path(), "file.yaml", &text)]), "{text}");
    }
    let unquoted = write(dir.path(), "file.yaml", &"clients: [{url: http://me:a,CANARY@h/push}]");
    assert!(!run_clean(&["collect", "-config.file", &unquoted, "-check-syntax"]));
}

#[test]
fn command_errors_omit_credentials() {
    let dir = tempfile::tempdir().unwrap();
    let receiver = Receiver::start();
    let url = receiver.url("Command");
    let state = dir.path().join("import.state");
    for arguments in [
        &["config", "show", "--set", "ruler.alertmanager_url=http://h,http://me:a/CANARY@h"][..],
        &["config", "show", "--set", "common.storage.s3.secret_access_key:CANARY=="],
        &["labels", "--addr", &url, "--header", "K: CANARYheader", "--bearer-token", "-CANARYtoken"],
        &["labels", "--addr", "http://me:a/CANARY@h"],
        &["labels", "--header", "K CANARY"],
        &["import", "--from", &url, "--addr", &url],
        &["import", "--from", &url, "--since", "1h", "--state", state.to_str().unwrap()],
        &["health", "--addr", &format!("ftp://me:CANARY@{}", receiver.host)],
        &["collect", "status", &url],
    ] {
        assert!(!run_clean(arguments), "{arguments:?}");
    }
    assert_clean_files(dir.path(), &[]);
}
