//! Events of runs, and saved searches.

use skald_runs::events::{EventKind, RunEvent};

use super::*;

/// The events of a job that has failed, and a search for its error.
pub(super) const RUNS: Fixture = Fixture { name: "runs", since: "0.3.0", write };

/// Holds the lines of the events. In a table, they would soon be too old for the monitor to read.
const EVENTS_FILE: &str = "events.jsonl";
const LINES: [&str; 4] = [
    "step=1 loss=0.5",
    "Traceback (most recent call last):",
    "  File \"train.py\", line 3, in main",
    "RuntimeError: canary",
];

fn write(data: &Path) {
    let scratch = tempfile::tempdir().unwrap();
    let server = start(scratch.path(), &["--set=ruler.run_monitor_interval=100ms"]);
    server.push_lines(&json!({"job": "slurm", "job_id": "7"}), crate::support::now() - 60 * SECOND, 1, LINES);
    let events = || server.export_lines(&[("query", r#"{__event__="run"}"#)]);
    wait_until("the events", || events().len() == 2);
    write_file(&data.join(EVENTS_FILE), events().join("\n").as_bytes());

    let saved = server.send("PUT", "/api/v1/searches?name=Canary", &[], Some(r#"{"view": "query=canary"}"#));
    assert_eq!(saved.status, 200, "{}", saved.text());
    let searches = "tables/_skald/searches";
    copy_dir(&scratch.path().join(searches), &data.join(searches));
}

#[test]
fn reads_events() {
    for data in RUNS.copies() {
        let text = read_text(&data.path().join(EVENTS_FILE));
        let events: Vec<_> = text.lines().map(|line| RunEvent::parse(0, line.as_bytes()).unwrap()).collect();
        let [started, ended] = events.try_into().unwrap();

        assert_eq!([started.kind, ended.kind], [EventKind::Started, EventKind::Ended]);
        assert_eq!(ended.locator.key.run, "/7");
        assert_contains(&ended.to_line(ended.locator.times(), ""), &[r#""status":"failed""#, LINES[3]]);
        assert_eq!(json!(ended.run.category), "unknown");
    }
}

#[test]
fn lists_saved_searches() {
    for data in RUNS.copies() {
        let listed = start(data.path(), &[]).get_json("/api/v1/searches");
        assert_eq!(listed["searches"][0]["name"], "Canary");
        assert_eq!(listed["searches"][0]["query"], "canary");
        assert_eq!(listed["searches"][0]["view"], "query=canary");
    }
}
