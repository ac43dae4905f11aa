//! Expands the command-line paths into the files to read.

use std::collections::{HashSet, VecDeque};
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
    let mut listing = Listing { total_bytes: Some(0), ..Listing::default() };
    let mut visited = HashSet::new();
    for root in paths {
        if root == Path::new(STDIN) {
            listing.add(root.clone(), None);
            continue;
        }
        let mut stack = vec![root.clone()];
        let mut links = VecDeque::new();
        while let Some(path) = stack.pop().or_else(|| links.pop_front()) {
            let metadata = match fs::metadata(&path) {
                Ok(metadata) => metadata,
                Err(error) => {
                    let is_broken_link = path.is_symlink() && error.kind() != io::ErrorKind::PermissionDenied;
                    listing.skip(&path, &error, !is_broken_link);
                    continue;
                }
            };
            if !visited.insert((metadata.dev(), metadata.ino())) {
                listing.skip(&path, &"already read under another path", false);
            } else if metadata.is_dir() {
                match sorted_children(&path) {
                    Ok(children) => {
                        let (linked, own): (Vec<_>, Vec<_>) =
                            children.into_iter().partition(|path| path.is_symlink());
                        links.extend(linked);
                        stack.extend(own.into_iter().rev());
                    }
                    Err(error) => listing.skip(&path, &error, true),
                }
            } else if metadata.is_file() || path == *root {
                listing.add(path, metadata.is_file().then_some(metadata.len()));
            } else {
                listing.skip(&path, &"not a regular file", false);
            }
        }
    }
    listing
}

impl Listing {
    fn add(&mut self, path: PathBuf, bytes: Option<u64>) {
        self.files.push(path);
        self.total_bytes = self.total_bytes.zip(bytes).map(|(total, bytes)| total.saturating_add(bytes));
    }

    fn skip(&mut self, path: &Path, reason: &dyn std::fmt::Display, is_loss: bool) {
        self.skipped.push(Problem { message: format!("skipping {}: {reason}", path.display()), is_loss });
    }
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
