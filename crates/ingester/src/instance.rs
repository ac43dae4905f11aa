//! The ingester's persistent identity: its instance ID and the [`Lineage`] of its WAL.
//!
//! The instance ID is stored in the file `instance` in the WAL directory. A lock on that file prevents a
//! second process from using the directory.

use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::Path;

use crate::lineage::Lineage;
use crate::wal::{Error, has_files};

/// The identity of an ingester. Holds the lock on the WAL directory until it is dropped or unlocked.
#[derive(Debug)]
pub struct Instance {
    /// The instance ID, configured or random.
    pub id: String,
    /// The process starts (*incarnations*) that wrote to the instance's WAL.
    pub lineage: Lineage,
    lock: Option<File>,
}

impl Instance {
    /// Creates an identity for an ingester whose WAL is disabled. Nothing is persisted, so every start has a
    /// new lineage.
    pub fn without_wal(configured: &str) -> Self {
        let id = resolve_id(configured, &random_id());
        let mut lineage = Lineage::default();
        lineage.start_incarnation(0, 0);
        Self { id, lineage, lock: None }
    }

    /// Returns `true` if a process holds the lock on the WAL directory `dir`.
    pub fn is_running(dir: &Path) -> bool {
        File::open(dir.join("instance")).is_ok_and(|file| file.try_lock_shared().is_err())
    }

    /// Unlocks the WAL directory. The WAL must already be closed.
    pub(crate) fn unlock(&self) {
        if let Some(lock) = &self.lock
            && let Err(error) = lock.unlock()
        {
            tracing::warn!(%error, "failed to unlock WAL directory");
        }
    }

    /// Locks `dir` and loads the identity from it, or creates one. Must be called before the WAL is opened.
    ///
    /// # Errors
    /// Fails on I/O errors, if another process holds the lock, or if the `instance` file is malformed.
    pub fn open(dir: &Path, configured: &str) -> Result<Self, Error> {
        skald_runtime::create_dir_durably(dir).map_err(|e| Error::io("creating", dir, e))?;
        let path = dir.join("instance");
        let io_error = |action: &'static str| {
            let path = path.clone();
            move |e| Error::io(action, &path, e)
        };
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
        let mut file = file.map_err(io_error("opening"))?;
        file.try_lock().map_err(|_| Error::InUse { path: path.clone() })?;
        let mut contents = String::new();
        file.read_to_string(&mut contents).map_err(io_error("reading"))?;
        let has_wal = has_files(dir)?;
        // A power failure during the first start can leave the file with its length, but without its content.
        let written = if has_wal { &contents } else { contents.trim_matches('\0') };
        let stored = parse(written).map_err(|reason| Error::Instance { path: path.clone(), reason })?;
        // `history` is the incarnation ID that all records get if the lineage file is missing. A new WAL gets
        // a new one, so that commits from the lost WAL do not mark its records as flushed.
        let (id, history) = match stored {
            // An existing WAL belongs to the instance that wrote it, so the stored ID overrides the
            // configured one.
            Some((id, history)) if has_wal => {
                if !configured.is_empty() && configured != id {
                    tracing::warn!(
                        configured,
                        stored = id,
                        "WAL belongs to a different instance ID, ignoring the configured ID"
                    );
                }
                (id, history)
            }
            Some((id, _)) => (resolve_id(configured, &id), random_id()),
            None => (resolve_id(configured, &random_id()), random_id()),
        };
        let new_contents = format!("id={id}\nhistory={history}\n");
        if new_contents != contents {
            let mut write = || {
                file.seek(SeekFrom::Start(0))?;
                file.write_all(new_contents.as_bytes())?;
                file.set_len(new_contents.len() as u64)?;
                file.sync_all()
            };
            write().map_err(io_error("writing"))?;
        }
        let lineage = if has_wal { Lineage::read(dir, &history) } else { Lineage::default() };
        Ok(Self { id, lineage, lock: Some(file) })
    }
}

/// Returns `configured` with characters unsafe in file names replaced by `_`, or `fallback` if empty.
fn resolve_id(configured: &str, fallback: &str) -> String {
    let sanitize = |c: char| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '_' };
    match configured {
        "" => fallback.to_owned(),
        configured => configured.chars().map(sanitize).collect(),
    }
}

/// Parses the `instance` file into the instance ID and the fallback incarnation ID (`history`). Returns
/// `None` for an empty file.
fn parse(contents: &str) -> Result<Option<(String, String)>, String> {
    if contents.is_empty() {
        return Ok(None);
    }
    let value = |key: &str| contents.lines().find_map(|l| l.strip_prefix(key)).filter(|v| !v.is_empty());
    match (value("id="), value("history=")) {
        (Some(id), Some(history)) => Ok(Some((id.to_owned(), history.to_owned()))),
        _ => Err("expected the lines `id=…` and `history=…`".into()),
    }
}

/// Returns eight random hex digits.
fn random_id() -> String {
    format!("{:08x}", skald_runtime::random() as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_is_stable_while_wal_exists() {
        let dir = tempfile::tempdir().unwrap();
        let first = Instance::open(dir.path(), "").unwrap();
        assert!(matches!(Instance::open(dir.path(), ""), Err(Error::InUse { .. })));
        let id = first.id.clone();
        drop(first);
        std::fs::write(dir.path().join("00000000000000000001.wal"), b"").unwrap();
        let lineage = Instance::open(dir.path(), "").unwrap().lineage;
        let reopened_id = Instance::open(dir.path(), "other").unwrap().id;
        assert_eq!(reopened_id, id, "stored ID overrides the configured ID");
        assert_eq!(Instance::open(dir.path(), "").unwrap().lineage, lineage);
        std::fs::remove_file(dir.path().join("00000000000000000001.wal")).unwrap();
        let after_loss = Instance::open(dir.path(), "").unwrap();
        assert_eq!(after_loss.id, id);
        assert_ne!(after_loss.lineage, lineage, "a new WAL starts a new lineage");
    }

    #[test]
    fn sanitizes_configured_id_and_rejects_corrupt_file() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Instance::open(dir.path(), "node/a 1").unwrap().id, "node_a_1");
        std::fs::write(dir.path().join("instance"), "x").unwrap();
        assert!(matches!(Instance::open(dir.path(), ""), Err(Error::Instance { .. })));
    }
}
