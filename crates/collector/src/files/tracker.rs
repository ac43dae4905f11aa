//! Keeps the tracked files of a job in step with the file system.
//!
//! The tracker gathers candidates and reads their content. The decisions are those of [`super::identity`] and
//! [`super::rotation`].

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use skald_formats::compression::Compression;
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;

use super::content::Content;
use super::descriptors::DescriptorBudget;
use super::identity::{Candidate, Comparison, Evidence, Fingerprint, Presence, Selection, Stat};
use super::positions::Positions;
use super::record::{Key, Record};
use super::rotation::{Generation, RotatedName, is_missed_generation, uncompressed_path};
use super::siblings::{FoundFile, MAX_UNCROWDED_ENTRIES, Sibling, Siblings, stat_file};
use super::table::{StreamKey, Table, Term};
use super::tracked::{Admission, Change, TrackedFile};
use crate::targets::FileTarget;

/// How long a new file that starts like a tracked one waits for that one to be truncated or deleted.
const COPY_WAIT: Duration = Duration::from_secs(5);

/// A held file that grows by this much within [`COPY_WAIT`] is probably still being copied.
const COPY_PROGRESS_BYTES: u64 = 1 << 20;

/// Delay after which a search of a directory is repeated once.
const SEARCH_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A file that was last written this long before its discovery counts as old.
const OLD_FILE_AGE: Duration = Duration::from_mins(1);

/// A path that a target selects.
pub(super) struct Match {
    pub(super) path: PathBuf,
    pub(super) target: Arc<FileTarget>,
    /// Whether the target's first scan found the path, which may thus have existed for a while.
    pub(super) is_initial: bool,
}

impl Match {
    pub(super) fn key(&self) -> (u64, &Path) {
        (self.target.hash, &self.path)
    }
}

/// What became of a tracked file that has left its location.
enum Fate<'a> {
    Continued(Continuation<'a>),
    /// The file was a held copy, and its original has already been continued in its compressed form.
    Redundant,
    Unknown,
}

/// A file on disk that continues a tracked file.
struct Continuation<'a> {
    candidate: Candidate<'a>,
    /// `None` if the candidate is the same, unchanged inode.
    content: Option<Content>,
    comparison: Comparison,
    /// The file as which the candidate is tracked so far, without having been admitted.
    holder: Option<Key>,
}

pub(super) struct Tracker {
    pub(super) table: Table,
    /// Paths to examine.
    pub(super) queue: VecDeque<Match>,
    pub(super) positions: Arc<Positions>,
    pub(super) descriptors: Arc<DescriptorBudget>,
    job: Arc<str>,
    /// The format and the initial delay, if this is a `decompression` job.
    format: Option<Compression>,
    initial_delay: Duration,
    siblings: Siblings,
    now: Timestamp,
    uptime: Duration,
}

impl Tracker {
    pub(super) fn new(
        table: Table,
        positions: Arc<Positions>,
        job: &str,
        format: Option<Compression>,
        initial_delay: Duration,
    ) -> Self {
        Self {
            table,
            queue: VecDeque::new(),
            descriptors: positions.descriptors.clone(),
            positions,
            job: job.into(),
            format,
            initial_delay,
            siblings: Siblings::default(),
            now: 0,
            uptime: Duration::ZERO,
        }
    }

    pub(super) fn start_poll(&mut self, now: Timestamp, uptime: Duration) {
        self.now = now;
        self.uptime = uptime;
        self.siblings = Siblings::default();
    }

    /// Gives a new target the files that removed targets or an earlier run have tracked at its paths.
    pub(super) fn add_target(&mut self, target: &Arc<FileTarget>, orphans: &[StreamKey]) {
        for stream in orphans {
            if !self.has_stream(target, &stream.path)
                && self.table.generations(stream).any(|file| selects_record(target, &file.record.get()))
            {
                self.reassign(stream, target);
            }
        }

        let records = self.positions.claim(&self.job, target.hash, |record| self.can_resume(target, record));
        for mut record in records {
            let location: Arc<Path> = Path::new(&**record.location()).into();
            if record.is_bare() && self.complete_record(&mut record, &location).is_none() {
                continue;
            }
            self.insert(record, target, location);
        }
    }

