//! Tests of joining and reading whole records.

use proptest::prelude::*;
use serde_json::json;
use skald_model::LabelsRef;

use crate::access::Request;
use crate::level::Level;
use crate::line_time::{self, DateOrder};
use crate::{Joiner, Record, Scope};

const TRACES: &str = include_str!("tests/traces.txt");
const LIBRARIES: &str = include_str!("tests/libraries.txt");
const MAX_RECORD_BYTES: usize = 8192;

/// Returns the heading and the text of each sample.
fn samples(file: &str) -> impl Iterator<Item = (&str, &str)> {
    file.split("\n=== ").skip(1).map(|sample| sample.trim_end().split_once('\n').unwrap())
}

fn read(text: &str) -> Record {
    Record::read(text, LabelsRef::EMPTY)
}

fn group(lines: &[impl AsRef<str>]) -> Vec<Vec<usize>> {
    let mut joiner = Joiner::new(Scope::Record, MAX_RECORD_BYTES);
    let mut groups = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        if !joiner.push(line.as_ref().as_bytes(), || index, &mut groups) {
            groups.push(vec![index]);
        }
    }
    joiner.close_while(|_| true, &mut groups);
    groups.sort();
    groups
}

fn join(text: &str) -> Vec<String> {
    let lines: Vec<_> = text.lines().collect();
    group(&lines)
        .iter()
        .map(|group| Vec::from_iter(group.iter().map(|index| lines[*index])).join("\n"))
        .collect()
}

fn map_lines(text: &str, wrap: impl Fn(&str) -> String) -> String {
    Vec::from_iter(text.lines().map(wrap)).join("\n")
}

#[test]
fn a_trace_is_one_record_with_one_signature_in_any_envelope() {
    let wrappers: [fn(&str) -> String; 8] = [
        str::to_owned,
        |line| line.replace("71", "40912"),
        |line| format!("[rank3]: {line}"),
        |line| format!("nid001234 3: {line}"),
        |line| format!("web-1  | {line}"),
        |line| format!("Jan  2 03:04:05 node1 app[9]: {}", line.replace('\t', "#011")),
        |line| json!({ "log": line }).to_string(),
        |line| format!("message={}", json!(line)),
    ];
    for (signature, trace) in samples(TRACES) {
        for wrap in wrappers {
            let records = ["step 1", trace, trace, "step 2", "INFO done"].map(|text| map_lines(text, wrap));
            assert_eq!(join(&records.join("\n")), records);
            assert_eq!(read(&records[1]).signature(), signature, "{}", records[1]);
            assert!(read(&records[1]).level.is_error());
        }
    }
}

#[test]
fn rows_without_a_time_and_a_level_continue_a_record() {
    for (first, rest, is_continued) in [
        ("ERROR no answer", "from the database", true),
        ("[6] ERROR Shop.Orders - failed", "System.Exception: no answer\n   at Shop.Orders.Save()", true),
        ("ERROR no view at C:\resources", "#0 {main}", true),
        ("WARN failed", "2027-01-02 03:04:06 INFO 71 --- [main] shop.Report :", false),
        ("INFO 71 --- [main] shop.Report :", "\nError starting the context", true),
        (
            "ERROR: cannot load",
            "/app/cart.js:3\nconst a\nSyntaxError: bad\n    at load (/app/a.js:1:2)",
            true,
        ),
        ("INFO cloning:", "fatal: no such repository", false),
        ("ERROR cache miss", "Error: no answer", true),
        ("ERROR cache miss", "Next batch\nError: no space left", false),
        ("ERROR no answer", "TypeError: a\n    at f (/a.js:1:2)\nError: b\n    at g (/a.js:3:4)", false),
        ("ERROR no answer", "TypeError: a\n    at f (/a.js:1:2)\nTypeError: a\n    at f (/a.js:1:2)", true),
        ("INFO loading", "Error: no such file", false),
        ("WARNING slow disk", "Saving the model", false),
        ("ERROR no answer", "step=7 loss=0.4", false),
        ("ERROR no answer", "Killed", false),
        ("ERROR no answer", "WARNING:root:trying again", false),
        ("INFO settings:", "Traceback (most recent call last):", false),
    ] {
        let text = format!("2027-01-02 03:04:05 {first}\n{rest}");
        assert_eq!(join(&text).len() == 1, is_continued, "{text}");
    }
}

