//! `skald runs`: lists runs, or prints the diagnosis of one, from files or from the server.
//!
//! The *diagnosis* of a run says how it ended and why.

pub(crate) mod excerpt;
mod local;
mod print;
mod sacct;
pub(crate) mod verdict;

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use serde::de::{DeserializeOwned, IntoDeserializer as _};
use serde::{Deserialize, Serialize};
use skald_diagnosis::summary::{GroupBy, RunSummary, Tally};
use skald_diagnosis::{Category, Run, RunList, RunReport, Status};
use skald_logql::Expr;
use skald_model::TimeRange;
use skald_model::time::DAY;

use crate::Outcome;
use crate::connection::Connection;
use crate::files::walk::STDIN;
use crate::flags::TimeFlags;
use crate::http::RetryMode;
use crate::report::ReportFormat;
use crate::search;
use crate::session::Session;
use crate::time::Zone;

/// The lookbacks that are tried in turn if no flag sets the start. The longest one that covers at most
/// [`MAX_DEFAULT_BYTES`] of logs is used.
const DEFAULT_DAYS: [i64; 4] = [1, 7, 30, 20 * 365];
const MAX_DEFAULT_BYTES: u64 = 4 << 30;
/// The default lookback of a summary, and the least one before a run counts as not found.
const LONG_DAYS: i64 = 30;
const DEFAULT_LIMIT: usize = 1000;

/// Arguments of `skald runs`.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_arg("since", |arg| arg.help("Lookback from --to (6h, 7d), or a start time [default: as far as 4 GB of logs reach, or 30d for sums]")))]
pub struct Args {
    /// Log files and directories to read without a server, or the ID or an alias of a run on the server [default: list the server's runs]
    #[arg(value_name = "PATH|RUN")]
    targets: Vec<PathBuf>,
    /// Explain this run
    #[arg(long, value_name = "RUN")]
    run: Option<String>,
    /// List only runs with a status: failed, diverged, stalled, lost, cancelled, retrying, waiting, running, stopped, succeeded
    #[arg(long, value_delimiter = ',', value_parser = parse_variant::<Status>)]
    status: Vec<Status>,
    #[arg(long, value_delimiter = ',', value_parser = parse_variant::<Category>)]
    #[arg(
        help = "List only failures of a category: out_of_memory, hardware, network, code, data, time_limit, preempted, unknown"
    )]
    category: Vec<Category>,
    /// Print one row per cause, with its runs
    #[arg(long, conflicts_with = "output")]
    causes: bool,
    /// Output format
    #[arg(short, long, value_name = "FORMAT", default_value = "default")]
    output: ReportFormat,
    /// Print times in UTC
    #[arg(long)]
    utc: bool,
    /// The logs of the server in which to look for runs [default: all]
    #[arg(long, value_name = "QUERY")]
    query: Option<String>,
    /// Add up failures and GPU hours by node, owner or category. Any other name is the label or field that identifies a run
    /// on the server [default: detected]
    #[arg(long, alias = "group-by", value_name = "NAME")]
    by: Vec<String>,
    /// Maximum number of runs to list from the server
    #[arg(short = 'n', long, value_name = "N", default_value_t = DEFAULT_LIMIT)]
    limit: usize,
    #[command(flatten)]
    times: TimeFlags,
    #[command(flatten)]
    verdict: verdict::VerdictFlags,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Response {
    List(RunList),
    Diagnosis(Box<RunReport>),
    Summary(RunSummary),
}

fn parse_variant<T: DeserializeOwned>(text: &str) -> Result<T, serde::de::value::Error> {
    T::deserialize(text.to_lowercase().replace(['-', ' '], "_").into_deserializer())
}

