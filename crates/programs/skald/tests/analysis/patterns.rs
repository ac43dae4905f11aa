//! `/api/v1/patterns` and `/loki/api/v1/patterns`.

use serde_json::{Value, json};
use skald_model::time::{DAY, SECOND};

use super::url;
use crate::support::{Server, now};

/// Returns the text and line count of each of Loki's series.
fn loki_patterns(server: &Server, query: &str) -> Vec<(String, u64)> {
    let response = server.get_json(&url("/loki/api/v1/patterns", &[("query", query), ("since", "5d")]));
    let count =
        |series: &Value| series["samples"].as_array().unwrap().iter().map(|s| s[1].as_u64().unwrap()).sum();
    let all = response["data"].as_array().unwrap().iter();
    all.map(|series| (series["pattern"].as_str().unwrap().to_owned(), count(series))).collect()
}

#[test]
fn patterns_obey_filters_and_count_each_entry_once_wherever_it_is() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = now() - 3 * DAY;
    let push = || {
        let lines = ["request 17 took 5ms", "request 18 took 7ms", "started"];
        server.push_lines(&json!({"app": "a"}), start, SECOND, lines);
    };
    let check = || {
        let all = [("request <_> took <_>".to_owned(), 2), ("started".to_owned(), 1)];
        assert_eq!(loki_patterns(&server, r#"{app="a"}"#), all);
        assert_eq!(loki_patterns(&server, r#"{app="a"} |= "started""#), all[1..]);
        assert_eq!(loki_patterns(&server, r#"{app="a"} | json"#), all, "parser errors do not hide lines");
    };
    // In memory, in a block, in both, and in two blocks.
    for _ in 0..2 {
        push();
        check();
        server.flush();
        check();
    }
    assert_eq!(loki_patterns(&server, r#"rate({app="a"}[1m])"#), []);
}

#[test]
fn query_of_each_pattern_returns_exactly_its_lines() {
    let (_dir, server) = Server::start_temp(&[]);
    let users = ["ana", "bo", "carla", "dmitri", "eve", "farid", "gus", "hana"];
    let lines = (0..400).map(|i| match i % 5 {
        0 => format!(
            "Marking task as {}. dag_id=etl, run_id=run_{i}",
            if i % 3 == 0 { "FAILED" } else { "SUCCESS" }
        ),
        1 => format!("session opened for user {} from 10.0.0.{}", users[i % 8], i % 200),
        2 => format!(r#"{{"msg":"a \"quoted\" <_> `word`","path":"C:\\{}","n":{i}}}"#, users[i % 7]),
        3 => format!("session opened for user {}", users[i % 8]),
        _ => i.to_string(),
    });
    server.push_lines(&json!({"app": "a"}), now() - 600 * SECOND, SECOND, lines);
    for query in
        [r#"{app="a"}"#, r#"({app="a"} != "eve") # a comment"#, r#"{app="a"} | line_format "x {{__line__}}""#]
    {
        let report = server.get_json(&url("/api/v1/patterns", &[("query", query)]));
        let mut found = Vec::new();
        for pattern in report["patterns"].as_array().unwrap() {
            let lines = server.export_lines(&[("query", pattern["query"].as_str().unwrap())]);
            assert_eq!(pattern["lines"], lines.len(), "{pattern}");
            assert_eq!(pattern["bytes"], lines.concat().len(), "{pattern}");
            assert_eq!(pattern["examples"][0]["line"], lines[0], "{pattern}");
            assert!(
                lines.iter().all(|line| line.contains("FAILED") == lines[0].contains("FAILED")),
                "{pattern}"
            );
            found.extend(lines);
        }
        let mut all = server.export_lines(&[("query", query)]);
        all.sort();
        found.sort();
        assert_eq!(found, all, "{query}");
    }
}

#[test]
fn errors_name_the_bad_parameter() {
    let (_dir, server) = Server::start_temp(&[]);
    let bad = [
        ("query", ""),
        ("query", "{"),
        ("query", r#"rate({a="b"}[1m])"#),
        ("limit", "0"),
        ("step", "x"),
        ("start", "x"),
        ("end", "1"),
    ];
    for (name, value) in bad {
        let parameters = [(name, value), ("query", r#"{a="b"}"#), ("start", &now().to_string())];
        let (status, body) = server.get(&url("/api/v1/patterns", &parameters));
        assert!(status == 400 && body.contains(&format!("'{name}'")), "{name}={value}: {status} {body}");
    }
}
