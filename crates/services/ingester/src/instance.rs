//! The ingester's persistent identity: its instance ID and the [`Lineage`] of its WAL.
//!
//! The instance ID is stored in the file `instance` in the WAL directory. A lock on that file prevents a
//! second process from using the directory.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::Path;

use skald_storage::registry::Registration;

use crate::lineage::Lineage;
use crate::wal::{Error, Operation, has_files};

const FILE_NAME: &str = "instance";

/// The identity of an ingester. Holds the lock on the WAL directory until it is dropped or unlocked.
#[derive(Debug)]
pub struct Instance {
    /// The instance ID, configured or random.
    pub id: String,
    /// The incarnations that wrote to the instance's WAL.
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
        File::open(dir.join(FILE_NAME))
            .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    /// Returns `true` if `registration` stands for the WAL of this instance.
    pub fn holds_wal(&self, registration: &Registration) -> bool {
        registration.name == self.id && self.lineage.descends_from(&registration.incarnation)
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
        skald_runtime::create_dir_durably(dir).map_err(|e| Error::io(Operation::Create, dir, e))?;
        let path = dir.join(FILE_NAME);
        let mut file = open_locked(&path)?;

        let mut contents = String::new();
        file.read_to_string(&mut contents).map_err(|e| Error::io(Operation::Read, &path, e))?;
        let has_wal = has_files(dir)?;
        // A power failure during the first start can leave the file filled with NUL bytes. Treat it as empty.
        let written = if has_wal { &contents } else { contents.trim_matches('\0') };

        let identity = match Identity::parse(written, &path)? {
            // An existing WAL belongs to the instance that wrote it, so the stored ID overrides the
            // configured one.
            Some(stored) if has_wal => {
                if !configured.is_empty() && configured != stored.id {
                    tracing::warn!(
                        configured,
                        stored = stored.id,
                        "WAL belongs to a different instance ID, ignoring the configured ID"
                    );
                }
                stored
            }
            Some(stored) => Identity::for_new_wal(resolve_id(configured, &stored.id)),
            None => Identity::for_new_wal(resolve_id(configured, &random_id())),
        };

        let new_contents = identity.encode();
        if new_contents != contents {
            overwrite(&mut file, &new_contents).map_err(|e| Error::io(Operation::Write, &path, e))?;
        }

        let lineage = if has_wal { Lineage::read(dir, &identity.history) } else { Lineage::default() };
        Ok(Self { id: identity.id, lineage, lock: Some(file) })
    }
}

/// The contents of the `instance` file.
struct Identity {
    id: String,
    /// The incarnation ID that all records get if the lineage file is missing.
    history: String,
}

impl Identity {
    /// Starts a new history, so that commits from a lost WAL do not mark the new records as flushed.
    fn for_new_wal(id: String) -> Self {
        Self { id, history: random_id() }
    }

    /// Returns `None` for an empty file.
    fn parse(contents: &str, path: &Path) -> Result<Option<Self>, Error> {
        if contents.is_empty() {
            return Ok(None);
        }
        match (find_value(contents, "id="), find_value(contents, "history=")) {
            (Some(id), Some(history)) => Ok(Some(Self { id: id.to_owned(), history: history.to_owned() })),
            _ => Err(Error::Instance { path: path.to_owned() }),
        }
    }

    fn encode(&self) -> String {
        format!("id={}\nhistory={}\n", self.id, self.history)
    }
}

fn find_value<'a>(contents: &'a str, prefix: &str) -> Option<&'a str> {
    contents.lines().find_map(|line| line.strip_prefix(prefix)).filter(|value| !value.is_empty())
}

fn open_locked(path: &Path) -> Result<File, Error> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
        .map_err(|e| Error::io(Operation::Open, path, e))?;
    file.try_lock().map_err(|error| lock_error(path, error))?;
    Ok(file)
}

fn lock_error(path: &Path, error: TryLockError) -> Error {
    let TryLockError::Error(cause) = error else { return Error::InUse { path: path.to_owned() } };
    // Without the lock, a second server could destroy acknowledged entries.
    let message = format!(
        "the file system does not support locks: {cause}; put --data or ingester.wal.dir on a local disk, or mount with `flock`"
    );
    Error::io(Operation::Open, path, std::io::Error::new(cause.kind(), message))
}

/// Replaces the contents in place, which keeps the lock on the file.
fn overwrite(file: &mut File, contents: &str) -> std::io::Result<()> {
    file.seek(SeekFrom::Start(0))?;
    file.write_all(contents.as_bytes())?;
    file.set_len(contents.len() as u64)?;
    file.sync_all()
}

/// Returns `configured` with characters unsafe in file names replaced by `_`, or `fallback` if empty.
fn resolve_id(configured: &str, fallback: &str) -> String {
    if configured.is_empty() {
        return fallback.to_owned();
    }
    configured.replace(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c), "_")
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

    #[test]
    fn missing_support_for_locks_blames_no_process() {
        let cause = TryLockError::Error(std::io::ErrorKind::Unsupported.into());
        let message = skald_runtime::format_error_chain(&lock_error(Path::new("wal"), cause));
        assert!(message.contains("does not support locks") && !message.contains("in use"), "{message}");
    }
}
