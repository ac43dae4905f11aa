//! The tool `diagnose_run`, which formats the report of `/api/v1/runs/diagnosis`.
//!
//! A *finding* is a problem in a run's logs. A *follow-up* is a finding that came after the root cause, usually as
//! its consequence.

use std::fmt::Write as _;

use schemars::JsonSchema;
use serde::Deserialize;
use skald_diagnosis::{Finding, FindingKind, Run, RunReport, Status, Task, Worker};
use skald_logql::syntax::quote;
use skald_model::{Direction, TimeRange, Timestamp};

use super::{Tool, runs};
use crate::api::{Api, Form};
use crate::error::{Error, Result};
use crate::lines;
use crate::response::{Response, Share};
use crate::selection::{Lookback, Selection, SelectionArgs, ui_view};

/// How many lines are shown before the cause, and at the end.
const EXCERPT_LINES: usize = 6;
const MAX_CANDIDATES: usize = 20;

/// Explains how one run or job ended and why: the root cause with its traceback, follow-up errors, the state of each execution,
/// rank or task, its last lines and its settings.
#[derive(Deserialize, JsonSchema)]
pub(super) struct DiagnoseRun {
    /// Its ID, its ID or name in MLflow, or a unique part of its name or path
    run: String,
    /// As for runs
    by: Option<String>,
    #[serde(flatten)]
    selection: SelectionArgs,
}

impl Tool for DiagnoseRun {
    async fn run(self, api: &Api<'_>) -> Result<Response> {
        let selection = self.selection.resolve_logs(api, Lookback::Week).await?;
        let report = find(api, &selection, &self.run, self.by.as_deref()).await?;
        let run = &report.run;

        let mut response = Response::new(selection.budget);
        response.link(api.ui_link(&ui_view(&run.context_query, time_range(run)).with("tab", "runs")));
        response.warnings(&report.warnings);
        runs::warn_of_line_filters(&mut response, &selection);
        if run.id != self.run && !run.aliases.contains(&self.run) {
            response.note("No run has exactly this ID. One has it in its name or path.");
        }

        response.note(format!(
            "The run has {} lines, {} errors, {} ranks and {} restarts:",
            run.lines, run.errors, run.ranks, run.restarts
        ));
        response.row(&format!("{}\nquery: {}", runs::row(run), run.context_query));
        if let Some(confidence) = run.confidence {
            response.note(format!("The confidence in the cause is {confidence}."));
        }
        if let Some(verdict) = run.describe_verdict() {
            response.row(format!("verdict: {verdict} {}", run.next.link).trim_end());
        }
        if let Some(seen) = run.next.seen {
            response.note(format!("{seen}."));
        }

        if !run.node.is_empty() {
            response.row(&format!("node of the cause: {}", run.node));
        }
        for line in run.describe_context() {
            response.row(&lines::indent(&line));
        }
        if run.platform.is_none() {
            response.note("The status is inferred from the log.");
        }
        if run.status == Status::Stopped {
            response.note("No line was recognized as a success or a failure. Judge by the last lines.");
        }

        write_findings(&mut response, &report.findings);
        write_executions(&mut response, run);
        write_tasks(&mut response, &report.tasks);
        write_workers(&mut response, &report.workers);
        if let Some(cause) = report.findings.first() {
            let excerpt =
                write_excerpt(&mut response, api, run, "Lines before the cause", cause.time.0).await;
            response.unknown_if_failed("lines before the cause", excerpt);
        }
        let excerpt = write_excerpt(&mut response, api, run, "Last lines", time_range(run).end).await;
        response.unknown_if_failed("last lines", excerpt);
        response.note("For more lines, call search or context with the run's query.");
        write_settings(&mut response, run);
        Ok(response)
    }
}

/// Diagnoses the run whose ID is `name`, or else the only run whose ID, service or file names contain `name`.
async fn find(api: &Api<'_>, selection: &Selection, name: &str, by: Option<&str>) -> Result<RunReport> {
    match fetch(api, selection, name, by).await {
        // The server rejects an unknown ID as a bad request. Search the list of runs instead.
        Err(error) if error.is_bad_request() => {}
        result => return result,
    }

    let list = runs::fetch(api, selection, by).await?;
    let candidates: Vec<_> = list.runs.iter().filter(|run| runs::is_named(run, name)).collect();
    let reason = match candidates[..] {
        [run] => return fetch(api, selection, &run.id, by).await,
        [] => {
            let ids: Vec<_> = list.runs.iter().map(|run| run.id.clone()).collect();
            let span = lines::span(selection.range.start, selection.range.end);
            format!(
                "none of the {} latest runs in {span} has this name. Closest: [{}]",
                ids.len(),
                closest(name, &ids)
            )
        }
        _ => {
            let shown = candidates.iter().take(MAX_CANDIDATES);
            let ids: Vec<_> = shown.map(|run| format!("{} {}", quote(&run.id), run.status)).collect();
            format!(
                "{} runs have this name; runs with contains lists them. The latest:\n{}",
                candidates.len(),
                ids.join("\n")
            )
        }
    };
    Err(Error::argument("run", reason))
}

