//! Checks the content and length of files.

use std::path::Path;

use anyhow::{Context, Result};
use skald_harness::workspace;

/// Maximum lines of code per Rust file, excluding comments, blank lines and the trailing test module.
const MAX_CODE_LINES: usize = 800;

/// Files that are exempt from the limit, each with a reason.
const LONG_FILES: &[(&str, &str)] = &[];

/// Prefixes of machine-specific paths. Each is split in two, so that this file passes its own check.
const LOCAL_PATH_PREFIXES: [[&str; 2]; 5] =
    [["../sha", "red"], ["/wo", "rk/"], ["/tmp/he", "lpers"], ["/ho", "me/"], ["/ro", "ot/"]];

/// Checks all tracked files and all untracked files that are not ignored.
pub(crate) fn check() -> Result<Vec<String>> {
    let mut findings = Vec::new();
    let mut modules = super::cycles::Graph::default();
    for name in list_files()?.lines() {
        // Skip binary files and uncommitted deletions.
        let Ok(text) = std::fs::read_to_string(workspace::root().join(name)) else { continue };
        findings.extend(check_local_paths(name, &text));
        findings.extend(super::version::check_image_tags(name, &text));
        if Path::new(name).extension().is_some_and(|extension| extension == "md") {
            findings.extend(super::links::check(name, &text));
        }
        if Path::new(name).extension().is_some_and(|extension| extension == "rs") && !is_generated(&text) {
            modules.add(name, &text);
            findings.extend(check_length(name, &text));
            findings.extend(super::density::check(name, &text));
            findings.extend(check_ignored_tests(name, &text));
            if name.starts_with("crates/") && !name.starts_with("crates/testing/system-tests/") {
                findings.extend(super::secrets::check(name, &text));
            }
        }
    }

    findings.extend(modules.check());
    Ok(findings)
}

fn list_files() -> Result<String> {
    let mut command = std::process::Command::new("git");
    command.current_dir(workspace::root()).args(["ls-files", "--cached", "--others", "--exclude-standard"]);
    workspace::output(&mut command).context("failed to list repository files")
}

fn is_generated(text: &str) -> bool {
    text.lines().take(5).any(|line| line.contains("@generated"))
}

fn check_local_paths(name: &str, text: &str) -> Vec<String> {
    let mut findings = Vec::new();
    for (index, line) in text.lines().enumerate() {
        for prefix in LOCAL_PATH_PREFIXES.map(|parts| parts.concat()) {
            if line.contains(&prefix) {
                findings.push(format!("{name}:{}: machine-specific path: {prefix}", index + 1));
            }
        }
    }
    findings
}

fn check_length(name: &str, text: &str) -> Option<String> {
    let lines = code_lines(text);
    let allowed = LONG_FILES.iter().any(|(file, _)| *file == name) || name.ends_with("tests.rs");
    (lines > MAX_CODE_LINES && !allowed).then(|| {
        format!("{name}: {lines} lines of code exceed the limit of {MAX_CODE_LINES}; split it into modules")
    })
}

fn code_lines(text: &str) -> usize {
    let code = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    code.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("//")).count()
}

fn check_ignored_tests(name: &str, text: &str) -> Option<String> {
    let attributes = ["#[ignore", "#[should_panic"];
    // A test may be ignored if it needs what CI provides: an external tool, or the time for a load test.
    let mut lines = text.lines().map(str::trim).filter(|line| !line.starts_with("#[ignore = \"needs "));
    let found = lines.find(|line| attributes.iter().any(|a| line.starts_with(a)))?;
    Some(format!("{name}: {found}: assert the actual behavior instead, and explain it in a comment"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_count_excludes_tests_comments_and_blank_lines() {
        let text = "// a comment\n\nfn f() {\n    g();\n}\n\n#[cfg(test)]\nmod tests {\n    fn t() {}\n}\n";
        assert_eq!(code_lines(text), 3);
        assert!(check_length("a.rs", &"f();\n".repeat(MAX_CODE_LINES)).is_none());
        assert!(check_length("a.rs", &"f();\n".repeat(MAX_CODE_LINES + 1)).is_some());
    }

    #[test]
    fn reports_local_paths_and_ignored_tests() {
        let path = LOCAL_PATH_PREFIXES[0].concat();
        assert_eq!(
            check_local_paths("a.md", &format!("see\n{path}x")),
            [format!("a.md:2: machine-specific path: {path}")]
        );
        assert!(check_ignored_tests("a.rs", "    #[ignore]\n    fn f() {}").is_some());
        assert!(check_ignored_tests("a.rs", "#[ignore = \"needs SeaweedFS\"]").is_none());
        assert!(check_ignored_tests("a.rs", "let ignored = 1;").is_none());
    }
}
