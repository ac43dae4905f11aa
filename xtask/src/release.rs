//! The steps of a release. The workflow only calls them, so that they also run on a developer's machine. See `RELEASING.md`.
//!
//! Linux on amd64 is the release. Another platform builds its own files, and attaches them to the release that exists.

use std::env::consts::{ARCH, OS};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use skald_harness::workspace::{self, output, run as run_command};

use crate::{dist, tidy};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const TAG: &str = concat!("v", env!("CARGO_PKG_VERSION"));
/// The two copies of the chart's default values. The second is the one that templates can read.
const CHART_VALUES: [&str; 2] = ["values.yaml", "files/generated/values.yaml"];

/// Options of `release`.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    step: Step,
    /// The URL of the repository on GitHub. The sources do not name it.
    #[arg(long, value_name = "URL")]
    repository: String,
    /// The namespace of the image and the chart. Defaults to ghcr.io/OWNER.
    #[arg(long, value_name = "HOST/PATH")]
    registry: Option<String>,
}

#[derive(clap::Subcommand)]
enum Step {
    /// Build and smoke-test the files of this platform in target/release-files. On Linux, this needs Docker, and on amd64 also Helm and mdBook.
    Build {
        /// The Git tag that is being released, which must match the version.
        #[arg(long)]
        tag: Option<String>,
        /// Package these binaries instead of building them.
        #[arg(long, value_name = "DIR")]
        binaries: Option<PathBuf>,
    },
    /// Install the Debian package and the archive in a container, and upgrade a cluster from the previous release. This needs `gh` and root.
    Test,
    /// Push the image and the chart, and create the release. Docker, Helm and `gh` must be logged in.
    Publish,
    /// Add the files of a platform other than Linux on amd64 to the published release.
    Attach,
}

/// Runs one step. Returns `false` if `tidy` has findings.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let registry = match &args.registry {
        Some(registry) => registry.clone(),
        None => default_registry(&args.repository)?,
    };
    let release = Release {
        repository: &args.repository,
        registry,
        dir: workspace::target_dir().join("release-files"),
    };

    match &args.step {
        Step::Build { tag, binaries } => {
            if !tidy::run(&tidy::Args { tag: tag.clone() })? {
                return Ok(false);
            }
            release.build(binaries.clone())?;
        }
        Step::Test => release.test()?,
        Step::Publish => release.publish()?,
        Step::Attach => release.attach()?,
    }
    Ok(true)
}

struct Release<'a> {
    repository: &'a str,
    registry: String,
    /// Holds the files that one step leaves for the next.
    dir: PathBuf,
}

