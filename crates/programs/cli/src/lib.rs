//! Command-line client for the Loki HTTP API: `query`, `tail`, `labels`, `series`, `stats`, `push`, `import` and
//! `delete`, and for Skald's analyses `errors`, `patterns`, `compare`, `cost` and `runs`.
//!
//! All but the analyses work against Skald and Loki, because the client uses only the HTTP API. It never reads a
//! data directory or calls Skald's internal services. Queries are paginated and pushes apply backpressure, so
//! only one page or a few batches are in memory. Results go to stdout. Status messages, progress and
//! statistics go to stderr.
//!
//! Embed [`Command`] in a clap parser and pass it to [`run`]. Other subcommands can use [`Connection`],
//! [`Session`] and [`Client`] to send their own requests.
//!
//! ```no_run
//! use clap::Parser;
//!
//! #[derive(Parser)]
//! struct Cli {
//!     #[command(subcommand)]
//!     command: skald_cli::Command,
//! }
//!
//! let cli = Cli::parse_from(["skald", "query", r#"{app="checkout"}"#, "--since", "15m"]);
//! cli.command.supervise_job(|| {});
//! let exit_code = skald_cli::run(&cli.command);
//! ```

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests may spawn tasks and read the system clock")
)]

mod compare;
mod connection;
mod console;
mod context;
mod cost;
mod delete;
mod environment;
mod errors;
mod explain;
mod files;
mod flags;
mod http;
mod import;
mod ingestion;
mod labels;
mod mcp;
mod metric;
mod output;
mod pagination;
mod patterns;
mod push;
mod query;
mod report;
mod reporter;
mod response;
mod runs;
mod search;
mod series;
mod session;
mod stats;
mod status;
mod table;
mod tail;
mod time;
mod tls;

use std::process::ExitCode;

use clap::Subcommand;

pub use connection::{Connection, CredentialFlags, with_scheme};
pub use console::{confirm, write_stderr, write_stdout};
pub use flags::TimeFlags;
pub use http::Client;
pub use push::Files;
pub use session::Session;
pub use time::{format_exact as format_time, parse_bound as parse_time_bound};
pub use tls::TlsFlags;

use session::is_broken_pipe;

/// Exit code of `status` if the server does not answer.
const EXIT_UNKNOWN: u8 = 2;
/// Exit code after Ctrl-C. By shell convention, it is 128 plus the signal number (SIGINT is 2).
const EXIT_INTERRUPTED: u8 = 130;

/// A client subcommand.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a search or a LogQL query and print the results.
    #[command(aliases = ["search", "logs", "grep"])]
    Query(query::Args),
    /// Stream new log entries as they arrive.
    Tail(tail::Args),
    /// List label names, or the values of one label.
    Labels(labels::Args),
    /// List streams.
    Series(series::Args),
    /// Count the streams, entries and bytes that match a selector.
    Stats(stats::Args),
    /// Group errors and stack traces by kind.
    Errors(errors::Args),
    /// Group the lines of a query into patterns.
    Patterns(patterns::Args),
    /// Show how the lines of a query differ from an earlier period or another query.
    Compare(compare::Args),
    /// Show stored bytes by service and pattern, and the rules that would save them.
    Cost(cost::Args),
    /// Show how jobs ended and why, from log files or from the server.
    Runs(runs::Args),
    /// Say what is wrong with the server or the cluster, and what to do.
    Status(status::Args),
    /// Serve read-only log tools to a coding assistant (MCP on stdin and stdout).
    Mcp(mcp::Args),
    /// Push log lines from stdin, files or a command.
    Push(push::Args),
    /// Copy a time range of logs from another Loki-compatible server.
    Import(import::Args),
    /// Preview, create, list and cancel delete requests.
    #[command(subcommand)]
    Delete(delete::Command),
    /// Preview the rules that mask, drop and sample incoming logs.
    #[command(subcommand)]
    Ingestion(ingestion::Command),
}

/// Runs `command` to completion on a new Tokio runtime and returns the process exit code.
///
/// It is 0 on success or a broken stdout pipe, 1 after an error or a rejected entry, and 130 after Ctrl-C.
pub fn run(command: &Command) -> ExitCode {
    match run_on_new_runtime(command) {
        Ok(Outcome::Success) => ExitCode::SUCCESS,
        Ok(Outcome::Verdict(verdict)) => ExitCode::from(runs::verdict::exit_code(verdict)),
        Ok(Outcome::Incomplete) => ExitCode::FAILURE,
        Ok(Outcome::Unknown) => ExitCode::from(EXIT_UNKNOWN),
        Ok(Outcome::Interrupted) => ExitCode::from(EXIT_INTERRUPTED),
        Err(error) if is_broken_pipe(&error) => ExitCode::SUCCESS,
        Err(error) => {
            write_stderr(&format!("error: {}", skald_runtime::format_error_chain(error.as_ref())));
            if let Some(tip) = connection_tip(command, &error) {
                write_stderr(tip);
            }
            ExitCode::FAILURE
        }
    }
}

