//! File operations for durable queues and state. Their I/O is blocking.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::str::FromStr;

use rustix::fs::Mode;

/// Atomically and durably replaces the file at `path`: after a crash it has either the old or the new
/// content. Only its owner can read it.
///
/// # Errors
/// Returns any I/O error from writing, syncing or renaming.
pub fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&temp_path)?;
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
/// The new directories are private to the user. Within one that [is shared with a group](is_group_directory), the group
/// keeps its access. An existing directory is left as it is.
///
/// # Errors
/// Returns any I/O error from creating or syncing.
pub fn create_dir_durably(dir: &Path) -> io::Result<()> {
    let dir = std::path::absolute(dir)?;
    let missing = dir.ancestors().take_while(|ancestor| !ancestor.exists()).count();
    let is_shared = dir.ancestors().nth(missing).is_some_and(is_group_directory);
    DirBuilder::new().recursive(true).mode(if is_shared { 0o770 } else { 0o700 }).create(&dir)?;

    for parent in dir.ancestors().skip(1).take(missing) {
        sync_dir(parent)?;
    }
    Ok(())
}

/// Returns `true` if somebody has set `dir` up to share new files: with the setgid bit, as Kubernetes does for `fsGroup`,
/// or with a default access control list.
pub fn is_group_directory(dir: &Path) -> bool {
    let has_setgid =
        dir.metadata().is_ok_and(|metadata| Mode::from_raw_mode(metadata.mode() as _).contains(Mode::SGID));
    has_setgid || rustix::fs::getxattr(dir, "system.posix_acl_default", &mut [0_u8; 0]).is_ok()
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

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn new_files_and_directories_are_private_unless_a_group_shares_the_parent() {
        let parent = tempfile::tempdir().unwrap();
        let mode = |name: &str| parent.path().join(name).metadata().unwrap().mode() & 0o777;
        let create = |parent_mode, name: &str| {
            fs::set_permissions(&parent, fs::Permissions::from_mode(parent_mode)).unwrap();
            create_dir_durably(&parent.path().join(name)).unwrap();
        };

        create(0o755, "a/b");
        replace_file(&parent.path().join("file"), b"").unwrap();
        assert_eq!(["", "a", "a/b", "file"].map(mode), [0o755, 0o700, 0o700, 0o600]);

        create(0o2775, "team");
        fs::create_dir(parent.path().join("plain")).unwrap();
        assert_eq!(mode("team"), mode("plain") & 0o770);
    }
}
