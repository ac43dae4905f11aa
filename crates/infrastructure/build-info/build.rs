//! Finds the Git revision and branch of the source.
//!
//! This reads Git's files instead of running `git`, so that an image build needs only `HEAD` and the references.
//! Their layout is specified in `gitrepository-layout(5)`.

use std::path::{Path, PathBuf};

// `Cargo.toml` says why this is a dependency.
use aho_corasick as _;

#[derive(Default)]
struct Head {
    revision: Option<String>,
    branch: Option<String>,
}

fn main() {
    // Debug builds do not look, because each commit would recompile both binaries and their tests.
    let is_release = variable("PROFILE").as_deref() == Some("release");
    let head = if is_release { read_head().unwrap_or_default() } else { Head::default() };

    println!("cargo::rustc-env=SKALD_IS_RELEASE_BUILD={}", if is_release { "true" } else { "" });
    export("SKALD_REVISION", head.revision);
    export("SKALD_BRANCH", head.branch);
    export("SKALD_BUILD_DATE", None);
}

/// Passes a variable to the compiler. A value from the environment overrides `detected`.
fn export(name: &str, detected: Option<String>) {
    let value = variable(name).or(detected);
    println!("cargo::rerun-if-env-changed={name}");
    println!("cargo::rustc-env={name}={}", value.as_deref().unwrap_or("unknown"));
}

fn read_head() -> Option<Head> {
    let manifest_dir = PathBuf::from(variable("CARGO_MANIFEST_DIR")?);
    let root = manifest_dir.ancestors().nth(3)?;
    let mut git_dir = root.join(".git");
    // A linked worktree or a submodule has a file that names its directory.
    if git_dir.is_file() {
        git_dir = root.join(read(&git_dir)?.strip_prefix("gitdir: ")?);
    }

    let head = read(&git_dir.join("HEAD"))?;
    let Some(branch) = head.strip_prefix("ref: refs/heads/") else {
        return Some(Head { revision: Some(head), branch: Some("HEAD".to_owned()) });
    };

    let common_dir = git_dir.join(read(&git_dir.join("commondir")).unwrap_or_default());
    Some(Head { revision: Some(resolve_branch(&common_dir, branch)?), branch: Some(branch.to_owned()) })
}

fn resolve_branch(git_dir: &Path, branch: &str) -> Option<String> {
    let heads = git_dir.join("refs/heads");
    if let Some(revision) = read(&heads.join(branch)) {
        return Some(revision);
    }

    // The next commit on a packed branch creates a file here.
    watch(&heads);
    let packed = read(&git_dir.join("packed-refs"))?;
    let name = format!(" refs/heads/{branch}");
    packed.lines().find_map(|line| line.strip_suffix(&name)).map(str::to_owned)
}

fn read(path: &Path) -> Option<String> {
    watch(path);
    Some(std::fs::read_to_string(path).ok()?.trim().to_owned())
}

fn watch(path: &Path) {
    // Cargo regards a missing path as changed on every build.
    if path.exists() {
        println!("cargo::rerun-if-changed={}", path.display());
    }
}

#[expect(clippy::disallowed_methods, reason = "Cargo configures build scripts through the environment")]
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}
