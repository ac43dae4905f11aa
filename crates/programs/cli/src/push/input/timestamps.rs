//! Chooses the timestamp of each line of one source (a file or a pipe). Performs no I/O.
//!
//! A line's *own* timestamp is the one written in its text. It is *in range* if the server would accept it. A pipe
//! is *live* if a running program writes to it, as in `train.py | skald push` but not `cat old.log | skald push`.
//!
//! The first lines are held back as a sample, which decides for the whole source whether the lines' own
//! timestamps are used. A line without a usable timestamp follows the previous line. Lines that would share a
//! timestamp are spaced one nanosecond apart, so that they keep their order and are not deduplicated. With
//! their own timestamps, the lines of a file get the same result every time that it is pushed.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::ValueEnum;
use skald_formats::arrival::ArrivalClock;
use skald_formats::lines::Line;
use skald_formats::ties::TieBreaker;
use skald_model::Timestamp;
use skald_model::time::{SECOND, TimestampExt as _};
use skald_records::line_time::{self, DateOrder, LineTime};

use crate::push::limits::ServerLimits;
use crate::time::{InputZone, YearHint};

/// The size of the sample. A training log can have megabytes of setup output before its first timestamp.
const MAX_SAMPLE_BYTES: usize = 8 << 20;
/// A pipe is live if its sample is incomplete after this long.
const SAMPLE_WAIT: Duration = Duration::from_millis(500);
/// In a live pipe, a line without a timestamp inherits the last one seen only if it arrives within this delay.
const MAX_FOLLOW_DELAY: Duration = Duration::from_secs(2);
const MILLISECOND: i64 = SECOND / 1000;
/// The bound of [`Settings::live_offset_nanos`]. The rest of the millisecond is left for spacing lines apart.
pub(super) const MAX_LIVE_OFFSET_NANOS: u64 = 900_000;

/// The value of `--timestamps`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum TimestampMode {
    /// The lines' own timestamps if the server accepts them, otherwise the current time.
    Auto,
    /// The lines' own timestamps, however old. The entries are sent as an import.
    Line,
    /// Like `line`, but a file without any gets the time at which it was last modified.
    File,
    /// The current time.
    Now,
}

impl TimestampMode {
    /// Returns `true` if timestamps are kept even if an ordinary push would reject them.
    pub(super) fn keeps_any_age(self) -> bool {
        matches!(self, Self::Line | Self::File)
    }
}

/// The settings that apply to all sources.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    pub(super) mode: TimestampMode,
    /// The value of `--timezone`.
    pub(super) zone: Option<InputZone>,
    /// The value of `--date-order`.
    pub(super) order: Option<DateOrder>,
    pub(super) limits: ServerLimits,
    /// Nanoseconds added to the coarse timestamps of a live pipe. It differs between processes, so that the
    /// server does not deduplicate their equal lines.
    pub(super) live_offset_nanos: i64,
}

/// Whether the lines of a source arrive as they are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Liveness {
    Live,
    /// The source ended or filled the sample without a pause.
    Recorded,
}

/// What was guessed about the times of a source, or could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Guess {
    ModificationTime,
    CurrentTime,
    MonthFirst,
    DayFirst,
    YearFirst,
    /// A date contradicts the order of the others.
    OtherOrder,
    Year,
    Zone,
}

impl Guess {
    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::ModificationTime => {
                "found no timestamps, so the lines have the time at which the file was modified"
            }
            Self::CurrentTime => "found no timestamps, so the lines have the current time",
            Self::MonthFirst => "guessed that dates begin with the month; --date-order corrects that",
            Self::DayFirst => "guessed that dates begin with the day; --date-order corrects that",
            Self::YearFirst => "guessed that dates begin with the year; --date-order corrects that",
            Self::OtherOrder => {
                "some dates do not fit the order of the others, and were read in another; see --date-order"
            }
            Self::Year => "timestamps have no year, so it was taken from other lines or from the file",
            Self::Zone => "timestamps have no zone, and were read as local time; --timezone corrects that",
        }
    }
}

/// A line whose timestamp is decided.
#[derive(Clone, Debug)]
pub(super) struct StampedLine {
    pub(super) timestamp: Timestamp,
    pub(super) text: String,
    /// Whether a job has written it to a separate standard error.
    pub(super) is_stderr: bool,
}