pub(crate) async fn run(args: &Args, mut session: Session) -> Result<Outcome> {
    if args.group_by().is_some() && (args.causes || args.run.is_some() || args.has_filter()) {
        bail!(
            "--by node, owner or category counts all runs, and cannot be combined with --run, --status, --category or --causes"
        );
    }

    session.zone = if args.utc { Zone::Utc } else { Zone::Local };
    let response = match &args.targets[..] {
        [] => request(args, &session, args.run.as_deref()).await?,
        [word] if word == Path::new("list") && !is_path(word) => request(args, &session, None).await?,
        [name] if !is_path(name) => {
            let name = name.to_string_lossy();
            request(args, &session, Some(&name)).await.with_context(|| {
                format!("there is no file {name}, so it was taken for a run on the server")
            })?
        }
        _ => read_files(args, &session).await?,
    };

    let warnings = match &response {
        Response::List(list) => &list.warnings,
        Response::Diagnosis(report) => &report.warnings,
        Response::Summary(summary) => &summary.warnings,
    };
    session.reporter.warn_all(warnings);

    let out = &mut session.out;
    let zone = session.zone;
    match &response {
        _ if args.output == ReportFormat::Json => writeln!(out, "{}", serde_json::to_string(&response)?)?,
        Response::Diagnosis(report) => print::diagnosis(out, report, zone)?,
        Response::Summary(summary) => print::summary(out, summary)?,
        Response::List(list) if list.runs.is_empty() => {}
        Response::List(list) if args.causes => print::causes(out, &list.runs)?,
        Response::List(list) => print::list(out, &list.runs, zone)?,
    }
    out.flush().context("failed to write")?;

    match &response {
        Response::List(list) if !list.runs.is_empty() => session.reporter.info(&print::totals(&list.runs)),
        Response::Summary(summary) if summary.totals.runs > 0 => {
            session.reporter.info(&print::summary_totals(&summary.totals));
        }
        _ => {}
    }
    if args.verdict.exit_verdict { verdict_outcome(&response, warnings) } else { Ok(Outcome::Success) }
}

/// Removes the runs that `--status` and `--category` exclude. If that leaves none, says which there are.
fn apply_filters(args: &Args, session: &Session, list: &mut RunList) {
    if !list.runs.is_empty() && !list.runs.iter().any(|run| args.selects(run)) {
        session
            .reporter
            .info(&format!("--status and --category leave none of {}", print::totals(&list.runs)));
    }
    list.runs.retain(|run| args.selects(run));
}

fn verdict_outcome(response: &Response, warnings: &[String]) -> Result<Outcome> {
    let run = match response {
        Response::Diagnosis(report) => &report.run,
        Response::List(list) if list.runs.len() == 1 => &list.runs[0],
        _ => bail!("--exit-verdict needs exactly one run; name its file, or add --run"),
    };
    // A scheduler sees only the exit code, and the failure may be in a file that could not be read.
    let no_failure = if warnings.is_empty() { Outcome::Success } else { Outcome::Incomplete };
    Ok(run.next.verdict.map_or(no_failure, Outcome::Verdict))
}

fn is_path(target: &Path) -> bool {
    target.exists()
        || target == Path::new(STDIN)
        || target.starts_with(".")
        || target.to_string_lossy().ends_with('/')
}

impl Args {
    fn has_filter(&self) -> bool {
        !self.status.is_empty() || !self.category.is_empty()
    }

    fn selects(&self, run: &Run) -> bool {
        let matches_status = self.status.is_empty() || self.status.contains(&run.status);
        let matches_category = self.category.is_empty()
            || run.category.is_some_and(|category| self.category.contains(&category));
        matches_status && matches_category
    }

    fn group_by(&self) -> Option<GroupBy> {
        self.by.iter().rev().find_map(|name| parse_variant(name).ok())
    }

    /// Returns the label or field that identifies a run.
    fn key(&self) -> Option<&String> {
        self.by.iter().rfind(|name| parse_variant::<GroupBy>(name).is_err())
    }
}

async fn read_files(args: &Args, session: &Session) -> Result<Response> {
    if let Some(key) = args.key().filter(|key| *key != local::KEY) {
        bail!("the runs in files can be added up by node, owner or category, but not by {key:?}");
    }

    let paths = args.targets.clone();
    let wanted = args.run.clone();
    let now = session.now;
    let site = args.verdict.load_known_failures()?;
    #[expect(clippy::disallowed_methods, reason = "the command has no other work, and must react to Ctrl-C")]
    let reading = tokio::task::spawn_blocking(move || local::diagnose(&paths, wanted.as_deref(), &site, now));
    let local::Reports { mut reports, warnings } = reading.await??;

    let found = reports.len();
    let range = args.times.range(now)?;
    if args.times.has_start() {
        reports.retain(|report| report.run.last.0 >= range.start);
    }
    if args.times.to.is_some() {
        reports.retain(|report| report.run.first.0 < range.end);
    }
    if let Some(name) = &args.run
        && reports.is_empty()
    {
        bail!("these files have no run {name:?}; omit --run to list their runs");
    }
    if found == 0 {
        session.reporter.info("no runs found: the files are empty or do not look like logs; a file that is named alone is always read");
    } else if reports.is_empty() {
        session.reporter.info("no runs found: all runs in these files are outside the time range; omit --since, --from and --to");
    }

    if let Some(group_by) = args.group_by() {
        let mut tally = Tally::new(group_by);
        for report in &reports {
            tally.add(&report.run);
        }
        return Ok(Response::Summary(RunSummary { warnings, ..tally.finish() }));
    }

    // A single run is shown as a diagnosis, unless a flag implies a list. JSON does, so that its shape is stable.
    let wants_list = args.output == ReportFormat::Json || args.causes || args.has_filter();
    if reports.len() == 1 && (args.run.is_some() || !wants_list) {
        return Ok(Response::Diagnosis(Box::new(RunReport { warnings, ..reports.remove(0) })));
    }
    let runs: Vec<_> = reports.into_iter().map(|report| report.run).collect();
    let mut list = RunList { keys: vec![local::KEY.to_owned()], total_runs: runs.len(), runs, warnings };
    apply_filters(args, session, &mut list);
    Ok(Response::List(list))
}

