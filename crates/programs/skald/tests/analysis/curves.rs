//! `/api/v1/curves`.

use serde_json::{Value, json};
use skald_model::time::SECOND;

use super::url;
use crate::support::{Server, now};

/// Requests the curves of the streams whose label `run` is one of `runs`.
fn curves(server: &Server, runs: &[&str], parameters: &[(&str, &str)]) -> Value {
    let queries: Vec<_> = runs.iter().map(|run| format!(r#"{{run="{run}"}}"#)).collect();
    let queries = queries.iter().map(|query| ("query", query.as_str()));
    server.get_json(&url("/api/v1/curves", &queries.chain(parameters.iter().copied()).collect::<Vec<_>>()))
}

fn points(report: &Value, run: usize) -> Value {
    let points = report["series"][run]["points"].as_array().unwrap();
    points.iter().map(|point| json!([point["x"], point["y"]])).collect()
}

#[test]
fn runs_in_different_formats_share_an_axis() {
    let (_dir, server) = Server::start_temp(&[]);
    let dicts =
        ["{'loss': 2.0, 'epoch': 0.5}", "{'loss': nan, 'epoch': 1.0}", "{'loss': '1', 'epoch': '1.5'}"];
    server.push_lines(&json!({"run": "dicts"}), now() - 900 * SECOND, 10 * SECOND, dicts);
    let text = ["starting", "Step 10 | Train Loss 3 | lr 1e-05", "Step 20 | Train Loss 2 | lr 2e-05"];
    server.push_lines(&json!({"run": "text"}), now() - 300 * SECOND, 15 * SECOND, text);

    let report = curves(&server, &["text"], &[]);
    assert_eq!((&report["field"], &report["x"]), (&json!("train_loss"), &json!("step")));
    assert_eq!(report["fields"], json!(["lr", "step", "train_loss"]));
    assert_eq!(points(&report, 0), json!([[10.0, 3.0], [20.0, 2.0]]));

    let report = curves(&server, &["dicts"], &[]);
    assert_eq!(points(&report, 0), json!([[0.5, 2.0], [1.0, "NaN"], [1.5, 1.0]]));
    assert_eq!(report["warnings"], json!(["query 1 logs no step with loss, so the chart uses the epoch"]));

    let report = curves(&server, &["dicts", "text", "absent"], &[]);
    assert_eq!((&report["field"], &report["x"]), (&json!("loss"), &json!("time")));
    assert_eq!(points(&report, 0), json!([[0.0, 2.0], [10.0, "NaN"], [20.0, 1.0]]));
    assert_eq!(points(&report, 1), json!([[0.0, 3.0], [15.0, 2.0]]));
    assert_eq!(points(&report, 2), json!([]));

    let report = curves(&server, &["text"], &[("field", "Train/Loss"), ("x", "lr")]);
    assert_eq!(points(&report, 0), json!([[1e-5, 3.0], [2e-5, 2.0]]));
}

#[test]
fn long_run_is_read_completely_and_rare_fields_are_found() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = now() - 600 * SECOND;
    for rank in ["0", "1", "2"] {
        let lines = (0..8000).map(|step| match (rank, step) {
            ("1", 4321) => format!("step={step} loss=70"),
            ("2", 7999) => format!("step={step} loss=inf"),
            ("0", 2000 | 4000) => format!("evaluation at step {step} has perplexity 12"),
            _ => format!("step={step} loss=1"),
        });
        server.push_lines(&json!({"run": "a", "rank": rank}), start, 1000, lines);
    }
    server.flush();
    let report = curves(&server, &["a"], &[]);
    let points = report["series"][0]["points"].as_array().unwrap();
    assert!(points.len() <= 1001, "{}", points.len());
    assert_eq!(points.iter().map(|point| point["count"].as_u64().unwrap()).sum::<u64>(), 23_998);
    let spike = points.iter().find(|point| point["max"] == 70.0).unwrap();
    assert_eq!(spike["timestamp"], skald_model::rfc3339::format(start + 4_321_000));
    assert_eq!(points.last().unwrap()["y"], "+Inf");
    assert_eq!(report["fields"], json!(["loss", "step", "evaluation_perplexity"]));
}

#[test]
fn quotations_and_traces_have_no_values() {
    let (_dir, server) = Server::start_temp(&[]);
    let lines = [
        "    val_loss = 0.0",
        "step:1/9 val_loss:3.5",
        "step:2/9 val_loss:3.25",
        "Traceback (most recent call last):",
        r#"  File "train.py", line 17, in <module>"#,
        "ValueError: step 3 has val_loss 0 and size 7",
    ];
    server.push_lines(&json!({"run": "a"}), now() - 60 * SECOND, SECOND, lines);
    server.push_lines(&json!({"run": "b"}), now() - 60 * SECOND, SECOND, [lines[0]]);

    let report = curves(&server, &["a", "b"], &[("field", "val_loss"), ("x", "index")]);
    assert_eq!(report["fields"], json!(["step", "val_loss"]));
    assert_eq!([points(&report, 0), points(&report, 1)], [json!([[1.0, 3.5], [2.0, 3.25]]), json!([])]);
}

#[test]
fn fields_can_be_metadata_or_extracted_labels() {
    let (_dir, server) = Server::start_temp(&[]);
    let entry = json!([(now() - SECOND).to_string(), "<7>", {"loss": "0.5", "step": "3"}]);
    let body = json!({"streams": [{"stream": {"run": "a"}, "values": [entry]}]}).to_string();
    assert_eq!(server.post("/loki/api/v1/push", "application/json", &body).0, 204);
    assert_eq!(points(&curves(&server, &["a"], &[]), 0), json!([[3.0, 0.5]]));
    let parameters = [("query", r#"{run="a"} | regexp "(?P<reward>[0-9]+)""#), ("field", "reward")];
    assert_eq!(points(&curves(&server, &[], &parameters), 0), json!([[3.0, 7.0]]));
}

#[test]
fn errors_name_the_bad_parameter() {
    let (_dir, server) = Server::start_temp(&[]);
    let valid = ("query", r#"{a="b"}"#);
    let bad = [("query", "{"), ("query", ""), ("query", r#"rate({a="b"}[1m])"#), ("field", "?"), ("x", "-")];
    let requests = bad.map(|parameter| vec![valid, parameter]).into_iter().chain([vec![valid; 21], vec![]]);
    for parameters in requests {
        let name = parameters.last().map_or("query", |(name, _)| *name);
        let (status, body) = server.get(&url("/api/v1/curves", &parameters));
        assert!(status == 400 && body.contains(&format!("'{name}'")), "{parameters:?}: {status} {body}");
    }
}
