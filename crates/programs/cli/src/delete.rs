//! `skald delete`: previews, creates, lists and cancels delete requests.

mod matches;

use std::io::{IsTerminal as _, Write as _};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http::{HeaderMap, Method};
use serde::Deserialize;
use skald_model::TimeRange;
use skald_model::time::SECOND;

use self::matches::Matches;
use crate::connection::Connection;
use crate::console::confirm;
use crate::flags::{OutputFormat, TimeFlags};
use crate::http::RetryMode;
use crate::output::{DisplayFlags, Printer};
use crate::report::{ReportFormat, cell};
use crate::reporter::format_quantity;
use crate::search;
use crate::session::Session;
use crate::table::{Align, write_table};
use crate::time::format_exact;

const PATH: &str = "/loki/api/v1/delete";
const REQUEST_ID_HEADER: &str = "x-delete-request-id";

/// A subcommand of `skald delete`.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Count the entries that a request would delete, and show the newest. Changes nothing.
    Preview(Selection),
    /// Delete entries. Shows the preview and asks first.
    Create {
        #[command(flatten)]
        selection: Selection,
        /// Do not preview and do not ask; takes only LogQL, and needs no read permission
        #[arg(short, long)]
        yes: bool,
    },
    /// List the delete requests and their progress.
    List {
        /// Output format
        #[arg(short, long, value_name = "FORMAT", default_value = "default")]
        output: ReportFormat,
        #[command(flatten)]
        connection: Connection,
    },
    /// Cancel a request, which makes its entries visible again.
    Cancel {
        /// The ID of the request
        id: String,
        /// Cancel even if some of its entries are gone for good
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        connection: Connection,
    },
}

/// The entries of a request.
#[derive(Clone, Debug, clap::Args)]
pub struct Selection {
    /// A search, or a LogQL log query such as '{app="checkout"} |= "card="'. Needs --since or --from: their defaults do not apply
    query: String,
    #[command(flatten)]
    times: TimeFlags,
    #[command(flatten)]
    connection: Connection,
}

/// A listed request. Times are in Unix seconds.
#[derive(Deserialize)]
struct Request {
    request_id: String,
    start_time: f64,
    end_time: f64,
    created_at: f64,
    query: String,
    status: String,
    warning: Option<String>,
}

impl Command {
    pub(crate) fn connection(&self) -> &Connection {
        match self {
            Self::Preview(selection) | Self::Create { selection, .. } => &selection.connection,
            Self::List { connection, .. } | Self::Cancel { connection, .. } => connection,
        }
    }
}

pub(crate) async fn run(command: &Command, mut session: Session) -> Result<()> {
    match command {
        Command::Preview(selection) => {
            let selection = selection.translated(&session).await?;
            preview(&mut session, &selection).await?;
        }
        Command::Create { selection, yes: true } => {
            let query = selection.translated(&session).await?.query;
            ensure!(
                query == selection.query,
                "nothing was deleted, because a search can find more than is meant; omit --yes for a preview, or pass its LogQL: {query}"
            );
            create(&mut session, selection).await?;
        }
        Command::Create { selection, yes: false } => {
            let selection = &selection.translated(&session).await?;
            preview(&mut session, selection).await?;
            ensure!(
                std::io::stdin().is_terminal(),
                "nothing was deleted; pass --yes to delete without a question"
            );
            let answer = skald_runtime::blocking(|| confirm("Delete these entries? [y/N]")).await??;
            ensure!(matches!(answer.to_lowercase().as_str(), "y" | "yes"), "nothing was deleted");
            create(&mut session, selection).await?;
        }
        Command::List { output, .. } => list(&mut session, *output).await?,
        Command::Cancel { id, force, .. } => {
            let parameters = [("request_id", id.clone()), ("force", force.to_string())];
            let mode = RetryMode::FailFast;
            session
                .client
                .send(Method::DELETE, PATH, &parameters, HeaderMap::new(), Bytes::new(), mode)
                .await?;
            session.reporter.info(&format!("cancelled delete request {id}"));
        }
    }
    session.out.flush().context("failed to write")
}

