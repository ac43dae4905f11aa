//! Locates files in the Cargo workspace and runs commands in it.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

/// Returns the workspace root.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3).expect("crate is in a layer of crates/")
}

/// Resolves a command-line path against the current directory.
pub fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).with_context(|| format!("failed to make {} absolute", path.display()))
}

/// Reads a text file. The error names the path.
pub fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))
}

/// Creates a directory and its parents. The error names the path.
pub fn create_dir(path: &Path) -> Result<()> {
    std::fs::create_dir_all(path).with_context(|| format!("failed to create {}", path.display()))
}

/// Returns a Cargo command for the workspace root. Prefers the Cargo binary that started this process.
pub fn cargo() -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(root());
    // Do not leak the package variables set by `cargo run` into nested builds. Some build scripts (such as
    // ring's) watch them, which would rebuild all their dependents every time.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command
}

/// Returns Cargo's target directory.
pub fn target_dir() -> PathBuf {
    match std::env::var_os("CARGO_TARGET_DIR") {
        Some(directory) => root().join(directory),
        None => root().join("target"),
    }
}

/// Returns the path of the binary under test: `explicit` if set, or else a freshly built release binary, with the collector beside it.
pub fn release_binary(explicit: Option<&Path>) -> Result<PathBuf> {
    if let Some(binary) = explicit {
        return absolute(binary);
    }
    run(cargo().args(["build", "--release", "--package", "skald", "--package", "skald-collector"]))?;
    Ok(target_dir().join("release").join("skald"))
}

/// Runs a command to completion. Fails if its exit status is not 0.
pub fn run(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("failed to start {command:?}"))?;
    ensure!(status.success(), "{command:?}: {status}");
    Ok(())
}

/// Runs a command to completion and returns its stdout. Fails if its exit status is not 0.
pub fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("failed to start {command:?}"))?;
    if !output.status.success() {
        // Include stdout, because check commands print their findings there.
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        bail!("{command:?}: {}\n{}\n{}", output.status, text(&output.stderr), text(&output.stdout));
    }
    String::from_utf8(output.stdout).with_context(|| format!("output of {command:?} is not UTF-8"))
}
