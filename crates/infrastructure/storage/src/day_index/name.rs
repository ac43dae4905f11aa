//! The object names of day indexes.

use std::fmt;

use crate::table::{format_date, parse_date};

const DATE_LEN: usize = "YYYY-MM-DD".len();
/// Includes the format version, so that a build ignores the indexes of any other.
const SUFFIX: &str = ".index2";

/// The name `<date>-<created>-<random ID>-<header length>.index2`. It is never reused, so caches need no
/// invalidation. Names sort by date, and then by age.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DayIndexName {
    /// The partition of the blocks, in days since the Unix epoch.
    pub date: i32,
    /// When the index was written, in Unix seconds.
    pub created: i64,
    pub(super) id: u64,
    pub(super) header_bytes: u64,
}

impl DayIndexName {
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let (date, rest) = name.strip_suffix(SUFFIX)?.split_at_checked(DATE_LEN)?;
        let ["", created, id, header_bytes] = rest.split('-').collect::<Vec<_>>()[..] else { return None };

        let parsed = Self {
            date: parse_date(date)?,
            created: created.parse().ok()?,
            id: u64::from_str_radix(id, 16).ok()?,
            header_bytes: header_bytes.parse().ok()?,
        };
        let is_canonical = parsed.header_bytes > 0 && parsed.to_string() == name;
        is_canonical.then_some(parsed)
    }

    /// Returns a name that sorts before all indexes of `date`.
    pub(super) fn lower_bound(date: i32) -> Self {
        Self { date, created: i64::MIN, id: 0, header_bytes: 0 }
    }

    /// Ties the header's checksum to the name, so that an intact index under another name is rejected.
    pub(super) fn checksum_seed(self) -> i64 {
        self.id.cast_signed()
    }
}

impl fmt::Display for DayIndexName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { date, created, id, header_bytes } = *self;
        write!(f, "{}-{created}-{id:016x}-{header_bytes}{SUFFIX}", format_date(date))
    }
}
