//! `skald labels`: lists label names or the values of one label.

use std::io::Write as _;

use anyhow::{Context as _, Result};
use serde::Deserialize;
use url::form_urlencoded::byte_serialize;

use crate::connection::Connection;
use crate::flags::TimeFlags;
use crate::search;
use crate::session::Session;

/// Arguments of `skald labels`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Label whose values to list; lists all label names if omitted
    name: Option<String>,
    /// Consider only streams that match this search or selector
    #[arg(long, value_name = "SELECTOR")]
    selector: Option<String>,
    #[command(flatten)]
    times: TimeFlags,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Deserialize)]
struct LabelsResponse {
    /// Servers omit this field if the list is empty.
    #[serde(default)]
    data: Vec<String>,
}

/// Writes one name or value per line.
pub(crate) async fn run(args: &Args, mut session: Session) -> Result<()> {
    let path = match &args.name {
        // Form encoding turns a space into `+`, but a path segment needs `%20`.
        Some(name) => {
            let name = byte_serialize(name.as_bytes()).collect::<String>().replace('+', "%20");
            format!("/loki/api/v1/label/{name}/values")
        }
        None => "/loki/api/v1/labels".to_owned(),
    };
    let mut parameters = args.times.to_parameters(session.now)?.to_vec();
    if let Some(selector) = &args.selector {
        parameters.push(("query", search::to_selector(&session, selector).await?));
    }

    let body = session.client.get(&path, &parameters).await?;
    let response: LabelsResponse =
        serde_json::from_slice(&body).context("unexpected response: expected a Loki labels response")?;

    for name in response.data {
        writeln!(session.out, "{name}").context("failed to write")?;
    }
    session.out.flush().context("failed to write")
}
