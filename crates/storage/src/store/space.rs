//! Free space of a local store, and a reserve that lets retention proceed on a full disk.
//!
//! Space is freed only after a commit, and a restart needs a few small files too. So a nearly full disk gets a reserve file,
//! which shrinks when one of these writes would fail.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::path::Path;

const RESERVE: &str = ".skald-reserve";
const RESERVE_BYTES: u64 = 4 << 20;
/// The reserve is created below this much free space.
const RESERVE_BELOW_BYTES: u64 = 4 << 30;
/// Released in addition to what a write needs, for directory entries and the write-ahead log's first file.
const SLACK_BYTES: u64 = 64 << 10;
const PRESSURE_BYTES: u64 = 1 << 30;

/// Returns true if less than a tenth of the disk with `directory`, and less than 1 GiB, is free.
pub fn is_nearly_full(directory: &Path) -> bool {
    disk_space(directory).is_ok_and(|(free, total)| free < (total / 10).min(PRESSURE_BYTES))
}

/// Creates or refills the reserve in `root` if the disk is low on space, but not nearly full.
pub(super) fn fill_reserve(root: &Path) -> io::Result<()> {
    let (free, total) = disk_space(root)?;
    if free >= RESERVE_BELOW_BYTES || free < (total / 10).min(4 * RESERVE_BYTES) {
        return Ok(());
    }
    let mut file = OpenOptions::new().create(true).append(true).open(root.join(RESERVE))?;
    let missing = RESERVE_BYTES.min(total / 20).saturating_sub(file.metadata()?.len());
    // Random bytes take space on a compressing file system too.
    let mut bytes = vec![0; missing as usize];
    fastrand::Rng::with_seed(free).fill(&mut bytes);
    file.write_all(&bytes)
}

/// Shrinks the reserve in `root` unless `bytes` are free.
pub(super) fn make_room(root: &Path, bytes: u64) -> io::Result<()> {
    let missing = (bytes + SLACK_BYTES).saturating_sub(disk_space(root)?.0);
    if missing == 0 {
        return Ok(());
    }
    let file = OpenOptions::new().write(true).open(root.join(RESERVE))?;
    file.set_len(file.metadata()?.len().saturating_sub(missing))?;
    file.sync_all()
}

/// Returns the available and the total bytes of a disk.
///
/// # Errors
/// Fails if `directory` does not exist.
pub fn disk_space(directory: &Path) -> io::Result<(u64, u64)> {
    let disk = rustix::fs::statvfs(directory)?;
    Ok((disk.f_bavail.saturating_mul(disk.f_frsize), disk.f_blocks.saturating_mul(disk.f_frsize)))
}
