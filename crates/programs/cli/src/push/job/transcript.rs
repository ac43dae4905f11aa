//! Turns the events of a job into entries, and reports on it as a scheduler would. Performs no I/O.
//!
//! Output alone does not show whether a silent program hangs or is gone. The [facts](job_facts) of the job do.

use std::ffi::OsString;
use std::path::Path;

use skald_formats::job_facts::{self, JobFacts, Occasion, REPEAT_INTERVAL, State};
use skald_formats::lines::{Line, LineAssembler};
use skald_model::time::{SECOND, TimestampExt as _};
use skald_model::{Labels, LabelsBuilder, Timestamp};
use skald_supervisor::{Event, MAX_STREAMS, Message};

use super::identity::Identity;
use crate::push::entry::InputEntry;
use crate::push::input::{InputFlags, Parser};
use crate::push::limits::ServerLimits;

pub(super) struct Transcript {
    /// One for each stream, so that a line of one does not cut into a progress bar of the other.
    assemblers: [LineAssembler; MAX_STREAMS],
    parser: Parser,
    /// Whether its success proves that every traceback was caught. That of a shell script, or of one rank, does not.
    is_python: bool,
    is_terminated: bool,
    facts: JobFacts,
    facts_labels: Labels,
    facts_due: Timestamp,
}

impl Transcript {
    pub(super) fn new(
        flags: &InputFlags,
        limits: ServerLimits,
        command: &[OsString],
        identity: Identity,
    ) -> Self {
        let flags = flags.clone().with_default_labels(&identity.labels);
        let mut facts_labels = LabelsBuilder::from_labels(&flags.labels(None));
        facts_labels.set(job_facts::LABEL, job_facts::LABEL_VALUE);

        let mut transcript = Self {
            assemblers: std::array::from_fn(|_| LineAssembler::new(limits.max_line_bytes)),
            parser: Parser::for_job(flags, limits),
            is_python: !identity.has_peers
                && command.first().is_some_and(|program| is_python(Path::new(program))),
            is_terminated: false,
            facts: identity.facts,
            facts_labels: facts_labels.build(),
            facts_due: identity.start,
        };
        transcript.add_facts(Occasion::Change, identity.start);
        transcript
    }

    pub(super) fn add(&mut self, Event { time, message }: Event) {
        self.advance(time);
        match message {
            Message::Output { stream, bytes } => {
                let mut lines = Vec::new();
                self.assemblers[stream].push(&bytes, time, &mut lines);
                self.parser.add_lines(lines, time);
            }
            Message::Skipped(bytes) => {
                self.end_lines(Some(format!("skald: skipped {bytes} bytes of output")), time);
            }
            Message::Terminated => self.is_terminated = true,
            Message::Exit(code) => self.end(code, time),
        }
    }

    /// Returns when to call [`Transcript::advance`] unless an event arrives.
    pub(super) fn deadline(&self) -> Timestamp {
        let progress = self.assemblers.iter().filter_map(LineAssembler::progress_deadline);
        progress.chain(self.parser.deadline()).fold(self.facts_due, Timestamp::min)
    }

    /// Adds what is due at `now`.
    pub(super) fn advance(&mut self, now: Timestamp) {
        let mut lines = Vec::new();
        for assembler in &mut self.assemblers {
            assembler.flush_progress(now, &mut lines);
        }
        self.parser.add_lines(lines, now);
        self.parser.handle_idle(now);

        if self.facts_due <= now {
            self.add_facts(Occasion::Repetition, now);
        }
    }

    pub(super) fn mark_requeued(&mut self) {
        self.facts.state = State::Requeued;
    }

    pub(super) fn take_entries(&mut self) -> Vec<InputEntry> {
        std::mem::take(&mut self.parser.entries)
    }

    fn end(&mut self, code: u8, now: Timestamp) {
        self.facts.state = match code {
            _ if self.facts.state == State::Requeued => State::Requeued,
            // Lightning exits with 0 when it runs out of time.
            0 if self.is_terminated => State::Ended,
            0 => State::Completed,
            _ => State::Failed,
        };
        let remark = match self.facts.state {
            State::Completed if self.is_python => Some("Python exited with code 0".to_owned()),
            State::Failed => Some(format!("Command exited with code {code}")),
            State::Requeued => Some("Command ended due to job requeue".to_owned()),
            _ => None,
        };
        self.end_lines(remark, now);
        self.parser.end_source(now);

        self.facts.end_second = Some(now.div_euclid(SECOND));
        let last_line = self.parser.entries.last().map_or(now, |entry| entry.timestamp);
        self.add_facts(Occasion::Change, last_line.max(now));

        // The next attempt takes precedence over what the other tasks say of this one.
        if self.facts.state == State::Requeued {
            let requeues = self.facts.requeues + 1;
            self.facts = JobFacts {
                state: State::Pending,
                requeues,
                start_second: None,
                end_second: None,
                ..self.facts.clone()
            };
            self.add_facts(Occasion::Change, last_line.max(now) + 1);
        }
    }

    /// Adds the unfinished lines, and then `remark`.
    fn end_lines(&mut self, remark: Option<String>, now: Timestamp) {
        let mut lines = Vec::new();
        for assembler in &mut self.assemblers {
            assembler.finish(&mut lines);
        }
        lines.extend(remark.map(|text| Line { text, is_continuation: false }));
        self.parser.add_lines(lines, now);
    }

    fn add_facts(&mut self, occasion: Occasion, timestamp: Timestamp) {
        let line = self.facts.to_line(occasion);
        self.parser.entries.push(InputEntry {
            timestamp,
            line,
            labels: self.facts_labels.clone(),
            metadata: Vec::new(),
        });
        self.facts_due = timestamp.plus(REPEAT_INTERVAL);
    }
}

fn is_python(program: &Path) -> bool {
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    name.starts_with("python") || name.ends_with(".py") || name == "torchrun"
}
