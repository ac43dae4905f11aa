//! `skald compare`: prints how the lines of a query differ from a baseline.

use std::io::{self, Write};

use anyhow::{Context as _, Result};
use serde::Deserialize;
use skald_config::units::parse_nanos;
use skald_logql::syntax::quote;
use skald_model::rfc3339;

use crate::connection::Connection;
use crate::flags::TimeFlags;
use crate::http::RetryMode;
use crate::metric::{Align, write_table};
use crate::patterns::{ReportFlags, cell, continuation, format_share};
use crate::reporter::{format_count, format_quantity};
use crate::session::Session;
use crate::{search, time};

/// Arguments of `skald compare`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The selection: words to search for, or a LogQL log query such as '{app="checkout"}'
    query: String,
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
    #[arg(long, value_name = "DURATION", value_parser = parse_nanos, conflicts_with_all = ["baseline_from", "baseline_to"])]
    baseline_offset: Option<i64>,
    #[command(flatten)]
    output: ReportFlags,
    #[command(flatten)]
    times: TimeFlags,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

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
    let mut parameters = args.times.to_parameters(session.now)?.to_vec();
    parameters.push(("query", search::to_logql(&session, &args.query, RetryMode::FailFast).await?));
    if let Some(baseline) = &args.baseline {
        parameters.push(("baseline", search::to_logql(&session, baseline, RetryMode::FailFast).await?));
    }
    let bounds = [
        ("baseline_start", "--baseline-from", &args.baseline_from),
        ("baseline_end", "--baseline-to", &args.baseline_to),
    ];
    for (name, flag, text) in bounds {
        if let Some(text) = text {
            parameters.push((name, time::format_exact(time::parse_flag(flag, text, session.now)?)));
        }
    }
    if let Some(offset) = args.baseline_offset {
        parameters.push(("baseline_offset", format!("{}ms", offset / 1_000_000)));
    }
    if let Some(report) = args.output.fetch::<Report>(&mut session, "/api/v1/compare", parameters).await? {
        report.write(&mut session.out, args.output.queries).context("failed to write")?;
    }
    session.out.flush().context("failed to write")
}

impl Report {
    fn write(&self, out: &mut impl Write, with_queries: bool) -> io::Result<()> {
        let totals = [self.selection.row("selection"), self.baseline.row("baseline")];
        let align = [Align::Left, Align::Right, Align::Right, Align::Left, Align::Left];
        write_table(out, ["", "LINES", "PER MINUTE", "TIME", "QUERY"], &totals, align)?;
        if self.status == "compared" && self.patterns.is_empty() && self.fields.is_empty() {
            writeln!(out, "\nNo differences in patterns, labels or fields.")?;
        }
        let mut rows = Vec::new();
        for Pattern { pattern, level, expected_lines, labels, settings, difference } in &self.patterns {
            let change = match &*difference.change {
                // The server rounds to hundredths, which can yield zero.
                "more" => format!("{:.1}x more", difference.lines as f64 / expected_lines.max(0.01)),
                "less" => format!("{:.1}x less", expected_lines / difference.lines as f64),
                other => other.to_owned(),
            };
            let [lines, baseline] = [difference.lines, difference.baseline_lines].map(format_count);
            rows.push([change, lines, baseline, cell(level), cell(pattern)]);
            for Setting { name, value, baseline_value } in settings {
                rows.push(continuation(format!("  {name}: {baseline_value} → {value}")));
            }
            let labels: Vec<_> =
                labels.iter().map(|label| format!("{}={}", label.name, quote(&label.value))).collect();
            rows.extend((!labels.is_empty()).then(|| continuation(format!("  from {}", labels.join(", ")))));
            rows.extend(with_queries.then(|| continuation(difference.command())));
        }
        let header = ["CHANGE", "LINES", "BASELINE", "LEVEL", "PATTERN"];
        write_section(out, header, &rows, align, self.omitted_patterns)?;

        let mut rows = Vec::new();
        for Field { name, operator, value, estimated, difference } in &self.fields {
            let count = |lines, totals: &Totals| {
                let mark = if *estimated { "~" } else { "" };
                format!("{mark}{} ({})", format_count(lines), format_share(lines, totals.lines))
            };
            let condition = if operator == "=" {
                format!("{name}={}", quote(value))
            } else {
                format!("{name} {operator} {value}")
            };
            let lines = count(difference.lines, &self.selection);
            let baseline = count(difference.baseline_lines, &self.baseline);
            rows.push([difference.change.clone(), lines, baseline, condition]);
            rows.extend(with_queries.then(|| continuation(difference.command())));
        }
        let align = [Align::Left, Align::Right, Align::Right, Align::Left];
        write_section(
            out,
            ["CHANGE", "LINES", "BASELINE", "LABEL OR FIELD"],
            &rows,
            align,
            self.omitted_fields,
        )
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
        let seconds =
            |text: &str| rfc3339::parse(text.as_bytes()).map_or_else(String::new, rfc3339::format_seconds);
        let ranges: Vec<_> = self
            .ranges
            .iter()
            .map(|span| format!("{} to {}", seconds(&span.start), seconds(&span.end)))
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

impl Difference {
    /// Returns the shell command that prints the lines.
    fn command(&self) -> String {
        let query = self.query.replace('\'', r"'\''");
        format!("  skald query '{query}' --from {} --to {}", self.span.start, self.span.end)
    }
}
