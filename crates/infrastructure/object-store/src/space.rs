//! Free space checks for a local store, and a reserve (ballast) file for retention on a full disk.
//!
//! Freeing space requires writes: blocks with expired entries must be rewritten and the change committed. A
//! restart writes a few small files too. A disk that is low on space therefore gets a reserve file, which
//! shrinks when one of these writes would fail.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use object_store::Extensions;
use parking_lot::Mutex;
use rustix::fs::FallocateFlags;

const RESERVE_FILE: &str = ".skald-reserve";
/// The maximum size of the reserve, which is twice the default block size. On a small disk, the reserve is an
/// eighth of the capacity instead. That is enough for a flush, because the WAL has the same limit.
const RESERVE_BYTES: u64 = 256 << 20;
/// The reserve is created below this much free space.
const LOW_SPACE_BYTES: u64 = 2 << 30;
/// Released in addition to a write's size, for directory entries and the first WAL segment file.
const SLACK_BYTES: u64 = 64 << 10;
const NEARLY_FULL_BYTES: u64 = 1 << 30;
/// The reserve does not grow below this much free space, or a tenth of the disk if that is less.
const MIN_FREE_BYTES: u64 = 16 << 20;

/// The capacity of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The bytes that are available to this process.
    pub free_bytes: u64,
    /// The size of the disk in bytes.
    pub total_bytes: u64,
}

/// Returns `true` if free space on the disk of `directory` is below both 10% and 1 GiB.
pub fn is_nearly_full(directory: &Path) -> bool {
    disk_space(directory).is_ok_and(|disk| disk.free_bytes < (disk.total_bytes / 10).min(NEARLY_FULL_BYTES))
}

/// Marks an upload that may borrow from the reserve.
#[derive(Clone, Copy, Debug)]
pub(super) struct UseReserve;

/// Returns the extensions of an upload that may borrow from the reserve. Stores without one ignore them.
pub fn use_reserve() -> Extensions {
    let mut extensions = Extensions::new();
    extensions.insert(UseReserve);
    extensions
}

/// The reserve file of a directory. Its operations are best effort: if one fails, the write that needed the
/// space reports the full disk.
#[derive(Debug)]
pub(super) struct Reserve {
    root: PathBuf,
    /// Bytes lent to rewrites. They are reclaimed before pushes can use the space.
    lent: Mutex<u64>,
}

impl Reserve {
    pub(super) fn new(root: &Path) -> Self {
        Self { root: root.to_owned(), lent: Mutex::new(0) }
    }

    /// Grows the reserve toward its full size once free space is below [`LOW_SPACE_BYTES`].
    ///
    /// Each call takes at most half of the free space, and nothing below [`MIN_FREE_BYTES`], so that ordinary
    /// writes still have room.
    pub(super) fn fill(&self) -> io::Result<()> {
        // The lock keeps this from running concurrently with `lend` and `reclaim`.
        let _lent = self.lent.lock();
        let DiskSpace { free_bytes, total_bytes } = disk_space(&self.root)?;
        if free_bytes >= LOW_SPACE_BYTES || free_bytes < (total_bytes / 10).min(MIN_FREE_BYTES) {
            return Ok(());
        }

        let file = self.open()?;
        let full_size = RESERVE_BYTES.min(total_bytes / 8);
        let missing = full_size.saturating_sub(file.metadata()?.len());
        grow(&file, missing.min(free_bytes / 2))
    }

    /// Shrinks the reserve until `bytes` plus slack are free. Returns the number of bytes released.
    pub(super) fn release(&self, bytes: u64) -> io::Result<u64> {
        let missing = (bytes + SLACK_BYTES).saturating_sub(disk_space(&self.root)?.free_bytes);
        if missing == 0 {
            return Ok(0);
        }

        let file = OpenOptions::new().write(true).open(self.root.join(RESERVE_FILE))?;
        let size = file.metadata()?.len();
        file.set_len(size.saturating_sub(missing))?;
        file.sync_all()?;
        Ok(missing.min(size))
    }

    /// Like [`Self::release`], but records the amount for [`Self::reclaim`].
    pub(super) fn lend(&self, bytes: u64) {
        *self.lent.lock() += self.release(bytes).unwrap_or(0);
    }

    pub(super) fn has_lent(&self) -> bool {
        *self.lent.lock() > 0
    }

    /// Grows the reserve by the lent bytes, as far as free space allows.
    pub(super) fn reclaim(&self) -> io::Result<()> {
        let mut lent = self.lent.lock();
        if *lent > 0 {
            let bytes = disk_space(&self.root)?.free_bytes.saturating_sub(SLACK_BYTES).min(*lent);
            grow(&self.open()?, bytes)?;
            *lent -= bytes;
        }
        Ok(())
    }

    fn open(&self) -> io::Result<File> {
        OpenOptions::new().create(true).append(true).open(self.root.join(RESERVE_FILE))
    }
}

fn grow(mut file: &File, bytes: u64) -> io::Result<()> {
    if bytes == 0
        || rustix::fs::fallocate(file, FallocateFlags::empty(), file.metadata()?.len(), bytes).is_ok()
    {
        return Ok(());
    }

    // Without `fallocate`, write random bytes, which a compressing file system cannot shrink.
    let mut chunk = vec![0; 1 << 20];
    for offset in (0..bytes).step_by(chunk.len()) {
        fastrand::Rng::with_seed(offset).fill(&mut chunk);
        let length = chunk.len().min((bytes - offset) as usize);
        file.write_all(&chunk[..length])?;
    }
    Ok(())
}

/// Returns the capacity of the disk that holds `directory`.
///
/// # Errors
/// Fails if `directory` does not exist.
pub fn disk_space(directory: &Path) -> io::Result<DiskSpace> {
    let disk = rustix::fs::statvfs(directory)?;
    Ok(DiskSpace {
        free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
        total_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
    })
}