    fn has_stream(&self, target: &FileTarget, path: &Arc<str>) -> bool {
        self.table.has_stream(&StreamKey { target: target.hash, path: path.clone() })
    }

    /// Hands all generations of a stream over to `target`.
    fn reassign(&mut self, stream: &StreamKey, target: &Arc<FileTarget>) {
        for key in self.table.generation_keys(stream, |_| true) {
            let Some(mut file) = self.table.remove(key) else { continue };
            file.record.update(|record| record.assign(&self.job, target));
            file.target = target.clone();
            self.table.insert(file);
        }
    }

    /// Returns `true` if `target` selects the record's file, and tracks neither its path nor its inode yet.
    fn can_resume(&self, target: &FileTarget, record: &Record) -> bool {
        let id = record.stat.id;
        selects_record(target, record)
            && !self.has_stream(target, &record.path)
            && !self.table.find(target.hash, Term::Inode(id.inode())).any(|file| file.stat().id == id)
    }

    /// Identifies the file that an entry of the positions file refers to. Returns `None` if there is none.
    fn complete_record(&self, record: &mut Record, location: &Path) -> Option<()> {
        let stat = stat_file(location)?;
        let position = record.fingerprint.offset;
        record.stat = stat;
        record.written_at = stat.modified;
        record.link_target = link_target(location);

        if let Ok(mut content) = Content::open(location, stat.id, self.format) {
            record.lines = self.format.map(|_| position);
            let offset = if self.format.is_some() { content.skip_lines(position).ok()? } else { position };
            record.is_complete = content.is_complete_at(offset);
            record.fingerprint = content.fingerprint(offset).ok()??;
        }
        Some(())
    }

    fn insert(&mut self, mut record: Record, target: &Arc<FileTarget>, location: Arc<Path>) -> Key {
        record.assign(&self.job, target);
        let is_old = record.written_at < self.now.minus(OLD_FILE_AGE);
        let record = self.positions.track(record);
        let mut file = TrackedFile::new(record, target.clone(), location, self.format, self.uptime);
        file.is_old = is_old;
        if file.is_current() {
            // Promtail's troubleshooting guides tell users to search for this exact message.
            tracing::info!(key = &*file.path, "Adding target");
        }

        let key = file.key;
        self.table.insert(file);
        key
    }

    /// Forgets a file and its record.
    pub(super) fn remove(&mut self, key: Key) {
        self.table.remove(key);
        self.positions.remove(key);
    }

    /// Examines a path that a target selects, and tracks its file unless that is already the case.
    pub(super) fn examine(&mut self, Match { path, target, is_initial }: Match) {
        for key in self.table.find_keys(target.hash, Term::Location(&path)) {
            self.table.wake(key);
            self.check(key);
        }
        if self.table.find(target.hash, Term::Location(&path)).next().is_some() {
            return;
        }

        let stream = StreamKey { target: target.hash, path: path.to_string_lossy().into() };
        let is_known = self.table.has_stream(&stream);
        let link_target = link_target(&path);
        let key = stat_file(&path).and_then(|stat| {
            let candidate = Candidate { path: &path, stat, selection: Selection::Selected };
            self.track(&target, &stream.path, link_target, &candidate)
        });

        if is_known {
            self.find_missed_generations(&stream, None);
            if let Some(file) = key.and_then(|key| self.table.get_mut(key)) {
                file.search_at = Some(self.uptime + SEARCH_RETRY_DELAY);
            }
        } else if is_initial {
            self.find_missed_generations(&stream, Some(self.positions.unread_since));
        }
    }

