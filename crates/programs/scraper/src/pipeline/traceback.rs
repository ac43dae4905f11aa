//! The `traceback` stage, which merges the lines of each stack trace into one entry. Promtail has no equivalent.
//!
//! Each [writer](Origin::writer) of a stream that is within a trace has a [`Joiner`], which decides what belongs together.

use std::time::Duration;

use anyhow::Result;
use serde::Deserialize;
use serde_json::Value as Yaml;
use skald_model::labels::pack_pair_bytes;
use skald_model::time::TimestampExt as _;
use skald_records::origin::Origin;
use skald_records::{Joiner, Scope};

use super::buffer::{Buffer, BufferView, ClockTime, Pending, Release};
use super::entry::{BufferedEntry, Entry, NameId, NameInterner};
use super::launcher::RANK;
use super::multiline_entry::{DEFAULT_MAX_WAIT, MAX_MULTILINE_BYTES, parse_max_wait};
use super::stage::{Context, Flow, Stage, WeakString, parse_config};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct TracebackConfig {
    max_wait_time: Option<WeakString>,
    /// Whether the line that logged a trace joins it.
    include_statement: bool,
}

/// Merges stack traces.
pub(super) struct TracebackStage {
    max_wait: Duration,
    scope: Scope,
    rank: NameId,
    names: NameInterner,
    /// The key is the encoded labels and writer.
    streams: Buffer<Stream>,
    /// Scratch buffer for the key of the current line.
    key: Vec<u8>,
}

/// A stream of which lines are held.
struct Stream {
    joiner: Joiner<Held>,
    bytes: usize,
}

struct Held {
    entry: BufferedEntry,
    deadline: ClockTime,
}

impl TracebackStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        let config: TracebackConfig = parse_config(value)?;
        Ok(Self {
            max_wait: parse_max_wait(config.max_wait_time)?,
            scope: if config.include_statement { Scope::Record } else { Scope::Trace },
            rank: names.intern(RANK),
            names: names.clone(),
            streams: Buffer::new(),
            key: vec![],
        })
    }

    /// Puts back a stream that has released `groups`, and returns them as entries.
    fn put_back(
        &mut self,
        key: Box<[u8]>,
        mut stream: Box<Stream>,
        groups: Vec<Vec<Held>>,
    ) -> Vec<BufferedEntry> {
        stream.bytes -= groups.iter().flatten().map(|held| held.entry.bytes()).sum::<usize>();
        if stream.joiner.oldest().is_some() {
            self.streams.put(key, stream);
        }
        groups.into_iter().filter_map(merge).collect()
    }
}

impl Stage for TracebackStage {
    fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow {
        let may_open = Joiner::<Held>::may_hold(entry.line());
        // Each line of a trace ends with a line feed, so text before a carriage return is not one.
        if entry.is_overwritten || (self.streams.is_empty() && !may_open) {
            return Flow::Next;
        }

        entry.write_label_key(&mut self.key);
        for (name, value) in entry.metadata() {
            let name = self.names.resolve(name);
            if Origin::names_writer(&name) {
                pack_pair_bytes(&mut self.key, name.as_bytes(), value);
            }
        }
        let (key, mut stream) = match self.streams.take(&self.key) {
            Some(open) => open,
            None if !may_open => return Flow::Next,
            None => (
                self.key.as_slice().into(),
                Box::new(Stream { joiner: Joiner::new(self.scope, MAX_MULTILINE_BYTES), bytes: 0 }),
            ),
        };

        let mut groups = Vec::new();
        let max_gap = self.max_wait.max(DEFAULT_MAX_WAIT);
        stream.joiner.close_while(|held| held.entry.time.is_older_by(max_gap, entry.time), &mut groups);

        let rank = String::from_utf8_lossy(entry.metadata_value(self.rank).unwrap_or_default());
        let keep = || {
            let entry = entry.to_buffered();
            stream.bytes += entry.bytes();
            Held { entry, deadline: ctx.clock.plus(self.max_wait) }
        };
        let is_held = stream.joiner.push_from(&rank, entry.line(), keep, &mut groups);

        ctx.flushed.extend(self.put_back(key, stream, groups));
        if is_held { Flow::Stop } else { Flow::Next }
    }

    fn buffer(&self) -> Option<&dyn BufferView> {
        Some(&self.streams)
    }

    fn release(&mut self, release: Release) -> Vec<BufferedEntry> {
        let now = if let Release::Expired(clock) = release { clock } else { ClockTime::MAX };
        let mut released = Vec::new();
        for (key, mut stream) in self.streams.release(release, |_| true) {
            let mut groups = Vec::new();
            stream.joiner.close_while(|held| held.deadline <= now, &mut groups);
            released.extend(self.put_back(key, stream, groups));
        }
        released
    }
}

impl Pending for Stream {
    fn deadline(&self) -> ClockTime {
        self.joiner.oldest().map_or(ClockTime::MAX, |held| held.deadline)
    }

    fn for_each_entry(&self, visit: &mut dyn FnMut(&BufferedEntry)) {
        self.joiner.lines().for_each(|held| visit(&held.entry));
    }

    fn bytes(&self) -> usize {
        self.bytes
    }
}

/// Returns an entry with the labels, timestamp and structured metadata of the first line.
fn merge(group: Vec<Held>) -> Option<BufferedEntry> {
    group.into_iter().map(|held| held.entry).reduce(|mut merged, next| {
        merged.line.push(b'\n');
        merged.line.extend_from_slice(&next.line);
        merged.extent.append(&next.extent);
        merged
    })
}
