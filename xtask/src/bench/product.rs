//! End-to-end ingestion and query benchmarks, driven by `bench/bench.py`.
//!
//! The load generator `bench/lbench` generates the corpus and pushes it.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use serde_json::Value;
use skald_harness::server::Client;
use skald_harness::{python, workspace};

/// Options of `bench --product`.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// Size of the generated corpus, such as 200M or 1G.
    #[arg(long, default_value = "1G")]
    size: String,
    /// Directory for the corpus and the server's data. Defaults to one in the system's temporary directory.
    #[arg(long)]
    cache: Option<PathBuf>,
    /// Write the results to this JSON file.
    #[arg(long)]
    out: Option<PathBuf>,
    /// Run ingestion once, and each query three times warm and once cold.
    #[arg(long)]
    quick: bool,
    /// Also measure JSON pushes.
    #[arg(long)]
    json: bool,
    /// Run only queries whose ID starts with a match of this regular expression.
    #[arg(long)]
    only: Option<String>,
    /// Reuse the data of the last run instead of pushing again.
    #[arg(long)]
    skip_ingest: bool,
    /// Measure ingestion only.
    #[arg(long)]
    skip_queries: bool,
    /// Disable level detection, service name discovery and stream sharding, to match the other servers in the
    /// comparison.
    #[arg(long)]
    plain: bool,
    /// Compare a cluster with a single process instead of running the queries of bench.py.
    #[arg(long)]
    pub(super) cluster: bool,
    /// Measure how query cost scales, at each of these block counts.
    #[arg(long, value_name = "BLOCKS", value_delimiter = ',', num_args = 0.., default_missing_value = "100,1000")]
    pub(super) growth: Vec<usize>,
    /// Measure the cost of evaluating this many rules every minute.
    #[arg(long, value_name = "NUMBER", num_args = 0..=1, default_missing_value = "1000")]
    pub(super) rules: Option<usize>,
    /// Measure queries on JSON lines with many fields.
    #[arg(long)]
    pub(super) fields: bool,
    /// Use this binary instead of building one.
    #[arg(long)]
    pub(super) binary: Option<PathBuf>,
}

/// Returns the directory of `bench.py` and the directory for generated files.
pub(super) fn directories(options: &Options) -> Result<(PathBuf, PathBuf)> {
    Ok((workspace::root().join("bench"), cache_dir(options)?))
}

/// Returns the directory for generated files, creating it if necessary.
pub(super) fn cache_dir(options: &Options) -> Result<PathBuf> {
    let cache = options.cache.clone().unwrap_or_else(|| std::env::temp_dir().join("skald-bench"));
    let cache = workspace::absolute(&cache)?;
    workspace::create_dir(&cache)?;
    Ok(cache)
}

/// Returns the corpus directory, generating the corpus if necessary.
pub(super) fn corpus(options: &Options, bench_dir: &Path, cache: &Path, lbench: &Path) -> Result<PathBuf> {
    let corpus = cache.join(format!("corpus-{}", options.size.to_lowercase()));
    if !corpus.join("meta.json").exists() {
        let mut command = bench_command(bench_dir, lbench, "gen");
        command.arg("--corpus").arg(&corpus).args(["--size", &options.size, "--seed", "1"]);
        workspace::run(&mut command)?;
    }
    Ok(corpus)
}

/// Reads the corpus metadata, such as its time range.
pub(super) fn meta(corpus: &Path) -> Result<Value> {
    let meta = std::fs::read(corpus.join("meta.json")).context("failed to read the corpus's meta.json")?;
    serde_json::from_slice(&meta).context("failed to parse meta.json")
}

/// Pushes the corpus over four connections and returns lbench's report.
pub(super) fn replay(client: &Client, lbench: &Path, corpus: &Path) -> Result<Value> {
    let mut command = Command::new(lbench);
    command.arg("replay").arg("--file").arg(corpus.join("corpus.pb"));
    command.args(["--url", &format!("{}/loki/api/v1/push", client.base_url()), "--conns", "4"]);
    let output = command.output().context("failed to start lbench")?;
    let report: Value = serde_json::from_slice(&output.stdout).context("lbench did not print a report")?;
    match report["errors"].as_f64() {
        Some(0.0) => Ok(report),
        _ => bail!("pushes failed: {}", report["last_error"]),
    }
}