/// Assigns timestamps to the lines of one source at a time.
#[derive(Debug)]
pub(super) struct Stamper {
    settings: Settings,
    year: YearHint,
    /// The order of the dates of the source, once it has had one.
    order: Option<DateOrder>,
    /// What was guessed since the caller last took these.
    pub(super) guesses: BTreeSet<Guess>,
    modified_at: Option<Timestamp>,
    state: State,
    ties: TieBreaker,
    /// Whether a line had a timestamp with more than millisecond precision.
    has_fine_timestamps: bool,
    pub(super) clock: ArrivalClock,
    /// The number of lines whose own timestamp the server would not accept.
    pub(super) out_of_range: u64,
}

#[derive(Debug)]
enum State {
    Sampling(Sample),
    /// Lines get the current time.
    Arrival,
    /// Lines get their own timestamps.
    Own {
        /// The timestamp that a line without a usable one inherits.
        previous: Timestamp,
        /// For a live pipe, when the line with the `previous` timestamp arrived.
        arrived_at: Option<Timestamp>,
    },
}

#[derive(Debug, Default)]
struct Sample {
    lines: Vec<SampledLine>,
    bytes: usize,
    deadline: Option<Timestamp>,
}

#[derive(Debug)]
struct SampledLine {
    text: String,
    is_stderr: bool,
    own: Option<OwnTime>,
}

/// The timestamp found in a line.
#[derive(Clone, Copy, Debug)]
struct OwnTime {
    written: LineTime,
    timestamp: Timestamp,
    is_in_range: bool,
    is_zone_known: bool,
}

impl Stamper {
    pub(super) fn new(settings: Settings) -> Self {
        Self {
            settings,
            year: YearHint::default(),
            order: None,
            guesses: BTreeSet::new(),
            modified_at: None,
            state: State::Arrival,
            ties: TieBreaker::default(),
            has_fine_timestamps: false,
            clock: ArrivalClock::default(),
            out_of_range: 0,
        }
    }

    /// Starts the next source. Ties are broken across sources, until [`Stamper::start_stream`] is called.
    pub(super) fn start_source(&mut self, modified_at: Option<Timestamp>) {
        self.year = YearHint::new(modified_at);
        self.modified_at = modified_at;
        self.order = self.settings.order;
        if self.settings.mode != TimestampMode::Now {
            self.state = State::Sampling(Sample::default());
        }
    }

    /// Declares that the following lines belong to another stream.
    pub(super) fn start_stream(&mut self) {
        self.ties = TieBreaker::default();
    }

    /// Consumes `line`, and appends to `out` the lines whose timestamps are decided.
    pub(super) fn push(&mut self, line: Line, is_stderr: bool, now: Timestamp, out: &mut Vec<StampedLine>) {
        let own = self.find_own_time(&line, now);
        self.has_fine_timestamps |= own.is_some_and(|own| own.timestamp % MILLISECOND != 0);

        let State::Sampling(sample) = &mut self.state else {
            out.push(StampedLine { timestamp: self.assign(own, now), text: line.text, is_stderr });
            return;
        };

        sample.bytes += line.text.len() + size_of::<SampledLine>();
        sample.lines.push(SampledLine { text: line.text, is_stderr, own });
        sample.deadline.get_or_insert(now.plus(SAMPLE_WAIT));
        if sample.bytes >= MAX_SAMPLE_BYTES {
            self.end_sample(Liveness::Recorded, now, out);
        }
    }

    /// Returns when a pipe that is still open counts as live.
    pub(super) fn sample_deadline(&self) -> Option<Timestamp> {
        if let State::Sampling(sample) = &self.state { sample.deadline } else { None }
    }

    /// Ends sampling, if it is in progress: decides which timestamps the source gets, and releases the sample.
    pub(super) fn end_sample(&mut self, liveness: Liveness, now: Timestamp, out: &mut Vec<StampedLine>) {
        let State::Sampling(sample) = &mut self.state else { return };
        let mut lines = std::mem::take(&mut sample.lines);

        self.infer_dates(&mut lines, now);
        self.state = self.decide(&lines, liveness, now);
        self.note_guesses(&lines);

        for SampledLine { text, is_stderr, own } in lines {
            out.push(StampedLine { timestamp: self.assign(own, now), text, is_stderr });
        }
    }

