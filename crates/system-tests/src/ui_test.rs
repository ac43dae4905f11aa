//! Tries the page for people in a real browser, and checks that its built files are what its sources give.
//!
//! The sources and the tests are in `page`. They are copied below the target directory, where Node's packages are installed.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use skald_harness::workspace;

/// The programs that a system may have Chromium as.
const BROWSERS: [&str; 3] = ["chromium", "chromium-browser", "google-chrome"];

/// Options of `page`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Only tests whose name contains this.
    #[arg(long, default_value = "")]
    only: String,
    /// Fail if Node or Chromium is missing.
    #[arg(long)]
    strict: bool,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Returns true if everything passed, or if nothing can be tried on this machine.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let browser = match find_programs().and_then(|browser| install().map(|()| browser)) {
        Ok(browser) => browser,
        Err(why) if args.strict => return Err(why),
        Err(why) => {
            println!("page: left out: {why:#}");
            return Ok(true);
        }
    };
    let folder = folder();
    workspace::run(Command::new("npm").args(["run", "--silent", "check"]).current_dir(&folder))
        .context("the built files of the page are not what its sources give")?;
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let mut test = Command::new("node");
    test.arg("test/test.mjs").arg(binary).arg(browser).arg(&args.only).current_dir(folder);
    Ok(test.status().context("failed to start node")?.success())
}

fn folder() -> PathBuf {
    workspace::target().join("ui")
}

/// Returns the browser. Fails if it, Node or npm is missing.
fn find_programs() -> Result<PathBuf> {
    for program in ["node", "npm"] {
        let version = Command::new(program).arg("--version").output();
        version.with_context(|| format!("{program} cannot be started"))?;
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).flat_map(|folder| BROWSERS.map(|name| folder.join(name)));
    found.into_iter().find(|program| program.is_file()).context("there is no Chromium")
}

fn install() -> Result<()> {
    let target = folder();
    for part in ["src", "test", "dist"] {
        let old = target.join(part);
        if old.exists() {
            std::fs::remove_dir_all(&old).with_context(|| format!("failed to remove {}", old.display()))?;
        }
    }
    copy(&workspace::root().join("ui"), &target)?;
    let mut npm = Command::new("npm");
    npm.args(["ci", "--prefer-offline", "--no-audit", "--no-fund", "--loglevel=error"]).current_dir(&target);
    workspace::run(&mut npm)
}

/// Copies a folder without installed packages.
fn copy(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to).with_context(|| format!("failed to create {}", to.display()))?;
    for entry in std::fs::read_dir(from).with_context(|| format!("failed to list {}", from.display()))? {
        let entry = entry.context("failed to list a folder")?;
        let (path, copied) = (entry.path(), to.join(entry.file_name()));
        if path.is_dir() {
            if entry.file_name() != "node_modules" {
                copy(&path, &copied)?;
            }
        } else if let Err(error) = std::fs::copy(&path, &copied) {
            bail!("failed to copy {}: {error}", path.display());
        }
    }
    Ok(())
}