/// Returns what to check if `error` says that the server is unreachable, or does not know the caller.
fn connection_tip(command: &Command, error: &anyhow::Error) -> Option<&'static str> {
    match error.chain().find_map(|cause| cause.downcast_ref::<skald_http_client::Error>())? {
        // It talks to two servers.
        _ if matches!(command, Command::Import(_)) => None,
        skald_http_client::Error::Connect { .. } => Some(
            "tip: set the address with --addr or SKALD_ADDR, start a server with `skald serve`, or read files with `skald view PATH`",
        ),
        cause if cause.status() == Some(::http::StatusCode::UNAUTHORIZED) => {
            Some("tip: check --tenant, and the credentials in --bearer-token or --username and --password")
        }
        _ => None,
    }
}

/// The outcome of a command that did not return an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Success,
    /// The command finished, but some entries were rejected or are missing, or `status` has findings.
    Incomplete,
    /// `status` got no answer.
    Unknown,
    /// The run has failed, and its verdict was asked for.
    Verdict(skald_diagnosis::RetryVerdict),
    /// The user pressed Ctrl-C.
    Interrupted,
}

fn run_on_new_runtime(command: &Command) -> anyhow::Result<Outcome> {
    let runtime = skald_runtime::threads::runtime(2)?.build()?;
    let result = runtime.block_on(run_until_interrupted(command));

    // Don't wait for blocking threads: a read from stdin may never return.
    runtime.shutdown_background();
    result
}

async fn run_until_interrupted(command: &Command) -> anyhow::Result<Outcome> {
    let session = match command {
        Command::Push(args) => Session::without_signal_handler(&args.connection)?,
        _ => Session::new(command.connection())?,
    };

    // These handle Ctrl-C themselves: `push` sends or spools its input, and the others report how to resume.
    let handles_interrupt = matches!(command, Command::Query(_) | Command::Push(_) | Command::Import(_));
    let interrupt = session.interrupt.clone();
    tokio::select! {
        biased;
        () = interrupt.cancelled(), if !handles_interrupt => Ok(Outcome::Interrupted),
        result = command.execute(session) => result,
    }
}

impl Command {
    /// For `push --exec`, runs the job and does not return. Does nothing for any other command.
    ///
    /// Call it before [`run`], and before anything that the job could inherit is changed. `configure_process` makes
    /// such changes in the process that sends the logs.
    pub fn supervise_job(&self, configure_process: fn()) {
        if let Command::Push(args) = self {
            push::job::supervise(args, configure_process);
        }
    }

    fn connection(&self) -> &Connection {
        match self {
            Command::Query(args) => &args.connection,
            Command::Tail(args) => &args.connection,
            Command::Labels(args) => &args.connection,
            Command::Series(args) => &args.connection,
            Command::Stats(args) => &args.connection,
            Command::Errors(args) => &args.connection,
            Command::Patterns(args) => &args.connection,
            Command::Compare(args) => &args.connection,
            Command::Cost(args) => &args.connection,
            Command::Runs(args) => &args.connection,
            Command::Status(args) => &args.connection,
            Command::Mcp(args) => &args.connection,
            Command::Push(args) => &args.connection,
            Command::Import(args) => &args.connection,
            Command::Delete(command) => command.connection(),
            Command::Ingestion(ingestion::Command::Preview(args)) => &args.connection,
        }
    }

    async fn execute(&self, session: Session) -> anyhow::Result<Outcome> {
        match self {
            Command::Tail(args) => tail::run(args, session).await?,
            Command::Labels(args) => labels::run(args, session).await?,
            Command::Series(args) => series::run(args, session).await?,
            Command::Stats(args) => stats::run(args, session).await?,
            Command::Errors(args) => errors::run(args, session).await?,
            Command::Patterns(args) => patterns::run(args, session).await?,
            Command::Compare(args) => compare::run(args, session).await?,
            Command::Cost(args) => cost::run(args, session).await?,
            Command::Delete(command) => delete::run(command, session).await?,
            Command::Ingestion(ingestion::Command::Preview(args)) => ingestion::run(args, session).await?,
            Command::Runs(args) => return runs::run(args, session).await,
            Command::Mcp(_) => mcp::run(session).await?,
            Command::Status(args) => return status::run(args, session).await,
            Command::Query(args) => return query::run(args, session).await,
            Command::Push(args) => return push::run(args, session).await,
            Command::Import(args) => return import::run(args, session).await,
        }
        Ok(Outcome::Success)
    }
}
