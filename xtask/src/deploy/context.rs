//! Checks, without Docker, that the Dockerfile's build stage receives every file it needs.
//!
//! Cargo writes a dep-info (`.d`) file next to each binary that lists its sources, including embedded files.
//! Each source must pass the ignore file and be copied into the stage. Cargo must also be able to load the
//! workspace from the copied files alone.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use skald_harness::workspace;

const DOCKERFILE: &str = "deploy/docker/Dockerfile";

/// Returns a finding for each missing file. `binary` is the server built from this checkout, with the
/// collector in the same directory.
pub(super) fn check(binary: &Path) -> Result<Vec<String>> {
    let dockerfile = workspace::read(&workspace::root().join(DOCKERFILE))?;
    let ignore_file = workspace::read(&workspace::root().join(format!("{DOCKERFILE}.dockerignore")))?;
    let is_in_stage = build_stage_filter(&dockerfile, &ignore_file);

    let stage = tempfile::tempdir()?;
    let mut list = Command::new("git");
    list.current_dir(workspace::root()).args(["ls-files", "--cached", "--others", "--exclude-standard"]);
    for file in workspace::output(&mut list)?.lines().map(Path::new).filter(|file| is_in_stage(file)) {
        let from = workspace::root().join(file);
        let to = stage.path().join(file);
        if from.exists()
            && let Some(dir) = to.parent()
        {
            std::fs::create_dir_all(dir)?;
            std::fs::copy(from, to)?;
        }
    }

    let mut findings = Vec::new();
    let mut metadata = workspace::cargo();
    metadata.current_dir(&stage).args(["metadata", "--no-deps", "--offline", "--format-version=1"]);
    if let Err(error) = workspace::output(&mut metadata) {
        findings.push(format!("{DOCKERFILE}: Cargo cannot load the workspace of the build stage: {error:#}"));
    }

    for name in ["skald", "skald-collector"] {
        let dep_info = workspace::read(&binary.with_file_name(format!("{name}.d")))?;
        let sources = parse_dep_info(&dep_info);
        let workspace_sources: Vec<_> =
            sources.iter().filter_map(|file| file.strip_prefix(workspace::root()).ok()).collect();
        ensure!(!workspace_sources.is_empty(), "{name} was not built from this checkout");
        // Git's files only supply the revision, and are optional.
        let required = workspace_sources.into_iter().filter(|file| !file.starts_with(".git"));
        let missing = required.filter(|file| !stage.path().join(file).exists());
        findings.extend(
            missing.map(|file| format!("{DOCKERFILE}: the build stage is missing {}", file.display())),
        );
    }
    Ok(findings)
}

/// Returns a predicate for the files that reach the build stage. Assumes that the ignore file excludes
/// everything and then re-includes literal paths.
fn build_stage_filter<'a>(dockerfile: &'a str, ignore_file: &'a str) -> impl Fn(&Path) -> bool + 'a {
    let stage = dockerfile.lines().skip_while(|line| !line.ends_with(" AS build")).skip(1);
    let copies =
        stage.take_while(|line| !line.starts_with("FROM ")).filter_map(|line| line.strip_prefix("COPY "));
    let copied: Vec<_> = copies.flat_map(|paths| paths.rsplit(' ').skip(1)).collect();
    let included: Vec<_> = ignore_file.lines().filter_map(|line| line.strip_prefix('!')).collect();
    move |file| [&copied, &included].iter().all(|paths| paths.iter().any(|path| file.starts_with(path)))
}

/// Returns the prerequisites in a Cargo dep-info file, which uses Makefile syntax.
fn parse_dep_info(rule: &str) -> Vec<PathBuf> {
    let rule = rule.replace("\\ ", "\0");
    rule.split_whitespace().skip(1).map(|path| path.replace('\0', " ").into()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stage_contains_only_included_and_copied_files() {
        let filter = build_stage_filter(
            "FROM a AS build\nCOPY crates ui ./\nFROM b\nCOPY docs .\n",
            "*\n!crates\n!docs\n",
        );
        let passed = ["crates/a.rs", "ui/app.js", "docs/a.md"].map(|file| filter(Path::new(file)));
        assert_eq!(passed, [true, false, false]);
    }
}
