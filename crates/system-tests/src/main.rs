//! Tests of the real programs: `cargo system-test NAME`.
//!
//! They need other programs, minutes of time or a machine to themselves, so they are not part of `cargo test`. Each test is one
//! module. It starts its processes through `skald-harness`, on free ports and in a temporary directory.

#![expect(clippy::print_stdout, reason = "a command line tool answers on standard output")]
#![expect(clippy::disallowed_methods, reason = "tests use real threads and the real clock")]

mod airflow_test;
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
mod ruler_conformance;
mod table_test;
mod tail_test;
mod ui_test;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Skald's system tests.
#[derive(Parser)]
#[command(name = "cargo system-test", about, disable_help_subcommand = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Compare the answers of a server with recorded answers of Loki.
    Conformance(conformance::Args),
    /// Try the ruler with the real Alertmanager and Prometheus.
    Alert(alert_test::Args),
    /// Compare the ruler with the recorded behaviour of Loki's.
    RulerConformance(ruler_conformance::Args),
    /// Kill a server again and again while entries are pushed, and check that each acknowledged entry is there
    /// once.
    Crash(crash::Args),
    /// Kill, stop, restart, add and remove members of a cluster, and check all answers meanwhile.
    Cluster(cluster::Args),
    /// Kill and pause the collector and the server while log files are written and rotated, and look for each line once.
    Collector(collector_test::Args),
    /// Compare answers to LogQL with SQL over the table, by DuckDB and by the Python package deltalake.
    Table(table_test::Args),
    /// Send logs with other people's clients, and find them by query.
    Clients(clients::Args),
    /// Run a DAG in real Airflow, which keeps its logs in Skald and shows them from there.
    Airflow(airflow_test::Args),
    /// Compare Skald with real Spark, Trino and DuckDB on flushed, compacted, partly deleted and restored tables.
    Engines(engines_test::Args),
    /// Send malformed requests, and check that each is refused with a reason and stores nothing.
    FuzzRequests(fuzz::Args),
    /// Run random queries over odd entries, and check that none panics, takes long, or takes much memory.
    FuzzQueries(fuzz_queries::Args),
    /// Damage what is stored of one tenant, and check that the server starts and others go on.
    FuzzStored(fuzz_stored::Args),
    /// Push and query more than small budgets allow, and check that memory stays bounded and nothing is lost.
    Load(load::Args),
    /// Attack a server as strangers may, and check that it lives, answers others, and stays within its budgets.
    Attack(attack::Args),
    /// Try the page for people in a browser, and build its files again to compare them.
    Ui(ui_test::Args),
    /// Follow pushes by live tail, and check that each line comes once and within a second.
    Tail(tail_test::Args),
    /// Run the commands that stand in README.md and other documents, and compare their output with the text.
    Docs(docs_test::Args),
    /// Ask everything that Grafana's dashboards ask, and check that each panel gets data.
    Dashboards(dashboards::Args),
}

fn main() -> ExitCode {
    let passed = match Cli::parse().command {
        Command::Conformance(args) => conformance::run(&args),
        Command::Alert(args) => alert_test::run(&args),
        Command::RulerConformance(args) => ruler_conformance::run(&args),
        Command::Crash(args) => crash::run(&args),
        Command::Cluster(args) => cluster::run(&args),
        Command::Collector(args) => collector_test::run(&args),
        Command::Table(args) => table_test::run(&args),
        Command::Clients(args) => clients::run(&args),
        Command::Airflow(args) => airflow_test::run(&args),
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
