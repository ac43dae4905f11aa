//! Airflow integration test: installs Airflow with the provider in `clients/python` and runs a DAG.
//!
//! Task logs must reach Skald while the DAG runs, and Airflow must show them without its local files.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use skald_harness::server::Setup;
use skald_harness::workspace;

use crate::python_test::{install, module};

/// Options of `airflow`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The Airflow version, as a pip requirement specifier.
    #[arg(long, default_value = "apache-airflow>=3,<4")]
    airflow: String,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Runs the test. Returns `true` if it passed.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let python = install("airflow", &[".[airflow]", "pytest", &args.airflow])?;
    workspace::run(&mut module(&python, &["pytest", "-q", "tests/with_airflow"]))?;

    let directory = tempfile::tempdir().context("failed to create a temporary directory")?;
    let setup = Setup::new(&binary, directory.path(), "auth_enabled: false\n")?;
    let server = setup.start()?;
    let mut test = Command::new(&python);
    let status = test
        .arg(workspace::root().join("clients/python/tests/with_airflow/with_airflow.py"))
        .arg(setup.base_url())
        .status();
    server.stop()?;
    Ok(status.context("failed to start the test")?.success())
}
