//! The programs of `xtask/dist-requirements.txt`, in a virtual environment of their own.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use skald_harness::python;
use skald_harness::workspace::{self, run};

pub(super) struct Tools {
    bin_dir: PathBuf,
}

impl Tools {
    pub(super) fn install() -> Result<Self> {
        let dir = workspace::target_dir().join("dist-tools");
        run(python::command().args(["-m", "venv"]).arg(&dir))
            .context("this needs Python 3.10 or later, with venv")?;

        let tools = Self { bin_dir: dir.join("bin") };
        let requirements = workspace::root().join("xtask/dist-requirements.txt");
        run(tools.command("pip").args(["install", "--quiet", "--requirement"]).arg(requirements))?;
        Ok(tools)
    }

    pub(super) fn command(&self, name: &str) -> Command {
        let mut command = Command::new(self.bin_dir.join(name));
        // The first time that a ZIP file can hold. It makes the wheels reproducible.
        command.env("SOURCE_DATE_EPOCH", "315532800");
        command
    }

    /// Returns a value of `PATH` that begins with the tools.
    pub(super) fn search_path(&self) -> Result<OsString> {
        #[expect(clippy::disallowed_methods, reason = "the search path is no setting of Skald")]
        let inherited = std::env::var_os("PATH").unwrap_or_default();
        Ok(std::env::join_paths([self.bin_dir.clone()].into_iter().chain(std::env::split_paths(&inherited)))?)
    }
}