    /// Starts tracking `candidate` under the name `path`. Returns `None` if its inode is tracked already.
    fn track(
        &mut self,
        target: &Arc<FileTarget>,
        path: &Arc<str>,
        link_target: Option<Arc<str>>,
        candidate: &Candidate<'_>,
    ) -> Option<Key> {
        let Candidate { path: location, stat, selection } = *candidate;
        for key in self.table.find_keys(target.hash, Term::Inode(stat.id.inode())) {
            self.table.wake(key);
            self.check(key);
            let Some(file) = self.table.get(key) else { continue };

            // A hard link or a symlink is another name for the same file.
            let is_alias = file.is_present() && file.stat().id == stat.id;
            let is_better_name =
                is_alias && selection == Selection::Selected && !file.record.get().is_selected;
            let has_moved = (!file.is_present() || is_better_name)
                && self.continue_in(key, &[FoundFile { path: location.into(), stat }]);
            if is_alias || has_moved {
                return None;
            }
        }

        let record = Record {
            path: path.clone(),
            link_target,
            moved_to: Some(location.to_string_lossy().into()).filter(|location| location != path),
            stat,
            written_at: stat.modified,
            lines: self.format.map(|_| 0),
            ..Record::default()
        };
        let key = self.insert(record, target, location.into());
        self.check(key);
        Some(key)
    }

    /// Checks a file, and follows it if it has moved.
    pub(super) fn check(&mut self, key: Key) {
        let Some(file) = self.table.get_mut(key) else { return };
        let first_line = file.record.get().fingerprint.first_line;
        let change = file.check(self.uptime);
        let is_retry = file.search_at.take_if(|time| *time <= self.uptime).is_some();
        let is_present = file.is_present();
        let is_admitted = file.is_admitted();
        let since = if let Change::Filled(since) = change { Some(since) } else { None };
        let may_have_missed = ((is_retry || since.is_some()) && file.is_current()).then(|| file.stream());

        if change == Change::Truncated {
            tracing::info!(path = %file.location.display(), "file was truncated or rewritten");
            file.close();
            file.record.update(|record| record.presence = Presence::Truncated);
        }
        if change == Change::Truncated || file.record.get().fingerprint.first_line != first_line {
            self.table.reindex(key);
        }

        if matches!(change, Change::Left | Change::Truncated) || (is_retry && !is_present) {
            self.search(key, is_present);
        } else if let Some(stream) = may_have_missed {
            self.find_missed_generations(&stream, since);
        }

        if !is_admitted {
            self.admit(key);
        }
        if let Some(file) = self.table.get_mut(key) {
            file.apply_budget(&self.descriptors);
        }
    }

    /// Searches for a file that has left its location, or for a copy of it.
    fn search(&mut self, key: Key, is_first_attempt: bool) {
        let Some(file) = self.table.get(key) else { return };
        let stream = file.stream();
        let target = file.target.clone();
        let mut vacated = vec![file.location.to_path_buf(), PathBuf::from(&*file.path)];
        vacated.dedup();

        let renamed = find_by_descriptor(file);
        let is_found = self.continue_in(key, renamed.as_slice()) || {
            let candidates = self.gather_candidates(key);
            self.continue_in(key, &candidates)
        };
        if !is_found && is_first_attempt {
            self.mark_lost(key);
        }

        // A file that was replaced in place may also have been rotated since the last check.
        if let Some(file) = self.table.get_mut(key).filter(|file| file.is_current()) {
            file.search_at = Some(self.uptime);
        }

        self.table.publish(&stream);
        for path in vacated.into_iter().filter(|path| target.selects(path)) {
            self.queue.push_front(Match { path, target: target.clone(), is_initial: false });
        }
    }

    /// Records that a search has failed, and schedules another one.
    fn mark_lost(&mut self, key: Key) {
        let Some(file) = self.table.get_mut(key) else { return };
        if file.is_present() {
            file.record.update(|record| record.presence = Presence::Missing);
        }

        file.changed_at = self.uptime;
        file.is_old = false;
        file.reader.has_more = true;
        file.search_at = Some(self.uptime + SEARCH_RETRY_DELAY);
        self.table.reindex(key);
    }