    /// Reads a date in the order of its source.
    fn apply_order(&mut self, time: LineTime, now: Timestamp) -> LineTime {
        if !matches!(self.state, State::Sampling(_)) {
            self.infer_order(std::iter::once(time), now);
        }

        let ordered = self.order.map_or(Some(time), |order| time.in_order(order));
        if ordered.is_none() {
            self.guesses.insert(Guess::OtherOrder);
        }
        ordered.unwrap_or(time)
    }

    fn infer_order(&mut self, times: impl Iterator<Item = LineTime>, now: Timestamp) {
        let mut times = times.filter(LineTime::needs_order).peekable();
        if self.order.is_some() || times.peek().is_none() {
            return;
        }

        let inference = DateOrder::infer(times, self.modified_at.unwrap_or(now));
        self.order = Some(inference.order);
        if inference.is_guess {
            self.guesses.insert(match inference.order {
                DateOrder::Month => Guess::MonthFirst,
                DateOrder::Day => Guess::DayFirst,
                DateOrder::Year => Guess::YearFirst,
            });
        }
    }

    fn note_guesses(&mut self, lines: &[SampledLine]) {
        if matches!(self.state, State::Arrival) {
            self.guesses.clear();
        } else {
            self.guesses.extend(own_times(lines).any(|own| !own.written.has_year()).then_some(Guess::Year));
            self.guesses.extend(own_times(lines).any(|own| !own.is_zone_known).then_some(Guess::Zone));
        }

        // Lines that are piped in are expected to get the current time.
        let expects_times = self.modified_at.is_some() || self.settings.mode.keeps_any_age();
        if expects_times && !lines.is_empty() && own_times(lines).next().is_none() {
            let uses_file = self.settings.mode == TimestampMode::File && self.modified_at.is_some();
            self.guesses.insert(if uses_file { Guess::ModificationTime } else { Guess::CurrentTime });
        }
    }

    /// Resolves the sampled timestamps again, so that they can take their order and their year from later lines.
    fn infer_dates(&mut self, lines: &mut [SampledLine], now: Timestamp) {
        self.infer_order(own_times(lines).map(|own| own.written), now);
        // Resolving a timestamp that has a year makes it the reference in `self.year`.
        if let Some(dated) = own_times(lines).find(|own| own.written.has_year()) {
            self.resolve(dated.written, now);
        }
        for line in lines {
            line.own = line.own.and_then(|own| self.resolve(own.written, now));
        }
    }

    /// Chooses between the lines' own timestamps and the current time.
    fn decide(&mut self, lines: &[SampledLine], liveness: Liveness, now: Timestamp) -> State {
        let is_live = liveness == Liveness::Live;
        let arrived_at = is_live.then_some(now);
        let first = own_times(lines).find(|own| own.is_in_range).map(|own| own.timestamp);
        if self.settings.mode.keeps_any_age() {
            let fallback = if self.settings.mode == TimestampMode::File { self.modified_at } else { None };
            let previous = first.or(fallback).unwrap_or_else(|| self.clock.reserve(1, now));
            return State::Own { previous, arrived_at };
        }

        let in_range = own_times(lines).filter(|own| own.is_in_range).count();
        let is_mostly_in_range = 2 * in_range >= own_times(lines).count();

        // For a live pipe the current time is nearly right, whereas a wrong zone would be off by hours. At least half
        // of its lines must therefore have a known zone.
        let with_zone = own_times(lines).filter(|own| own.is_zone_known).count();
        let is_reliable = !is_live || 2 * with_zone >= lines.len();

        match first {
            Some(previous) if is_mostly_in_range && is_reliable => State::Own { previous, arrived_at },
            _ => State::Arrival,
        }
    }

    #[inline]
    fn find_own_time(&mut self, line: &Line, now: Timestamp) -> Option<OwnTime> {
        if line.is_continuation || matches!(self.state, State::Arrival) {
            return None;
        }
        self.resolve(line_time::find(line.text.as_bytes())?, now)
    }

