//! Lists the files of a directory that a target does not track, as candidates for a search.

use std::cell::OnceCell;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::DirEntryExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustc_hash::FxHashMap;

use super::content::stat_file;
use super::dir_cache::{is_settled, mtime};
use super::glob::or_current_dir;
use super::identity::Stat;
use super::table::{Table, Term};

/// A directory with more entries is *crowded*. If each of its files were to visit all others when they are
/// rotated together, the job would stall for minutes.
pub(super) const MAX_UNCROWDED_ENTRIES: usize = 1_000;

/// Directory listings that are valid for one poll, so that many files in one directory share a listing.
/// The key is the hash of the target and the directory.
#[derive(Default)]
pub(super) struct Siblings(FxHashMap<(u64, PathBuf), Listing>);

struct Listing {
    /// Sorted by name.
    siblings: Vec<Sibling>,
    /// The directory's mtime before it was listed, which validates the listing. `None` if the directory is
    /// cheap to list again (not crowded), or if the mtime was too recent to reveal a further change.
    modified: Option<SystemTime>,
}

pub(super) struct Sibling {
    pub(super) path: PathBuf,
    stat: OnceCell<Option<Stat>>,
}

impl Sibling {
    pub(super) fn stat(&self) -> Option<Stat> {
        *self.stat.get_or_init(|| stat_file(&self.path))
    }

    pub(super) fn to_found_file(&self) -> Option<FoundFile> {
        self.stat().map(|stat| FoundFile { path: self.path.clone(), stat })
    }

    fn name(&self) -> &[u8] {
        self.path.file_name().unwrap_or_default().as_encoded_bytes()
    }
}

/// A regular file on disk.
pub(super) struct FoundFile {
    pub(super) path: PathBuf,
    pub(super) stat: Stat,
}

impl FoundFile {
    pub(super) fn at(path: PathBuf) -> Option<Self> {
        stat_file(&path).map(|stat| Self { path, stat })
    }
}

impl Siblings {
    /// Returns the untracked entries next to `path` whose names start with `prefix`.
    pub(super) fn list(&mut self, table: &Table, target: u64, path: &Path, prefix: &OsStr) -> &[Sibling] {
        let Some(dir) = path.parent() else { return &[] };
        let listing =
            self.0.entry((target, dir.to_owned())).or_insert_with(|| Listing::read(table, target, dir));

        let siblings = &listing.siblings;
        let prefix = prefix.as_encoded_bytes();
        let rest = &siblings[siblings.partition_point(|sibling| sibling.name() < prefix)..];
        &rest[..rest.partition_point(|sibling| sibling.name().starts_with(prefix))]
    }

    /// Discards the listing of the directory that contains `path`, unless that is crowded and unchanged.
    pub(super) fn invalidate(&mut self, target: u64, path: &Path) {
        let dir = path.parent().unwrap_or(path);
        let key = (target, dir.to_owned());
        let listed = self.0.get(&key).and_then(|listing| listing.modified);
        if listed.is_none() || listed != dir_modified(dir) {
            self.0.remove(&key);
        }
    }
}

impl Listing {
    fn read(table: &Table, target: u64, dir: &Path) -> Self {
        let modified = dir_modified(dir).filter(|time| is_settled(*time));

        let mut siblings = vec![];
        let mut entries = 0;
        for entry in fs::read_dir(or_current_dir(dir)).into_iter().flatten().flatten() {
            entries += 1;
            let path = dir.join(entry.file_name());
            let is_tracked = table
                .find(target, Term::Location(&path))
                .any(|file| file.is_admitted() && file.stat().id.inode() == entry.ino());
            if !is_tracked {
                siblings.push(Sibling { path, stat: OnceCell::new() });
            }
        }
        siblings.sort_by(|a, b| a.name().cmp(b.name()));

        let is_crowded = entries > MAX_UNCROWDED_ENTRIES;
        Self { siblings, modified: if is_crowded { modified } else { None } }
    }
}

fn dir_modified(dir: &Path) -> Option<SystemTime> {
    mtime(or_current_dir(dir))
}