impl Selection {
    /// Translates a search once, so that what is deleted is what the preview has shown.
    async fn translated(&self, session: &Session) -> Result<Self> {
        // An unset shell variable must not delete everything.
        ensure!(self.query.contains(|c: char| c.is_alphanumeric() || c == '{'), "say what to delete");
        let mut parameters = self.times.to_parameters(session.now)?.to_vec();
        parameters.push(("for", "delete".to_owned()));
        let query = search::translate(session, &self.query, parameters, RetryMode::FailFast).await?;
        if query != self.query {
            session.reporter.info(&format!("LogQL: {query}"));
        }
        Ok(Self { query, ..self.clone() })
    }

    /// Returns the time range. It is not guessed, because a deletion soon becomes final.
    fn range(&self, session: &Session) -> Result<TimeRange> {
        ensure!(
            self.times.has_start(),
            "say from when to delete, for example with --since 7d or --from 2026-03-01"
        );
        self.times.range(session.now)
    }
}

async fn preview(session: &mut Session, selection: &Selection) -> Result<()> {
    let range = selection.range(session)?;
    let Matches { newest, count, undecided } = Matches::find(session, &selection.query, range).await?;
    let mut printer = Printer::new(OutputFormat::Default, DisplayFlags::default(), session.use_color);
    printer.write(&mut session.out, &newest).context("failed to write")?;

    if undecided > 0 {
        session.reporter.warn(&format!(
            r#"warning: the request keeps {} that its filters cannot evaluate; to select those with an error, add | __error__!="""#,
            format_quantity(undecided, "entry", "entries")
        ));
    } else if count == 0 {
        // An explanation would suggest wider searches, which is no advice for a deletion.
        session.reporter.info("nothing matches; `skald query` with the same search and time range says why");
    }
    let entries = format_quantity(count, "entry", "entries");
    writeln!(
        session.out,
        "would delete {entries} from {} to {}",
        format_exact(range.start),
        format_exact(range.end)
    )
    .and_then(|()| session.out.flush())
    .context("failed to write")
}

async fn create(session: &mut Session, selection: &Selection) -> Result<()> {
    let range = selection.range(session)?;
    // The end is inclusive. Without one, the request would reach beyond what the preview has shown.
    let form = [
        ("query", selection.query.clone()),
        ("start", format_exact(range.start)),
        ("end", format_exact(range.end - 1)),
    ];
    let form = url::form_urlencoded::Serializer::new(String::new()).extend_pairs(form).finish();

    // A retry could create a second request.
    let headers = session.client.send_form(PATH, form, RetryMode::Never).await?.headers;
    let ids = headers.get(REQUEST_ID_HEADER).and_then(|ids| ids.to_str().ok()).unwrap_or_default();
    for id in ids.split_terminator(',') {
        writeln!(session.out, "{id}").context("failed to write")?;
    }
    session.reporter.info(
        "the entries are hidden, and will be erased; until then, `skald delete cancel ID` brings them back",
    );
    Ok(())
}

async fn list(session: &mut Session, output: ReportFormat) -> Result<()> {
    let body = session.client.get(PATH, &[]).await?;
    if output == ReportFormat::Json {
        return session.out.write_all(&body).context("failed to write");
    }

    let requests: Vec<Request> =
        serde_json::from_slice(&body).context("unexpected response: expected a list of delete requests")?;
    if requests.is_empty() {
        session.reporter.info("no delete requests");
        return Ok(());
    }

    let time = |seconds: f64| skald_model::rfc3339::format_seconds((seconds as i64).saturating_mul(SECOND));
    let mut rows = Vec::new();
    for Request { request_id, start_time, end_time, created_at, query, status, warning } in requests {
        if let Some(warning) = warning {
            session.reporter.warn(&format!("warning: request {request_id}: {warning}"));
        }
        rows.push([request_id, status, time(created_at), time(start_time), time(end_time), cell(&query)]);
    }
    write_table(&mut session.out, ["ID", "STATUS", "CREATED", "FROM", "TO", "QUERY"], &rows, [Align::Left; 6])
        .context("failed to write")
}
