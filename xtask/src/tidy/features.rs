//! Checks that `cargo run` and `cargo test --workspace` share one build.
//!
//! Cargo compiles a package again, with everything that depends on it, if another command enables other features
//! of it. A single feature in `[dev-dependencies]` can thereby double the time to build both.

use std::collections::BTreeSet;

use anyhow::Result;
use skald_harness::workspace;

/// Reports each dependency of the server that the tests compile only with other features.
pub(crate) fn check() -> Result<Vec<String>> {
    let server = packages_with_features(&["--package", "skald", "--edges", "normal,build"])?;
    let tests = packages_with_features(&["--workspace", "--edges", "normal,build,dev"])?;

    let advice = "the tests enable other features; enable the same ones for the server";
    Ok(server.difference(&tests).map(|package| format!("{package}: {advice}")).collect())
}

/// Returns a line for each package that Cargo would compile, such as `bytes v1.12.0 [default,std]`.
fn packages_with_features(selection: &[&str]) -> Result<BTreeSet<String>> {
    let mut command = workspace::cargo();
    command.args(["tree", "--locked", "--prefix", "none", "--format", "{p} [{f}]"]).args(selection);

    let tree = workspace::output(&mut command)?;
    Ok(tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect())
}
