use std::ffi::OsStr;

use clap::Parser as _;
use skald_model::Timestamp;
use skald_model::time::SECOND;

use super::reader::Source;
use super::*;

const NOW: Timestamp = 1_768_438_800 * SECOND;

fn flags(arguments: &[&str]) -> InputFlags {
    #[derive(clap::Parser)]
    struct Command {
        #[command(flatten)]
        flags: InputFlags,
    }
    Command::parse_from([&["push"], arguments].concat()).flags
}

fn parser(arguments: &[&str]) -> Parser {
    Parser::new(flags(arguments), ServerLimits::default(), Reporter::new(true))
}

fn add_file(parser: &mut Parser, path: &str, text: &str) {
    parser.handle(Event::Start(Source { path: Some(path.into()), ..Source::default() }), NOW);
    parser.handle(Event::Data(text.into()), NOW);
    parser.end_source(NOW);
}

#[test]
fn labels_come_from_flags_and_path() {
    let labels = |arguments: &[&str], path: Option<&[u8]>| {
        flags(arguments).labels(path.map(|path| Path::new(OsStr::from_bytes(path)))).to_string()
    };
    assert_eq!(labels(&["-l", "b=x=y", "-l", "a=1"], None), r#"{a="1", b="x=y"}"#);
    assert_eq!(labels(&[], Some(b"/a\xff")), r#"{filename="/a\\xff", job="skald-push"}"#);
    assert_eq!(labels(&["-l", "filename=b"], Some(b"/a")), r#"{filename="b"}"#);
    assert_eq!(labels(&["-f", "jsonl"], Some(b"/a")), "{}");
    assert!(parse_name_value("novalue").is_err());
}

#[test]
fn separates_equal_lines_of_files_only_within_one_stream() {
    for (arguments, expected) in [(&[][..], [NOW, NOW]), (&["-l", "filename=x"], [NOW, NOW + 1])] {
        let mut parser = parser(arguments);
        for path in ["/a", "/b"] {
            add_file(&mut parser, path, "2026-01-15T01:00:00Z retrying");
        }
        assert_eq!(parser.entries.iter().map(|entry| entry.timestamp).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn live_pipe_releases_lines_and_progress_while_open() {
    let mut parser = parser(&[]);
    parser.handle(Event::Start(Source { may_be_live: true, ..Source::default() }), NOW);
    parser.handle(Event::Data("start\n\r1%\r2%".into()), NOW);
    let mut released = Vec::new();
    while let Some(deadline) = parser.deadline() {
        parser.handle_idle(deadline);
        released.extend(parser.entries.drain(..).map(|entry| ((entry.timestamp - NOW) / SECOND, entry.line)));
    }
    assert_eq!(released, [(0, "start".into()), (10, "\r1%".into()), (20, "\r2%".to_owned())]);
}

#[test]
fn invalid_json_record_affects_only_itself() {
    let mut parser = parser(&["-f", "jsonl", "-l", "app=x"]);
    parser.max_line_bytes = 4;
    add_file(&mut parser, "/a", "nonsense\n\n{\"line\":\"aaaaaaaa\",\"timestamp\":1}");
    let entries: Vec<_> = parser.entries.iter().map(|entry| (entry.timestamp, entry.line.as_str())).collect();
    assert_eq!((entries, parser.invalid_lines), (vec![(SECOND, "aaaa"), (SECOND + 1, "aaaa")], 1));
}

#[test]
fn joins_traces_only_on_request() {
    let trace = "ERROR failed\njava.io.IOException\n\tat a.B.c(B.java:1)";
    for (arguments, expected) in [(&[][..], trace.lines().collect()), (&["--join-traces"], vec![trace])] {
        let mut parser = parser(arguments);
        add_file(&mut parser, "/a", trace);
        assert_eq!(Vec::from_iter(parser.entries.iter().map(|entry| &entry.line)), expected);
    }
}

#[test]
fn a_later_date_decides_the_order_of_a_file() {
    let mut parser = parser(&["--timestamps", "line", "--timezone", "UTC"]);
    add_file(&mut parser, "/a", "12/03/2025 10:00:00 a\n13/03/2025 10:00:00 b");
    assert_eq!(parser.entries[1].timestamp - parser.entries[0].timestamp, 86_400 * SECOND);
    assert!(parser.guesses.is_empty());

    add_file(&mut parser, "/b", "12/03/2025 10:00:00 a");
    assert!(parser.guesses.keys().eq([&timestamps::Guess::MonthFirst]));
}

#[test]
fn does_not_split_a_state_report() {
    let report = serde_json::json!({"id": "7", "state": "failed", "message": "x".repeat(3000)}).to_string();
    let record = serde_json::json!({"line": report, "labels": {"stream": "run_state"}}).to_string();
    let mut limits = ServerLimits::default();
    limits.max_line_bytes = 2048;

    for (arguments, text) in [(["-l", "stream=run_state"], &report), (["-f", "jsonl"], &record)] {
        let mut parser = Parser::new(flags(&arguments), limits, Reporter::new(true));
        add_file(&mut parser, "/a", text);
        assert_eq!(Vec::from_iter(parser.entries.iter().map(|entry| &entry.line)), [&report]);
    }
}
