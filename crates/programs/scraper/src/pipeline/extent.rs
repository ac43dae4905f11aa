//! The part of its source that an entry was made from.
//!
//! After a restart, the feed reads the lines of the entries that were still buffered, and skips the others.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// The source location of a line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Origin {
    /// The ID under which the file or other source is registered with the job's feed, or 0 if its position is
    /// not tracked.
    pub(crate) file: u32,
    /// The position at which the line starts.
    pub(crate) start: u64,
}

/// The source lines of an entry. They can be in several files, because an entry can span a rotation.
#[derive(Clone, Debug, Default)]
pub(crate) struct Extent {
    /// Pairs of a file ID and a range of positions, in the order of reading.
    ranges: SmallVec<(u32, Range<u64>), 1>,
    pub(crate) offsets: Offsets,
}

/// Where an entry starts within its first line, if a stage divided that line between entries. The text before
/// an offset belongs to earlier entries, so the stage skips it when the line is read again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Offsets {
    /// A byte offset in the content of a container runtime's fragment.
    pub(super) fragment: Option<usize>,
    /// A byte offset in the input of the `progress` stage.
    #[serde(rename = "segment")]
    pub(super) frame: usize,
}

impl Extent {
    /// Creates the extent of the line from `origin` to the position `end`.
    pub(crate) fn new(origin: Origin, end: u64) -> Self {
        let ranges = SmallVec::from([(origin.file, origin.start..end)]);
        Self { ranges, offsets: Offsets::default() }
    }

    /// Returns the ID of the first line's file.
    pub(crate) fn file(&self) -> u32 {
        self.ranges.first().map_or(0, |(file, _)| *file)
    }

    pub(crate) fn ranges(&self) -> &[(u32, Range<u64>)] {
        &self.ranges
    }

    /// Adds the lines of a later entry.
    pub(super) fn append(&mut self, later: &Self) {
        for (file, range) in &later.ranges {
            match self.ranges.last_mut() {
                Some((last_file, last))
                    if last_file == file && (last.start..=last.end).contains(&range.start) =>
                {
                    last.end = last.end.max(range.end);
                }
                _ => self.ranges.push((*file, range.clone())),
            }
        }
    }
}
