//! The names of rotated files, and the rule for missed generations. This module does no I/O.
//!
//! A *missed generation* is a file that was created and rotated away while the collector was not looking. No
//! fingerprint of it exists, so only its name and its mtime can tie it to a path.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use skald_model::Timestamp;

const COMPRESSION_EXTENSIONS: [&str; 4] = ["gz", "bz2", "zst", "zip"];

/// A marker with at least this many digits is a date. Ranks, process IDs and rotation counts are shorter.
const MIN_DATE_DIGITS: usize = 8;

/// Returns `path` without its compression extension, or `None` if it has none.
pub(super) fn uncompressed_path(path: &Path) -> Option<PathBuf> {
    COMPRESSION_EXTENSIONS.contains(&path.extension()?.to_str()?).then(|| path.with_extension(""))
}

/// Returns `true` if the name of `path` is that of `origin` with anything after its stem or its extension, such as `app.log.1.bak` or
/// `app7.log` for `app.log`. A longer number, as in `job-10.log` for `job-1.log`, is the name of another log.
pub(super) fn is_named_after(origin: &Path, path: &Path) -> bool {
    let [stem, extension, name] = [origin.file_stem(), origin.extension(), path.file_name()]
        .map(|part| part.unwrap_or_default().to_string_lossy());
    name.strip_prefix(&*stem).is_some_and(|rest| {
        rest.contains(&*extension)
            && !(stem.ends_with(char::is_numeric) && rest.starts_with(char::is_numeric))
    })
}

/// A name that rotation derives from another by inserting a *marker*: a number, a date or `old`.
///
/// The marker follows the name, as in `app.log.1` and `0.log.20240101-120000.gz`, or precedes its extension,
/// as in `app-2024-01-01.log`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RotatedName<'a> {
    separator: char,
    marker: &'a str,
    is_appended: bool,
    is_compressed: bool,
}

/// The position of a name in its rotation scheme. A greater value is newer: a lower count or a later date.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Recency {
    count: Reverse<u64>,
    date: Vec<u64>,
}

impl<'a> RotatedName<'a> {
    /// Parses the file name of `path` as a rotation of the file name of `origin`.
    pub(super) fn parse(origin: &Path, path: &'a Path) -> Option<Self> {
        let base = origin.file_name()?.to_str()?;
        let name = path.file_name()?.to_str()?;
        let split = name.rsplit_once('.').filter(|(_, extension)| COMPRESSION_EXTENSIONS.contains(extension));
        let name = split.map_or(name, |(name, _)| name);
        let is_compressed = split.is_some();

        let (stem, extension) = base.split_at(base.rfind('.').unwrap_or(base.len()));
        let appended = name.strip_prefix(base);
        let inserted = appended.or_else(|| name.strip_circumfix(stem, extension))?;
        let marker = inserted.strip_prefix(['.', '-', '_'])?;
        if !is_marker(marker) {
            return None;
        }

        let separator = inserted.chars().next()?;
        Some(Self { separator, marker, is_appended: appended.is_some(), is_compressed })
    }

    fn is_dated(&self) -> bool {
        self.marker.bytes().filter(u8::is_ascii_digit).count() >= MIN_DATE_DIGITS
    }

    fn has_same_scheme(&self, other: &RotatedName<'_>) -> bool {
        self.separator == other.separator
            && self.is_appended == other.is_appended
            && self.is_dated() == other.is_dated()
    }

    pub(super) fn recency(&self) -> Recency {
        let numbers = self.marker.split(|c: char| !c.is_ascii_digit());
        let numbers: Vec<u64> = numbers.filter_map(|number| number.parse().ok()).collect();
        match numbers[..] {
            [count] if !self.is_dated() => Recency { count: Reverse(count), date: vec![] },
            _ => Recency { count: Reverse(0), date: numbers },
        }
    }
}

fn is_marker(text: &str) -> bool {
    let is_numeric = text.starts_with(|c: char| c.is_ascii_digit())
        && text.chars().all(|c| c.is_ascii_digit() || "-_.:+TZ".contains(c));
    is_numeric || text == "old"
}

