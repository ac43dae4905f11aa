//! The `status` subcommand, and the response type of the `/status` endpoint that it queries.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use http::{HeaderMap, Method};
use serde::{Deserialize, Serialize};
use skald_http_client::Request;
use skald_secret::SecretUrl;
use url::Url;

use crate::config::ClientConfig;

/// A local collector on the default port.
const DEFAULT_ADDRESS: &str = "http://127.0.0.1:9080";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The delivery lag and client errors of a running collector.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) files: Vec<FileStatus>,
    pub(crate) errors: Vec<ClientError>,
}

/// The delivery lag of one file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct FileStatus {
    pub(crate) job: String,
    pub(crate) path: Arc<str>,
    pub(crate) behind_bytes: u64,
    /// The age of the oldest unacknowledged line.
    pub(crate) behind_seconds: u64,
}

/// The last error of a client.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ClientError {
    pub(crate) client: String,
    pub(crate) seconds_ago: u64,
    pub(crate) error: String,
}

/// Fetches and prints a collector's status. The optional first argument is its base URL.
#[expect(clippy::print_stdout, clippy::print_stderr, reason = "command output")]
pub(crate) fn run(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    let address = arguments.next().unwrap_or_else(|| DEFAULT_ADDRESS.into());
    match fetch_status(&address) {
        Ok(status) => {
            print!("{}", format_status(&status));
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("failed to get collector status from {}: {error:#}", SecretUrl::new(address));
            ExitCode::FAILURE
        }
    }
}

fn fetch_status(address: &str) -> Result<Status> {
    let url: Url = format!("{}/status", address.trim_end_matches('/')).parse()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;

    runtime.block_on(async {
        let client = ClientConfig::default().http().client(HeaderMap::new(), REQUEST_TIMEOUT)?;
        let request = Request { method: Method::GET, url, headers: HeaderMap::new(), body: Bytes::new() };
        let body = client.fetch_once(&request).await;
        // The message of the error already includes its sources.
        let body = body.map_err(anyhow::Error::msg)?;
        serde_json::from_slice(&body).context("unexpected response, expected a collector status")
    })
}

/// Formats the status as a table, sorted by descending lag.
fn format_status(status: &Status) -> String {
    let mut files: Vec<_> = status.files.iter().collect();
    files.sort_by_key(|file| std::cmp::Reverse((file.behind_seconds, file.behind_bytes)));

    let mut out = format!("{:>14} {:>10}  {:<20} FILE\n", "BYTES BEHIND", "SECONDS", "JOB");
    for file in files {
        let FileStatus { job, path, behind_bytes, behind_seconds } = file;
        out.push_str(&format!("{behind_bytes:>14} {behind_seconds:>10}  {job:<20} {path}\n"));
    }
    for ClientError { client, seconds_ago, error } in &status.errors {
        out.push_str(&format!("last error of {client}, {seconds_ago} s ago: {error}\n"));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sorts_files_by_descending_lag() {
        let file = |path: &str, behind_seconds| FileStatus {
            job: "j".into(),
            path: path.into(),
            behind_bytes: 5,
            behind_seconds,
        };
        let error = ClientError { client: "store:3100".into(), seconds_ago: 7, error: "no".into() };
        let output =
            format_status(&Status { files: vec![file("/a", 0), file("/b", 60)], errors: vec![error] });
        let lines: Vec<&str> = output.lines().collect();
        assert!(lines[1].ends_with("/b") && lines[2].ends_with("/a"), "{output}");
        assert_eq!(lines[3], "last error of store:3100, 7 s ago: no");
    }
}