#[test]
fn indented_rows_of_a_later_line_continue_no_error() {
    assert_eq!(
        join("ERROR no route\n  to gpu7\nsettings\n  lr 3"),
        ["ERROR no route\n  to gpu7", "settings", "  lr 3"]
    );
}

#[test]
fn reads_quoted_and_mixed_tracebacks() {
    let start = "Traceback (most recent call last):";
    let frame = "  File \"a.py\", line 1, in f";
    for (rows, expected) in [
        (
            vec![start, frame, "RayTaskError: ray::run()", frame, "KeyError: 1"],
            vec!["RayTaskError: ray::run()", "KeyError: 1"],
        ),
        (
            vec![start, start, frame, "KeyError: 1", "    go()", "OSError: 2"],
            vec!["KeyError: 1", "OSError: 2"],
        ),
        (vec![start, start, frame, "KeyErrorKeyError: : 1"], vec!["KeyError: 1"]),
        (
            vec![start, start, frame, "KeyError^^^", frame, "KeyError: ^^1", "KeyError: 1"],
            vec!["KeyError: 1"],
        ),
    ] {
        let exceptions = read(&rows.join("\n")).exceptions;
        let titles =
            exceptions.iter().map(|exception| format!("{}: {}", exception.kind, exception.whole_message()));
        assert_eq!(Vec::from_iter(titles), expected);
    }
}

#[test]
fn learns_an_unknown_header() {
    let trace = "<7> ~ oops: Traceback (most recent call last):\n<8> ~   File \"a.py\", line 1, in f\n<9> ~ KeyError: 3";
    assert_eq!(join(&format!("{trace}\n<10> ~ next")), [trace, "<10> ~ next"]);
    assert_eq!(read(trace).signature(), "KeyError in f (a.py)");
}

#[test]
fn reads_what_libraries_write() {
    for (name, text) in samples(LIBRARIES) {
        let records: Vec<_> = join(text).iter().map(|text| read(text)).collect();
        let [step, crash] = &records[..] else { panic!("{name}: {records:#?}") };
        let message = if name == "rich-uncaught" { "RuntimeError: bad batch" } else { "Training failed" };
        let signature = if name == "ecs-logging" {
            "RuntimeError: bad batch in step (train.py)"
        } else {
            "KeyError in label (train.py)"
        };
        assert_eq!(
            [&step.message, &crash.message, &crash.signature()],
            ["step=1 loss=2.5", message, signature],
            "{name}"
        );
        assert_eq!(crash.level, Level::Error, "{name}");
    }
}

#[test]
fn detects_the_level_within_envelopes_and_below_the_first_row() {
    for line in [
        r#"message="KeyError: 3""#,
        r#"{"log":"{\"msg\":\"no\",\"level\":\"error\"}"}"#,
        "event='no' level='error'",
        "Bad request to the shop\nTraceback (most recent call last):",
    ] {
        assert_eq!(Level::in_line(line.as_bytes()), Level::Error, "{line}");
    }
}

#[test]
fn finds_the_times_of_the_journal_java_and_mongodb() {
    for line in [
        r#"{"__REALTIME_TIMESTAMP":"1772377200000000","MESSAGE":"a"}"#,
        "Mar 01, 2026 3:00:00 PM shop.Cart save",
        r#"{"t":{"$date":"2026-03-01T15:00:00.000+00:00"},"s":"I"}"#,
        r#"{"log":"01.03.2026 15:00:00 a"}"#,
    ] {
        assert_eq!(
            read(line).time.unwrap().resolve(&chrono::Utc, 0),
            line_time::parse(b"2026-03-01 15:00"),
            "{line}"
        );
    }
}

