//! Builds the wheels: a *pure* one with the Python package, and one that also has the binaries.
//!
//! The binaries are scripts of the [wheel], so installers put the executables themselves on the `PATH`. No Python process stands between
//! `skald push --exec` and its signals.
//!
//! [wheel]: https://packaging.python.org/en/latest/specifications/binary-distribution-format/

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use skald_harness::workspace::{self, output};

use super::{BINARIES, Tools};

const PURE_TAG: &str = "py3-none-any";

/// Writes the pure wheel into `out`, and returns its path.
pub(super) fn build_pure(tools: &Tools, version: &str, out: &Path) -> Result<PathBuf> {
    // uv builds the wheel from a source distribution, so it has no leftovers of earlier builds.
    let scratch = tempfile::tempdir()?;
    let package = workspace::root().join("clients/python");
    output(tools.command("uv").args(["build", "--quiet", "--out-dir"]).arg(scratch.path()).arg(package))?;

    let name = format!("skald_logs-{version}-{PURE_TAG}.whl");
    let path = out.join(&name);
    std::fs::copy(scratch.path().join(&name), &path)
        .with_context(|| format!("the Python package did not build {name}"))?;
    Ok(path)
}

/// Writes a copy of the `pure` wheel with the programs of the directory `binaries` into `out`, and returns its path. `platform` is a tag such as `manylinux_2_28_x86_64`.
pub(super) fn add_binaries(
    tools: &Tools,
    pure: &Path,
    binaries: &Path,
    platform: &str,
    out: &Path,
) -> Result<PathBuf> {
    let scratch = tempfile::tempdir()?;
    output(tools.command("wheel").args(["unpack", "--dest"]).arg(scratch.path()).arg(pure))?;
    let entry = std::fs::read_dir(scratch.path())?.next().context("the wheel is empty")??;
    let root = entry.path();
    let name = entry.file_name().to_string_lossy().into_owned();

    let scripts = root.join(format!("{name}.data/scripts"));
    workspace::create_dir(&scripts)?;
    for binary in BINARIES {
        std::fs::copy(binaries.join(binary), scripts.join(binary))?;
    }

    let tag = format!("py3-none-{platform}");
    let metadata_path = root.join(format!("{name}.dist-info/WHEEL"));
    let metadata = workspace::read(&metadata_path)?;
    ensure!(metadata.contains(PURE_TAG), "{} is not a pure wheel", pure.display());
    std::fs::write(
        metadata_path,
        metadata.replace(PURE_TAG, &tag).replace("Purelib: true", "Purelib: false"),
    )?;

    output(tools.command("wheel").args(["pack", "--dest-dir"]).arg(out).arg(root))?;
    Ok(out.join(format!("{name}-{tag}.whl")))
}
