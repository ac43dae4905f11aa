//! `skald labels`: lists label names or the values of one label.

use std::io::Write as _;

use anyhow::{Context as _, Result, bail};
use url::form_urlencoded::byte_serialize;

use crate::connection::Connection;
use crate::flags::TimeFlags;
use crate::response::ListResponse;
use crate::search;
use crate::session::Session;

/// Arguments of `skald labels`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Label whose values to list; lists all label names if omitted
    name: Option<String>,
    /// Consider only streams that match this search or selector
    #[arg(long, value_name = "SELECTOR", default_value = "", hide_default_value = true)]
    selector: String,
    #[command(flatten)]
    times: TimeFlags,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

/// Writes one name or value per line.
pub(crate) async fn run(args: &Args, mut session: Session) -> Result<()> {
    let path = match &args.name {
        Some(name) if name.contains(['=', ':', '{']) => {
            bail!("expected the name of a label; pass a search as --selector")
        }
        // Form encoding turns a space into `+`, but a path segment needs `%20`.
        Some(name) => {
            let name = byte_serialize(name.as_bytes()).collect::<String>().replace('+', "%20");
            format!("/loki/api/v1/label/{name}/values")
        }
        None => "/loki/api/v1/labels".to_owned(),
    };
    let mut parameters = args.times.to_parameters(session.now)?.to_vec();
    let selector = search::to_selector(&session, &args.selector).await?;
    if !selector.is_empty() {
        parameters.push(("query", selector.clone()));
    }

    let response: ListResponse<String> = session.client.get_json(&path, &parameters).await?;

    if response.data.is_empty() {
        let searched = match &args.name {
            Some(name) => with_label(&selector, name),
            None => selector,
        };
        search::report_empty(&session, "labels", &searched, args.times.range(session.now)?).await;
    }
    for name in response.data {
        writeln!(session.out, "{name}").context("failed to write")?;
    }
    session.out.flush().context("failed to write")
}

/// Narrows `selector`, which may be empty, to the streams that have the label `name`.
fn with_label(selector: &str, name: &str) -> String {
    let matchers = selector.trim().trim_start_matches('{').trim_end_matches('}').trim();
    let separator = if matchers.is_empty() { "" } else { ", " };
    format!(r#"{{{matchers}{separator}{name}=~".+"}}"#)
}
