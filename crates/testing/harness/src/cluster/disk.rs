//! Disk-full fault injection: a small tmpfs mounted on the directory that holds an ingester's WAL. Requires
//! permission to mount file systems.

use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::workspace;

/// The tmpfs size. An ingester's WAL stays far below it in these tests.
const SIZE_OPTION: &str = "size=512m";

/// A mounted tmpfs, unmounted on drop.
#[derive(Debug)]
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Creates `directory` and mounts a tmpfs on it.
    pub fn mount(directory: &Path) -> Result<Self> {
        workspace::create_dir(directory)?;
        let mut command = Command::new("mount");
        command.args(["-t", "tmpfs", "-o", SIZE_OPTION, "tmpfs"]).arg(directory);
        workspace::run(&mut command).context("failed to mount tmpfs (requires root)")?;
        Ok(Self(directory.to_owned()))
    }

    /// Fills the disk completely, so that further writes fail with `ENOSPC`.
    pub fn fill(&self) -> Result<()> {
        let mut file = File::create(self.filler_path()).context("failed to create filler file")?;
        // Ever smaller writes use up the space that the larger ones leave.
        for size in [1 << 20, 1 << 12, 1] {
            let zeros = vec![0_u8; size];
            loop {
                match file.write_all(&zeros) {
                    Ok(()) => {}
                    Err(error) if error.kind() == ErrorKind::StorageFull => break,
                    Err(error) => return Err(error).context("failed to write filler file"),
                }
            }
        }
        Ok(())
    }

    /// Undoes [`Self::fill`].
    pub fn clear(&self) -> Result<()> {
        match std::fs::remove_file(self.filler_path()) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(error).context("failed to remove filler file")
            }
            _ => Ok(()),
        }
    }

    fn filler_path(&self) -> PathBuf {
        self.0.join("filler")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Best effort: a leaked mount disappears on reboot.
        let _ = workspace::run(Command::new("umount").arg("--lazy").arg(&self.0));
    }
}
