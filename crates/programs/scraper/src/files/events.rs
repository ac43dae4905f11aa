//! File events from inotify, so that idle files and directories need not be polled.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use super::record::Key;

/// Watches files and directories for changes. Callers fall back to polling for paths that cannot be watched.
pub(super) struct FileWatcher {
    inotify: sys::Inotify,
    /// Directory paths by watch descriptor. With symlinks, one directory can have several paths.
    dirs: HashMap<i32, Vec<PathBuf>>,
    files: HashMap<i32, Vec<Key>>,
}

/// The events since the last call to [`FileWatcher::take_events`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct FileEvents {
    /// Paths to scan: new directory entries, and watched directories that were removed.
    pub(super) paths: Vec<PathBuf>,
    /// Whether the kernel's event queue overflowed, so that `paths` is incomplete.
    pub(super) has_overflowed: bool,
    /// Files that were modified, renamed or deleted. They are no longer watched.
    pub(super) files: Vec<Key>,
}

/// The result of [`FileWatcher::watch_dir`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WatchStatus {
    Existing,
    Added,
    /// The watch could not be added, or would miss changes because the file system is not local.
    Unsupported,
}

impl FileWatcher {
    pub(super) fn new() -> Self {
        Self { inotify: sys::Inotify::new(), dirs: HashMap::new(), files: HashMap::new() }
    }

    /// Creates a watcher that supports no path, as on a cluster file system.
    #[cfg(test)]
    pub(super) fn disabled() -> Self {
        Self { inotify: sys::Inotify::default(), dirs: HashMap::new(), files: HashMap::new() }
    }

    /// Watches a directory for new entries.
    pub(super) fn watch_dir(&mut self, path: &Path) -> WatchStatus {
        // inotify returns the same watch descriptor again unless the directory was replaced.
        let Some(descriptor) = self.inotify.watch_dir(path) else { return WatchStatus::Unsupported };
        let paths = self.dirs.entry(descriptor).or_default();
        if paths.iter().any(|watched| watched == path) {
            return WatchStatus::Existing;
        }
        paths.push(path.to_owned());
        WatchStatus::Added
    }

    /// Watches a file for its next change. Returns `false` if the file cannot be watched.
    pub(super) fn watch_file(&mut self, path: &Path, key: Key) -> bool {
        let Some(descriptor) = self.inotify.watch_file(path) else { return false };
        let keys = self.files.entry(descriptor).or_default();
        if !keys.contains(&key) {
            keys.push(key);
        }
        true
    }

    /// Returns the events since the last call, without blocking.
    pub(super) fn take_events(&mut self) -> FileEvents {
        let mut events = FileEvents::default();
        let Self { inotify, dirs, files } = self;

        inotify.read_events(&mut |event| match event {
            sys::Event::Changed(descriptor, name) => {
                if let Some(name) = name
                    && let Some(paths) = dirs.get(&descriptor)
                {
                    events.paths.extend(paths.iter().map(|path| path.join(name)));
                }
                events.files.extend(files.remove(&descriptor).into_iter().flatten());
            }
            sys::Event::WatchRemoved(descriptor) => {
                // Only a scan can determine how many parent directories were removed as well.
                events.paths.extend(dirs.remove(&descriptor).into_iter().flatten());
                events.files.extend(files.remove(&descriptor).into_iter().flatten());
            }
            sys::Event::Overflow => {
                events.has_overflowed = true;
                events.files.extend(files.drain().flat_map(|(_, keys)| keys));
            }
        });
        events
    }
}

/// The inotify backend.
#[cfg(target_os = "linux")]
mod sys {
    use std::ffi::OsStr;
    use std::mem::MaybeUninit;
    use std::os::fd::OwnedFd;
    use std::os::unix::ffi::OsStrExt as _;
    use std::path::Path;

    use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

    pub(super) enum Event<'e> {
        /// The watched file changed, or the watched directory has a new entry with this name.
        Changed(i32, Option<&'e OsStr>),
        /// The kernel removed the watch (`IN_IGNORED`).
        WatchRemoved(i32),
        /// The event queue overflowed and events were lost (`IN_Q_OVERFLOW`).
        Overflow,
    }

    #[derive(Default)]
    pub(super) struct Inotify(Option<OwnedFd>);

