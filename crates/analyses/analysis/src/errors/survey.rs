//! Finds the records of lines, and counts them by kind.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use rustc_hash::{FxHashMap, FxHashSet};
use skald_model::{Direction, EntryLabels, Kind, LogEntry, Result, Timestamp};
use skald_patterns::{Extent, LineStats};
use skald_records::Joiner;
use skald_records::level::Level;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::catalog::{Catalog, has_error_level, level, outline};
use super::strata::Stratum;
use super::{ErrorKind, Identified, Report};
use crate::memory::Reservation;
use crate::patterns::seconds;
use crate::records::{Group, Key, Reach, Window, key, writer};
use crate::{Analyzer, Pager, Rfc3339};

/// No line of an error has these levels. Without them, one window covers many errors.
const WITHOUT_ROUTINE: &str = r#" | detected_level!~"info|debug|trace""#;
const PAGE_LINES: usize = 10_000;
const LINES_BEFORE: usize = 250;
const LINES_AFTER: usize = 2000;
/// The queries for a window cost about as much as this many lines.
const WINDOW_COST_LINES: usize = 500;
/// A search may match only the statements before traces, so this many writers get a window without a sign of one.
const MAX_PROBES: usize = 8;
/// The memory of a [`Hit`], with its entries in maps.
const HIT_BYTES: usize = 200;
/// The memory of one step of a histogram, in a [`Tally`] and in the report.
const STEP_BYTES: usize = 48;

/// A line whose record is wanted.
struct Hit {
    stratum: usize,
    writer: u64,
    outline: u64,
    /// The kind of the record that it leads. Until it is joined, the line is taken for a whole record.
    kind: Option<u64>,
    /// Whether its text and its level allow other lines in its record.
    may_be_part: bool,
    /// The time of the first line of its record, and the number of its lines, once it is joined.
    record: Option<(Timestamp, usize)>,
}

