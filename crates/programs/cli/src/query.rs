//! `skald query`: runs an instant query or a paginated range query.
//!
//! If a log query is interrupted or fails, the command prints the flags for a *continuation*: another run that
//! searches the rest of the time range.

mod progress;
mod range;

use std::io::Write as _;
use std::ops::ControlFlow;

use anyhow::{Context as _, Result, ensure};
use skald_logql::units::format_bytes;
use skald_model::time::TimeRange;
use skald_runtime::CancellationToken;

use self::progress::Progress;
use self::range::RangeQuery;
use crate::connection::Connection;
use crate::context::{self, ContextFlags};
use crate::flags::{OutputFormat, TimeFlags};
use crate::http::{RetryMode, is_timeout};
use crate::output::{DisplayFlags, Printer};
use crate::pagination::{FetchedPage, TimestampOverflow};
use crate::reporter::format_quantity;
use crate::response::{self, Entry, QueryResult, QueryStats};
use crate::session::Session;
use crate::{Outcome, metric, search};

/// Arguments of `skald query`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    search: search::Words,
    /// Evaluate a metric query at a single time, given by --to
    #[arg(long, conflicts_with_all = ["since", "from", "forward", "step"])]
    instant: bool,
    /// Maximum number of lines to print; 0 means unlimited
    #[arg(short = 'n', long, alias = "tail", value_name = "N", default_value_t = 100)]
    limit: u64,
    /// Lines per request; larger results are paginated
    #[arg(long, value_name = "N", default_value_t = 5000, value_parser = clap::value_parser!(u64).range(1..))]
    batch: u64,
    /// Print the oldest lines first
    #[arg(long)]
    forward: bool,
    /// Resolution step of a metric query, for example 30s or 5m
    #[arg(long, value_name = "DURATION")]
    step: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Default)]
    output: OutputFormat,
    /// Print query statistics to stderr
    #[arg(long)]
    stats: bool,
    /// Print the LogQL of a search, the executed plan, and why cheaper steps were rejected, to stderr
    #[arg(long)]
    explain: bool,
    #[command(flatten)]
    context: ContextFlags,
    #[command(flatten)]
    times: TimeFlags,
    #[command(flatten)]
    display: DisplayFlags,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

impl Args {
    /// Returns the request parameters of `--step` and `--explain`.
    fn optional_parameters(&self) -> Vec<(&'static str, String)> {
        let mut parameters = Vec::new();
        if let Some(step) = &self.step {
            parameters.push(("step", step.clone()));
        }
        if self.explain {
            parameters.push(("explain", "true".to_owned()));
        }
        parameters
    }
}

/// Why a range query sends no more requests.
#[derive(Debug)]
enum Ending {
    Complete,
    Interrupted,
    Failed(anyhow::Error),
}

/// Runs the query and prints the results.
pub(crate) async fn run(args: &Args, mut session: Session) -> Result<Outcome> {
    session.zone = args.display.zone();
    let interrupt = session.interrupt.clone();
    let text = args.search.text();
    let translation = search::to_logql(&session, &text, RetryMode::FailFast);
    let Some(logql) = interrupt.run_until_cancelled(translation).await.transpose()? else {
        return Ok(Outcome::Interrupted);
    };
    if args.explain && logql != text {
        session.reporter.info(&format!("LogQL: {logql}"));
    }

    let mut stats = QueryStats::default();
    let result = if args.instant {
        until_interrupted(&interrupt, run_instant(args, &logql, &mut session, &mut stats)).await
    } else {
        run_range(args, &logql, &mut session, &mut stats).await
    };
    session.reporter.clear_progress();
    if result? == Outcome::Interrupted {
        return Ok(Outcome::Interrupted);
    }

    session.out.flush().context("failed to write")?;
    if args.stats {
        print_stats(&session, &stats);
    }
    if args.explain {
        match &stats.plan {
            Some(plan) => plan.write(&mut std::io::stderr()).context("failed to write")?,
            None => session.reporter.warn("the server returned no query plan; --explain requires Skald"),
        }
    }
    Ok(Outcome::Success)
}

