//! File identity: decides whether a file on disk continues a tracked file. This module does no I/O.
//!
//! Two conditions must hold. The content must match the tracked file's [`Fingerprint`], and there must be
//! [`Evidence`] that the match is no coincidence, because different files often have the same content. See
//! `docs/internals/collector.md`.
//!
//! A fingerprint samples the content instead of hashing all of it:
//!
//! ```text
//! 0                                           offset (read so far)
//! [ head ]                             [ tail ]
//! [ prefix, up to 1 MiB     ]
//! ```

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime};

use memchr::{memchr, memmem};
use serde::{Deserialize, Serialize};
use skald_model::Timestamp;
use skald_model::time::{SECOND, TimestampExt as _};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::rotation::{RotatedName, uncompressed_path};

/// Number of bytes that each end of a [`Fingerprint`] covers.
pub(super) const WINDOW_BYTES: usize = 1024;

/// Number of bytes that a [`Prefix`] covers at most, which bounds the cost of verifying it.
const MAX_PREFIX_BYTES: u64 = 1 << 20;

/// A copy's mtime may precede the last write to its original by this much, because the original may be
/// written between the copy and the truncation.
const MAX_COPY_AGE: Duration = Duration::from_mins(1);

/// Identifies an inode. It does not change when the file is renamed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileId {
    device: u64,
    inode: u64,
    /// The birth time, which exposes a reused inode number. Not every platform reports it.
    pub(super) born: Option<Timestamp>,
}

impl FileId {
    /// Returns the identity of the file that `metadata` describes.
    pub fn from_metadata(metadata: &Metadata) -> Self {
        Self { device: metadata.dev(), inode: metadata.ino(), born: metadata.created().ok().map(unix_nanos) }
    }

    pub(super) fn inode(self) -> u64 {
        self.inode
    }
}

/// Converts a file system timestamp. Times before 1970 become 0.
fn unix_nanos(time: SystemTime) -> Timestamp {
    let nanos = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_nanos();
    nanos.try_into().unwrap_or(Timestamp::MAX)
}

/// The result of `stat`, reduced to what shows a change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stat {
    pub(super) id: FileId,
    pub(super) size: u64,
    pub(super) modified: Timestamp,
}

impl Stat {
    pub(super) fn from_metadata(metadata: &Metadata) -> Self {
        let modified = metadata.mtime().saturating_mul(SECOND).saturating_add(metadata.mtime_nsec());
        Self { id: FileId::from_metadata(metadata), size: metadata.len(), modified }
    }
}

/// The length and hash of some bytes. The sidecar stores it as a pair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Checksum(usize, u64);

impl Checksum {
    fn new(bytes: &[u8]) -> Self {
        Self(bytes.len(), xxh3_64(bytes))
    }

    fn len(self) -> usize {
        self.0
    }

    fn matches(self, bytes: Option<&[u8]>) -> bool {
        self.len() == 0 || bytes.is_some_and(|bytes| Self::new(bytes) == self)
    }
}

/// A chained hash of the first whole blocks that were read. An incomplete last block is left out. Blocks are
/// [`WINDOW_BYTES`] long, so the tail of the [`Fingerprint`] covers that remainder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Prefix {
    pub(super) len: u64,
    hash: u64,
}

impl Prefix {
    /// Adds the blocks that directly follow the prefix in `bytes`, the content at `offset`. Stops at a NUL
    /// byte, which may belong to a hole.
    pub(super) fn extend(&mut self, offset: u64, bytes: &[u8]) {
        let Some(already_hashed) = self.len.checked_sub(offset) else { return };
        let Some(mut rest) = bytes.get(already_hashed as usize..) else { return };

        while let Some((block, after)) = rest.split_at_checked(WINDOW_BYTES) {
            if self.len >= MAX_PREFIX_BYTES || memchr(0, block).is_some() {
                break;
            }
            self.hash = xxh3_64_with_seed(block, self.hash);
            self.len += WINDOW_BYTES as u64;
            rest = after;
        }
    }
}

/// Checksums of a file's first bytes (the *head*) and of the bytes before an offset (the *tail*).
///
/// Neither covers a NUL hole, which a network file system may fill in later.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Fingerprint {
    /// A hash of the first line, by which possible copies are looked up. `None` if the file is empty.
    pub(super) first_line: Option<u64>,
    head: Checksum,
    pub(super) offset: u64,
    tail: Checksum,
    /// Detects a difference in the bytes after the head. Comparing it is costly, so routine checks skip it.
    #[serde(default)]
    pub(super) prefix: Prefix,
}

