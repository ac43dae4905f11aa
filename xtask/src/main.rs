//! Developer commands: `cargo xtask COMMAND`.
//!
//! Each command is one module. The commands that need a server start the release binary themselves, on free ports
//! and in a temporary directory, and end only processes that they started.

#![expect(clippy::print_stdout, reason = "a command line tool answers on standard output")]
#![expect(
    clippy::disallowed_methods,
    reason = "a developer command starts threads and tells the time as it likes"
)]

mod airflow_test;
mod alert_test;
mod answer;
mod attack;
mod bench;
mod budgets;
mod clients;
mod clock;
mod cluster;
mod codegen;
mod collector_test;
mod config_docs;
mod conformance;
mod crash;
mod dashboards;
mod deploy;
mod deployment;
mod dist;
mod docs_test;
mod engines_test;
mod fuzz;
mod fuzz_queries;
mod fuzz_stored;
mod load;
mod page_test;
mod process;
mod push;
mod python;
mod random;
mod ruler_conformance;
mod seaweed;
mod server;
mod sim;
mod table_test;
mod tail_test;
mod tidy;
mod workspace;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Skald's developer commands.
#[derive(Parser)]
#[command(name = "cargo xtask", about, disable_help_subcommand = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Compare the answers of a server with recorded answers of Loki.
    Conformance(conformance::Args),
    /// Try the ruler with the real Alertmanager and Prometheus.
    AlertTest(alert_test::Args),
    /// Compare the ruler with the recorded behaviour of Loki's.
    RulerConformance(ruler_conformance::Args),
    /// Kill a server again and again while entries are pushed, and check that each acknowledged entry is there
    /// once.
    CrashTest(crash::Args),
    /// Kill, stop, restart, add and remove members of a cluster, and check all answers meanwhile.
    ClusterTest(cluster::Args),
    /// Kill and pause the collector and the server while log files are written and rotated, and look for each line once.
    CollectorTest(collector_test::Args),
    /// Simulate a cluster with many seeds, and check that it keeps its promises.
    Sim(sim::Args),
    /// Compare answers to LogQL with SQL over the table, by DuckDB and by the Python package deltalake.
    TableTest(table_test::Args),
    /// Send logs with other people's clients, and find them by query.
    Clients(clients::Args),
    /// Run a DAG in real Airflow, which keeps its logs in Skald and shows them from there.
    AirflowTest(airflow_test::Args),
    /// Compare Skald with real Spark, Trino and DuckDB on flushed, compacted, partly deleted and restored tables.
    EnginesTest(engines_test::Args),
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
    PageTest(page_test::Args),
    /// Follow pushes by live tail, and check that each line comes once and within a second.
    TailTest(tail_test::Args),
    /// Measure the hot paths, or with --product the whole program.
    Bench(bench::Args),
    /// Check that docs/configuration.md has every key with its real default.
    ConfigDocs(config_docs::Args),
    /// Run the commands that stand in README.md and other documents, and compare their output with the text.
    DocsTest(docs_test::Args),
    /// Check the manifests for Kubernetes, the files of Docker Compose, and the configurations in them.
    DeployCheck(deploy::Args),
    /// Ask everything that Grafana's dashboards ask, and check that each panel gets data.
    Dashboards(dashboards::Args),
    /// Make the files of a release, and try them.
    Dist(dist::Args),
    /// Generate the Rust code for the files in proto/ again.
    Codegen,
    /// Check the house rules: dependencies between crates, lengths of files, links, lints, licences.
    Tidy,
}

fn main() -> ExitCode {
    let passed = match Cli::parse().command {
        Command::Conformance(args) => conformance::run(&args),
        Command::AlertTest(args) => alert_test::run(&args),
        Command::RulerConformance(args) => ruler_conformance::run(&args),
        Command::CrashTest(args) => crash::run(&args),
        Command::ClusterTest(args) => cluster::run(&args),
        Command::CollectorTest(args) => collector_test::run(&args),
        Command::Sim(args) => sim::run(&args),
        Command::TableTest(args) => table_test::run(&args),
        Command::Clients(args) => clients::run(&args),
        Command::AirflowTest(args) => airflow_test::run(&args),
        Command::EnginesTest(args) => engines_test::run(&args),
        Command::FuzzRequests(args) => fuzz::run(&args),
        Command::FuzzQueries(args) => fuzz_queries::run(&args),
        Command::FuzzStored(args) => fuzz_stored::run(&args),
        Command::Load(args) => load::run(&args),
        Command::Attack(args) => attack::run(&args),
        Command::PageTest(args) => page_test::run(&args),
        Command::TailTest(args) => tail_test::run(&args),
        Command::Bench(args) => bench::run(&args),
        Command::ConfigDocs(args) => config_docs::run(&args),
        Command::DocsTest(args) => docs_test::run(&args),
        Command::DeployCheck(args) => deploy::run(&args),
        Command::Dashboards(args) => dashboards::run(&args),
        Command::Dist(args) => dist::run(&args),
        Command::Codegen => codegen::run().map(|()| true),
        Command::Tidy => tidy::run(),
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
