//! Hot reloading of values that are built from files.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};

use crate::Tasks;

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A set of files and the logic that builds a value from them.
pub trait FileSource: Send + Sync + 'static {
    /// The contents of the files.
    type Files: PartialEq + Send + Sync;
    /// The value built from the contents.
    type Value: Send + Sync;
    /// A read or validation error. It should name the file.
    type Error: Display;

    /// Returns the name of the setting or section that configures the files.
    fn setting(&self) -> &str;

    /// Reads the files.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    fn read(&self) -> Result<Self::Files, Self::Error>;

    /// Builds the value from the file contents.
    ///
    /// # Errors
    /// Fails if the contents are invalid.
    fn build(&self, files: &Self::Files) -> Result<Self::Value, Self::Error>;

    /// Builds the initial value, when there is no previous one to fall back on. Defaults to
    /// [`FileSource::build`].
    ///
    /// # Errors
    /// Fails if no value can be built from the contents.
    fn build_initial(&self, files: &Self::Files) -> Result<Self::Value, Self::Error> {
        self.build(files)
    }

    /// Returns what applies while `files` are invalid, if that is not the whole last valid value.
    fn degrade(&self, _files: &Self::Files, _last_valid: &Self::Value) -> Option<Self::Value> {
        None
    }

    /// Returns a short description of a reloaded value for the log.
    fn summary(&self, value: &Self::Value) -> String;

    /// Called after the initial load and after each poll, with `false` if reading or building failed.
    fn on_poll(&self, _is_valid: bool) {}
}

/// Polls a [`FileSource`] and reloads its value. While the files are invalid, it retains the last valid value,
/// or what [`FileSource::degrade`] leaves of it.
///
/// Changes are debounced: two consecutive polls must read the same contents. Files are often rewritten in
/// place, and an empty or truncated file may well be valid.
pub struct FileWatcher<S: FileSource> {
    source: S,
    value: RwLock<Arc<S::Value>>,
    state: Mutex<WatchState<S>>,
}

struct WatchState<S: FileSource> {
    /// The contents that the current value was built from. `None` if that is degraded.
    applied: Option<S::Files>,
    last_valid: Arc<S::Value>,
    /// The contents at the last poll, if they differed from `applied`.
    pending: Option<S::Files>,
    /// Whether the current value was degraded for `pending`.
    is_degraded_for_pending: bool,
}

impl<S: FileSource> FileWatcher<S> {
    /// Reads the files and builds the initial value.
    ///
    /// # Errors
    /// Fails if the files are unreadable or invalid.
    pub fn load(source: S) -> Result<Self, S::Error> {
        let files = source.read()?;
        let value = Arc::new(source.build_initial(&files)?);
        source.on_poll(true);
        let state = WatchState {
            applied: Some(files),
            last_valid: value.clone(),
            pending: None,
            is_degraded_for_pending: false,
        };
        Ok(Self { source, value: RwLock::new(value), state: Mutex::new(state) })
    }

    /// Returns the current value.
    pub fn current(&self) -> Arc<S::Value> {
        self.value.read().clone()
    }

    /// Returns the source of the value.
    pub fn source(&self) -> &S {
        &self.source
    }

    /// Spawns a task that polls twice per `period`, so that a change takes effect within `period`.
    ///
    /// It compares contents rather than modification times, because Kubernetes swaps symlinks and other tools
    /// preserve timestamps when copying.
    pub fn watch(self: Arc<Self>, tasks: &Tasks, period: Duration) {
        let errors = tasks.reload_errors().clone();
        let name = format!("reload {}", self.source.setting());
        let interval = (period / 2).max(MIN_POLL_INTERVAL);
        tasks.spawn_every(name, interval, move || {
            self.poll_and_report(&errors);
            std::future::ready(())
        });
    }

    /// Polls the files, and keeps the entry of this setting in `errors` up to date. An error is logged once, not on every poll.
    fn poll_and_report(&self, errors: &Mutex<BTreeMap<String, String>>) {
        let setting = self.source.setting();
        match self.poll() {
            Ok(reloaded) => {
                errors.lock().remove(setting);
                if let Some(value) = reloaded {
                    tracing::info!(setting, now = self.source.summary(&value), "reloaded changed files");
                }
            }
            Err(error) => {
                let error = error.to_string();
                let last_error = errors.lock().insert(setting.to_owned(), error.clone());
                if last_error.as_ref() != Some(&error) {
                    tracing::error!(error, setting, "failed to reload files");
                }
            }
        }
    }

