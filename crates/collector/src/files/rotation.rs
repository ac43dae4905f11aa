//! Log rotation: finds and identifies the files that were rotated away from a path.
//!
//! A rotated file's name is the original name plus a suffix, such as `app.log.1`, `app.log-20240101` or
//! `0.log.20240101-120000`, optionally followed by a compression extension.

use std::cmp::Reverse;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::content::{Compression, Content, DecompressingReader};
use super::dir_cache::DirCache;
use super::record::{FileId, Fingerprint, MAX_FINGERPRINT_BYTES};

/// A rotated file found on disk.
#[derive(Clone, Debug)]
pub(crate) struct RotatedFile {
    pub(crate) path: PathBuf,
    pub(crate) id: FileId,
    pub(crate) compression: Option<Compression>,
    pub(crate) modified: SystemTime,
}

/// Identifies a rotated file, even after it is renamed again or compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileIdentity {
    pub(crate) id: FileId,
    #[serde(rename = "head")]
    pub(crate) fingerprint: Fingerprint,
    pub(crate) modified: SystemTime,
}

/// Returns the rotated files of `path`, oldest first.
pub(crate) fn list_rotated(path: &Path, dir_cache: &mut DirCache) -> Vec<RotatedFile> {
    // Container log paths are symlinks into the directory where the container runtime rotates the files.
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let (Some(dir), Some(name)) = (path.parent(), path.file_name().and_then(|name| name.to_str())) else {
        return vec![];
    };
    let entries = dir_cache.list(dir);
    let first = entries.partition_point(|(other, _)| other.as_os_str() < OsStr::new(name));
    let mut found = vec![];
    for (file_name, _) in &entries[first..] {
        let Some(suffix) = file_name.to_str().and_then(|file| file.strip_prefix(name)) else { break };
        let path = dir.join(file_name);
        let compression = Compression::from_extension(&path);
        // While the uncompressed original still exists, the compressed file is incomplete or a duplicate.
        let is_duplicate = compression.is_some() && path.with_extension("").exists();
        if !is_rotation_suffix(suffix) || is_duplicate {
            continue;
        }
        let Some(metadata) = fs::metadata(&path).ok().filter(fs::Metadata::is_file) else { continue };
        let (id, modified) = (FileId::from_metadata(&metadata), mtime(&metadata));
        found.push((sort_key(suffix), RotatedFile { path, id, compression, modified }));
    }
    found.sort_by(|a, b| a.0.cmp(&b.0));
    found.into_iter().map(|(_, rotated)| rotated).collect()
}

/// Returns the mtime, clamped to the Unix epoch because earlier times cannot be serialized.
pub(crate) fn mtime(metadata: &fs::Metadata) -> SystemTime {
    metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH).max(SystemTime::UNIX_EPOCH)
}

/// Like [`list_rotated`], but omits copies of `current` if `copytruncate` has not truncated it yet.
pub(crate) fn list_rotated_before(path: &Path, current: &File, dir_cache: &mut DirCache) -> Vec<RotatedFile> {
    let mut rotated = list_rotated(path, dir_cache);
    while rotated.pop_if(|file| file.is_copy_of(current)).is_some() {}
    rotated
}

/// Returns `true` for suffixes that rotation produces: a number, a date or `.old`. Others, as in
/// `app.log.lock`, belong to unrelated files.
fn is_rotation_suffix(suffix: &str) -> bool {
    let stem = strip_compression_extension(suffix);
    suffix.starts_with(['.', '-', '_'])
        && !suffix.ends_with(".tmp")
        && (stem == ".old" || stem.contains(|c: char| c.is_ascii_digit()))
}

fn strip_compression_extension(suffix: &str) -> &str {
    [".gz", ".bz2", ".zst"].iter().find_map(|extension| suffix.strip_suffix(extension)).unwrap_or(suffix)
}

/// Returns a key that sorts suffixes oldest first. Numbers of up to four digits sort in descending order; any
/// other suffix is treated as a date.
fn sort_key(suffix: &str) -> (Reverse<u32>, String) {
    let stem = strip_compression_extension(suffix);
    match stem[1..].parse::<u32>() {
        Ok(number) if stem.len() <= 5 => (Reverse(number), String::new()),
        _ => (Reverse(0), stem.to_owned()),
    }
}

