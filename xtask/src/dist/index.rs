//! The release index, which lists the files of each version with their checksums.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

const INDEX: &str = "releases.json";
/// The checksum file, in the format of `sha256sum --check`.
pub(crate) const CHECKSUMS: &str = "SHA256SUMS";

#[derive(Deserialize, Serialize)]
pub(super) struct Release {
    version: String,
    files: Vec<ReleasedFile>,
}

#[derive(Deserialize, Serialize)]
struct ReleasedFile {
    name: String,
    bytes: u64,
    sha256: String,
}

impl Release {
    /// Reads `paths` and records their sizes and checksums.
    pub(super) fn from_files(version: &str, paths: &[PathBuf]) -> Result<Self> {
        let files = paths.iter().map(|path| ReleasedFile::read(path)).collect::<Result<_>>()?;
        Ok(Self { version: version.to_owned(), files })
    }
}

impl ReleasedFile {
    fn read(path: &Path) -> Result<Self> {
        let bytes = std::fs::read(path).with_context(|| format!("failed to read {}", path.display()))?;
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let sha256 = hex::encode(Sha256::digest(&bytes));
        Ok(Self { name, bytes: bytes.len() as u64, sha256 })
    }
}

/// Prepends `release` to the index in `dir`, replacing any release with the same version, and rewrites the
/// checksum file for all releases.
pub(super) fn write(dir: &Path, release: Release) -> Result<()> {
    let path = dir.join(INDEX);
    let mut releases: Vec<Release> = match std::fs::read(&path) {
        Ok(text) => {
            serde_json::from_slice(&text).with_context(|| format!("failed to parse {}", path.display()))?
        }
        Err(_) => vec![],
    };
    releases.retain(|existing| existing.version != release.version);
    releases.insert(0, release);

    let files = releases.iter().flat_map(|release| &release.files);
    let sums: String = files.map(|file| format!("{}  {}\n", file.sha256, file.name)).collect();
    std::fs::write(dir.join(CHECKSUMS), sums)?;
    std::fs::write(&path, serde_json::to_string_pretty(&releases)? + "\n")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_same_version_and_lists_newest_first() {
        let dir = tempfile::tempdir().unwrap();
        let release = |version: &str, text: &str| {
            let path = dir.path().join(format!("{version}.deb"));
            std::fs::write(&path, text).unwrap();
            Release::from_files(version, &[path]).unwrap()
        };
        write(dir.path(), release("1", "x")).unwrap();
        write(dir.path(), release("2", "x")).unwrap();
        write(dir.path(), release("1", "abc")).unwrap();
        let text = std::fs::read(dir.path().join(INDEX)).unwrap();
        let releases: Vec<Release> = serde_json::from_slice(&text).unwrap();
        assert_eq!(releases.iter().map(|r| &*r.version).collect::<Vec<_>>(), ["1", "2"]);
        let sums = std::fs::read_to_string(dir.path().join(CHECKSUMS)).unwrap();
        let abc = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad  1.deb\n";
        assert!(sums.starts_with(abc), "{sums}");
    }
}
