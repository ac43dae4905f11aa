//! Decides who else can read the data directory.
//!
//! Skald creates its directories private to the user. This module covers a data directory that exists already. If it has
//! the mode that every new directory gets, nobody has chosen to share it, and Skald's directories in it become private. If
//! somebody has chosen a mode, a group or a volume, the tables are shared in the same way, and only the rest is private.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::Mode;
use rustix::process::{getegid, geteuid, umask};
use skald_runtime::is_group_directory;
use skald_server_config::{Config, Storage};

const PRIVATE: u32 = 0o700;
const OTHERS: u32 = 0o007;
const STICKY: u32 = 0o1000;

/// The directories of a server.
pub(crate) struct DataDir {
    root: PathBuf,
    /// The write-ahead logs and the cache, which no other program reads.
    internal: [PathBuf; 3],
    /// The directory of a filesystem store, without its prefix.
    tables: Option<PathBuf>,
    /// The directories of the filesystem stores: the tables and the archive.
    stores: Vec<PathBuf>,
    /// The mode of a directory for which nobody has chosen one.
    default_mode: u32,
}

impl DataDir {
    /// Reads the umask by setting it, so no other thread may be creating files.
    pub(crate) fn new(config: &Config) -> Self {
        let mask = umask(Mode::RWXG | Mode::RWXO);
        umask(mask);

        let cache = &config.chunk_store_config.chunk_cache_config.disk_cache.directory;
        let stores = [Some(&config.common.storage), config.compactor.archive()].into_iter().flatten();
        Self {
            root: config.common.path_prefix.clone(),
            internal: [&config.ingester.wal.dir, &config.ruler.wal.dir, cache].map(Clone::clone),
            tables: directory(&config.common.storage),
            stores: stores.filter_map(directory).collect(),
            default_mode: u32::from(
                mask.complement().intersection(Mode::RWXU | Mode::RWXG | Mode::RWXO).bits() as u16,
            ),
        }
    }

    /// Sets the modes. Returns a warning if that fails, as on a file system that has none.
    pub(crate) fn protect(&self) -> Option<String> {
        let error = self.set_modes().err()?;
        Some(format!("failed to set who can read the data directory {}: {error}", self.root.display()))
    }

    /// Makes the directory of a new backup or export private, unless somebody has shared it.
    pub(crate) fn protect_copy(&self, copy: &Storage) -> io::Result<()> {
        directory(copy).map_or(Ok(()), |dir| self.close_new_store(&dir))
    }

    /// Closes a directory that somebody has just made for a store. One that has files may have readers.
    fn close_new_store(&self, dir: &Path) -> io::Result<()> {
        let is_root_shared = !self.is_open_by_default(&self.root) || is_volume(&self.root);
        let is_shared = is_volume(dir) || (dir.starts_with(&self.root) && is_root_shared);
        if !is_shared && self.is_open_by_default(dir) && dir.read_dir()?.next().is_none() {
            fs::set_permissions(dir, Permissions::from_mode(PRIVATE))?;
        }
        Ok(())
    }

    fn set_modes(&self) -> io::Result<()> {
        let own_tables = self.tables.as_ref().filter(|tables| **tables == self.root.join("tables"));
        let mut open: Vec<_> = self.internal.iter().collect();
        if self.is_open_by_default(&self.root) && !is_volume(&self.root) {
            open.extend(own_tables);
        } else if let Some(tables) = own_tables.filter(|tables| self.root.is_dir() && !tables.exists()) {
            DirBuilder::new().mode(self.shared_mode()?).create(tables)?;
        }
        open.retain(|dir| self.is_open_by_default(dir) && **dir != self.root);

        // The data directory may also be a home or a project directory, which is not Skald's to close.
        let has_only_open =
            |entries: fs::ReadDir| entries.flatten().all(|entry| open.contains(&&entry.path()));
        if own_tables.is_some_and(|tables| open.contains(&tables)) && has_only_open(self.root.read_dir()?) {
            open.push(&self.root);
        }
        self.stores.iter().filter(|dir| !open.contains(dir)).try_for_each(|dir| self.close_new_store(dir))?;
        open.into_iter().try_for_each(|dir| fs::set_permissions(dir, Permissions::from_mode(PRIVATE)))
    }

