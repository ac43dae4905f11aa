//! Smoke tests that use the release artifacts as a user would after downloading them.
//!
//! A check is skipped with a message if its tool is missing: `dpkg-deb`, `systemd-analyze` or `sha256sum`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use skald_harness::workspace::{output, run};

use super::index::CHECKSUMS;
use super::{Build, Tools};

/// Returns `true` if `tool` is installed. Otherwise reports that its check is skipped.
fn is_installed(tool: &str) -> bool {
    let found = Command::new(tool).arg("--version").output().is_ok();
    if !found {
        println!("dist: skipped, missing {tool}");
    }
    found
}

/// Installs the wheel in each way that `docs/install.md` describes, runs its binaries, and imports its package.
pub(super) fn wheel(tools: &Tools, path: &Path, build: &Build) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let venv = dir.path().join("venv");
    run(tools.command("python").args(["-m", "venv"]).arg(&venv))?;
    run(Command::new(venv.join("bin/pip")).args(["install", "--quiet"]).arg(path))?;
    build.verify_with_collector(|| Command::new(venv.join("bin/skald")))?;
    run(Command::new(venv.join("bin/python")).args(["-c", "from skald import Client"]))?;

    let uv_dirs = [("UV_CACHE_DIR", "cache"), ("UV_TOOL_DIR", "tools"), ("UV_TOOL_BIN_DIR", "bin")]
        .map(|(variable, name)| (variable, dir.path().join(name)));
    build.verify_with_collector(|| {
        let mut uvx = tools.command("uvx");
        uvx.envs(uv_dirs.clone()).args(["--quiet", "--from"]).arg(path).arg("skald");
        uvx
    })?;
    run(tools.command("uv").envs(uv_dirs).args(["tool", "install", "--quiet"]).arg(path))?;
    build.verify_with_collector(|| Command::new(dir.path().join("bin/skald")))
}

/// Unpacks the tarball and runs each binary.
pub(super) fn archive(path: &Path, name: &str, build: &Build) -> Result<()> {
    let dir = tempfile::tempdir()?;
    tar::Archive::new(flate2::read::GzDecoder::new(std::fs::File::open(path)?)).unpack(dir.path())?;
    build.verify_with_collector(|| Command::new(dir.path().join(name).join("skald")))
}

/// Unpacks the package with `dpkg-deb`, runs the binaries, and verifies the configuration, the maintainer
/// scripts and the systemd unit.
pub(super) fn package(path: &Path, build: &Build) -> Result<()> {
    if !is_installed("dpkg-deb") {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let root = dir.path();
    run(Command::new("dpkg-deb").arg("--raw-extract").arg(path).arg(root))?;
    let field = output(Command::new("dpkg-deb").arg("--field").arg(path).arg("Version"))?;
    ensure!(field.trim() == build.version, "the package has an unexpected version: {field}");
    let skald = root.join("usr/bin/skald");
    build.verify_with_collector(|| Command::new(&skald))?;
    let configuration = root.join("etc/skald/skald.yaml");
    output(Command::new(&skald).args(["serve", "--verify-config", "--config.file"]).arg(configuration))?;
    for script in ["postinst", "prerm", "postrm"] {
        run(Command::new("sh").arg("-n").arg(root.join("DEBIAN").join(script)))?;
    }
    if is_installed("systemd-analyze") {
        // `systemd-analyze` checks that the unit's binary exists, so point the unit at the unpacked one.
        let unit = root.join("usr/lib/systemd/system/skald.service");
        let text = std::fs::read_to_string(&unit)?;
        let text = text.replace("/usr/bin/skald", &skald.display().to_string()).replace("man:skald(1)", "");
        let copy = root.join("skald.service");
        std::fs::write(&copy, text)?;
        run(Command::new("systemd-analyze").args(["verify", "--man=no"]).arg(&copy))?;
    }
    Ok(())
}

/// Runs the image and checks its version.
pub(super) fn image(tag: &str, build: &Build) -> Result<()> {
    build.verify_with_collector(|| {
        let mut docker = Command::new("docker");
        docker.args(["run", "--rm", tag]);
        docker
    })
}

/// Verifies the checksums of the files in `dir`.
pub(super) fn checksums(dir: &Path) -> Result<()> {
    if !is_installed("sha256sum") {
        return Ok(());
    }
    let check = ["--check", "--quiet", "--ignore-missing", CHECKSUMS];
    run(Command::new("sha256sum").args(check).current_dir(dir)).context("checksum mismatch")
}
