//! Asks a question that LogQL has no words for, of a table that a server writes: a join of logs with another table, by a field of the lines.

use std::path::Path;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};
use skald_harness::push::{Entry, Stream, as_json};
use skald_harness::server::Setup;
use skald_harness::{clock, python, workspace};

/// The engines that `join_runs.py` knows.
const ENGINES: [&str; 5] = ["duckdb", "deltalake", "polars", "daft", "daft-on-ray"];
/// The exit status of the script if an engine is not installed.
const UNAVAILABLE: i32 = 3;
const RUNS: [(&str, f64); 4] = [("ada-1", 0.1), ("ada-2", 0.01), ("bob-1", 0.1), ("bob-2", 0.001)];
const STEPS: i64 = 50;
/// From this step on the loss of a run is no number if its learning rate is 0.1.
const DIVERGED: i64 = 40;

/// Pushes logs of training runs, and lets every engine join them with the runs. Returns true if all answers are right.
pub(super) fn run(binary: &Path) -> Result<bool> {
    let directory = tempfile::tempdir().context("failed to create a temporary directory")?;
    // Otherwise lines get columns for their fields when they are compacted.
    let config = "auth_enabled: false\ningester: {field_columns: true}\n";
    let setup = Setup::new(binary, directory.path(), config)?;
    let server = setup.start()?;
    let client = setup.client();
    let body = as_json(&[logs()])?;
    let answer = client.push(&body)?;
    if answer.status != 204 {
        bail!("a push got {}: {}", answer.status, answer.text());
    }
    client.flush()?;
    let runs = directory.path().join("runs.csv");
    let rows: String = RUNS.iter().map(|(run, rate)| format!("{run},{rate}\n")).collect();
    std::fs::write(&runs, format!("run_id,learning_rate\n{rows}")).context("failed to write the runs")?;

    let expected = json!([[0.1, 2, 2 * (STEPS - DIVERGED)]]);
    let mut passed = true;
    for engine in ENGINES {
        let answer = ask(engine, &super::find_table(&setup.data())?, &runs)?;
        let verdict = match &answer {
            None => "left out, because it is not installed".to_owned(),
            Some(answer) if *answer == expected => "ok".to_owned(),
            Some(answer) => {
                passed = false;
                format!("FAIL: {answer} instead of {expected}")
            }
        };
        println!("  {engine}: {verdict}");
    }
    server.stop()?;
    Ok(passed)
}

fn ask(engine: &str, table: &Path, runs: &Path) -> Result<Option<Value>> {
    let mut command = python::command();
    command
        .arg(workspace::root().join("crates/system-tests/python/join_runs.py"))
        .arg(engine)
        .arg(table)
        .arg(runs);
    let output = command.output().with_context(|| format!("failed to start {command:?}"))?;
    if output.status.code() == Some(UNAVAILABLE) {
        return Ok(None);
    }
    if !output.status.success() {
        bail!("{engine} failed ({}):\n{}", output.status, String::from_utf8_lossy(&output.stderr));
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let last = text.lines().last().unwrap_or_default();
    serde_json::from_str(last).map(Some).with_context(|| format!("{engine} printed {text:?}"))
}

fn logs() -> Stream {
    let labels = [("namespace", "ml-platform"), ("job", "training-forest")];
    let begun = clock::now() - RUNS.len() as i64 * STEPS;
    let steps = RUNS.iter().flat_map(|run| (0..STEPS).map(move |step| (run, step)));
    let entries = steps.enumerate().map(|(number, ((run, rate), step))| {
        let loss = if *rate == 0.1 && step >= DIVERGED { "nan".to_owned() } else { format!("0.{step}") };
        let line = format!("{{\"run_id\": \"{run}\", \"step\": {step}, \"loss\": \"{loss}\"}}");
        Entry { timestamp: begun + number as i64, line, metadata: Vec::new() }
    });
    Stream {
        labels: labels.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec(),
        entries: entries.collect(),
    }
}
