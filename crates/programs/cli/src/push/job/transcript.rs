//! Turns the events of a job into entries, and reports on it as a scheduler would. Performs no I/O.
//!
//! Output alone does not show whether a silent program hangs or is gone. Its [state reports](state_report) do.

use skald_formats::state_report::{
    self, COMMAND_LABEL, Occasion, REPEAT_INTERVAL, State, StateReport, TERMINATED,
};
use skald_model::time::{SECOND, TimestampExt as _};
use skald_model::{Labels, LabelsBuilder, Timestamp};
use skald_supervisor::{Event, Message};

use super::identity::Identity;
use crate::push::entry::InputEntry;
use crate::push::input::{InputFlags, Parser};
use crate::push::limits::ServerLimits;

/// The exit code for `SIGINT`.
pub(super) const INTERRUPTED: u8 = 128 + 2;
/// The exit code for `SIGTERM`.
pub(super) const TERMINATED_CODE: u8 = 128 + 15;

pub(super) struct Transcript {
    parser: Parser,
    /// The latest report. It has a reason once the job has been told to end.
    report: StateReport,
    report_labels: Labels,
    report_due: Timestamp,
}

/// Returns the report of the start of a command.
pub(super) fn first_report(flags: &InputFlags, identity: &Identity) -> StateReport {
    let labels = flags.clone().with_default_labels(&identity.labels).labels(None);

    // The user's own labels can name the run and the rank, too.
    let own_name = labels.get("job_id").filter(|own| *own != identity.report.id);
    let hash = identity.retry_hash;
    let rank = labels.get("rank");
    let task = labels.get("task");
    let has_peers = rank.or(task).is_some();
    let part = match (rank, task) {
        (Some(rank), _) => format!("rank {rank} of {hash:x}"),
        (None, Some(task)) => format!("command {hash:x} of task {task}"),
        (None, None) if identity.is_nested || own_name.is_some() => format!("command {hash:x}"),
        (None, None) => String::new(),
    };
    // A named run may go on in another job, whose commands then replace those of this one.
    let id = match own_name {
        None => identity.report.id.clone(),
        Some(_) if identity.is_nested => identity.submission.clone(),
        Some(own) if has_peers => own.to_owned(),
        // Without a scheduler, each command is a job of its own.
        Some(_) => format!("{hash:x}"),
    };
    let mut report = StateReport {
        id,
        has_peers,
        rank: rank.and_then(|rank| rank.parse().ok()),
        part,
        ..identity.report.clone()
    };

    if !report.part.is_empty() {
        // The same command line can run twice at once.
        let launch = if has_peers { identity.step } else { identity.process };
        let id = format!("{:x}-{launch}", identity.command_hash);
        report.command_id = labels.get(COMMAND_LABEL).map_or(id, str::to_owned);
        report.parent_command_id.clone_from(&identity.parent);
    }
    report
}

impl Transcript {
    pub(super) fn new(flags: &InputFlags, limits: ServerLimits, identity: &Identity) -> Self {
        let report = first_report(flags, identity);
        let mut flags = flags.clone().with_default_labels(&identity.labels);
        let mut report_labels = LabelsBuilder::from_labels(&flags.labels(None));
        report_labels.set(state_report::LABEL, state_report::LABEL_VALUE);
        if !report.command_id.is_empty() {
            flags = flags.with_default_labels(&Labels::from_pairs([(COMMAND_LABEL, &*report.command_id)]));
        }

        let mut transcript = Self {
            parser: Parser::for_job(flags, limits),
            report,
            report_labels: report_labels.build(),
            report_due: identity.start,
        };
        transcript.add_report(Occasion::Change, identity.start);
        transcript
    }

    pub(super) fn add(&mut self, Event { time, message }: Event) {
        self.advance(time);
        match message {
            Message::Output { stream, bytes } => self.parser.add_bytes(stream, &bytes, time),
            Message::Skipped(bytes) => {
                self.parser.end_lines(time);
                self.parser.add_bytes(
                    0,
                    format!("skald: skipped {bytes} bytes of output\n").as_bytes(),
                    time,
                );
            }
            Message::Terminated if self.report.reason.is_empty() => self.set_reason(TERMINATED, time),
            Message::Interrupted if self.report.state == State::Running => {
                self.report.state = State::Cancelled;
            }
            Message::Terminated | Message::Interrupted | Message::WriteFailed(_) => {}
            Message::Exit(code) => self.end(code, time),
            Message::Closed => self.parser.end_source(time),
        }
    }

