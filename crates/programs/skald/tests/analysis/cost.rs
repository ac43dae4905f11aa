//! `/api/v1/cost` and `skald cost`.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use skald_model::time::{DAY, SECOND};

use super::url;
use crate::support::{Server, assert_contains, list_files, now, run};

const MILLISECOND: i64 = SECOND / 1000;

fn random_hex(seed: u64, digits: usize) -> String {
    let mut random = fastrand::Rng::with_seed(seed);
    (0..digits).map(|_| random.digit(16)).collect()
}

/// Pushes services whose raw ranking is the reverse of their stored ranking: `uploads`, `spans`, `probes`.
fn push_services(server: &Server, start: i64, lines: u64) {
    let probe = "GET /healthz 200 from the kubelet, all dependencies are reachable. ".repeat(6);
    server.push_lines(&json!({"app": "probes"}), start, MILLISECOND, (0..lines).map(|_| &probe));
    let uploads = (0..lines).map(|i| format!("stored {}", random_hex(i, 128)));
    server.push_lines(&json!({"app": "uploads"}), start, MILLISECOND, uploads);
    let line = "span finished without an error. ".repeat(5);
    let span = |i: u64| json!([(start + i as i64).to_string(), line, {"trace_id": random_hex(!i, 32)}]);
    let body = json!({"streams": [{"stream": {"app": "spans"}, "values": (0..lines).map(span).collect::<Vec<_>>()}]});
    assert_eq!(server.post("/loki/api/v1/push", "application/json", &body.to_string()).0, 204);
}

fn cost(server: &Server, parameters: &[(&str, &str)]) -> Value {
    server.get_json(&url("/api/v1/cost", &[parameters, &[("since", "20d")]].concat()))
}

fn ranking(report: &Value) -> Vec<&str> {
    report["groups"].as_array().unwrap().iter().map(|group| group["value"].as_str().unwrap()).collect()
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap()
}

fn block_bytes(data: &Path) -> u64 {
    let is_block = |path: &str| path.ends_with(".parquet") && !path.contains("_delta_log");
    list_files(data).iter().filter(|(path, _)| is_block(path)).map(|(_, size)| size).sum()
}

#[test]
fn ranks_by_stored_bytes_before_and_after_a_flush() {
    // All in one page, in several pages, and more than the ingester compresses for its estimate.
    for (pushes, lines) in [(1, 200), (1, 3000), (4, 4000)] {
        // The end of an epoch must not flush the entries.
        let settings =
            ["--set", "limits_config.ingestion_rate_mb=1000", "--set", "ingester.min_flush_bytes=30MB"];
        let (dir, server) = Server::start_temp(&settings);
        // Noon of a past day, so that the flush writes one block.
        let start = (now() / DAY - 1) * DAY + DAY / 2;
        (0..pushes).for_each(|push| push_services(&server, start + push * 60 * SECOND, lines));
        let estimated = cost(&server, &[("patterns", "0")]);
        let stored = cost(server.flush(), &[("patterns", "0")]);
        assert_eq!(ranking(&estimated), ["uploads", "spans", "probes"]);
        assert_eq!(ranking(&stored), ranking(&estimated));
        assert_eq!((&stored["lines"], &stored["raw_bytes"]), (&estimated["lines"], &estimated["raw_bytes"]));
        assert_eq!(stored["estimated_bytes"], 0);
        assert_eq!(stored["stored_bytes"], block_bytes(dir.path()));
        assert!(number(&estimated["estimated_bytes"]) > 0.0);
        let error = number(&estimated["stored_bytes"]) / number(&stored["stored_bytes"]) - 1.0;
        assert!(error.abs() < 0.15, "{estimated} for {stored}");

        let middle = (start + 50 * MILLISECOND).to_string();
        let part = |start: &str, end: &str| {
            number(&server.get_json(&url("/api/v1/cost", &[("start", start), ("end", end)]))["stored_bytes"])
        };
        let sum = part(&start.to_string(), &middle) + part(&middle, &now().to_string());
        assert!(
            (sum - number(&stored["stored_bytes"])).abs() <= 3.0,
            "each of three streams is rounded once"
        );
    }
}

