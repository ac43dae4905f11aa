//! The tool `runs`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use schemars::JsonSchema;
use serde::Deserialize;
use skald_diagnosis::summary::{Group, GroupBy, RunSummary, Totals};
use skald_diagnosis::{ExecutionSummary, Run, RunList, Status};
use skald_logql::syntax::quote;

use super::Tool;
use crate::api::{Api, Form};
use crate::error::{Error, Result};
use crate::response::{Response, Share};
use crate::selection::{Lookback, Selection, SelectionArgs};
use crate::{lines, no_match};

const RUNS_PER_PAGE: usize = 50;
const MAX_CAUSES: usize = 10;
/// How many executions with a problem the list names for one run.
const MAX_PROBLEMS: usize = 3;
/// A cause of failure is listed separately if at least this many runs have it.
const MIN_RUNS_PER_SHARED_CAUSE: usize = 2;

/// Lists training runs and batch jobs (Slurm, Kubernetes, Airflow, MLflow, log files) with their status and cause of
/// failure, and totals by status, category and cause. query must select whole jobs, as a stream selector does.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Runs {
    #[serde(flatten)]
    selection: SelectionArgs,
    /// failed, diverged, stalled, lost, cancelled, retrying, waiting, running, stopped (log ends without a verdict) or succeeded
    #[schemars(with = "Option<String>")]
    status: Option<Status>,
    /// Only runs with this text in their name, cause or category (out_of_memory, time_limit, preempted, hardware, network, data, code)
    contains: Option<String>,
    /// Label or field that identifies a run. Default: detected. For sums, use group_by
    by: Option<String>,
    /// node, owner or category: instead of a list, add up failures, hangs and lost GPU hours, and name suspect nodes
    #[schemars(with = "Option<String>")]
    group_by: Option<GroupBy>,
    /// Runs to skip
    #[serde(default)]
    offset: usize,
}

impl Tool for Runs {
    async fn run(self, api: &Api<'_>) -> Result<Response> {
        let selection = self.selection.resolve_logs(api, Lookback::Week).await?;
        if let Some(group_by) = self.group_by {
            return self.summarize(api, &selection, group_by).await;
        }

        let list = fetch(api, &selection, self.by.as_deref()).await?;
        if list.runs.is_empty() && !selection.has_lines(api).await? {
            return Ok(no_match::explain(api, &selection).await);
        }

        let mut response = selection.respond(api, "runs");
        response.warnings(&list.warnings);
        warn_of_line_filters(&mut response, &selection);
        if list.runs.is_empty() {
            response
                .note("0 runs: no label or field of these lines is known to identify one. Name it in by.");
            return Ok(response);
        }
        write_totals(&mut response, &list);

        let runs: Vec<_> = list.runs.iter().filter(|run| self.passes_filters(run)).collect();
        if self.offset == 0 {
            write_causes(&mut response, &runs);
        }

        response.note(format!(
            "{} runs pass the filters, most recent first. diagnose_run explains one:",
            runs.len()
        ));
        let rows: Vec<_> =
            runs.iter().skip(self.offset).take(RUNS_PER_PAGE).map(|run| list_row(run)).collect();
        let next = self.offset + response.rows(&rows, Share::All);
        let remedy = format!("Repeat with offset={next}, or filter by status or contains");
        response.omitted(runs.len().saturating_sub(next), "runs", remedy);
        Ok(response)
    }
}

