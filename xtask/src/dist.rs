//! Makes what a release consists of: an archive, a package for Debian, checksums, an index, and the image.
//!
//! Everything comes out in one folder. Archive and package have the same bytes whenever they are made of the same binaries.
//! Each is tried: unpacked, compared, and its programs started.

mod deb;
mod files;
mod index;
mod trial;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use skald_harness::workspace::{self, output, run as run_command};

use files::{File, archive};
use index::Release;

/// The programs of a release.
const PROGRAMS: [&str; 2] = ["skald", "skald-collector"];

/// Options of `dist`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// A folder with the binaries; by default they are built with the profile `dist`, which takes long.
    #[arg(long)]
    binaries: Option<PathBuf>,
    /// The folder for the results; by default target/dist/release.
    #[arg(long)]
    out: Option<PathBuf>,
    /// Make the image, too. This needs Docker and the images that deploy/docker/Dockerfile builds on.
    #[arg(long)]
    image: bool,
    /// An argument for the Dockerfile, for example BASE=IMAGE; may be repeated.
    #[arg(long = "build-arg", value_name = "NAME=VALUE", requires = "image")]
    build_args: Vec<String>,
}

/// Facts about the programs.
struct Build {
    version: String,
    /// The architecture in the words of Rust, for example `x86_64`.
    arch: &'static str,
}

impl Build {
    /// Returns the name of the architecture in Debian and in images.
    fn debian_arch(&self) -> &'static str {
        match self.arch {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        }
    }
}

/// Makes and tries everything. Returns true, as a fault is an error.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binaries = match &args.binaries {
        Some(folder) => workspace::absolute(folder)?,
        None => {
            let options = ["--locked", "--profile", "dist"];
            run_command(workspace::cargo().arg("build").args(options).args(["--package", "skald"]))?;
            // The collector runs on all kinds of nodes, so it needs none of their libraries.
            let collector = ["--package", "skald-collector", "--bin", "skald-collector"];
            let is_static = ["--", "-C", "target-feature=+crt-static"];
            run_command(workspace::cargo().arg("rustc").args(options).args(collector).args(is_static))?;
            workspace::target().join("dist")
        }
    };
    let out = args
        .out
        .as_deref()
        .map_or_else(|| Ok(workspace::target().join("dist/release")), workspace::absolute)?;
    std::fs::create_dir_all(&out).with_context(|| format!("failed to make {}", out.display()))?;
    let work = tempfile::tempdir()?;
    for program in PROGRAMS {
        strip(&binaries.join(program), &work.path().join(program))?;
    }
    let skald = work.path().join("skald");
    let build = Build { version: version(&skald)?, arch: std::env::consts::ARCH };
    let texts = Texts::of(&skald)?;

    let mut made = vec![];
    let name = format!("skald-{}-linux-{}", build.version, build.debian_arch());
    let path = out.join(format!("{name}.tar.gz"));
    std::fs::write(&path, archive(&in_archive(&name, work.path(), &texts)?)?)?;
    trial::archive(&path, &name, &build)?;
    made.push(path);

    let path = out.join(format!("skald_{}_{}.deb", build.version, build.debian_arch()));
    std::fs::write(&path, deb::package(&build, &in_package(&skald, &texts)?)?)?;
    trial::package(&path, &build)?;
    made.push(path);

    if args.image {
        made.push(image(args, work.path(), &build, &out)?);
    }
    let release = Release::of(&build.version, &made)?;
    index::write(&out, release)?;
    trial::checksums(&out)?;
    for path in &made {
        println!("{:>6.1} MB  {}", std::fs::metadata(path)?.len() as f64 / 1e6, path.display());
    }
    Ok(true)
}

/// Copies a program without the names of its functions.
fn strip(from: &Path, to: &Path) -> Result<()> {
    ensure!(from.exists(), "{} is missing", from.display());
    run_command(Command::new("strip").arg("--strip-all").arg("-o").arg(to).arg(from))
        .context("`strip` comes with the C compiler (binutils)")
}

fn version(skald: &Path) -> Result<String> {
    let text = output(Command::new(skald).arg("--version"))?;
    version_in(&text)
        .map(ToOwned::to_owned)
        .with_context(|| format!("`skald --version` names no version: {text}"))
}

