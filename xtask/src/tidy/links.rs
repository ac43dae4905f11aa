//! Checks links between documents, and the files that documents name.

use std::path::Path;

use skald_harness::workspace;

/// Returns a finding for each link to a file or a heading that does not exist, and for each path like `crates/…` that
/// does not exist.
pub(super) fn check(name: &str, text: &str) -> Vec<String> {
    let mut findings = Vec::new();
    for link in links(text).filter(|link| !link.contains("://")) {
        let (file, heading) = link.split_once('#').unwrap_or((link, ""));
        let target = match file {
            "" => workspace::root().join(name),
            file => workspace::root().join(name).with_file_name("").join(file),
        };
        if !target.exists() {
            findings.push(format!("{name}: links to {link}, but there is no such file"));
        } else if !heading.is_empty() && !has_heading(&target, heading) {
            findings.push(format!("{name}: links to {link}, but there is no such heading"));
        }
    }
    let missing = named_paths(text).filter(|path| !workspace::root().join(path).exists());
    findings.extend(missing.map(|path| format!("{name}: names {path}, but there is no such file")));
    findings
}

/// Returns the targets of all links `[text](target)` outside of fenced blocks.
fn links(text: &str) -> impl Iterator<Item = &str> {
    let outside = text.split("\n```").step_by(2);
    outside
        .flat_map(|part| part.split("](").skip(1))
        .filter_map(|rest| rest.split_once(')'))
        .map(|(link, _)| link)
}

/// Returns the texts in backticks that are paths from the root of the checkout, without patterns.
fn named_paths(text: &str) -> impl Iterator<Item = &str> {
    let code = text.split("\n```").step_by(2).flat_map(|part| part.split('`').skip(1).step_by(2));
    let folders = ["bench/", "conformance/", "crates/", "deploy/", "docs/", "proto/", "xtask/"];
    code.filter(move |path| folders.iter().any(|folder| path.starts_with(folder)))
        .filter(|path| !path.contains([' ', '*', '{', '…', '<']))
}

fn has_heading(document: &Path, wanted: &str) -> bool {
    let text = std::fs::read_to_string(document).unwrap_or_default();
    text.lines()
        .filter(|line| line.starts_with('#'))
        .any(|line| anchor(line.trim_start_matches(['#', ' '])) == wanted)
}

/// Returns the name by which links reach a heading: small letters, hyphens for spaces, and no other punctuation.
fn anchor(title: &str) -> String {
    let kept = title.chars().filter(|c| c.is_alphanumeric() || [' ', '-', '_'].contains(c));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broken_links_are_found() {
        let text =
            "[a](README.md) [b](https://example.com/x) [c](nowhere.md) [d](#here) [e](#there)\n\n## Here\n";
        assert_eq!(check("README.md", "[a](ARCHITECTURE.md)\n```\n[b](nowhere.md)\n```\n"), [""; 0]);
        assert_eq!(check("README.md", text).len(), 3);
        assert_eq!(check("README.md", "`crates/skald` `crates/*/src` `crates/nowhere`").len(), 1);
        assert_eq!(
            anchor("Limits of single tenants: `runtime_config`"),
            "limits-of-single-tenants-runtime_config"
        );
    }
}
