//! How a log has traveled changes neither the status, nor the cause, nor its rank.

use std::iter::repeat_n;

use proptest::prelude::*;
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

/// `!` stands for the frames of a traceback.
const TRACES: [&str; 9] = [
    "!KeyError: 'label'",
    "!AssertionError",
    "!RuntimeError: Connection closed by peer [10.0.0.7]:4410",
    "ERROR the step failed\n!torch.OutOfMemoryError: CUDA out of memory",
    "!OSError: No space left on device\n\nDuring handling of the above exception, another exception occurred:\n\n!RuntimeError: no file",
    "!DistBackendError: NCCL error, invalid usage\nncclInvalidUsage: This is a misuse\nLast error:\nDuplicate GPU detected",
    "terminate called after throwing an instance of 'c10::Error'\n  what():  CUDA error: unknown error\nframe #0: clone + 0x43",
    "Exception in thread \"main\" java.lang.IllegalStateException: closed\n\tat a.B.c(B.java:7)\nCaused by: java.io.IOException: Stale file handle\n\tat a.B.d(B.java:9)",
    "thread 'main' panicked at src/main.rs:2:5:\nno shards",
];

/// What tells the lines of the workers apart.
#[derive(Clone, Copy, Debug)]
enum Mark {
    Prefix,
    Rank,
    Pod,
}

fn entry(mark: Mark, worker: usize, text: &str) -> Line {
    let mut line = Line::default();
    let mut text = text.to_owned();
    match mark {
        Mark::Prefix => {
            text = Vec::from_iter(text.split('\n').map(|row| format!("[rank{worker}]: {row}"))).join("\n");
        }
        Mark::Rank => line.origin.rank = Some(worker as u32),
        Mark::Pod => line.origin.host = format!("fit-{worker}"),
    }
    line.with_entry(text.as_bytes(), LabelsRef::EMPTY)
}

proptest! {
    #[test]
    fn a_trace_has_one_diagnosis_whole_or_in_interleaved_lines(
        traces in prop::collection::vec(prop::sample::select(&TRACES[..]), 1..4),
        mark in prop::sample::select(&[Mark::Prefix, Mark::Rank, Mark::Pod][..]),
        turns in prop::collection::vec(0..3usize, 0..40),
    ) {
        let frames = "Traceback (most recent call last):\n  File \"t.py\", line 3, in <module>\n    main()\n";
        let traces = Vec::from_iter(traces.iter().map(|trace| trace.replace('!', frames)));
        let whole = traces.iter().enumerate().map(|(worker, trace)| entry(mark, worker, trace));

        // The traces begin in the same order, because the first crash is the cause.
        let mut queues = Vec::from_iter(traces.iter().map(|trace| trace.split('\n')));
        let openings = traces.iter().enumerate().flat_map(|(worker, trace)| repeat_n(worker, 1 + usize::from(trace.starts_with("ERROR"))));
        let turns = openings.chain(turns).chain((0..3).flat_map(|worker| repeat_n(worker, 20)));
        let lines = turns.filter_map(|worker| Some(entry(mark, worker, queues.get_mut(worker)?.next()?)));

        let [expected, actual] = [Vec::from_iter(whole), Vec::from_iter(lines)].map(|lines| {
            let evidence = Evidence::from_lines(lines);
            let diagnosis = evidence.diagnose(i64::MAX);
            let run = diagnosis.to_run(&evidence);
            json!([run.status, run.category, run.signature, run.next, diagnosis.findings])
        });
        prop_assert_eq!(&expected[0], "failed");
        prop_assert_eq!(actual, expected);
    }
}