    /// `statfs` magic numbers of the file systems on which inotify reports all changes: ext2 to ext4, XFS,
    /// Btrfs, ZFS, F2FS, bcachefs, tmpfs, ramfs and OverlayFS. Any other one may be written by other machines.
    const LOCAL_FS_MAGICS: [u32; 9] = [
        0xef53,
        0x5846_5342,
        0x9123_683e,
        0x2fc1_2fc1,
        0xf2f5_2010,
        0xca45_1a4e,
        0x0102_1994,
        0x8584_58f6,
        0x794c_7630,
    ];

    fn is_local(path: &Path) -> bool {
        rustix::fs::statfs(path).is_ok_and(|stats| LOCAL_FS_MAGICS.contains(&(stats.f_type as u32)))
    }

    impl Inotify {
        pub(super) fn new() -> Self {
            let fd = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).inspect_err(|error| {
                tracing::warn!(%error, "failed to initialize inotify, falling back to polling");
            });
            Self(fd.ok())
        }

        pub(super) fn watch_dir(&self, path: &Path) -> Option<i32> {
            self.add_watch(path, WatchFlags::CREATE | WatchFlags::MOVED_TO | WatchFlags::ONLYDIR)
        }

        /// Adds a one-shot watch, so that any number of writes produces a single event.
        pub(super) fn watch_file(&self, path: &Path) -> Option<i32> {
            let changes =
                WatchFlags::MODIFY | WatchFlags::ATTRIB | WatchFlags::MOVE_SELF | WatchFlags::DELETE_SELF;
            self.add_watch(path, changes | WatchFlags::ONESHOT)
        }

        fn add_watch(&self, path: &Path, flags: WatchFlags) -> Option<i32> {
            let inotify = self.0.as_ref()?;
            if !is_local(path) {
                return None;
            }
            inotify::add_watch(inotify, path, flags).ok()
        }

        pub(super) fn read_events(&self, on_event: &mut dyn FnMut(Event<'_>)) {
            let Some(inotify) = &self.0 else { return };
            let mut buffer = [MaybeUninit::uninit(); 16 << 10];
            let mut reader = inotify::Reader::new(inotify, &mut buffer);

            while let Ok(raw) = reader.next() {
                let event = if raw.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                    Event::Overflow
                } else if raw.events().contains(ReadFlags::IGNORED) {
                    Event::WatchRemoved(raw.wd())
                } else {
                    let name = raw.file_name().map(|name| OsStr::from_bytes(name.to_bytes()));
                    Event::Changed(raw.wd(), name)
                };
                on_event(event);
            }
        }
    }
}

/// A no-op backend for platforms without inotify.
#[cfg(not(target_os = "linux"))]
mod sys {
    use std::ffi::OsStr;
    use std::path::Path;

    #[expect(dead_code, reason = "without inotify, there are no events")]
    pub(super) enum Event<'e> {
        Changed(i32, Option<&'e OsStr>),
        WatchRemoved(i32),
        Overflow,
    }

    #[derive(Default)]
    pub(super) struct Inotify;

    impl Inotify {
        pub(super) fn new() -> Self {
            Self
        }

        pub(super) fn watch_dir(&self, _: &Path) -> Option<i32> {
            None
        }

        pub(super) fn watch_file(&self, _: &Path) -> Option<i32> {
            None
        }

        pub(super) fn read_events(&self, _: &mut dyn FnMut(Event<'_>)) {}
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::fs;
    use std::io::Write as _;

    use super::*;

    #[test]
    fn reports_first_file_change_and_all_new_dir_entries() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let key = 1;
        let mut file = fs::File::create(&path).unwrap();
        let mut watcher = FileWatcher::new();
        assert_eq!(watcher.watch_dir(dir.path()), WatchStatus::Added);
        assert!(watcher.watch_file(&path, key));
        assert_eq!(watcher.take_events(), FileEvents::default());
        file.write_all(b"1").unwrap();
        file.write_all(b"2").unwrap();
        assert_eq!(watcher.take_events(), FileEvents { files: vec![key], ..FileEvents::default() });
        file.write_all(b"3").unwrap();
        assert_eq!(watcher.take_events(), FileEvents::default());
        for name in ["b", "c"] {
            fs::write(dir.path().join(name), "").unwrap();
            let expected = FileEvents { paths: vec![dir.path().join(name)], ..FileEvents::default() };
            assert_eq!(watcher.take_events(), expected);
        }
        assert!(watcher.watch_file(&path, key));
        fs::rename(&path, dir.path().join("d")).unwrap();
        assert_eq!(watcher.take_events().files, [key]);
    }
}