    fn resolve(&mut self, time: LineTime, now: Timestamp) -> Option<OwnTime> {
        let Settings { mode, zone, limits, .. } = self.settings;
        let time = self.apply_order(time, now);
        let timestamp = self.year.resolve(time, zone.unwrap_or(InputZone::Local), now)?;
        Some(OwnTime {
            written: time,
            timestamp,
            is_in_range: mode.keeps_any_age() || limits.time_range(now).contains(timestamp),
            is_zone_known: time.has_zone() || zone.is_some(),
        })
    }

    /// Returns the final timestamp of the next line.
    fn assign(&mut self, own: Option<OwnTime>, now: Timestamp) -> Timestamp {
        if own.is_some_and(|own| !own.is_in_range) {
            self.out_of_range += 1;
        }

        let State::Own { previous, arrived_at } = &mut self.state else { return self.clock.reserve(1, now) };
        if let Some(own) = own.filter(|own| own.is_in_range) {
            *previous = own.timestamp;
            if let Some(arrived_at) = arrived_at {
                *arrived_at = now;
            }
        } else if arrived_at.is_some_and(|arrived_at| now.since(arrived_at) > MAX_FOLLOW_DELAY) {
            // Rounded down, so that the next line sorts after this one even if its timestamp has no fraction.
            *previous = now - now.rem_euclid(SECOND);
        }

        // The live offset is only added to coarse timestamps. In a source with fine timestamps, a whole millisecond
        // is a coincidence, and the offset would move the line past its successors.
        let unit = if self.has_fine_timestamps { SECOND } else { MILLISECOND };
        let offset =
            if arrived_at.is_some() && *previous % unit == 0 { self.settings.live_offset_nanos } else { 0 };

        // Passing the same empty content for every line gives all lines distinct timestamps, not just identical
        // lines. Otherwise concurrent requests could reorder them.
        self.ties.assign(*previous, b"").saturating_add(offset)
    }
}

