//! End-to-end tests of Skald's binaries: `cargo system-test NAME`.
//!
//! These tests need external tools, run for minutes or require an idle machine, so they are not part of
//! `cargo test`. Each test is one module. It starts its processes through `skald-harness`, on free ports and
//! in a temporary directory.

#![expect(clippy::print_stdout, reason = "the test runner reports to stdout")]
#![expect(clippy::disallowed_methods, reason = "tests use real threads and the real clock")]

mod alert_test;
mod attack;
mod budgets;
mod clients;
mod cluster;
mod collector_test;
mod conformance;
mod crash;
mod dashboards;
mod docs_test;
mod engines_test;
mod fuzz;
mod fuzz_queries;
mod fuzz_stored;
mod load;
mod mcp_test;
mod python_test;
mod query_fuzzer;
mod ruler_conformance;
mod script_tests;
mod table_test;
mod tail_test;
mod ui_test;
mod webhook;

use std::process::ExitCode;

use anyhow::Context as _;
use clap::{Parser, Subcommand};
use tempfile::TempDir;

/// Skald's system tests.
#[derive(Parser)]
#[command(name = "cargo system-test", about, disable_help_subcommand = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Compare the server's responses with responses recorded from Loki.
    Conformance(conformance::Args),
    /// Test the ruler against a real Alertmanager and Prometheus.
    Alert(alert_test::Args),
    /// Compare the ruler with the recorded behavior of Loki's ruler.
    RulerConformance(ruler_conformance::Args),
    /// Repeatedly kill a server during pushes, and check that each acknowledged entry is stored exactly once.
    Crash(crash::Args),
    /// Restart the server and the collector on what a power failure could have left on their disks.
    PowerLoss(script_tests::Args),
    /// Take away the bucket, members, disk space and Alertmanager, and check which health alerts fire.
    Outages(script_tests::Args),
    /// Run jobs that fail and hang on a real Slurm cluster, and check their events.
    Slurm(script_tests::Args),
    /// Break the links and members of a cluster on several hosts, and check safety and availability.
    Partitions(script_tests::Args),
    /// Kill, pause, restart, add and remove cluster members while verifying query results.
    Cluster(cluster::Args),
    /// Upgrade a cluster member by member under load, and roll it back.
    Upgrade(cluster::upgrade::Args),
    /// Kill and pause the collector and the server during log rotation, and check that each line is stored
    /// exactly once.
    Collector(collector_test::Args),
    /// Compare LogQL results with SQL results from DuckDB and the Python package deltalake.
    Table(table_test::Args),
    /// Send logs with third-party client libraries and query them back.
    Clients(clients::Args),
    /// Drive the real Airflow, MLflow and Feast through failures, and check that each is told once.
    MlPlatform(script_tests::Args),
    /// Install the Python package, and run its tests and its example notebook.
    Python(python_test::Args),
    /// Call the MCP tools with the official Python client, over both transports.
    Mcp(mcp_test::Args),
    /// Compare Skald with real Spark, Trino and DuckDB on flushed, compacted, partly deleted and restored tables.
    Engines(engines_test::Args),
    /// Send malformed requests, and check that each is rejected with an error message and stores nothing.
    FuzzRequests(fuzz::Args),
    /// Run random queries over edge-case entries, and check for panics, timeouts and excessive memory use.
    FuzzQueries(fuzz_queries::Args),
    /// Corrupt one tenant's stored state, and check that the server starts and other tenants are unaffected.
    FuzzStored(fuzz_stored::Args),
    /// Overload a server with small memory budgets, and check that memory stays bounded and nothing is lost.
    Load(load::Args),
    /// Attack a server as an untrusted client, and check that it stays available and within its memory
    /// budgets.
    Attack(attack::Args),
    /// Test the web UI in a browser, and check that its built assets are up to date.
    Ui(ui_test::Args),
    /// Check that live tail delivers each pushed line exactly once and within a second.
    Tail(tail_test::Args),
    /// Run the commands in README.md and other documents, and compare their output with the documented
    /// output.
    Docs(docs_test::Args),
    /// Run every query of the Grafana dashboards, and check that each panel gets data.
    Dashboards(dashboards::Args),
}

/// Creates a temporary directory whose name starts with `prefix`.
fn temp_dir(prefix: &str) -> anyhow::Result<TempDir> {
    TempDir::with_prefix(prefix).context("failed to create a temporary directory")
}

fn main() -> ExitCode {
    let passed = match Cli::parse().command {
        Command::Conformance(args) => conformance::run(&args),
        Command::Alert(args) => alert_test::run(&args),
        Command::RulerConformance(args) => ruler_conformance::run(&args),
        Command::Crash(args) => crash::run(&args),
        Command::PowerLoss(args) => script_tests::run("power_loss.py", &args),
        Command::Outages(args) => script_tests::run("outages.py", &args),
        Command::Slurm(args) => script_tests::run("slurm.py", &args),
        Command::Partitions(args) => script_tests::run("partitions", &args),
        Command::Cluster(args) => cluster::run(&args),
        Command::Upgrade(args) => cluster::upgrade::run(&args),
        Command::Collector(args) => collector_test::run(&args),
        Command::Table(args) => table_test::run(&args),
        Command::Clients(args) => clients::run(&args),
        Command::MlPlatform(args) => script_tests::run("ml_platform", &args),
        Command::Mcp(args) => mcp_test::run(&args),
        Command::Python(args) => python_test::run(&args),
        Command::Engines(args) => engines_test::run(&args),
        Command::FuzzRequests(args) => fuzz::run(&args),
        Command::FuzzQueries(args) => fuzz_queries::run(&args),
        Command::FuzzStored(args) => fuzz_stored::run(&args),
        Command::Load(args) => load::run(&args),
        Command::Attack(args) => attack::run(&args),
        Command::Ui(args) => ui_test::run(&args),
        Command::Tail(args) => tail_test::run(&args),
        Command::Docs(args) => docs_test::run(&args),
        Command::Dashboards(args) => dashboards::run(&args),
    };
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            println!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
