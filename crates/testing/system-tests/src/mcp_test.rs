//! Runs `python/test_mcp.py`, which calls the MCP tools with the official Python client.

use std::path::PathBuf;

use anyhow::{Context, Result};
use skald_harness::{python, workspace};

/// Options of `mcp`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Runs the test. Returns `true` if it passed.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?.canonicalize()?;
    let tests = workspace::root().join("crates/testing/system-tests/python/test_mcp.py");

    let mut pytest = python::command();
    pytest.args(["-m", "pytest", "-q", "-p", "no:cacheprovider"]).arg(tests).env("SKALD_BIN", binary);
    Ok(pytest.status().context("failed to start pytest")?.success())
}
