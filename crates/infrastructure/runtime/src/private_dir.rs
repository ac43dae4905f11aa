//! Temporary directories that other users cannot read, and that a later process can take over.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// Whoever locks this file holds the directory.
const LOCK_FILE: &str = "lock";
/// The name of the lock file until it is locked. On a file system without locks, it keeps this name while it is held.
const PENDING_LOCK_FILE: &str = "lock.pending";

/// A directory of mode 0700 that one process holds. Dropping it leaves the directory for [`PrivateDir::claim`], as
/// the death of the process does. All methods block.
#[derive(Debug)]
pub struct PrivateDir {
    path: PathBuf,
    _lock: File,
}

impl PrivateDir {
    /// Creates a directory in `parent` whose name is `prefix` and a random number.
    ///
    /// # Errors
    /// Fails if `parent` is not writable.
    pub fn create(parent: &Path, prefix: &str) -> io::Result<Self> {
        let parent = std::path::absolute(parent)?;
        crate::create_dir_durably(&parent)?;
        let path = parent.join(format!("{prefix}{:016x}", crate::random()));
        DirBuilder::new().mode(0o700).create(&path)?;

        let pending = path.join(PENDING_LOCK_FILE);
        let lock = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&pending)?;
        if lock.try_lock().is_ok() {
            fs::rename(pending, path.join(LOCK_FILE))?;
        }
        Ok(Self { path, _lock: lock })
    }

    /// Returns this user's directories in `parent` whose names start with `prefix`, least recently changed first.
    pub fn list(parent: &Path, prefix: &str) -> Vec<PathBuf> {
        let user = rustix::process::geteuid().as_raw();
        let mut found = Vec::new();
        for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
            // `DirEntry::metadata` does not follow links, which another user could plant.
            if entry.file_name().to_string_lossy().starts_with(prefix)
                && let Ok(metadata) = entry.metadata()
                && metadata.is_dir()
                && metadata.uid() == user
            {
                found.push((metadata.modified().ok(), entry.path()));
            }
        }

        found.sort();
        found.into_iter().map(|(_, path)| path).collect()
    }

    /// Takes over the directory at `path`.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if a process holds it, and [`io::ErrorKind::NotFound`] if nothing proves that it is free.
    pub fn claim(path: &Path) -> io::Result<Self> {
        let lock = OpenOptions::new().write(true).open(path.join(LOCK_FILE))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(_)) => fs::rename(path.join(LOCK_FILE), path.join(PENDING_LOCK_FILE))?,
        }
        Ok(Self { path: path.to_owned(), _lock: lock })
    }

    /// Deletes the directories of [`PrivateDir::list`] that nobody holds, as far as that is possible.
    pub fn remove_abandoned(parent: &Path, prefix: &str) {
        for path in Self::list(parent, prefix) {
            let _ = Self::claim(&path).and_then(Self::remove);
        }
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Deletes the directory with its contents.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn remove(self) -> io::Result<()> {
        let path = self.path.clone();
        // NFS cannot delete a directory with an open file.
        drop(self);
        match fs::remove_dir_all(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}

impl Drop for PrivateDir {
    fn drop(&mut self) {
        let _ = fs::rename(self.path.join(PENDING_LOCK_FILE), self.path.join(LOCK_FILE));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_only_what_is_provably_abandoned() {
        let parent = tempfile::tempdir().unwrap();
        let held = PrivateDir::create(parent.path(), "a-").unwrap();
        let [abandoned, unrelated, linked] = ["a-1", "a-notes", "b-1"].map(|name| parent.path().join(name));
        for dir in [&abandoned, &unrelated, &linked] {
            fs::create_dir(dir).unwrap();
        }
        for dir in [&abandoned, &linked] {
            fs::write(dir.join(LOCK_FILE), "").unwrap();
        }
        std::os::unix::fs::symlink(&linked, parent.path().join("a-link")).unwrap();

        PrivateDir::remove_abandoned(parent.path(), "a-");
        assert_eq!([&abandoned, &unrelated, &linked].map(|dir| dir.exists()), [false, true, true]);
        assert_eq!(held.path().metadata().unwrap().mode() & 0o777, 0o700);
    }
}
