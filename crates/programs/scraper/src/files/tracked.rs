//! One tracked file: its descriptor, its reader, and the check that it is still what and where it was.
//!
//! The file's [`Record`] holds what survives a restart, including a [`Fingerprint`] of the content: checksums
//! of its head, its tail, and a longer *prefix* that is costly to compare. A check calls `stat`, and compares
//! the fingerprint if the result has changed.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use skald_formats::compression::Compression;
use skald_model::Timestamp;

use super::content::Content;
use super::descriptors::{DescriptorBudget, Permit};
use super::identity::{
    Candidate, Comparison, Fingerprint, Original, Presence, Selection, Stat, WINDOW_BYTES,
};
use super::reader::{Input, ReadContext, Reader};
use super::record::{Key, Record, SharedRecord};
use super::targets::FileTarget;
use crate::feed::Feed;
use crate::pipeline::LabelSet;

/// Interval between `stat` calls on the location of an open file. Checks in between use `fstat`, because path
/// lookup dominates their cost. A file event usually reports a rename sooner.
const PATH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before a read is retried that found the file moved or rewritten.
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A prefix up to this size is compared at every change.
const SMALL_PREFIX_BYTES: u64 = 64 << 10;

/// A file that grows after a pause of this length may have been overwritten by a new run of its program.
const RERUN_PAUSE: Duration = Duration::from_secs(10);

/// The content of a file, which one target reads once, wherever it moves. Times refer to the job's uptime.
pub(super) struct TrackedFile {
    pub(super) key: Key,
    pub(super) target: Arc<FileTarget>,
    /// The `filename` label.
    pub(super) path: Arc<str>,
    pub(super) record: Arc<SharedRecord>,
    /// Where the file was last seen.
    pub(super) location: Arc<Path>,
    /// The path to which the file was written, after resolving a symlink.
    pub(super) origin: Arc<Path>,
    pub(super) admission: Admission,
    pub(super) reader: Reader,
    pub(super) watch: Watch,
    pub(super) is_compressed: bool,
    /// Whether the file has not changed since long before it was discovered.
    pub(super) is_old: bool,
    pub(super) changed_at: Duration,
    pub(super) next_check: Duration,
    /// When to repeat a search of the directory, which may have raced with a rotation.
    pub(super) search_at: Option<Duration>,
    /// When the file's target was removed.
    pub(super) draining_since: Option<Duration>,
    /// The wall clock time since which the file has had unread lines.
    pub(super) unread_since: Option<Timestamp>,
    format: Option<Compression>,
    content: Option<Content>,
    permit: Option<Permit>,
    /// Whether the feed knows the file.
    is_registered: bool,
    next_path_check: Duration,
    /// Whether the next check compares the content even if size and mtime are unchanged.
    must_verify: bool,
    /// Whether a check by this process has found the file.
    was_seen: bool,
    /// Whether an earlier process has tracked the file at its path, and this one has not yet made sure that it is still there.
    pub(super) is_awaited: bool,
    /// Whether an earlier process has read more of the file than a header, so that no successor can be mistaken for it.
    pub(super) is_proven: bool,
    /// The last error, which is not logged again.
    error: Option<ErrorKind>,
}

/// A new file is read only once it is clear that it does not continue another tracked file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// There is no content to judge yet.
    Pending,
    /// The file may be a copy whose original is about to disappear. It had `size` when the wait began.
    Held {
        until: Duration,
        size: u64,
    },
    Admitted,
}

/// Whether a file event will report the next change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Watch {
    None,
    Active,
    Unsupported,
}

/// The result of [`TrackedFile::check`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// The file is unchanged or has grown.
    None,
    /// The file was empty and has been written since this mtime. It may have been rotated in between.
    Filled(Timestamp),
    /// The location is vacant or holds another inode.
    Left,
    /// The inode holds other content.
    Truncated,
}

impl TrackedFile {
    pub(super) fn new(
        record: Arc<SharedRecord>,
        target: Arc<FileTarget>,
        location: Arc<Path>,
        format: Option<Compression>,
        uptime: Duration,
    ) -> Self {
        let saved = record.get();
        let origin = match (&saved.link_target, &saved.moved_to) {
            (Some(link_target), _) => Path::new(&**link_target).into(),
            (None, Some(_)) => Path::new(&*saved.path).into(),
            (None, None) => location.clone(),
        };
        let admission = if saved.fingerprint.offset > 0 { Admission::Admitted } else { Admission::Pending };
        let is_proven = saved.fingerprint.offset > WINDOW_BYTES as u64;
        let key = saved.key;
        let path = saved.path.clone();
        let reader = Reader::new(&saved);
        let search_at = (saved.presence != Presence::Present).then_some(uptime);
        drop(saved);

        Self {
            key,
            target,
            path,
            record,
            location,
            origin,
            admission,
            reader,
            watch: Watch::None,
            is_compressed: false,
            is_old: false,
            changed_at: uptime,
            next_check: Duration::ZERO,
            search_at,
            draining_since: None,
            unread_since: None,
            format,
            content: None,
            permit: None,
            is_registered: false,
            next_path_check: Duration::ZERO,
            must_verify: true,
            was_seen: false,
            is_awaited: false,
            is_proven,
            error: None,
        }
    }

