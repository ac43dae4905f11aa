use chrono::FixedOffset;
use proptest::prelude::*;
use skald_model::rfc3339;

use super::*;

/// 2026-01-15T01:00:00Z, a Thursday.
const BASE: Timestamp = 1_768_438_800 * SECOND;
const HALF: Timestamp = BASE + SECOND / 2;

fn find_utc(line: &str) -> Option<Timestamp> {
    find(line.as_bytes())?.resolve(&Utc, BASE)
}

#[test]
fn parses_whole_values() {
    for (text, expected) in [
        ("2026-01-15T01:00:00Z", BASE),
        (" 2026-01-15t01:00:00.5z\n", HALF),
        ("2026-01-15T01:00:00", BASE),
        ("2026-01-15 01:00:00,500", HALF),
        ("2026-01-15T02:00:00.5+0100", HALF),
        ("2026-01-15 02:00:00+01", BASE),
        ("2026-01-14 19:30:00 -05:30", BASE),
        ("2026-01-15 02:00:00.5 +0100 CET", HALF),
        ("2026-01-15 01:00:00 UTC", BASE),
        ("2026/01/15 01:00", BASE),
        ("2026/1/14 11:00:00 PM", BASE - 7200 * SECOND),
        ("2026-01-15", BASE - 3600 * SECOND),
        ("2026-01-15T00:59:60Z", BASE - SECOND),
        ("20260115T010000Z", BASE),
        ("Thu, 15 Jan 2026 01:00:00 GMT", BASE),
        ("14 Jan 2026 20:00:00 EST", BASE),
        ("15/Jan/2026:02:00:00 +0100", BASE),
        ("Thu Jan 15 01:00:00 UTC 2026", BASE),
        ("1768438800", BASE),
        ("1768438800.000000001999", BASE + 1),
        ("1768438800500", HALF),
        ("1768438800500.25", HALF + 250_000),
        ("1768438800500000", HALF),
        ("1768438800000000001", BASE + 1),
        ("1.7684388005e+09", HALF),
        ("1.7684388005E12", HALF),
        ("0", 0),
        ("-1.5", -3 * SECOND / 2),
    ] {
        assert_eq!(parse(text.as_bytes()), Some(expected), "{text}");
    }
}

#[test]
fn rejects_invalid_values() {
    for text in [
        "",
        "noon",
        "-",
        "2026-02-29",
        "2026-01/15",
        "2026-01-15T24:00:00Z",
        "2026-01-15T01:00:00Zx",
        "2026-01-15T01:00:00+25:00",
        "2026-01-15 01:00:00 XYZ",
        "9999-01-01",
        "Jan 15 01:00:00",
        "99999999999",
        "1e99",
    ] {
        assert_eq!(parse(text.as_bytes()), None, "{text}");
    }
}

#[test]
fn finds_timestamps_of_common_formats() {
    for line in [
        "2026-01-15 01:00:00,500 - train - INFO - started",
        "\u{feff}2026-01-15 01:00:00.500 | INFO     | main:run:12 - started",
        "\x1b[32m2026-01-15 01:00:00.500\x1b[0m | INFO",
        "[2026-01-15T02:00:00.500+0100] {taskinstance.py:1} INFO - started",
        "[2026-01-15, 01:00:00.5 UTC] {taskinstance.py:1} INFO - started",
        "2026-01-15T01:00:00.500000000Z stdout F 2020-01-01 00:00:00 started",
        "2026/01/15 01:00:00.5 -12 degrees",
        "INFO 2026-01-15 01:00:00,500 started",
        "WARNING:root:2026-01-15 01:00:00,500 started",
        "[main thread] 2026-01-15 01:00:00,500 started",
        " 12: 2026-01-15 01:00:00,500 started",
        "worker  | 2026-01-15 01:00:00,500 started",
        "I0115 01:00:00.500000       1 main.go:12] started",
        "[rank3]:E20260115 01:00:00.500000 failed",
        "01/15/2026 01:00:00.5 - INFO - __main__ - started",
        "15/01/2026 01:00:00.5 started",
        "[01/15/26 01:00:00.5] started",
        "26/01/15 01:00:00.5 INFO SparkContext: started",
        "INFO 01-15 01:00:00.5 engine.py:72] started",
        "[01/15 01:00:00.5 d2.engine]: started",
        "01/15 01:00:00.5 - mmengine - INFO - started",
        "<13>Jan 15 01:00:00.5 host sshd[1]: started",
        "<13>1 2026-01-15T01:00:00.5Z host app - - started",
        "[Thu Jan 15 01:00:00.500000 2026] [core:error] failed",
        r#"10.0.0.1 - frank [15/Jan/2026:02:00:00.5 +0100] "GET / HTTP/1.1" 200 12"#,
        "1768438800.500 12 10.0.0.1 TCP_MISS/200",
        r#"{"level":"info","ts":1768438800.5,"msg":"started"}"#,
        r#"{"job": {"time": "2020-01-01T00:00:00Z"}, "t": 3, "@timestamp": "2026-01-15T01:00:00.5Z"}"#,
        r#"0: :::MLLOG {"namespace": "", "time_ms": 1768438800500, "key": "init_start"}"#,
        r#"level=info msg="retry time=1600000000" time="2026-01-15 01:00:00.5" a=b"#,
        "ts=2026-01-15T01:00:00.5Z caller=main.go:12",
    ] {
        assert_eq!(find_utc(line), Some(HALF), "{line}");
    }
}

