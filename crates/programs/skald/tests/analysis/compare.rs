//! `/api/v1/compare`, `/api/v1/patterns`, and their commands.

use serde_json::{Value, json};
use skald_model::time::SECOND;

use super::url;
use crate::support::{self, Server, assert_contains, now};

const MINUTE: i64 = 60 * SECOND;
const QUERY: &str = r#"{app="shop"}"#;

/// Pushes three minutes of requests, of which the second has an incident, and returns the start of that minute.
fn push_incident(server: &Server) -> i64 {
    let start = now() - 10 * MINUTE;
    for minute in 0..3 {
        let time = start + minute * MINUTE;
        let is_incident = minute == 1;
        let json_lines = (0..200).map(|i| match i {
            0..100 if is_incident => json!({
                "app": "inner", "http": {"x-peer.name": "a \"b\" \\ `c`\n"}, "offset": "far", "2xx": false,
                "took": if i < 3 { json!(["", "-", "Inf"][i]) } else { json!(900 + i) },
            }),
            _ => json!({"app": "outer", "http": {"x-peer.name": "d"}, "offset": "near", "2xx": true, "took": i * 37 % 200}),
        });
        let labels = json!({"app": "shop", "pod": "json"});
        server.push_lines(&labels, time, SECOND / 10, json_lines.map(|line| line.to_string()));
        let wait = |i: usize| i * 37 % 200 + if is_incident && i < 150 { 2000 } else { 0 };
        let labels = json!({"app": "shop", "pod": "logfmt"});
        server.push_lines(&labels, time, SECOND / 10, (0..200).map(|i| format!("polled wait={}ms", wait(i))));
        let (pod, line) =
            if is_incident { ("it's \"new\"", "ERROR no route") } else { ("old", "route found in cache") };
        server.push_lines(&json!({"app": "shop", "pod": pod}), time, SECOND, [line; 50]);
    }
    start + MINUTE
}

fn compare(server: &Server, start: i64, parameters: &[(&str, &str)]) -> Value {
    let (start, end) = (start.to_string(), (start + MINUTE).to_string());
    server.get_json(&url(
        "/api/v1/compare",
        &[parameters, &[("query", QUERY), ("start", &start), ("end", &end)]].concat(),
    ))
}

#[test]
fn query_of_each_row_returns_the_counted_lines() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = push_incident(&server);
    let from = (start - MINUTE).to_string();
    let to = (start + 2 * MINUTE).to_string();
    let count = |query: &Value, span: &Value| {
        let [query, start, end] = [query, &span["start"], &span["end"]].map(|text| text.as_str().unwrap());
        server.export_lines(&[("query", query), ("start", start), ("end", end)]).len()
    };
    for query in [QUERY, r#"{app="shop"} | json | drop pod # comment"#] {
        let parameters = [("query", query), ("baseline_start", &from), ("baseline_end", &to)];
        let report = compare(&server, start, &parameters);
        assert_eq!([&report["selection"]["lines"], &report["baseline"]["lines"]], [450, 900]);
        let [patterns, fields] = ["patterns", "fields"].map(|list| report[list].as_array().unwrap());
        assert_eq!([&patterns[0]["change"], &patterns[0]["pattern"]], ["new", "ERROR no route"]);
        for name in ["app_extracted", "http_x_peer_name", "offset", "_2xx", "took", "wait", "pod"] {
            assert!(fields.iter().any(|row| row["name"] == name), "{name}: {report}");
        }
        for row in patterns.iter().chain(fields) {
            let shown = if row["change"] == "gone" { "baseline_lines" } else { "lines" };
            assert_eq!(row[shown], count(&row["query"], row), "{row}");
            let ranges = report["baseline"]["ranges"].as_array().unwrap().iter();
            assert_eq!(
                row["baseline_lines"],
                ranges.map(|span| count(&row["baseline_query"], span)).sum::<usize>(),
                "{row}"
            );
        }
        server.flush();
        assert_eq!(compare(&server, start, &parameters), report, "the result is the same from blocks");
    }
}