/// How content compares with a [`Fingerprint`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    Same,
    /// The content starts in the same way, but ends too early to be verified.
    Shorter,
    Different,
}

impl Fingerprint {
    /// Sets the head from the first [`WINDOW_BYTES`] of the content, or all of it if there are fewer.
    pub(super) fn set_head(&mut self, bytes: &[u8]) {
        self.first_line = first_line_hash(bytes);
        let text = &bytes[..memmem::find(bytes, b"\0\0").unwrap_or(bytes.len())];
        // A single NUL byte at the edge of the window may belong to a hole, too.
        self.head = Checksum::new(text.trim_suffix(b"\0"));
    }

    /// Moves the tail to `offset`. `before` is the content that ends there.
    pub(super) fn set_tail(&mut self, offset: u64, before: &[u8]) {
        let window = &before[before.len().saturating_sub(WINDOW_BYTES)..];
        let text = &window[memmem::rfind(window, b"\0\0").map_or(0, |hole| hole + 2)..];
        self.offset = offset;
        self.tail = Checksum::new(text.trim_prefix(b"\0"));
    }

    /// Returns `true` if the fingerprint covers no bytes, and thus says nothing about a file.
    pub(super) fn is_empty(&self) -> bool {
        self.head.len() == 0 && self.tail.len() == 0
    }

    pub(super) fn matches_tail(&self, before: &[u8]) -> bool {
        self.tail.matches(before.len().checked_sub(self.tail.len()).map(|start| &before[start..]))
    }

    /// Compares only the first bytes of some content.
    pub(super) fn compare_head(&self, head: &[u8]) -> Comparison {
        if self.head.matches(head.get(..self.head.len())) {
            Comparison::Same
        } else if head.len() < self.head.len() && first_line_hash(head) == self.first_line {
            Comparison::Shorter
        } else {
            Comparison::Different
        }
    }

    /// Compares the content that starts with `head`. `read_before` returns the [`WINDOW_BYTES`] before an
    /// offset, or `None` if the content ends earlier.
    pub(super) fn compare(
        &self,
        head: &[u8],
        read_before: impl FnOnce(u64) -> io::Result<Option<Vec<u8>>>,
    ) -> io::Result<Comparison> {
        let comparison = self.compare_head(head);
        if comparison != Comparison::Same || self.offset == 0 {
            return Ok(comparison);
        }

        Ok(match read_before(self.offset)? {
            Some(before) if self.matches_tail(&before) => Comparison::Same,
            Some(_) => Comparison::Different,
            None => Comparison::Shorter,
        })
    }
}

fn first_line_hash(head: &[u8]) -> Option<u64> {
    if head.is_empty() {
        return None;
    }
    let end = memchr(b'\n', head).unwrap_or(head.len());
    Some(xxh3_64(&head[..end]))
}

/// What is known about a tracked file's last location.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Presence {
    /// The file was there at the last check.
    #[default]
    Present,
    /// The file has left, and a search did not find it.
    Missing,
    /// The inode is still there, but holds other content.
    Truncated,
}

/// A tracked file that is no longer at its location.
#[derive(Clone, Copy, Debug)]
pub(super) struct Original<'a> {
    pub(super) location: &'a Path,
    /// The path to which the file was written, after resolving a symlink.
    pub(super) origin: &'a Path,
    pub(super) presence: Presence,
    pub(super) stat: Stat,
    /// The mtime after the last observed write.
    pub(super) written_at: Timestamp,
    /// Whether the fingerprint is empty.
    pub(super) is_empty: bool,
    /// Whether this process has seen the file, which thus did not leave during a downtime.
    pub(super) was_seen: bool,
}

/// How a target's patterns treat a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Selection {
    Selected,
    Unmatched,
    Excluded,
}

/// A file on disk from which nothing has been read.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate<'a> {
    pub(super) path: &'a Path,
    pub(super) stat: Stat,
    pub(super) selection: Selection,
}

/// A reason to believe that a candidate with matching content continues the original, strongest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Evidence {
    /// The file was renamed, or its file system was mounted again.
    SameInode,
    /// The name is the original's plus a compression extension.
    Compressed,
    /// The name is one that rotation gives to the original.
    Rotated,
    /// Another file took the original's place, as with an editor, `rsync` or a restored volume.
    Replaced,
    /// The candidate is a recent copy under an unrelated name.
    Copied,
    /// Like `Rotated`, but the candidate lacks the original's last write.
    RotatedEarly,
}

