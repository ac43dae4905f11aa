//! Checks that every file that states the version agrees with `Cargo.toml`.

use anyhow::Result;
use skald_harness::workspace;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The files that must declare the version, each with the start of the declaring line.
const DECLARATIONS: [(&str, &str); 6] = [
    ("CHANGELOG.md", "## "),
    ("clients/python/src/skald/__init__.py", "__version__ = "),
    ("deploy/docker/Dockerfile", "ARG SKALD_VERSION="),
    ("deploy/helm/Chart.yaml", "version: "),
    ("deploy/helm/Chart.yaml", "appVersion: "),
    ("docs/openapi.yaml", "  version: "),
];

/// Reports each declaration that is missing or differs, and a Git `tag` for another version.
pub(super) fn check_declarations(tag: Option<&str>) -> Result<Vec<String>> {
    let mut findings = Vec::new();
    for (name, prefix) in DECLARATIONS {
        let text = workspace::read(&workspace::root().join(name))?;
        if declared_version(&text, prefix) != Some(VERSION) {
            findings.push(format!("{name}: the first version after `{prefix}` must be {VERSION}"));
        }
    }
    if let Some(tag) = tag
        && tag.strip_prefix('v') != Some(VERSION)
    {
        findings.push(format!("the tag {tag} must be v{VERSION}"));
    }
    Ok(findings)
}

/// Reports each reference to an image `skald:X.Y.Z` of another version.
pub(super) fn check_image_tags(name: &str, text: &str) -> Vec<String> {
    let versions = text.split("skald:").skip(1).filter_map(leading_version);
    versions
        .filter(|version| *version != VERSION)
        .map(|version| format!("{name}: the image tag {version} must be {VERSION}"))
        .collect()
}

fn declared_version<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    text.lines().find_map(|line| leading_version(line.strip_prefix(prefix)?.trim_start_matches('"')))
}

/// Returns the `X.Y.Z` that `text` starts with.
fn leading_version(text: &str) -> Option<&str> {
    let number = text.split(|c: char| !c.is_ascii_digit() && c != '.').next()?.trim_end_matches('.');
    (number.split('.').count() == 3).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_first_declared_version() {
        assert_eq!(declared_version("## Unreleased\n## 1.2.3\n## 1.2.2\n", "## "), Some("1.2.3"));
        assert_eq!(declared_version("version: \"1.2.3\"\n", "version: "), Some("1.2.3"));
        assert_eq!(declared_version("  version: 1.2.3\n", "version: "), None);
    }

    #[test]
    fn reports_only_images_of_other_versions() {
        let other = "0.0.9";
        let text = format!("http://skald:3100/, skald:{VERSION} and skald:{other}.");
        assert_eq!(check_image_tags("a", &text), [format!("a: the image tag {other} must be {VERSION}")]);
    }
}
