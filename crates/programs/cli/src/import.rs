//! `skald import`: resumable copy of a time range from another Loki-compatible server.
//!
//! The range is split into slices of up to an hour, which are copied concurrently. Each slice is read page by
//! page, pushed, verified by counting its entries in the target, and then checkpointed in the state file.
//! After any interruption, the next run resumes with the unfinished slices. Entries that the target already
//! has are skipped, so copying a slice again is idempotent.

mod bisect;
mod copy;
mod identity;
mod page_size;
mod progress;
mod reader;
mod report;
mod selectors;
mod slices;
mod state;
mod verify;

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skald_config::units::parse_duration;
use skald_model::label_text::parse_selector;
use skald_model::time::{Direction, SECOND, TimeRange, TimestampExt as _, nanos};
use skald_model::{Selector, Timestamp};
use skald_secret::{Secret, SecretUrl};
use tokio::task::JoinSet;

use crate::connection::Connection;
use crate::http::Client;
use crate::session::Session;
use crate::{Outcome, time};
use copy::Copier;
use progress::Progress;
use reader::Reader;
use skald_runtime::env_var;
use slices::SliceQueue;
use state::StateFile;

/// Lower bound on `--retries`. An import runs for hours and should survive a restart of either server.
const MIN_RETRIES: u32 = 30;

/// Arguments of `skald import`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Source server URL. Repeat with a time to set the start of the range [default: the oldest entry]
    #[arg(long, value_name = "URL|TIME", required = true)]
    from: Vec<String>,
    /// End of the range, exclusive [default: now]
    #[arg(long, value_name = "TIME")]
    to: Option<String>,
    /// Lookback from --to, for example 24h or 90d
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    since: Option<Duration>,
    /// Copy only streams that match this selector, for example '{namespace="prod"}'
    #[arg(long, value_parser = parse_selector_flag)]
    selector: Option<Selector>,
    /// Copy the oldest entries first instead of the newest
    #[arg(long)]
    oldest_first: bool,
    /// Number of time slices to copy concurrently
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=64))]
    parallel: u32,
    /// State file for resuming an interrupted import [default: skald-import-….state]
    #[arg(long, value_name = "FILE")]
    state: Option<PathBuf>,
    #[command(flatten)]
    source: SourceFlags,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

/// Tenant and credentials for the source server.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Source")]
struct SourceFlags {
    /// Source tenant ID [default: same as --tenant]
    #[arg(long, value_name = "NAME")]
    from_tenant: Option<String>,
    /// Username for basic authentication to the source [env: SKALD_FROM_USERNAME]
    #[arg(long, value_name = "NAME")]
    from_username: Option<String>,
    /// Password for the source; prefer the environment variable [env: SKALD_FROM_PASSWORD]
    #[arg(long, value_name = "PASSWORD", allow_hyphen_values = true)]
    from_password: Option<Secret>,
    /// Bearer token for the source; prefer the environment variable [env: SKALD_FROM_BEARER_TOKEN]
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
    from_bearer_token: Option<Secret>,
    /// Additional request header for the source; may be repeated
    #[arg(long = "from-header", value_name = "NAME: VALUE")]
    from_headers: Vec<Secret>,
}

/// The values of `--from`.
struct FromFlags {
    address: SecretUrl,
    start_time: Option<String>,
}

fn parse_selector_flag(text: &str) -> Result<Selector> {
    parse_selector(text)
        .map_err(|error| anyhow::anyhow!("{error}; expected only a stream selector in braces"))
}