impl Original<'_> {
    /// Returns the evidence that `candidate` continues this file, provided that the content matches.
    pub(super) fn evidence(&self, candidate: &Candidate<'_>) -> Option<Evidence> {
        let Candidate { path, stat, selection } = *candidate;
        let id = self.stat.id;
        let is_truncated = self.presence == Presence::Truncated;
        let has_same_name = path.file_name() == self.location.file_name();
        let is_sibling = [self.origin, self.location].iter().any(|known| known.parent() == path.parent());
        let is_rotated = is_sibling && RotatedName::parse(self.origin, path).is_some();
        let is_selected = selection == Selection::Selected;

        let is_remounted = has_same_name && stat.id.inode == id.inode && stat.id.born == id.born;
        if stat.id == id || is_remounted {
            // An empty file has no content to compare, and a reused inode number may look like a rename. The
            // path must then be plausible as well.
            let is_safe = !self.is_empty || has_same_name || is_rotated || is_selected;
            return (is_safe && !is_truncated).then_some(Evidence::SameInode);
        }
        if self.is_empty {
            return None;
        }

        // `cp -a`, `rsync` and `mv` across file systems preserve the mtime.
        let is_preserved = has_same_name && stat.modified == self.stat.modified && !is_truncated;
        if path == self.location {
            // A new inode with the same content is either a replacement, or the output of a program that ran
            // again, which must be read. Assume a rerun if the path was vacant in between, or if the file was
            // rewritten at the same size while this process was running. Across a downtime, such a rewrite is
            // more likely a restored volume.
            let is_rerun = self.was_seen && stat.size == self.stat.size && stat.modified > self.stat.modified;
            let is_replaced = self.presence == Presence::Present && !is_rerun;
            return (is_replaced || is_preserved).then_some(Evidence::Replaced);
        }

        if stat.modified < self.written_at.minus(MAX_COPY_AGE) {
            return None;
        }
        let uncompressed = uncompressed_path(path);
        if uncompressed.as_deref() == Some(self.location) {
            return Some(Evidence::Compressed);
        }
        if is_rotated {
            let is_early = stat.modified < self.written_at;
            return Some(if is_early { Evidence::RotatedEarly } else { Evidence::Rotated });
        }

        // Under an unrelated name, expect a copy only from `copytruncate` or from compression.
        let may_be_copy = is_truncated || uncompressed.is_some();
        let is_copy = match selection {
            Selection::Selected => may_be_copy || is_preserved,
            Selection::Unmatched => may_be_copy && stat.id.born.is_some_and(|born| born > self.written_at),
            Selection::Excluded => false,
        };
        is_copy.then_some(Evidence::Copied)
    }

    /// Returns `true` if further rotations could go unnoticed, given that `candidate` continues this file.
    ///
    /// Other generations are found only by a pattern or by a [`RotatedName`]. And a replacement that has grown from a few equal bytes
    /// may as well be a later generation with the same header.
    pub(super) fn may_hide_generations(&self, candidate: &Candidate<'_>) -> bool {
        if self.evidence(candidate) == Some(Evidence::Replaced) {
            return self.stat.size <= WINDOW_BYTES as u64 && candidate.stat.modified != self.stat.modified;
        }
        candidate.selection != Selection::Selected
            && RotatedName::parse(self.origin, candidate.path).is_none()
    }

    /// Returns `true` if a candidate with this evidence and content continues the file.
    pub(super) fn accepts(&self, candidate: &Candidate<'_>, evidence: Evidence, content: Comparison) -> bool {
        // `copytruncate` leaves a short copy if lines are written between the copy and the truncation.
        let may_be_short = self.presence == Presence::Truncated
            && matches!(evidence, Evidence::Rotated | Evidence::RotatedEarly)
            && candidate.stat.modified <= self.written_at;
        content == Comparison::Same || (content == Comparison::Shorter && may_be_short)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn fingerprint(content: &[u8], offset: usize) -> Fingerprint {
        let mut fingerprint = Fingerprint::default();
        fingerprint.set_head(&content[..content.len().min(WINDOW_BYTES)]);
        fingerprint.set_tail(offset as u64, &content[..offset]);
        fingerprint
    }

    fn compare(fingerprint: &Fingerprint, content: &[u8]) -> Comparison {
        let read_before = |offset| Ok(content.get(..offset as usize).map(<[u8]>::to_vec));
        fingerprint.compare(&content[..content.len().min(WINDOW_BYTES)], read_before).unwrap()
    }

    fn stat(inode: u64, seconds: i64) -> Stat {
        let id = FileId { device: 1, inode, born: Some(seconds * SECOND) };
        Stat { id, size: 10, modified: seconds * SECOND }
    }

    fn original(presence: Presence) -> Original<'static> {
        let location = Path::new("/run/log.txt");
        let stat = stat(1, 100);
        Original {
            location,
            origin: location,
            presence,
            stat,
            written_at: stat.modified,
            is_empty: false,
            was_seen: false,
        }
    }

    #[test]
    fn requires_evidence_beyond_equal_content() {
        use {Evidence::*, Presence::*, Selection::*};
        let remounted = Stat { id: FileId { device: 2, ..stat(1, 100).id }, ..stat(1, 200) };
        for (presence, path, stat, selection, expected) in [
            (Present, "/other/name", stat(1, 100), Excluded, Some(SameInode)),
            (Missing, "/run/log.txt", remounted, Selected, Some(SameInode)),
            (Truncated, "/run/log.txt", stat(1, 100), Selected, None),
            (Present, "/run/log.txt", stat(2, 101), Selected, Some(Replaced)),
            (Missing, "/run/log.txt", stat(2, 101), Selected, None),
            (Present, "/run/log.txt.gz", stat(2, 101), Unmatched, Some(Compressed)),
            (Truncated, "/run/log.txt.1", stat(2, 101), Excluded, Some(Rotated)),
            (Truncated, "/run/log.txt.1", stat(2, 1), Unmatched, None),
            (Truncated, "/run/saved", stat(2, 101), Unmatched, Some(Copied)),
            (Truncated, "/run/log.txt.rank1", stat(2, 99), Unmatched, None),
            (Present, "/run/log.txt.rank1", stat(2, 100), Selected, None),
            (Missing, "/rerun/log.txt", stat(2, 101), Selected, None),
            (Missing, "/rerun/log.txt.1", stat(2, 101), Selected, None),
            (Missing, "/moved/log.txt", stat(2, 100), Selected, Some(Copied)),
            // The inode number was reused.
            (Missing, "/run/next.txt", stat(1, 101), Selected, None),
        ] {
            let candidate = Candidate { path: Path::new(path), stat, selection };
            assert_eq!(original(presence).evidence(&candidate), expected, "{presence:?} {path}");
        }
    }

    proptest! {
        #[test]
        fn appending_preserves_fingerprint(text in "[a\n\0]{0,1500}", cut in 0..1500usize, more in "[a\0]{0,9}") {
            let fingerprint = fingerprint(text.as_bytes(), cut.min(text.len()));
            prop_assert_eq!(compare(&fingerprint, (text + &more).as_bytes()), Comparison::Same);
        }

        #[test]
        fn filling_hole_preserves_fingerprint(before in 0..1500usize, hole in 2..50usize, after in 1..1500usize) {
            let content = |fill: u8| [vec![b'\n'; before], vec![fill; hole], vec![b'\n'; after]].concat();
            let fingerprint = fingerprint(&content(0), before + hole + after);
            prop_assert_eq!(compare(&fingerprint, &content(b'x')), Comparison::Same);
        }

        #[test]
        fn detects_rewrite_behind_banner_of_any_length(banner in 0..5000usize, rest in 1..WINDOW_BYTES) {
            let content = |run: u8| [vec![b'\n'; banner], vec![run], vec![b'\n'; rest - 1]].concat();
            let fingerprint = fingerprint(&content(b'1'), banner + rest);
            prop_assert_eq!(compare(&fingerprint, &content(b'2')), Comparison::Different);
            prop_assert_ne!(compare(&fingerprint, &content(b'1')[..banner]), Comparison::Same);
        }

        #[test]
        fn unselected_rank_never_continues_another(
            name in "log\\.txt[._-]rank[0-9]{1,2}",
            seconds in 0..200i64,
            presence in prop::sample::select(&[Presence::Present, Presence::Missing, Presence::Truncated][..]),
        ) {
            let path = Path::new("/run").join(name);
            let candidate = Candidate { path: &path, stat: stat(2, seconds), selection: Selection::Excluded };
            prop_assert_eq!(original(presence).evidence(&candidate), None);
        }
    }
}