impl Runs {
    async fn summarize(&self, api: &Api<'_>, selection: &Selection, group_by: GroupBy) -> Result<Response> {
        if self.status.is_some() || self.contains.is_some() {
            return Err(Error::argument("group_by", "it counts all runs, so leave out status and contains"));
        }
        let form =
            Form::new(&selection.query, selection.range).with("by", self.by.as_deref().unwrap_or_default());
        let summary: RunSummary =
            api.json("/api/v1/runs/summary", form.with("group_by", group_by.to_string())).await?;
        if summary.totals.runs == 0 && !selection.has_lines(api).await? {
            return Ok(no_match::explain(api, selection).await);
        }

        let mut response = selection.respond(api, "runs");
        response.warnings(&summary.warnings);
        warn_of_line_filters(&mut response, selection);
        response.note(format!(
            "In all: {}. Lost are all GPU hours of a failed run, and those since a hang began.",
            sums(&summary.totals)
        ));

        response.note(format!("By {group_by}, the worst first:"));
        let rows: Vec<_> =
            summary.groups.iter().skip(self.offset).take(RUNS_PER_PAGE).map(group_row).collect();
        let next = self.offset + response.rows(&rows, Share::All);
        response.next_page(next, summary.groups.len(), "groups");
        Ok(response)
    }

    fn passes_filters(&self, run: &Run) -> bool {
        if self.status.is_some_and(|status| status != run.status) {
            return false;
        }
        let Some(text) = &self.contains else { return true };

        let wanted = text.to_lowercase().replace('_', " ");
        let executions = run.executions.iter().map(|execution| (execution.category, &execution.cause));
        let mut outcomes = executions.chain([(run.category, &run.cause)]).map(|(category, cause)| {
            let category = category.map_or_default(|category| category.to_string());
            format!("{category} {cause}").to_lowercase().replace('_', " ")
        });
        is_named(run, text) || outcomes.any(|outcome| outcome.contains(&wanted))
    }
}

pub(super) async fn fetch(api: &Api<'_>, selection: &Selection, by: Option<&str>) -> Result<RunList> {
    api.json("/api/v1/runs", Form::new(&selection.query, selection.range).with("by", by.unwrap_or_default()))
        .await
}

/// Returns `true` if each word of `text` is part of the run's ID, aliases, service or files.
pub(super) fn is_named(run: &Run, text: &str) -> bool {
    let names = [&run.id, &run.service].into_iter().chain(&run.aliases).chain(&run.files);
    let names = Vec::from_iter(names.map(|name| name.to_lowercase())).join(" ");
    text.to_lowercase().split_whitespace().all(|word| contains_whole_numbers(&names, word))
}

/// Returns `true` if `name` contains `part` without splitting a number: job 4711 is not job 47110.
fn contains_whole_numbers(name: &str, part: &str) -> bool {
    name.match_indices(part)
        .any(|(start, _)| !splits_number(name, start) && !splits_number(name, start + part.len()))
}

fn splits_number(text: &str, position: usize) -> bool {
    let (before, after) = text.split_at(position);
    before.ends_with(|c: char| c.is_ascii_digit()) && after.starts_with(|c: char| c.is_ascii_digit())
}

pub(super) fn warn_of_line_filters(response: &mut Response, selection: &Selection) {
    let is_bare_selector = selection.query.ends_with('}');
    if !is_bare_selector {
        response.note("Runs are judged by the matching lines alone. If the query hides some of their lines, use a stream selector.");
    }
}

/// Returns the row of `run`, and below it the first of its executions that have a problem.
fn list_row(run: &Run) -> String {
    let mut row = row(run);
    if run.total_executions == 0 {
        return row;
    }

    let problems = Vec::from_iter(run.executions.iter().filter(|execution| execution.status.is_incident()));
    let _ = write!(row, "\n  {} executions", run.total_executions);
    if !problems.is_empty() {
        let bound = if run.executions.len() < run.total_executions { "at least " } else { "" };
        let _ = write!(row, ", {bound}{} with a problem", problems.len());
    }
    for execution in problems.into_iter().take(MAX_PROBLEMS) {
        let _ = write!(row, "\n  {}", execution_row(execution));
    }
    row
}