/// Runs or resumes the import and prints a summary.
pub(crate) async fn run(args: &Args, session: Session) -> Result<Outcome> {
    let from = split_from_flags(&args.from)?;
    ensure!(
        from.start_time.is_none() || args.since.is_none(),
        "--from TIME and --since are mutually exclusive"
    );
    let copier = create_copier(args, &from.address, &session)?;

    let job = describe_job(args, &from, &session);
    let state =
        StateFile::open(args.state.as_deref(), &job, || resolve_range(args, &from, &copier, session.now))
            .await?;
    if state.done_count() > 0 {
        session.reporter.info(&format!("resuming import from {}", state.path.display()));
    }

    let start = time::format_exact(state.range.start);
    let end = time::format_exact(state.range.end);
    session.reporter.info(&format!("copying {start} to {end} from {}", from.address));

    let direction = if args.oldest_first { Direction::Forward } else { Direction::Backward };
    let slices = SliceQueue::new(state.range, direction, |slice| state.is_done(slice));
    let progress = Progress::new(session.reporter.clone(), slices.total, slices.done);
    copy_all(args, &session, Arc::new(Import { copier, state, slices, progress })).await
}

fn create_copier(args: &Args, address: &SecretUrl, session: &Session) -> Result<Copier> {
    let source = source_client(args, address, session)?;
    let target = session
        .client
        .for_imports(true)?
        .with_settings(|settings| settings.retries = settings.retries.max(MIN_RETRIES))?;
    ensure!(
        source.url("/") != target.url("/") || args.source.from_tenant.is_some(),
        "source and target are both {address}; set the target with --addr"
    );

    Ok(Copier {
        selector: args.selector.clone(),
        estimates: Mutex::default(),
        source: Reader::new(source).with_cross_check(),
        target: Reader::new(target),
    })
}

/// Returns the arguments that identify the import, so that a state file is resumed only by the same command.
fn describe_job(args: &Args, from: &FromFlags, session: &Session) -> [String; 4] {
    let target = SecretUrl::new(session.client.url("/").as_str());
    [
        format!("{} to {}", identify(&from.address), identify(&target)),
        format!("tenants {:?} {:?}", args.source.from_tenant, args.connection.tenant),
        format!("{:?} {:?} {:?}", from.start_time, args.since.map(nanos), args.to),
        args.selector.as_ref().map_or_default(Selector::to_string),
    ]
}

/// Returns the range to copy. The source's oldest and newest entries supply the bounds that no flag sets.
async fn resolve_range(args: &Args, from: &FromFlags, copier: &Copier, now: Timestamp) -> Result<TimeRange> {
    let end = match &args.to {
        Some(text) => time::parse_flag("--to", text, now)?,
        None if args.since.is_some() => now,
        // End at the newest entry, so that the empty range after it does not distort the progress.
        None => copier.first_timestamp(now, Direction::Backward).await?.map_or(now, |newest| newest + 1),
    };
    let start = match (&from.start_time, args.since) {
        (Some(text), _) => time::parse_flag("--from", text, now)?,
        (None, Some(since)) => end.minus(since),
        (None, None) => copier.first_timestamp(end, Direction::Forward).await?.unwrap_or(end),
    };

    // Round outward to whole seconds, the granularity of the verification queries.
    let start = start - start.rem_euclid(SECOND);
    let end = match end.rem_euclid(SECOND) {
        0 => end,
        fraction => end - fraction + SECOND,
    };
    Ok(TimeRange::new(start, end))
}

/// Copies all pending slices with `--parallel` workers. The first error aborts the other workers.
async fn copy_all(args: &Args, session: &Session, import: Arc<Import>) -> Result<Outcome> {
    let mut workers: JoinSet<_> = (0..args.parallel).map(|_| import.clone().run_worker()).collect();
    // The result is `None` after Ctrl-C, which takes precedence over a simultaneous error.
    let result = tokio::select! {
        biased;
        () = session.interrupt.cancelled() => None,
        result = join_workers(&mut workers) => Some(result),
    };
    import.progress.print_summary();

    let hint = format!("rerun the same command to resume (state file: {})", import.state.path.display());
    let Some(result) = result else {
        session.reporter.info(&format!("import interrupted; {hint}"));
        return Ok(Outcome::Interrupted);
    };
    result.with_context(|| format!("import failed; {hint}"))?;

    if !import.progress.is_complete() {
        return Ok(Outcome::Incomplete);
    }
    import.state.remove();
    Ok(Outcome::Success)
}

