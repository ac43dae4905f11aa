//! Builds the release artifacts: a tarball, a Debian package, checksums, a release index and the image.
//!
//! All artifacts are written to one directory. The tarball and the package are reproducible from the same
//! binaries. Each artifact is smoke-tested by unpacking it and running its binaries.

mod deb;
mod files;
mod index;
mod smoke_test;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use skald_harness::workspace::{self, output, run as run_command};

use files::{File, archive};
use index::Release;

const BINARIES: [&str; 2] = ["skald", "skald-collector"];

/// Options of `dist`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Directory with prebuilt binaries. By default they are built with the `dist` profile, which is slow.
    #[arg(long)]
    binaries: Option<PathBuf>,
    /// Output directory. Defaults to target/dist/release.
    #[arg(long)]
    out: Option<PathBuf>,
    /// Also build the image. Requires Docker and the base images of deploy/docker/Dockerfile.
    #[arg(long)]
    image: bool,
    /// A build argument for the Dockerfile, for example BASE=IMAGE. May be repeated.
    #[arg(long = "build-arg", value_name = "NAME=VALUE", requires = "image")]
    build_args: Vec<String>,
}

/// The version and architecture of the binaries.
struct Build {
    version: String,
    /// Rust's name for the architecture, for example `x86_64`.
    arch: &'static str,
}

impl Build {
    /// Returns the architecture name used by Debian and container images.
    fn debian_arch(&self) -> &'static str {
        match self.arch {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        }
    }
}

/// Builds and smoke-tests all artifacts. Never returns `false`, because any failure is an error.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binaries = match &args.binaries {
        Some(dir) => workspace::absolute(dir)?,
        None => build_binaries()?,
    };
    let out = args.out.clone().unwrap_or_else(|| workspace::target_dir().join("dist/release"));
    let out = workspace::absolute(&out)?;
    workspace::create_dir(&out)?;

    let work = tempfile::tempdir()?;
    for binary in BINARIES {
        strip(&binaries.join(binary), &work.path().join(binary))?;
    }
    let skald = work.path().join("skald");
    let build = Build { version: version(&skald)?, arch: std::env::consts::ARCH };
    let generated = GeneratedFiles::generate(&skald)?;

    let mut artifacts = vec![];
    let name = format!("skald-{}-linux-{}", build.version, build.debian_arch());
    let path = out.join(format!("{name}.tar.gz"));
    std::fs::write(&path, archive(&archive_files(&name, work.path(), &generated)?)?)?;
    smoke_test::archive(&path, &name, &build)?;
    artifacts.push(path);

    let path = out.join(format!("skald_{}_{}.deb", build.version, build.debian_arch()));
    std::fs::write(&path, deb::package(&build, &package_files(&skald, &generated)?)?)?;
    smoke_test::package(&path, &build)?;
    artifacts.push(path);

    if args.image {
        artifacts.push(build_image(args, work.path(), &build, &out)?);
    }

    let release = Release::from_files(&build.version, &artifacts)?;
    index::write(&out, release)?;
    smoke_test::checksums(&out)?;
    for path in &artifacts {
        println!("{:>6.1} MB  {}", std::fs::metadata(path)?.len() as f64 / 1e6, path.display());
    }
    Ok(true)
}

/// Builds the server and the collector, and returns their directory.
fn build_binaries() -> Result<PathBuf> {
    let options = ["--locked", "--profile", "dist"];
    run_command(workspace::cargo().arg("build").args(options).args(["--package", "skald"]))?;

    // The collector runs on arbitrary nodes, so it is linked statically.
    let collector = ["--package", "skald-collector", "--bin", "skald-collector"];
    let static_flags = ["--", "-C", "target-feature=+crt-static"];
    run_command(workspace::cargo().arg("rustc").args(options).args(collector).args(static_flags))?;
    Ok(workspace::target_dir().join("dist"))
}

/// Copies a binary and strips its symbols.
fn strip(from: &Path, to: &Path) -> Result<()> {
    ensure!(from.exists(), "{} is missing", from.display());
    run_command(Command::new("strip").arg("--strip-all").arg("-o").arg(to).arg(from))
        .context("failed to run `strip`, which is part of binutils")
}

fn version(skald: &Path) -> Result<String> {
    let text = output(Command::new(skald).arg("--version"))?;
    parse_version(&text)
        .map(ToOwned::to_owned)
        .with_context(|| format!("no version in the output of `skald --version`: {text}"))
}

/// Extracts the version from output such as `skald, version 0.1.0 (branch: …)`.
fn parse_version(text: &str) -> Option<&str> {
    text.split_whitespace().find(|word| word.starts_with(|c: char| c.is_ascii_digit()))
}

