//! Makes each stack trace one line, for `--join-traces` and `skald view`.

use std::time::Duration;

use skald_model::time::{Timestamp, TimestampExt as _};
use skald_records::{Joiner, Scope};

use super::timestamps::StampedLine;

/// How long a live pipe may pause within a trace.
const MAX_WAIT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Traces(Joiner<Held>);

#[derive(Debug)]
struct Held {
    line: StampedLine,
    deadline: Timestamp,
}

impl Traces {
    pub(super) fn new(max_line_bytes: usize) -> Self {
        Self(Joiner::new(Scope::Record, max_line_bytes))
    }

    /// Consumes `lines`, and returns those that are complete.
    pub(super) fn join(&mut self, lines: Vec<StampedLine>, now: Timestamp) -> Vec<StampedLine> {
        let mut complete = Vec::with_capacity(lines.len());
        let mut groups = Vec::new();
        for line in lines {
            self.0.close_while(
                |held| line.timestamp.since(held.line.timestamp) > skald_records::MAX_PAUSE,
                &mut groups,
            );
            let keep = || Held { line: line.clone(), deadline: now.plus(MAX_WAIT) };
            let is_held = self.0.push(line.text.as_bytes(), keep, &mut groups);
            complete.extend(groups.drain(..).filter_map(concatenate));
            complete.extend((!is_held).then_some(line));
        }
        complete
    }

    /// Returns when to call [`Self::release`] unless more lines arrive.
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        self.0.oldest().map(|held| held.deadline)
    }

    /// Returns the lines that have waited long enough at `now`.
    pub(super) fn release(&mut self, now: Timestamp) -> Vec<StampedLine> {
        let mut groups = Vec::new();
        self.0.close_while(|held| held.deadline <= now, &mut groups);
        groups.into_iter().filter_map(concatenate).collect()
    }
}

fn concatenate(group: Vec<Held>) -> Option<StampedLine> {
    group
        .into_iter()
        .map(|held| held.line)
        .reduce(|first, next| StampedLine { text: first.text + "\n" + &next.text, ..first })
}
