//! What a table of runs shows beside the outcome.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skald_formats::line_time;
use skald_model::time::{DAY, SECOND};
use skald_model::{EntryLabels, Labels, Timestamp};
use skald_patterns::Extent;

use crate::metrics::Survey;
use crate::pattern::Pattern;
use crate::timeline::MAX_CLOCK_SKEW;
use crate::{Evidence, Line, settings};

/// The number of lines with a loss from which its name is chosen.
const LOSS_LINES: usize = 12;
/// Only the end of a longer line is searched for a loss, because it is a bar with its redraws.
const MAX_LOSS_BYTES: usize = 2048;
/// The number of lines at each end of a file that are searched for a time.
const TIME_LINES: usize = 100;
const MAX_SETTINGS: usize = 200;
/// Timestamps in the text that are further apart belong to the data, or to runs that share a file.
const MAX_DURATION: i64 = 60 * DAY;

static LOSS: Pattern = Pattern::new("(?i)loss");
/// The time that a tqdm bar has run, or that Slurm's `seff` reports.
static ELAPSED: Pattern = Pattern::new(r"\[(?:\d+:)?\d\d:\d\d<|Wall-clock time: \d\d:\d\d:\d\d");

/// Figures that describe a run.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Facts {
    /// How long it ran. `None` for a file that tells nothing about time.
    pub duration_seconds: Option<f64>,
    /// Its last training loss, if that is finite.
    pub loss: Option<f64>,
    /// The [settings](crate::settings) among its first lines, by name.
    pub settings: BTreeMap<String, String>,
}

impl Facts {
    /// The number of lines at the start of each source in which settings are found.
    pub const HEAD_LINES: usize = 300;

    pub(crate) fn new(evidence: &Evidence, extent: Extent) -> Self {
        let mut sources = BTreeMap::<_, Vec<&Line>>::new();
        for line in evidence.head.iter().chain(&evidence.lines) {
            sources.entry(&*line.source).or_default().push(line);
        }

        let is_timed = sources.keys().all(|source| source.file.is_empty());
        let duration = if is_timed {
            Some(span(extent))
        } else {
            duration_of_files(&sources.values().collect::<Vec<_>>())
        };
        Self {
            duration_seconds: duration.map(|nanos| nanos as f64 / SECOND as f64),
            loss: last_loss(&evidence.lines),
            settings: constant_settings(
                sources.values().flat_map(|lines| lines.iter().copied().take(Self::HEAD_LINES)),
            ),
        }
    }
}

/// Returns `true` if `lines` are from files that were each read in one go, and have the time of that.
pub(crate) fn was_loaded_at_once<'a>(lines: impl Iterator<Item = &'a Line>) -> bool {
    let mut files = BTreeMap::<&str, Extent>::new();
    lines.for_each(|line| files.entry(&line.source.file).or_default().add(line.time));
    files.iter().all(|(file, extent)| !file.is_empty() && span(*extent) < MAX_CLOCK_SKEW)
}

fn span(extent: Extent) -> i64 {
    extent.last.saturating_sub(extent.first).max(0)
}

/// Takes the longest of the times that the files took to arrive, that their timestamps span, and that they state.
fn duration_of_files(files: &[&Vec<&Line>]) -> Option<i64> {
    let mut durations = Vec::new();
    let mut written = Extent::default();
    for lines in files {
        let arrival = lines.last()?.time.saturating_sub(lines.first()?.time);
        durations.extend((arrival >= MAX_CLOCK_SKEW).then_some(arrival));

        let head = lines.iter().copied().take(TIME_LINES);
        let tail = lines.iter().copied().rev().take(TIME_LINES);
        durations.extend(tail.clone().filter_map(stated_duration));
        for time in head.filter_map(written_time).take(1).chain(tail.filter_map(written_time).take(1)) {
            written.add(time);
        }
    }
    durations.push(span(written));
    durations.into_iter().filter(|duration| (1..MAX_DURATION).contains(duration)).max()
}

fn written_time(line: &Line) -> Option<Timestamp> {
    line_time::find(line.text.as_bytes())
        .filter(line_time::LineTime::has_year)?
        .resolve(&chrono::Utc, line.time)
}

fn stated_duration(line: &Line) -> Option<i64> {
    let clock = &line.text[ELAPSED.find_all(&line.text).last()?];
    let parts = clock.split(|c: char| !c.is_ascii_digit()).filter_map(|part| part.parse::<u16>().ok());
    Some(parts.fold(0, |seconds, part| seconds * 60 + i64::from(part)) * SECOND)
}

fn last_loss(lines: &[Line]) -> Option<f64> {
    let labels = EntryLabels {
        stream: Labels::empty(),
        structured_metadata: Labels::empty(),
        parsed: Labels::empty(),
    };
    let newest: Vec<_> = lines
        .iter()
        .rev()
        .filter(|line| LOSS.is_match(&line.text) && !line.text.contains("loss("))
        .take(LOSS_LINES)
        .collect();

    let mut survey = Survey::default();
    for line in newest.iter().rev() {
        let start = if line.text.contains('\r') { line.text.len().saturating_sub(MAX_LOSS_BYTES) } else { 0 };
        survey.add(&line.text.as_bytes()[start..], &labels);
    }
    Some(survey.fields[survey.loss()?].last_value).filter(|loss| loss.is_finite())
}

fn constant_settings<'a>(lines: impl Iterator<Item = &'a Line>) -> BTreeMap<String, String> {
    let mut found = settings::Constants::default();
    lines.for_each(|line| found.add(&line.text));

    let mut found: Vec<_> = found.into_values().collect();
    found.sort_by_cached_key(|(name, _)| !settings::is_hyperparameter(name));
    found.into_iter().take(MAX_SETTINGS).collect()
}