    /// Returns the files that may continue a tracked file.
    fn gather_candidates(&mut self, key: Key) -> Vec<FoundFile> {
        let Some(file) = self.table.get(key) else { return vec![] };
        let table = &self.table;
        let target = file.target.hash;
        let mut candidates = Vec::from_iter(FoundFile::at(file.location.to_path_buf()));

        let has_other_dir = file.origin.parent() != file.location.parent();
        for path in [&file.location].into_iter().chain(has_other_dir.then_some(&file.origin)) {
            let siblings = self.siblings.list(table, target, path, OsStr::new(""));
            if siblings.len() <= MAX_UNCROWDED_ENTRIES {
                candidates.extend(siblings.iter().filter_map(Sibling::to_found_file));
                continue;
            }

            let id = file.stat().id;
            let renamed = siblings.iter().filter(|sibling| sibling.stat().is_some_and(|stat| stat.id == id));
            candidates.extend(renamed.filter_map(Sibling::to_found_file));
            for prefix in [file.origin.file_stem(), file.location.file_name()].into_iter().flatten() {
                let related = self.siblings.list(table, target, path, prefix);
                candidates.extend(related.iter().filter_map(Sibling::to_found_file));
            }
        }

        // The directory may have been renamed: as from `run` to `run.bak`, or to where another generation is.
        if let Some(dir) = file.location.parent()
            && let Some(name) = file.location.file_name()
        {
            let similar = self.siblings.list(table, target, dir, dir.file_name().unwrap_or_default());
            let similar_dirs = similar.iter().map(|sibling| sibling.path.as_path());
            let generation_dirs = table
                .generations(&file.stream())
                .filter_map(|other| other.location.parent())
                .filter(|other| *other != dir);
            let moved = similar_dirs.chain(generation_dirs).filter_map(|dir| FoundFile::at(dir.join(name)));
            candidates.extend(moved.filter(|found| found.stat.id == file.stat().id));
        }

        let first_line = file.record.get().fingerprint.first_line;
        if let Some(first_line) = first_line {
            let held = table.find(target, Term::Held(first_line));
            candidates.extend(held.filter_map(|held| FoundFile::at(held.location.to_path_buf())));
        }
        candidates
    }

    /// Moves a tracked file to the best candidate that continues it. Returns `false` if there is none.
    fn continue_in(&mut self, key: Key, candidates: &[FoundFile]) -> bool {
        if candidates.is_empty() {
            return false;
        }
        let Some(file) = self.table.get_mut(key) else { return false };
        let fingerprint = file.final_fingerprint();

        match self.find_continuation(key, &fingerprint, candidates) {
            Fate::Continued(continuation) => self.follow(key, continuation),
            Fate::Redundant => {
                self.remove(key);
                true
            }
            Fate::Unknown => false,
        }
    }

