//! Atomic replacement of small files.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

/// Atomically and durably replaces the file at `path`: after a crash it has either the old or the new
/// content. Performs blocking I/O.
///
/// # Errors
/// Returns any I/O error from writing, syncing or renaming.
pub fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    let mut file = File::create(&temp_path)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(temp_path, path)?;
    File::open(path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new(".")))?.sync_all()
}
