//! File operations that survive a power failure. All perform blocking I/O.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;

/// Atomically and durably replaces the file at `path`: after a crash it has either the old or the new
/// content.
///
/// # Errors
/// Returns any I/O error from writing, syncing or renaming.
pub fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    let mut file = File::create(&temp_path)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(temp_path, path)?;

    match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => sync_dir(dir),
        _ => sync_dir(Path::new(".")),
    }
}

/// Creates `dir` and any missing ancestors, and makes their directory entries durable.
///
/// # Errors
/// Returns any I/O error from creating or syncing.
pub fn create_dir_durably(dir: &Path) -> io::Result<()> {
    let dir = std::path::absolute(dir)?;
    let missing = dir.ancestors().take_while(|ancestor| !ancestor.exists()).count();
    fs::create_dir_all(&dir)?;

    for parent in dir.ancestors().skip(1).take(missing) {
        sync_dir(parent)?;
    }
    Ok(())
}

/// Makes the creations, renames and deletions in `dir` durable. Syncing a file does not cover its name.
///
/// # Errors
/// Returns any I/O error, except that of a file system that cannot sync directories.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    match File::open(dir)?.sync_all() {
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        result => result,
    }
}
