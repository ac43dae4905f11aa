//! The duration, final loss and settings of a run, which a table of runs shows beside the outcome.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_model::time::{SECOND, TimestampExt, nanos};
use skald_model::{EntryLabels, Labels};
use skald_patterns::Extent;
use skald_records::pattern::Pattern;
use skald_records::rows::without_colors;
use skald_records::{Joiner, Scope};

use crate::metrics::Survey;
use crate::reading::evidence::Evidence;
use crate::reading::line::Line;
use crate::reading::marks::has_nan;
use crate::reading::times::{self, MAX_CLOCK_SKEW, written_time};
use crate::settings;

/// How many of the last lines that mention a loss are examined to decide which field is the training loss.
const LOSS_LINES: usize = 12;
/// In a line with the redraws of a progress bar, only this many bytes at the end are searched for a loss.
const MAX_LOSS_BYTES: usize = 2048;
/// The number of lines at each end of a file that are searched for a time.
const TIME_LINES: usize = 100;
const MAX_SETTINGS: usize = 200;
/// A longer duration is implausible. Its timestamps probably come from the data, or from runs that share a file.
const MAX_DURATION: Duration = Duration::from_hours(60 * 24);

static LOSS: Pattern = Pattern::new("(?i)loss");
/// The time that a tqdm bar has run, or that Slurm's `seff` reports.
static ELAPSED: Pattern = Pattern::new(r"\[(?:\d+:)?\d\d:\d\d<|Wall-clock time: \d\d:\d\d:\d\d");

/// Figures that describe a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Facts {
    /// How long it ran. `None` for a file that tells nothing about time.
    pub duration_seconds: Option<f64>,
    /// Its last training loss, if that is finite.
    pub loss: Option<f64>,
    /// The [settings](crate::settings) among its first lines, by name.
    pub settings: BTreeMap<String, String>,
}

impl Facts {
    pub(crate) fn new(evidence: &Evidence, extent: Extent) -> Self {
        let mut sources = BTreeMap::<_, Vec<&Line>>::new();
        for line in evidence.head.iter().chain(&evidence.lines) {
            sources.entry(&*line.source).or_default().push(line);
        }

        // Lines from files may carry the time at which they were read, so only other lines have reliable timestamps.
        let is_timed = sources.keys().all(|source| source.file.is_empty());
        let duration = if is_timed {
            Some(times::span(extent))
        } else {
            duration_of_files(sources.values().map(Vec::as_slice))
        };

        let heads = sources
            .values()
            .flat_map(|lines| without_failures(&lines[..lines.len().min(Evidence::HEAD_LINES)]));
        Self {
            duration_seconds: duration.map(|duration| nanos(duration) as f64 / SECOND as f64),
            loss: last_loss(&evidence.lines),
            settings: constant_settings(heads),
        }
    }
}

/// Returns the longest of three estimates: the time over which a file's lines arrived, the span of the timestamps
/// in the text, and an elapsed time that a line states.
fn duration_of_files<'a>(files: impl Iterator<Item = &'a [&'a Line]>) -> Option<Duration> {
    let mut durations = Vec::new();
    let mut written = Extent::default();
    for lines in files {
        let arrival = lines.last()?.time.since(lines.first()?.time);
        if arrival >= MAX_CLOCK_SKEW {
            durations.push(arrival);
        }

        let mut head = lines.iter().copied().take(TIME_LINES);
        let mut tail = lines.iter().copied().rev().take(TIME_LINES);
        durations.extend(tail.clone().filter_map(stated_duration));
        if let Some(first) = head.find_map(written_time) {
            written.add(first);
        }
        if let Some(last) = tail.find_map(written_time) {
            written.add(last);
        }
    }
    durations.push(times::span(written));

    durations.into_iter().filter(|duration| !duration.is_zero() && *duration < MAX_DURATION).max()
}

fn stated_duration(line: &Line) -> Option<Duration> {
    let clock = &line.text[ELAPSED.find_all(&line.text).last()?];
    let parts = clock.split(|c: char| !c.is_ascii_digit()).filter_map(|part| part.parse::<u16>().ok());
    let seconds = parts.fold(0, |seconds, part| seconds * 60 + u64::from(part));
    Some(Duration::from_secs(seconds))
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
        .filter(|line| !line.is_failure() || has_nan(&line.text))
        .take(LOSS_LINES)
        .collect();

    let mut survey = Survey::default();
    for line in newest.iter().rev() {
        let start = if line.text.contains('\r') { line.text.len().saturating_sub(MAX_LOSS_BYTES) } else { 0 };
        survey.add(&line.text.as_bytes()[start..], &labels);
    }

    let loss = survey.fields[survey.loss()?].last_value;
    loss.is_finite().then_some(loss)
}

/// Returns the `lines` of one source without its errors and traces, including the source code between their frames.
fn without_failures<'a>(lines: &[&'a Line]) -> Vec<&'a Line> {
    let mut joiner = Joiner::new(Scope::Trace, usize::MAX);
    let mut groups = Vec::new();
    for line in lines {
        if !joiner.push(line.stored().as_bytes(), || *line, &mut groups) {
            groups.push(vec![*line]);
        }
    }
    joiner.close_while(|_| true, &mut groups);
    groups.into_iter().filter(|group| matches!(group[..], [line] if !line.is_failure())).flatten().collect()
}

fn constant_settings<'a>(lines: impl Iterator<Item = &'a Line>) -> BTreeMap<String, String> {
    // A setting that has several values maps to `None`.
    let mut values = BTreeMap::new();
    for line in lines {
        let text = without_colors(if line.is_structured { line.stored() } else { &line.text });
        for found in settings::assignments(&text).into_iter().filter(|found| found.is_setting) {
            let value = values.entry(found.name.to_owned()).or_insert_with(|| Some(found.value.to_owned()));
            value.take_if(|value| value != found.value);
        }
    }

    let mut found: Vec<_> = values.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
    found.sort_by_cached_key(|(name, _)| !settings::is_hyperparameter(name));
    found.into_iter().take(MAX_SETTINGS).collect()
}
