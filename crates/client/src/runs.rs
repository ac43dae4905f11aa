//! `skald runs`: lists runs, or prints the diagnosis of one.

use std::io::{self, Write};

use anyhow::{Context as _, Result};
use serde::Deserialize;

use crate::connection::Connection;
use crate::flags::TimeFlags;
use crate::metric::Align::{Left, Right};
use crate::metric::write_table;
use crate::patterns::fetch;
use crate::reporter::format_count;
use crate::session::Session;
use crate::time::{self, Zone};

/// Arguments of `skald runs`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The ID of a run to diagnose; without it, lists all runs
    run: Option<String>,
    /// The logs in which to look for runs
    #[arg(long, value_name = "LOGQL", default_value = r#"{service_name=~".+"}"#)]
    query: String,
    /// The label or field that identifies a run [default: detected]
    #[arg(long, value_name = "NAME")]
    by: Option<String>,
    /// Print the server's response
    #[arg(long)]
    json: bool,
    /// Print times in UTC
    #[arg(long)]
    utc: bool,
    #[command(flatten)]
    times: TimeFlags,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

/// A list of runs, or the diagnosis of one.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Response {
    runs: Vec<Run>,
    status: String,
    findings: Vec<Finding>,
    workers: Vec<Worker>,
}

#[derive(Deserialize)]
struct Run {
    id: String,
    status: String,
    cause: String,
    first: String,
    last: String,
    errors: u64,
    restarts: u64,
    ranks: u64,
}

#[derive(Deserialize)]
struct Finding {
    kind: String,
    worker: String,
    time: String,
    message: String,
    text: String,
    recovered: bool,
}

#[derive(Deserialize)]
struct Worker {
    name: String,
    state: Option<String>,
    step: Option<u64>,
    last: Option<String>,
    lines: u64,
    errors: u64,
}

pub(crate) async fn run(args: &Args, mut session: Session) -> Result<()> {
    let mut parameters = args.times.to_parameters(session.now)?.to_vec();
    parameters.push(("query", args.query.clone()));
    parameters.extend(args.by.clone().map(|by| ("by", by)));
    parameters.extend(args.run.clone().map(|run| ("run", run)));
    let path = if args.run.is_some() { "/api/v1/runs/diagnosis" } else { "/api/v1/runs" };
    let Some(response) = fetch::<Response>(&mut session, path, &parameters, args.json).await? else {
        return session.out.flush().context("failed to write");
    };
    let zone = if args.utc { Zone::Utc } else { Zone::Local };
    let format_time =
        |text: &str| time::parse(text, 0).map(|at| time::format_millis(at, zone)).unwrap_or_default();
    if let Some(id) = &args.run {
        write_diagnosis(&mut session.out, id, &response, &format_time)?;
    } else if response.runs.is_empty() {
        session.reporter.info("no runs in this time range; try a longer --since, or --by");
    } else {
        let row = |run: &Run| {
            let [ranks, errors, restarts] = [run.ranks, run.errors, run.restarts].map(format_count);
            let (first, last) = (format_time(&run.first), format_time(&run.last));
            [
                printable(&run.id),
                run.status.clone(),
                first,
                last,
                ranks,
                errors,
                restarts,
                printable(&run.cause),
            ]
        };
        let rows: Vec<_> = response.runs.iter().map(row).collect();
        let header = ["RUN", "STATUS", "FIRST", "LAST", "RANKS", "ERRORS", "RESTARTS", "CAUSE"];
        write_table(&mut session.out, header, &rows, [Left, Left, Left, Left, Right, Right, Right, Left])?;
    }
    session.out.flush().context("failed to write")
}

fn write_diagnosis(
    out: &mut impl Write,
    id: &str,
    response: &Response,
    format_time: &dyn Fn(&str) -> String,
) -> io::Result<()> {
    writeln!(out, "{id}: {}", response.status)?;
    for finding in &response.findings {
        let is_follow_up = finding.kind == "follow_up";
        let lead = if finding.recovered {
            "\nRecovered from"
        } else if is_follow_up {
            "Then"
        } else {
            "\nCause:"
        };
        let worker = if finding.worker.is_empty() { String::new() } else { format!("{}: ", finding.worker) };
        let summary = printable(&format!("{worker}{}", finding.message));
        writeln!(out, "{lead} {summary} ({})", format_time(&finding.time))?;
        if !is_follow_up {
            finding.text.lines().try_for_each(|line| writeln!(out, "    {}", printable(line)))?;
        }
    }
    if response.workers.is_empty() {
        return Ok(());
    }
    let row = |worker: &Worker| {
        [
            printable(&worker.name),
            worker.state.as_deref().unwrap_or("-").replace('_', "-"),
            worker.step.map_or_else(|| "-".to_owned(), |step| step.to_string()),
            worker.last.as_deref().map_or_else(|| "-".to_owned(), format_time),
            format_count(worker.lines),
            format_count(worker.errors),
        ]
    };
    let rows: Vec<_> = response.workers.iter().map(row).collect();
    writeln!(out)?;
    let header = ["WORKER", "STATE", "STEP", "LAST", "LINES", "ERRORS"];
    write_table(out, header, &rows, [Left, Left, Right, Left, Right, Right])
}

/// Keeps log text from controlling the terminal.
fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}