async fn join_workers(workers: &mut JoinSet<Result<()>>) -> Result<()> {
    while let Some(joined) = workers.join_next().await {
        if let Err(error) | Ok(Err(error)) = joined.context("import worker panicked or was cancelled") {
            workers.abort_all();
            return Err(error);
        }
    }
    Ok(())
}

/// The state that all workers share.
struct Import {
    copier: Copier,
    state: StateFile,
    slices: SliceQueue,
    progress: Progress,
}

impl Import {
    /// Copies slices until none is left.
    async fn run_worker(self: Arc<Self>) -> Result<()> {
        while let Some(slice) = self.slices.pop() {
            let report = self.copier.copy_slice(slice, &self.progress).await?;
            if report.is_complete() {
                self.state.mark_done(slice)?;
            }
            self.progress.record_slice(slice, &report);
        }
        Ok(())
    }
}

/// Identifies a server in the state file. A hash distinguishes URLs that differ only in their redacted parts.
fn identify(url: &SecretUrl) -> String {
    let hash = xxhash_rust::xxh3::xxh3_64(url.expose().as_bytes()) as u32;
    if url.is_public() { url.to_string() } else { format!("{url} ({hash:08x})") }
}

/// Splits the `--from` values into the source URL and an optional start time.
fn split_from_flags(from: &[String]) -> Result<FromFlags> {
    let (addresses, times): (Vec<_>, Vec<_>) = from.iter().cloned().partition(|text| text.contains("://"));
    match (&addresses[..], &times[..]) {
        ([address], [] | [_]) => {
            Ok(FromFlags { address: address.as_str().into(), start_time: times.first().cloned() })
        }
        _ => anyhow::bail!(
            "invalid --from: expected one server URL, such as http://loki:3100, and at most one time"
        ),
    }
}

fn source_client(args: &Args, address: &SecretUrl, session: &Session) -> Result<Client> {
    let SourceFlags { from_tenant, from_username, from_password, from_bearer_token, from_headers } =
        &args.source;
    let connection = Connection {
        addr: Some(address.clone()),
        tenant: from_tenant.clone().or_else(|| args.connection.tenant.clone()),
        credentials: crate::CredentialFlags {
            username: from_username.clone(),
            password: from_password.clone(),
            bearer_token: from_bearer_token.clone(),
            bearer_token_file: None,
        },
        headers: from_headers.clone(),
        ..args.connection.clone()
    };

    let mut settings = connection.resolve(source_env_var)?;
    settings.retries = settings.retries.max(MIN_RETRIES);
    Client::new(settings, session.reporter.clone())
}

/// Reads `SKALD_FROM_X` in place of `SKALD_X` and ignores `LOKI_X`, so that the target's credentials are never
/// sent to the source.
fn source_env_var(name: &str) -> Option<String> {
    let setting = name.strip_prefix("SKALD_")?;
    env_var(&format!("SKALD_FROM_{setting}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_from_into_url_and_time() {
        let from = |values: &[&str]| {
            split_from_flags(&values.iter().map(ToString::to_string).collect::<Vec<_>>())
                .map(|from| (from.address, from.start_time))
        };
        let loki = SecretUrl::new("http://loki:3100");
        assert_eq!(from(&["http://loki:3100"]).unwrap(), (loki.clone(), None));
        assert_eq!(from(&["now-1d", "http://loki:3100"]).unwrap(), (loki, Some("now-1d".into())));
        assert!(from(&["now-1d"]).is_err());
        assert!(from(&["http://a", "http://b"]).is_err());
    }

    #[test]
    fn rejects_selector_with_pipeline() {
        assert!(parse_selector_flag(r#"{app="x"}"#).is_ok());
        assert!(
            parse_selector_flag(r#"{app="x"} |= "y""#)
                .unwrap_err()
                .to_string()
                .contains("selector in braces")
        );
    }
}
