//! `skald errors`: groups the errors of a query by kind.

use std::fs::{self, FileType};
use std::io::{self, Write};
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use skald_diagnosis::Rfc3339;
use skald_model::rfc3339::format_seconds;

use crate::connection::Connection;
use crate::flags::TimeFlags;
use crate::http::RetryMode;
use crate::report::{ReportFlags, cell};
use crate::reporter::{format_count, format_quantity};
use crate::search;
use crate::session::Session;

/// Arguments of `skald errors`.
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

#[derive(Deserialize)]
struct Report {
    errors: u64,
    total_kinds: u64,
    kinds: Vec<Kind>,
}

#[derive(Deserialize)]
struct Kind {
    signature: String,
    service: String,
    message: String,
    exceptions: Vec<String>,
    count: u64,
    is_sampled: bool,
    first: Rfc3339,
    last: Rfc3339,
    is_new: Option<bool>,
}

/// Prints the new kinds, and then the most frequent.
pub(crate) async fn run(args: &Args, mut session: Session) -> Result<()> {
    let is_input = |kind: FileType| kind.is_file() || kind.is_fifo();
    if fs::metadata("/dev/stdin").is_ok_and(|stdin| is_input(stdin.file_type())) {
        session.reporter.info(
            "this command searches the server, and ignores standard input; `skald view PATH` reads files",
        );
    }

    let text = args.search.text();
    // "No errors" would be taken for an all-clear about the file.
    ensure!(
        !Path::new(&text).is_file(),
        "this command searches the server, and reads no files; run `skald view {text}` or `skald runs {text}`"
    );

    let mut parameters = args.times.to_parameters(session.now)?.to_vec();
    parameters.push(("query", search::to_logql(&session, &text, RetryMode::FailFast).await?));

    let report: Report = args.output.fetch(&mut session, "/api/v1/errors", parameters).await?;
    if report.kinds.is_empty() {
        search::report_empty(&session, "errors on the server", &text, args.times.range(session.now)?).await;
    } else if args.output.is_text() {
        session.reporter.info(&summarize(&report));
        for kind in &report.kinds {
            write_kind(&mut session.out, kind).context("failed to write")?;
        }
    }
    session.out.flush().context("failed to write")
}

fn summarize(report: &Report) -> String {
    let errors = format_quantity(report.errors, "error", "errors");
    let kinds = format_quantity(report.total_kinds, "kind", "kinds");
    match report.kinds.len() as u64 {
        shown if shown < report.total_kinds => format!("{errors} of {kinds}; showing {shown} (--limit)"),
        _ => format!("{errors} of {kinds}"),
    }
}

fn write_kind(out: &mut impl Write, kind: &Kind) -> io::Result<()> {
    let count = format!("{}{}", if kind.is_sampled { "~" } else { "" }, format_count(kind.count));
    let novelty = if kind.is_new == Some(true) { "NEW " } else { "" };
    writeln!(out, "{count:>9}  {novelty}{}", cell(&kind.signature))?;

    let cause = kind.exceptions.last().unwrap_or(&kind.message);
    if *cause != kind.signature {
        writeln!(out, "{:11}{}", "", cell(cause))?;
    }
    let [first, last] = [kind.first.0, kind.last.0].map(format_seconds);
    writeln!(out, "{:11}{}, {first} to {last}", "", cell(&kind.service))
}
