//! Expands the command-line paths into the files to read.

use std::collections::{HashSet, VecDeque};
use std::fmt::Display;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The path that stands for standard input.
pub(crate) const STDIN: &str = "-";

/// The result of a walk.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    /// In reading order.
    pub(crate) files: Vec<PathBuf>,
    /// The combined size of `files`, if all are regular files.
    pub(crate) total_bytes: Option<u64>,
    pub(crate) skipped: Vec<Problem>,
}

/// Something to tell the user about an input.
#[derive(Debug)]
pub(crate) struct Problem {
    pub(crate) message: String,
    /// Whether the input has data that was not pushed.
    pub(crate) is_loss: bool,
}

/// Lists `paths` in order, and the contents of each directory recursively and sorted by name.
///
/// Each file is listed once. Symbolic links within a directory are followed last, so that a file is listed
/// under its own name rather than as `latest.log`. Special files are read only if they are in `paths`.
pub(crate) fn list(paths: &[PathBuf]) -> Listing {
    let mut walker =
        Walker { listing: Listing { total_bytes: Some(0), ..Listing::default() }, ..Walker::default() };
    for root in paths {
        if root == Path::new(STDIN) {
            walker.listing.add_special(root.clone());
        } else {
            walker.walk(root);
        }
    }
    walker.listing
}

#[derive(Default)]
struct Walker {
    listing: Listing,
    /// The device and inode numbers of the files and directories seen so far.
    visited: HashSet<(u64, u64)>,
    /// The paths that remain to be visited. The next one is last.
    stack: Vec<PathBuf>,
    /// Symbolic links, which are followed once the stack is empty.
    links: VecDeque<PathBuf>,
}

impl Walker {
    fn walk(&mut self, root: &Path) {
        self.stack.push(root.to_owned());
        while let Some(path) = self.stack.pop().or_else(|| self.links.pop_front()) {
            match fs::metadata(&path) {
                Ok(metadata) => self.visit(path, &metadata, root),
                Err(error) if is_broken_link(&path, &error) => self.listing.skip(&path, error),
                Err(error) => self.listing.skip_unreadable(&path, &error),
            }
        }
    }

    fn visit(&mut self, path: PathBuf, metadata: &fs::Metadata, root: &Path) {
        if !self.visited.insert((metadata.dev(), metadata.ino())) {
            self.listing.skip(&path, "already read under another path");
        } else if metadata.is_dir() {
            self.enter(&path);
        } else if metadata.is_file() {
            self.listing.add_file(path, metadata.len());
        } else if path == root {
            self.listing.add_special(path);
        } else {
            self.listing.skip(&path, "not a regular file");
        }
    }

    fn enter(&mut self, directory: &Path) {
        match sorted_children(directory) {
            Ok(children) => {
                let (linked, own): (Vec<_>, Vec<_>) =
                    children.into_iter().partition(|path| path.is_symlink());
                self.links.extend(linked);
                self.stack.extend(own.into_iter().rev());
            }
            Err(error) => self.listing.skip_unreadable(directory, &error),
        }
    }
}

impl Listing {
    fn add_file(&mut self, path: PathBuf, bytes: u64) {
        self.files.push(path);
        self.total_bytes = self.total_bytes.map(|total| total.saturating_add(bytes));
    }

    /// Adds an input of unknown size.
    fn add_special(&mut self, path: PathBuf) {
        self.files.push(path);
        self.total_bytes = None;
    }

    /// Skips a path that has no data of its own.
    fn skip(&mut self, path: &Path, reason: impl Display) {
        let message = format!("skipping {}: {reason}", path.display());
        self.skipped.push(Problem { message, is_loss: false });
    }

    fn skip_unreadable(&mut self, path: &Path, error: &io::Error) {
        let message = format!("skipping {}: {error}", path.display());
        self.skipped.push(Problem { message, is_loss: true });
    }
}

fn is_broken_link(path: &Path, error: &io::Error) -> bool {
    path.is_symlink() && error.kind() != io::ErrorKind::PermissionDenied
}

fn sorted_children(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut children =
        fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    children.sort();
    Ok(children)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn lists_each_regular_file_once_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let outside = tempfile::NamedTempFile::new().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::create_dir(path("b")).unwrap();
        for name in ["c", "b/2", "b/1"] {
            fs::write(path(name), "x").unwrap();
        }
        for (target, link) in [("c", "a"), ("..", "b/loop"), ("self", "self"), ("missing", "dangling")] {
            symlink(target, path(link)).unwrap();
        }
        symlink(outside.path(), path("outside")).unwrap();
        UnixListener::bind(path("socket")).unwrap();
        let listing = list(&[dir.path().to_owned()]);
        assert_eq!(listing.files, ["b/1", "b/2", "c", "outside"].map(path));
        assert_eq!((listing.total_bytes, listing.skipped.len()), (Some(3), 5));
        assert!(listing.skipped.iter().all(|problem| !problem.is_loss), "{listing:?}");
    }
}
