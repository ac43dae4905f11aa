//! `skald view`: shows log files in the web UI, from a server with a temporary store.

pub(super) mod token;

use std::io::IsTerminal as _;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use clap::Args;
use rustix::fs::Mode;
use skald_cli::Files;
use skald_model::time::SECOND;
use skald_runtime::{PrivateDir, env_var};
use skald_server_config::{Config, Flag, LoadedConfig, Sources, cgroup_limit};
use tokio::signal::unix::{SignalKind, signal};

use self::token::Token;
use super::build_runtime;
use crate::node;

const DIRECTORY_PREFIX: &str = "skald-view-";

/// The server accepts lines of any time and from any number of files, as fast as they are read. Each file counts as a run.
const SETTINGS: [(&str, &str); 12] = [
    ("server.otlp_grpc_listen_port", "off"),
    ("target", "distributor,ingester,querier,query-frontend,ruler"),
    ("ruler.run_monitor_interval", "0s"),
    ("ingester.wal.enabled", "false"),
    ("limits_config.reject_old_samples", "false"),
    ("limits_config.creation_grace_period", "876000h"),
    ("limits_config.ingestion_rate_mb", "10000"),
    ("limits_config.ingestion_burst_size_mb", "10000"),
    ("limits_config.max_global_streams_per_user", "0"),
    ("limits_config.max_label_value_length", "8192"),
    ("limits_config.max_query_length", "0s"),
    ("limits_config.run_selectors", r#"{job="files"}"#),
];

#[derive(Debug, Args)]
pub(crate) struct ViewArgs {
    #[command(flatten)]
    files: Files,
    /// The port of the web UI, on 127.0.0.1 [default: a free one]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    port: u16,
    /// Print the address without opening a browser
    #[arg(long)]
    no_browser: bool,
}

/// Serves the files until a signal arrives, and then deletes the store.
pub(crate) fn run(args: &ViewArgs) -> Result<()> {
    // The server's own error would name flags that this command lacks.
    TcpListener::bind((Ipv4Addr::LOCALHOST, args.port))
        .with_context(|| format!("failed to listen on port {}; choose another with --port", args.port))?;

    skald_runtime::fd_limit::raise_limit();
    let runtime = build_runtime()?;
    let stopped = {
        let _context = runtime.enter();
        stop_signal().context("failed to listen for signals")?
    };

    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let parent = std::env::temp_dir();
    PrivateDir::remove_abandoned(&parent, DIRECTORY_PREFIX);
    let directory = PrivateDir::create(&parent, DIRECTORY_PREFIX)
        .with_context(|| format!("failed to create a directory in {}; set TMPDIR", parent.display()))?;

    let token = Token::generate().context("failed to generate a token")?;
    let serve = async {
        let loaded = configure(directory.path(), args.port)?;
        let guard = |router, address| token.guard(router, address);
        let on_ready = async |address| show(args, address, &token, directory.path()).await;
        Box::pin(node::run_guarded(loaded, &guard, on_ready)).await?
    };

    // A signal drops the server instead of stopping it, which would flush lines that nobody needs any more.
    let result = runtime.block_on(async {
        tokio::select! {
            result = Box::pin(serve) => result,
            () = stopped => Ok(()),
        }
    });

    // This waits for the threads that may still write to the directory.
    drop(runtime);
    directory.remove().context("failed to delete the temporary store")?;
    result
}

/// Ignores configuration files and the environment, which may name a real bucket.
fn configure(directory: &Path, port: u16) -> Result<LoadedConfig> {
    let directory = directory.to_str().context("the temporary directory is not valid UTF-8")?;
    let port = port.to_string();
    let settings =
        SETTINGS.into_iter().chain([("common.path_prefix", directory), ("server.http_listen_port", &port)]);

    let flags = settings.map(|(key, value)| Flag::for_key(key, key, value)).collect();
    Config::load(&Sources { flags, cgroup_limit: cgroup_limit(), ..Sources::default() })
}

/// Loads the files, prints their address, and never returns unless that fails.
async fn show(args: &ViewArgs, address: SocketAddr, token: &Token, directory: &Path) -> Result<()> {
    let range = args.files.load(address, token.secret()).await?;
    let from = range.start / SECOND;
    let to = range.end / SECOND + 1;
    let url = format!("http://{address}/?from={from}&to={to}&token={}", token.secret().expose());

    outln!("Browse the logs at {url}");
    outln!("Only this link gives access. Press Ctrl-C to stop and delete the copy.");
    if !args.no_browser && std::io::stdout().is_terminal() {
        // Every user can see the arguments of a process.
        let page = directory.join("open.html");
        std::fs::write(
            &page,
            format!(r#"<!doctype html><meta http-equiv="refresh" content="0; url={url}">"#),
        )?;
        open_browser(&page);
    }
    std::future::pending().await
}

/// Does nothing without a desktop, where `xdg-open` would start a text browser in this terminal.
fn open_browser(page: &Path) {
    let program = if cfg!(target_os = "macos") {
        "open"
    } else if ["DISPLAY", "WAYLAND_DISPLAY"].into_iter().any(|name| env_var(name).is_some()) {
        "xdg-open"
    } else {
        return;
    };
    // The address is printed in any case.
    let _ = Command::new(program)
        .arg(page)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
}

/// Returns a future that completes on Ctrl-C, on `SIGTERM`, or when the terminal closes.
fn stop_signal() -> std::io::Result<impl Future<Output = ()> + use<>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    })
}
