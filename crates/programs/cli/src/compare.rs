//! `skald compare`: prints how the lines of a query differ from a baseline.
//!
//! The server compares the selection, which the user asks about, with a baseline.

use std::io::{self, Write};
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::Deserialize;
use skald_config::units::parse_duration;
use skald_logql::syntax::quote;
use skald_model::rfc3339;

use crate::connection::Connection;
use crate::flags::TimeFlags;
use crate::http::RetryMode;
use crate::report::{TableFlags, cell, continuation, format_share};
use crate::reporter::{format_count, format_quantity};
use crate::session::Session;
use crate::table::{Align, write_table};
use crate::{search, time};

/// Arguments of `skald compare`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    search: search::Words,
    /// Log query to compare with, in the same time range [default: QUERY, in the period before]
    #[arg(long, value_name = "QUERY")]
    baseline: Option<String>,
    /// Start of the baseline; without --baseline-to, it is as long as the selection
    #[arg(long, value_name = "TIME")]
    baseline_from: Option<String>,
    /// End of the baseline
    #[arg(long, value_name = "TIME")]
    baseline_to: Option<String>,
    /// Compare with the same period this much earlier (1d, 7d)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with_all = ["baseline_from", "baseline_to"])]
    baseline_offset: Option<Duration>,
    #[command(flatten)]
    output: TableFlags,
    #[command(flatten)]
    times: TimeFlags,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

/// The response of `/api/v1/compare`.
#[derive(Deserialize)]
struct Report {
    status: String,
    selection: Totals,
    baseline: Totals,
    patterns: Vec<Pattern>,
    omitted_patterns: u64,
    fields: Vec<Field>,
    omitted_fields: u64,
}

#[derive(Deserialize)]
struct Totals {
    query: String,
    ranges: Vec<Span>,
    seconds: f64,
    lines: u64,
}

#[derive(Deserialize)]
struct Span {
    start: String,
    end: String,
}

/// The line counts of a pattern or field on both sides, and the query that finds those lines.
#[derive(Deserialize)]
struct Difference {
    change: String,
    lines: u64,
    baseline_lines: u64,
    query: String,
    #[serde(flatten)]
    span: Span,
}

#[derive(Deserialize)]
struct Pattern {
    pattern: String,
    level: String,
    expected_lines: f64,
    labels: Vec<Label>,
    settings: Vec<Setting>,
    #[serde(flatten)]
    difference: Difference,
}

#[derive(Deserialize)]
struct Setting {
    name: String,
    value: String,
    baseline_value: String,
}

#[derive(Deserialize)]
struct Label {
    name: String,
    value: String,
}

#[derive(Deserialize)]
struct Field {
    name: String,
    operator: String,
    value: String,
    estimated: bool,
    #[serde(flatten)]
    difference: Difference,
}

/// Prints the totals of both sides, then the patterns and fields that differ.
pub(crate) async fn run(args: &Args, mut session: Session) -> Result<()> {
    let parameters = request_parameters(args, &session).await?;
    let report: Report = args.output.report.fetch(&mut session, "/api/v1/compare", parameters).await?;
    if args.output.report.is_text() {
        report.write(&mut session.out, &args.output).context("failed to write")?;
    }
    session.out.flush().context("failed to write")?;

    let range = args.times.range(session.now)?;
    let is_same_period =
        args.baseline_from.is_none() && args.baseline_to.is_none() && args.baseline_offset.is_none();
    if report.selection.lines == 0 {
        search::report_empty(&session, "lines", &args.search.text(), range).await;
    } else if let Some(baseline) = &args.baseline
        && report.baseline.lines == 0
        && is_same_period
    {
        search::report_empty(&session, "lines of the baseline", baseline, range).await;
    }
    Ok(())
}

async fn request_parameters(args: &Args, session: &Session) -> Result<Vec<(&'static str, String)>> {
    let mut parameters = args.times.to_parameters(session.now)?.to_vec();
    parameters.push(("query", search::to_logql(session, &args.search.text(), RetryMode::FailFast).await?));
    if let Some(baseline) = &args.baseline {
        parameters.push(("baseline", search::to_logql(session, baseline, RetryMode::FailFast).await?));
    }

    if let Some(text) = &args.baseline_from {
        let start = time::parse_flag("--baseline-from", text, session.now)?;
        parameters.push(("baseline_start", time::format_exact(start)));
    }
    if let Some(text) = &args.baseline_to {
        let end = time::parse_flag("--baseline-to", text, session.now)?;
        parameters.push(("baseline_end", time::format_exact(end)));
    }
    if let Some(offset) = args.baseline_offset {
        parameters.push(("baseline_offset", format!("{}ms", offset.as_millis())));
    }
    Ok(parameters)
}

