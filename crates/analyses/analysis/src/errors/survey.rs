//! Reads error lines, and counts their records by kind.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use rustc_hash::{FxHashMap, FxHashSet};
use skald_model::{Direction, Kind, Labels, LogEntry, Result, StreamId, Timestamp};
use skald_patterns::{Extent, LineStats};

use super::catalog::{Catalog, outline};
use super::strata::Stratum;
use super::{ErrorKind, Report};
use crate::memory::Reservation;
use crate::patterns::seconds;
use crate::records::{Group, Key, Reach, Window, key};
use crate::{Analyzer, Pager, Rfc3339};

/// No line of an error has these levels. Without them, one window covers many errors.
const WITHOUT_ROUTINE: &str = r#" | detected_level!~"info|debug|trace""#;
const PAGE_LINES: usize = 10_000;
const LINES_BEFORE: usize = 250;
const LINES_AFTER: usize = 2000;
/// The queries for a window cost about as much as this many lines.
const WINDOW_COST_LINES: usize = 500;
/// A search may match only the statements before traces, so this many streams get a window without a sign of one.
const MAX_PROBES: usize = 8;
/// The memory of a [`Hit`], with its entries in maps.
const HIT_BYTES: usize = 160;
/// The memory of one step of a histogram, in a [`Tally`] and in the report.
const STEP_BYTES: usize = 48;

/// An error line.
struct Hit {
    stratum: usize,
    outline: u64,
    /// The kind of the record that it leads. Until it `is_joined`, the line is taken for a whole record.
    kind: Option<usize>,
    is_joined: bool,
}

struct Stream {
    labels: Labels,
    hits: Extent,
    /// Whether it has traces that are stored line by line.
    is_loose: bool,
}

#[derive(Default)]
pub(super) struct Survey {
    strata: Vec<Stratum>,
    /// The number of lines that were read of each stratum that has more.
    sample_sizes: BTreeMap<usize, usize>,
    catalog: Catalog,
    hits: BTreeMap<Key, Hit>,
    streams: FxHashMap<StreamId, Stream>,
    /// The kinds of the hits that were joined, by their outline.
    outcomes: FxHashMap<u64, Vec<Option<usize>>>,
    context_lines: usize,
    /// The size of the labels of `streams`.
    label_bytes: usize,
    memory: Reservation,
}

/// The records of one kind.
#[derive(Default)]
struct Tally {
    extent: Extent,
    histogram: BTreeMap<Timestamp, f64>,
    /// The number of its hits in each stratum that is sampled.
    sampled: BTreeMap<usize, usize>,
    is_imputed: bool,
}

impl Survey {
    /// Reads the lines of `strata`, and about `max_context_lines` around them.
    pub(super) async fn read(
        analyzer: &Analyzer,
        strata: Vec<Stratum>,
        max_context_lines: usize,
    ) -> Result<Self> {
        let mut survey = Self { strata, memory: analyzer.reservation(), ..Self::default() };
        for stratum in 0..survey.strata.len() {
            survey = survey.read_stratum(analyzer, stratum).await?;
        }
        survey.join(analyzer, max_context_lines).await
    }

    async fn read_stratum(mut self, analyzer: &Analyzer, stratum: usize) -> Result<Self> {
        let mut pager = Pager::new(analyzer, self.strata[stratum].selection.clone(), Direction::Backward);
        let max_lines = self.strata[stratum].max_lines;
        let mut lines = 0;
        while lines < max_lines {
            let page = pager.next(PAGE_LINES.min(max_lines - lines)).await?;
            lines += page.len();

            self = self.update(analyzer, page, move |survey, page| survey.add_hits(page, stratum)).await?;
            if pager.is_done() {
                return Ok(self);
            }
        }
        self.sample_sizes.insert(stratum, lines);
        Ok(self)
    }

