//! Installs the package in `clients/python` into a fresh virtual environment, checks its types, and runs its tests
//! and its example notebook against real servers.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use skald_harness::{python, workspace};

/// Options of `python`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Runs the test. Returns `true` if it passed.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?.canonicalize()?;
    let python = install("python-client", &[".[mlflow,test]"])?;

    workspace::run(&mut module(&python, &["mypy", "--cache-dir=/dev/null"]))?;
    let status = module(&python, &["pytest", "-q", "tests"]).env("SKALD_BIN", binary).status();
    Ok(status.context("failed to start pytest")?.success())
}

/// Creates the virtual environment `name` with `requirements`, in which `.` is the package. Returns its interpreter.
fn install(name: &str, requirements: &[&str]) -> Result<PathBuf> {
    let venv = workspace::target_dir().join(name);
    workspace::run(python::command().args(["-m", "venv", "--clear"]).arg(&venv))?;

    let python = venv.join("bin/python");
    let mut pip = module(&python, &["pip", "install", "--quiet", "--disable-pip-version-check"]);
    workspace::run(pip.args(requirements)).context("failed to install the package")?;
    Ok(python)
}

/// Returns the command that runs a module in the directory of the package.
fn module(python: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(python);
    command.arg("-m").args(arguments).current_dir(workspace::root().join("clients/python"));
    command
}