async fn request(args: &Args, session: &Session, run: Option<&str>) -> Result<Response> {
    if args.verdict.known_failures.is_some() {
        bail!("--known-failures applies to files; a server reads runtime_config.known_failures_file");
    }

    let mut range = args.times.range(session.now)?;
    let text = args.query.as_deref().unwrap_or_default();
    let query = search::to_logql(session, text, RetryMode::FailFast).await?;

    let group_by = if run.is_none() { args.group_by() } else { None };
    let long = TimeRange::new(range.end - LONG_DAYS * DAY, range.end);
    if !args.times.has_start() {
        range = if group_by.is_some() { long } else { widen(&query, session, range).await };
    }
    let parameters = |range, name, value| {
        let mut parameters = selection(&query, range);
        parameters.extend(args.key().map(|key| ("by", key.clone())).into_iter().chain([(name, value)]));
        parameters
    };

    if let Some(group_by) = group_by {
        let parameters = parameters(range, "group_by", group_by.to_string());
        let summary: RunSummary = session.client.get_json("/api/v1/runs/summary", &parameters).await?;
        if summary.totals.runs == 0 {
            report_no_runs(session, text, range).await;
        }
        return Ok(Response::Summary(summary));
    }
    let Some(run) = run else {
        // The server does not filter, and the limit is meant for the runs that are left.
        let limit = if args.has_filter() { args.limit.max(DEFAULT_LIMIT) } else { args.limit };
        let parameters = parameters(range, "limit", limit.to_string());
        let mut list: RunList = session.client.get_json("/api/v1/runs", &parameters).await?;
        if list.runs.is_empty() {
            report_no_runs(session, text, range).await;
        }
        apply_filters(args, session, &mut list);
        list.runs.truncate(args.limit);
        return Ok(Response::List(list));
    };

    let path = "/api/v1/runs/diagnosis";
    let mut report = session.client.get_json(path, &parameters(range, "run", run.to_owned())).await;
    let status =
        report.as_ref().err().and_then(|error| error.downcast_ref::<skald_http_client::Error>()?.status());
    if status.is_some_and(|status| status == 400) && !args.times.has_start() && range.start > long.start {
        session.reporter.info(&format!("not found yet; searching the last {LONG_DAYS} days"));
        report = session.client.get_json(path, &parameters(long, "run", run.to_owned())).await;
    }
    report.map(Response::Diagnosis)
}

async fn report_no_runs(session: &Session, text: &str, range: TimeRange) {
    search::report_empty(session, "runs found on the server", text, range).await;
    session
        .reporter
        .info("--by takes node, owner, category, or the label or field that identifies a run. `skald runs PATH` reads files.");
}

/// Returns the longest time range that is quick to search and that the server permits.
async fn widen(query: &str, session: &Session, mut range: TimeRange) -> TimeRange {
    #[derive(Deserialize)]
    struct Stats {
        bytes: u64,
    }

    // The index knows only whole streams.
    let Ok(Expr::Log(log)) = skald_logql::parse(query) else { return range };
    let selector = log.selector.to_string();

    for days in DEFAULT_DAYS {
        let wider = TimeRange::new((range.end - days * DAY).max(0), range.end);
        let parameters = selection(&selector, wider);
        let stats = match session.client.get_once("/loki/api/v1/index/stats", &parameters).await {
            Ok(body) => serde_json::from_slice::<Stats>(&body).ok(),
            Err(error) if error.status().is_some() => None,
            // The request for the runs will report that the server is unreachable.
            Err(_) => break,
        };

        if stats.is_none_or(|stats| stats.bytes > MAX_DEFAULT_BYTES) {
            let start = crate::time::format_minutes(range.start, session.zone);
            session.reporter.info(&format!("searching from {start}; pass --since for older runs"));
            break;
        }
        range = wider;
    }
    range
}

fn selection(query: &str, range: TimeRange) -> Vec<(&'static str, String)> {
    vec![("query", query.to_owned()), ("start", range.start.to_string()), ("end", range.end.to_string())]
}
