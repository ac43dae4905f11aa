//! Builds the release artifacts: wheels, a tarball, a Debian package, checksums, a release index and the image.
//!
//! All artifacts are written to one directory. The tarball and the package are reproducible from the same
//! binaries. Each artifact is smoke-tested by unpacking it and running its binaries.

mod build;
mod deb;
mod documents;
mod files;
mod index;
mod smoke_test;
mod tools;
mod wheel;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use skald_harness::workspace::{self, output, run as run_command};

use build::Build;
use files::{File, archive};
pub(crate) use index::CHECKSUMS;
use index::Release;
use tools::Tools;

const BINARIES: [&str; 2] = ["skald", "skald-collector"];
const CARGO_FLAGS: [&str; 4] = ["--locked", "--profile=dist", "--package=skald", "--package=skald-collector"];
/// RHEL 8 and its rebuilds have glibc 2.28.
const OLDEST_GLIBC_MINOR: u32 = 28;

/// Options of `dist`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Directory with prebuilt binaries. By default they are built with the `dist` profile, which is slow.
    /// Prebuilt ones are packaged whichever glibc they need, and however the collector is linked.
    #[arg(long)]
    pub(crate) binaries: Option<PathBuf>,
    /// Output directory. Defaults to target/dist/release.
    #[arg(long)]
    pub(crate) out: Option<PathBuf>,
    /// URL of the repository, for the package's home page and the image's source label.
    #[arg(long, value_name = "URL")]
    pub(crate) source: Option<String>,
    /// Maintainer of the Debian package, as a name and an email address in angle brackets.
    #[arg(long, default_value = "The Skald authors")]
    pub(crate) maintainer: String,
    /// Also build the image. Requires Docker and the base images of deploy/docker/Dockerfile.
    #[arg(long)]
    pub(crate) image: bool,
    /// A build argument for the Dockerfile, for example BUSYBOX=IMAGE. May be repeated.
    #[arg(long = "build-arg", value_name = "NAME=VALUE", requires = "image")]
    pub(crate) build_args: Vec<String>,
}

/// Builds and smoke-tests all artifacts. Never returns `false`, because any failure is an error.
pub(crate) fn run(args: &Args) -> Result<bool> {
    write_checksums(&out_dir(args)?, &build(args)?)?;
    Ok(true)
}

/// Builds and smoke-tests the artifacts of this platform, and returns their paths.
pub(crate) fn build(args: &Args) -> Result<Vec<PathBuf>> {
    let out = out_dir(args)?;
    workspace::create_dir(&out)?;
    if std::env::consts::OS != "linux" {
        return Ok(vec![build_plain_archive(&out)?]);
    }

    let tools = Tools::install()?;
    let binaries = match &args.binaries {
        Some(dir) => workspace::absolute(dir)?,
        None => build_binaries(&tools)?,
    };

    let work = tempfile::tempdir()?;
    for binary in BINARIES {
        strip(&binaries.join(binary), &work.path().join(binary))?;
    }
    let skald = work.path().join("skald");
    let build = Build::from_binary(&skald)?;
    build.verify(&mut Command::new(work.path().join("skald-collector")))?;
    let generated = GeneratedFiles::generate(&skald)?;
    let glibc_minor = required_glibc_minor(&skald)?;

    let pure_wheel = wheel::build_pure(&tools, &build.version, &out)?;
    let platform = format!("manylinux_2_{glibc_minor}_{}", std::env::consts::ARCH);
    let full_wheel = wheel::add_binaries(&tools, &pure_wheel, work.path(), &platform, &out)?;
    smoke_test::wheel(&tools, &full_wheel, &build)?;
    let mut artifacts = vec![full_wheel, pure_wheel];

    artifacts.push(build_archive(work.path(), &generated, &build, &out)?);

    let path = out.join(format!("skald_{}_{}.deb", build.version, architecture()));
    let control = deb::Control {
        version: &build.version,
        maintainer: &args.maintainer,
        homepage: args.source.as_deref(),
        glibc_version: format!("2.{glibc_minor}"),
    };
    std::fs::write(&path, deb::package(&control, &package_files(work.path(), &generated)?)?)?;
    smoke_test::package(&path, &build)?;
    artifacts.push(path);

    if args.image {
        artifacts.push(build_image(args, work.path(), &build, &out)?);
    }
    Ok(artifacts)
}

/// Writes the checksums and the index of `artifacts`, which lie in `out`, and lists them.
pub(crate) fn write_checksums(out: &Path, artifacts: &[PathBuf]) -> Result<()> {
    index::write(out, Release::from_files(env!("CARGO_PKG_VERSION"), artifacts)?)?;
    smoke_test::checksums(out)?;
    for path in artifacts {
        println!("{:>6.1} MB  {}", std::fs::metadata(path)?.len() as f64 / 1e6, path.display());
    }
    Ok(())
}

fn out_dir(args: &Args) -> Result<PathBuf> {
    workspace::absolute(&args.out.clone().unwrap_or_else(|| workspace::target_dir().join("dist/release")))
}

/// Builds only the tarball, with the system's own linker. The other artifacts are for Linux.
fn build_plain_archive(out: &Path) -> Result<PathBuf> {
    run_command(workspace::cargo().arg("build").args(CARGO_FLAGS))?;
    let bin_dir = workspace::target_dir().join("dist");
    let skald = bin_dir.join("skald");
    build_archive(&bin_dir, &GeneratedFiles::generate(&skald)?, &Build::from_binary(&skald)?, out)
}