/// The man pages and shell completions that the binary generates.
struct GeneratedFiles {
    man_pages: Vec<File>,
    completions: Vec<(&'static str, Vec<u8>)>,
}

impl GeneratedFiles {
    fn generate(skald: &Path) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        run_command(Command::new(skald).arg("man").arg(dir.path()))?;
        let mut man_pages = vec![];
        for entry in std::fs::read_dir(dir.path())? {
            let entry = entry?;
            man_pages.push(File::regular(&entry.file_name().to_string_lossy(), std::fs::read(entry.path())?));
        }

        let mut completions = vec![];
        for shell in ["bash", "zsh", "fish"] {
            let text = output(Command::new(skald).args(["completions", shell]))?;
            completions.push((shell, text.into_bytes()));
        }
        Ok(Self { man_pages, completions })
    }
}

/// Returns the files of the tarball, all under `dir`.
fn archive_files(dir: &str, bin_dir: &Path, generated: &GeneratedFiles) -> Result<Vec<File>> {
    let root = workspace::root();
    let mut files = vec![];
    for binary in BINARIES {
        files.push(File::executable(binary, std::fs::read(bin_dir.join(binary))?));
    }
    for name in ["LICENSE", "README.md", "CHANGELOG.md"] {
        files.push(File::regular(name, std::fs::read(root.join(name))?));
    }
    files.push(File::regular("skald.service", std::fs::read(root.join("deploy/debian/skald.service"))?));

    files.extend(generated.man_pages.iter().map(|page| page.with_prefix("man")));
    for (shell, text) in &generated.completions {
        files.push(File::regular(&format!("completions/skald.{shell}"), text.clone()));
    }
    Ok(files.iter().map(|file| file.with_prefix(dir)).collect())
}

/// Returns the files of the Debian package, with their installation paths.
fn package_files(skald: &Path, generated: &GeneratedFiles) -> Result<Vec<File>> {
    let mut files = vec![
        File::executable("usr/bin/skald", std::fs::read(skald)?),
        File::regular("usr/lib/systemd/system/skald.service", read_source("deploy/debian/skald.service")?),
        File::regular(deb::CONFIG_PATH, read_source("deploy/debian/skald.yaml")?),
        File::regular("usr/share/doc/skald/copyright", read_source("LICENSE")?),
        File::regular("usr/share/doc/skald/changelog.gz", files::gzip(&read_source("CHANGELOG.md")?)?),
    ];

    for page in &generated.man_pages {
        let path = format!("usr/share/man/man1/{}.gz", page.path);
        files.push(File::regular(&path, files::gzip(&page.bytes)?));
    }
    for (shell, text) in &generated.completions {
        let path = match *shell {
            "bash" => "usr/share/bash-completion/completions/skald",
            "zsh" => "usr/share/zsh/vendor-completions/_skald",
            _ => "usr/share/fish/vendor_completions.d/skald.fish",
        };
        files.push(File::regular(path, text.clone()));
    }
    Ok(files)
}

fn read_source(name: &str) -> Result<Vec<u8>> {
    std::fs::read(workspace::root().join(name)).with_context(|| format!("failed to read {name}"))
}

/// Builds the image from the binaries, starts it, and saves it for `docker load`.
fn build_image(args: &Args, bin_dir: &Path, build: &Build, out: &Path) -> Result<PathBuf> {
    let scratch = tempfile::tempdir()?;
    let prebuilt = workspace::root().join("target/image");
    std::fs::create_dir_all(&prebuilt)?;
    for binary in BINARIES {
        std::fs::copy(bin_dir.join(binary), prebuilt.join(binary))?;
    }

    let tag = format!("skald:{}", build.version);
    let mut docker = Command::new("docker");
    docker.current_dir(workspace::root());
    docker.args(["build", "--tag", &tag, "--file=deploy/docker/Dockerfile", "--build-arg=BINARIES=prebuilt"]);
    for argument in &args.build_args {
        docker.args(["--build-arg", argument]);
    }
    run_command(docker.arg("."))?;
    smoke_test::image(&tag, build)?;

    let saved = scratch.path().join("image.tar");
    run_command(Command::new("docker").args(["save", "--output"]).arg(&saved).arg(&tag))?;
    let path = out.join(format!("skald-{}-image-{}.tar.gz", build.version, build.debian_arch()));
    std::fs::write(&path, files::gzip(&std::fs::read(saved)?)?)?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_version_output() {
        assert_eq!(parse_version("skald, version 0.1.0 (branch: unknown, revision: 3)"), Some("0.1.0"));
        assert_eq!(parse_version("skald"), None);
    }
}