#[test]
fn baseline_has_defaults() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = push_incident(&server);
    let outcome = |start, parameters: &[(&str, &str)]| {
        let report = compare(&server, start, parameters);
        json!([report["status"], report["baseline"]["lines"], report["patterns"] != json!([])])
    };
    assert_eq!(outcome(start, &[]), json!(["compared", 450, true]), "the minute before");
    assert_eq!(outcome(start, &[("baseline", r#"{ app = `shop` }"#)]), json!(["compared", 450, false]));
    assert_eq!(outcome(start, &[("baseline", r#"{pod="json"}"#)]), json!(["compared", 200, true]));
    let later = (start + MINUTE).to_string();
    assert_eq!(outcome(start - MINUTE, &[("baseline_start", &later)]), json!(["compared", 450, false]));
    assert_eq!(outcome(start + MINUTE, &[("baseline_offset", "2m")]), json!(["compared", 450, false]));
    assert_eq!(outcome(start - MINUTE, &[]), json!(["empty_baseline", 0, false]));
    assert_eq!(outcome(start + 2 * MINUTE, &[]), json!(["empty_selection", 450, false]));
    let from = (start + 1).to_string();
    let to = (start + SECOND).to_string();
    assert_eq!(
        outcome(start, &[("baseline_start", &from), ("baseline_end", &to)]),
        json!(["empty_baseline", 0, false])
    );
}

#[test]
fn export_refuses_a_baseline_and_names_the_replacement() {
    let (_dir, server) = Server::start_temp(&[]);
    for (name, value) in
        [("baseline", QUERY), ("baseline_start", "1"), ("baseline_end", "1"), ("baseline_offset", "1d")]
    {
        let (status, body) = server.get(&url("/api/v1/entries", &[("query", QUERY), (name, value)]));
        assert_eq!(status, 400, "{name}");
        assert_contains(&body, &[&format!("'{name}'"), "/api/v1/compare"]);
    }
}

#[test]
fn errors_name_the_bad_parameter() {
    let (_dir, server) = Server::start_temp(&[]);
    let bad = [
        ("query", ""),
        ("baseline", ""),
        ("baseline", "{"),
        ("baseline_offset", "1d"),
        ("baseline", r#"rate({a="b"}[1m])"#),
        ("baseline_start", "x"),
        ("baseline_end", "x"),
        ("baseline_end", "1"),
        ("limit", "0"),
    ];
    for (name, value) in bad {
        let parameters = [(name, value), ("query", QUERY), ("baseline_start", &now().to_string())];
        let (status, body) = server.get(&url("/api/v1/compare", &parameters));
        assert!(status == 400 && body.contains(&format!("'{name}'")), "{name}={value}: {status} {body}");
    }
}

#[test]
fn lists_the_patterns_of_an_incident_and_their_origin() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = push_incident(&server);
    let [from, to] = [start, start + MINUTE].map(|time| time.to_string());
    let listed =
        server.get_json(&url("/api/v1/patterns", &[("query", QUERY), ("start", &from), ("end", &to)]));
    assert_eq!(listed["lines"], 450);
    assert_contains(&listed["patterns"].to_string(), &["ERROR no route"]);

    let report = compare(&server, start, &[]);
    assert_contains(&report["patterns"].to_string(), &["ERROR no route", r#""value":"it's \"new\"""#]);
    let fields = report["fields"].as_array().unwrap();
    assert!(fields.iter().any(|field| field["name"] == "wait" && field["operator"] == ">"), "{fields:?}");
}

#[test]
fn commands_print_tables_and_json() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = push_incident(&server);
    let address = format!("http://{}", server.address());
    let from = start.to_string();
    let to = (start + MINUTE).to_string();
    let run = |arguments: &[&str]| {
        let output =
            support::run(&[arguments, &[QUERY, "--addr", &address, "--from", &from, "--to", &to]].concat());
        assert!(output.status.success(), "{output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };

    assert_contains(&run(&["patterns"]), &["11.1%", "ERROR no route", "450 lines"]);
    let fragments =
        ["ERROR no route", r#"from pod="it's \"new\"""#, "wait > ", r#"skald query '{pod="it'\''s"#];
    assert_contains(&run(&["compare", "--queries"]), &fragments);
    assert_contains(&run(&["compare", "--baseline", QUERY]), &["No differences"]);
    assert_contains(&run(&["compare", "--baseline-offset", "1d"]), &["the baseline is empty"]);
    let printed: Value = serde_json::from_str(&run(&["compare", "-o", "json"])).unwrap();
    assert_eq!(printed, compare(&server, start, &[]));
}

#[test]
fn lists_no_differences_from_the_same_lines_or_from_none() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = push_incident(&server);
    for (baseline, status) in
        [(("baseline", QUERY), "compared"), (("baseline_offset", "24h"), "empty_baseline")]
    {
        let report = compare(&server, start, &[baseline]);
        assert_eq!(json!([report["status"], report["patterns"], report["fields"]]), json!([status, [], []]));
    }
}

#[test]
fn shapes_are_generalized_within_a_small_query_limit() {
    let (_dir, server) = Server::start_temp(&["--set=querier.max_query_memory=4MB"]);
    let name = |index: usize| [1, 20, 400, 8000].map(|unit| char::from(b'g' + (index / unit % 20) as u8));
    // The exact table would take over 5 MB.
    let lines = (0..20_000).map(|index| format!("user {} logged in", String::from_iter(name(index))));
    server.push_lines(&json!({"app": "a"}), now() - 10 * MINUTE, 1, lines);
    for _ in ["in memory", "in a block"] {
        let (status, body) =
            server.get(&url("/api/v1/patterns", &[("query", r#"{app="a"}"#), ("since", "1h")]));
        assert_eq!(status, 200, "{body}");
        assert_contains(&body, &["coarser than usual", r#""lines":20000"#]);
        server.flush();
    }
}

#[test]
fn working_memory_counts_against_the_query_limit() {
    let (_dir, server) = Server::start_temp(&["--set=querier.max_query_memory=8MB"]);
    let start = now() - 10 * MINUTE;
    let letter = |index: usize| char::from(b'g' + (index % 20) as u8);
    let word = |index: usize| String::from_iter([1, 20, 400].map(|unit| letter(index / unit)));
    // The summaries take at most 3 MB. Mining the words, or counting the values, takes over 8 MB more.
    let words = |line: usize| format!("{}{}", word(line), " a b".repeat(250));
    let fields = |line: usize| {
        let field = |index: usize| format!("{}={line} ", word(index));
        (0..100).map(field).collect::<String>()
    };
    server.push_lines(&json!({"app": "words"}), start, 1, (0..700).map(words));
    server.push_lines(&json!({"app": "fields"}), start, 1, (0..1000).map(fields));
    server.push_lines(&json!({"app": "fields2"}), start, 1, (1000..2000).map(fields));
    server.push_lines(&json!({"app": "small"}), start, 1, ["done"]);
    let get = |path: &str, apps: [&str; 2]| {
        let [query, baseline] = apps.map(|app| format!(r#"{{app="{app}"}}"#));
        server.get(&url(path, &[("query", &query), ("baseline", &baseline), ("since", "1h")]))
    };
    for (path, apps) in [("/api/v1/patterns", ["words", "small"]), ("/api/v1/compare", ["small", "words"])] {
        let (status, body) = get(path, apps);
        assert_eq!(status, 200, "{path} {apps:?}");
        assert_contains(&body, &["coarser than usual"]);
    }
    let (status, body) = get("/api/v1/compare", ["fields", "fields2"]);
    assert_eq!(status, 400);
    assert_contains(&body, &["querier.max_query_memory"]);
    assert_eq!(get("/api/v1/patterns", ["fields", "small"]).0, 200);
}
