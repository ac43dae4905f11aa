//! `skald searches`: lists the saved searches.

use std::io::Write as _;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use crate::connection::Connection;
use crate::flags::OutputFormat;
use crate::session::Session;
use crate::table::{Align, write_table};

/// Arguments of `skald searches`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Default)]
    output: OutputFormat,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Deserialize)]
struct Response {
    searches: Vec<Search>,
}

#[derive(Serialize, Deserialize)]
struct Search {
    name: String,
    query: String,
    from: String,
    to: String,
    author: String,
    #[serde(flatten)]
    others: serde_json::Map<String, serde_json::Value>,
}

pub(crate) async fn run(args: &Args, mut session: Session) -> Result<()> {
    let body = session.client.get("/api/v1/searches", &[]).await?;
    let Response { searches } =
        serde_json::from_slice(&body).context("unexpected response: expected saved searches")?;

    if args.output == OutputFormat::Jsonl {
        for search in &searches {
            writeln!(session.out, "{}", serde_json::to_string(search)?)?;
        }
    } else if searches.is_empty() {
        session.reporter.info("no saved searches; the web UI saves them");
    } else {
        let rows: Vec<_> = searches.iter().map(Search::to_row).collect();
        write_table(&mut session.out, ["NAME", "RANGE", "AUTHOR", "QUERY"], &rows, [Align::Left; 4])?;
    }
    session.out.flush().context("failed to write")
}

impl Search {
    fn to_row(&self) -> [String; 4] {
        let range = format!("{} to {}", self.from, self.to);
        // Another user wrote this text, which must not control the terminal.
        [&self.name, &range, &self.author, &self.query].map(|text| text.replace(char::is_control, " "))
    }
}
