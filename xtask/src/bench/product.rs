//! Measures ingest and queries of the whole program, with `bench.py` from the benchmark folder.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use serde_json::Value;
use skald_harness::server::Client;
use skald_harness::{python, workspace};

/// Options of `bench --product`.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// Bytes of the generated lines: 200M, 1G, …
    #[arg(long, default_value = "1G")]
    size: String,
    /// Directory for the generated lines and the data; by default one in the system's temporary directory.
    #[arg(long)]
    cache: Option<PathBuf>,
    /// File for the results as JSON.
    #[arg(long)]
    out: Option<PathBuf>,
    /// One ingest run, three warm runs, one cold run.
    #[arg(long)]
    quick: bool,
    /// Also measure pushes in JSON.
    #[arg(long)]
    json: bool,
    /// Only queries whose id begins with this regular expression.
    #[arg(long)]
    only: Option<String>,
    /// Keep the data of the last run instead of pushing again.
    #[arg(long)]
    skip_ingest: bool,
    /// Ingest only.
    #[arg(long)]
    skip_queries: bool,
    /// Detect no levels, add no service name and divide no streams, as the other servers in the comparison.
    #[arg(long)]
    plain: bool,
    /// Compare a cluster with one process, instead of running all queries of bench.py.
    #[arg(long)]
    pub(super) cluster: bool,
    /// Show how the cost of questions grows with the number of blocks, at each of these numbers.
    #[arg(long, value_name = "BLOCKS", value_delimiter = ',', num_args = 0.., default_missing_value = "100,1000")]
    pub(super) growth: Vec<usize>,
    /// Show what so many rules cost that are evaluated each minute.
    #[arg(long, value_name = "NUMBER", num_args = 0..=1, default_missing_value = "1000")]
    pub(super) rules: Option<usize>,
    /// Show what questions about fields cost, over lines in JSON with many fields.
    #[arg(long)]
    pub(super) fields: bool,
    /// A binary to use instead of building one.
    #[arg(long)]
    pub(super) binary: Option<PathBuf>,
}

/// Returns the folder of bench.py, and the one for generated files.
pub(super) fn folders(options: &Options) -> Result<(PathBuf, PathBuf)> {
    Ok((workspace::root().join("bench"), cache(options)?))
}

/// Returns the folder for generated files.
pub(super) fn cache(options: &Options) -> Result<PathBuf> {
    let cache = options.cache.clone().unwrap_or_else(|| std::env::temp_dir().join("skald-bench"));
    let cache = workspace::absolute(&cache)?;
    std::fs::create_dir_all(&cache).with_context(|| format!("failed to create {}", cache.display()))?;
    Ok(cache)
}

/// Returns the folder of the generated lines, and makes them first if they are not there.
pub(super) fn corpus(options: &Options, folder: &Path, cache: &Path, lbench: &Path) -> Result<PathBuf> {
    let corpus = cache.join(format!("corpus-{}", options.size.to_lowercase()));
    if !corpus.join("meta.json").exists() {
        let mut command = bench(folder, lbench, "gen");
        command.arg("--corpus").arg(&corpus).args(["--size", &options.size, "--seed", "1"]);
        workspace::run(&mut command)?;
    }
    Ok(corpus)
}

/// Returns what is known of the generated lines, such as their times.
pub(super) fn meta(corpus: &Path) -> Result<Value> {
    let meta = std::fs::read(corpus.join("meta.json")).context("the corpus has no meta.json")?;
    serde_json::from_slice(&meta).context("meta.json is not JSON")
}

/// Pushes the generated lines over four connections, and returns the report of lbench.
pub(super) fn replay(client: &Client, lbench: &Path, corpus: &Path) -> Result<Value> {
    let mut command = Command::new(lbench);
    command.arg("replay").arg("--file").arg(corpus.join("corpus.pb"));
    command.args(["--url", &format!("{}/loki/api/v1/push", client.base()), "--conns", "4"]);
    let output = command.output().context("failed to start lbench")?;
    let report: Value = serde_json::from_slice(&output.stdout).context("lbench did not print a report")?;
    match report["errors"].as_f64() {
        Some(0.0) => Ok(report),
        _ => bail!("pushes failed: {}", report["last_error"]),
    }
}