    /// Returns when to call [`Transcript::advance`] unless an event arrives.
    pub(super) fn deadline(&self) -> Timestamp {
        self.parser.deadline().map_or(self.report_due, |deadline| deadline.min(self.report_due))
    }

    /// Adds what is due at `now`.
    pub(super) fn advance(&mut self, now: Timestamp) {
        self.parser.handle_idle(now);

        if self.report_due <= now {
            self.add_report(Occasion::Repetition, now);
        }
    }

    /// Makes the command end as its job does, whatever its exit code. `word` is a state such as `TIMEOUT`.
    pub(super) fn set_slurm_state(&mut self, word: &str, now: Timestamp) {
        if let Some(job) = StateReport::default().with_slurm_state(word) {
            self.report.state = job.state;
            self.set_reason(word, now);
        }
    }

    /// Reports at once, because a command that is slow to end is killed together with its sender.
    fn set_reason(&mut self, reason: &str, now: Timestamp) {
        self.report.reason = reason.to_owned();
        self.add_report(Occasion::Change, now);
    }

    pub(super) fn take_entries(&mut self) -> Vec<InputEntry> {
        std::mem::take(&mut self.parser.entries)
    }

    fn end(&mut self, code: u8, now: Timestamp) {
        let is_terminated = !self.report.reason.is_empty();
        self.report.state = match code {
            _ if self.report.state != State::Running => self.report.state,
            // Lightning exits with 0 when it runs out of time.
            0 if is_terminated => State::Ended,
            0 => State::Succeeded,
            INTERRUPTED if !is_terminated => State::Cancelled,
            _ => State::Failed,
        };
        if code == TERMINATED_CODE && !is_terminated {
            self.report.reason = TERMINATED.to_owned();
        }
        self.report.exit_code = Some(code.into());
        self.parser.end_source(now);

        self.report.end_second = Some(now.div_euclid(SECOND));
        let last_line = self.parser.entries.last().map_or(now, |entry| entry.timestamp);
        self.add_report(Occasion::Change, last_line.max(now));

        // The next attempt takes precedence over what the other tasks say of this one.
        if self.report.state == State::Retrying {
            self.report = StateReport {
                attempt: self.report.attempt + 1,
                exit_code: None,
                start_second: None,
                end_second: None,
                ..self.report.clone()
            };
            self.add_report(Occasion::Change, last_line.max(now) + 1);
        }

        // Background output may follow, but says nothing new about the command.
        self.report_due = Timestamp::MAX;
    }