#[test]
fn deleted_entries_are_not_blamed() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = now() - 600 * SECOND;
    push_services(&server, start, 300);
    server.flush();
    let delete = |query| {
        let path =
            url("/loki/api/v1/delete", &[("query", query), ("start", &(start / SECOND - 1).to_string())]);
        assert_eq!(server.post(&path, "text/plain", "").0, 204);
        cost(&server, &[])
    };
    let report = delete(r#"{app="uploads"}"#);
    assert_eq!((ranking(&report), &report["warnings"]), (vec!["spans", "probes"], &json!([])));
    let report = delete(r#"{app="spans"} |= "finished""#);
    assert_eq!(report["detail"]["patterns"], json!([]));
    assert_contains(&report["warnings"].to_string(), &["delete request", "300 stored lines"]);
}

/// Returns what a server with the configuration of `saving` stores of `lines`, in each of the `streams`.
fn stored<const N: usize>(saving: &Value, streams: [&Value; N], lines: &[String]) -> [Vec<String>; N] {
    let config = tempfile::NamedTempFile::new().unwrap();
    fs::write(&config, saving["snippet"].as_str().unwrap()).unwrap();
    let (_dir, server) = Server::start_temp(&["--config.file", config.path().to_str().unwrap()]);

    let mut start = now() - 600 * SECOND;
    streams.map(|labels| {
        start += 60 * SECOND;
        server.push_lines(labels, start, MILLISECOND, lines);
        let range =
            [("query", "{}"), ("start", &start.to_string()), ("direction", "forward"), ("format", "text")];
        server.get(&url("/api/v1/entries", &range)).1.lines().map(str::to_owned).collect()
    })
}

#[test]
fn snippets_do_what_they_say() {
    const NAME: &str = "it's \"a\\b\" #{x}: .*\t`é`";
    let line = |i: u64| match i % 10 {
        0 => "level=error msg=\"disk failed\"".to_owned(),
        1..5 => format!("it's \"C:\\tmp\" (a|b)* [x] #{{y}}: $ ^ \u{1b}[1m é blob {}", random_hex(i, 96)),
        _ => {
            "level=debug msg=\"polled the queue and found nothing to do, so it sleeps for a while\"".repeat(2)
        }
    };
    let lines: Vec<_> = (0..500).map(line).collect();
    let without = |word: &str| lines.iter().filter(|line| !line.contains(word)).cloned().collect::<Vec<_>>();
    // The second stream belongs to another service, although it has the same `job`.
    let labels = json!({"job": NAME});
    let other = json!({"job": NAME, "app": "other"});
    let (dir, server) = Server::start_temp(&["--set", "limits_config.reject_old_samples=false"]);
    server.push_lines(&labels, now() - 10 * DAY, MILLISECOND, &lines);
    server.push_lines(&other, now() - 10 * DAY, MILLISECOND, ["started"]);
    let detail = &cost(server.flush(), &[])["detail"];
    assert_eq!(detail["value"], NAME);

    let blobs = &detail["patterns"][0];
    let drop = &blobs["savings"][0];
    let sampling = &blobs["savings"][1];
    assert_eq!((&blobs["lines"], &drop["cautions"]), (&json!(200), &json!([])), "{detail}");
    assert!(number(&drop["saved_bytes"]) > 0.7 * number(&detail["stored_bytes"]), "{detail}");
    assert_eq!(stored(drop, [&labels, &other], &lines), [without("blob"), lines.clone()]);
    let [kept] = stored(sampling, [&labels], &lines);
    let (sampled, rest): (Vec<_>, Vec<_>) = kept.into_iter().partition(|line| line.contains("blob"));
    assert_eq!(rest, without("blob"));
    assert!(sampled.len() < 100);
    let errors = detail["patterns"].as_array().unwrap().iter().find(|p| p["level"] == "error").unwrap();
    assert_contains(&errors["savings"][0]["cautions"].to_string(), &["error lines"]);

    let [debug, all, retention] = &detail["savings"].as_array().unwrap()[..] else { panic!("{detail}") };
    assert_eq!(stored(debug, [&labels], &lines), [without("level=debug")]);
    assert!(stored(all, [&labels], &lines)[0].len() < 250);
    assert_contains(&all["cautions"].to_string(), &["error lines"]);

    assert_eq!(retention["saved_bytes"], detail["stored_bytes"]);
    let config = tempfile::NamedTempFile::new().unwrap();
    fs::write(&config, retention["snippet"].as_str().unwrap()).unwrap();
    server.terminate();
    let server = Server::start(dir.path(), &["--config.file", config.path().to_str().unwrap()]);
    assert_eq!(ranking(&cost(&server, &[])), ["other"]);
}

#[test]
fn dropping_losses_has_a_caution_and_a_short_expression() {
    let (_dir, server) = Server::start_temp(&[]);
    let lines = (0..200).map(|step| format!("step={step} loss=0.{step} lr=1e-05"));
    server.push_lines(&json!({"app": "a"}), now() - 600 * SECOND, MILLISECOND, lines);
    let drop = &cost(&server, &[])["detail"]["patterns"][0]["savings"][0];
    assert_contains(&drop["cautions"].to_string(), &["Curves"]);
    assert_contains(drop["snippet"].as_str().unwrap(), &[r"`^step=\d\S* loss=\d\S* lr=\d\S*$`"]);
}

#[test]
fn drops_debug_lines_by_their_label() {
    let (_dir, server) = Server::start_temp(&[]);
    let debug = json!({"app": "a", "level": "DEBUG"});
    let info = json!({"app": "a", "level": "info"});
    let lines = ["polled".to_owned()];
    server.push_lines(&debug, now() - SECOND, 1, &lines);
    server.push_lines(&info, now() - SECOND, 1, &lines);
    let report = cost(&server, &[]);
    let saving = &report["detail"]["savings"][0];
    assert_eq!(stored(saving, [&debug, &info], &lines).map(|kept| kept.len()), [0, 1], "{saving}");
}

#[test]
fn selects_groups_and_names_bad_parameters() {
    let (_dir, server) = Server::start_temp(&[]);
    assert_eq!(cost(&server, &[])["groups"], json!([]));
    push_services(&server, now() - 60 * SECOND, 100);
    let report = cost(&server, &[("query", r#"{app!="uploads"}"#), ("limit", "1"), ("group", "probes")]);
    assert_eq!((ranking(&report), &report["total_groups"]), (vec!["spans"], &json!(2)));
    assert_eq!(report["detail"]["patterns"][0]["lines"], 100);
    let report = cost(&server, &[("by", "team")]);
    assert_eq!((ranking(&report), &report["detail"]["total_patterns"]), (vec![""], &json!(3)), "{report}");
    assert_contains(&report["warnings"].to_string(), &["team"]);

    let filtered = r#"{app="a"} |= "x""#;
    for (name, value) in
        [("by", "a,b"), ("query", filtered), ("query", "{"), ("limit", "0"), ("patterns", "-1")]
    {
        let (status, body) = server.get(&url("/api/v1/cost", &[(name, value)]));
        assert!(status == 400 && body.contains(&format!("'{name}'")), "{name}={value}: {status} {body}");
    }

    let output = run(&["cost", "--addr", &format!("http://{}", server.address())]);
    let expected =
        ["STORED", "not flushed yet", r#"Patterns of {service_name="uploads"}"#, "ingestion_rules:"];
    assert_contains(&String::from_utf8(output.stdout).unwrap(), &expected);
}
