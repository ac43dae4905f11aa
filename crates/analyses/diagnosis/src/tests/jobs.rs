//! Runs the cases of `jobs.txt`.

use std::sync::Arc;

use proptest::prelude::*;
use skald_model::LabelsRef;

use crate::paths::RunFile;
use crate::{Evidence, Line, Run};

/// Returns the expectation and the files of each case.
pub(super) fn cases() -> impl Iterator<Item = (&'static str, Vec<&'static str>)> {
    include_str!("jobs.txt").split("\n=== ").skip(1).map(|case| {
        let mut parts = case.split("\n--- ");
        (parts.next().unwrap(), parts.collect())
    })
}

/// Diagnoses `files` as if they had been pushed in this order, long ago.
fn diagnose(files: &[&str]) -> Run {
    let evidence = Evidence::from_lines(lines(files));
    evidence.diagnose(i64::MAX).to_run(&evidence)
}

pub(super) fn lines(files: &[&str]) -> Vec<Line> {
    let mut lines = Vec::new();
    for file in files {
        let (path, text) = file.split_once('\n').unwrap();
        let source = Arc::new(RunFile::new(path).source);
        let epochs: Vec<_> = (1..=30).map(|epoch| format!("epoch {epoch} loss 0.5 rate 0.1")).collect();
        let text = text
            .replace("EPOCHS", &epochs.join("\n"))
            .replace("STEPS", "step=1 loss=3\nstep=2 loss=2\nstep=3 loss=1")
            .replace(
                "UNCAUGHT ",
                "Traceback (most recent call last):\n  File \"fit.py\", line 9, in <module>\n    main()\n",
            )
            .replace(
                "RAISED ",
                "Traceback (most recent call last):\n  File \"fit.py\", line 4, in load\n    go()\n",
            );
        for text in text.lines() {
            let line = Line { time: lines.len() as i64, source: source.clone(), ..Line::default() };
            lines.push(line.with_entry(text.as_bytes(), LabelsRef::EMPTY));
        }
    }
    lines
}

#[test]
fn explains_jobs_whatever_the_order_of_their_files() {
    let mut wrong = Vec::new();
    for (header, mut files) in cases() {
        let (name, expected) = header.split_once('\n').unwrap();
        for _ in ["forward", "backward"] {
            let run = diagnose(&files);
            let category = run.category.map_or_default(|category| format!(" {category}"));
            let answer = format!("{}{category}: {}", run.status, run.cause);
            if !answer.starts_with(expected) {
                wrong.push(format!("{name}: {answer}"));
            }
            files.reverse();
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn an_exception_that_was_survived_fails_a_run_only_out_of_turn() {
    // A dot is a step, and `!` is the exception.
    for (course, has_failed) in [
        (".!.!.!.!", false),
        ("....!....!", false),
        ("...!!...!!...!", false),
        ("..!.......!", true),
        ("...!...!...!!!", true),
    ] {
        let row = |(step, sign)| match sign {
            '.' => format!("step={step} loss=1\n"),
            _ => "RAISED OSError: [Errno 5] Input/output error\n".to_owned(),
        };
        let text: String = course.char_indices().map(row).collect();
        let run = diagnose(&[&format!("7.out\n{text}")]);
        assert_eq!(run.status == crate::Status::Failed, has_failed, "{course}");
    }
}

#[test]
fn errors_and_traces_have_no_settings() {
    let log = [
        "7.out",
        r#"{"level":"info","message":"Starting","lineno":19,"batch_size":8}"#,
        r#"{"level":"error","event":"Task failed with exception","error_detail":[{"exc_notes":[],"is_cause":false}]}"#,
        "ERROR gave up, retries=3",
        "Traceback (most recent call last):",
        r#"  File "train.py", line 17, in <module>"#,
        "    fit(context=context, shuffle=True)",
        "ValueError: expected dim=2",
    ];
    let run = diagnose(&[&log.join("\n")]);
    assert_eq!(serde_json::json!(run.facts.settings), serde_json::json!({"batch_size": "8"}));
}

#[test]
fn reports_duration_loss_and_settings() {
    let run = diagnose(&[
        "7.out\n2024-03-01 10:00:00 fit.py --batch_size 8 --seed 1\nlr ..... 0.1\nslurmstepd: error: couldn't chdir\nSTEPS\nval_loss=9\n2024-03-01 10:02:00 bye",
    ]);
    assert_eq!(
        serde_json::json!(run.facts),
        serde_json::json!({"duration_seconds": 120.0, "loss": 1.0, "settings": {"batch_size": "8", "lr": "0.1"}})
    );
}

#[test]
fn same_error_has_the_same_signature() {
    let signature = |n: u32| {
        diagnose(&[&format!(
            "7.out\nUNCAUGHT OSError: cannot read /data/{n}.bin on gpu{n} in {n} s. Try again"
        )])
        .signature
    };
    assert_eq!(signature(1), signature(22));
    assert_eq!(signature(1), "OSError: cannot read … on … in … s");
}

proptest! {
    #[test]
    fn any_mix_of_lines_has_a_diagnosis(
        rows in prop::collection::vec(
            (prop::sample::select(include_str!("jobs.txt").lines().collect::<Vec<_>>()), "(\n|\n|\n|\r|█|\n\\[rank[0-3]\\]: |9{20})?"),
            0..40,
        ),
    ) {
        let text: String = rows.iter().flat_map(|(row, glue)| [*row, glue.as_str()]).collect();
        let run = diagnose(&[&format!("nohup.out\n{text}")]);
        prop_assert_eq!(run.status == crate::Status::Failed, run.category.is_some());
    }
}
