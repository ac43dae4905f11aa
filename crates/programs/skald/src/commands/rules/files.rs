//! Loads rule files.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use skald_ruler::rules::{RuleDocument, RuleGroup, parse_documents};

/// A parsed rule file.
pub(super) struct SourceFile {
    pub(super) path: PathBuf,
    /// The YAML documents in the file, or the parse error.
    pub(super) documents: Result<Vec<RuleDocument>>,
}

impl SourceFile {
    /// Reads and parses a file.
    ///
    /// # Errors
    /// Fails if the file cannot be read. Parse errors are stored in `documents` instead.
    pub(super) fn read(path: &Path) -> Result<Self> {
        let text =
            std::fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))?;
        Ok(Self { path: path.to_owned(), documents: parse_documents(&text) })
    }

    /// Returns the document's namespace, which defaults to the file name without its extension.
    pub(super) fn namespace(&self, document: &RuleDocument) -> String {
        match &document.namespace {
            Some(namespace) => namespace.clone(),
            None => self.path.file_stem().unwrap_or_default().to_string_lossy().into_owned(),
        }
    }
}

/// A rule group, and the namespace that it has on a server.
pub(super) struct NamespacedGroup {
    pub(super) namespace: String,
    pub(super) group: RuleGroup,
}

/// Like [`read_namespaced_groups`], without the namespaces.
pub(super) fn read_groups(paths: &[PathBuf]) -> Result<Vec<RuleGroup>> {
    Ok(read_namespaced_groups(paths)?.into_iter().map(|namespaced| namespaced.group).collect())
}

/// Returns all rule groups in `paths`, each with its namespace.
///
/// # Errors
/// Fails if a file cannot be read or parsed.
pub(super) fn read_namespaced_groups(paths: &[PathBuf]) -> Result<Vec<NamespacedGroup>> {
    let mut groups = vec![];
    for path in paths {
        let file = SourceFile::read(path)?;
        let documents =
            file.documents.as_ref().map_err(|error| anyhow::anyhow!("{}: {error}", path.display()))?;

        for document in documents {
            for group in &document.groups {
                groups.push(NamespacedGroup { namespace: file.namespace(document), group: group.clone() });
            }
        }
    }
    Ok(groups)
}