fn own_times(lines: &[SampledLine]) -> impl Iterator<Item = OwnTime> {
    lines.iter().filter_map(|line| line.own)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skald_model::rfc3339;
    use skald_model::time::{DAY, MINUTE};

    use super::*;

    const NOW: Timestamp = 1_768_438_800 * SECOND;
    const RECENT: Timestamp = NOW - DAY;
    const OLD: Timestamp = NOW - 30 * DAY;

    fn stamper(mode: TimestampMode) -> Stamper {
        let mut stamper = Stamper::new(Settings {
            mode,
            zone: None,
            order: None,
            limits: ServerLimits::default(),
            live_offset_nanos: 0,
        });
        stamper.start_source(None);
        stamper
    }

    /// Returns a line with the given timestamp, or without one for 0.
    fn line(time: Timestamp) -> Line {
        let text = if time == 0 { "text".to_owned() } else { format!("{} text", rfc3339::format(time)) };
        Line { text, is_continuation: false }
    }

    fn stamp_file(stamper: &mut Stamper, times: &[Timestamp], now: Timestamp) -> Vec<Timestamp> {
        let mut out = Vec::new();
        for time in times.iter() {
            stamper.push(line(*time), false, now, &mut out);
        }
        stamper.end_sample(Liveness::Recorded, now, &mut out);
        out.into_iter().map(|line| line.timestamp).collect()
    }

    fn stamp_live(stamper: &mut Stamper, line: Line, now: Timestamp) -> Timestamp {
        let mut out = Vec::new();
        stamper.push(line, false, now, &mut out);
        stamper.end_sample(Liveness::Live, now, &mut out);
        out[0].timestamp
    }

    #[test]
    fn lines_without_usable_timestamp_follow_previous_line() {
        let mut stamper = stamper(TimestampMode::Auto);
        let later = RECENT + SECOND;
        let times = stamp_file(&mut stamper, &[0, OLD, RECENT, RECENT, 0, later, NOW + DAY], NOW);
        assert_eq!(times, [RECENT, RECENT + 1, RECENT + 2, RECENT + 3, RECENT + 4, later, later + 1]);
        assert_eq!(stamper.out_of_range, 2);
    }

    #[test]
    fn file_out_of_range_gets_current_time_unless_forced() {
        for time in [OLD, NOW + DAY] {
            let file = [time, time + SECOND, RECENT];
            assert_eq!(stamp_file(&mut stamper(TimestampMode::Auto), &file, NOW), [NOW, NOW + 1, NOW + 2]);
            assert_eq!(stamp_file(&mut stamper(TimestampMode::Line), &file, NOW), file);
        }
        assert_eq!(stamp_file(&mut stamper(TimestampMode::Now), &[RECENT, RECENT], NOW), [NOW, NOW + 1]);
    }

    #[test]
    fn live_pipe_uses_own_timestamps_only_if_their_zone_is_known() {
        assert_eq!(stamp_live(&mut stamper(TimestampMode::Auto), line(RECENT), NOW), RECENT);
        let local = Line { text: "2026-01-14 01:00:00 text".to_owned(), is_continuation: false };
        assert_eq!(stamp_live(&mut stamper(TimestampMode::Auto), local.clone(), NOW), NOW);
        let mut with_zone = stamper(TimestampMode::Auto);
        with_zone.settings.zone = "+01:00".parse().ok();
        assert_eq!(stamp_live(&mut with_zone, local, NOW), RECENT - 60 * MINUTE);
    }

    #[test]
    fn later_output_of_live_pipe_does_not_follow_stale_timestamp() {
        let mut stamper = stamper(TimestampMode::Auto);
        let later = NOW + MINUTE;
        let arrivals = [(NOW, NOW), (0, NOW + SECOND), (0, later + 500), (later, later + 600)];
        let times = arrivals.map(|(time, now)| stamp_live(&mut stamper, line(time), now));
        assert_eq!(times, [NOW, NOW + 1, later, later + 1]);
    }

    #[test]
    fn offsets_only_coarse_timestamps_of_live_pipe() {
        let mut live = stamper(TimestampMode::Auto);
        let mut file = stamper(TimestampMode::Auto);
        (live.settings.live_offset_nanos, file.settings.live_offset_nanos) = (70, 70);
        assert_eq!(stamp_file(&mut file, &[RECENT, RECENT], NOW), [RECENT, RECENT + 1]);
        let own = [0, 0, MILLISECOND, MILLISECOND + 1000, 2 * MILLISECOND, SECOND];
        let offsets = own.map(|time| stamp_live(&mut live, line(RECENT + time), NOW) - RECENT - time);
        assert_eq!(offsets, [70, 71, 70, 0, 0, 70]);
    }

    #[test]
    fn takes_a_missing_year_from_neighboring_lines() {
        let mut stamper = stamper(TimestampMode::Line);
        stamper.settings.zone = "UTC".parse().ok();
        let mut out = Vec::new();
        for text in [
            "W1231 10:00:00.000000 7 a.py:1] a",
            "2022-12-31 11:00:00 b",
            "E0120 10:00:00.000000 7 a.py:1] c",
        ] {
            stamper.push(Line { text: text.to_owned(), is_continuation: false }, false, NOW, &mut out);
        }
        stamper.end_sample(Liveness::Recorded, NOW, &mut out);
        let years: Vec<_> = out.iter().map(|line| rfc3339::format(line.timestamp)[..4].to_owned()).collect();
        assert_eq!(years, ["2022", "2022", "2023"]);
    }

    #[test]
    fn sample_is_bounded() {
        let mut stamper = stamper(TimestampMode::Auto);
        let mut out = Vec::new();
        stamper.push(
            Line { text: "x".repeat(MAX_SAMPLE_BYTES), is_continuation: true },
            false,
            NOW,
            &mut out,
        );
        assert_eq!((out.len(), stamper.sample_deadline()), (1, None));
    }

    proptest! {
        #[test]
        fn timestamps_are_distinct_and_repeatable(seconds in prop::collection::vec(prop::option::of(0..20i64), 0..100)) {
            let own = seconds.iter().map(|second| second.map_or(0, |second| RECENT + second * SECOND));
            let file: Vec<_> = own.chain([RECENT]).collect();
            let mut times = stamp_file(&mut stamper(TimestampMode::Auto), &file, NOW);
            prop_assert_eq!(&times, &stamp_file(&mut stamper(TimestampMode::Auto), &file, NOW + DAY));
            times.sort_unstable();
            times.dedup();
            prop_assert_eq!(times.len(), file.len());
        }
    }
}
