//! Diagnoses the job from its output, for `--exit-verdict`. It needs no server.

use std::sync::Arc;

use skald_diagnosis::{Category, Evidence, Job, KnownFailures, Line, NextStep, RetryVerdict, Run};
use skald_formats::lines::{LineAssembler, MAX_LINE_BYTES};
use skald_formats::state_report::{State, StateReport};
use skald_model::time::SECOND;
use skald_model::{LabelsRef, Timestamp};
use skald_supervisor::{Event, MAX_STREAMS, Message};

use super::identity::Identity;
use super::transcript::INTERRUPTED;
use crate::runs::excerpt::Excerpt;

const KILLED: u8 = 128 + 9;
const EXCERPT_BYTES: usize = 16 << 20;

pub(super) struct Judge {
    site: Arc<KnownFailures>,
    /// The streams are read apart, as files are, because buffering decides their order.
    streams: Vec<(LineAssembler, Excerpt)>,
    is_terminated: bool,
    start: Timestamp,
    first_report: StateReport,
}

impl Judge {
    pub(super) fn new(site: Arc<KnownFailures>, identity: &Identity) -> Self {
        let streams = (0..MAX_STREAMS)
            .map(|_| (LineAssembler::new(MAX_LINE_BYTES), Excerpt::new(EXCERPT_BYTES, false)));
        Self {
            site,
            streams: streams.collect(),
            is_terminated: false,
            start: identity.start,
            first_report: identity.report.clone(),
        }
    }

    /// Returns the run when it has failed. A job that was told to stop has not.
    pub(super) fn add(&mut self, Event { time, message }: &Event) -> Option<Run> {
        match *message {
            Message::Output { stream, ref bytes } => self.write(stream, bytes, *time),
            Message::Terminated | Message::Interrupted => self.is_terminated = true,
            Message::Exit(code) if code != 0 && code != INTERRUPTED && !self.is_terminated => {
                return Some(self.diagnose(code, *time));
            }
            Message::Exit(_) | Message::Skipped(_) | Message::WriteFailed(_) | Message::Closed => {}
        }
        None
    }

    fn write(&mut self, stream: usize, bytes: &[u8], time: Timestamp) {
        let (assembler, excerpt) = &mut self.streams[stream];
        let source =
            Arc::new(skald_diagnosis::Source { file: format!("stream {stream}"), ..Default::default() });
        let mut lines = Vec::new();
        assembler.push(bytes, time, &mut lines);
        for line in lines {
            excerpt.push(
                Line { time, source: source.clone(), ..Line::default() }
                    .with_entry(line.text.as_bytes(), LabelsRef::EMPTY),
            );
        }
    }

    fn diagnose(&mut self, code: u8, time: Timestamp) -> Run {
        for stream in 0..MAX_STREAMS {
            self.write(stream, b"\n", time);
        }

        let mut evidence = Evidence::default();
        evidence.site = self.site.clone();
        for (_, excerpt) in self.streams.drain(..) {
            excerpt.add_to(&mut evidence, time, false);
        }
        evidence.lines.sort_by_key(|line| line.time);
        evidence.drop_doubtful_ranks();

        let last_report = StateReport {
            state: State::Failed,
            exit_code: Some(code.into()),
            end_second: Some(time / SECOND),
            ..self.first_report.clone()
        };
        if let Some(job) = Job::new([(self.start, self.first_report.clone()), (time, last_report)]) {
            evidence.add_job(job, time);
        }

        let mut run = evidence.diagnose(Timestamp::MAX).to_run(&evidence);
        // The script has outlived whatever bug its output shows.
        if code == KILLED && run.category == Some(Category::Code) {
            run.next = NextStep { verdict: Some(RetryVerdict::Unknown), ..NextStep::default() };
        }
        if run.node.is_empty() { Run { node: skald_runtime::host_name(), ..run } } else { run }
    }
}
