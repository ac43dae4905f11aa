//! Prints runs as text: a list, a table of causes, a summary, or the diagnosis of one run.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::{self, Write};

use skald_diagnosis::summary::{Group, RunSummary, Totals};
use skald_diagnosis::{Confidence, ExecutionSummary, FindingKind, Run, RunReport, Status, Worker};
use skald_model::time::TimestampExt as _;

use crate::reporter::{format_count, format_quantity};
use crate::table::Align::{Left, Right};
use crate::table::write_table;
use crate::time::{Zone, format_millis, format_minutes};

/// The number of runs that are named for each cause.
const EXAMPLE_RUNS: usize = 3;
/// A longer traceback loses its middle.
const MAX_TEXT_LINES: usize = 40;

pub(super) fn list(out: &mut impl Write, runs: &[Run], zone: Zone) -> io::Result<()> {
    let mut rows = Vec::new();
    for run in runs {
        rows.push([
            printable(&run.title()),
            run.status.to_string(),
            or_dash(run.category),
            format_minutes(run.last.0, zone),
            or_dash(run.facts.duration_seconds.map(format_duration)),
            or_dash(run.facts.loss.map(format_loss)),
            printable(&run.cause_or_reason()),
        ]);
        rows.extend(problem_rows(run, zone));
    }

    let header = ["RUN", "STATUS", "CATEGORY", "LAST LINE", "DURATION", "LOSS", "CAUSE"];
    write_table(out, header, &rows, [Left, Left, Left, Left, Right, Right, Left])
}

/// Returns the rows of the list for the executions of `run` that have a problem.
fn problem_rows(run: &Run, zone: Zone) -> Vec<[String; 7]> {
    let problems = run.executions.iter().filter(|execution| execution.status.is_incident());
    let mut rows = Vec::from_iter(problems.map(|execution| {
        [
            format!("  {}", execution_name(execution)),
            execution_status(execution),
            or_dash(execution.category),
            format_minutes(execution.last.0, zone),
            execution_duration(execution),
            "-".to_owned(),
            printable(&execution.cause),
        ]
    }));

    // The server lists the problems first, after the execution that decides the status.
    let listed = run.executions.len();
    let may_have_more = listed < run.total_executions && rows.len() + 1 >= listed;
    if may_have_more && (run.is_incident() || !rows.is_empty()) {
        let total = format_count(run.total_executions as u64);
        let mut row: [String; 7] = Default::default();
        row[0] = "  …".to_owned();
        row[6] = format!("more of its {total} executions may have a problem");
        rows.push(row);
    }
    rows
}

