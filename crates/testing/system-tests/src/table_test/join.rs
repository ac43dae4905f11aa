//! Tests what LogQL cannot express: an SQL join of the logs with another table, on a field of the lines.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use skald_harness::push::{Entry, Stream, encode_json};
use skald_harness::server::Setup;
use skald_harness::{clock, python, workspace};

/// The engines that `join_runs.py` supports.
const ENGINES: [&str; 5] = ["duckdb", "deltalake", "polars", "daft", "daft-on-ray"];
/// The exit status of the script if an engine is not installed.
const EXIT_NOT_INSTALLED: i32 = 3;
/// The ID and learning rate of each training run.
const RUNS: [(&str, f64); 4] = [("ada-1", 0.1), ("ada-2", 0.01), ("bob-1", 0.1), ("bob-2", 0.001)];
const STEPS: i64 = 50;
/// From this step onward, runs with a learning rate of 0.1 log a loss of NaN.
const DIVERGENCE_STEP: i64 = 40;

/// Pushes training logs and has every engine join them with the runs. Returns `true` if all are correct.
pub(super) fn run(binary: &Path) -> Result<bool> {
    let directory = tempfile::tempdir().context("failed to create a temporary directory")?;
    // Make the flush store JSON fields in Parquet columns of their own, which the engines read.
    let config = "auth_enabled: false\ningester: {field_columns: true}\n";
    let setup = Setup::new(binary, directory.path(), config)?;
    let server = setup.start()?;
    let client = setup.client();
    let body = encode_json(&[logs()])?;
    let response = client.push(&body)?;
    ensure!(response.status == 204, "push returned status {}: {}", response.status, response.text());
    client.flush()?;
    let runs = directory.path().join("runs.csv");
    let rows: String = RUNS.iter().map(|(run, rate)| format!("{run},{rate}\n")).collect();
    std::fs::write(&runs, format!("run_id,learning_rate\n{rows}")).context("failed to write the runs")?;

    // One row: the learning rate, the number of runs that diverged, and their number of NaN steps.
    let expected = json!([[0.1, 2, 2 * (STEPS - DIVERGENCE_STEP)]]);
    let mut passed = true;
    for engine in ENGINES {
        let result = run_join(engine, &super::find_table(&setup.data_dir())?, &runs)?;
        let status = match &result {
            None => "skipped (not installed)".to_owned(),
            Some(result) if *result == expected => "ok".to_owned(),
            Some(result) => {
                passed = false;
                format!("FAIL: expected {expected}, got {result}")
            }
        };
        println!("  {engine}: {status}");
    }
    server.stop()?;
    Ok(passed)
}

fn run_join(engine: &str, table: &Path, runs: &Path) -> Result<Option<Value>> {
    let script = workspace::root().join("crates/testing/system-tests/python/join_runs.py");
    let mut command = python::command();
    command.arg(script).arg(engine).arg(table).arg(runs);
    let output = command.output().with_context(|| format!("failed to start {command:?}"))?;
    if output.status.code() == Some(EXIT_NOT_INSTALLED) {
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
    let start = clock::now() - RUNS.len() as i64 * STEPS;
    let steps = RUNS.iter().flat_map(|run| (0..STEPS).map(move |step| (run, step)));
    let entries = steps.enumerate().map(|(index, ((run, rate), step))| {
        let loss =
            if *rate == 0.1 && step >= DIVERGENCE_STEP { "nan".to_owned() } else { format!("0.{step}") };
        let line = format!("{{\"run_id\": \"{run}\", \"step\": {step}, \"loss\": \"{loss}\"}}");
        Entry::new(start + index as i64, line)
    });
    Stream::new(&labels, entries.collect())
}
