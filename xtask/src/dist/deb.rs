//! A package for Debian and Ubuntu: an `ar` archive of a version, the control files, and the files themselves.

use anyhow::Result;
use skald_harness::workspace;

use super::Build;
use super::files::{File, archive};

/// The configuration, which belongs to the user once it is installed.
pub(super) const CONFIGURATION: &str = "etc/skald/skald.yaml";

/// Returns a package of the files.
pub(super) fn package(build: &Build, files: &[File]) -> Result<Vec<u8>> {
    let mut control = vec![
        File::text("control", control(build, files).into_bytes()),
        File::text("conffiles", format!("/{CONFIGURATION}\n").into_bytes()),
    ];
    for script in ["postinst", "prerm", "postrm"] {
        let path = workspace::root().join("deploy/debian").join(script);
        control.push(File::program(script, std::fs::read(path)?));
    }
    let members = [
        ("debian-binary", b"2.0\n".to_vec()),
        ("control.tar.gz", archive(&control)?),
        ("data.tar.gz", archive(files)?),
    ];
    let mut package = b"!<arch>\n".to_vec();
    for (name, bytes) in members {
        let (time, owner, mode) = (0, 0, "100644");
        let header = format!("{name:<16}{time:<12}{owner:<6}{owner:<6}{mode:<8}{:<10}`\n", bytes.len());
        package.extend_from_slice(header.as_bytes());
        package.extend_from_slice(&bytes);
        // Members begin at even places.
        package.resize(package.len().next_multiple_of(2), b'\n');
    }
    Ok(package)
}

fn control(build: &Build, files: &[File]) -> String {
    let kilobytes: usize = files.iter().map(|file| file.bytes.len().div_ceil(1024)).sum();
    format!(
        "Package: skald\n\
         Version: {}\n\
         Architecture: {}\n\
         Maintainer: The Skald authors <https://github.com/skald-logs/skald>\n\
         Installed-Size: {kilobytes}\n\
         Depends: libc6, libgcc-s1\n\
         Recommends: ca-certificates\n\
         Section: admin\n\
         Priority: optional\n\
         Homepage: https://github.com/skald-logs/skald\n\
         Description: log store that speaks Loki\n \
         Skald takes the place of Grafana Loki: the same push and query API, LogQL and\n \
         configuration files. It keeps logs as open Parquet, on disk or in a bucket.\n",
        build.version,
        build.debian_arch()
    )
}
