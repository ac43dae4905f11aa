//! Reproducible tar archives, with fixed owners, modification times and file order.

use std::collections::BTreeSet;
use std::io::Write as _;

use anyhow::Result;

/// A file to add to an archive.
#[derive(Clone)]
pub(super) struct File {
    /// The path, without a leading slash.
    pub path: String,
    pub bytes: Vec<u8>,
    mode: u32,
}

impl File {
    pub(super) fn regular(path: &str, bytes: Vec<u8>) -> Self {
        Self { path: path.to_owned(), bytes, mode: 0o644 }
    }

    pub(super) fn executable(path: &str, bytes: Vec<u8>) -> Self {
        Self { path: path.to_owned(), bytes, mode: 0o755 }
    }

    /// Returns a copy of the file under `dir`.
    pub(super) fn with_prefix(&self, dir: &str) -> Self {
        Self { path: format!("{dir}/{}", self.path), ..self.clone() }
    }
}

/// Returns a gzipped tar archive of `files` and their parent directories.
pub(super) fn archive(files: &[File]) -> Result<Vec<u8>> {
    let mut sorted: Vec<&File> = files.iter().collect();
    sorted.sort_by(|a, b| a.path.cmp(&b.path));
    let dirs: BTreeSet<&str> =
        files.iter().flat_map(|file| file.path.match_indices('/').map(|(at, _)| &file.path[..at])).collect();
    let mut archive = tar::Builder::new(Vec::new());
    for dir in dirs {
        let mut header = header(0o755, 0);
        header.set_entry_type(tar::EntryType::Directory);
        archive.append_data(&mut header, format!("./{dir}/"), std::io::empty())?;
    }
    for file in sorted {
        let mut header = header(file.mode, file.bytes.len() as u64);
        archive.append_data(&mut header, format!("./{}", file.path), &file.bytes[..])?;
    }
    gzip(&archive.into_inner()?)
}

fn header(mode: u32, size: u64) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_mode(mode);
    header.set_size(size);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header
}

/// Compresses bytes as `gzip -9n` does.
pub(super) fn gzip(bytes: &[u8]) -> Result<Vec<u8>> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    encoder.write_all(bytes)?;
    Ok(encoder.finish()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_is_deterministic() {
        let a = File::regular("x/y/a", b"1".to_vec());
        let b = File::executable("x/b", b"2".to_vec());
        let bytes = archive(&[a.clone(), b.clone()]).unwrap();
        assert_eq!(bytes, archive(&[b, a]).unwrap());
        let mut reader = tar::Archive::new(flate2::read::GzDecoder::new(&bytes[..]));
        let entries = reader.entries().unwrap().map(|entry| {
            let entry = entry.unwrap();
            let mode = entry.header().mode().unwrap();
            (entry.path().unwrap().display().to_string(), mode)
        });
        let expected = [("x/", 0o755), ("x/y/", 0o755), ("x/b", 0o755), ("x/y/a", 0o644)];
        let entries: Vec<_> =
            entries.map(|(path, mode)| (path.trim_start_matches("./").to_owned(), mode)).collect();
        assert_eq!(entries, expected.map(|(path, mode)| (path.to_owned(), mode)));
    }
}