    pub(super) fn stat(&self) -> Stat {
        self.record.get().stat
    }

    pub(super) fn is_admitted(&self) -> bool {
        self.admission == Admission::Admitted
    }

    pub(super) fn is_present(&self) -> bool {
        self.record.get().presence == Presence::Present
    }

    /// Returns `true` if the file is at the path where it was discovered.
    pub(super) fn is_current(&self) -> bool {
        let record = self.record.get();
        record.presence == Presence::Present && record.moved_to.is_none()
    }

    /// Returns `true` if there is nothing to do until the file changes.
    pub(super) fn is_drained(&self) -> bool {
        let is_at_end = match self.admission {
            Admission::Pending => true,
            Admission::Held { .. } => false,
            Admission::Admitted => !self.reader.has_more && self.reader.retry_at.is_none(),
        };
        is_at_end && self.record.checkpoint.position() >= self.reader.pushed
    }

    /// Returns `true` if the last access failed and may succeed later.
    pub(super) fn has_failed(&self) -> bool {
        self.error.is_some_and(|kind| kind != ErrorKind::Unsupported) && self.is_present()
    }

    /// Makes the next check immediate and thorough.
    pub(super) fn request_check(&mut self) {
        self.next_check = Duration::ZERO;
        self.next_path_check = Duration::ZERO;
        self.must_verify = true;
    }

    /// Compares the file with its record, and records growth.
    pub(super) fn check(&mut self, uptime: Duration) -> Change {
        match self.try_check(uptime) {
            Ok(change) => change,
            Err(error) if is_gone(&error) && self.is_present() => Change::Left,
            Err(error) => {
                self.fail(&error);
                Change::None
            }
        }
    }

    fn try_check(&mut self, uptime: Duration) -> io::Result<Change> {
        let is_present = self.is_present();
        let known = self.stat();
        let open = self.content.as_ref().and_then(|content| content.metadata().ok());
        let is_open = open.is_some();
        if !is_open {
            self.close();
        }

        let metadata = match open {
            Some(metadata) => metadata,
            None if is_present => fs::metadata(&self.location)?,
            None => return Ok(Change::None),
        };
        let stat = Stat::from_metadata(&metadata);
        if stat.id != known.id {
            self.close();
            return Err(ErrorKind::NotFound.into());
        }

        // Verifying a compressed file means decompressing it, which is too expensive without a reason.
        let is_decoding = self.content.as_ref().is_some_and(Content::has_decoder);
        let is_stale = stat != known || (self.must_verify && !self.record.get().is_complete);
        let change = if is_stale && !is_decoding { self.verify(stat, uptime)? } else { Change::None };
        self.was_seen = true;
        self.is_awaited &= change != Change::None;

        let is_path_check_due = metadata.nlink() == 0 || uptime >= self.next_path_check;
        if is_open && is_present && is_path_check_due && change != Change::Truncated {
            self.next_path_check = uptime + PATH_CHECK_INTERVAL;
            // An open file stays readable in a directory that no longer is.
            let found = fs::metadata(&self.location);
            if found.map_or_else(|error| is_gone(&error), |found| Stat::from_metadata(&found).id != known.id)
            {
                return Ok(Change::Left);
            }
        }
        Ok(change)
    }

    /// Compares the content with the fingerprint, and records `stat` if it matches.
    fn verify(&mut self, stat: Stat, uptime: Duration) -> io::Result<Change> {
        let record = self.record.get();
        let Record { stat: known, written_at, fingerprint: previous, .. } = *record;
        drop(record);
        if let Some(content) = &mut self.content {
            content.reload()?;
        }

        if !self.has_same_content(&previous, known, stat, uptime)? {
            return Ok(Change::Truncated);
        }

        // While reading lags behind, also fingerprint the end of the file, to identify it better after a
        // rotation.
        let is_behind = stat.size > previous.offset && (self.reader.has_more || previous.offset == 0);
        let content = self.open()?;
        let mut fingerprint = previous;
        fingerprint.set_head(content.head());
        let lookahead =
            if is_behind && !content.is_compressed() { content.fingerprint(stat.size)? } else { None };

        self.is_compressed = content.is_compressed();
        self.must_verify = false;
        self.error = None;
        self.reader.has_more = true;
        if stat.size < known.size {
            self.reader.rewind(fingerprint.offset);
        }

        if stat == known {
            if fingerprint != previous || is_behind {
                self.record.update(|record| {
                    record.fingerprint = fingerprint;
                    record.lookahead = lookahead;
                });
            }
            return Ok(Change::None);
        }

        self.changed_at = uptime;
        self.is_old = false;
        self.record.update(|record| {
            record.stat = stat;
            record.written_at = stat.modified;
            record.fingerprint = fingerprint;
            record.lookahead = lookahead;
            record.is_complete = false;
        });
        Ok(if previous.is_empty() { Change::Filled(written_at) } else { Change::None })
    }

