//! `skald series`: lists streams.

use std::io::Write as _;

use anyhow::{Context as _, Result};

use crate::connection::Connection;
use crate::flags::{OutputFormat, TimeFlags};
use crate::output::format_label_map;
use crate::response::{LabelMap, ListResponse};
use crate::search;
use crate::session::Session;

/// Arguments of `skald series`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Searches for labels, or stream selectors, for example '{app="checkout"}'; lists streams that match any of them
    #[arg(default_value = "{}")]
    selectors: Vec<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Default)]
    output: OutputFormat,
    #[command(flatten)]
    times: TimeFlags,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

/// Prints one stream per line.
pub(crate) async fn run(args: &Args, mut session: Session) -> Result<()> {
    let mut parameters = args.times.to_parameters(session.now)?.to_vec();
    let mut selectors = Vec::new();
    for text in &args.selectors {
        selectors.push(search::to_selector(&session, text).await?);
    }
    parameters.extend(selectors.iter().map(|selector| ("match[]", selector.clone())));
    let response: ListResponse<LabelMap> =
        session.client.get_json("/loki/api/v1/series", &parameters).await?;

    if response.data.is_empty() {
        for selector in &selectors {
            search::report_empty(&session, "streams", selector, args.times.range(session.now)?).await;
        }
    }
    for stream in &response.data {
        if args.output == OutputFormat::Jsonl {
            serde_json::to_writer(&mut session.out, stream).map_err(std::io::Error::from)?;
            writeln!(session.out)?;
        } else {
            writeln!(session.out, "{}", format_label_map(stream))?;
        }
    }
    session.out.flush().context("failed to write")
}