impl Report {
    fn write(&self, out: &mut impl Write, flags: &TableFlags) -> io::Result<()> {
        let totals = [self.selection.row("selection"), self.baseline.row("baseline")];
        let align = [Align::Left, Align::Right, Align::Right, Align::Left, Align::Left];
        write_table(out, ["", "LINES", "PER MINUTE", "TIME", "QUERY"], &totals, align)?;

        if self.status == "compared" && self.patterns.is_empty() && self.fields.is_empty() {
            writeln!(out, "\nNo differences in patterns, labels or fields.")?;
        }
        self.write_patterns(out, flags)?;
        self.write_fields(out, flags)
    }

    fn write_patterns(&self, out: &mut impl Write, flags: &TableFlags) -> io::Result<()> {
        let mut rows = Vec::new();
        for pattern in &self.patterns {
            rows.push(pattern.row());
            for Setting { name, value, baseline_value } in &pattern.settings {
                rows.push(continuation(&format!("  {name}: {baseline_value} → {value}")));
            }
            if !pattern.labels.is_empty() {
                rows.push(continuation(&format!("  from {}", pattern.format_labels())));
            }
            if flags.queries {
                rows.push(continuation(&pattern.difference.command()));
            }
        }

        let header = ["CHANGE", "LINES", "BASELINE", "LEVEL", "PATTERN"];
        let align = [Align::Left, Align::Right, Align::Right, Align::Left, Align::Left];
        write_section(out, header, &rows, align, self.omitted_patterns)
    }

    fn write_fields(&self, out: &mut impl Write, flags: &TableFlags) -> io::Result<()> {
        let mut rows = Vec::new();
        for field in &self.fields {
            let difference = &field.difference;
            let lines = field.format_lines(difference.lines, &self.selection);
            let baseline = field.format_lines(difference.baseline_lines, &self.baseline);
            rows.push([difference.change.clone(), lines, baseline, cell(&field.condition())]);
            if flags.queries {
                rows.push(continuation(&difference.command()));
            }
        }

        let header = ["CHANGE", "LINES", "BASELINE", "LABEL OR FIELD"];
        let align = [Align::Left, Align::Right, Align::Right, Align::Left];
        write_section(out, header, &rows, align, self.omitted_fields)
    }
}

fn write_section<const N: usize>(
    out: &mut impl Write,
    header: [&str; N],
    rows: &[[String; N]],
    align: [Align; N],
    omitted: u64,
) -> io::Result<()> {
    if !rows.is_empty() {
        writeln!(out)?;
        write_table(out, header, rows, align)?;
    }
    if omitted > 0 {
        writeln!(out, "… and {}", format_quantity(omitted, "more row", "more rows"))?;
    }
    Ok(())
}

impl Totals {
    fn row(&self, name: &str) -> [String; 5] {
        let ranges: Vec<_> = self
            .ranges
            .iter()
            .map(|span| format!("{} to {}", whole_seconds(&span.start), whole_seconds(&span.end)))
            .collect();
        let rate = if self.lines == 0 { 0.0 } else { self.lines as f64 * 60.0 / self.seconds };
        [
            name.to_owned(),
            format_count(self.lines),
            format!("{rate:.1}"),
            ranges.join(", "),
            cell(&self.query),
        ]
    }
}

/// Removes the fraction from an RFC 3339 time.
fn whole_seconds(time: &str) -> String {
    rfc3339::parse(time.as_bytes()).map_or_else(String::new, rfc3339::format_seconds)
}

impl Pattern {
    fn row(&self) -> [String; 5] {
        let Difference { lines, baseline_lines, .. } = self.difference;
        let change = match self.difference.change.as_str() {
            // The server rounds `expected_lines` to hundredths, so the lower bound prevents a division by zero.
            "more" => format!("{:.1}x more", lines as f64 / self.expected_lines.max(0.01)),
            "less" => format!("{:.1}x less", self.expected_lines / lines as f64),
            other => other.to_owned(),
        };
        [change, format_count(lines), format_count(baseline_lines), cell(&self.level), cell(&self.pattern)]
    }

    fn format_labels(&self) -> String {
        let labels: Vec<_> =
            self.labels.iter().map(|label| format!("{}={}", label.name, quote(&label.value))).collect();
        labels.join(", ")
    }
}

impl Field {
    /// Formats a line count with its percentage of `totals`.
    fn format_lines(&self, lines: u64, totals: &Totals) -> String {
        let mark = if self.estimated { "~" } else { "" };
        format!("{mark}{} ({})", format_count(lines), format_share(lines, totals.lines))
    }

    fn condition(&self) -> String {
        let Self { name, operator, value, .. } = self;
        if operator == "=" {
            format!("{name}={}", quote(value))
        } else {
            format!("{name} {operator} {value}")
        }
    }
}

impl Difference {
    /// Returns the shell command that prints the lines.
    fn command(&self) -> String {
        let query = self.query.replace('\'', r"'\''");
        format!("  skald query '{query}' --from {} --to {}", self.span.start, self.span.end)
    }
}
