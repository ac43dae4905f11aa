//! Runs, their events and context lines do not depend on whether the pod is a stream label or structured metadata.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};
use skald_model::time::{MINUTE, SECOND};
use skald_records::origin::{Origin, Part};

use super::url;
use crate::support::{Server, now, poll_until, run};

const FAST: &str = "--set=ruler.run_monitor_interval=100ms";
const ALL: &str = r#"{service_name=~".+"}"#;
/// The fields of a run that must agree.
const FIELDS: [&str; 11] =
    ["id", "by", "status", "cause", "pod", "node", "nodes", "ranks", "lines", "first", "last"];
/// The names that are sent as structured metadata.
const LAYOUTS: [&[&str]; 3] = [&["pod"], &["pod", "node"], &["pod", "node", "container", "namespace"]];

/// The labels that two pods share, and the beginning of their names.
const WORKLOADS: [(&str, &str); 6] = [
    ("app=sweep", "sweep-"),
    ("app=training", "declared-"),
    ("app=fit job_name=fit", "fit-"),
    ("app=ranked rank=0", "ranked-"),
    ("app=web", "web-5c8d7f6b9-q9zt"),
    ("app=model run_id=9f2c", "model-5c8d7f6b9-q9zt"),
];

/// What a pod logs.
#[derive(Clone, Copy)]
enum Story {
    Completes,
    Crashes,
    CrashesAtOnce,
    BreaksOff,
}

impl Story {
    const PAIRS: [[Self; 2]; 4] = [
        [Self::Crashes, Self::Completes],
        [Self::Crashes, Self::Crashes],
        [Self::Completes, Self::CrashesAtOnce],
        [Self::BreaksOff, Self::Completes],
    ];

    fn lines(self, pod: usize) -> Vec<String> {
        let steps = |count| (1..=count).map(|step| format!("step={step}/30 loss=0.5"));
        let crash = [
            "Traceback (most recent call last):".to_owned(),
            format!("  File \"t.py\", line {pod}, in main"),
            ["KeyError: 'price'", "ValueError: bad batch"][pod].to_owned(),
        ];
        match self {
            Self::Completes => steps(30).collect(),
            Self::Crashes => steps(20).chain(crash).collect(),
            Self::CrashesAtOnce => crash.into(),
            Self::BreaksOff => steps(20).collect(),
        }
    }
}

/// Returns a stream for a push. Those of `pairs` that `layout` names become structured metadata.
fn stream(pairs: &str, layout: &[&str], start: i64, lines: &[String]) -> Value {
    let pairs = pairs.split(' ').map(|pair| pair.split_once('=').unwrap());
    let (metadata, labels): (Map<_, _>, Map<_, _>) = pairs
        .map(|(name, value)| (name.to_owned(), json!(value)))
        .partition(|(name, _)| layout.contains(&name.as_str()));
    let values =
        lines.iter().zip(0..).map(|(line, n)| json!([(start + n * SECOND).to_string(), line, metadata]));
    json!({ "stream": labels, "values": Vec::from_iter(values) })
}

/// Returns the pods of each workload with each pair of stories. Their lines alternate.
fn situations(layout: &[&str], start: i64) -> Vec<Value> {
    let mut streams = Vec::new();
    for (case, stories) in Story::PAIRS.into_iter().enumerate() {
        for (labels, name) in WORKLOADS {
            for (pod, story) in stories.into_iter().enumerate() {
                let place =
                    format!("namespace=n{case} container=main pod={name}{} node=gpu{case}{pod}", 4 + pod);
                let pairs = format!("{labels} cluster=c{case} {place}");
                streams.push(stream(&pairs, layout, start + pod as i64, &story.lines(pod)));
            }
        }
    }
    streams
}

fn describe(run: &Value) -> String {
    FIELDS.map(|name| run[name].to_string()).join(" ")
}

impl Server {
    fn push_streams(&self, streams: &[Value]) {
        let body = json!({ "streams": streams }).to_string();
        assert_eq!(self.post("/loki/api/v1/push", "application/json", &body).0, 204);
    }

    /// Describes each run, with the lines that its query finds.
    fn described_runs(&self) -> BTreeSet<String> {
        let list = self.get_json(&url("/api/v1/runs", &[("query", ALL), ("since", "2h")]));
        assert_eq!(list["warnings"], json!([]));
        let runs = list["runs"].as_array().unwrap().iter().map(|run| {
            let lines = self.export_lines(&[("query", run["query"].as_str().unwrap()), ("since", "2h")]);
            format!("{} {}", describe(run), lines.len())
        });
        runs.collect()
    }

    /// Describes the events of failures.
    fn failures(&self) -> BTreeSet<String> {
        let query = r#"{__event__="run"} |= `"status":"failed"`"#;
        let events = self.export_lines(&[("query", query), ("since", "2h")]).into_iter().map(|line| {
            let event: Value = serde_json::from_str(&line).unwrap();
            format!("{} {} {}", event["run"], event["incident"], describe(&event))
        });
        events.collect()
    }
}