/// Finds the version in what a program says of itself, for example `skald, version 0.1.0 (branch: …)`.
fn version_in(text: &str) -> Option<&str> {
    text.split_whitespace().find(|word| word.starts_with(|c: char| c.is_ascii_digit()))
}

/// The files that the program writes about itself: pages for `man`, and completions for shells.
struct Texts {
    pages: Vec<File>,
    completions: Vec<(&'static str, Vec<u8>)>,
}

impl Texts {
    fn of(skald: &Path) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        run_command(Command::new(skald).arg("man").arg(folder.path()))?;
        let mut pages = vec![];
        for entry in std::fs::read_dir(folder.path())? {
            let entry = entry?;
            pages.push(File::text(&entry.file_name().to_string_lossy(), std::fs::read(entry.path())?));
        }
        let completions = ["bash", "zsh", "fish"].map(|shell| {
            let text = output(Command::new(skald).args(["completions", shell]))?;
            anyhow::Ok((shell, text.into_bytes()))
        });
        Ok(Self { pages, completions: completions.into_iter().collect::<Result<_>>()? })
    }
}

/// Returns the files of the archive, all below one folder.
fn in_archive(folder: &str, programs: &Path, texts: &Texts) -> Result<Vec<File>> {
    let root = workspace::root();
    let mut files = vec![];
    for program in PROGRAMS {
        files.push(File::program(program, std::fs::read(programs.join(program))?));
    }
    for name in ["LICENSE", "README.md", "CHANGELOG.md"] {
        files.push(File::text(name, std::fs::read(root.join(name))?));
    }
    files.push(File::text("skald.service", std::fs::read(root.join("deploy/debian/skald.service"))?));
    files.extend(texts.pages.iter().map(|page| page.below("man")));
    files.extend(
        texts
            .completions
            .iter()
            .map(|(shell, text)| File::text(&format!("completions/skald.{shell}"), text.clone())),
    );
    Ok(files.iter().map(|file| file.below(folder)).collect())
}

/// Returns the files of the package, by their places in the system.
fn in_package(skald: &Path, texts: &Texts) -> Result<Vec<File>> {
    let root = workspace::root();
    let source =
        |name: &str| std::fs::read(root.join(name)).with_context(|| format!("failed to read {name}"));
    let mut files = vec![
        File::program("usr/bin/skald", std::fs::read(skald)?),
        File::text("usr/lib/systemd/system/skald.service", source("deploy/debian/skald.service")?),
        File::text(deb::CONFIGURATION, source("deploy/debian/skald.yaml")?),
        File::text("usr/share/doc/skald/copyright", source("LICENSE")?),
        File::text("usr/share/doc/skald/changelog.gz", files::gzip(&source("CHANGELOG.md")?)?),
    ];
    for page in &texts.pages {
        let path = format!("usr/share/man/man1/{}.gz", page.path);
        files.push(File::text(&path, files::gzip(&page.bytes)?));
    }
    for (shell, text) in &texts.completions {
        let path = match *shell {
            "bash" => "usr/share/bash-completion/completions/skald",
            "zsh" => "usr/share/zsh/vendor-completions/_skald",
            _ => "usr/share/fish/vendor_completions.d/skald.fish",
        };
        files.push(File::text(path, text.clone()));
    }
    Ok(files)
}

/// Builds the image from the binaries, starts it, and saves it for `docker load`.
fn image(args: &Args, programs: &Path, build: &Build, out: &Path) -> Result<PathBuf> {
    let scratch = tempfile::tempdir()?;
    let prebuilt = workspace::root().join("target/image");
    std::fs::create_dir_all(&prebuilt)?;
    for program in PROGRAMS {
        std::fs::copy(programs.join(program), prebuilt.join(program))?;
    }
    let tag = format!("skald:{}", build.version);
    let mut docker = Command::new("docker");
    docker.current_dir(workspace::root());
    docker.args(["build", "--tag", &tag, "--file=deploy/docker/Dockerfile", "--build-arg=BINARIES=prebuilt"]);
    for argument in &args.build_args {
        docker.args(["--build-arg", argument]);
    }
    run_command(docker.arg("."))?;
    trial::image(&tag, build)?;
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
    fn the_version_is_found_behind_the_name() {
        assert_eq!(version_in("skald, version 0.1.0 (branch: unknown, revision: 3)"), Some("0.1.0"));
        assert_eq!(version_in("skald"), None);
    }
}