pub(super) fn causes(out: &mut impl Write, runs: &[Run]) -> io::Result<()> {
    let mut groups = BTreeMap::<_, Vec<&str>>::new();
    for run in runs.iter().filter(|run| !run.signature.is_empty()) {
        groups.entry((run.status, run.category, &run.signature)).or_default().push(&run.id);
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by_key(|(_, ids)| Reverse(ids.len()));

    let mut rows = Vec::new();
    for ((status, category, signature), mut ids) in groups {
        let count = format_count(ids.len() as u64);
        if ids.len() > EXAMPLE_RUNS {
            ids.truncate(EXAMPLE_RUNS);
            ids.push("…");
        }
        rows.push([
            count,
            status.to_string(),
            or_dash(category),
            printable(&format!("{signature}  ({})", ids.join(", "))),
        ]);
    }
    write_table(out, ["RUNS", "STATUS", "CATEGORY", "CAUSE"], &rows, [Right, Left, Left, Left])
}

/// Returns a line such as `3 runs: 1 failed, 2 succeeded`.
pub(super) fn totals(runs: &[Run]) -> String {
    let mut counts = BTreeMap::<Status, u64>::new();
    for run in runs {
        *counts.entry(run.status).or_default() += 1;
    }

    let counts: Vec<_> =
        counts.iter().map(|(status, count)| format!("{} {status}", format_count(*count))).collect();
    format!(
        "{}: {}; add --run RUN to explain one",
        format_quantity(runs.len() as u64, "run", "runs"),
        counts.join(", ")
    )
}

pub(super) fn summary(out: &mut impl Write, summary: &RunSummary) -> io::Result<()> {
    if summary.groups.is_empty() {
        return Ok(());
    }

    let rows = summary.groups.iter().map(|Group { name, totals, suspicion }| {
        let hours = |hours| or_dash((totals.unmetered < totals.runs).then(|| format_hours(hours)));
        let suspicion = suspicion.as_ref().filter(|suspicion| suspicion.is_suspect);
        [
            if name.is_empty() { "(unknown)".to_owned() } else { printable(name) },
            format_count(totals.runs),
            format_count(totals.failed),
            format_count(totals.hung),
            hours(totals.gpu_hours),
            hours(totals.lost_gpu_hours),
            hours(totals.hung_gpu_hours),
            suspicion.map_or_default(|suspicion| format!("suspect: {suspicion}")),
        ]
    });

    let group = summary.group_by.to_string().to_uppercase();
    let header = [&group, "RUNS", "FAILED", "HUNG", "GPU HOURS", "LOST", "IN HANGS", ""];
    write_table(
        out,
        header,
        &rows.collect::<Vec<_>>(),
        [Left, Right, Right, Right, Right, Right, Right, Left],
    )
}

/// Returns the totals of a summary, and says how they are counted.
pub(super) fn summary_totals(totals: &Totals) -> String {
    let runs = format_quantity(totals.runs, "run", "runs");
    let mut parts =
        vec![format!("{runs}: {} failed, {} hung", format_count(totals.failed), format_count(totals.hung))];
    if totals.gpu_hours > 0.0 {
        let lost = format_hours(totals.lost_gpu_hours);
        let all = format_hours(totals.gpu_hours);
        parts.push(format!(
            "{lost} of {all} GPU hours were lost (all hours of a failed run, and those since a hang began)"
        ));
    }
    if totals.unmetered > 0 {
        let unmetered = format_quantity(totals.unmetered, "run", "runs");
        parts.push(format!("no scheduler told the GPU hours of {unmetered}"));
    }
    parts.join("; ")
}

pub(super) fn diagnosis(out: &mut impl Write, report: &RunReport, zone: Zone) -> io::Result<()> {
    let run = &report.run;
    let category = run.category.map_or_default(|category| format!(" ({category})"));
    let node = if run.node.is_empty() { String::new() } else { format!(" on {}", printable(&run.node)) };
    let task = if run.task.is_empty() { String::new() } else { format!(" in task {}", printable(&run.task)) };
    writeln!(out, "{}: {}{category}{task}{node}", printable(&run.id), run.status)?;
    for line in run.describe_context() {
        writeln!(out, "{}", printable(&line))?;
    }
    if run.status == Status::Stopped {
        writeln!(out, "The log ends, and no line says whether the run completed or failed.")?;
    }

    for (index, finding) in report.findings.iter().enumerate() {
        // The lead and the finding's summary together form a sentence.
        let lead = match finding.kind {
            _ if finding.recovered => "\nIt",
            FindingKind::FollowUp => "Then",
            _ if index > 0 => "\nAlso",
            FindingKind::Unexplained => "\nCause unknown:",
            _ => "\nCause:",
        };
        writeln!(out, "{lead} {} ({})", printable(&finding.summary()), format_millis(finding.time.0, zone))?;
        if finding.kind != FindingKind::FollowUp && finding.text.trim() != finding.message {
            write_text(out, &finding.text)?;
        }
    }

    if let Some(confidence) = run.confidence.filter(|confidence| *confidence != Confidence::High) {
        writeln!(
            out,
            "\nNo line states both the cause and its category, so the confidence is {confidence}."
        )?;
    }
    if let Some(verdict) = run.describe_verdict() {
        writeln!(out, "\nVerdict: {}", printable(&format!("{verdict} {}", run.next.link)).trim_end())?;
    }
    if let Some(seen) = run.next.seen {
        writeln!(out, "{seen}.")?;
    }
    if !run.executions.is_empty() {
        writeln!(out)?;
        write_executions(out, run, zone)?;
    }
    if !report.tasks.is_empty() {
        writeln!(out, "\nTasks:")?;
        report.tasks.iter().try_for_each(|task| writeln!(out, "    {}", printable(&task.to_string())))?;
    }
    if report.workers.len() > 1 {
        writeln!(out)?;
        write_workers(out, &report.workers, zone)?;
    }
    Ok(())
}

fn write_text(out: &mut impl Write, text: &str) -> io::Result<()> {
    let mut lines: Vec<_> = text.lines().map(printable).collect();
    if lines.len() > MAX_TEXT_LINES + 1 {
        let middle = MAX_TEXT_LINES / 2..lines.len() - MAX_TEXT_LINES / 2;
        let note = format!("… {} more lines (-o json has all)", middle.len());
        lines.splice(middle, [note]);
    }
    lines.iter().try_for_each(|line| writeln!(out, "    {line}"))
}

fn write_executions(out: &mut impl Write, run: &Run, zone: Zone) -> io::Result<()> {
    let rows = run.executions.iter().map(|execution| {
        [
            execution_name(execution),
            execution_status(execution),
            or_dash(execution.category),
            format_millis(execution.first.0, zone),
            execution_duration(execution),
            or_dash(execution.exit_code),
            printable(&execution.cause),
        ]
    });

    let header = ["EXECUTION", "STATUS", "CATEGORY", "START", "DURATION", "EXIT", "CAUSE"];
    write_table(out, header, &rows.collect::<Vec<_>>(), [Left, Left, Left, Left, Right, Right, Left])?;
    if run.executions.len() < run.total_executions {
        let shown = format_count(run.executions.len() as u64);
        let total = format_count(run.total_executions as u64);
        writeln!(
            out,
            "{shown} of {total} executions are shown: those with a problem first, then the newest."
        )?;
    }
    Ok(())
}

fn execution_name(execution: &ExecutionSummary) -> String {
    let ExecutionSummary { name, job, command_id, attempt, .. } = execution;
    let identity = if command_id.is_empty() { format!("job {job}") } else { command_id.clone() };
    let attempt =
        if *attempt == 0 { String::new() } else { format!(", attempt {}", u64::from(*attempt) + 1) };
    printable(format!("{name} {identity}{attempt}").trim_start())
}

fn execution_status(execution: &ExecutionSummary) -> String {
    format!("{}{}", execution.status, if execution.is_retried { ", retried" } else { "" })
}

fn execution_duration(execution: &ExecutionSummary) -> String {
    // One that goes on reports only every few minutes, so `last` does not give its duration.
    let is_open =
        matches!(execution.status, Status::Waiting | Status::Running | Status::Stalled | Status::Lost)
            && execution.exit_code.is_none();
    or_dash((!is_open).then(|| format_duration(execution.last.0.since(execution.first.0).as_secs_f64())))
}

fn write_workers(out: &mut impl Write, workers: &[Worker], zone: Zone) -> io::Result<()> {
    let rows = workers.iter().map(|worker| {
        [
            printable(&worker.name),
            or_dash(worker.state).replace('_', "-"),
            or_dash(worker.step),
            or_dash(worker.last.map(|last| format_millis(last.0, zone))),
            // A rank may be known only from its launcher's lines.
            or_dash((worker.lines > 0).then(|| format_count(worker.lines))),
            or_dash((worker.lines > 0).then(|| format_count(worker.errors))),
        ]
    });

    let header = ["WORKER", "STATE", "STEP", "LAST", "LINES", "ERRORS"];
    write_table(out, header, &rows.collect::<Vec<_>>(), [Left, Left, Right, Left, Right, Right])
}

fn format_duration(seconds: f64) -> String {
    match seconds.round() as u64 {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ ..3600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        seconds => format!("{}h{:02}m", seconds / 3600, seconds / 60 % 60),
    }
}

fn format_hours(hours: f64) -> String {
    if hours < 100.0 { format!("{hours:.2}") } else { format_count(hours.round() as u64) }
}

fn format_loss(loss: f64) -> String {
    if loss == 0.0 || (1e-3..1e3).contains(&loss.abs()) {
        format!("{loss:.4}")
    } else {
        format!("{loss:.2e}")
    }
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Keeps log text from controlling the terminal.
fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}