/// Returns the index of the first file that was rotated after `last`, or 0 if `last` is `None`.
pub(crate) fn first_index_after(rotated: &[RotatedFile], last: Option<FileIdentity>) -> usize {
    let Some(last) = last else { return 0 };
    let same_file = |file: &RotatedFile| file.id == last.id && file.matches_fingerprint(last.fingerprint);
    let same_content = |file: &RotatedFile| file.has_content(last.fingerprint);
    let index = rotated.iter().rposition(same_file).or_else(|| rotated.iter().rposition(same_content));
    // Fall back to the mtime if `last` has been deleted.
    let is_newer = |file: &RotatedFile| file.modified > last.modified;
    index.map_or_else(|| rotated.iter().position(is_newer).unwrap_or(rotated.len()), |index| index + 1)
}

impl RotatedFile {
    /// Opens the file for reading, decompressing it if necessary.
    pub(crate) fn open(&self) -> io::Result<Content> {
        let file = File::open(&self.path)?;
        Ok(match self.compression {
            Some(compression) => Content::Compressed(DecompressingReader::open(file, compression)?),
            None => Content::Plain(file),
        })
    }

    /// Fingerprints the file and returns its identity.
    pub(crate) fn identity(&self) -> FileIdentity {
        let mut buffer = vec![0; MAX_FINGERPRINT_BYTES];
        // An unreadable file is identified by its inode and mtime only.
        let len = self.open().and_then(|mut content| content.read(0, &mut buffer)).unwrap_or(0);
        let fingerprint = Fingerprint::from_bytes(&buffer[..len]);
        FileIdentity { id: self.id, fingerprint, modified: self.modified }
    }

    /// Returns `true` if this is a copy of `current`, which `copytruncate` has not truncated yet. Compares
    /// the first and last KiB of the copy.
    pub(crate) fn is_copy_of(&self, current: &File) -> bool {
        if self.compression.is_some() {
            return false;
        }
        let compare = || -> io::Result<bool> {
            let copy = File::open(&self.path)?;
            let len = copy.metadata()?.len();
            let mut blocks = [[0; MAX_FINGERPRINT_BYTES]; 2];
            let size = len.min(MAX_FINGERPRINT_BYTES as u64);
            for start in [0, len - size] {
                let [copy_block, current_block] = &mut blocks;
                let (copy_block, current_block) =
                    (&mut copy_block[..size as usize], &mut current_block[..size as usize]);
                copy.read_exact_at(copy_block, start)?;
                current.read_exact_at(current_block, start)?;
                if copy_block != current_block {
                    return Ok(false);
                }
            }
            Ok(true)
        };
        compare().unwrap_or(false)
    }

    /// Returns `true` if the file's decompressed content starts with the fingerprinted bytes.
    pub(crate) fn matches_fingerprint(&self, fingerprint: Fingerprint) -> bool {
        let Ok(file) = File::open(&self.path) else { return false };
        let Some(compression) = self.compression else { return fingerprint.matches(&file) };
        let Ok(mut reader) = DecompressingReader::open(file, compression) else { return false };
        let Ok(bytes) = reader.fill(0, fingerprint.bytes) else { return false };
        bytes.get(..fingerprint.bytes).is_some_and(|prefix| Fingerprint::from_bytes(prefix) == fingerprint)
    }

    /// Like [`Self::matches_fingerprint`], but an empty fingerprint matches nothing.
    pub(crate) fn has_content(&self, fingerprint: Fingerprint) -> bool {
        fingerprint.bytes > 0 && self.matches_fingerprint(fingerprint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sorts_rotated_files_by_age() {
        let dir = tempfile::tempdir().unwrap();
        let order = |names: &[&str]| -> Vec<String> {
            names.iter().for_each(|name| fs::write(dir.path().join(name), "").unwrap());
            let found = list_rotated(&dir.path().join(names[0]), &mut DirCache::default());
            found.iter().map(|file| file.path.file_name().unwrap().to_str().unwrap().to_owned()).collect()
        };
        let numbered = ["a.log", "a.log.1", "a.log.10.gz", "a.log.2", "b.log.3"];
        assert_eq!(order(&numbered), ["a.log.10.gz", "a.log.2", "a.log.1"]);
        let kubelet = ["0.log", "0.log.20240102-000000", "0.log.20240101-000000.gz", "0.logs"];
        assert_eq!(order(&kubelet), ["0.log.20240101-000000.gz", "0.log.20240102-000000"]);
    }
}
