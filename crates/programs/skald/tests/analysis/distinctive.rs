//! `/api/v1/entries` with a baseline.

use serde_json::json;
use skald_model::time::SECOND;

use super::url;
use crate::support::{Server, now};

const MILLISECOND: i64 = SECOND / 1000;
const RUNS: [(&str, &str); 2] = [("query", r#"{run="new"}"#), ("baseline", r#"{run="old"}"#)];
const NEW_KIND: &str = "checkpoint shard missing, reinitializing";
const HARMLESS: &str = "INFO falling back to eager attention";
const TRACEBACK: [&str; 4] = [
    "Traceback (most recent call last):",
    "  File \"/src/train.py\", line 12, in main",
    "    loss.backward()",
    "RuntimeError: CUDA out of memory",
];

fn steps(count: usize) -> Vec<String> {
    let line = |step| match step % 10 {
        0 => format!("INFO checkpoint shard {step} saved to /data/{step}.pt"),
        _ => format!("INFO step {step} loss=0.{step}"),
    };
    (0..count).map(line).collect()
}

fn with(mut lines: Vec<String>, index: usize, more: &[&str]) -> Vec<String> {
    lines.splice(index..index, more.iter().map(|line| (*line).to_owned()));
    lines
}

fn start_with_runs(old: &[String], new: &[String]) -> (impl Sized + use<>, Server) {
    let (dir, server) = Server::start_temp(&[]);
    let start = now() - 600 * SECOND;
    server.push_lines(&json!({"run": "old"}), start, MILLISECOND, old);
    server.push_lines(&json!({"run": "new"}), start, MILLISECOND, new);
    (dir, server)
}

fn compare(old: &[String], new: &[String]) -> Vec<String> {
    let (_dir, server) = start_with_runs(old, new);
    server.export_lines(&RUNS)
}

/// Follows the cursors, and returns the lines oldest first.
fn paginate(server: &Server, direction: &str, limit: &str) -> Vec<String> {
    let mut lines = Vec::new();
    let mut cursor = Some(String::new());
    while let Some(position) = cursor {
        let page = [("direction", direction), ("limit", limit), ("format", "text"), ("cursor", &position)];
        let response = server.send("GET", &url("/api/v1/entries", &[&RUNS[..], &page].concat()), &[], None);
        assert_eq!(response.status, 200);
        cursor = response.headers.get("x-next-cursor").map(|value| value.to_str().unwrap().to_owned());
        lines.extend(String::from_utf8_lossy(&response.body).lines().map(str::to_owned));
    }
    if direction == "backward" {
        lines.reverse();
    }
    lines
}

#[test]
fn finds_single_lines_among_many_in_any_direction_and_page() {
    // The baseline has the same traceback, so only the exception at its end is new.
    let old = with(steps(500), 100, &[&TRACEBACK[..3], &["ValueError: bad sample"]].concat());
    let new = with(with(with(steps(30_000), 29_000, &[NEW_KIND]), 15_000, &TRACEBACK), 7, &[HARMLESS]);
    let (_dir, server) = start_with_runs(&old, &new);
    let expected = [&[HARMLESS][..], &TRACEBACK, &[NEW_KIND]].concat();
    assert_eq!(server.export_lines(&RUNS), expected);
    server.flush();
    assert_eq!(paginate(&server, "forward", "4"), expected);
    assert_eq!(paginate(&server, "backward", "2"), expected);
}

#[test]
fn changed_values_and_lengths_are_not_distinctive() {
    let logins =
        |names: &str| names.split(' ').map(|name| format!("user {name} logged in")).collect::<Vec<_>>();
    let old = [logins("ada bo cy di ed flo gus hal"), steps(1000)].concat();
    let old = with(
        old,
        0,
        &["Dec 31 23:59:01 reading /data/wiki/train.bin with v1.2", "ERROR no metrics at 10.0.0.1"],
    );
    let new = [logins("ada ivy jo"), steps(20_000)].concat();
    let new = with(
        new,
        0,
        &["Jan  1 00:00:07 reading /mnt/books.bin with v2.0-beta", "ERROR no metrics at 10.0.0.2"],
    );
    let (_dir, server) = start_with_runs(&old, &new);
    assert_eq!(server.export_lines(&RUNS), [""; 0]);
    assert_eq!(server.export_lines(&[RUNS[0], ("baseline", RUNS[0].1)]), [""; 0]);
}

#[test]
fn free_text_is_not_distinctive_and_hides_no_new_line() {
    let word =
        |n: usize| n.to_string().bytes().map(|digit| char::from(digit - b'0' + b'k')).collect::<String>();
    let requests = |ids: std::ops::Range<usize>| {
        let prompt = |id| format!("{} {} {}", word(id), word(id * 7), word(id * 13));
        ids.map(|id| json!({"msg": "request served", "prompt": prompt(id)}).to_string()).collect::<Vec<_>>()
    };
    // The last message starts beyond the first kilobyte.
    let long = |message| format!(r#"{{"args":"{}","msg":"{message}"}}"#, "a ".repeat(600));
    let new = [long("request served"), long("switching to eager attention")];
    let old = with(requests(0..300), 0, &[&new[0]]);
    assert_eq!(compare(&old, &with(requests(300..600), 100, &[&new[0], &new[1]])), new[1..]);
}

#[test]
fn free_text_after_a_prefix_is_not_distinctive_and_makes_no_new_line_familiar() {
    let word =
        |n: usize| n.to_string().bytes().map(|digit| char::from(digit - b'0' + b'k')).collect::<String>();
    let samples = |ids: std::ops::Range<usize>| {
        let sample = |id: usize| {
            let [a, b, c, d] = [1, 7, 13, 17].map(|factor| word(id * factor));
            format!("sample: {a} {b} {c} {} from {d}", if id.is_multiple_of(5) { "wrong" } else { "right" })
        };
        ids.map(sample).collect::<Vec<_>>()
    };
    let new = ["Resuming from scratch", NEW_KIND];
    assert_eq!(compare(&samples(0..300), &with(samples(300..600), 100, &new)), new);
}

#[test]
fn slight_changes_are_returned_only_if_nothing_failed() {
    let old = with(steps(20), 5, &["INFO using optimizer adam today", "INFO Marking task as SUCCESS"]);
    let new = with(steps(20), 5, &["INFO using optimizer lion today"]);
    assert_eq!(compare(&old, &new), ["INFO using optimizer lion today"]);
    let failures = ["INFO Marking task as FAILED", "INFO step 21 loss=nan"];
    assert_eq!(compare(&old, &with(new, 15, &failures)), failures);
}

#[test]
fn finds_a_spike_against_the_preceding_period() {
    let (_dir, server) = Server::start_temp(&[]);
    let line = |level, message, id| json!({"level": level, "msg": message, "id": id}).to_string();
    let period = |errors_per_100| {
        (0..1000).map(move |id| match id % 100 {
            n if n < errors_per_100 => line("error", "upstream reset", id),
            98 => line("error", "card declined", id),
            _ => line("info", "request served", id),
        })
    };
    let start = now() - 600 * SECOND;
    server.push_lines(&json!({"app": "a"}), start - 100 * SECOND, SECOND / 10, period(1));
    server.push_lines(&json!({"app": "a"}), start, SECOND / 10, period(50));
    let expected: Vec<_> = period(50).filter(|line| line.contains("upstream")).collect();
    let [before, start, end] = [-100, 0, 100].map(|seconds| (start + seconds * SECOND).to_string());
    for query in [r#"{app="a"}"#, r#"{app="a"} | json | level="error""#, r#"{app="a"} |= "upstream""#] {
        let parameters = [("query", query), ("start", &start), ("end", &end), ("baseline_start", &before)];
        assert_eq!(server.export_lines(&parameters), expected, "{query}");
    }
}

#[test]
fn blocks_stay_within_their_stream() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = now() - 600 * SECOND;
    let config = ["config:", "  layers: 12", "", "  heads: 8"];
    let crash = ["ERROR worker died", "", "  layers: 12"];
    for rank in 0..8 {
        let lines = with(with(steps(50), 40, &config), 40, if rank == 3 { &crash } else { &[] });
        server.push_lines(&json!({"job": "j", "rank": rank.to_string()}), start, MILLISECOND, lines);
    }
    for (query, baseline) in [(r#"{rank="3"}"#, r#"{job="j", rank!="3"}"#), (r#"{job="j"}"#, r#"{rank="0"}"#)]
    {
        assert_eq!(server.export_lines(&[("query", query), ("baseline", baseline)]), crash, "{query}");
    }
}

#[test]
fn a_large_result_continues_after_a_short_page() {
    let (_dir, server) = start_with_runs(&steps(10), &[]);
    let lines: Vec<_> = (0..300).map(|n| format!("tensor dump {n} {}", "7".repeat(50_000))).collect();
    let start = now() - 300 * SECOND;
    for (chunk, index) in lines.chunks(30).zip(0..) {
        server.push_lines(&json!({"run": "new"}), start + index * SECOND, MILLISECOND, chunk);
    }
    assert!(server.export_lines(&RUNS) == lines);
    assert!(paginate(&server, "backward", "1000") == lines);
}

#[test]
fn rejects_an_empty_baseline_and_names_bad_parameters() {
    let (_dir, server) = start_with_runs(&steps(3), &steps(3));
    for (name, value, reason) in [
        ("baseline", r#"{run="none"}"#, "the baseline is empty"),
        ("baseline", "", "expected a log query"),
        ("baseline", "{", "parse error"),
        ("baseline", r#"rate({run="old"}[1m])"#, "metric query"),
        ("baseline_start", "soon", ""),
        ("baseline_end", "soon", ""),
        ("baseline_offset", "soon", "positive duration"),
    ] {
        let (status, body) = server.get(&url("/api/v1/entries", &[RUNS[0], (name, value)]));
        assert!(
            status == 400 && body.contains(&format!("'{name}'")) && body.contains(reason),
            "{value}: {body}"
        );
    }
    assert_eq!(server.export_lines(&[("query", r#"{run="none"}"#), RUNS[1]]), [""; 0]);
}