    /// Returns the mode of the tables in a data directory that somebody has set up.
    fn shared_mode(&self) -> io::Result<u32> {
        let mode = self.root.metadata()?.mode();
        Ok(if mode & STICKY != 0 {
            // Like `/tmp`, it belongs to everybody, and shares nothing.
            PRIVATE
        } else if is_volume(&self.root) {
            // Those who mount the volume can have any user ID.
            PRIVATE | mode & 0o777
        } else {
            PRIVATE | mode & 0o770
        })
    }

    /// Returns `true` if all users can enter `dir` only because nobody has chosen its mode or its group.
    fn is_open_by_default(&self, dir: &Path) -> bool {
        let Ok(metadata) = dir.metadata() else { return false };
        let is_own = metadata.uid() == geteuid().as_raw() && metadata.gid() == getegid().as_raw();
        let mode = metadata.mode() & 0o7777;
        is_own && mode & OTHERS != 0 && [0o755, self.default_mode].contains(&mode) && !is_group_directory(dir)
    }
}

/// Returns the directory of a filesystem store, without its prefix.
fn directory(storage: &Storage) -> Option<PathBuf> {
    Some(storage.store_config().filesystem?.directory)
}

/// Returns `true` if `dir` is a mount point, as the volume of a container is.
fn is_volume(dir: &Path) -> bool {
    let device = |dir: &Path| dir.metadata().map(|metadata| metadata.dev()).ok();
    device(dir) != device(&dir.join(".."))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Protects a data directory with `root_mode` and open `entries`. Returns the modes of it, `tables` and `wal`.
    fn protect(root_mode: u32, entries: &[&str]) -> [Option<u32>; 3] {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().to_owned();
        for entry in entries {
            fs::create_dir(root.join(entry)).unwrap();
            fs::set_permissions(root.join(entry), Permissions::from_mode(0o755)).unwrap();
        }
        fs::set_permissions(&root, Permissions::from_mode(root_mode)).unwrap();

        let internal = ["wal", "ruler-wal", "cache"].map(|name| root.join(name));
        let tables = root.join("tables");
        let stores = vec![tables.clone()];
        let data =
            DataDir { tables: Some(tables), stores, internal, root: root.clone(), default_mode: 0o755 };
        assert_eq!(data.protect(), None);
        ["", "tables", "wal"].map(|name| Some(root.join(name).metadata().ok()?.mode() & 0o777))
    }

    #[test]
    fn directory_with_the_default_mode_becomes_private() {
        assert_eq!(protect(0o755, &["tables", "wal"]), [Some(0o700); 3]);
    }

    #[test]
    fn directory_that_may_hold_other_files_keeps_its_mode() {
        assert_eq!(protect(0o755, &["tables", "wal", "notes"]), [0o755, 0o700, 0o700].map(Some));
        assert_eq!(protect(0o755, &[]), [Some(0o755), None, None]);
    }

    #[test]
    fn new_store_elsewhere_becomes_private_unless_it_was_shared() {
        let dir = tempfile::tempdir().unwrap();
        let stores = ["new", "shared", "used"].map(|name| dir.path().join(name));
        for (store, mode) in stores.iter().zip([0o755, 0o750, 0o755]) {
            fs::create_dir(store).unwrap();
            fs::set_permissions(store, Permissions::from_mode(mode)).unwrap();
        }
        fs::create_dir(stores[2].join("_skald")).unwrap();

        let root = dir.path().join("data");
        let internal = ["wal", "ruler-wal", "cache"].map(|name| root.join(name));
        let data = DataDir { root, internal, tables: None, stores: stores.to_vec(), default_mode: 0o755 };
        assert_eq!(data.protect(), None);
        assert_eq!(stores.map(|store| store.metadata().unwrap().mode() & 0o777), [0o700, 0o750, 0o755]);
    }

    #[test]
    fn chosen_mode_shares_the_tables() {
        for mode in [0o750, 0o775, 0o2755] {
            assert_eq!(protect(mode, &["tables", "wal"]), [mode & 0o777, 0o755, 0o700].map(Some));
            assert_eq!(protect(mode, &[])[1].unwrap() & OTHERS, 0);
        }
        assert_eq!(protect(0o1777, &[])[1], Some(0o700));
    }
}
