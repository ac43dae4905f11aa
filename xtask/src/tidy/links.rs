//! Checks the links and file paths in Markdown documents.

use std::path::Path;

use skald_harness::workspace;

/// Returns a finding for each link to a missing file or heading, for each mention of a missing path such as
/// `crates/…`, and for a page that is missing from the book.
pub(super) fn check(name: &str, text: &str) -> Vec<String> {
    let mut findings = Vec::new();
    if let Some(page) = name.strip_prefix("docs/").filter(|page| *page != "SUMMARY.md") {
        let summary = std::fs::read_to_string(workspace::root().join("docs/SUMMARY.md")).unwrap_or_default();
        if !links(&summary).any(|link| link == page) {
            findings.push(format!("{name}: not listed in docs/SUMMARY.md"));
        }
    }
    for link in relative_links(text) {
        let (file, heading) = link.split_once('#').unwrap_or((link, ""));
        let target = match file {
            "" => workspace::root().join(name),
            file => workspace::root().join(name).with_file_name("").join(file),
        };
        if !target.exists() {
            findings.push(format!("{name}: broken link {link}: no such file"));
        } else if !heading.is_empty() && !has_heading(&target, heading) {
            findings.push(format!("{name}: broken link {link}: no such heading"));
        }
    }
    let missing = mentioned_paths(text).filter(|path| !workspace::root().join(path).exists());
    findings.extend(missing.map(|path| format!("{name}: broken path {path}: no such file")));
    findings
}

/// Returns the link targets that are not URLs.
pub(crate) fn relative_links(text: &str) -> impl Iterator<Item = &str> {
    links(text).filter(|link| !link.contains("://"))
}

/// Returns the targets of all `[text](target)` links outside fenced code blocks.
fn links(text: &str) -> impl Iterator<Item = &str> {
    let unfenced = text.split("\n```").step_by(2);
    unfenced.flat_map(|part| part.split("](").skip(1)).filter_map(|rest| Some(rest.split_once(')')?.0))
}

/// Returns the code spans that are paths from the repository root, excluding globs and placeholders.
fn mentioned_paths(text: &str) -> impl Iterator<Item = &str> {
    let code = text.split("\n```").step_by(2).flat_map(|part| part.split('`').skip(1).step_by(2));
    let dirs = ["crates/", "deploy/", "docs/", "proto/", "xtask/"];
    code.filter(move |path| dirs.iter().any(|dir| path.starts_with(dir)))
        .filter(|path| !path.contains([' ', '*', '{', '…', '<']))
}

fn has_heading(document: &Path, wanted: &str) -> bool {
    let text = std::fs::read_to_string(document).unwrap_or_default();
    text.lines()
        .filter(|line| line.starts_with('#'))
        .any(|line| anchor(line.trim_start_matches(['#', ' '])) == wanted)
}

/// Returns a heading's link anchor: lowercase, with hyphens for spaces, and no punctuation but `-` and `_`.
fn anchor(title: &str) -> String {
    let kept = title.chars().filter(|c| c.is_alphanumeric() || [' ', '-', '_'].contains(c));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_broken_links() {
        let text =
            "[a](README.md) [b](https://example.com/x) [c](nowhere.md) [d](#here) [e](#there)\n\n## Here\n";
        assert_eq!(check("README.md", "[a](ARCHITECTURE.md)\n```\n[b](nowhere.md)\n```\n"), [""; 0]);
        // Links `c`, `d` and `e` are broken. `d` counts because headings are looked up in the real README.md
        // on disk, not in `text`.
        assert_eq!(check("README.md", text).len(), 3);
        assert_eq!(check("README.md", "`crates/programs/skald` `crates/*/src` `crates/nowhere`").len(), 1);
        assert_eq!(anchor("Per-tenant limits: `runtime_config`"), "per-tenant-limits-runtime_config");
    }
}