    /// Polls the files once. Returns the new value if they changed and have been stable for two polls.
    ///
    /// # Errors
    /// Fails if the files are unreadable or invalid.
    pub fn poll(&self) -> Result<Option<Arc<S::Value>>, S::Error> {
        let result = self.reload_if_changed();
        self.source.on_poll(result.is_ok());
        result
    }

    fn reload_if_changed(&self) -> Result<Option<Arc<S::Value>>, S::Error> {
        let mut state = self.state.lock();
        let previous = state.pending.take();

        let files = self.source.read()?;
        if state.applied.as_ref() == Some(&files) {
            return Ok(None);
        }
        if previous.as_ref() != Some(&files) {
            state.pending = Some(files);
            state.is_degraded_for_pending = false;
            return Ok(None);
        }

        let value = match self.source.build(&files) {
            Ok(value) => Arc::new(value),
            Err(error) => {
                if !state.is_degraded_for_pending
                    && let Some(degraded) = self.source.degrade(&files, &state.last_valid)
                {
                    state.applied = None;
                    state.is_degraded_for_pending = true;
                    *self.value.write() = Arc::new(degraded);
                }
                // Keep the contents pending, so that the next poll fails too instead of debouncing them again.
                state.pending = Some(files);
                return Err(error);
            }
        };

        state.applied = Some(files);
        state.last_valid = value.clone();
        *self.value.write() = value.clone();
        Ok(Some(value))
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    /// A file that contains a number. An empty file means 0.
    struct NumberFile {
        file: PathBuf,
        is_valid: AtomicBool,
    }

    impl FileSource for NumberFile {
        type Files = String;
        type Value = u32;
        type Error = String;

        fn setting(&self) -> &str {
            "number"
        }

        fn read(&self) -> Result<String, String> {
            std::fs::read_to_string(&self.file).map_err(|e| e.to_string())
        }

        fn build(&self, text: &String) -> Result<u32, String> {
            if text.is_empty() { Ok(0) } else { text.parse().map_err(|_| format!("invalid number: {text}")) }
        }

        fn summary(&self, value: &u32) -> String {
            value.to_string()
        }

        fn on_poll(&self, is_valid: bool) {
            self.is_valid.store(is_valid, Ordering::Relaxed);
        }
    }

    #[test]
    fn applies_only_stable_valid_changes() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("number");
        let write = |text: &str| std::fs::write(&file, text).unwrap();
        write("x");
        let source = || NumberFile { file: file.clone(), is_valid: AtomicBool::new(false) };
        assert!(FileWatcher::load(source()).is_err());
        write("1");
        let watcher = FileWatcher::load(source()).unwrap();
        let poll = || watcher.poll().map(|value| value.map(|number| *number));
        let is_valid = || watcher.source().is_valid.load(Ordering::Relaxed);
        assert_eq!((poll(), is_valid(), *watcher.current()), (Ok(None), true, 1));

        // The writer has truncated the file but not yet written to it.
        write("");
        assert_eq!((poll(), *watcher.current()), (Ok(None), 1));
        write("2");
        assert_eq!((poll(), *watcher.current()), (Ok(None), 1));
        assert_eq!((poll(), *watcher.current()), (Ok(Some(2)), 2));
        assert_eq!(poll(), Ok(None));
        // The file stays empty.
        write("");
        assert_eq!((poll(), poll(), *watcher.current()), (Ok(None), Ok(Some(0)), 0));

        write("y");
        let invalid = Err("invalid number: y".to_owned());
        assert_eq!((poll(), poll(), poll(), is_valid()), (Ok(None), invalid.clone(), invalid, false));
        assert_eq!(*watcher.current(), 0);
        write("");
        assert_eq!((poll(), is_valid()), (Ok(None), true));
        std::fs::remove_file(&file).unwrap();
        assert!(poll().is_err() && !is_valid());
        assert_eq!(*watcher.current(), 0);
    }
}
