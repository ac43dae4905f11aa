//! Expands the command-line paths into the files to read.
//!
//! A path that the user names is read. A file that a directory yields may be [withheld](super::withheld).

use std::collections::{BTreeMap, HashSet};
use std::fmt::Display;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::withheld::Withheld;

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
    /// Messages that say what was withheld.
    pub(crate) withheld: Vec<String>,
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
/// Each file is listed once. Symbolic links and special files are read only if they are in `paths`.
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
    walker.finish()
}

#[derive(Default)]
struct Walker {
    listing: Listing,
    /// The device and inode numbers of the files and directories seen so far.
    visited: HashSet<(u64, u64)>,
    /// The paths that remain to be visited. The next one is last.
    stack: Vec<PathBuf>,
    withheld: BTreeMap<Withheld, Vec<PathBuf>>,
}

impl Walker {
    fn walk(&mut self, root: &Path) {
        self.stack.push(root.to_owned());
        while let Some(path) = self.stack.pop() {
            if path != root
                && let Some(reason) = Withheld::from_path(&path)
            {
                self.withheld.entry(reason).or_default().push(path);
                continue;
            }

            match fs::metadata(&path) {
                Ok(metadata) => self.visit(path, &metadata, root),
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
            Ok(children) => self.stack.extend(children.into_iter().rev()),
            Err(error) => self.listing.skip_unreadable(directory, &error),
        }
    }

    /// Says in one line for each reason what was withheld, and was not read under another name.
    fn finish(mut self) -> Listing {
        for (reason, mut paths) in self.withheld {
            paths.retain(|path| {
                !path.metadata().is_ok_and(|file| self.visited.contains(&(file.dev(), file.ino())))
            });
            let Some(first) = paths.first() else { continue };

            let others =
                if paths.len() > 1 { format!(" and {} more", paths.len() - 1) } else { String::new() };
            let message = format!(
                "skipping {}{others}: {}; to read such a path, name it",
                first.display(),
                reason.description()
            );
            self.listing.withheld.push(message);
        }
        self.listing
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
        assert_eq!(listing.files, ["b/1", "b/2", "c"].map(path));
        assert_eq!((listing.total_bytes, listing.skipped.len()), (Some(3), 1));
        assert!(listing.skipped.iter().all(|problem| !problem.is_loss), "{listing:?}");
        assert!(
            matches!(&listing.withheld[..], [links] if links.contains("dangling and 2 more")),
            "{listing:?}"
        );
    }

    #[test]
    fn withholds_secrets_unless_they_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let key = "-----BEGIN OPENSSH PRIVATE KEY-----\n";
        let log = format!("loaded\n{key}");
        fs::create_dir(path(".git")).unwrap();
        let secrets = [
            (".env", ""),
            (".git/config", ""),
            ("id", key),
            ("prod.env", ""),
            ("sa", r#"{"private_key": "k"}"#),
        ];
        for (name, content) in secrets.into_iter().chain([("train.log", log.as_str())]) {
            fs::write(path(name), content).unwrap();
        }
        symlink(".env", path("latest.log")).unwrap();

        let listing = list(&[path("")]);
        assert_eq!((listing.files, listing.withheld.len()), (vec![path("train.log")], 3));

        let listing = list(&["", "latest.log", ".git", "id", "prod.env", "sa"].map(path));
        assert_eq!(
            listing.files,
            ["train.log", "latest.log", ".git/config", "id", "prod.env", "sa"].map(path)
        );
        assert!(listing.withheld.is_empty(), "{listing:?}");
    }
}
