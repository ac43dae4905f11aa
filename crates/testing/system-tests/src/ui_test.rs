//! Tests the web UI in a real browser, and checks that its built assets match its sources.
//!
//! The sources and tests are in `ui`. They are copied to the target directory to install npm packages.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use skald_harness::workspace;

/// The executable names under which Chromium may be installed.
const BROWSERS: [&str; 3] = ["chromium", "chromium-browser", "google-chrome"];

/// Options of `ui`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run only tests whose name contains this string.
    #[arg(long, default_value = "")]
    only: String,
    /// Fail if Node or Chromium is missing.
    #[arg(long)]
    strict: bool,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Runs the tests. Returns `true` if they passed or were skipped.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let browser = match find_browser().and_then(|browser| install().map(|()| browser)) {
        Ok(browser) => browser,
        Err(error) if args.strict => return Err(error),
        Err(error) => {
            println!("ui: skipped: {error:#}");
            return Ok(true);
        }
    };
    let directory = build_directory();
    workspace::run(Command::new("npm").args(["run", "--silent", "check"]).current_dir(&directory))
        .context("the built assets of the web UI are out of date")?;
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let mut test = Command::new("node");
    test.arg("test/test.mjs").arg(binary).arg(browser).arg(&args.only).current_dir(directory);
    test.env("WORKSPACE", workspace::root());
    Ok(test.status().context("failed to start node")?.success())
}

fn build_directory() -> PathBuf {
    workspace::target_dir().join("ui")
}

/// Returns the path of Chromium. Fails if Chromium, Node or npm is missing.
fn find_browser() -> Result<PathBuf> {
    for program in ["node", "npm"] {
        let version = Command::new(program).arg("--version").output();
        version.with_context(|| format!("failed to start {program}"))?;
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).flat_map(|directory| BROWSERS.map(|name| directory.join(name)));
    found.into_iter().find(|program| program.is_file()).context("failed to find Chromium on the PATH")
}

fn install() -> Result<()> {
    let target = build_directory();
    for subdirectory in ["src", "test", "dist"] {
        let old = target.join(subdirectory);
        if old.exists() {
            std::fs::remove_dir_all(&old).with_context(|| format!("failed to remove {}", old.display()))?;
        }
    }
    copy_sources(&workspace::root().join("ui"), &target)?;
    let mut npm = Command::new("npm");
    npm.args(["ci", "--prefer-offline", "--no-audit", "--no-fund", "--loglevel=error"]).current_dir(&target);
    workspace::run(&mut npm)
}

/// Copies a directory recursively, excluding `node_modules`.
fn copy_sources(from: &Path, to: &Path) -> Result<()> {
    workspace::create_dir(to)?;
    for entry in std::fs::read_dir(from).with_context(|| format!("failed to list {}", from.display()))? {
        let entry = entry.context("failed to list a directory")?;
        let path = entry.path();
        let copied = to.join(entry.file_name());
        if path.is_dir() {
            if entry.file_name() != "node_modules" {
                copy_sources(&path, &copied)?;
            }
        } else if let Err(error) = std::fs::copy(&path, &copied) {
            bail!("failed to copy {}: {error}", path.display());
        }
    }
    Ok(())
}
