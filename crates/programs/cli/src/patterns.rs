//! `skald patterns`: groups the lines of a query into patterns. Also has the parts that `skald compare` shares.

use std::io::{self, Write};

use anyhow::{Context as _, Result};
use clap::ValueEnum;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use skald_logql::units::format_bytes;

use crate::connection::Connection;
use crate::flags::TimeFlags;
use crate::http::RetryMode;
use crate::reporter::{format_count, format_quantity};
use crate::search;
use crate::session::Session;
use crate::table::{Align, write_table};

/// Longer patterns and lines are cut in tables.
const MAX_CELL_CHARS: usize = 200;

/// Arguments of `skald patterns`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    search: search::Words,
    #[command(flatten)]
    output: ReportFlags,
    #[command(flatten)]
    times: TimeFlags,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

/// Flags that select how an analysis is printed.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Output")]
pub(crate) struct ReportFlags {
    /// Maximum number of rows per table
    #[arg(short = 'n', long, value_name = "N", default_value_t = 30)]
    limit: usize,
    /// Output format
    #[arg(short, long, value_name = "FORMAT", default_value = "default")]
    output: ReportFormat,
    /// Print the query for the lines of each row
    #[arg(long)]
    pub(crate) queries: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ReportFormat {
    /// Tables.
    Default,
    /// The response of the HTTP API.
    #[value(alias = "jsonl")]
    Json,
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

    let report: Report = args.output.fetch(&mut session, "/api/v1/patterns", parameters).await?;
    if report.lines == 0 {
        search::report_empty(&session, "lines", &text, args.times.range(session.now)?).await;
    } else if args.output.is_text() {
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

fn write_report(out: &mut impl Write, report: &Report, flags: &ReportFlags) -> io::Result<()> {
    let mut rows = Vec::new();
    for Pattern { pattern, query, level, lines, bytes } in &report.patterns {
        let share = format_share(*lines, report.lines);
        rows.push([format_count(*lines), share, format_bytes(*bytes), cell(level), cell(pattern)]);
        if flags.queries {
            rows.push(continuation(query.clone()));
        }
    }

    let align = [Align::Right, Align::Right, Align::Right, Align::Left, Align::Left];
    write_table(out, ["LINES", "SHARE", "BYTES", "LEVEL", "PATTERN"], &rows, align)
}

impl ReportFlags {
    /// Returns `true` if the caller of [`Self::fetch`] has to print the report.
    pub(crate) fn is_text(&self) -> bool {
        self.output == ReportFormat::Default
    }

    /// Requests an analysis. For JSON output, also prints the response.
    pub(crate) async fn fetch<T: DeserializeOwned>(
        &self,
        session: &mut Session,
        path: &str,
        mut parameters: Vec<(&str, String)>,
    ) -> Result<T> {
        parameters.push(("limit", self.limit.to_string()));
        let body = session.client.get(path, &parameters).await?;

        if !self.is_text() {
            session.out.write_all(&body).context("failed to write")?;
        }
        serde_json::from_slice(&body).with_context(|| format!("unexpected response from {path}"))
    }
}

/// Returns `text` as one line of limited length that cannot control the terminal.
pub(crate) fn cell(text: &str) -> String {
    let mut cell = String::new();
    for (index, character) in text.chars().enumerate() {
        if index == MAX_CELL_CHARS {
            return cell + "…";
        }
        if character.is_control() {
            cell.extend(character.escape_default());
        } else {
            cell.push(character);
        }
    }
    cell
}

/// Returns a table row that has only a last column.
pub(crate) fn continuation<const N: usize>(text: String) -> [String; N] {
    let mut row = std::array::from_fn(|_| String::new());
    row[N - 1] = text;
    row
}

/// Formats `part` as a percentage of `total`.
pub(crate) fn format_share(part: u64, total: u64) -> String {
    let percent = 100.0 * part as f64 / total.max(1) as f64;
    if part > 0 && percent < 0.1 { "<0.1%".to_owned() } else { format!("{percent:.1}%") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cell_is_one_short_line_without_control_characters() {
        assert_eq!(cell("\x1b[31mé\nb"), r"\u{1b}[31mé\nb");
        assert_eq!(cell(&"é".repeat(300)), "é".repeat(MAX_CELL_CHARS) + "…");
    }
}