#[test]
fn a_file_has_one_order_of_dates() {
    for (dates, order, is_guess) in [
        ("30/06/2025 01/07/2025", DateOrder::Day, false),
        ("10/03/2025 11/03/2025", DateOrder::Day, true),
        ("10/03/2025", DateOrder::Month, true),
        ("30/06/25", DateOrder::Day, true),
        ("25/06/14 25/06/15", DateOrder::Year, true),
    ] {
        let times =
            dates.split(' ').map(|date| line_time::find(format!("{date} 10:00:00").as_bytes()).unwrap());
        let inference = DateOrder::infer(times, line_time::parse(b"2026-01-01").unwrap());
        assert_eq!((inference.order, inference.is_guess), (order, is_guess), "{dates}");
    }
}

/// The browser tests check the same lines against searches and the web UI.
#[test]
fn reads_the_fields_in_the_text() {
    let mut rows = include_str!("tests/text_fields.txt").lines().filter(|row| !row.starts_with('#'));
    while let Some(line) = rows.next() {
        let line = line.replace('␛', "\x1b");
        let fields = crate::text_fields::read(line.as_bytes());
        let found = fields.map(|(name, value)| format!(" {name}={}", String::from_utf8_lossy(value)));
        assert_eq!(format!(">{}", String::from_iter(found)), rows.next().unwrap(), "{line}");

        let wrapped = json!({ "log": line }).to_string();
        let [bare, wrapped] =
            [&line, &wrapped].map(|line| Some(Vec::from_iter(Request::parse(line.as_bytes())?.fields())));
        assert!(bare == wrapped || line.contains(r#"?q=""#), "{line}");
    }
}

/// Quadratic work on these would take hours, and unbounded recursion would overflow the stack.
#[test]
fn survives_repetition() {
    for unit in [
        "[a]",
        "0: ",
        "{\"log\":",
        "log=\"",
        "a=\" ",
        "\\",
        "] \"",
        "\tat a.b(c)\n",
        "Caused by: a.B\n",
        "KeyError: 1\n",
        "\r1",
        "a.",
    ] {
        let text = unit.repeat((256 << 10) / unit.len());
        assert!(read(&text).signature().len() < MAX_RECORD_BYTES);
        assert!(crate::text_fields::read(text.as_bytes()).count() <= 256);
        assert_eq!(join(&text).join("\n"), text.trim_end_matches('\n'));
    }
}

#[test]
fn each_writer_has_its_own_records() {
    let lines = ["Traceback (most recent call last):", "  File \"a.py\", line 1, in f", "KeyError: 1"];
    for prefixes in [
        ["Jan  2 08:00:05 n1 app:", "Jan  2 08:00:05 n2 app:"],
        ["Jan  2 08:00:05 n1 app[1]:", "Jan  2 08:00:05 n1 app[2]:"],
        ["<14>1 2027-01-02T08:00:05Z n1 app 1 - -", "<14>1 2027-01-02T08:00:05Z n1 app 2 - -"],
        ["2027-01-02T08:00:05.1Z stdout F", "2027-01-02T08:00:05.1Z stderr F"],
    ] {
        let mixed = lines.map(|line| prefixes.map(|prefix| format!("{prefix} {line}")));
        assert_eq!(group(mixed.as_flattened()), [[0, 2, 4], [1, 3, 5]], "{prefixes:?}");
    }
}

#[test]
fn a_trace_may_have_its_rank_only_on_the_first_line() {
    let [first, second] = [0, 1].map(|rank| {
        format!("[rank{rank}]:[E401 07:37:04.815635604 group.cpp:12] CUDA error\nFor debugging consider a break\n\nframe #0: clone + 0x43")
    });
    assert_eq!(join(&format!("WARNING slow\n{first}\n\n{second}")), ["WARNING slow", &first, "", &second]);
}

/// Lines of the samples that are cut and glued together at random.
fn garbled_lines() -> impl Strategy<Value = Vec<String>> {
    let known: Vec<_> = TRACES.lines().chain(LIBRARIES.lines()).collect();
    let piece = (
        prop::sample::select(known),
        0..200usize,
        r#"(|||\[rank[01]\]: | 1: |\r|█|\x1b\[1m|log="|\PC{1,3})"#,
    )
        .prop_map(|(line, len, glue)| glue + &line[..line.floor_char_boundary(len)]);
    prop::collection::vec(prop::collection::vec(piece, 1..3).prop_map(|pieces| pieces.concat()), 0..40)
}

proptest! {
    #[test]
    fn any_line_is_in_exactly_one_record(lines in garbled_lines()) {
        let mut indexes = group(&lines).concat();
        indexes.sort_unstable();
        prop_assert_eq!(indexes, Vec::from_iter(0..lines.len()));
        for text in join(&lines.join("\n")).iter().chain([&lines.join("\n")]) {
            prop_assert!(read(text).signature().len() < MAX_RECORD_BYTES);
        }
    }

    #[test]
    fn interleaving_ranks_changes_no_record(turns in prop::collection::vec(0..12usize, 0..200)) {
        let traces = samples(TRACES).enumerate().map(|(rank, (_, trace))| map_lines(trace, |line| format!("[rank{rank}]: {line}")));
        let mut expected: Vec<_> = traces.collect();
        let mut queues: Vec<_> = expected.iter().map(|trace| trace.lines()).collect();
        let mut lines: Vec<_> = turns.iter().filter_map(|rank| queues[*rank].next()).collect();
        lines.extend(queues.into_iter().flatten());

        let mut records = join(&lines.join("\n"));
        records.sort();
        expected.sort();
        prop_assert_eq!(records, expected);
    }
}

#[test]
fn json_without_a_message_is_told_by_its_keys() {
    assert_eq!(
        Record::read(r#"{"path":"/a","status":503}"#, LabelsRef::EMPTY).signature(),
        "path=… status=…"
    );
}

#[test]
fn signature_keeps_what_names_the_error() {
    let wrappers = "failed to update the account: ".repeat(5);
    for pair in [
        [
            &*format!("{wrappers}desc = context canceled"),
            &format!("{wrappers}desc = certificate has expired"),
        ],
        ["Request failed; client went away", "Request failed; disk 7 is on fire"],
        ["ERROR upstream answered with status 503", "ERROR upstream answered with status 404"],
        [r#"{"msg":"task failed","exitCode":2}"#, r#"{"msg":"task failed","exitCode":137}"#],
        [
            "error: deadlock detected\n    at Parser.parse (/app/node_modules/pg/parser.js:2:9)",
            "error: column \"total\" does not exist\n    at Parser.parse (/app/node_modules/pg/parser.js:2:9)",
        ],
        [
            &format!("{wrappers}No instances available for ts-basic-service] with root cause"),
            &format!("{wrappers}No instances available for ts-payment-service] with root cause"),
        ],
        [
            r#"cannot patch {"a":1} of the pod: not found"#,
            r#"cannot patch {"a":1} of the pod: access denied"#,
        ],
        ["fail: Shop.Orders[0]\n      Ledger is corrupt", "fail: Shop.Orders[0]\n      Queue is full"],
        [
            "Jan 04, 2027 1:56:16 PM A main\nSEVERE: no ledger",
            "Jan 04, 2027 1:56:16 PM A main\nSEVERE: no queue",
        ],
        ["Error: Cannot find module 'pg'", "Error: Cannot find module 'stripe'"],
        ["ERROR S3UploadFailed", "ERROR OAuth2TokenExpired"],
        ["Command '['git', 'pull']' failed", "Command '['tar', 'x']' failed"],
        ["refused (400, 'mapping_exception')", "refused (400, 'parse_exception')"],
        [
            r#"{"Level":"Error","MessageTemplate":"Disk full"}"#,
            r#"{"Level":"Error","MessageTemplate":"Card declined"}"#,
        ],
    ] {
        let [one, other] = pair.map(|line| read(line).signature());
        assert_ne!(one, other);
    }
}

#[test]
fn signature_leads_with_the_exception() {
    for (line, signature) in [
        ("10:00:00 ERROR a.b.Servlet#175 TraceID: 4bf92f3577b34da6 no route", "no route"),
        (
            "ERROR the servlet threw [nested: java.lang.IllegalStateException: no route",
            "IllegalStateException: no route",
        ),
    ] {
        assert_eq!(read(line).signature(), signature);
    }
}