#[test]
fn runs_and_events_are_the_same_for_labels_and_metadata() {
    let start = now() - 60 * MINUTE;
    let observe = |layout: &[&str]| {
        let (_dir, server) = Server::start_temp(&[FAST]);
        server.push_streams(&situations(layout, start));
        let runs = server.described_runs();
        let failed = runs.iter().filter(|run| run.contains(r#""failed""#)).count();
        poll_until(|| server.failures().len() == failed, || format!("{:#?}\n{runs:#?}", server.failures()));
        assert_eq!(server.flush().described_runs(), runs, "{layout:?}");
        (runs, server.failures())
    };

    let expected = observe(&[]);
    let job = r#""failed" "fit-4: KeyError: 'price'" "fit-4" "gpu00""#;
    assert!(expected.0.iter().any(|run| run.contains(job)), "{expected:#?}");
    assert!(!expected.0.iter().any(|run| run.contains("q9zt")), "{expected:#?}");
    for layout in LAYOUTS {
        let found = observe(layout);
        let differences = [(&found.0, &expected.0), (&found.1, &expected.1)].map(|(a, b)| a ^ b);
        assert!(found == expected, "{layout:?}: {differences:#?}");
    }
}

#[test]
fn a_crash_is_recorded_while_another_pod_of_the_stream_makes_steps() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    let pod = |name, start, lines: &[String]| stream(&format!("app=a pod={name}"), &["pod"], start, lines);
    server.push_streams(&[pod("a", now() - 23 * SECOND, &Story::Crashes.lines(0))]);

    let has_failed = || {
        server.push_streams(&[pod("b", now(), &["step=1 loss=0.5".to_owned()])]);
        !server.failures().is_empty()
    };
    poll_until(has_failed, || server.log());
    assert!(server.failures().iter().all(|event| event.starts_with(r#""a""#)));

    // A label policy cannot see the pod of a line, so it must not see that of an event.
    assert!(server.export_lines(&[("query", r#"{__event__="run", pod=~".+"}"#)]).is_empty());
    assert!(!server.export_lines(&[("query", r#"{__event__="run", app="a"}"#)]).is_empty());
}

#[test]
fn the_instance_of_alloy_is_a_pod() {
    let (_dir, server) = Server::start_temp(&[]);
    let containers = [("train", Story::Crashes.lines(0)), ("init", vec!["ready".to_owned()])];
    server.push_streams(&containers.map(|(name, lines)| {
        stream(&format!("job=pods instance=ml/bert-0:{name}"), &[], now() - 20 * MINUTE, &lines)
    }));

    let run = server.get_json(&url("/api/v1/runs/diagnosis", &[("query", ALL), ("run", "bert-0")]));
    assert_eq!(
        json!([run["status"], run["pod"], run["nodes"], run["lines"]]),
        json!(["failed", "bert-0", [], 24])
    );

    server.push_streams(&[(0, Story::Crashes), (1, Story::Completes)].map(|(pod, story)| {
        stream(&format!("job_name=fit instance=ml/fit-{pod}:train"), &[], now() - MINUTE, &story.lines(pod))
    }));
    let job = server.get_json(&url("/api/v1/runs/diagnosis", &[("query", ALL), ("run", "fit")]));
    let worker = &job["workers"][0];
    assert_eq!(worker["name"], "fit-0");
    assert_eq!(server.export_lines(&[("query", worker["query"].as_str().unwrap())]).len(), 23);
}

#[test]
fn context_lines_are_those_of_the_same_pod() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = now() - MINUTE;
    server.push_streams(&[0, 1].map(|pod| {
        stream(&format!("app=a pod=p{pod}"), &["pod"], start + pod as i64, &Story::CrashesAtOnce.lines(pod))
    }));

    let address = format!("--addr=http://{}", server.address());
    let output = run(&["query", &address, r#"{app="a"} |= "line 1""#, "-C1", "--output=raw"]);
    assert_eq!(
        Vec::from_iter(String::from_utf8_lossy(&output.stdout).lines()),
        Story::CrashesAtOnce.lines(1)
    );
}

#[test]
fn the_web_ui_knows_the_names_of_writers() {
    let source = include_str!("../../../../../ui/src/writer.ts");
    let (_, list) = source.split_once("WRITER_NAMES = `").unwrap();
    let names = Vec::from_iter(list.split('`').next().unwrap().split_whitespace());

    assert!(names.iter().all(|name| Origin::names_writer(name)));
    for part in [Part::Namespace, Part::Pod, Part::Container, Part::Node] {
        assert!(part.names().iter().all(|name| names.contains(name)), "{part:?}");
    }
}
