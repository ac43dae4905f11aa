//! File operations for durable queues and state. Their I/O is blocking.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;
use std::str::FromStr;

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
        Some(dir) if !dir.is_empty() => sync_dir(dir),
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

/// Returns the numbers of the files in `dir` that are named `NUMBER.extension`, in ascending order.
///
/// The extension is the format version of such a segment: `log` is followed by `log2`.
///
/// # Errors
/// Returns any I/O error from listing, and [`ErrorKind::Unsupported`] if a segment has a later format.
pub fn segment_numbers<N: FromStr + Ord>(dir: &Path, extension: &str) -> io::Result<Vec<N>> {
    let suffix = format!(".{extension}");
    let mut numbers = vec![];
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        match name.rsplit_once(&suffix) {
            Some((number, "")) => numbers.extend(number.parse::<N>()),
            Some((_, version)) if version.parse::<u32>().is_ok() => {
                let message =
                    format!("{name} has an unsupported format; send it with the build that wrote it");
                return Err(io::Error::new(ErrorKind::Unsupported, message));
            }
            _ => {}
        }
    }

    numbers.sort_unstable();
    Ok(numbers)
}

/// Replaces characters that are unsafe in file names with `_`.
pub fn sanitize_file_name(name: &str) -> String {
    name.replace(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c), "_")
}
