//! `skald status`: says what is wrong with the cluster, the root cause first.

use std::io::Write as _;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use http::StatusCode;
use skald_model::health::{Health, RejectionList};
use tokio::time::timeout;

use crate::Outcome;
use crate::connection::Connection;
use crate::http::Client;
use crate::report::ReportFormat;
use crate::session::Session;

/// The server gives its members three seconds.
const TIMEOUT: Duration = Duration::from_millis(4500);

/// Arguments of `skald status`.
#[derive(Clone, Debug, clap::Args)]
#[command(
    after_help = "Any member answers for the whole cluster. With --tenant, only what concerns that tenant is shown.

The exit code is 0 if Skald is healthy, 1 if there are findings, and 2 if the server did not answer."
)]
pub struct Args {
    /// Output format
    #[arg(short, long, value_enum, default_value_t = ReportFormat::Default)]
    output: ReportFormat,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

pub(crate) async fn run(args: &Args, mut session: Session) -> Result<Outcome> {
    let (answer, rejections) = tokio::join!(
        timeout(TIMEOUT, fetch(&session.client)),
        timeout(TIMEOUT, session.client.get_once("/api/v1/rejections", &[]))
    );
    let answer = answer.unwrap_or_else(|_| {
        Err(anyhow!("the server did not answer within {TIMEOUT:?}, so it may be frozen; ask another member with --addr"))
    });

    let (health, outcome) = match answer {
        Ok(health) if health.findings.is_empty() => (health, Outcome::Success),
        Ok(health) => (health, Outcome::Incomplete),
        Err(error) => {
            let reason = skald_runtime::format_error_chain(error.as_ref());
            let summary = format!("The health of Skald is unknown: {reason}");
            (Health { summary, findings: Vec::new() }, Outcome::Unknown)
        }
    };

    if args.output == ReportFormat::Json {
        // An empty list would read as healthy.
        let findings = (outcome != Outcome::Unknown).then_some(&health.findings);
        writeln!(session.out, "{}", serde_json::json!({"summary": health.summary, "findings": findings}))?;
    } else {
        let mut text = health.to_string();
        // Only an account that may read a tenant gets this list. The findings have the rejections that still go on.
        if let Ok(Ok(body)) = rejections {
            let list: RejectionList =
                serde_json::from_slice(&body).context("unexpected list of rejections")?;
            for rejection in list.rejections {
                text += &format!("\n\nRejected in the last hour: {rejection}");
            }
        }
        // Senders and receivers wrote parts of this text, which must not control the terminal.
        writeln!(session.out, "{}", text.replace(|c: char| c.is_control() && c != '\n', " "))?;
    }
    session.out.flush().context("failed to write")?;
    Ok(outcome)
}

/// Asks for all findings, or for those of the tenant if one is named or the account is not an operator's.
async fn fetch(client: &Client) -> Result<Health> {
    if !client.has_tenant() {
        match client.get_once("/api/v1/status/all", &[]).await {
            Err(error) if matches!(error.status(), Some(StatusCode::FORBIDDEN | StatusCode::NOT_FOUND)) => {}
            result => return parse(&result?),
        }
    }
    parse(&client.get_once("/api/v1/status", &[]).await?)
}

fn parse(body: &[u8]) -> Result<Health> {
    serde_json::from_slice(body).context("unexpected response: expected findings")
}
