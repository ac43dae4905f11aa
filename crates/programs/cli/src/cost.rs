//! `skald cost`: prints stored bytes by service and pattern, and the rules that would save them.
//!
//! Streams are grouped by the value of the `--by` label.

use std::io::{self, Write};

use anyhow::{Context as _, Result};
use serde::Deserialize;
use skald_logql::units::format_bytes;

use crate::connection::Connection;
use crate::flags::TimeFlags;
use crate::report::{TableFlags, cell, continuation, format_share};
use crate::reporter::format_count;
use crate::search;
use crate::session::Session;
use crate::table::{Align, write_table};

/// Arguments of `skald cost`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// A search for labels such as app:checkout, or a stream selector such as '{namespace="prod"}'
    #[arg(default_value = "{}")]
    selector: String,
    /// Stream label to group by
    #[arg(long, value_name = "NAME", default_value = "service_name")]
    by: String,
    /// Label value whose patterns and savings to print [default: the one that stores the most]
    #[arg(long, value_name = "VALUE")]
    group: Option<String>,
    /// Maximum number of patterns; 0 prints only the groups, and scans no lines
    #[arg(long, value_name = "N", default_value_t = 10)]
    patterns: u64,
    #[command(flatten)]
    output: TableFlags,
    #[command(flatten)]
    times: TimeFlags,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Deserialize)]
struct Report {
    by: String,
    stored_bytes: u64,
    total_groups: usize,
    groups: Vec<Row>,
    detail: Option<Detail>,
}

/// The patterns and savings of the selected group.
#[derive(Deserialize)]
struct Detail {
    query: String,
    stored_bytes: u64,
    total_patterns: usize,
    patterns: Vec<Row>,
    savings: Vec<Saving>,
}

/// A group or a pattern.
#[derive(Deserialize)]
struct Row {
    #[serde(alias = "pattern")]
    value: String,
    query: String,
    lines: u64,
    raw_bytes: u64,
    stored_bytes: u64,
    estimated_bytes: u64,
    #[serde(default)]
    savings: Vec<Saving>,
}

#[derive(Deserialize)]
struct Saving {
    description: String,
    saved_bytes: u64,
    snippet: String,
    cautions: Vec<String>,
}

/// Prints the groups, and the patterns and savings of one of them.
pub(crate) async fn run(args: &Args, mut session: Session) -> Result<()> {
    let selector = search::to_selector(&session, &args.selector).await?;
    let mut parameters = args.times.to_parameters(session.now)?.to_vec();
    parameters.extend([
        ("query", selector.clone()),
        ("by", args.by.clone()),
        ("group", args.group.clone().unwrap_or_default()),
        ("patterns", args.patterns.to_string()),
    ]);

    let report: Report = args.output.report.fetch(&mut session, "/api/v1/cost", parameters).await?;
    if report.groups.is_empty() {
        search::report_empty(&session, "entries", &selector, args.times.range(session.now)?).await;
    } else if args.output.report.is_text() {
        write_report(&mut session.out, &report, &args.output).context("failed to write")?;
    }
    session.out.flush().context("failed to write")
}

fn write_report(out: &mut impl Write, report: &Report, flags: &TableFlags) -> io::Result<()> {
    write_rows(
        out,
        &report.by.to_uppercase(),
        &report.groups,
        report.total_groups,
        report.stored_bytes,
        flags,
    )?;
    if report.groups.iter().any(|group| group.estimated_bytes > 0) {
        writeln!(out, "~ includes an estimate for lines that are not flushed yet")?;
    }

    let Some(detail) = &report.detail else { return Ok(()) };
    writeln!(out, "\nPatterns of {}, estimated from a sample:", detail.query)?;
    write_rows(out, "PATTERN", &detail.patterns, detail.total_patterns, detail.stored_bytes, flags)?;

    if let Some(first) = detail.patterns.first() {
        write_savings(out, "First pattern", &first.savings)?;
    }
    write_savings(out, &detail.query, &detail.savings)
}

/// Writes each saving as a configuration snippet, with its description in comments.
fn write_savings(out: &mut impl Write, subject: &str, savings: &[Saving]) -> io::Result<()> {
    for Saving { description, saved_bytes, snippet, cautions } in savings {
        write!(out, "\n# {subject}: {description}")?;
        if *saved_bytes > 0 {
            write!(out, " (saves about {})", format_bytes(*saved_bytes))?;
        }
        writeln!(out)?;

        for caution in cautions {
            writeln!(out, "# Caution: {caution}")?;
        }
        write!(out, "{snippet}")?;
    }
    Ok(())
}

/// Writes `rows` as a table. They are the first of `total_rows` rows, which together store `total_bytes`.
fn write_rows(
    out: &mut impl Write,
    value_heading: &str,
    rows: &[Row],
    total_rows: usize,
    total_bytes: u64,
    flags: &TableFlags,
) -> io::Result<()> {
    let mut cells = Vec::new();
    for row in rows {
        let estimate_mark = if row.estimated_bytes > 0 { "~" } else { "" };
        cells.push([
            format!("{estimate_mark}{}", format_bytes(row.stored_bytes)),
            format_share(row.stored_bytes, total_bytes),
            format_bytes(row.raw_bytes),
            format_count(row.lines),
            if row.value.is_empty() { "(none)".to_owned() } else { cell(&row.value) },
        ]);
        if flags.queries {
            cells.push(continuation(&row.query));
        }
    }

    let align = [Align::Right, Align::Right, Align::Right, Align::Right, Align::Left];
    write_table(out, ["STORED", "SHARE", "RAW", "LINES", value_heading], &cells, align)?;
    if total_rows > rows.len() {
        writeln!(out, "and {} more", total_rows - rows.len())?;
    }
    Ok(())
}
