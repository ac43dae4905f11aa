//! Finds where a tracked file continues after it has left its location.
//!
//! A *continuation* is the same content elsewhere: the renamed file, a copy or a compressed copy. The search
//! gathers candidates, ranks them by the [`Evidence`] of their inodes and names, and compares their content
//! with the file's fingerprint. A scan may have found a candidate first and be tracking it as a new file, the
//! candidate's *holder*. A holder that is not yet [admitted](super::admission) gives way to the original.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use super::{Match, SEARCH_RETRY_DELAY, Tracker, is_copy, to_candidate};
use crate::files::content::Content;
use crate::files::identity::{Candidate, Comparison, Evidence, Fingerprint, Presence};
use crate::files::record::Key;
use crate::files::rotation::{RotatedName, uncompressed_path};
use crate::files::siblings::{FoundFile, MAX_UNCROWDED_ENTRIES, Sibling, Siblings};
use crate::files::table::{Table, Term};
use crate::files::tracked::TrackedFile;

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
    /// The candidate's holder, which is removed when the original takes its place.
    holder: Option<Key>,
}

impl Tracker {
    /// Searches for a file that has left its location, or for a copy of it.
    pub(super) fn search(&mut self, key: Key, is_first_attempt: bool) {
        let Some(file) = self.table.get(key) else { return };
        let stream = file.stream();
        let target = file.target.clone();
        let was_current = file.is_current();
        let mut vacated = vec![file.location.to_path_buf(), PathBuf::from(&*file.path)];
        vacated.dedup();

        let renamed = find_by_descriptor(file);
        let mut is_found = self.continue_in(key, renamed.as_slice());
        if !is_found {
            let candidates = self.gather_candidates(key);
            is_found = self.continue_in(key, &candidates);
        }
        if !is_found && is_first_attempt {
            self.mark_lost(key);
        } else if !is_found && let Some(file) = self.table.get(key) {
            // By now, a scan has had the time to find the file in another directory.
            file.warn_if_awaited();
        }

        // A file that was replaced in place may also have been rotated since the last check.
        if let Some(file) = self.table.get_mut(key).filter(|file| file.is_current()) {
            file.search_at = Some(self.uptime);
        }

        // A file that was empty is ordered before its successor only once its content is known.
        let is_renamed_unread = |file: &TrackedFile| !file.is_current() && !file.is_admitted();
        if was_current && is_found && self.table.get(key).is_some_and(is_renamed_unread) {
            self.check(key);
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
        let Self { table, siblings, .. } = self;
        let Some(file) = table.get(key) else { return vec![] };

        let mut candidates = Vec::from_iter(FoundFile::at(file.location.to_path_buf()));
        candidates.extend(find_next_to(&file.location, file, table, siblings));
        if file.origin.parent() != file.location.parent() {
            candidates.extend(find_next_to(&file.origin, file, table, siblings));
        }
        candidates.extend(find_in_renamed_dirs(file, table, siblings));

        let first_line = file.record.get().fingerprint.first_line;
        if let Some(first_line) = first_line {
            let held = table.find(file.target.hash, Term::Held(first_line));
            candidates.extend(held.filter_map(|held| FoundFile::at(held.location.to_path_buf())));
        }
        candidates
    }

    /// Moves a tracked file to the best candidate that continues it. Returns `false` if there is none.
    pub(super) fn continue_in(&mut self, key: Key, candidates: &[FoundFile]) -> bool {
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

    /// Picks the first candidate, by rank, whose content matches exactly, or else the first acceptable
    /// shorter one.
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

            // Skip a rotated copy of the file that is now at the original's location. The original continues
            // in that file first, and moves on to the copy only when that file is truncated.
            let is_replaced = original.presence == Presence::Present && evidence == Evidence::Rotated;
            if is_replaced && uncompressed_path(path).is_none() && is_copy(path, stat, original.location) {
                continue;
            }

            let mut content = None;
            let mut comparison = Comparison::Same;
            if evidence != Evidence::SameInode || stat != original.stat {
                let Ok(mut opened) = Content::open(path, stat.id, self.format, file.target.owner) else {
                    continue;
                };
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

    /// Returns the tracked file, other than `file`, that has the inode and the content of `candidate`.
    fn find_holder(&self, file: &TrackedFile, candidate: &Candidate<'_>) -> Option<&TrackedFile> {
        let Candidate { path, stat, .. } = *candidate;
        let same_number = self.table.find(file.target.hash, Term::Inode(stat.id.inode()));
        same_number.filter(|other| other.key != file.key && other.stat().id == stat.id).find(|other| {
            if other.stat() == stat {
                return true;
            }
            let fingerprint = other.record.get().fingerprint;
            Content::open(path, stat.id, self.format, file.target.owner)
                .and_then(|mut content| content.compare_fully(&fingerprint))
                .is_ok_and(|comparison| comparison == Comparison::Same)
        })
    }
}

/// Finds a renamed file through its open descriptor.
fn find_by_descriptor(file: &TrackedFile) -> Option<FoundFile> {
    let id = file.stat().id;
    let canonical = file.descriptor_path()?;
    // Prefer the spelling that the target's pattern matches.
    let beside = canonical.file_name().map(|name| file.location.with_file_name(name));
    beside.into_iter().chain([canonical]).filter_map(FoundFile::at).find(|found| found.stat.id == id)
}

/// Returns the untracked files next to `path`. In a crowded directory, returns only those whose inode or name
/// relates them to `file`.
fn find_next_to(path: &Path, file: &TrackedFile, table: &Table, siblings: &mut Siblings) -> Vec<FoundFile> {
    let all = siblings.list(table, file.target.hash, path, OsStr::new(""));
    if all.len() <= MAX_UNCROWDED_ENTRIES {
        return all.iter().filter_map(Sibling::to_found_file).collect();
    }

    let id = file.stat().id;
    let renamed = all.iter().filter(|sibling| sibling.stat().is_some_and(|stat| stat.id == id));
    let mut found: Vec<_> = renamed.filter_map(Sibling::to_found_file).collect();
    for prefix in [file.origin.file_stem(), file.location.file_name()].into_iter().flatten() {
        let related = siblings.list(table, file.target.hash, path, prefix);
        found.extend(related.iter().filter_map(Sibling::to_found_file));
    }
    found
}

/// Finds a file whose directory was renamed: as from `run` to `run.bak`, or to where another generation is.
fn find_in_renamed_dirs(file: &TrackedFile, table: &Table, siblings: &mut Siblings) -> Vec<FoundFile> {
    let Some(dir) = file.location.parent() else { return vec![] };
    let Some(name) = file.location.file_name() else { return vec![] };

    let similar = siblings.list(table, file.target.hash, dir, dir.file_name().unwrap_or_default());
    let similar_dirs = similar.iter().map(|sibling| sibling.path.as_path());
    let generation_dirs = table
        .generations(&file.stream())
        .filter_map(|other| other.location.parent())
        .filter(|other| *other != dir);

    let namesakes = similar_dirs.chain(generation_dirs).filter_map(|dir| FoundFile::at(dir.join(name)));
    namesakes.filter(|found| found.stat.id == file.stat().id).collect()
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
        let recency = RotatedName::parse(original.origin, candidate.path).map(|name| name.recency());
        (*evidence, candidate.stat.modified, recency)
    });
    ranked
}