/// A tracked file that was found under a rotated name.
#[derive(Clone, Copy, Debug)]
pub(super) struct Generation<'a> {
    pub(super) name: RotatedName<'a>,
    /// The mtime after the last observed write.
    pub(super) written_at: Timestamp,
    /// The current mtime, which copying or compression may have advanced.
    pub(super) modified: Timestamp,
}

/// The time in which a path was not observed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Gap {
    pub(super) start: Timestamp,
    /// Whether its file was empty when the collector stopped. Such a file leaves no generation that could prove a scheme, so an
    /// appended count qualifies too. At other times, `app.log.1` may as well be the log of rank 1.
    pub(super) was_empty: bool,
}

/// Returns `true` if an untracked file with this name and mtime is a missed generation of a path.
///
/// `known` are the path's tracked generations. They prove that the path is rotated and by which scheme, and
/// the file must be newer than one of them. Without any, only an appended date qualifies, on a file that was
/// written during the `gap`.
pub(super) fn is_missed_generation(
    name: RotatedName<'_>,
    modified: Timestamp,
    known: &[Generation<'_>],
    gap: Gap,
) -> bool {
    if known.is_empty() {
        return name.is_appended && (name.is_dated() || gap.was_empty) && modified > gap.start;
    }

    known.iter().filter(|known| known.name.has_same_scheme(&name)).any(|known| {
        let has_newer_name = name.recency() > known.name.recency();
        if name.is_dated() {
            return has_newer_name;
        }
        // Some programs give newer files higher counts, so a later mtime also qualifies. The mtime of a
        // compressed file proves nothing, because it may be the time of the compression.
        (has_newer_name && modified >= known.written_at) || (!name.is_compressed && modified > known.modified)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(name: &str) -> Option<RotatedName<'_>> {
        RotatedName::parse(Path::new("/logs/app.log"), Path::new(name))
    }

    fn is_missed(name: &str, modified: Timestamp, known: &str) -> bool {
        let known = parse(known).map(|name| Generation { name, written_at: 10, modified: 10 });
        let gap = Gap { start: 10, was_empty: false };
        parse(name).is_some_and(|name| is_missed_generation(name, modified, known.as_slice(), gap))
    }

    #[test]
    fn sorts_names_oldest_first() {
        for [older, newer] in [
            ["app.log.10.gz", "app.log.2"],
            ["app.log.20240101-000000.gz", "app.log.20240102-000000"],
            ["app.2024-01-01.9.log", "app.2024-01-01.10.log"],
            ["app.2024-01-01_10-00-00_999999.log.zip", "app.2024-01-01_10-00-01_000000.log"],
        ] {
            assert!(parse(older).unwrap().recency() < parse(newer).unwrap().recency(), "{older}");
        }
    }

    #[test]
    fn other_tasks_of_an_array_are_not_named_after_a_log() {
        let names = ["job_1.out.1.xz", "job_1-old.out", "job_10.out", "job_1.err"];
        let named = names.map(|name| is_named_after(Path::new("job_1.out"), Path::new(name)));
        assert_eq!(named, [true, true, false, false]);
    }

    #[test]
    fn missed_generation_is_newer_and_has_same_scheme() {
        assert!(is_missed("app.log.1", 10, "app.log.2.gz"));
        assert!(is_missed("app.log.3", 11, "app.log.2"));
        assert!(!is_missed("app.log.3.gz", 11, "app.log.2"));
        assert!(!is_missed("app.log.1", 9, "app.log.2"));
        assert!(!is_missed("app.log-1", 11, "app.log.2"));
        assert!(is_missed("app-2024-01-02.log", 5, "app-2024-01-01.log.gz"));
        assert!(!is_missed("app-2023-12-31.log.gz", 11, "app-2024-01-01.log"));
    }

    #[test]
    fn only_appended_date_needs_no_known_generation() {
        assert!(is_missed("app.log.20240101-120000", 11, ""));
        assert!(!is_missed("app.log.20240101-120000", 10, ""));
        assert!(!is_missed("app.log.1", 11, ""));
        assert!(!is_missed("app-20240101.log", 11, ""));
    }

    proptest! {
        #[test]
        fn names_with_words_are_no_rotations(name in "app(\\.log)?[._-][0-9]?(rank|gpu|tmp)[0-9]{0,9}(\\.log)?") {
            prop_assert_eq!(parse(&name), None);
        }
    }
}