    /// Reads the windows around hits, first around those that resemble none whose record is known.
    async fn join(mut self, analyzer: &Analyzer, max_lines: usize) -> Result<Self> {
        let keys: Vec<_> = self.hits.keys().copied().collect();
        let mut probed = FxHashSet::default();
        for (turn, anchor @ (time, id, _)) in keys.iter().chain(&keys).copied().enumerate() {
            if self.context_lines >= max_lines {
                break;
            }
            let hit = &self.hits[&anchor];
            let stream = &self.streams[&id];
            let is_due = !hit.is_joined && (turn >= keys.len() || !self.outcomes.contains_key(&hit.outline));
            if !is_due || !(stream.is_loose || (probed.len() < MAX_PROBES && probed.insert(id))) {
                continue;
            }

            let reach = Reach {
                lines_before: LINES_BEFORE,
                lines_after: LINES_AFTER,
                until: stream.hits.last,
                stages: WITHOUT_ROUTINE,
            };
            self.context_lines += WINDOW_COST_LINES;
            match Window::read(analyzer, &stream.labels, time, reach).await {
                Ok(window) => {
                    self = self
                        .update(analyzer, window, move |survey, window| survey.add_window(window, anchor))
                        .await?;
                }
                // No selector can name the stream, or its lines are too long. They count as sampled.
                Err(error) if error.kind == Kind::InvalidArgument => {}
                Err(error) => return Err(error),
            }
        }
        Ok(self)
    }

