//! Decides when a new file may be read. Reading a copy of a tracked file would send its lines twice.
//!
//! A new file is *pending* until it has content. If it then matches a *lost* file, one that was deleted or
//! truncated, it takes that file's place and read offset. If it has the same first line as a file that is
//! still present (a *relative*), it is *held* for a while, because rotation may be about to remove the
//! original. Otherwise, or after the hold, it is *admitted* and read from its start.

use std::time::Duration;

use super::{Tracker, to_candidate};
use crate::files::content::Content;
use crate::files::identity::Comparison;
use crate::files::record::Key;
use crate::files::rotation::uncompressed_path;
use crate::files::siblings::FoundFile;
use crate::files::table::Term;
use crate::files::tracked::{Admission, TrackedFile};

/// How long a new file that starts like a tracked one waits for that one to be truncated or deleted.
const COPY_WAIT: Duration = Duration::from_secs(5);

/// A held file that grows by this much within [`COPY_WAIT`] is probably still being copied.
const COPY_PROGRESS_BYTES: u64 = 1 << 20;

impl Tracker {
    /// Decides whether a new file continues a lost one, may be a copy of a present one, or is new content.
    pub(super) fn admit(&mut self, key: Key) {
        let Some(file) = self.table.get(key) else { return };
        let Some(first_line) = file.record.get().fingerprint.first_line else { return };
        let size = file.stat().size;

        let hold = match file.admission {
            // A running hold is left alone, or extended if the copy is still being written.
            Admission::Held { until, size: size_at_start } if self.uptime < until => {
                let mut relatives = self.table.find(file.target.hash, Term::Admitted(first_line));
                let is_being_copied = size >= size_at_start + COPY_PROGRESS_BYTES
                    && relatives.any(|other| other.stat().size >= size);
                if !is_being_copied {
                    return;
                }
                Some(COPY_WAIT.max(until - self.uptime))
            }
            _ if !file.is_present() => None,
            _ => {
                if self.continue_lost_file(key, first_line) {
                    return;
                }
                self.hold_duration(key, first_line)
            }
        };

        if let Some(file) = self.table.get_mut(key) {
            file.admission = match hold {
                Some(wait) => Admission::Held { until: self.uptime + wait, size },
                None => Admission::Admitted,
            };
        }
        self.table.reindex(key);
    }

    /// Continues a lost file in the new file `key`. Returns `false` if none matches.
    fn continue_lost_file(&mut self, key: Key, first_line: u64) -> bool {
        let Some(file) = self.table.get(key) else { return false };
        let found = FoundFile { path: file.location.to_path_buf(), stat: file.stat() };
        let candidate = to_candidate(&found, &file.target);

        let mut lost_files: Vec<_> = self
            .table
            .find(file.target.hash, Term::Lost(first_line))
            .filter_map(|lost| Some((lost.original().evidence(&candidate)?, lost.key)))
            .collect();
        lost_files.sort();
        lost_files.into_iter().any(|(_, lost)| self.continue_in(lost, std::slice::from_ref(&found)))
    }

    /// Returns how long a new file must wait before it is read, if at all.
    fn hold_duration(&self, key: Key, first_line: u64) -> Option<Duration> {
        let file = self.table.get(key)?;
        let is_first_decision = file.admission == Admission::Pending;

        // A file that was rewritten in place with the same first line comes from a restarted program. It is
        // not held as a copy, because a crash loop would overwrite it again during the hold.
        let id = file.stat().id;
        let is_rerun = self
            .table
            .find(file.target.hash, Term::Lost(first_line))
            .any(|lost| lost.path == file.path && lost.location == file.location && lost.stat().id == id);
        let has_relative =
            self.has_other(file, Term::Admitted(first_line)) || self.has_other(file, Term::Held(first_line));

        if self.has_uncompressed_twin(file) || (is_first_decision && has_relative && !is_rerun) {
            Some(COPY_WAIT.max(self.initial_delay))
        } else if is_first_decision && !self.initial_delay.is_zero() {
            Some(self.initial_delay)
        } else {
            None
        }
    }

    /// Returns `true` if `file` may be the compressed form of a file that still exists.
    fn has_uncompressed_twin(&self, file: &TrackedFile) -> bool {
        if self.format.is_some() {
            return false;
        }
        let Some(path) = uncompressed_path(&file.location) else { return false };
        if !self.has_other(file, Term::Location(&path)) {
            return file.target.selects(&path) && path.is_file();
        }

        file.admission == Admission::Pending
            || self.table.find(file.target.hash, Term::Location(&path)).any(|other| starts_like(file, other))
    }

    /// Returns `true` if the target of `file` tracks another file under `term`.
    fn has_other(&self, file: &TrackedFile, term: Term<'_>) -> bool {
        self.table.find(file.target.hash, term).any(|other| other.key != file.key)
    }
}

/// Returns `true` unless the first bytes of `copy` show that it is no copy of `original`.
fn starts_like(copy: &TrackedFile, original: &TrackedFile) -> bool {
    let fingerprint = original.record.get().fingerprint;
    let is_different = Content::open(&copy.location, copy.stat().id, None, copy.target.owner)
        .is_ok_and(|content| fingerprint.compare_head(content.head()) == Comparison::Different);
    !fingerprint.is_empty() && !is_different
}
