//! Cache of directory listings, validated by mtime, so that globs do not relist unchanged directories.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{self, FileType};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// File system timestamps are coarse: two changes within this interval may result in the same mtime.
const MTIME_GRANULARITY: Duration = Duration::from_secs(2);

/// Cached listings of the directories that scans have visited.
///
/// A *round* is one pass over the files, such as a scan. A listing is validated at most once per round.
#[derive(Default)]
pub(crate) struct DirCache {
    listings: HashMap<PathBuf, Listing>,
    round: u64,
    /// Symlinks found in this round whose targets do not exist yet.
    dangling_links: Vec<PathBuf>,
    /// The paths that a pattern led to in this round, but that could not be read.
    unreadable: Vec<(PathBuf, ErrorKind)>,
}

struct Listing {
    /// The directory's mtime, or `None` if it was so recent that a later change might not alter it.
    modified: Option<SystemTime>,
    /// Sorted by name.
    entries: Arc<Vec<DirEntry>>,
    error: Option<ErrorKind>,
    /// The round in which the listing was last used.
    round: u64,
}

pub(super) struct DirEntry {
    pub(super) name: OsString,
    pub(super) file_type: FileType,
}

impl DirCache {
    /// Starts a new round and evicts the listings that the previous round did not use.
    pub(crate) fn start_round(&mut self) {
        let round = self.round;
        self.listings.retain(|_, listing| listing.round == round);
        self.round += 1;
        self.dangling_links.clear();
        self.unreadable.clear();
    }

    /// Records that `path` may hide matching files, unless `error` only says that there are none.
    pub(super) fn add_unreadable(&mut self, path: &Path, error: ErrorKind) {
        if !matches!(error, ErrorKind::NotFound | ErrorKind::NotADirectory) {
            self.unreadable.push((path.to_owned(), error));
        }
    }

    pub(super) fn unreadable(&self) -> &[(PathBuf, ErrorKind)] {
        &self.unreadable
    }

    /// Like [`DirCache::list`], for a directory whose files are missed if it cannot be listed.
    pub(super) fn search(&mut self, path: &Path) -> Arc<Vec<DirEntry>> {
        let entries = self.list(path);
        if let Some(error) = self.listings.get(path).and_then(|listing| listing.error) {
            self.add_unreadable(path, error);
        }
        entries
    }

    /// Records a dangling symlink to poll, because its directory does not change when the target appears.
    pub(super) fn add_dangling_link(&mut self, link: PathBuf) {
        self.dangling_links.push(link);
    }

    /// Returns the dangling symlinks found in this round.
    pub(super) fn dangling_links(&self) -> &[PathBuf] {
        &self.dangling_links
    }

    /// Returns the directories visited in this round.
    pub(crate) fn visited_dirs(&self) -> impl Iterator<Item = &Path> {
        let visited = self.listings.iter().filter(|(_, listing)| listing.round == self.round);
        visited.map(|(path, _)| path.as_path())
    }

    /// Returns `true` if the directory has definitely not changed since it was listed.
    pub(super) fn is_unchanged(&self, path: &Path) -> bool {
        let cached_mtime = self.listings.get(path).and_then(|listing| listing.modified);
        cached_mtime.is_some() && mtime(path) == cached_mtime
    }

    /// Returns the entries of a directory, sorted by name. A missing or unreadable directory has none.
    pub(super) fn list(&mut self, path: &Path) -> Arc<Vec<DirEntry>> {
        let modified = mtime(path);
        if let Some(listing) = self.listings.get_mut(path)
            && (listing.round == self.round || modified.is_some() && listing.modified == modified)
        {
            listing.round = self.round;
            return listing.entries.clone();
        }

        let entries = read_sorted(path);
        let error = entries.as_ref().err().map(io::Error::kind);
        let entries = Arc::new(entries.unwrap_or_default());
        let listing = Listing {
            // Granting access does not change the mtime.
            modified: modified.filter(|time| error.is_none() && is_settled(*time)),
            error,
            entries: entries.clone(),
            round: self.round,
        };
        self.listings.insert(path.to_owned(), listing);
        entries
    }
}

fn read_sorted(dir: &Path) -> io::Result<Vec<DirEntry>> {
    let mut entries = vec![];
    // With the dot, this also fails for a directory that may be listed, but not entered.
    for entry in fs::read_dir(dir.join("."))?.flatten() {
        if let Ok(file_type) = entry.file_type() {
            entries.push(DirEntry { name: entry.file_name(), file_type });
        }
    }
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(entries)
}

pub(super) fn mtime(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|metadata| metadata.modified()).ok()
}

/// Returns `true` if an mtime is so old that any further change alters it.
#[expect(clippy::disallowed_methods, reason = "compared with file system timestamps")]
pub(super) fn is_settled(modified: SystemTime) -> bool {
    SystemTime::now().duration_since(modified).is_ok_and(|age| age > MTIME_GRANULARITY)
}