    /// Makes a `change` on the work pool, and reserves its memory before it frees the `lines` that cause it.
    async fn update<L: Send + 'static>(
        mut self,
        analyzer: &Analyzer,
        lines: L,
        change: impl FnOnce(&mut Self, &L) + Send + 'static,
    ) -> Result<Self> {
        let changed = analyzer.compute(move |_| {
            change(&mut self, &lines);
            Ok((self, lines))
        });
        let (mut survey, _lines) = changed.await?;
        survey
            .memory
            .resize(survey.catalog.bytes + survey.label_bytes + HIT_BYTES * survey.hits.len())
            .await?;
        Ok(survey)
    }

    fn add_hits(&mut self, page: &[LogEntry], stratum: usize) {
        for entry in page {
            let alone = std::slice::from_ref(entry);
            let outline = outline(alone);
            let kind = self.catalog.classify(outline, alone, entry);
            self.hits.insert(key(entry), Hit { stratum, outline, kind, is_joined: false });

            let stream = self.streams.entry(entry.stream).or_insert_with(|| {
                self.label_bytes += entry.labels.stream.packed().len();
                Stream { labels: entry.labels.stream.clone(), hits: Extent::default(), is_loose: false }
            });
            stream.hits.add(entry.timestamp);
            stream.is_loose |= kind.is_some_and(|kind| self.catalog.starts_trace(kind));
        }
    }

    fn add_window(&mut self, window: &Window, anchor: Key) {
        for Group { entries, may_be_cut } in window.join() {
            self.context_lines += entries.len();
            if entries.len() > 1 {
                self.streams.entry(anchor.1).and_modify(|stream| stream.is_loose = true);
            }

            let has_news =
                entries.iter().any(|entry| self.hits.get(&key(entry)).is_some_and(|hit| !hit.is_joined));
            if has_news && (!may_be_cut || entries.iter().any(|entry| key(entry) == anchor)) {
                self.add_record(&entries);
            }
        }
    }

    fn add_record(&mut self, entries: &[LogEntry]) {
        let Some(lead) = self.lead(entries) else { return };
        let kind = self.catalog.classify(outline(entries), entries, lead);
        for entry in entries {
            if let Some(hit) = self.hits.get_mut(&key(entry)) {
                hit.kind = if key(entry) == key(lead) { kind } else { None };
                hit.is_joined = true;
                self.outcomes.entry(hit.outline).or_default().push(hit.kind);
            }
        }
    }

    /// Returns the last error line of a record, which tends to name the cause, but one that is not sampled if there is any. The
    /// choice must not depend on which lines are in the samples, or the record would count in several strata.
    fn lead<'e>(&self, entries: &'e [LogEntry]) -> Option<&'e LogEntry> {
        let stratum = |entry: &LogEntry| self.hits.get(&key(entry)).map(|hit| &self.strata[hit.stratum]);
        let is_rare = |entry: &&LogEntry| stratum(entry).is_some_and(|stratum| stratum.pattern.is_none());
        let is_frequent = |entry: &&LogEntry| {
            let mut patterns = self.strata.iter().filter_map(|stratum| stratum.pattern.as_ref());
            stratum(entry).is_some() || patterns.any(|pattern| pattern.matches(&entry.line))
        };
        entries.iter().rfind(is_rare).or_else(|| entries.iter().rfind(is_frequent))
    }

    pub(super) fn into_report(mut self, step_nanos: i64) -> Result<Report> {
        let mut tallies = self.tally(step_nanos);
        for tally in tallies.values_mut() {
            for (stratum, hits) in tally.sampled.clone() {
                tally
                    .add_share(&self.strata[stratum].stats, hits as f64 / self.sample_sizes[&stratum] as f64);
            }
            self.memory.grow_by(STEP_BYTES * tally.histogram.len())?;
        }

        let is_full = self.catalog.is_full();
        let described = self.catalog.into_kinds().enumerate();
        let mut kinds: Vec<_> =
            described.filter_map(|(number, kind)| Some(tallies.remove(&number)?.complete(kind))).collect();
        kinds.sort_by_key(|kind| Reverse((kind.count, kind.last)));

        let is_sampled = is_full || !self.sample_sizes.is_empty() || kinds.iter().any(|kind| kind.is_sampled);
        let warning = "the errors were sampled, so some counts are estimates and a kind can be missing; narrow the search or the time range";
        Ok(Report {
            errors: kinds.iter().map(|kind| kind.count).sum(),
            total_kinds: kinds.len(),
            is_sampled,
            kinds,
            warnings: Vec::from_iter(is_sampled.then(|| warning.to_owned())),
            _memory: self.memory,
        })
    }

    /// Returns the tallies by the number of their kind. A hit whose window was not read counts as those that it resembles.
    fn tally(&self, step_nanos: i64) -> BTreeMap<usize, Tally> {
        let mut tallies = BTreeMap::<_, Tally>::new();
        let mut outcomes: FxHashMap<_, _> =
            self.outcomes.iter().map(|(outline, kinds)| (outline, kinds.iter().cycle())).collect();
        for ((time, stream, _), hit) in &self.hits {
            let is_imputed = !hit.is_joined && self.streams[stream].is_loose;
            let imputed =
                if is_imputed { outcomes.get_mut(&hit.outline).and_then(Iterator::next) } else { None };
            let Some(kind) = imputed.copied().unwrap_or(hit.kind) else { continue };

            let tally = tallies.entry(kind).or_default();
            tally.extent.add(*time);
            tally.is_imputed |= is_imputed;
            if self.sample_sizes.contains_key(&hit.stratum) {
                *tally.sampled.entry(hit.stratum).or_default() += 1;
            } else {
                *tally.histogram.entry(time - time.rem_euclid(step_nanos)).or_default() += 1.0;
            }
        }
        tallies
    }
}

impl Tally {
    fn add_share(&mut self, stratum: &LineStats, share: f64) {
        self.extent.merge(stratum.extent);
        for (start, lines) in &stratum.histogram {
            *self.histogram.entry(*start).or_default() += share * *lines as f64;
        }
    }

    fn complete(self, kind: ErrorKind) -> ErrorKind {
        ErrorKind {
            count: self.histogram.values().sum::<f64>().round() as u64,
            is_sampled: self.is_imputed || !self.sampled.is_empty(),
            first: Rfc3339(self.extent.first),
            last: Rfc3339(self.extent.last),
            histogram: self
                .histogram
                .iter()
                .map(|(start, count)| (seconds(*start), count.ceil() as u64))
                .collect(),
            ..kind
        }
    }
}
