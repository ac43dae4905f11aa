//! Selects the documents of a release, so that an installation has the documentation of its own version.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use skald_harness::workspace;

use super::files::File;
use super::read_source;
use crate::tidy::links::relative_links;

const ROOTS: [&str; 4] = ["docs", "README.md", "CHANGELOG.md", "LICENSE"];

/// Returns the documentation and every file that it links to, directly or indirectly. The files keep their
/// paths from the repository, so the links work unchanged.
pub(super) fn collect() -> Result<Vec<File>> {
    let mut files = BTreeMap::new();
    let mut pending = Vec::from(ROOTS.map(PathBuf::from));
    while !pending.is_empty() {
        // Git resolves `..`, expands directories, and leaves out untracked files.
        let mut git = Command::new("git");
        git.current_dir(workspace::root()).args(["ls-files", "--"]).args(std::mem::take(&mut pending));

        for name in workspace::output(&mut git)?.lines() {
            if files.contains_key(name) {
                continue;
            }
            let file = File::regular(name, read_source(name)?);
            pending.extend(linked_paths(&file));
            files.insert(name.to_owned(), file);
        }
    }
    Ok(files.into_values().collect())
}

/// Returns the files and directories that a Markdown file links to, relative to the repository root.
fn linked_paths(file: &File) -> Vec<PathBuf> {
    let path = Path::new(&file.path);
    if path.extension().is_none_or(|extension| extension != "md") {
        return Vec::new();
    }

    let text = String::from_utf8_lossy(&file.bytes);
    relative_links(&text)
        .filter_map(|link| link.split('#').next())
        .filter(|target| !target.is_empty())
        .map(|target| path.with_file_name(target))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dist::files::archive;

    #[test]
    #[ignore = "needs Git and a checkout"]
    fn packaged_documents_have_no_dead_links() {
        let files = collect().unwrap();
        let bytes = archive(&files).unwrap();
        let dir = tempfile::tempdir().unwrap();
        tar::Archive::new(flate2::read::GzDecoder::new(&bytes[..])).unpack(dir.path()).unwrap();

        for target in files.iter().flat_map(linked_paths) {
            assert!(dir.path().join(&target).exists(), "{} is not packaged", target.display());
        }
        assert!(dir.path().join("deploy/agents/alloy.yaml").exists(), "links were not followed");
        assert!(!dir.path().join("crates").exists(), "a link adds source code to the release");
    }
}
