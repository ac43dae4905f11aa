//! Keeps the tracked files of a job in step with the file system.
//!
//! The tracker gathers candidates and reads their content. The decisions are those of [`super::identity`] and
//! [`super::rotation`].
//!
//! The *current* generation of a [stream](super::table) is the one that is still at its path. A file's *origin* is
//! the path it was written to, after resolving a symlink.

mod admission;
mod search;

use std::collections::VecDeque;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use skald_formats::compression::Compression;
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;

use super::content::{Content, stat_file};
use super::descriptors::DescriptorBudget;
use super::identity::{Candidate, Comparison, Presence, Selection, Stat};
use super::positions::{Positions, STARTUP_PERIOD};
use super::record::{Key, Record};
use super::rotation::{
    Gap, Generation, RotatedName, is_missed_generation, is_named_after, uncompressed_path,
};
use super::siblings::{FoundFile, Sibling, Siblings};
use super::table::{StreamKey, Table, Term};
use super::targets::FileTarget;
use super::tracked::{Change, TrackedFile};

/// Delay after which a search of a directory is repeated once.
const SEARCH_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A file that was last written this long before its discovery counts as old.
const OLD_FILE_AGE: Duration = Duration::from_mins(1);

/// A path that a target selects.
#[derive(Clone)]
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
    /// The targets for which [`Self::warn_of_unread_siblings`] is due.
    unchecked_targets: Vec<Arc<FileTarget>>,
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
            unchecked_targets: Vec::new(),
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
        if self.uptime < STARTUP_PERIOD {
            self.unchecked_targets.push(target.clone());
        }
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
            if record.is_bare() && self.complete_record(&mut record, target, &location).is_none() {
                continue;
            }
            let key = self.insert(record, target, location);
            if let Some(file) = self.table.get_mut(key) {
                file.is_awaited = file.is_current();
            }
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
    fn complete_record(&self, record: &mut Record, target: &FileTarget, location: &Path) -> Option<()> {
        let stat = stat_file(location)?;
        let position = record.fingerprint.offset;
        record.stat = stat;
        record.written_at = stat.modified;
        record.link_target = link_target(location);

        if let Ok(mut content) = Content::open(location, stat.id, self.format, target.owner) {
            record.lines = self.format.map(|_| position);
            // In a `decompression` job, the position counts lines instead of bytes.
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
            // A new file at a known path means that the path was rotated, possibly more than once.
            self.find_missed_generations(&stream, None);
            if let Some(file) = key.and_then(|key| self.table.get_mut(key)) {
                file.search_at = Some(self.uptime + SEARCH_RETRY_DELAY);
            }
        } else if is_initial {
            // The path may have been rotated while the collector was not running.
            self.find_missed_generations(&stream, Some(self.positions.unread_since));
        }
    }

    /// Warns of the untracked files that are named after a log and were written since the last run, unless that log provably
    /// continues. They may be generations that no rule recognizes, such as `app.log.1.bak`, or the logs of other processes.
    ///
    /// Call it when no scan is due and the queue is empty, so that all generations are tracked and each directory is listed once.
    pub(super) fn warn_of_unread_siblings(&mut self) {
        let since = self.positions.unread_since;
        for target in std::mem::take(&mut self.unchecked_targets) {
            for log in target.find_past_and_present_files() {
                let is_continued =
                    self.table.find(target.hash, Term::Location(&log)).any(|file| file.is_proven);
                if is_continued || !has_dir_changed(&log, since) {
                    continue;
                }
                let stem = log.file_stem().unwrap_or_default();
                for sibling in self.siblings.list(&self.table, target.hash, &log, stem) {
                    if is_named_after(&log, &sibling.path)
                        && !target.selects(&sibling.path)
                        && self.table.find(target.hash, Term::Location(&sibling.path)).next().is_none()
                        && sibling.stat().is_some_and(|stat| stat.size > 0 && stat.modified > since)
                    {
                        tracing::warn!(path = %sibling.path.display(), "file is not read, but may be a rotated log");
                    }
                }
            }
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

        let found_at: Arc<str> = location.to_string_lossy().into();
        let record = Record {
            path: path.clone(),
            link_target,
            moved_to: (found_at != *path).then_some(found_at),
            stat,
            written_at: stat.modified,
            lines: self.format.is_some().then_some(0),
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
        let empty_at = if let Change::Filled(mtime) = change { Some(mtime) } else { None };
        // An empty file has no fingerprint, so it may have been filled and rotated without a trace.
        let may_have_missed = (is_retry || empty_at.is_some()) && file.is_current();
        let stream_to_search = may_have_missed.then(|| file.stream());

        if change == Change::Truncated {
            tracing::info!(path = %file.location.display(), "file was truncated or rewritten");
            file.close();
            file.record.update(|record| record.presence = Presence::Truncated);
        }
        if change == Change::Truncated || file.record.get().fingerprint.first_line != first_line {
            self.table.reindex(key);
        }

        if matches!(change, Change::Left | Change::Truncated) || (is_retry && !is_present) {
            // A failed search marks the file as lost, so a file that still counted as present has had none.
            let is_first_attempt = is_present;
            self.search(key, is_first_attempt);
        } else if let Some(stream) = stream_to_search {
            self.find_missed_generations(&stream, empty_at);
        }

        if !is_admitted {
            self.admit(key);
        }
        if let Some(file) = self.table.get_mut(key) {
            file.apply_budget(&self.descriptors);
        }
    }

    /// Tracks the files that were created at a stream's path and rotated away unseen. `since` is when the path
    /// was last observed. It defaults to the last write to the stream's earlier generations.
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

        let Some(start) = since.or(earlier.iter().map(|file| file.written_at).max()) else { return };
        let was_empty = self.table.generations(stream).any(|file| file.is_awaited && !file.is_admitted());
        if !earlier.is_empty() {
            // The listing must be newer than the current file, or a generation could fall in between.
            self.siblings.invalidate(target.hash, &origin);
        } else if !has_dir_changed(&origin, start) {
            return;
        }

        let known = earlier.iter().filter(|file| file.presence == Presence::Present).filter_map(|file| {
            let name = RotatedName::parse(&origin, file.location)?;
            Some(Generation { name, written_at: file.written_at, modified: file.stat.modified })
        });
        let known: Vec<_> = known.collect();
        let prefix = origin.file_stem().unwrap_or_default();
        let siblings = self.siblings.list(&self.table, target.hash, &origin, prefix);

        for FoundFile { path, stat } in
            missed_generations(siblings, &target, &origin, &known, Gap { start, was_empty })
        {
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

fn to_candidate<'a>(found: &'a FoundFile, target: &FileTarget) -> Candidate<'a> {
    Candidate { path: &found.path, stat: found.stat, selection: target.select(&found.path) }
}

/// Returns the siblings that are missed generations of `origin`, oldest first.
fn missed_generations(
    siblings: &[Sibling],
    target: &FileTarget,
    origin: &Path,
    known: &[Generation<'_>],
    gap: Gap,
) -> Vec<FoundFile> {
    let mut missed = vec![];
    for Sibling { path, .. } in siblings {
        // Selected files are tracked under their own names.
        if let Some(name) = RotatedName::parse(origin, path)
            && target.select(path) == Selection::Unmatched
            && let Some(stat) = stat_file(path).filter(|stat| stat.size > 0)
            && is_missed_generation(name, stat.modified, known, gap)
            && !uncompressed_path(path).is_some_and(|path| path.exists())
            && !is_copy(path, stat, origin)
        {
            missed.push(FoundFile { path: path.clone(), stat });
        }
    }

    missed.sort_by_cached_key(|found| {
        let recency = RotatedName::parse(origin, &found.path).map(|name| name.recency());
        (found.stat.modified, recency)
    });
    missed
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

    let Ok(mut copy) = Content::open(path, stat.id, None, None) else { return false };
    let Ok(len) = copy.len() else { return false };
    let Ok(mut original) = Content::open(original, id, None, None) else { return false };
    let Ok(Some(fingerprint)) = copy.fingerprint(len) else { return false };
    matches!(original.compare(&fingerprint), Ok(Comparison::Same))
}
