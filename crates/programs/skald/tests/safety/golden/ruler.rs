//! Stored rule groups, alert state and the remote write WAL.

use bytes::Bytes;

use super::*;

/// A firing alert, and unsent samples of a recording rule that no longer exists. The state of the alert's group also has
/// the ledger of a subscription, and waiting messages.
pub(super) const RULER: Fixture = Fixture { name: "ruler", since: "0.3.0", write };

const SAMPLE_VALUE: f64 = 1234.5;
/// Holds the start of the alert, as the writer's API reported it.
const ACTIVE_AT_FILE: &str = "active-at.txt";

pub(super) fn start_ruler(data: &Path, remote_write_address: &str) -> Server {
    // Rule state expires by its modification time, which `faketime` does not shift.
    for file in walk(data) {
        fs::File::open(file).unwrap().set_modified(SystemTime::now()).unwrap();
    }

    let config = tempfile::NamedTempFile::new().unwrap();
    let client = json!({"url": format!("http://{remote_write_address}/write")});
    let remote_write = json!({"enabled": true, "clients": {"main": client}});
    // The short tolerance avoids backfilling the time since the release.
    let ruler = json!({"for_outage_tolerance": "1s", "remote_write": remote_write, "notify_url": format!("http://{UNREACHABLE}")});
    fs::write(&config, json!({"ruler": ruler}).to_string()).unwrap();
    start(data, &["--config.file", path_str(config.path())])
}

fn write(data: &Path) {
    let server = start_ruler(data, UNREACHABLE);
    server.set_rules(&json!([{"record": "golden:unsent", "expr": format!("vector({SAMPLE_VALUE})")}]));
    wait_until("a sample", || {
        walk(&data.join("ruler-wal")).iter().any(|file| has_sample(&fs::read(file).unwrap()))
    });

    server.set_rules(&json!([{
        "alert": "Golden",
        "expr": "vector(7)",
        "for": "1s",
        "labels": {"team": "north"},
        "annotations": {"summary": "value {{ $value }}"},
    }, {
        "alert": "Subscribed",
        "expr": r#"{app="shop"}"#,
        "annotations": {"skald_subscription": "all"},
    }]));
    server.wait_for_body("/prometheus/api/v1/alerts", "firing");
    server.push_lines(&json!({"app": "shop"}), crate::support::now(), 1, ["card declined"]);
    server.wait_for_body("/api/v1/notifications", "Subscribed");
    write_file(
        &data.join(ACTIVE_AT_FILE),
        rule(&server)["alerts"][0]["activeAt"].as_str().unwrap().as_bytes(),
    );
    server.terminate();
    fs::remove_dir_all(data.join("wal")).unwrap();
}

fn rule(server: &Server) -> Value {
    server.get_json("/prometheus/api/v1/rules")["data"]["groups"][0]["rules"][0].take()
}

fn has_sample(protobuf: &[u8]) -> bool {
    let parts: [&[u8]; 2] = [b"golden:unsent", &SAMPLE_VALUE.to_le_bytes()];
    parts.iter().all(|part| protobuf.windows(part.len()).any(|window| window == *part))
}

#[test]
fn alert_keeps_firing() {
    for data in RULER.copies() {
        let server = start_ruler(data.path(), UNREACHABLE);
        server.wait_for_body("/prometheus/api/v1/rules", "firing");

        let rule = rule(&server);
        assert!(rule["query"].as_str().unwrap().starts_with("vector(7"), "{rule}");
        assert_eq!(rule["duration"].as_f64(), Some(1.0));

        let alert = &rule["alerts"][0];
        assert_eq!(alert["activeAt"], read_text(&data.path().join(ACTIVE_AT_FILE)));
        assert_eq!(alert["labels"], json!({"alertname": "Golden", "team": "north"}));
        assert_eq!(alert["annotations"], json!({"summary": "value 7"}));
    }
}

#[test]
fn subscription_keeps_its_waiting_message() {
    for data in RULER.copies() {
        start_ruler(data.path(), UNREACHABLE).wait_for_body("/api/v1/notifications", "Subscribed");
    }
}

#[test]
fn sends_buffered_samples() {
    for data in RULER.copies() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let (sender, requests) = std::sync::mpsc::sync_channel(1);
        let receiver = axum::Router::new().fallback(move |body: Bytes| async move {
            let _ = sender.try_send(body);
        });
        let _server = start_ruler(data.path(), &serve(&runtime, receiver));

        let first = requests.recv_timeout(crate::support::WAIT_TIMEOUT).unwrap();
        assert!(has_sample(&snap::raw::Decoder::new().decompress_vec(&first).unwrap()));
    }
}
