//! `skald demo`: a server that continuously ingests generated logs of a small machine learning platform.

mod platform;
mod slurm;

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use http::{HeaderMap, Method};
use skald_http_client::{HttpClient, HttpSettings, Request, RetryPolicy};
use skald_model::time::SECOND;
use skald_runtime::{Backoff, Clock as _, SystemClock};
use skald_sender::{Batch, Entry, PUSH_PATH, PushClient};
use skald_server_config::{Config, LoadedConfig};

use super::config_args::ConfigArgs;
use super::{build_runtime, temp_dir};
use crate::node;

/// How much history is backfilled at startup.
const HISTORY_SECONDS: i64 = 3 * 3600;
const MAX_SECONDS_PER_PUSH: i64 = 120;
/// How often to check whether another second has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Fires because of the error that the new version of the gateway logs.
const RULE_GROUP: &str = r#"
name: serving
interval: 10s
rules:
  - alert: GatewayErrors
    expr: sum by (app) (count_over_time({app="gateway"} | detected_level="error" [5m])) > 10
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.app }} logged {{ $value }} errors in 5 minutes"
      lines: "{{ samples 3 }}"
"#;

/// Runs the demo server. Without `--data`, it uses a temporary directory that is deleted on exit.
pub(crate) fn run(mut args: ConfigArgs) -> Result<()> {
    let directory = temp_dir("skald-demo-")?;
    args.data.get_or_insert_with(|| directory.path().to_owned());
    args.set.insert(0, "ruler.poll_interval=5s".to_owned());
    let loaded = args.load()?;
    build_runtime()?.block_on(serve(loaded))
}

async fn serve(loaded: LoadedConfig) -> Result<()> {
    let client = build_client(&loaded.config)?;
    let ui_url = client.url.join("/")?;

    let generator = async {
        if let Err(error) = push_sample_logs(&client).await {
            let error = format!("{error:#}");
            tracing::error!(error, "failed to push sample logs, the server keeps running");
        }
        // Never finish, so that only the server ends the `select!` below.
        std::future::pending::<()>().await;
    };

    outln!("Browse the sample logs at {ui_url} once the server is ready. Press Ctrl-C to stop.");
    tokio::select! {
        result = Box::pin(node::run(loaded)) => result,
        () = generator => Ok(()),
    }
}

fn build_client(config: &Config) -> Result<PushClient> {
    let server = &config.server;
    if server.http_listen_port == 0 || config.auth.is_enabled() || config.auth_enabled {
        bail!(
            "the demo requires a fixed HTTP port, and none of auth.file, auth.oidc and auth_enabled may be set"
        );
    }

    let host = match server.http_listen_address.as_str() {
        "" | "0.0.0.0" | "::" => "127.0.0.1",
        address => address,
    };
    let url = format!("http://{host}:{}{}{PUSH_PATH}", server.http_listen_port, server.http_path_prefix);

    // The closure looks up environment variables. The demo ignores them.
    let tls = skald_cli::TlsFlags::default().config(|_| None)?;
    let timeout = Duration::from_secs(60);
    let settings = HttpSettings { headers: HeaderMap::new(), tls, accept_gzip: false, timeout };

    Ok(PushClient {
        http: HttpClient::new(settings)?,
        url: url.parse().with_context(|| format!("invalid push URL {url}"))?,
        retry: RetryPolicy {
            max_retries: u32::MAX,
            backoff: Backoff { min: Duration::from_millis(50), max: Duration::from_secs(1) },
            waits_for_server: true,
        },
    })
}

/// Backfills the history, then pushes the logs of each second as it ends.
async fn push_sample_logs(client: &PushClient) -> Result<()> {
    let demo_start = unix_seconds();
    let mut next = demo_start - HISTORY_SECONDS;
    let mut has_rule = false;

    loop {
        let end = unix_seconds().min(next + MAX_SECONDS_PER_PUSH);
        if next == end {
            // The rule follows the history, so that its first evaluation finds the errors.
            if !std::mem::replace(&mut has_rule, true)
                && let Err(error) = add_rule(client).await
            {
                tracing::warn!(error = format!("{error:#}"), "failed to add the sample rule");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }

        let mut batch = Batch::default();
        for event in (next..end).flat_map(|second| platform::generate_events(second, demo_start)) {
            let entry = Entry { timestamp: event.timestamp, line: &event.line, metadata: &event.metadata };
            batch.add(&event.labels, entry);
        }

        client.push(&batch.encode()?, |_, _| {}).await?;
        next = end;
    }
}

async fn add_rule(client: &PushClient) -> Result<()> {
    // Relative to the push endpoint, so that a path prefix is kept.
    let url = client.url.join("rules/demo")?;
    let request = Request { method: Method::POST, url, headers: HeaderMap::new(), body: RULE_GROUP.into() };
    client.http.open(&request).await?;
    Ok(())
}

fn unix_seconds() -> i64 {
    SystemClock.now() / SECOND
}
