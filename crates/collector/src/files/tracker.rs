//! Keeps the tracked files of a job in step with the file system.
//!
//! The tracker gathers candidates and reads their content. The decisions are those of [`super::identity`] and
//! [`super::rotation`].

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use skald_formats::compression::Compression;
use skald_model::Timestamp;
use skald_model::time::{MINUTE, SECOND};

use super::content::Content;
use super::descriptors::DescriptorBudget;
use super::identity::{Candidate, Comparison, Evidence, FileId, Presence, Selection, Stat};
use super::positions::Positions;
use super::record::{Key, Record};
use super::rotation::{Generation, RotatedName, is_missed_generation, uncompressed_path};
use super::siblings::{MAX_UNCROWDED_ENTRIES, Sibling, Siblings, stat_file};
use super::table::{StreamKey, Table, Term};
use super::tracked::{Admission, Change, TrackedFile};
use crate::targets::FileTarget;

/// How long a new file that starts like a tracked one waits for that one to be truncated or deleted.
const COPY_WAIT: i64 = 5 * SECOND;

/// A held file that grows by this much within [`COPY_WAIT`] is probably still being copied.
const COPY_PROGRESS_BYTES: u64 = 1 << 20;

/// Delay after which a search of a directory is repeated once.
const SEARCH_RETRY_DELAY: i64 = SECOND;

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

pub(super) struct Tracker {
    pub(super) table: Table,
    /// Paths to examine.
    pub(super) queue: VecDeque<Match>,
    pub(super) positions: Arc<Positions>,
    pub(super) descriptors: Arc<DescriptorBudget>,
    job: Arc<str>,
    /// The format and the initial delay, if this is a `decompression` job.
    format: Option<Compression>,
    initial_delay: i64,
    siblings: Siblings,
    now: Timestamp,
    uptime: i64,
}

impl Tracker {
    pub(super) fn new(
        table: Table,
        positions: Arc<Positions>,
        job: &str,
        format: Option<Compression>,
        initial_delay: i64,
    ) -> Self {
        let descriptors = positions.descriptors.clone();
        let queue = VecDeque::new();
        let siblings = Siblings::default();
        let job = job.into();
        Self { table, queue, positions, descriptors, job, format, initial_delay, siblings, now: 0, uptime: 0 }
    }

    pub(super) fn start_poll(&mut self, now: Timestamp, uptime: i64) {
        (self.now, self.uptime, self.siblings) = (now, uptime, Siblings::default());
    }

    /// Gives a new target the files that removed targets or an earlier run have tracked at its paths.
    pub(super) fn add_target(&mut self, target: &Arc<FileTarget>, orphans: &[StreamKey]) {
        let selects = |record: &Record| {
            let mut paths = [&record.path].into_iter().chain(&record.moved_to);
            paths.any(|path| target.selects(Path::new(&**path)))
        };
        let is_new =
            |table: &Table, path: &Arc<str>| table.generations(&(target.hash, path.clone())).next().is_none();
        for stream in orphans {
            if is_new(&self.table, &stream.1)
                && self.table.generations(stream).any(|file| selects(&file.record.get()))
            {
                let keys: Vec<Key> = self.table.generations(stream).map(|file| file.key).collect();
                for key in keys {
                    let Some(mut file) = self.table.remove(key) else { continue };
                    file.record.update(|record| record.assign(&self.job, target));
                    file.target = target.clone();
                    self.table.insert(file);
                }
            }
        }
        let is_tracked = |id: FileId| {
            self.table.find(target.hash, Term::Inode(id.inode())).any(|file| file.stat().id == id)
        };
        let is_wanted = |record: &Record| {
            selects(record) && is_new(&self.table, &record.path) && !is_tracked(record.stat.id)
        };
        for mut record in self.positions.claim(&self.job, target.hash, is_wanted) {
            let location: Arc<Path> = Path::new(&**record.location()).into();
            if record.is_bare() && self.complete_record(&mut record, &location).is_none() {
                continue;
            }
            self.insert(record, target, location);
        }
    }