    fn add_report(&mut self, occasion: Occasion, timestamp: Timestamp) {
        let line = self.report.to_line(occasion);
        self.parser.entries.push(InputEntry {
            timestamp,
            line,
            labels: self.report_labels.clone(),
            metadata: Vec::new(),
        });
        self.report_due = timestamp.plus(REPEAT_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Flags {
        #[command(flatten)]
        input: InputFlags,
    }

    fn start(labels: &[(&str, &str)], is_nested: bool) -> Transcript {
        let report = StateReport { id: "7".into(), state: State::Running, ..StateReport::default() };
        let labels = Labels::from_pairs(labels.to_vec());
        let identity = Identity {
            labels,
            report,
            command_hash: 0xc0de,
            retry_hash: 0xfeed,
            submission: "5".into(),
            step: 2,
            process: std::process::id(),
            parent: String::new(),
            is_nested,
            start: 0,
        };
        Transcript::new(&Flags::parse_from(["push"]).input, ServerLimits::default(), &identity)
    }

    fn take_reports(transcript: &mut Transcript) -> Vec<StateReport> {
        let entries = transcript.take_entries();
        entries.iter().map(|entry| StateReport::parse(entry.line.as_bytes()).unwrap()).collect()
    }

    fn last_report(labels: &[(&str, &str)], is_nested: bool, messages: Vec<Message>) -> StateReport {
        let mut transcript = start(labels, is_nested);
        let changes = messages.iter().filter(|message| **message != Message::Interrupted).count();
        for message in messages {
            transcript.add(Event { time: 1, message });
        }

        let mut reports = take_reports(&mut transcript);
        assert_eq!(reports.len(), 1 + changes, "it adds no lines but its reports");
        reports.pop().unwrap()
    }

    #[test]
    fn what_slurm_says_is_reported_at_once_and_outlasts_the_exit() {
        for (word, state) in
            [("TIMEOUT", State::Failed), ("CANCELLED", State::Cancelled), ("REQUEUED", State::Retrying)]
        {
            let mut transcript = start(&[], true);
            transcript.take_entries();
            transcript.set_slurm_state(word, 1);
            transcript.add(Event { time: 1, message: Message::Terminated });
            let at_signal = take_reports(&mut transcript);
            assert_eq!(at_signal.len(), 1);

            for message in [Message::Interrupted, Message::Exit(0)] {
                transcript.add(Event { time: 2, message });
            }
            for report in [&at_signal[0], &take_reports(&mut transcript)[0]] {
                assert_eq!((report.state, &*report.reason), (state, word));
            }
        }
    }

    #[test]
    fn the_exit_and_the_signals_give_the_state() {
        for (signal, code, state) in [
            (None, 0, State::Succeeded),
            (None, 3, State::Failed),
            (None, INTERRUPTED, State::Cancelled),
            (Some(Message::Interrupted), 1, State::Cancelled),
            (Some(Message::Terminated), 0, State::Ended),
            (Some(Message::Terminated), 143, State::Failed),
        ] {
            let report = last_report(&[], false, signal.into_iter().chain([Message::Exit(code)]).collect());
            assert_eq!((report.state, report.exit_code), (state, Some(code.into())));
        }
    }

    #[test]
    fn background_output_adds_lines_but_no_reports() {
        let mut transcript = start(&[], false);
        transcript.add(Event { time: 1, message: Message::Exit(0) });
        transcript.take_entries();

        for message in [Message::Output { stream: 0, bytes: b"late\nunfinished".into() }, Message::Closed] {
            transcript.add(Event { time: 3600 * SECOND, message });
        }
        let lines = transcript.take_entries().into_iter().map(|entry| entry.line);
        assert_eq!(Vec::from_iter(lines), ["late", "unfinished"]);
    }

    #[test]
    fn a_command_that_was_terminated_says_so() {
        let report = last_report(&[], true, vec![Message::Terminated, Message::Exit(1)]);
        assert_eq!((report.state, &*report.reason), (State::Failed, TERMINATED));
        assert_eq!(last_report(&[], true, vec![Message::Exit(1)]).reason, "");
        for only in [Message::Terminated, Message::Exit(TERMINATED_CODE)] {
            assert_eq!(last_report(&[], true, vec![only]).reason, TERMINATED);
        }
    }

    #[test]
    fn a_run_that_the_user_names_keeps_the_id_of_its_job() {
        for (job_id, is_nested, expected) in [("mine", true, "5"), ("7", true, "7"), ("mine", false, "feed")]
        {
            assert_eq!(last_report(&[("job_id", job_id)], is_nested, vec![]).id, expected);
        }
    }

    #[test]
    fn only_a_command_that_runs_alone_reports_on_the_whole_run() {
        let lone = format!("c0de-{}", std::process::id());
        for (labels, is_nested, expected) in [
            (&[][..], false, ("", "", false, None)),
            (&[], true, ("command feed", &lone, false, None)),
            (&[("job_id", "mine")], false, ("command feed", &lone, false, None)),
            (&[("command_id", "lr-3")], true, ("command feed", "lr-3", false, None)),
            (&[("task", "3")], false, ("command feed of task 3", "c0de-2", true, None)),
            (&[("rank", "3")], false, ("rank 3 of feed", "c0de-2", true, Some(3))),
        ] {
            let report = last_report(labels, is_nested, vec![Message::Exit(0)]);
            assert_eq!((&*report.part, &*report.command_id, report.has_peers, report.rank), expected);
        }
    }
}