/// Runs bench.py, which prints its results as tables.
pub(crate) fn run(options: &Options) -> Result<bool> {
    let (bench_dir, cache) = directories(options)?;
    let lbench = lbench(&bench_dir, &cache)?;
    let corpus = corpus(options, &bench_dir, &cache, &lbench)?;
    let binary = workspace::release_binary(options.binary.as_deref())?;
    let config = cache.join("skald.yaml");
    let text = format!("auth_enabled: false\nserver:\n  log_level: warn\n{}", limits(options));
    std::fs::write(&config, text).context("failed to write the configuration")?;

    let mut command = bench_command(&bench_dir, &lbench, "run");
    command.arg("--corpus").arg(&corpus).arg("--work").arg(cache.join("work"));
    command.args(["--new", "skald", "--new-cmd", &server_command(&binary, &config)?]);
    if options.size.eq_ignore_ascii_case("1G") {
        // The baseline results of Loki and VictoriaLogs were measured on the 1G corpus.
        command.arg("--baseline").arg(bench_dir.join("baseline-1g.json"));
    }
    command.arg("--out").arg(options.out.clone().unwrap_or_else(|| cache.join("results.json")));
    if options.quick {
        command.args(["--ingest-runs", "1", "--runs", "3", "--cold-runs", "1"]);
    }
    for (enabled, flag) in [
        (options.json, "--json-ingest"),
        (options.skip_ingest, "--skip-ingest"),
        (options.skip_queries, "--skip-queries"),
    ] {
        command.args(enabled.then_some(flag));
    }
    if let Some(only) = &options.only {
        command.args(["--only", only]);
    }
    workspace::run(&mut command)?;
    Ok(true)
}

/// Returns the server's command line. `bench.py` substitutes the port and the data directory.
fn server_command(binary: &Path, config: &Path) -> Result<String> {
    let quote = |path: &Path| {
        let text = path.to_str().context("path is not valid UTF-8")?;
        // `bench.py` splits the command with shell quoting rules.
        Ok::<_, anyhow::Error>(format!("'{}'", text.replace('\'', "'\\''")))
    };
    let (binary, config) = (quote(binary)?, quote(config)?);
    Ok(format!("{binary} serve --listen 127.0.0.1:{{port}} --data {{data}} --config.file {config}"))
}

fn bench_command(bench_dir: &Path, lbench: &Path, subcommand: &str) -> Command {
    let mut command = python::command();
    command.arg(bench_dir.join("bench.py")).arg(subcommand).arg("--lbench").arg(lbench);
    command
}

/// Returns the path of the load generator: `$LBENCH` if set, otherwise a fresh build.
pub(super) fn lbench(bench_dir: &Path, cache: &Path) -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("LBENCH") {
        return Ok(path.into());
    }
    let target = cache.join("lbench-target");
    let mut command = workspace::cargo();
    command.args(["build", "--release", "--manifest-path"]).arg(bench_dir.join("lbench/Cargo.toml"));
    command.arg("--target-dir").arg(&target);
    workspace::run(&mut command)?;
    Ok(target.join("release/lbench"))
}

/// Returns the `limits_config` section: the defaults, raised so that the corpus is not rejected.
pub(super) fn limits(options: &Options) -> String {
    format!("{RAISED_LIMITS}{}", if options.plain { PLAIN_LIMITS } else { "" })
}

/// Raises the limits that would reject a day of logs pushed in a minute, or the queries over them.
const RAISED_LIMITS: &str = "\
limits_config:
  reject_old_samples: false
  max_line_size: 1MB
  max_query_series: 100000
  max_query_length: 0
  max_entries_limit_per_query: 100000
  query_timeout: 10m
";

/// Settings that `--plain` adds, so that lines are stored without further processing.
const PLAIN_LIMITS: &str = "  \
  discover_log_levels: false
  discover_service_name: []
  shard_streams: {enabled: false}
";