    /// Picks the first candidate, by rank, whose content matches exactly, or else the first acceptable shorter one.
    fn find_continuation<'a>(
        &self,
        key: Key,
        fingerprint: &Fingerprint,
        candidates: &'a [FoundFile],
    ) -> Fate<'a> {
        let Some(file) = self.table.get(key) else { return Fate::Unknown };
        let original = file.original();

        let mut shorter = None;
        for (evidence, candidate) in rank(file, candidates) {
            let Candidate { path, stat, .. } = candidate;
            let holder = self.find_holder(file, &candidate);
            if holder.is_some_and(TrackedFile::is_admitted) {
                if evidence == Evidence::Compressed && !file.is_admitted() {
                    return Fate::Redundant;
                }
                continue;
            }

            // If the file was replaced and then copied, the copy's turn comes only after the truncation.
            let is_replaced = original.presence == Presence::Present && evidence == Evidence::Rotated;
            if is_replaced && uncompressed_path(path).is_none() && is_copy(path, stat, original.location) {
                continue;
            }

            let mut content = None;
            let mut comparison = Comparison::Same;
            if evidence != Evidence::SameInode || stat != original.stat {
                let Ok(mut opened) = Content::open(path, stat.id, self.format) else { continue };
                comparison = opened.compare_fully(fingerprint).unwrap_or(Comparison::Different);
                content = Some(opened);
            }
            if !original.accepts(&candidate, evidence, comparison) {
                continue;
            }

            let holder = holder.map(|holder| holder.key);
            let continuation = Continuation { candidate, content, comparison, holder };
            if comparison == Comparison::Same {
                return Fate::Continued(continuation);
            }
            shorter.get_or_insert(continuation);
        }
        shorter.map_or(Fate::Unknown, Fate::Continued)
    }

    /// Moves a tracked file to its continuation. Returns `false` if that cannot be read.
    fn follow(&mut self, key: Key, continuation: Continuation<'_>) -> bool {
        let Continuation { candidate, mut content, comparison, holder } = continuation;
        let Some(file) = self.table.get_mut(key) else { return false };
        if comparison == Comparison::Shorter
            && let Some(copy) = &mut content
            && file.shorten_to(copy).is_err()
        {
            return false;
        }

        let stream = file.stream();
        let has_changed_dir = file.location.parent() != candidate.path.parent();
        file.move_to(&candidate, content, self.uptime);
        file.apply_budget(&self.descriptors);

        // The lost generations may have moved to the same directory.
        if has_changed_dir {
            for lost in self.table.generation_keys(&stream, |other| !other.is_present()) {
                if let Some(file) = self.table.get_mut(lost) {
                    file.search_at = Some(self.uptime);
                }
                self.table.wake(lost);
            }
        }

        if let Some(holder) = holder {
            self.remove(holder);
        }
        self.table.reindex(key);
        self.table.wake(key);
        true
    }

    /// Returns the tracked file other than `file` that `candidate` is.
    fn find_holder(&self, file: &TrackedFile, candidate: &Candidate<'_>) -> Option<&TrackedFile> {
        let Candidate { path, stat, .. } = *candidate;
        let same_number = self.table.find(file.target.hash, Term::Inode(stat.id.inode()));
        same_number.filter(|other| other.key != file.key && other.stat().id == stat.id).find(|other| {
            if other.stat() == stat {
                return true;
            }
            let fingerprint = other.record.get().fingerprint;
            Content::open(path, stat.id, self.format)
                .and_then(|mut content| content.compare_fully(&fingerprint))
                .is_ok_and(|comparison| comparison == Comparison::Same)
        })
    }

    /// Decides whether a new file continues a lost one, may be a copy of a present one, or is new content.
    fn admit(&mut self, key: Key) {
        let Some(file) = self.table.get(key) else { return };
        let Some(first_line) = file.record.get().fingerprint.first_line else { return };
        let size = file.stat().size;

        let hold = match file.admission {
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

        // A crash loop would overwrite its log again during the hold.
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

    /// Tracks the files that were created at a stream's path and rotated away unseen. `since` is when the path
    /// was last observed, if no tracked file tells.
    fn find_missed_generations(&mut self, stream: &StreamKey, since: Option<Timestamp>) {
        for key in self.table.generation_keys(stream, |file| !file.is_current() && file.is_present()) {
            if self.table.wake_if_changed(key) {
                self.check(key);
            }
        }

        let Some(newest) = self.table.generations(stream).max_by_key(|file| file.order()) else { return };
        let target = newest.target.clone();
        let origin = newest.origin.clone();
        let link_target = newest.record.get().link_target.clone();
        let earlier: Vec<_> = self
            .table
            .generations(stream)
            .filter(|file| !file.is_current())
            .map(TrackedFile::original)
            .collect();

        let since = since.or(earlier.iter().map(|file| file.written_at).max());
        if !earlier.is_empty() {
            // The listing must be newer than the current file, or a generation could fall in between.
            self.siblings.invalidate(target.hash, &origin);
        } else if since.is_none_or(|since| !has_dir_changed(&origin, since)) {
            return;
        }

        let known = earlier.iter().filter(|file| file.presence == Presence::Present).filter_map(|file| {
            let name = RotatedName::parse(&origin, file.location)?;
            Some(Generation { name, written_at: file.written_at, modified: file.stat.modified })
        });
        let known: Vec<_> = known.collect();
        let prefix = origin.file_stem().unwrap_or_default();
        let siblings = self.siblings.list(&self.table, target.hash, &origin, prefix);

        for FoundFile { path, stat } in missed_generations(siblings, &target, &origin, &known, since) {
            let candidate = Candidate { path: &path, stat, selection: Selection::Unmatched };
            self.track(&target, &stream.path, link_target.clone(), &candidate);
        }
    }
}

/// Returns `true` if `target` selects the path at which the file was discovered, or at which it was last seen.
fn selects_record(target: &FileTarget, record: &Record) -> bool {
    let mut paths = [&record.path].into_iter().chain(&record.moved_to);
    paths.any(|path| target.selects(Path::new(&**path)))
}

/// Finds a renamed file through its open descriptor.
fn find_by_descriptor(file: &TrackedFile) -> Option<FoundFile> {
    let id = file.stat().id;
    let canonical = file.descriptor_path()?;
    // Prefer the spelling that the target's pattern matches.
    let beside = canonical.file_name().map(|name| file.location.with_file_name(name));
    beside.into_iter().chain([canonical]).filter_map(FoundFile::at).find(|found| found.stat.id == id)
}

/// Returns the candidates that may continue `file`: strongest evidence first, and then oldest first.
fn rank<'a>(file: &TrackedFile, candidates: &'a [FoundFile]) -> Vec<(Evidence, Candidate<'a>)> {
    let original = file.original();
    let mut ranked = vec![];
    for found in candidates {
        let candidate = to_candidate(found, &file.target);
        if let Some(evidence) = original.evidence(&candidate) {
            ranked.push((evidence, candidate));
        }
    }

    ranked.sort_by_cached_key(|(evidence, candidate)| {
        let age = RotatedName::parse(original.origin, candidate.path).map(|name| name.age());
        (*evidence, candidate.stat.modified, age)
    });
    ranked
}