fn build_archive(bin_dir: &Path, generated: &GeneratedFiles, build: &Build, out: &Path) -> Result<PathBuf> {
    let name = format!("skald-{}-{}-{}", build.version, std::env::consts::OS, architecture());
    let path = out.join(format!("{name}.tar.gz"));
    std::fs::write(&path, archive(&archive_files(&name, bin_dir, generated)?)?)?;
    smoke_test::archive(&path, &name, build)?;
    Ok(path)
}

/// Builds the server and the collector, and returns their directory.
fn build_binaries(tools: &Tools) -> Result<PathBuf> {
    let target = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    let mut cargo = workspace::cargo();
    cargo.env("PATH", tools.search_path()?);
    cargo.env("RUSTC_WORKSPACE_WRAPPER", workspace::root().join("xtask/static-collector.sh"));
    // Zig has the headers and symbol versions of each glibc, so that of this machine does not matter.
    cargo.args(["zigbuild", &format!("--target={target}.2.{OLDEST_GLIBC_MINOR}")]);
    cargo.args(CARGO_FLAGS);
    run_command(&mut cargo)?;

    let dir = workspace::target_dir().join(target).join("dist");
    let minor = required_glibc_minor(&dir.join("skald"))?;
    ensure!(minor <= OLDEST_GLIBC_MINOR, "skald needs glibc 2.{minor}");
    let headers = elf_headers(&dir.join("skald-collector"))?;
    ensure!(!headers.contains("NEEDED"), "the collector is not statically linked");
    Ok(dir)
}

/// Returns `N` for the newest glibc `2.N` whose symbols `binary` uses.
fn required_glibc_minor(binary: &Path) -> Result<u32> {
    elf_headers(binary)?
        .split_whitespace()
        .filter_map(|word| word.strip_prefix("GLIBC_2.")?.parse().ok())
        .max()
        .context("the binary is not linked with glibc")
}

/// Returns a binary's headers as text, including the shared libraries and symbol versions that it needs.
fn elf_headers(binary: &Path) -> Result<String> {
    output(Command::new("objdump").arg("--private-headers").arg(binary))
}

/// Copies a binary and strips its symbols.
fn strip(from: &Path, to: &Path) -> Result<()> {
    ensure!(from.exists(), "{} is missing", from.display());
    run_command(Command::new("strip").arg("--strip-all").arg("-o").arg(to).arg(from))
        .context("failed to run `strip`, which is part of binutils")
}

/// Returns the name that Debian and container images use for this machine's architecture.
pub(crate) fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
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
    let mut files = documents::collect()?;
    for binary in BINARIES {
        files.push(File::executable(binary, std::fs::read(bin_dir.join(binary))?));
    }

    let unit = String::from_utf8(read_source("deploy/debian/skald.service")?)?;
    files.push(File::regular("skald.service", unit.replace("/usr/bin/", "/usr/local/bin/").into_bytes()));
    files.push(File::regular("skald.yaml", read_source("deploy/debian/skald.yaml")?));

    files.extend(generated.man_pages.iter().map(|page| page.with_prefix("man")));
    for (shell, text) in &generated.completions {
        files.push(File::regular(&format!("completions/skald.{shell}"), text.clone()));
    }
    Ok(files.iter().map(|file| file.with_prefix(dir)).collect())
}

/// Returns the files of the Debian package, with their installation paths.
fn package_files(binaries: &Path, generated: &GeneratedFiles) -> Result<Vec<File>> {
    let mut files = vec![
        File::regular("usr/lib/systemd/system/skald.service", read_source("deploy/debian/skald.service")?),
        File::regular(deb::CONFIG_PATH, read_source("deploy/debian/skald.yaml")?),
        File::regular("usr/share/doc/skald/copyright", read_source("LICENSE")?),
        File::regular("usr/share/doc/skald/changelog.gz", files::gzip(&read_source("CHANGELOG.md")?)?),
    ];
    for binary in BINARIES {
        files.push(File::executable(&format!("usr/bin/{binary}"), std::fs::read(binaries.join(binary))?));
    }
    files.extend(documents::collect()?.iter().map(|document| document.with_prefix("usr/share/doc/skald")));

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
    // Without a value, Docker takes that of the environment, or else the Dockerfile's.
    docker.arg("--build-arg=SKALD_BASE_IMAGE");
    docker.arg(format!("--build-arg=SKALD_REVISION={}", build.revision));
    if let Some(source) = &args.source {
        docker.arg(format!("--build-arg=SKALD_SOURCE={source}"));
    }
    for argument in &args.build_args {
        docker.args(["--build-arg", argument]);
    }
    run_command(docker.arg("."))?;
    smoke_test::image(&tag, build)?;

    let saved = scratch.path().join("image.tar");
    run_command(Command::new("docker").args(["save", "--output"]).arg(&saved).arg(&tag))?;
    let path = out.join(format!("skald-{}-image-{}.tar.gz", build.version, architecture()));
    std::fs::write(&path, files::gzip(&std::fs::read(saved)?)?)?;
    Ok(path)
}
