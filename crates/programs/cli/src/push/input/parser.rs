//! Converts the bytes of each source into entries, and tallies the problems.
//!
//! A *source* is one file, or standard input. The assembler splits its bytes into lines. A JSON line is parsed as
//! a complete entry. A plain line gets its timestamp from the stamper, which holds back the first lines of each
//! source as a *sample*, to decide whether the timestamps in their text are usable.

use std::collections::BTreeMap;

use skald_formats::lines::{Line, LineAssembler};
use skald_formats::state_report;
use skald_formats::ties::ConsecutiveTies;
use skald_model::{Labels, Timestamp};
use skald_supervisor::MAX_STREAMS;
use xxhash_rust::xxh3::xxh3_64;

use super::InputFlags;
use super::reader::{Event, Source};
use super::timestamps::{
    Guess, Liveness, MAX_LIVE_OFFSET_NANOS, Settings, StampedLine, Stamper, TimestampMode,
};
use super::traces::Traces;
use crate::files::walk::Problem;
use crate::push::entry::{self, InputEntry, InputFormat};
use crate::push::extent::Extent;
use crate::push::limits::ServerLimits;
use crate::reporter::Reporter;

/// A JSON record must be parsed whole. A longer one is reported as invalid.
const MAX_RECORD_BYTES: usize = 32 << 20;
/// Further problems are counted but not printed.
const MAX_WARNINGS: u64 = 20;

/// Turns the events of the reader thread into entries. Takes the current time as an argument.
#[derive(Debug)]
pub(crate) struct Parser {
    flags: InputFlags,
    pub(super) max_line_bytes: usize,
    pub(super) reporter: Reporter,
    source: Source,
    labels: Labels,
    stderr_labels: Labels,
    line_number: u64,
    /// Gives identical JSON records distinct timestamps, so that the server does not deduplicate them.
    ties: ConsecutiveTies,
    /// The second is for the standard error of a job, so that its lines do not cut into a progress bar of the standard output.
    assemblers: [LineAssembler; MAX_STREAMS],
    stamper: Stamper,
    traces: Traces,
    pub(super) guesses: BTreeMap<Guess, Sources>,
    /// The finished entries, which the caller takes.
    pub(in crate::push) entries: Vec<InputEntry>,
    pub(super) extent: Extent,
    pub(super) incomplete_inputs: u64,
    pub(super) invalid_lines: u64,
    warnings: u64,
    has_warned_of_range: bool,
}

/// The sources about which something was guessed.
#[derive(Debug)]
pub(super) struct Sources {
    pub(super) first: String,
    pub(super) count: u64,
}

impl Parser {
    pub(super) fn new(flags: InputFlags, mut limits: ServerLimits, reporter: Reporter) -> Self {
        if state_report::is_report_stream(&flags.labels(None)) {
            limits.max_line_bytes = limits.max_line_bytes.max(state_report::MAX_BYTES);
        }
        let max_record_bytes = match flags.format {
            InputFormat::Lines => limits.max_line_bytes,
            InputFormat::Jsonl => MAX_RECORD_BYTES,
        };
        let live_offset_nanos = (skald_runtime::random() % MAX_LIVE_OFFSET_NANOS) as i64;
        let settings = Settings {
            mode: flags.timestamps,
            zone: flags.timezone,
            order: flags.date_order,
            limits,
            live_offset_nanos,
        };

        Self {
            max_line_bytes: limits.max_line_bytes,
            reporter,
            source: Source::default(),
            labels: Labels::empty(),
            stderr_labels: flags
                .clone()
                .with_default_labels(&Labels::from_pairs([("stream", "stderr")]))
                .labels(None),
            line_number: 0,
            ties: ConsecutiveTies::default(),
            assemblers: std::array::from_fn(|_| LineAssembler::new(max_record_bytes)),
            stamper: Stamper::new(settings),
            traces: Traces::new(limits.max_line_bytes),
            guesses: BTreeMap::new(),
            entries: Vec::new(),
            extent: Extent::default(),
            incomplete_inputs: 0,
            invalid_lines: 0,
            warnings: 0,
            has_warned_of_range: false,
            flags,
        }
    }

    /// Creates a parser for the output of a running command.
    pub(in crate::push) fn for_job(flags: InputFlags, limits: ServerLimits) -> Self {
        let mut parser = Self::new(flags, limits, Reporter::new(true));
        parser.start_source(Source { name: "the output".into(), may_be_live: true, ..Source::default() });
        parser
    }

    pub(super) fn handle(&mut self, event: Event, now: Timestamp) {
        match event {
            Event::Start(source) => {
                self.end_source(now);
                self.start_source(source);
            }
            Event::Data(bytes) => self.add_bytes(0, &bytes, now),
            Event::Problem(problem) => self.report(&problem),
        }
    }

    fn start_source(&mut self, source: Source) {
        let labels = self.flags.labels(source.path.as_deref());
        self.stamper.start_source(source.modified_at);
        if labels != self.labels {
            self.stamper.start_stream();
        }

        self.source = source;
        self.labels = labels;
        self.line_number = 0;
        self.ties = ConsecutiveTies::default();
    }