#[test]
fn ignores_other_numbers_and_dates() {
    for line in [
        "",
        "1768438800 bytes written",
        "2026-01-15 was a good day",
        "epoch 1: 50%|#####     | 10/20 [03:10<04:02, 9.80it/s]",
        "12/25 [00:01<00:02, 9.80it/s]",
        "12/25 00:00:01",
        "[12/25 00:00:01] loss 0.3",
        "12/25 00:00:01 remaining",
        "1-5 00:00:01",
        "10-12 03:10",
        "certificate expires [01/15/2026 01:00:00]",
        "certificate expires 2026-01-15 01:00:00",
        "Built: Thu Jan 15 01:00:00 2026",
        "-- Logs begin at Thu 2026-01-15 01:00:00 UTC. --",
        "    2026-01-15 01:00:00",
        "/runs/2026-01-15_01:00:00/model.pt",
        "START=2026-01-15T01:00:00Z",
        "step=3 time=0.25 start_time=1768438800",
        "time=1768438800ns",
        r#"{"created":"2026-01-15T01:00:00Z","id":1768438800}"#,
        "12026-01-15 01:00:00",
        "2026-13-15 01:00:00",
    ] {
        assert_eq!(find_utc(line), None, "{line}");
    }
}

#[test]
fn infers_latest_year_that_is_not_in_future() {
    let resolve = |line| find_utc(line).map(rfc3339::format).unwrap();
    assert_eq!(resolve("Dec 31 23:00:00 host"), "2025-12-31T23:00:00Z");
    assert_eq!(resolve("Jan 16 01:00:00 host"), "2026-01-16T01:00:00Z");
    assert_eq!(resolve("Feb  4 01:00:00 host"), "2025-02-04T01:00:00Z");
    assert_eq!(resolve("INFO 12-25 21:20:04 a.py:1]"), "2025-12-25T21:20:04Z");
    assert_eq!(resolve("I0229 01:00:00.000000 1"), "2024-02-29T01:00:00Z");
}

#[test]
fn applies_zone_only_if_text_has_none() {
    let zone = FixedOffset::east_opt(3600).unwrap();
    for (line, has_zone) in [("2026-01-15 02:00:00 a", false), ("2026-01-15 01:00:00Z a", true)] {
        let time = find(line.as_bytes()).unwrap();
        assert_eq!((time.has_zone(), time.resolve(&zone, 0)), (has_zone, Some(BASE)), "{line}");
    }
}

proptest! {
    #[test]
    fn agrees_with_strict_parser(timestamp in any::<i64>()) {
        let text = rfc3339::format(timestamp);
        prop_assert_eq!(parse(text.as_bytes()), Some(timestamp));
        prop_assert_eq!(find_utc(&format!("{text} message")), Some(timestamp));
    }

    #[test]
    fn never_panics(text in r#"(2026-01-15|Jan |I0115| 01:00|time|\x1b\[|[0-9]{1,12}|[-+:=.,eTZ"{}\\\[ é]){0,12}"#) {
        parse(text.as_bytes());
        find_utc(&text);
    }
}
