//! How a log has traveled changes neither the status, nor the cause, nor its rank.

use serde_json::json;
use skald_model::{Labels, LabelsRef};
use skald_records::{Joiner, Scope};

use super::{jobs, recording};
use crate::{Evidence, Line};

const RECORDINGS: [&str; 8] =
    ["exception", "exception-plain", "hang", "hang-plain", "kill", "nan", "restart", "success"];

type Wrap = fn(&str) -> String;

const SHIPPERS: [(&str, Wrap); 12] = [
    ("Fluent Bit", |line| json!({ "log": line }).to_string()),
    ("Fluent Bit's key_value", |line| format!("log=\"{line}\"")),
    ("Fluentd", |line| format!("message={}", json!(line))),
    ("Docker", |line| json!({ "log": format!("{line}\n"), "stream": "stderr" }).to_string()),
    ("Docker within Vector", |line| {
        json!({ "host": "node1", "message": json!({ "log": line }).to_string() }).to_string()
    }),
    ("Promtail's pack", |line| json!({ "_entry": line, "pod": "train-0" }).to_string()),
    ("the journal", |line| json!({ "MESSAGE": line, "PRIORITY": "6" }).to_string()),
    ("containerd", |line| format!("2027-01-02T07:50:07.295593112Z stderr F {line}")),
    ("rsyslog", |line| format!("2027-01-02T07:50:07.295593+00:00 node1 train: {line}")),
    ("rsyslog's traditional format", |line| format!("Jan  2 07:50:07 node1 train[71]: {line}")),
    ("RFC 5424", |line| format!("<14>1 2027-01-02T07:50:07Z node1 train 71 - - {line}")),
    ("Filebeat", |line| json!({ "message": line, "log": { "offset": 7 } }).to_string()),
];

fn answer(lines: Vec<Line>) -> String {
    let evidence = Evidence::from_lines(lines);
    let run = evidence.diagnose(i64::MAX).to_run(&evidence);
    format!("{} {:?} {}", run.status, run.category, run.cause)
}

fn rewrite(line: &Line, text: &str) -> Line {
    let mut blank = Line { time: line.time, source: line.source.clone(), ..Line::default() };
    blank.origin.host.clone_from(&line.origin.host);
    blank.with_entry(text.as_bytes(), LabelsRef::EMPTY)
}

fn all_jobs() -> impl Iterator<Item = Vec<Line>> {
    let recorded = RECORDINGS.map(|name| recording(name).0);
    let jobs = jobs::cases().map(|(_, files)| jobs::lines(&files)).chain(recorded);
    jobs.map(|lines| lines.iter().map(|line| rewrite(line, line.stored())).collect())
}

#[test]
fn shippers_change_no_diagnosis() {
    let mut wrong = Vec::new();
    for lines in all_jobs() {
        let expected = answer(lines.clone());
        for (name, wrap) in SHIPPERS {
            let actual = answer(lines.iter().map(|line| rewrite(line, &wrap(line.stored()))).collect());
            if actual != expected {
                wrong.push(format!("{name}: {actual} instead of {expected}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn joining_changes_no_diagnosis() {
    for lines in all_jobs() {
        let mut groups = Vec::new();
        for file in lines.chunk_by(|a, b| a.source == b.source) {
            let mut joiner = Joiner::new(Scope::Record, 1 << 20);
            for line in file {
                if !joiner.push(line.stored().as_bytes(), || line, &mut groups) {
                    groups.push(vec![line]);
                }
            }
            joiner.close_while(|_| true, &mut groups);
        }

        let joined = groups.iter().map(|group| {
            rewrite(group[0], &Vec::from_iter(group.iter().map(|line| line.stored())).join("\n"))
        });
        assert_eq!(answer(joined.collect()), answer(lines.clone()));
    }
}

#[test]
fn libraries_change_no_diagnosis() {
    let expected = "failed Some(Code) RuntimeError: bad batch (after KeyError: 'label')";
    let mut wrong = Vec::new();
    for sample in include_str!("../../../../core/records/src/tests/libraries.txt").split("\n=== ").skip(1) {
        let (name, text) = sample.split_once('\n').unwrap();
        let actual = answer(text.lines().map(|text| rewrite(&Line::default(), text)).collect());
        // This library leaves the cause out.
        let expected =
            if name == "ecs-logging" { "failed Some(Unknown) RuntimeError: bad batch" } else { expected };
        if actual != expected {
            wrong.push(format!("{name}: {actual}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn reads_the_exception_in_attributes() {
    let attributes = Labels::from_pairs([("exception_message", "'label'"), ("exception_type", "KeyError")]);
    let line = Line::default().with_entry(b"Training failed", attributes.as_ref());
    assert_eq!(answer(vec![line]), "failed Some(Code) KeyError: 'label'");
}

#[test]
fn another_writer_is_no_part_of_the_cause() {
    let lines = [
        "app[1]: thread 'main' panicked at src/main.rs:2:5:",
        "cron[5]: session opened",
        "app[1]: disk full",
    ];
    let answer =
        answer(lines.map(|text| rewrite(&Line::default(), &format!("Jan  2 08:00:05 n1 {text}"))).into());
    assert!(answer.ends_with("2:5: disk full"), "{answer}");
}