    /// Returns when to call [`Parser::handle_idle`] unless more input arrives.
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        if !self.source.may_be_live || self.flags.format != InputFormat::Lines {
            return None;
        }
        let progress = self.assemblers.iter().map(LineAssembler::progress_deadline);
        progress.chain([self.stamper.sample_deadline(), self.traces.deadline()]).flatten().min()
    }

    /// Releases the text that a live pipe has held back for long enough.
    pub(crate) fn handle_idle(&mut self, now: Timestamp) {
        for stream in 0..MAX_STREAMS {
            self.add_lines(stream, now, |assembler, lines| assembler.flush_progress(now, lines));
        }
        if self.stamper.sample_deadline().is_some_and(|deadline| deadline <= now) {
            self.end_sample(Liveness::Live, now);
        }
        self.release_traces(now);
    }

    /// Converts the text of the current source that is still held back.
    pub(crate) fn end_source(&mut self, now: Timestamp) {
        self.end_lines(now);
        self.end_sample(Liveness::Recorded, now);
        self.release_traces(Timestamp::MAX);

        for guess in std::mem::take(&mut self.stamper.guesses) {
            self.guesses
                .entry(guess)
                .or_insert_with(|| Sources { first: self.source.name.clone(), count: 0 })
                .count += 1;
        }
    }

    /// Drops the text of the current source that is still held back.
    pub(super) fn discard_source(&mut self) {
        self.assemblers[0].finish(&mut Vec::new());
        self.traces.release(Timestamp::MAX);
        self.stamper.start_source(None);
        self.stamper.start_stream();
    }

    fn end_sample(&mut self, liveness: Liveness, now: Timestamp) {
        let mut stamped = Vec::new();
        self.stamper.end_sample(liveness, now, &mut stamped);
        self.join_traces(stamped, now);
    }

    /// Adds the next `bytes` of a `stream`, which is 1 for the separate standard error of a job, and otherwise 0.
    pub(crate) fn add_bytes(&mut self, stream: usize, bytes: &[u8], now: Timestamp) {
        self.add_lines(stream, now, |assembler, lines| assembler.push(bytes, now, lines));
    }

    /// Adds the lines that have no line break yet.
    pub(crate) fn end_lines(&mut self, now: Timestamp) {
        for stream in 0..MAX_STREAMS {
            self.add_lines(stream, now, LineAssembler::finish);
        }
    }

    /// Adds the lines that `take` gets from the assembler of `stream`.
    fn add_lines(
        &mut self,
        stream: usize,
        now: Timestamp,
        take: impl FnOnce(&mut LineAssembler, &mut Vec<Line>),
    ) {
        let mut lines = Vec::new();
        take(&mut self.assemblers[stream], &mut lines);

        let mut stamped = Vec::new();
        for line in lines {
            match self.flags.format {
                InputFormat::Lines => self.stamper.push(line, stream > 0, now, &mut stamped),
                // The first piece of an oversized record was reported as invalid.
                InputFormat::Jsonl if line.is_continuation => {}
                InputFormat::Jsonl => self.add_record(&line.text, now),
            }
        }
        self.join_traces(stamped, now);
    }

    fn join_traces(&mut self, stamped: Vec<StampedLine>, now: Timestamp) {
        let complete = if self.flags.join_traces { self.traces.join(stamped, now) } else { stamped };
        self.add_stamped(complete);
    }

    fn release_traces(&mut self, now: Timestamp) {
        let released = self.traces.release(now);
        self.add_stamped(released);
    }

    fn add_stamped(&mut self, stamped: Vec<StampedLine>) {
        for StampedLine { timestamp, text: line, is_stderr } in stamped {
            let labels = if is_stderr { &self.stderr_labels } else { &self.labels }.clone();
            let metadata = self.flags.metadata.clone();
            self.add_entry(InputEntry { timestamp, line, labels, metadata });
        }

        if self.stamper.out_of_range > 0 && !self.has_warned_of_range {
            self.has_warned_of_range = true;
            self.reporter.warn(&format!(
                "{} has timestamps that are too old for the server or in the future. Such files are stored at \
                 the current time, and single such lines after the previous line. To keep the timestamps, pass \
                 --timestamps line; to correct their zone, pass --timezone",
                self.source.name
            ));
        }
    }

    fn add_record(&mut self, text: &str, now: Timestamp) {
        self.line_number += 1;
        if text.trim().is_empty() {
            return;
        }

        let arrival_time = self.stamper.clock.reserve(1, now);
        match entry::parse_json(text, arrival_time, &self.labels, &self.flags.metadata) {
            Ok(mut entry) => {
                if self.flags.timestamps == TimestampMode::Now {
                    entry.timestamp = arrival_time;
                }
                entry.timestamp = self.ties.assign(entry.timestamp, xxh3_64(text.as_bytes()));
                for piece in entry.split(self.max_line_bytes) {
                    self.add_entry(piece);
                }
            }
            Err(reason) => {
                self.invalid_lines += 1;
                self.warn(&format!("{}, line {}: {reason}", self.source.name, self.line_number));
            }
        }
    }

    fn add_entry(&mut self, entry: InputEntry) {
        self.extent.add(entry.timestamp, &entry.labels);
        self.entries.push(entry);
    }

    pub(super) fn report(&mut self, problem: &Problem) {
        if problem.is_loss {
            self.incomplete_inputs += 1;
            self.warn(&problem.message);
        } else {
            self.reporter.info(&problem.message);
        }
    }

    fn warn(&mut self, text: &str) {
        self.warnings += 1;
        if self.warnings <= MAX_WARNINGS {
            self.reporter.warn(text);
        }
        if self.warnings == MAX_WARNINGS {
            self.reporter.warn("further input errors are counted but not printed");
        }
    }
}