    /// Returns `true` if the file, whose `stat` was `known`, still holds the content of `fingerprint`.
    fn has_same_content(
        &mut self,
        fingerprint: &Fingerprint,
        known: Stat,
        stat: Stat,
        uptime: Duration,
    ) -> io::Result<bool> {
        // A change calls for comparing the prefix, unless that is large and the file is growing steadily.
        let is_growing = self.was_seen && stat.size > known.size && uptime < self.changed_at + RERUN_PAUSE;
        let is_in_doubt = stat != known && (!is_growing || fingerprint.prefix.len <= SMALL_PREFIX_BYTES);

        let content = self.open()?;
        let comparison =
            if is_in_doubt { content.compare_fully(fingerprint)? } else { content.compare(fingerprint)? };
        content.release_decoder();

        // A file that shrinks was either rewritten or has only lost preallocated space. The tail normally
        // tells which. If no more than the head was read, it cannot, so assume a rewrite unless the reader is
        // waiting at preallocated space or at an unterminated line.
        let is_cut = stat.size < known.size
            && fingerprint.offset <= WINDOW_BYTES as u64
            && self.reader.retry_at.is_none()
            && !fingerprint.is_empty();
        Ok(comparison == Comparison::Same && !is_cut)
    }

    /// Reads one chunk into the feed. Returns the number of lines.
    pub(super) fn read(&mut self, labels: &Arc<LabelSet>, ctx: &mut ReadContext<'_>) -> u64 {
        let lines = self.try_read(labels, ctx).unwrap_or_else(|error| {
            self.reader.has_more = false;
            // If the file has moved or was rewritten, the next check deals with it.
            if is_gone(&error) || error.kind() == ErrorKind::InvalidData {
                self.reader.retry_at = Some(ctx.uptime + READ_RETRY_DELAY);
                self.request_check();
            } else {
                self.fail(&error);
            }
            0
        });

        if !self.reader.has_more {
            self.unread_since = None;
            let may_grow = self.is_current() && !self.is_old;
            if let Some(content) = &mut self.content {
                if let Some(error) = content.corruption(may_grow) {
                    tracing::warn!(path = &*self.path, %error, "failed to decompress a part of the file");
                }
                content.release_decoder();
            }
        }
        lines
    }

    fn try_read(&mut self, labels: &Arc<LabelSet>, ctx: &mut ReadContext<'_>) -> io::Result<u64> {
        let is_present = self.is_present();
        if is_present {
            self.open()?;
        }

        // A file whose directory was renamed is probably still being written.
        let has_same_name = self.location.file_name() == Path::new(&*self.path).file_name();
        let is_in_place = is_present && has_same_name && self.record.get().is_selected;

        let feed_id = self.feed_id();
        if !self.is_registered {
            self.is_registered = true;
            ctx.feed.register_file(feed_id, self.record.checkpoint.clone());
        }

        let input = Input {
            content: self.content.as_mut(),
            record: &self.record,
            labels,
            feed_id,
            is_finished: !is_in_place || self.draining_since.is_some(),
            is_old: self.is_old,
        };
        self.reader.read(input, ctx)
    }

    /// Makes the feed forget the file until its next read. All lines must have been acknowledged.
    pub(super) fn unregister(&mut self, feed: &mut Feed) {
        if std::mem::take(&mut self.is_registered) {
            feed.unregister_file(self.feed_id());
        }
    }

    /// Returns the file's ID in the feed, which reserves 0 for sources that cannot be read again.
    fn feed_id(&self) -> u32 {
        (self.key % u64::from(u32::MAX)) as u32 + 1
    }

    fn open(&mut self) -> io::Result<&mut Content> {
        let content = match self.content.take() {
            Some(content) => content,
            None => Content::open(&self.location, self.stat().id, self.format, self.target.owner)?,
        };
        Ok(self.content.insert(content))
    }

    pub(super) fn close(&mut self) {
        self.content = None;
        self.permit = None;
    }