fn to_candidate<'a>(found: &'a FoundFile, target: &FileTarget) -> Candidate<'a> {
    Candidate { path: &found.path, stat: found.stat, selection: target.select(&found.path) }
}

/// Returns the siblings that are missed generations of `origin`, oldest first.
fn missed_generations(
    siblings: &[Sibling],
    target: &FileTarget,
    origin: &Path,
    known: &[Generation<'_>],
    since: Option<Timestamp>,
) -> Vec<FoundFile> {
    let mut missed = vec![];
    for Sibling { path, .. } in siblings {
        // Selected files are tracked under their own names.
        if let Some(name) = RotatedName::parse(origin, path)
            && target.select(path) == Selection::Unmatched
            && let Some(stat) = stat_file(path).filter(|stat| stat.size > 0)
            && is_missed_generation(name, stat.modified, known, since)
            && !uncompressed_path(path).is_some_and(|path| path.exists())
            && !is_copy(path, stat, origin)
        {
            missed.push(FoundFile { path: path.clone(), stat });
        }
    }

    missed.sort_by_cached_key(|found| {
        let age = RotatedName::parse(origin, &found.path).map(|name| name.age());
        (found.stat.modified, age)
    });
    missed
}

/// Returns `true` unless the first bytes of `copy` show that it is no copy of `original`.
fn starts_like(copy: &TrackedFile, original: &TrackedFile) -> bool {
    let fingerprint = original.record.get().fingerprint;
    let is_different = Content::open(&copy.location, copy.stat().id, None)
        .is_ok_and(|content| fingerprint.compare_head(content.head()) == Comparison::Different);
    !fingerprint.is_empty() && !is_different
}

/// Resolves a symlink. Container runtimes rotate the target, in its own directory.
fn link_target(path: &Path) -> Option<Arc<str>> {
    if !path.is_symlink() {
        return None;
    }
    let target = fs::canonicalize(path).ok()?;
    Some(target.to_string_lossy().into())
}

/// Returns `true` if an entry was added to or removed from the directory of `path` after `since`.
fn has_dir_changed(path: &Path, since: Timestamp) -> bool {
    fs::metadata(path.with_file_name(".")).is_ok_and(|dir| Stat::from_metadata(&dir).modified > since)
}

/// Returns `true` if the file at `path` is a copy of `original`, which has not been truncated yet.
fn is_copy(path: &Path, stat: Stat, original: &Path) -> bool {
    let Some(Stat { id, .. }) = stat_file(original) else { return false };
    // A generation that was renamed is older than the file that replaced it.
    if stat.id.born.zip(id.born).is_some_and(|(copy, original)| copy < original) {
        return false;
    }

    let Ok(mut copy) = Content::open(path, stat.id, None) else { return false };
    let Ok(len) = copy.len() else { return false };
    let Ok(mut original) = Content::open(original, id, None) else { return false };
    let Ok(Some(fingerprint)) = copy.fingerprint(len) else { return false };
    matches!(original.compare(&fingerprint), Ok(Comparison::Same))
}
