//! Loads rule files.

use std::path::Path;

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
    /// The namespaces that it names, with or without groups.
    pub(super) namespaces: Vec<String>,
    pub(super) groups: Vec<NamespacedGroup>,
}

/// Reads a rule file. The namespace of its groups defaults to the file's name without its extension.
///
/// # Errors
/// Fails if the file cannot be read or is invalid.
pub(super) fn read_file(path: &Path) -> Result<RuleFile> {
    let text = std::fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))?;
    let documents = parse_documents(&text).map_err(|error| anyhow!("{}: {error}", path.display()))?;
    let file_stem = path.file_stem().unwrap_or_default().to_string_lossy();

    let mut file = RuleFile::default();
    for document in documents {
        let namespace = document.namespace.unwrap_or_else(|| file_stem.to_string());
        for group in document.groups {
            file.groups.push(NamespacedGroup { namespace: namespace.clone(), group });
        }
        file.namespaces.push(namespace);
    }
    Ok(file)
}
