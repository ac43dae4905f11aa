//! `skald patterns`: groups the lines of a query into patterns.

use std::io::{self, Write};

use anyhow::{Context as _, Result};
use serde::Deserialize;
use skald_logql::units::format_bytes;

use crate::connection::Connection;
use crate::flags::TimeFlags;
use crate::http::RetryMode;
use crate::report::{TableFlags, cell, continuation, format_share};
use crate::reporter::{format_count, format_quantity};
use crate::search;
use crate::session::Session;
use crate::table::{Align, write_table};

/// Arguments of `skald patterns`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    search: search::Words,
    #[command(flatten)]
    output: TableFlags,
    #[command(flatten)]
    times: TimeFlags,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Deserialize)]
struct Report {
    lines: u64,
    bytes: u64,
    total_patterns: u64,
    patterns: Vec<Pattern>,
}

#[derive(Deserialize)]
struct Pattern {
    pattern: String,
    query: String,
    level: String,
    lines: u64,
    bytes: u64,
}

/// Prints the most frequent patterns.
pub(crate) async fn run(args: &Args, mut session: Session) -> Result<()> {
    let text = args.search.text();
    let mut parameters = args.times.to_parameters(session.now)?.to_vec();
    parameters.push(("query", search::to_logql(&session, &text, RetryMode::FailFast).await?));

    let report: Report = args.output.report.fetch(&mut session, "/api/v1/patterns", parameters).await?;
    if report.lines == 0 {
        search::report_empty(&session, "lines", &text, args.times.range(session.now)?).await;
    } else if args.output.report.is_text() {
        session.reporter.info(&summarize(&report));
        write_report(&mut session.out, &report, &args.output).context("failed to write")?;
    }
    session.out.flush().context("failed to write")
}

fn summarize(report: &Report) -> String {
    let lines = format_quantity(report.lines, "line", "lines");
    let patterns = format_quantity(report.total_patterns, "pattern", "patterns");
    let mut summary = format!("{lines} ({}) in {patterns}", format_bytes(report.bytes));

    if (report.patterns.len() as u64) < report.total_patterns {
        summary += &format!("; showing the {} most frequent (--limit)", report.patterns.len());
    }
    summary
}

fn write_report(out: &mut impl Write, report: &Report, flags: &TableFlags) -> io::Result<()> {
    let mut rows = Vec::new();
    for Pattern { pattern, query, level, lines, bytes } in &report.patterns {
        let share = format_share(*lines, report.lines);
        rows.push([format_count(*lines), share, format_bytes(*bytes), cell(level), cell(pattern)]);
        if flags.queries {
            rows.push(continuation(query));
        }
    }

    let align = [Align::Right, Align::Right, Align::Right, Align::Left, Align::Left];
    write_table(out, ["LINES", "SHARE", "BYTES", "LEVEL", "PATTERN"], &rows, align)
}
