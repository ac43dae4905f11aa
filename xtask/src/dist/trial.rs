//! Tries what was made, as somebody would who has downloaded it.
//!
//! A check is left out, with a message, if its program is missing: `dpkg-deb`, `systemd-analyze` or `sha256sum`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use skald_harness::workspace::{output, run};

use super::index::CHECKSUMS;
use super::{Build, PROGRAMS};

/// Returns true if a program is there; otherwise says that its check is left out.
fn has(program: &str) -> bool {
    let found = Command::new(program).arg("--version").output().is_ok();
    if !found {
        println!("dist: left out, because this is missing: {program}");
    }
    found
}

/// Unpacks the archive and starts each program.
pub(super) fn archive(path: &Path, name: &str, build: &Build) -> Result<()> {
    let folder = tempfile::tempdir()?;
    tar::Archive::new(flate2::read::GzDecoder::new(std::fs::File::open(path)?)).unpack(folder.path())?;
    for program in PROGRAMS {
        starts(&folder.path().join(name).join(program), build)?;
    }
    Ok(())
}

fn starts(program: &Path, build: &Build) -> Result<()> {
    let said = output(Command::new(program).arg("--version"))?;
    ensure!(said.contains(&build.version), "{} is of another version: {said}", program.display());
    Ok(())
}

/// Lets Debian's tools unpack the package. Starts the program, checks its configuration, and lets systemd read the unit.
pub(super) fn package(path: &Path, build: &Build) -> Result<()> {
    if !has("dpkg-deb") {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    let root = folder.path();
    run(Command::new("dpkg-deb").arg("--raw-extract").arg(path).arg(root))?;
    let field = output(Command::new("dpkg-deb").arg("--field").arg(path).arg("Version"))?;
    ensure!(field.trim() == build.version, "the package is of another version: {field}");
    let skald = root.join("usr/bin/skald");
    starts(&skald, build)?;
    let configuration = root.join("etc/skald/skald.yaml");
    output(Command::new(&skald).args(["serve", "--verify-config", "--config.file"]).arg(configuration))?;
    for script in ["postinst", "prerm", "postrm"] {
        run(Command::new("sh").arg("-n").arg(root.join("DEBIAN").join(script)))?;
    }
    if has("systemd-analyze") {
        // It looks for the program of the unit, so the unit names the unpacked one.
        let unit = root.join("usr/lib/systemd/system/skald.service");
        let text = std::fs::read_to_string(&unit)?;
        let text = text.replace("/usr/bin/skald", &skald.display().to_string()).replace("man:skald(1)", "");
        let copy = root.join("skald.service");
        std::fs::write(&copy, text)?;
        run(Command::new("systemd-analyze").args(["verify", "--man=no"]).arg(&copy))?;
    }
    Ok(())
}

/// Starts the program of an image.
pub(super) fn image(tag: &str, build: &Build) -> Result<()> {
    let said = output(Command::new("docker").args(["run", "--rm", tag, "--version"]))?;
    ensure!(said.contains(&build.version), "the image has another version: {said}");
    Ok(())
}

/// Checks the files of a folder by their checksums.
pub(super) fn checksums(folder: &Path) -> Result<()> {
    if !has("sha256sum") {
        return Ok(());
    }
    let check = ["--check", "--quiet", "--ignore-missing", CHECKSUMS];
    run(Command::new("sha256sum").args(check).current_dir(folder)).context("a checksum is wrong")
}
