//! Builds the Debian package: an `ar` archive of the format version, control and data files (`deb(5)`).

use anyhow::Result;
use skald_harness::workspace;

use super::architecture;
use super::files::{File, archive};

/// The configuration file. It is a conffile, so upgrades preserve local changes.
pub(super) const CONFIG_PATH: &str = "etc/skald/skald.yaml";

/// The fields of the control file that depend on the build.
pub(super) struct Control<'a> {
    pub version: &'a str,
    pub maintainer: &'a str,
    pub homepage: Option<&'a str>,
    /// The oldest glibc that can run the binary.
    pub glibc_version: String,
}

/// Returns the bytes of a `.deb` that installs `files`.
pub(super) fn package(fields: &Control<'_>, files: &[File]) -> Result<Vec<u8>> {
    let mut control = vec![
        File::regular("control", control_file(fields, files).into_bytes()),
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

fn control_file(fields: &Control<'_>, files: &[File]) -> String {
    let Control { version, maintainer, homepage, glibc_version } = fields;
    let homepage_line = homepage.map_or_default(|url| format!("Homepage: {url}\n"));
    let kilobytes: usize = files.iter().map(|file| file.bytes.len().div_ceil(1024)).sum();
    format!(
        "Package: skald\n\
         Version: {version}\n\
         Architecture: {}\n\
         Maintainer: {maintainer}\n\
         Installed-Size: {kilobytes}\n\
         Depends: adduser, libc6 (>= {glibc_version}), libgcc-s1\n\
         Recommends: ca-certificates\n\
         Section: admin\n\
         Priority: optional\n\
         {homepage_line}\
         Description: Loki-compatible log store\n \
         Skald replaces Grafana Loki, with the same push and query API, LogQL and\n \
         configuration files. It stores logs as open Parquet, on disk or in a bucket.\n",
        architecture()
    )
}
