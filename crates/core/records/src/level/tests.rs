//! Tests for log level detection.

use proptest::prelude::*;
use skald_model::Labels;
use skald_model::limits::Behavior;

use super::*;

fn default_detector() -> LevelDetector {
    LevelDetector::new(&Limits::default())
}

fn strict_detector() -> LevelDetector {
    LevelDetector::new(&Limits { behavior: Behavior::LOKI, ..Limits::default() })
}

/// Returns the lines of `lines.txt` and their levels.
fn examples() -> Vec<(String, &'static str)> {
    let mut examples = vec![];
    let mut level = "";
    for line in include_str!("lines.txt").lines().filter(|line| !line.is_empty() && !line.starts_with("# ")) {
        if let Some(heading) = line.strip_prefix("== ") {
            level = heading;
        } else if line.starts_with("{\"") {
            examples.push((line.to_owned(), level));
        } else {
            let line =
                line.replace(r"\e", "\x1b").replace(r"\n", "\n").replace(r"\r", "\r").replace(r"\t", "\t");
            examples.push((line, level));
        }
    }
    examples
}

#[track_caller]
fn assert_levels(detector: &LevelDetector, examples: impl IntoIterator<Item = (String, &'static str)>) {
    let mismatches: Vec<String> = examples
        .into_iter()
        .filter_map(|(line, expected)| {
            let actual = detector.detect_in_line(line.as_bytes()).as_str();
            (actual != expected).then(|| format!("{actual} instead of {expected}: {line:?}"))
        })
        .collect();
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

fn metadata_level(detector: &LevelDetector, pairs: &[(&str, &str)]) -> Option<&'static str> {
    detector.detect_in_metadata(Labels::from_pairs(pairs.iter().copied()).as_ref()).map(Level::as_str)
}

#[test]
fn detects_levels_of_example_lines() {
    assert_levels(&default_detector(), examples());
}

#[test]
fn launcher_prefix_does_not_change_level() {
    let prefixes = ["[rank7]: ", " 12: ", "[1,7]<stderr>:", "(worker pid=77) ", "trainer-1  | "];
    // A syslog priority is valid only at the start of a line.
    let examples = examples().into_iter().filter(|(line, _)| !line.starts_with(['<', '\n', '\x1b']));
    let prefixed =
        examples.flat_map(|(line, level)| prefixes.map(|prefix| (format!("{prefix}{line}"), level)));
    assert_levels(&default_detector(), prefixed);
}

#[test]
fn runtime_prefix_does_not_hide_level() {
    let prefixes = ["2026-03-12T10:11:12.123456789Z stderr F ", "Mar 12 10:11:12 node app[77]: "];
    let examples = examples()
        .into_iter()
        .filter(|(line, level)| *level != "unknown" && !line.starts_with(['<', '\n', '\x1b']));
    let prefixed =
        examples.flat_map(|(line, level)| prefixes.map(|prefix| (format!("{prefix}{line}"), level)));
    assert_levels(&default_detector(), prefixed);
}

#[test]
fn searches_fields_but_not_text_beyond_header() {
    let padding = "x".repeat(5000);
    let examples = [
        (format!("data={padding} level=warn"), "warn"),
        (format!(r#"10:11:12 {{"data":"{padding}","level":"warn"}}"#), "warn"),
        (format!("{padding} ERROR x"), "unknown"),
        (String::new(), "unknown"),
    ];
    assert_levels(&default_detector(), examples);
}

#[test]
fn respects_json_max_depth() {
    let unlimited = Limits { log_level_from_json_max_depth: 0, ..Limits::default() };
    let line = br#"{"a":{"b":{"c":{"level":"warn"}}}}"#;
    assert_eq!(LevelDetector::new(&unlimited).detect_in_line(line), Level::Warn);
    assert_eq!(default_detector().detect_in_line(line), Level::Unknown);
}

#[test]
fn detects_level_in_labels_and_metadata() {
    let detector = default_detector();
    let detect = |pairs: &[(&str, &str)]| metadata_level(&detector, pairs);
    assert_eq!(detect(&[("trace_id", "error")]), None);
    assert_eq!(detect(&[("level", "Warning"), ("severity_number", "9")]), Some("info"));
    assert_eq!(detect(&[("level", "debug"), ("severity_text", "ERROR")]), Some("error"));
    assert_eq!(detect(&[("level", "debug"), ("severity_number", "0")]), Some("debug"));
    assert_eq!(detect(&[("level", "debug"), ("log_level", "ERR")]), Some("debug"));
    assert_eq!(detect(&[("log_level", "ERR")]), Some("error"));
    assert_eq!(detect(&[("level", "30"), ("levelname", "WARNING")]), Some("warn"));
    assert_eq!(detect(&[("severity_text", "SEVERE")]), Some("error"));
    assert_eq!(detect(&[("severity_text", "ERROR2")]), Some("error"));
    for name in ["crit", "alert", "emerg", "emergency"] {
        let labels = Labels::from_pairs([("level", name)]);
        assert_eq!(detector.detect_in_labels(labels.as_ref()), Some(Level::Critical));
    }
}

#[test]
fn skips_fields_that_hold_no_level() {
    let detector = default_detector();
    let detect = |pairs: &[(&str, &str)]| metadata_level(&detector, pairs);
    assert_eq!(detect(&[("severity_text", "SCHWERWIEGEND"), ("severity_number", "17")]), Some("error"));
    assert_eq!(detect(&[("level", "loud"), ("severity", "warn")]), Some("warn"));
    assert_eq!(detect(&[("level", "loud")]), None);
    assert_eq!(detect(&[("severity_number", "0")]), None);
    assert_eq!(detect(&[("severity_number", "x")]), None);
}

#[test]
fn uses_configured_field_names() {
    let with_fields =
        |log_level_fields| LevelDetector::new(&Limits { log_level_fields, ..Limits::default() });
    let line = br#"{"level":"info","prio":"fatal"}"#;
    assert_eq!(with_fields(vec!["prio".into()]).detect_in_line(line), Level::Fatal);
    assert_eq!(with_fields(vec![]).detect_in_line(line), Level::Unknown);
    let many = (0..500).map(|i| format!("field_{i}")).chain(["prio".into()]).collect();
    assert_eq!(with_fields(many).detect_in_line(b"prio=fatal"), Level::Fatal);
}

#[test]
fn strict_mode_takes_first_keyword() {
    let examples = [
        ("I0312 10:11:12.123456 1 a.go:9] going on after error in cache", "error"),
        ("E0312 10:11:12.123456 1 a.go:9] cannot list pods", "unknown"),
        ("infos criticals [Warn] error", "warn"),
        ("an error occurred level=wrn", "warn"),
        ("level=notice msg=\"error\"", "error"),
        (r#"{"msg":"error","level":"dbg"}"#, "debug"),
        (r#"{"level":50}"#, "unknown"),
    ];
    assert_levels(&strict_detector(), examples.map(|(line, level)| (line.to_owned(), level)));
}

#[test]
fn strict_mode_stops_at_first_source() {
    let detector = strict_detector();
    let foreign = [("severity_text", "SEVERE"), ("severity_number", "17")];
    assert_eq!(metadata_level(&detector, &foreign), Some("unknown"));
    assert_eq!(metadata_level(&detector, &[("severity_number", "17")]), Some("error"));
    assert_eq!(metadata_level(&detector, &[("severity_number", "0")]), Some("unknown"));
    assert_eq!(metadata_level(&detector, &[("levelname", "ERROR")]), None);
}

#[test]
fn accepts_any_fragment_of_a_line() {
    let detectors = [default_detector(), strict_detector()];
    for (line, _) in examples() {
        for cut in 0..=line.len() {
            let (start, end) = line.as_bytes().split_at(cut);
            for detector in &detectors {
                detector.detect_in_line(start);
                detector.detect_in_line(end);
            }
        }
    }
}

#[test]
fn message_never_overrides_own_level() {
    let detector = default_detector();
    let headers = vec!["I0312 10:11:12.123456 1 a.go:9] ", "10:11:12 INFO ", "[info] ", "level=info "];
    let message = r#"(ERROR|error:|level=fatal|\{"level":"warn"\}|ValueError:|\x1b\[31m|[ -~]| ){0,40}"#;
    proptest!(|(header in prop::sample::select(headers), message in message)| {
        prop_assert_eq!(detector.detect_in_line(format!("{header}x {message}").as_bytes()), Level::Info);
    });
}