    /// Closes the file unless the budget allows it to stay open.
    pub(super) fn apply_budget(&mut self, budget: &Arc<DescriptorBudget>) {
        if self.content.is_some() && self.permit.is_none() {
            self.permit = budget.try_acquire();
            // Closing would discard the decoder. Only one file per job has one.
            if self.permit.is_none() && !self.content.as_ref().is_some_and(Content::has_decoder) {
                self.close();
            }
        }
    }

    fn fail(&mut self, error: &io::Error) {
        self.must_verify = true;
        if self.error.replace(error.kind()) != Some(error.kind()) {
            tracing::warn!(path = %self.location.display(), %error, "failed to read file");
        }
    }

    /// Reports the loss if the file has disappeared with lines that were never read, or may have been truncated after such lines.
    pub(super) fn warn_if_unread(&self) {
        let bytes = if self.is_compressed { 0 } else { self.stat().size.saturating_sub(self.reader.offset) };
        if bytes > 0 {
            tracing::warn!(
                path = &*self.path,
                bytes,
                "file was truncated or deleted before it was read to the end"
            );
        } else if self.record.get().presence == Presence::Truncated && !self.is_awaited {
            tracing::warn!(
                path = &*self.path,
                "found no copy of a truncated file, so its last lines may be missing"
            );
        }
    }

    /// Reports that the file has left during a downtime in a way that can hide lines.
    pub(super) fn warn_if_awaited(&self) {
        if self.is_awaited {
            tracing::warn!(
                path = &*self.path,
                "file was truncated, replaced or moved while the collector was stopped, so lines from that time may be missing"
            );
        }
    }

    pub(super) fn original(&self) -> Original<'_> {
        let record = self.record.get();
        Original {
            location: &self.location,
            origin: &self.origin,
            presence: record.presence,
            stat: record.stat,
            written_at: record.written_at,
            is_empty: record.fingerprint.is_empty(),
            was_seen: self.was_seen,
        }
    }

    /// Returns the path of the open descriptor.
    pub(super) fn descriptor_path(&self) -> Option<PathBuf> {
        self.content.as_ref()?.current_path()
    }

    /// Returns the fingerprint that a continuation must match. It includes the unread part as far as that is
    /// known, unless the file was truncated: its copy may lack the last lines.
    pub(super) fn final_fingerprint(&mut self) -> Fingerprint {
        let size = self.stat().size;
        let record = self.record.get();
        let is_truncated = record.presence == Presence::Truncated;
        let mut fingerprint = match record.lookahead {
            Some(ahead) if ahead.offset > record.fingerprint.offset && !is_truncated => ahead,
            _ => record.fingerprint,
        };
        let prefix = record.fingerprint.prefix;
        drop(record);

        if let Some(content) = &mut self.content
            && !content.is_compressed()
            && let Ok(Some(at_end)) = content.fingerprint(size)
        {
            fingerprint = at_end;
        }
        fingerprint.prefix = prefix;
        fingerprint
    }

    /// Continues at `candidate`. `content` is `None` if that is the same, unchanged inode.
    pub(super) fn move_to(&mut self, candidate: &Candidate<'_>, content: Option<Content>, uptime: Duration) {
        if self.original().may_hide_generations(candidate) {
            self.warn_if_awaited();
        }
        let offset = self.record.get().fingerprint.offset;
        let mut is_complete = self.record.get().is_complete;
        if let Some(mut content) = content {
            self.is_compressed = content.is_compressed();
            is_complete = content.is_complete_at(offset);
            content.release_decoder();
            self.watch = Watch::None;
            self.content = Some(content);
        }

        let location: Arc<str> = candidate.path.to_string_lossy().into();
        self.record.update(|record| {
            record.moved_to = (location != record.path).then_some(location);
            record.presence = Presence::Present;
            record.stat = candidate.stat;
            record.is_complete = is_complete;
            record.is_selected = candidate.selection == Selection::Selected;
        });

        self.location = candidate.path.into();
        self.changed_at = uptime;
        self.search_at = None;
        self.reader.has_more = !is_complete || self.reader.offset < offset;
        self.request_check();
    }

    /// Forgets what lies beyond the end of `copy`, which is shorter than the file was.
    pub(super) fn shorten_to(&mut self, copy: &mut Content) -> io::Result<()> {
        let end = copy.len()?.min(self.record.get().fingerprint.offset);
        let fingerprint = copy.fingerprint(end)?.ok_or(ErrorKind::UnexpectedEof)?;

        self.reader.rewind(end);
        self.record.update(|record| {
            record.fingerprint = fingerprint;
            record.lookahead = None;
            record.chunks.retain(|chunk| chunk.start < end);
            for chunk in &mut record.chunks {
                chunk.end = chunk.end.min(end);
            }
        });
        Ok(())
    }
}

/// Returns `true` if the error means that a path no longer leads to the file.
fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::StaleNetworkFileHandle)
}