/// Lists the `candidates` that are most similar to `wanted`. Those that contain it come first.
fn closest(wanted: &str, candidates: &[String]) -> String {
    const MAX_SUGGESTIONS: usize = 5;
    /// Bounds the work for each candidate.
    const MAX_COMPARED_CHARS: usize = 100;

    let wanted: String = wanted.to_lowercase().chars().take(MAX_COMPARED_CHARS).collect();
    let mut ranked: Vec<_> = candidates.iter().collect();
    ranked.sort_by_cached_key(|candidate| {
        let candidate = candidate.to_lowercase();
        let distance = 1.0 - strsim::sorensen_dice(&wanted, &candidate);
        // Floats are not `Ord`, so the key has the distance in thousandths.
        let lacks_wanted = !candidate.contains(&wanted);
        (lacks_wanted, (distance * 1000.0) as u32)
    });

    let best: Vec<_> = ranked.into_iter().take(MAX_SUGGESTIONS).map(|candidate| quote(candidate)).collect();
    best.join(", ")
}

fn time_range(run: &Run) -> TimeRange {
    TimeRange::inclusive(run.first.0, run.last.0)
}

async fn fetch(api: &Api<'_>, selection: &Selection, id: &str, by: Option<&str>) -> Result<RunReport> {
    let form =
        Form::new(&selection.query, selection.range).with("run", id).with("by", by.unwrap_or_default());
    api.json("/api/v1/runs/diagnosis", form).await
}

fn write_findings(response: &mut Response, findings: &[Finding]) {
    if findings.is_empty() {
        return;
    }
    response.note("Findings, the most likely cause first:");
    let rows: Vec<_> = findings.iter().map(finding_row).collect();
    response.all_rows(&rows, Share::Half, "findings");
}

fn finding_row(finding: &Finding) -> String {
    let mut row = format!("{} at {}: {}", finding.kind, lines::time(finding.time.0), finding.summary());
    if finding.kind != FindingKind::FollowUp && finding.text.trim() != finding.message {
        let _ = write!(row, "\n{}", finding.text);
    }
    lines::indent(&row)
}

fn write_executions(response: &mut Response, run: &Run) {
    if run.executions.is_empty() {
        return;
    }
    let mut executions = Vec::from_iter(&run.executions);
    executions.sort_by_key(|execution| (!execution.status.is_incident(), execution.is_retried));

    response.note(format!("The run has {} executions. Those with a problem first:", run.total_executions));
    let rows = Vec::from_iter(
        executions
            .iter()
            .map(|execution| format!("{}\n  query: {}", runs::execution_row(execution), execution.query)),
    );
    response.all_rows(&rows, Share::Half, "executions");
    let unlisted = run.total_executions.saturating_sub(rows.len());
    response.omitted(unlisted, "executions", "The server lists no more; narrow start and end");
}

fn write_tasks(response: &mut Response, tasks: &[Task]) {
    if tasks.is_empty() {
        return;
    }
    let mut tasks = Vec::from_iter(tasks);
    tasks.sort_by_key(|task| task.tries.last().is_none_or(|last| !last.status.is_incident()));

    response.note("Tasks, the failed ones first:");
    let rows = Vec::from_iter(tasks.iter().map(|task| lines::indent(&task.to_string())));
    response.all_rows(&rows, Share::Quarter, "tasks");
}

fn write_workers(response: &mut Response, workers: &[Worker]) {
    if workers.len() < 2 {
        return;
    }
    let mut workers: Vec<_> = workers.iter().collect();
    // `false` sorts first, so the workers with no finding or only a follow-up come last.
    workers.sort_by_key(|worker| matches!(worker.state, None | Some(FindingKind::FollowUp)));

    response.note("Workers, those with a fault of their own first:");
    let rows: Vec<_> = workers.into_iter().map(worker_row).collect();
    response.all_rows(&rows, Share::Quarter, "workers");
}

fn worker_row(worker: &Worker) -> String {
    let mut facts = vec![format!("{} lines", worker.lines)];
    facts.extend(worker.state.map(|state| state.to_string()));
    facts.extend(worker.step.map(|step| format!("step {step}")));
    facts.extend(worker.last.map(|last| format!("last line {}", lines::time(last.0))));
    if !worker.name.contains(&worker.host) {
        facts.push(format!("on {}", worker.host));
    }
    format!("{}: {}", worker.name, facts.join(", "))
}

/// Writes the last lines of `run` before `end`.
async fn write_excerpt(
    response: &mut Response,
    api: &Api<'_>,
    run: &Run,
    title: &str,
    end: Timestamp,
) -> Result<()> {
    let range = TimeRange::new(run.first.0, end);
    let mut entries = api.entries(&run.context_query, range, Direction::Backward, EXCERPT_LINES).await?;
    entries.truncate(EXCERPT_LINES);

    if !entries.is_empty() {
        response.note(format!("{title}, newest first:"));
        response.rows(&lines::rows(&entries), Share::Half);
    }
    Ok(())
}

fn write_settings(response: &mut Response, run: &Run) {
    let settings: Vec<_> = run.facts.settings.iter().map(|(name, value)| format!("{name}={value}")).collect();
    if !settings.is_empty() {
        response.note("Settings in its first lines:");
        response.rows(&[settings.join(" ")], Share::Quarter);
    }
}