impl Release<'_> {
    fn build(&self, binaries: Option<PathBuf>) -> Result<()> {
        // Whatever lies in the directory is published.
        if self.dir.exists() {
            std::fs::remove_dir_all(&self.dir)?;
        }

        let author = output(tool("git").args(["log", "-1", "--format=%an <%ae>"]))?;
        let mut files = dist::build(&dist::Args {
            binaries,
            out: Some(self.dir.clone()),
            source: Some(self.repository.to_owned()),
            maintainer: author.trim().to_owned(),
            image: OS == "linux",
            build_args: Vec::new(),
        })?;
        if (OS, ARCH) == ("linux", "x86_64") {
            files.push(self.package_chart()?);
            files.push(self.package_book()?);
        }
        dist::write_checksums(&self.dir, &files)
    }

    /// Packages a copy of the chart that uses the published image.
    fn package_chart(&self) -> Result<PathBuf> {
        let scratch = tempfile::tempdir()?;
        let chart = scratch.path().join("skald");
        run_command(tool("cp").args(["-R", "deploy/helm"]).arg(&chart))?;

        let runbooks = format!("{}/docs/runbooks.md", self.files_url());
        for name in CHART_VALUES {
            let values = workspace::read(&chart.join(name))?;
            std::fs::write(chart.join(name), with_published_values(&values, &self.registry, &runbooks)?)?;
        }
        let metadata = workspace::read(&chart.join("Chart.yaml"))?;
        let home = self.repository;
        std::fs::write(chart.join("Chart.yaml"), format!("{metadata}home: {home}\nsources: [\"{home}\"]\n"))?;

        run_command(tool("helm").arg("package").arg(&chart).arg("--destination").arg(&self.dir))?;
        let manifests = output(tool("helm").arg("template").arg(self.chart()))?;
        ensure!(manifests.contains(&self.image()), "the packaged chart does not use {}", self.image());
        Ok(self.chart())
    }

    fn package_book(&self) -> Result<PathBuf> {
        let mut mdbook = tool("mdbook");
        run_command(
            mdbook.env("MDBOOK_OUTPUT__HTML__GIT_REPOSITORY_URL", self.repository).args(["build", "docs"]),
        )?;

        let path = self.dir.join(format!("skald-{VERSION}-book.tar.gz"));
        run_command(tool("tar").arg("-czf").arg(&path).args(["-C", "target", "book"]))?;
        Ok(path)
    }

    fn test(&self) -> Result<()> {
        let package = self.dir.join(format!("skald_{VERSION}_{}.deb", dist::architecture()));
        run_command(tool("sudo").arg("deploy/tests/debian.sh").arg(package))?;

        let mut list = self.gh("list");
        list.args([
            "--exclude-drafts",
            "--exclude-pre-releases",
            "--limit=1000",
            "--json=tagName",
            "--jq=.[].tagName",
        ]);
        let tags = output(&mut list)?;
        let Some(previous) = previous_tag(&tags, TAG) else {
            println!("release: there is no previous release to upgrade from");
            return Ok(());
        };

        let scratch = tempfile::tempdir()?;
        let archive = |version: &str| format!("skald-{version}-linux-{}.tar.gz", dist::architecture());
        let old_archive = archive(previous.trim_start_matches('v'));
        run_command(
            self.gh("download").args([previous, "--pattern", &old_archive, "--dir"]).arg(scratch.path()),
        )?;
        let old = unpack_server(&scratch.path().join(old_archive), &scratch.path().join("old"))?;
        let new = unpack_server(&self.dir.join(archive(VERSION)), &scratch.path().join("new"))?;

        let mut upgrade = workspace::cargo();
        upgrade.args(["system-test", "upgrade", "--zones", "--previous"]).arg(old).arg("--binary").arg(new);
        run_command(&mut upgrade)
    }

    /// Creates the release last, so that it never names an image that is missing, and a failed attempt can be repeated.
    fn publish(&self) -> Result<()> {
        let scratch = tempfile::tempdir()?;
        let notes = scratch.path().join("notes.md");
        let changelog = workspace::read(&workspace::root().join("CHANGELOG.md"))?;
        std::fs::write(&notes, release_notes(&changelog, VERSION, &self.files_url())?)?;

        self.push_image(&self.image())?;
        let mut helm = tool("helm");
        helm.arg("push").arg(self.chart()).arg(format!("oci://{}/charts", self.registry));
        // Docker also uses no TLS for a registry on this machine.
        if self.registry.starts_with("127.0.0.1:") {
            helm.arg("--plain-http");
        }
        run_command(&mut helm)?;

        let mut create = self.gh("create");
        create.args([TAG, "--verify-tag", "--title", VERSION, "--notes-file"]).arg(notes);
        run_command(create.args(self.files()?).arg(self.dir.join(dist::CHECKSUMS)))
    }

    fn attach(&self) -> Result<()> {
        if OS == "linux" {
            self.push_image(&format!("{}-{}", self.image(), dist::architecture()))?;
        }

        // The release already has the wheel without binaries, and a file of checksums.
        let mut files = self.files()?;
        files.retain(|path| !path.to_string_lossy().ends_with("-any.whl"));
        let checksums = self.dir.join(format!("{}-{OS}-{}", dist::CHECKSUMS, dist::architecture()));
        std::fs::copy(self.dir.join(dist::CHECKSUMS), &checksums)?;
        run_command(self.gh("upload").args([TAG, "--clobber"]).args(files).arg(checksums))
    }

    fn push_image(&self, name: &str) -> Result<()> {
        let saved = self.dir.join(format!("skald-{VERSION}-image-{}.tar.gz", dist::architecture()));
        run_command(tool("docker").args(["load", "--input"]).arg(saved))?;
        run_command(tool("docker").args(["tag", &format!("skald:{VERSION}"), name]))?;
        run_command(tool("docker").args(["push", name]))
    }

    /// Returns the files that [`Self::build`] has made, apart from their checksums.
    fn files(&self) -> Result<Vec<PathBuf>> {
        let checksums = workspace::read(&self.dir.join(dist::CHECKSUMS))?;
        Ok(checksums.lines().filter_map(|line| Some(self.dir.join(line.split_once("  ")?.1))).collect())
    }

    fn image(&self) -> String {
        format!("{}/skald:{VERSION}", self.registry)
    }

    fn chart(&self) -> PathBuf {
        self.dir.join(format!("skald-{VERSION}.tgz"))
    }

    /// Returns the URL below which GitHub shows the files of this version.
    fn files_url(&self) -> String {
        format!("{}/blob/{TAG}", self.repository)
    }

    fn gh(&self, verb: &str) -> Command {
        let mut gh = tool("gh");
        gh.args(["release", verb, "--repo", self.repository]);
        gh
    }
}

