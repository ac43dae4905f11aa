//! Loads rule files.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow};
use skald_ruler::rules::{RuleGroup, parse_documents};

/// A rule group, and the namespace that it has on a server.
pub(super) struct NamespacedGroup {
    pub(super) namespace: String,
    pub(super) group: RuleGroup,
}

/// What a file defines.
#[derive(Default)]
pub(super) struct RuleFile {
    /// The namespaces whose groups it lists, even if there are none.
    pub(super) namespaces: Vec<String>,
    pub(super) groups: Vec<NamespacedGroup>,
}

/// Returns the groups of all files, without their namespaces.
///
/// # Errors
/// Same as [`read_file`].
pub(super) fn read_groups(paths: &[PathBuf]) -> Result<Vec<RuleGroup>> {
    let mut groups = vec![];
    for path in paths {
        groups.extend(read_file(path)?.groups.into_iter().map(|namespaced| namespaced.group));
    }
    Ok(groups)
}

/// Reads a rule file. The namespace of its groups defaults to the file's name without its extension.
///
/// # Errors
/// Fails if the file cannot be read or is invalid.
pub(super) fn read_file(path: &Path) -> Result<RuleFile> {
    let text = std::fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))?;
    parse(path, &text).map_err(|error| anyhow!("{}: {error}", path.display()))
}

/// Parses the `text` of the file at `path`, and names the groups that it skips on stderr.
///
/// # Errors
/// Fails if the text is invalid.
pub(super) fn parse(path: &Path, text: &str) -> Result<RuleFile> {
    let documents = parse_documents(text)?;
    for name in documents.iter().flat_map(|document| &document.promql_groups) {
        skald_cli::write_stderr(&format!("note: {}: skipping the PromQL group {name}", path.display()));
    }
    let file_stem = path.file_stem().unwrap_or_default().to_string_lossy();

    let mut file = RuleFile::default();
    for document in documents.into_iter().filter(|document| document.has_group_list) {
        let namespace = document.namespace.unwrap_or_else(|| file_stem.to_string());
        for group in document.groups {
            file.groups.push(NamespacedGroup { namespace: namespace.clone(), group });
        }
        file.namespaces.push(namespace);
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_empty_list_empties_a_namespace() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("prod.yaml");
        for (text, expected) in [("{}", 0), ("groups:", 0), ("namespace: prod", 0), ("groups: []", 1)] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(read_file(&path).unwrap().namespaces.len(), expected, "{text}");
        }
    }
}