pub(super) fn execution_row(execution: &ExecutionSummary) -> String {
    let ExecutionSummary { name, job, command_id, attempt, status, cause, first, last, .. } = execution;
    let (key, value) = if command_id.is_empty() { ("job", job) } else { ("command_id", command_id) };
    let category = execution.category.map_or_default(|category| format!(" ({category})"));
    let head = format!("{name} {key}={} {status}{category} {}", quote(value), lines::span(first.0, last.0));

    let mut facts = vec![head.trim_start().to_owned()];
    facts.extend((*attempt > 0).then(|| format!("attempt {}", u64::from(*attempt) + 1)));
    facts.extend(execution.exit_code.map(|code| format!("exit code {code}")));
    facts.extend(execution.is_retried.then(|| "retried".to_owned()));
    let cause = if cause.is_empty() { String::new() } else { format!(": {cause}") };
    lines::indent(&format!("{}{cause}", facts.join(", ")))
}

pub(super) fn row(run: &Run) -> String {
    let mut row = format!("{} {}", quote(&run.id), run.status);
    if let Some(category) = run.category {
        let _ = write!(row, " ({category})");
    }
    let _ = write!(row, " {}", lines::span(run.first.0, run.last.0));
    if let Some(loss) = run.facts.loss {
        let _ = write!(row, " last loss {}", lines::number(loss));
    }
    let cause = run.cause_or_reason();
    if !cause.is_empty() {
        let _ = write!(row, ": {}", lines::indent(&cause));
    }
    row
}

fn group_row(group: &Group) -> String {
    let name = if group.name.is_empty() { "unknown".to_owned() } else { quote(&group.name) };
    let suspicion = group.suspicion.as_ref().filter(|suspicion| suspicion.is_suspect);
    let verdict = suspicion.map_or_default(|suspicion| format!(". SUSPECT: {suspicion}"));
    format!("{name}: {}{verdict}", sums(&group.totals))
}

fn sums(totals: &Totals) -> String {
    let Totals { runs, failed, hung, unmetered, gpu_hours, lost_gpu_hours, hung_gpu_hours } = totals;
    let mut text = format!("{runs} runs, {failed} failed, {hung} hung");
    if *gpu_hours > 0.0 {
        let _ = write!(
            text,
            ", {lost_gpu_hours:.1} of {gpu_hours:.1} GPU hours lost, {hung_gpu_hours:.1} in hangs"
        );
    }
    if *unmetered > 0 {
        let _ = write!(text, ", GPU hours unknown for {unmetered} runs");
    }
    text
}

fn write_totals(response: &mut Response, list: &RunList) {
    if list.total_runs > list.runs.len() {
        response.note(format!(
            "There are {} runs. What follows covers the {} most recent; set end or query for the others.",
            list.total_runs,
            list.runs.len()
        ));
    }

    let statuses = tally(list.runs.iter().map(|run| run.status.to_string()), 1);
    response.note(format!("{} runs: {}.", list.runs.len(), statuses.join(", ")));
    let categories = tally(list.runs.iter().filter_map(|run| Some(run.category?.to_string())), 1);
    if !categories.is_empty() {
        response.note(format!("Categories of failures: {}.", categories.join(", ")));
    }
}

fn write_causes(response: &mut Response, runs: &[&Run]) {
    // A signature is a normalized cause, which is equal for runs that failed in the same way.
    let signatures = runs.iter().map(|run| run.signature.clone()).filter(|signature| !signature.is_empty());
    let causes = tally(signatures, MIN_RUNS_PER_SHARED_CAUSE);
    if causes.is_empty() {
        return;
    }

    response.note("Causes that several runs share, with their numbers of runs:");
    let shown = response.rows(&causes[..causes.len().min(MAX_CAUSES)], Share::Quarter);
    response.omitted(causes.len() - shown, "causes", "The list of runs has them");
}

/// Returns `COUNT NAME` for the names that occur at least `min_count` times, most frequent first.
fn tally(names: impl Iterator<Item = String>, min_count: usize) -> Vec<String> {
    let mut counts = BTreeMap::<String, usize>::new();
    for name in names {
        *counts.entry(name).or_default() += 1;
    }

    let mut counts: Vec<_> = counts.into_iter().filter(|(_, count)| *count >= min_count).collect();
    counts.sort_by_key(|(_, count)| Reverse(*count));
    counts.iter().map(|(name, count)| format!("{count} {name}")).collect()
}
