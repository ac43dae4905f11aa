//! Old logs cause no message, even if their timestamps lie among those of live lines.

use serde_json::{Value, json};
use skald_model::time::{MINUTE, SECOND};

use crate::support::{Server, now, poll_until};
use crate::webhook::Webhook;

const MONITOR: &str = "--set=ruler.run_monitor_interval=100ms";
const NO_MONITOR: &str = "--set=ruler.run_monitor_interval=0s";
const LIVE: &[(&str, &str)] = &[];
const IMPORT: &[(&str, &str)] = &[("X-Skald-Import", "true")];

impl Server {
    /// Pushes `lines` a second apart, of which the last is at `end`.
    fn push_until(&self, headers: &[(&str, &str)], labels: &Value, end: i64, lines: &[String]) {
        let start = end - (lines.len() as i64 - 1) * SECOND;
        let entry = |(line, index): (&String, i64)| json!([(start + index * SECOND).to_string(), line]);
        let values = Vec::from_iter(lines.iter().zip(0..).map(entry));
        let body = json!({ "streams": [{ "stream": labels, "values": values }] }).to_string();
        assert_eq!(self.post_with_headers("/loki/api/v1/push", headers, &body).0, 204);
    }

    /// Pushes the ten minutes of a service up to `end`.
    fn push_service(&self, end: i64) {
        self.push_until(LIVE, &json!({ "app": "shop" }), end, &vec!["served a request".to_owned(); 600]);
    }

    /// Pushes a `job` that trains and then crashes with `error` at `end`.
    fn push_crash(&self, headers: &[(&str, &str)], job: &str, end: i64, error: &str) {
        let mut lines = Vec::from_iter((1..=100).map(|step| format!("step={step} loss=0.5")));
        let crash = ["Traceback (most recent call last):", "  File \"t.py\", line 3, in main", error];
        lines.extend(crash.map(str::to_owned));
        self.push_until(headers, &json!({ "app": "train", "job_id": job }), end, &lines);
    }

    fn subscribe_to_errors(&self) {
        let expr = r#"{app=~".+"} |= "Error""#;
        let rule = json!({ "alert": "Errors", "expr": expr, "annotations": { "skald_subscription": "all" } });
        let group = json!({ "name": "errors", "interval": "200ms", "rules": [rule] });
        assert_eq!(self.post("/loki/api/v1/rules/team", "application/yaml", &group.to_string()).0, 202);
        let rules = || self.get_json("/prometheus/api/v1/rules").to_string();
        poll_until(|| rules().contains(r#""health":"ok""#), rules);
    }

    /// Returns whether the event that ends `job` is marked as history, once it is written.
    fn ends_as_history(&self, job: &str) -> bool {
        let query = format!(r#"{{__event__="run", job_id="{job}"}} | json | event="ended""#);
        let ends = || self.export_lines(&[("query", &query), ("since", "1h")]);
        poll_until(|| !ends().is_empty(), || self.log());
        serde_json::from_str::<Value>(&ends()[0]).unwrap()["history"] == true
    }
}

/// Waits for the message about a last, live error, and checks that none was sent about an imported one.
#[track_caller]
fn assert_only_live_errors_are_sent(server: &Server, webhook: &Webhook) {
    webhook.wait_for_text("KeyError: live");
    // Messages leave in order, so that none about the import is still on its way.
    server.push_crash(LIVE, "9", now() - MINUTE, "OSError: last");
    webhook.wait_for_text("OSError: last");
    assert!(!webhook.text().contains("imported"), "{}", webhook.text());
}

#[test]
fn after_a_restart_only_the_live_one_of_two_failed_runs_is_sent() {
    let webhook = Webhook::start();
    let (dir, server) = Server::start_temp(&[NO_MONITOR]);
    let end = now();
    server.push_service(end);
    server.push_crash(IMPORT, "7", end - 3 * MINUTE, "ValueError: imported");
    server.push_crash(LIVE, "8", end - 3 * MINUTE, "KeyError: live");
    server.terminate();

    let server = Server::start(dir.path(), &[MONITOR, &webhook.flag]);
    assert_eq!(["7", "8"].map(|job| server.ends_as_history(job)), [true, false]);
    assert_only_live_errors_are_sent(&server, &webhook);
}

#[test]
fn a_subscription_skips_the_imported_lines_in_a_backlog() {
    for is_flushed in [false, true] {
        let webhook = Webhook::start();
        let (_dir, server) = Server::start_temp(&[NO_MONITOR, &webhook.flag]);
        server.subscribe_to_errors();

        // The lines are ahead, so that they are no older than the subscription.
        let end = now() + 5 * MINUTE;
        server.push_crash(IMPORT, "7", end - 3 * MINUTE, "ValueError: imported");
        if is_flushed {
            server.flush();
        }
        server.push_service(end);
        server.push_crash(LIVE, "8", end - 2 * MINUTE, "KeyError: live");
        assert_only_live_errors_are_sent(&server, &webhook);
    }
}

#[test]
fn a_live_line_is_sent_although_an_import_surrounds_it_in_its_stream() {
    let webhook = Webhook::start();
    let (_dir, server) = Server::start_temp(&[NO_MONITOR, &webhook.flag]);
    server.subscribe_to_errors();

    let end = now() + 5 * MINUTE;
    server.push_crash(IMPORT, "7", end, "ValueError: imported");
    server.flush();
    let labels = json!({ "app": "train", "job_id": "7" });
    server.push_until(LIVE, &labels, end - MINUTE, &["KeyError: live".to_owned()]);
    assert_only_live_errors_are_sent(&server, &webhook);
}
