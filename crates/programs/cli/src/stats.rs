//! `skald stats`: prints index statistics and log volume for a selector.

use std::io::Write as _;

use anyhow::{Context as _, Result};
use serde::Deserialize;
use skald_logql::units::format_bytes;

use crate::connection::Connection;
use crate::flags::TimeFlags;
use crate::output::format_label_map;
use crate::reporter::format_count;
use crate::response::parse_vector;
use crate::search;
use crate::session::Session;
use crate::table::{Align, write_table};

/// Arguments of `skald stats`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// A search for labels such as app:checkout, or a stream selector such as '{app="checkout"}'
    #[arg(default_value = "{}")]
    selector: String,
    /// Also print the volume in bytes per label value, largest first
    #[arg(long)]
    volume: bool,
    /// Maximum number of rows for --volume
    #[arg(short = 'n', long, value_name = "N", default_value_t = 20)]
    limit: u64,
    /// Label to group --volume by; may be repeated
    #[arg(long, value_name = "NAME", requires = "volume")]
    by: Vec<String>,
    #[command(flatten)]
    times: TimeFlags,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct IndexStats {
    streams: u64,
    chunks: u64,
    bytes: u64,
    entries: u64,
}

/// Prints the number of streams, chunks, entries and bytes.
pub(crate) async fn run(args: &Args, mut session: Session) -> Result<()> {
    let mut parameters = args.times.to_parameters(session.now)?.to_vec();
    let selector = search::to_selector(&session, &args.selector).await?;
    parameters.push(("query", selector.clone()));
    let stats: IndexStats = session.client.get_json("/loki/api/v1/index/stats", &parameters).await?;

    let rows = [
        ("streams", format_count(stats.streams)),
        ("chunks", format_count(stats.chunks)),
        ("entries", format_count(stats.entries)),
        ("bytes", format!("{} ({})", format_count(stats.bytes), format_bytes(stats.bytes))),
    ];
    for (name, value) in rows {
        writeln!(session.out, "{name:<8} {value}")?;
    }

    if stats.streams == 0 {
        session.out.flush().context("failed to write")?;
        search::report_empty(&session, "streams", &selector, args.times.range(session.now)?).await;
    } else if args.volume {
        writeln!(session.out)?;
        print_volume(args, &mut session, parameters).await?;
    }
    session.out.flush().context("failed to write")
}

async fn print_volume(args: &Args, session: &mut Session, mut parameters: Vec<(&str, String)>) -> Result<()> {
    parameters.push(("limit", args.limit.to_string()));
    if !args.by.is_empty() {
        parameters.push(("targetLabels", args.by.join(",")));
    }

    let body = session.client.get("/loki/api/v1/index/volume", &parameters).await?;
    let series = parse_vector(&body)?;

    if series.is_empty() {
        session.reporter.info("no stream has the labels of --by; `skald labels` lists them");
    } else if series.len() as u64 == args.limit {
        session.reporter.info(&format!("stopped at --limit {}; there may be more rows", args.limit));
    }
    let rows: Vec<_> = series
        .iter()
        .map(|point| [format_bytes(point.value.count()), format_label_map(&point.metric)])
        .collect();
    write_table(&mut session.out, ["BYTES", "LABELS"], &rows, [Align::Right, Align::Left])
        .context("failed to write")
}