/// Returns a command that runs in the root of the repository.
fn tool(name: &str) -> Command {
    let mut command = Command::new(name);
    command.current_dir(workspace::root());
    command
}

/// Unpacks a release's archive into the new directory `dir`, and returns the path of `skald`.
fn unpack_server(archive: &Path, dir: &Path) -> Result<PathBuf> {
    workspace::create_dir(dir)?;
    run_command(tool("tar").arg("-xzf").arg(archive).arg("--strip-components=1").arg("-C").arg(dir))?;
    Ok(dir.join("skald"))
}

/// Returns the owner's namespace in GitHub's container registry, which allows no capital letters.
fn default_registry(repository: &str) -> Result<String> {
    let owner = repository.rsplit('/').nth(1).filter(|owner| !owner.is_empty());
    Ok(format!("ghcr.io/{}", owner.context("--repository must end with /OWNER/NAME")?.to_lowercase()))
}

fn with_published_values(values: &str, registry: &str, runbooks: &str) -> Result<String> {
    let mut values = values.to_owned();
    for (default, published) in [
        (
            "    registry: \"\"\n    repository: skald\n",
            format!("    registry: {registry}\n    repository: skald\n"),
        ),
        ("  runbookUrl: \"\"\n", format!("  runbookUrl: {runbooks}\n")),
    ] {
        ensure!(values.matches(default).count() == 1, "the chart's values must have {default:?} once");
        values = values.replace(default, &published);
    }
    Ok(values)
}

/// Returns the section of `version`, with its relative links made absolute.
fn release_notes(changelog: &str, version: &str, files_url: &str) -> Result<String> {
    let (_, rest) = changelog
        .split_once(&format!("\n## {version}\n"))
        .with_context(|| format!("CHANGELOG.md has no section for {version}"))?;
    let section = rest.split("\n## ").next().unwrap_or(rest).trim();

    let mut notes = section.to_owned();
    for link in tidy::links::relative_links(section) {
        notes = notes.replace(&format!("]({link})"), &format!("]({files_url}/{link})"));
    }
    Ok(notes)
}

/// Returns the newest of `tags`, one to a line, that is older than `tag`.
fn previous_tag<'a>(tags: &'a str, tag: &str) -> Option<&'a str> {
    let numbers = |tag: &str| -> Option<Vec<u64>> {
        tag.strip_prefix('v')?.split('.').map(|number| number.parse().ok()).collect()
    };
    tags.lines()
        .filter(|other| numbers(other).is_some() && numbers(other) < numbers(tag))
        .max_by_key(|other| numbers(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previous_release_is_the_newest_older_one() {
        assert_eq!(previous_tag("v0.9.0\nv0.12.0\nnightly\nv0.10.1\nv0.11.0\n", "v0.11.0"), Some("v0.10.1"));
        assert_eq!(previous_tag("", "v0.4.0"), None);
    }

    #[test]
    fn notes_are_one_section_with_absolute_links() {
        let changelog =
            "# Notes\n\n## 2.0.0\n\n[a](docs/a.md#b) [c](https://c)\n\n### Fixed\n\n## 1.0.0\n\nOld.\n";
        let notes = release_notes(changelog, "2.0.0", "https://x").unwrap();
        assert_eq!(notes, "[a](https://x/docs/a.md#b) [c](https://c)\n\n### Fixed");
    }

    #[test]
    fn registry_is_the_owners_in_lower_case() {
        assert_eq!(default_registry("https://github.com/Some-Team/Skald").unwrap(), "ghcr.io/some-team");
    }

    #[test]
    fn chart_and_changelog_of_this_version_can_be_published() {
        let read = |path: &str| workspace::read(&workspace::root().join(path)).unwrap();
        for name in CHART_VALUES {
            with_published_values(&read(&format!("deploy/helm/{name}")), "registry", "url").unwrap();
        }
        release_notes(&read("CHANGELOG.md"), VERSION, "url").unwrap();
    }
}