/// The lines of one stream that have the same [writer](skald_records::origin::Origin::writer).
struct Writer {
    labels: Arc<EntryLabels>,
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
    writers: FxHashMap<u64, Writer>,
    /// The kinds of the hits that were joined, by their outline.
    outcomes: FxHashMap<u64, Vec<Option<u64>>>,
    /// The outlines of the hits that were found in a record of several lines.
    parts: FxHashSet<u64>,
    /// Whether a hit is a routine line, or continues one.
    needs_routine: bool,
    context_lines: usize,
    /// The size of the labels of `writers`.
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
        survey.catalog.is_for_report = true;
        for stratum in 0..survey.strata.len() {
            survey = survey.read_stratum(analyzer, stratum).await?;
        }
        survey.join(analyzer, max_context_lines).await
    }

    /// Reads about `max_context_lines` around `entries`.
    pub(super) async fn for_entries(
        analyzer: &Analyzer,
        entries: &[LogEntry],
        max_context_lines: usize,
    ) -> Result<Self> {
        let survey = Self { memory: analyzer.reservation(), ..Self::default() };
        // The copies share their lines and labels with the caller, which has reserved them.
        let survey =
            survey.update(analyzer, entries.to_vec(), |survey, page| survey.add_hits(page, 0)).await?;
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
        for (turn, anchor @ (time, ..)) in keys.iter().chain(&keys).copied().enumerate() {
            if self.context_lines >= max_lines {
                break;
            }
            let hit = &self.hits[&anchor];
            let is_first_of_outline = !self.outcomes.contains_key(&hit.outline);
            if hit.record.is_some() || (turn < keys.len() && !is_first_of_outline) {
                continue;
            }
            let is_due = self.is_doubtful(hit)
                || (hit.may_be_part && probed.len() < MAX_PROBES && probed.insert(hit.writer));
            if !is_due {
                continue;
            }

            // Without its first line, the rows of a routine record would seem to continue the error before them.
            let writer = &self.writers[&hit.writer];
            let stages = if is_first_of_outline || self.needs_routine { "" } else { WITHOUT_ROUTINE };
            let reach = Reach {
                lines_before: LINES_BEFORE,
                lines_after: LINES_AFTER,
                until: writer.hits.last,
                stages,
            };
            self.context_lines += WINDOW_COST_LINES;
            match Window::read(analyzer, &writer.labels, time, reach).await {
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

    /// Returns `true` if `hit` is not joined, and there is a sign that its record has other lines.
    fn is_doubtful(&self, hit: &Hit) -> bool {
        let has_sign = self.writers[&hit.writer].is_loose || self.parts.contains(&hit.outline);
        hit.record.is_none() && hit.may_be_part && has_sign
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
            let class = self.catalog.classify(outline, alone, entry);
            let id = writer(&entry.labels).fold(xxh3_64(entry.labels.stream.packed()), |hash, (_, value)| {
                xxh3_64_with_seed(value.as_bytes(), hash)
            });
            let may_be_part = !is_routine(entry) || Joiner::<()>::may_hold(&entry.line);
            let kind = class.map(|class| class.kind);
            self.hits
                .insert(key(entry), Hit { stratum, writer: id, outline, kind, may_be_part, record: None });

            let writer = self.writers.entry(id).or_insert_with(|| {
                self.label_bytes +=
                    entry.labels.stream.packed().len() + entry.labels.structured_metadata.packed().len();
                Writer { labels: entry.labels.clone(), hits: Extent::default(), is_loose: false }
            });
            writer.hits.add(entry.timestamp);
            writer.is_loose |= class.is_some_and(|class| class.is_fragment);
            self.needs_routine |= may_be_part && is_routine(entry);
        }
    }

    fn add_window(&mut self, window: &Window, anchor: Key) {
        let id = self.hits[&anchor].writer;
        for Group { entries, may_be_cut } in window.join() {
            self.context_lines += entries.len();
            let has_news = entries
                .iter()
                .any(|entry| self.hits.get(&key(entry)).is_some_and(|hit| hit.record.is_none()));
            if entries.len() > 1
                && let Some(writer) = self.writers.get_mut(&id)
            {
                writer.is_loose = true;
                self.needs_routine |= has_news && is_routine(&entries[0]);
            }

            if has_news && (!may_be_cut || entries.iter().any(|entry| key(entry) == anchor)) {
                self.add_record(&entries);
            }
        }
    }

    fn add_record(&mut self, entries: &[LogEntry]) {
        let Some(lead) = self.lead(entries) else { return };
        let kind = match entries {
            // The query of the hit may have formatted its line.
            [_] => self.hits.get(&key(lead)).and_then(|hit| hit.kind),
            _ => self.catalog.classify(outline(entries), entries, lead).map(|class| class.kind),
        };

        for entry in entries {
            if let Some(hit) = self.hits.get_mut(&key(entry)) {
                hit.kind = if key(entry) == key(lead) { kind } else { None };
                hit.record = Some((entries[0].timestamp, entries.len()));
                self.outcomes.entry(hit.outline).or_default().push(hit.kind);
                self.parts.extend((entries.len() > 1).then_some(hit.outline));
            }
        }
    }

    /// Returns the last error line of a record, which tends to name the cause, but one that is not sampled if there is any. The
    /// choice must not depend on which lines are in the samples, or the record would count in several strata.
    fn lead<'e>(&self, entries: &'e [LogEntry]) -> Option<&'e LogEntry> {
        let is_sampled =
            |hit: &Hit| self.strata.get(hit.stratum).is_some_and(|stratum| stratum.pattern.is_some());
        let is_rare = |entry: &&LogEntry| self.hits.get(&key(entry)).is_some_and(|hit| !is_sampled(hit));
        let is_frequent = |entry: &&LogEntry| {
            let mut patterns = self.strata.iter().filter_map(|stratum| stratum.pattern.as_ref());
            self.hits.contains_key(&key(entry)) || patterns.any(|pattern| pattern.matches(&entry.line))
        };

        let mut rare = entries.iter().filter(is_rare);
        let error = rare.clone().rfind(|entry| has_error_level(entry));
        error.or_else(|| rare.next()).or_else(|| entries.iter().rfind(is_frequent))
    }

    /// Returns the hits that lead a record, oldest first, with its kind. One whose window was not read counts as those that it resembles.
    fn leads(&self) -> impl Iterator<Item = (&Key, &Hit, u64)> {
        let mut outcomes: FxHashMap<_, _> =
            self.outcomes.iter().map(|(outline, kinds)| (outline, kinds.iter().cycle())).collect();
        self.hits.iter().filter_map(move |(key, hit)| {
            let imputed = if self.is_doubtful(hit) {
                outcomes.get_mut(&hit.outline).and_then(Iterator::next)
            } else {
                None
            };
            Some((key, hit, imputed.copied().unwrap_or(hit.kind)?))
        })
    }

    /// Returns the records of `entries`, for which it was created.
    pub(super) fn identify(&self, entries: &[LogEntry]) -> Vec<Identified> {
        let mut leads: BTreeMap<_, _> = self.leads().map(|(key, hit, kind)| (*key, (hit, kind))).collect();
        let identified = entries.iter().enumerate().filter_map(|(lead, entry)| {
            let (hit, kind) = leads.remove(&key(entry))?;
            let (start, lines) = hit.record.unwrap_or((entry.timestamp, 1));
            Some(Identified {
                lead,
                start,
                kind,
                writer: hit.writer,
                has_more_lines: lines > 1 || self.is_doubtful(hit),
            })
        });
        identified.collect()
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
        let described = self.catalog.into_kinds();
        let mut kinds: Vec<_> =
            described.filter_map(|(hash, kind)| Some(tallies.remove(&hash)?.complete(kind))).collect();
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

    /// Returns the tallies by their kind.
    fn tally(&self, step_nanos: i64) -> BTreeMap<u64, Tally> {
        let mut tallies = BTreeMap::<_, Tally>::new();
        for ((time, ..), hit, kind) in self.leads() {
            let tally = tallies.entry(kind).or_default();
            tally.extent.add(*time);
            tally.is_imputed |= self.is_doubtful(hit);
            if self.sample_sizes.contains_key(&hit.stratum) {
                *tally.sampled.entry(hit.stratum).or_default() += 1;
            } else {
                *tally.histogram.entry(time - time.rem_euclid(step_nanos)).or_default() += 1.0;
            }
        }
        tallies
    }
}

fn is_routine(entry: &LogEntry) -> bool {
    matches!(level(entry), Level::Info | Level::Debug | Level::Trace)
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