/// Runs `work`, unless Ctrl-C comes first.
async fn until_interrupted(
    interrupt: &CancellationToken,
    work: impl Future<Output = Result<()>>,
) -> Result<Outcome> {
    match interrupt.run_until_cancelled(work).await {
        Some(result) => result.map(|()| Outcome::Success),
        None => Ok(Outcome::Interrupted),
    }
}

async fn run_instant(args: &Args, logql: &str, session: &mut Session, stats: &mut QueryStats) -> Result<()> {
    let time = args.times.range(session.now)?.end;
    let mut parameters =
        vec![("query", logql.to_owned()), ("time", time.to_string()), ("limit", args.limit.to_string())];
    parameters.extend(args.optional_parameters());

    let body = session.client.get("/loki/api/v1/query", &parameters).await?;
    let samples = parse_response(stats, &body)?;
    ensure!(
        !matches!(samples, QueryResult::Streams(_)),
        "--instant needs a metric query; omit it to see the lines"
    );
    print_samples(session, args, TimeRange::new(time, time), samples).await
}

async fn run_range(
    args: &Args,
    logql: &str,
    session: &mut Session,
    stats: &mut QueryStats,
) -> Result<Outcome> {
    let range = args.times.range(session.now)?;
    let with_context = args.context.is_enabled();
    ensure!(!with_context || args.limit > 0, "context lines (-A, -B, -C) require a --limit greater than 0");

    let mut query = RangeQuery::new(args, logql, range);
    let mut printer = Printer::new(args.output, args.display.clone(), session.use_color);
    let mut matches = Vec::new();
    let ending = loop {
        let page = match fetch_with_progress(session, args, &mut query).await {
            ControlFlow::Continue(page) => page,
            ControlFlow::Break(Ending::Failed(error)) if error.is::<TimestampOverflow>() => {
                // A continuation would fail at the same timestamp, so print the entries that were left for it.
                if !with_context {
                    print_entries(session, &mut printer, &query.into_held_back())?;
                }
                return Err(error);
            }
            ControlFlow::Break(ending) => break ending,
        };

        let streams = match parse_response(stats, &page.body)? {
            QueryResult::Streams(streams) => streams,
            samples => return print_samples(session, args, range, samples).await.map(|()| Outcome::Success),
        };
        let entries = query.accept(&page, response::flatten_streams(streams));
        if with_context {
            matches.extend(entries);
        } else {
            print_entries(session, &mut printer, &entries)?;
        }
    };

    // An unfinished search prints its matches too, because its continuation will not find them again.
    let printed = print_with_context(session, args, &mut printer, &matches).await?;
    let searched = report_ending(session, args, &query, ending)?;
    if searched == Outcome::Success && query.matches() == 0 {
        search::report_empty(session, "results", &args.search.text(), range).await;
    } else if args.limit > 0 && query.matches() == args.limit {
        session.reporter.info(&format!(
            "stopped at --limit {}; there may be more lines, and --limit 0 prints all",
            args.limit
        ));
    } else if searched == Outcome::Success && !args.times.has_start() {
        session.reporter.info("searched one hour; for older lines, use --since");
    }
    Ok(if printed == Outcome::Interrupted { printed } else { searched })
}

/// Shows the progress line while it fetches the next page.
async fn fetch_with_progress(
    session: &Session,
    args: &Args,
    query: &mut RangeQuery<'_>,
) -> ControlFlow<Ending, FetchedPage> {
    if let Some(progress) = query.progress() {
        session.reporter.draw_progress(Some(progress.fraction()), || progress.line(args.display.zone()));
    }
    let fetched = session.interrupt.run_until_cancelled(query.fetch(&session.client)).await;
    session.reporter.clear_progress();

    match fetched {
        Some(Ok(Some(page))) => ControlFlow::Continue(page),
        Some(Ok(None)) => ControlFlow::Break(Ending::Complete),
        Some(Err(error)) => ControlFlow::Break(Ending::Failed(error)),
        None if query.is_complete() => ControlFlow::Break(Ending::Complete),
        None => ControlFlow::Break(Ending::Interrupted),
    }
}

