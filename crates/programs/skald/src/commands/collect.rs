//! `skald collect`: runs the collector.
//!
//! The collector is a program of its own, so that a first `cargo run` need not compile it.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::{Error, anyhow};

const COLLECTOR: &str = "skald-collector";

/// Replaces this process with the collector that is installed beside this program. The collector thus gets the process ID, the
/// signals and the standard streams. Returns only if that fails.
pub(crate) fn exec(arguments: &[OsString]) -> Error {
    // Installers such as `uv tool` put only a symbolic link on the `PATH`.
    let collector = match std::env::current_exe().and_then(std::fs::canonicalize) {
        Ok(program) => program.with_file_name(COLLECTOR),
        Err(error) => return Error::new(error).context("failed to find the directory of this program"),
    };

    let error = Command::new(&collector).args(arguments).exec();
    if error.kind() != ErrorKind::NotFound {
        return Error::new(error).context(format!("failed to run {}", collector.display()));
    }

    let profile = if cfg!(debug_assertions) { "" } else { " --release" };
    anyhow!(
        "`skald collect` runs {}, which does not exist. In a checkout, build it with `cargo build{profile} --package {COLLECTOR}`. \
         Otherwise, copy it there from the release that this program came from",
        collector.display()
    )
}