/// Runs bench.py, which prints its results as tables.
pub(crate) fn run(options: &Options) -> Result<bool> {
    let (folder, cache) = folders(options)?;
    let lbench = lbench(&folder, &cache)?;
    let corpus = corpus(options, &folder, &cache, &lbench)?;
    let binary = workspace::release_binary(options.binary.as_deref())?;
    let config = cache.join("skald.yaml");
    let text = format!("auth_enabled: false\nserver:\n  log_level: warn\n{}", limits(options));
    std::fs::write(&config, text).context("failed to write the configuration")?;

    let mut command = bench(&folder, &lbench, "run");
    command.arg("--corpus").arg(&corpus).arg("--work").arg(cache.join("work"));
    command.args(["--new", "skald", "--new-cmd", &server(&binary, &config)?]);
    if options.size.eq_ignore_ascii_case("1G") {
        // Loki's and VictoriaLogs' figures are those of this corpus.
        command.arg("--baseline").arg(folder.join("baseline-1g.json"));
    }
    command.arg("--out").arg(options.out.clone().unwrap_or_else(|| cache.join("results.json")));
    if options.quick {
        command.args(["--ingest-runs", "1", "--runs", "3", "--cold-runs", "1"]);
    }
    for (asked, flag) in [
        (options.json, "--json-ingest"),
        (options.skip_ingest, "--skip-ingest"),
        (options.skip_queries, "--skip-queries"),
    ] {
        command.args(asked.then_some(flag));
    }
    if let Some(only) = &options.only {
        command.args(["--only", only]);
    }
    workspace::run(&mut command)?;
    Ok(true)
}

/// Returns the command that starts the server; bench.py fills in port and data directory.
fn server(binary: &Path, config: &Path) -> Result<String> {
    let text = |path: &Path| {
        let text = path.to_str().context("a path is not UTF-8")?;
        // bench.py splits the command as a shell does.
        Ok::<_, anyhow::Error>(format!("'{}'", text.replace('\'', "'\\''")))
    };
    Ok(format!(
        "{} serve --listen 127.0.0.1:{{port}} --data {{data}} --config.file {}",
        text(binary)?,
        text(config)?
    ))
}

fn bench(folder: &Path, lbench: &Path, subcommand: &str) -> Command {
    let mut command = python::command();
    command.arg(folder.join("bench.py")).arg(subcommand).arg("--lbench").arg(lbench);
    command
}

/// Returns the program that generates lines: the one that `LBENCH` names, or one that is built here.
pub(super) fn lbench(folder: &Path, cache: &Path) -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("LBENCH") {
        return Ok(path.into());
    }
    let target = cache.join("lbench-target");
    let mut command = workspace::cargo();
    command.args(["build", "--release", "--manifest-path"]).arg(folder.join("lbench/Cargo.toml"));
    command.arg("--target-dir").arg(&target);
    workspace::run(&mut command)?;
    Ok(target.join("release/lbench"))
}

/// Returns the section of limits: those of a fresh install, but nothing that the generated lines need is refused.
pub(super) fn limits(options: &Options) -> String {
    format!("{RAISED}{}", if options.plain { PLAIN } else { "" })
}

/// Limits that would refuse a day of lines in a minute, or the queries over it.
const RAISED: &str = "\
limits_config:
  reject_old_samples: false
  ingestion_rate_mb: 10000
  ingestion_burst_size_mb: 10000
  per_stream_rate_limit: 10GB
  per_stream_rate_limit_burst: 10GB
  max_global_streams_per_user: 0
  max_line_size: 1MB
  max_query_series: 100000
  max_query_length: 0
  max_entries_limit_per_query: 100000
  query_timeout: 10m
";

/// Limits that `--plain` adds, so that nothing is done with the lines but storing them.
const PLAIN: &str = "  \
  discover_log_levels: false
  discover_service_name: []
  shard_streams: {enabled: false}
";