    /// Identifies the file that an entry of the positions file refers to. Returns `None` if there is none.
    fn complete_record(&self, record: &mut Record, location: &Path) -> Option<()> {
        let stat = stat_file(location)?;
        let position = record.fingerprint.offset;
        (record.stat, record.written_at, record.link_target) = (stat, stat.modified, link_target(location));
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
        let is_old = record.written_at < self.now - MINUTE;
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
        let stream: StreamKey = (target.hash, path.to_string_lossy().into());
        let is_known = self.table.generations(&stream).next().is_some();
        let link_target = link_target(&path);
        let key = stat_file(&path).and_then(|stat| {
            let candidate = Candidate { path: &path, stat, selection: Selection::Selected };
            self.track(&target, &stream.1, link_target, &candidate)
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
            let has_moved =
                (!file.is_present() || is_better_name) && self.continue_in(key, &[(location.into(), stat)]);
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
        let id = file.stat().id;
        let mut vacated = vec![file.location.to_path_buf(), PathBuf::from(&*file.path)];
        vacated.dedup();
        // The descriptor's path is canonical. Prefer the spelling that the target's pattern matches.
        let open_at = file.descriptor_path();
        let beside =
            open_at.as_deref().and_then(Path::file_name).map(|name| file.location.with_file_name(name));
        let renamed = beside.into_iter().chain(open_at).filter_map(with_stat).find(|(_, stat)| stat.id == id);
        let is_found = self.continue_in(key, renamed.as_slice()) || {
            let candidates = self.gather_candidates(key);
            self.continue_in(key, &candidates)
        };
        if let Some(file) = self.table.get_mut(key).filter(|_| !is_found && is_first_attempt) {
            if file.is_present() {
                file.record.update(|record| record.presence = Presence::Missing);
            }
            (file.changed_at, file.is_old, file.reader.has_more) = (self.uptime, false, true);
            file.search_at = Some(self.uptime + SEARCH_RETRY_DELAY);
            self.table.reindex(key);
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

    /// Returns the files that may continue a tracked file.
    fn gather_candidates(&mut self, key: Key) -> Vec<(PathBuf, Stat)> {
        let Some(file) = self.table.get(key) else { return vec![] };
        let table = &self.table;
        let target = file.target.hash;
        let mut candidates = Vec::from_iter(with_stat(file.location.to_path_buf()));
        let has_other_dir = file.origin.parent() != file.location.parent();
        for path in [&file.location].into_iter().chain(has_other_dir.then_some(&file.origin)) {
            let siblings = self.siblings.list(table, target, path, OsStr::new(""));
            if siblings.len() <= MAX_UNCROWDED_ENTRIES {
                candidates.extend(siblings.iter().filter_map(Sibling::with_stat));
                continue;
            }
            let id = file.stat().id;
            let renamed = siblings.iter().filter(|sibling| sibling.stat().is_some_and(|stat| stat.id == id));
            candidates.extend(renamed.filter_map(Sibling::with_stat));
            for prefix in [file.origin.file_stem(), file.location.file_name()].into_iter().flatten() {
                let related = self.siblings.list(table, target, path, prefix);
                candidates.extend(related.iter().filter_map(Sibling::with_stat));
            }
        }
        // The directory may have been renamed: as from `run` to `run.bak`, or to where another generation is.
        if let (Some(dir), Some(name)) = (file.location.parent(), file.location.file_name()) {
            let dirs = self.siblings.list(table, target, dir, dir.file_name().unwrap_or_default());
            let others = table.generations(&file.stream()).filter_map(|other| other.location.parent());
            let dirs =
                dirs.iter().map(|sibling| sibling.path.as_path()).chain(others.filter(|other| *other != dir));
            let moved = dirs.filter_map(|dir| with_stat(dir.join(name)));
            candidates.extend(moved.filter(|(_, stat)| stat.id == file.stat().id));
        }
        let first_line = file.record.get().fingerprint.first_line;
        let held = first_line.into_iter().flat_map(|first_line| table.find(target, Term::Held(first_line)));
        candidates.extend(held.filter_map(|held| with_stat(held.location.to_path_buf())));
        candidates
    }

    /// Moves a tracked file to the best candidate that continues it. Returns `false` if there is none.
    fn continue_in(&mut self, key: Key, candidates: &[(PathBuf, Stat)]) -> bool {
        let Some(file) = self.table.get_mut(key).filter(|_| !candidates.is_empty()) else { return false };
        let fingerprint = file.final_fingerprint();
        let Some(file) = self.table.get(key) else { return false };
        let original = file.original();
        let rank = |(path, stat): &'_ (PathBuf, Stat)| {
            let evidence =
                original.evidence(&Candidate { path, stat: *stat, selection: file.target.select(path) })?;
            Some((evidence, stat.modified, RotatedName::parse(original.origin, path).map(|name| name.age())))
        };
        let mut ranked: Vec<_> =
            candidates.iter().filter_map(|candidate| Some((rank(candidate)?, candidate))).collect();
        ranked.sort_by(|a, b| a.0.cmp(&b.0));
        let mut best = None;
        for ((evidence, ..), (path, stat)) in ranked {
            let candidate = Candidate { path, stat: *stat, selection: file.target.select(path) };
            let holder = self.find_holder(file, &candidate);
            if holder.is_some_and(TrackedFile::is_admitted) {
                if evidence != Evidence::Compressed || file.is_admitted() {
                    continue;
                }
                // This is a held copy, and its original has already been continued in its compressed form.
                self.remove(key);
                return true;
            }
            // If the file was replaced and then copied, the copy's turn comes only after the truncation.
            let is_replaced = original.presence == Presence::Present && evidence == Evidence::Rotated;
            if is_replaced && uncompressed_path(path).is_none() && is_copy(path, *stat, original.location) {
                continue;
            }
            let mut content = None;
            let mut comparison = Comparison::Same;
            if (evidence, *stat) != (Evidence::SameInode, original.stat) {
                let Ok(opened) = Content::open(path, stat.id, self.format) else { continue };
                comparison =
                    content.insert(opened).compare_fully(&fingerprint).unwrap_or(Comparison::Different);
            }
            let is_exact = comparison == Comparison::Same;
            if original.accepts(&candidate, evidence, comparison) && (is_exact || best.is_none()) {
                best = Some((candidate, content, is_exact, holder.map(|holder| holder.key)));
                if is_exact {
                    break;
                }
            }
        }
        let Some((candidate, mut content, is_exact, holder)) = best else { return false };
        let Some(file) = self.table.get_mut(key) else { return false };
        if content.as_mut().is_some_and(|copy| !is_exact && file.shorten_to(copy).is_err()) {
            return false;
        }
        let stream = file.stream();
        let has_changed_dir = file.location.parent() != candidate.path.parent();
        file.move_to(&candidate, content, self.uptime);
        file.apply_budget(&self.descriptors);
        let lost = self.table.generations(&stream).filter(|other| has_changed_dir && !other.is_present());
        for lost in lost.map(|lost| lost.key).collect::<Vec<_>>() {
            self.table.get_mut(lost).into_iter().for_each(|lost| lost.search_at = Some(self.uptime));
            self.table.wake(lost);
        }
        holder.into_iter().for_each(|holder| self.remove(holder));
        self.table.reindex(key);
        self.table.wake(key);
        true
    }

    /// Returns the tracked file other than `file` that `candidate` is.
    fn find_holder(&self, file: &TrackedFile, candidate: &Candidate<'_>) -> Option<&TrackedFile> {
        let Candidate { path, stat, .. } = *candidate;
        let same_number = self.table.find(file.target.hash, Term::Inode(stat.id.inode()));
        same_number.filter(|other| other.key != file.key && other.stat().id == stat.id).find(|other| {
            let fingerprint = other.record.get().fingerprint;
            let compare = || Content::open(path, stat.id, self.format)?.compare_fully(&fingerprint);
            other.stat() == stat || compare().is_ok_and(|comparison| comparison == Comparison::Same)
        })
    }

    /// Decides whether a new file continues a lost one, may be a copy of a present one, or is new content.
    fn admit(&mut self, key: Key) {
        let Some(file) = self.table.get(key) else { return };
        let Some(first_line) = file.record.get().fingerprint.first_line else { return };
        let target = file.target.hash;
        let stat = file.stat();
        let admission = file.admission;
        let uptime = self.uptime;
        let hold = |wait: i64| Admission::Held { until: uptime + wait, size: stat.size };
        let admission = match admission {
            Admission::Held { until, size } if uptime < until => {
                let mut relatives = self.table.find(target, Term::Admitted(first_line));
                let is_being_copied = stat.size >= size + COPY_PROGRESS_BYTES
                    && relatives.any(|other| other.stat().size >= stat.size);
                if is_being_copied { hold(COPY_WAIT.max(until - uptime)) } else { return }
            }
            _ if !file.is_present() => Admission::Admitted,
            _ => {
                let location = file.location.clone();
                let patterns = file.target.clone();
                let origin = file.path.clone();
                let candidate = Candidate { path: &location, stat, selection: patterns.select(&location) };
                let lost = self.table.find(target, Term::Lost(first_line));
                let mut lost: Vec<_> =
                    lost.filter_map(|lost| Some((lost.original().evidence(&candidate)?, lost.key))).collect();
                lost.sort();
                if lost.iter().any(|(_, lost)| self.continue_in(*lost, &[(location.to_path_buf(), stat)])) {
                    return;
                }
                let exists = |term: Term<'_>| self.table.find(target, term).any(|other| other.key != key);
                let uncompressed = uncompressed_path(&location).filter(|_| self.format.is_none());
                let is_first = admission == Admission::Pending;
                let relatives = [Term::Admitted(first_line), Term::Held(first_line)];
                let has_twin = uncompressed.is_some_and(|path| {
                    if !exists(Term::Location(&path)) {
                        return patterns.selects(&path) && path.is_file();
                    }
                    let mut namesakes = self.table.find(target, Term::Location(&path));
                    namesakes.any(|other| is_first || starts_like(&candidate, other))
                });
                // A crash loop would overwrite its log again during the hold.
                let is_rerun = self.table.find(target, Term::Lost(first_line)).any(|lost| {
                    lost.path == origin && lost.location == location && lost.stat().id == stat.id
                });
                if has_twin || (is_first && !is_rerun && relatives.into_iter().any(exists)) {
                    hold(COPY_WAIT.max(self.initial_delay))
                } else if is_first && self.initial_delay > 0 {
                    hold(self.initial_delay)
                } else {
                    Admission::Admitted
                }
            }
        };
        self.table.get_mut(key).into_iter().for_each(|file| file.admission = admission);
        self.table.reindex(key);
    }

    /// Tracks the files that were created at a stream's path and rotated away unseen. `since` is when the path
    /// was last observed, if no tracked file tells.
    fn find_missed_generations(&mut self, stream: &StreamKey, since: Option<Timestamp>) {
        let rotated = self.table.generations(stream).filter(|file| !file.is_current() && file.is_present());
        for key in rotated.map(|file| file.key).collect::<Vec<_>>() {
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
        let mut missed = vec![];
        for sibling in
            self.siblings.list(&self.table, target.hash, &origin, origin.file_stem().unwrap_or_default())
        {
            // Selected files are tracked under their own names.
            if let Some(name) = RotatedName::parse(&origin, &sibling.path)
                && target.select(&sibling.path) == Selection::Unmatched
                && let Some(stat) = stat_file(&sibling.path).filter(|stat| stat.size > 0)
                && is_missed_generation(name, stat.modified, &known, since)
                && !uncompressed_path(&sibling.path).is_some_and(|path| path.exists())
                && !is_copy(&sibling.path, stat, &origin)
            {
                missed.push((stat.modified, name.age(), sibling.path.clone(), stat));
            }
        }
        missed.sort_by(|a, b| (a.0, &a.1).cmp(&(b.0, &b.1)));
        for (.., path, stat) in missed {
            let candidate = Candidate { path: &path, stat, selection: Selection::Unmatched };
            self.track(&target, &stream.1, link_target.clone(), &candidate);
        }
    }
}

fn with_stat(path: PathBuf) -> Option<(PathBuf, Stat)> {
    stat_file(&path).map(|stat| (path, stat))
}

/// Returns `true` unless the first bytes of `candidate` show that it is no copy of `file`.
fn starts_like(candidate: &Candidate<'_>, file: &TrackedFile) -> bool {
    let fingerprint = file.record.get().fingerprint;
    let is_different = Content::open(candidate.path, candidate.stat.id, None)
        .is_ok_and(|content| fingerprint.compare_head(content.head()) == Comparison::Different);
    !fingerprint.is_empty() && !is_different
}

/// Resolves a symlink. Container runtimes rotate the target, in its own directory.
fn link_target(path: &Path) -> Option<Arc<str>> {
    Some(fs::canonicalize(path.is_symlink().then_some(path)?).ok()?.to_string_lossy().into())
}

/// Returns `true` if an entry was added to or removed from the directory of `path` after `since`.
fn has_dir_changed(path: &Path, since: Timestamp) -> bool {
    fs::metadata(path.with_file_name(".")).is_ok_and(|dir| Stat::from_metadata(&dir).modified > since)
}

/// Returns `true` if the file at `path` is a copy of `original`, which has not been truncated yet.
fn is_copy(path: &Path, stat: Stat, original: &Path) -> bool {
    let compare = || {
        // A generation that was renamed is older than the file that replaced it.
        let id = stat_file(original)?.id;
        if stat.id.born.zip(id.born).is_some_and(|(copy, original)| copy < original) {
            return None;
        }
        let mut copy = Content::open(path, stat.id, None).ok()?;
        let len = copy.len().ok()?;
        Content::open(original, id, None).ok()?.compare(&copy.fingerprint(len).ok()??).ok()
    };
    compare() == Some(Comparison::Same)
}