/// Prints `matches` with their context lines, or without them if Ctrl-C comes while those are fetched.
async fn print_with_context(
    session: &mut Session,
    args: &Args,
    printer: &mut Printer,
    matches: &[Entry],
) -> Result<Outcome> {
    if matches.is_empty() {
        return Ok(Outcome::Success);
    }

    let interrupt = session.interrupt.clone();
    let write = context::write(session, printer, args.output, args.context, matches.to_vec());
    if interrupt.is_cancelled() {
        // An earlier Ctrl-C has stopped the search. The user still wants the context of the matches so far.
        write.await?;
        return Ok(Outcome::Success);
    }

    let outcome = until_interrupted(&interrupt, write).await?;
    if outcome == Outcome::Interrupted {
        print_entries(session, printer, matches)?;
        session.reporter.warn("interrupted while fetching context, so the matches are printed without it");
    }
    Ok(outcome)
}

async fn print_samples(
    session: &mut Session,
    args: &Args,
    range: TimeRange,
    samples: QueryResult,
) -> Result<()> {
    if samples.is_empty() {
        search::report_empty(session, "results", &args.search.text(), range).await;
    }
    metric::write(&mut session.out, args.output, args.display.zone(), samples).context("failed to write")
}

/// Says if the result is incomplete.
fn report_ending(session: &Session, args: &Args, query: &RangeQuery<'_>, ending: Ending) -> Result<Outcome> {
    match ending {
        Ending::Complete => Ok(Outcome::Success),
        Ending::Interrupted => {
            if let Some(progress) = query.progress() {
                report_unfinished(session, args, "interrupted", progress);
            }
            Ok(Outcome::Interrupted)
        }
        Ending::Failed(error) => {
            if let Some(progress) = query.progress() {
                if error.downcast_ref().is_some_and(is_timeout) {
                    report_unfinished(session, args, "timed out", progress);
                } else if !progress.searched().is_empty() {
                    report_unfinished(session, args, "failed", progress);
                }
            }
            Err(error)
        }
    }
}

/// Says how far a search got and how to continue it. `--quiet` does not hide this, since the result is incomplete.
fn report_unfinished(session: &Session, args: &Args, reason: &str, progress: Progress) {
    let summary = progress.summary(args.display.zone());
    let flags = progress.continuation_flags(args.limit);
    session.reporter.warn(&format!(
        "{reason}: {summary}\nto continue, repeat the command with this time range and limit:\n{flags}"
    ));
}

/// Prints `entries` to stdout. If the common labels changed, prints them to stderr first.
pub(crate) fn print_entries(session: &mut Session, printer: &mut Printer, entries: &[Entry]) -> Result<()> {
    if let Some(common) = printer.update_common_labels(entries) {
        session.reporter.info(&format!("common labels: {common}"));
    }
    printer.write(&mut session.out, entries).and_then(|()| session.out.flush()).context("failed to write")
}

fn parse_response(stats: &mut QueryStats, body: &[u8]) -> Result<QueryResult> {
    stats.add(QueryStats::from_response(body));
    response::parse(body)
}

fn print_stats(session: &Session, stats: &QueryStats) {
    let bytes = stats.total_bytes_processed;
    let rate = if stats.exec_time > 0.0 { bytes as f64 / stats.exec_time } else { 0.0 };
    let lines = [
        format!(
            "processed {} in {}",
            format_bytes(bytes),
            format_quantity(stats.total_lines_processed, "line", "lines")
        ),
        format!(
            "matched   {}, returned {}",
            format_quantity(stats.total_post_filter_lines, "line", "lines"),
            format_quantity(stats.total_entries_returned, "entry", "entries")
        ),
        format!(
            "took      {:.3} s ({}/s), queued for {:.3} s",
            stats.exec_time,
            format_bytes(rate as u64),
            stats.queue_time
        ),
    ];

    for line in lines {
        session.reporter.warn(&line);
    }
}
