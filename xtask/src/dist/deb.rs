//! Builds the Debian package: an `ar` archive of the format version, control and data files (`deb(5)`).

use anyhow::Result;
use skald_harness::workspace;

use super::Build;
use super::files::{File, archive};

/// The configuration file. It is a conffile, so upgrades preserve local changes.
pub(super) const CONFIG_PATH: &str = "etc/skald/skald.yaml";

/// Returns the bytes of a `.deb` that installs `files`.
pub(super) fn package(build: &Build, files: &[File]) -> Result<Vec<u8>> {
    let mut control = vec![
        File::regular("control", control_file(build, files).into_bytes()),
        File::regular("conffiles", format!("/{CONFIG_PATH}\n").into_bytes()),
    ];
    for script in ["postinst", "prerm", "postrm"] {
        let path = workspace::root().join("deploy/debian").join(script);
        control.push(File::executable(script, std::fs::read(path)?));
    }
    let members = [
        ("debian-binary", b"2.0\n".to_vec()),
        ("control.tar.gz", archive(&control)?),
        ("data.tar.gz", archive(files)?),
    ];
    let mut package = b"!<arch>\n".to_vec();
    for (name, bytes) in members {
        let time = 0;
        let owner = 0;
        let mode = "100644";
        let header = format!("{name:<16}{time:<12}{owner:<6}{owner:<6}{mode:<8}{:<10}`\n", bytes.len());
        package.extend_from_slice(header.as_bytes());
        package.extend_from_slice(&bytes);
        // `ar` members start at even offsets.
        package.resize(package.len().next_multiple_of(2), b'\n');
    }
    Ok(package)
}

fn control_file(build: &Build, files: &[File]) -> String {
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
         Description: Loki-compatible log store\n \
         Skald replaces Grafana Loki, with the same push and query API, LogQL and\n \
         configuration files. It stores logs as open Parquet, on disk or in a bucket.\n",
        build.version,
        build.debian_arch()
    )
}
