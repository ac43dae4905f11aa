//! Tells when lines were written, which for a file need not be when they were read.

use std::collections::BTreeMap;
use std::time::Duration;

use skald_model::time::{Timestamp, TimestampExt as _};
use skald_patterns::Extent;
use skald_records::line_time;

use crate::reading::line::Line;

/// The assumed bound on clock differences and on the reordering of stdout and stderr.
pub(crate) const MAX_CLOCK_SKEW: Duration = Duration::from_secs(2);

/// Returns `true` if `lines` are from files that were each read in one go, so that their timestamps tell when they
/// were read and not when they were written.
pub(crate) fn was_loaded_at_once<'a>(lines: impl Iterator<Item = &'a Line>) -> bool {
    let mut files = BTreeMap::<&str, Extent>::new();
    for line in lines {
        files.entry(&line.source.file).or_default().add(line.time);
    }
    files.iter().all(|(file, extent)| !file.is_empty() && span(*extent) < MAX_CLOCK_SKEW)
}

pub(crate) fn span(extent: Extent) -> Duration {
    extent.last.since(extent.first)
}

/// Returns the full date and time that `line` states. Without a zone, it counts as UTC.
pub(crate) fn written_time(line: &Line) -> Option<Timestamp> {
    full_time(line.stored())
}

/// Like [`written_time`], for any text.
pub(crate) fn full_time(text: &str) -> Option<Timestamp> {
    line_time::find(text.as_bytes()).filter(line_time::LineTime::has_year)?.resolve(&chrono::Utc, 0)
}
