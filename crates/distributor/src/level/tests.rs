//! Tests for log level detection.

use skald_model::Labels;

use super::*;

#[track_caller]
fn assert_level(line: &str, expected: &str) {
    let level = LevelDetector::new(&Limits::default()).detect_in_line(line.as_bytes());
    assert_eq!(level.as_str(), expected, "{line}");
}

#[test]
fn detects_json_field() {
    assert_level(r#"{"ts":1,"level":"WARNING","msg":"error"}"#, "warn");
    assert_level(r#" { "msg" : "x" , "severity" : "Critical" } "#, "critical");
    assert_level(r#"{"a":{"b":1},"lvl":"dbg"}"#, "debug");
    assert_level(r#"{"log":{"level":"fatal"}}"#, "fatal");
    assert_level(r#"{"log.level":"trace"}"#, "trace");
    assert_level(r#"{"msg":"the \"level\": \"fatal\" is not it","SeverityText":"inf"}"#, "info");
    assert_level(r#"{"names":["level"],"level":"error"}"#, "error");
    assert_level(r#"{"a":"{{{","level":"error"}"#, "error");
}

#[test]
fn respects_json_max_depth() {
    // The default maximum depth is 2. A level field that is nested deeper, or inside an array, is ignored. If
    // no other field qualifies, the first level keyword anywhere in the line decides.
    assert_level(r#"{"a":{"level":"warn"}}"#, "warn");
    assert_level(r#"{"a":{"b":{"level":"x"}},"level":"debug"}"#, "debug");
    assert_level(r#"{"a":{"b":{"level":"x","c":"fatal"}},"d":[{"level":"y"}]}"#, "fatal");
    let unlimited = Limits { log_level_from_json_max_depth: 0, ..Limits::default() };
    let line = br#"{"msg":"info","a":{"b":{"c":{"level":"warn"}}}}"#;
    assert_eq!(LevelDetector::new(&unlimited).detect_in_line(line), Level::Warn);
    assert_eq!(LevelDetector::new(&Limits::default()).detect_in_line(line), Level::Info);
}

#[test]
fn detects_logfmt_field() {
    assert_level(r#"ts=1 level=warn msg="an error occurred""#, "warn");
    assert_level(r#"level="DEBUG" x=1"#, "debug");
    assert_level(r#"msg="level=fatal is not it" level=info"#, "info");
    assert_level(r#"xlevel=fatal severity=error"#, "error");
    assert_level("msg=hello level=", "unknown");
    assert_level("caller=x.go level=notice msg=\"error\"", "error");
}

#[test]
fn detects_first_keyword() {
    assert_level("2026-01-02 03:04:05 [ERROR] disk full, info follows", "error");
    assert_level("INFO: no error found", "info");
    assert_level("Error: x", "error");
    assert_level("E0102 traces/warnings and errors, reinforced forward software", "unknown");
    assert_level("dinfo infos _info info_ 1info", "unknown");
    assert_level("<err>", "error");
    assert_level("GET /index.html 200", "unknown");
    assert_level("", "unknown");
    assert_level("warning", "warn");
    assert_level(&format!("{} fatal", "x ".repeat(500)), "fatal");
}

#[test]
fn detects_level_in_labels_and_metadata() {
    let detector = LevelDetector::new(&Limits::default());
    let detect = |pairs: &[(&str, &str)]| {
        detector.detect_in_metadata(Labels::from_pairs(pairs.iter().copied()).as_ref()).map(Level::as_str)
    };
    assert_eq!(detect(&[]), None);
    assert_eq!(detect(&[("trace_id", "error")]), None);
    assert_eq!(detect(&[("level", "Warning"), ("severity_number", "9")]), Some("warn"));
    assert_eq!(detect(&[("log_level", "ERR")]), Some("error"));
    assert_eq!(detect(&[("severity_number", "17")]), Some("error"));
    assert_eq!(detect(&[("severity_number", "0")]), Some("unknown"));
    assert_eq!(detect(&[("level", "loud")]), Some("unknown"));
    assert_eq!(detector.detect_in_labels(Labels::from_pairs([("lvl", "INFO")]).as_ref()), Some(Level::Info));
}

#[test]
fn uses_configured_field_names() {
    let limits = Limits { log_level_fields: vec!["prio".into()], ..Limits::default() };
    let detector = LevelDetector::new(&limits);
    assert_eq!(detector.detect_in_line(br#"{"level":"x","prio":"fatal"}"#), Level::Fatal);
    let none = LevelDetector::new(&Limits { log_level_fields: vec![], ..Limits::default() });
    assert_eq!(none.detect_in_line(b"level=fatal warn"), Level::Fatal);
    let many = (0..500).map(|i| format!("field_{i}")).chain(["prio".into()]).collect();
    let many = LevelDetector::new(&Limits { log_level_fields: many, ..Limits::default() });
    assert_eq!(many.detect_in_line(b"prio=fatal"), Level::Fatal);
}
