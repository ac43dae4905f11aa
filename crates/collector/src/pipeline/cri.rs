//! The `cri` stage, which parses the CRI log format: `TIME stdout|stderr FLAGS CONTENT`.
//!
//! The container runtime splits a long line into fragments. All but the last have the flag `P` (partial).

use memchr::memchr;
use rustc_hash::{FxHashMap, FxHashSet};
use serde::Deserialize;
use serde_yaml_ng::Value as Yaml;
use skald_model::{Timestamp, rfc3339};

use super::entry::{BufferedEntry, Entry, NameId, NameInterner, Value};
use super::stage::{Context, Flow, Stage, WeakString, parse_config};
use super::timestamp::LastTimestamps;

/// A partial line is flushed this long after its last fragment. A container that is killed mid-line never
/// writes the final fragment.
const PARTIAL_LINE_TIMEOUT_NANOS: i64 = 60_000_000_000;

/// Joined lines are truncated to this size, even if no limit is configured.
const MAX_JOINED_BYTES: usize = 16 << 20;

#[derive(Default, Deserialize)]
#[serde(default)]
struct CriConfig {
    max_partial_lines: Option<WeakString>,
    max_partial_line_size: WeakString,
    max_partial_line_size_truncate: WeakString,
}

/// Parses CRI log lines and joins partial lines.
pub(super) struct CriStage {
    stream: NameId,
    /// The fields to store in the entry's extracted map, from which later stages read their inputs. Each is a
    /// key in that map and the index of the field in the CRI line.
    extracted: Vec<(NameId, usize)>,
    /// The last timestamp of each label set. A line without a valid timestamp is *fudged*, as Promtail calls
    /// it: it gets that timestamp plus 1 ns.
    last_timestamps: LastTimestamps,
    /// Buffered partial lines, by label set.
    partial_lines: FxHashMap<Box<[u8]>, PartialLine>,
    max_partial_lines: usize,
    /// The configured length at which joined lines are truncated.
    max_bytes: Option<usize>,
    label_key: Vec<u8>,
}

/// The fragments of a line received so far.
struct PartialLine {
    entry: BufferedEntry,
    /// When to flush the line if its final fragment has not arrived.
    deadline: Timestamp,
}

impl CriStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self, String> {
        let config: CriConfig = parse_config(value)?;
        let max_partial_lines =
            config.max_partial_lines.map_or(Ok(100), |text| text.parse("max_partial_lines"))?;
        let size: usize = config.max_partial_line_size.parse("max_partial_line_size")?;
        let truncate = config.max_partial_line_size_truncate.is_true() && size > 0;
        let extracted = ["time", "stream", "flags", "content"].iter().enumerate();
        Ok(Self {
            stream: names.intern("stream"),
            extracted: extracted.map(|(index, name)| (names.intern(name), index)).collect(),
            last_timestamps: LastTimestamps::default(),
            partial_lines: FxHashMap::default(),
            max_partial_lines,
            max_bytes: truncate.then_some(size),
            label_key: vec![],
        })
    }

    /// Appends a fragment to the buffered partial line. Returns `true` if the line is complete.
    fn join(&mut self, entry: &mut Entry<'_>, is_partial: bool, ctx: &mut Context<'_>) -> bool {
        entry.write_label_key(&mut self.label_key);
        let max_bytes = self.max_bytes.unwrap_or(usize::MAX).min(MAX_JOINED_BYTES);
        let deadline = ctx.now.saturating_add(PARTIAL_LINE_TIMEOUT_NANOS);
        if !is_partial {
            let Some(mut buffered) = self.partial_lines.remove(&self.label_key[..]) else { return true };
            buffered.entry.line.extend_from_slice(entry.line());
            buffered.entry.line.truncate(max_bytes);
            let line = entry.alloc(&buffered.entry.line);
            entry.set_line(line);
            return true;
        }
        match self.partial_lines.get_mut(self.label_key.as_slice()) {
            Some(buffered) => {
                buffered.entry.line.extend_from_slice(entry.line());
                buffered.entry.line.truncate(max_bytes);
                buffered.deadline = deadline;
            }
            None => {
                if self.partial_lines.len() >= self.max_partial_lines {
                    ctx.flushed.extend(self.partial_lines.drain().map(|(_, buffered)| buffered.entry));
                }
                let partial = PartialLine { entry: entry.to_buffered(), deadline };
                self.partial_lines.insert(self.label_key.as_slice().into(), partial);
            }
        }
        false
    }
}

/// Returns the end offsets of the time, stream and flags fields. Each next field starts one byte later.
fn field_ends(line: &[u8]) -> Option<[usize; 3]> {
    let time = memchr(b' ', line).filter(|end| *end > 0)?;
    let rest = &line[time + 1..];
    if !rest.starts_with(b"stdout ") && !rest.starts_with(b"stderr ") {
        return None;
    }
    // A space and the six letters of the stream name.
    let stream = time + 7;
    let flags = memchr(b' ', &line[stream + 1..]).filter(|len| *len > 0)?;
    Some([time, stream, stream + 1 + flags])
}

impl Stage for CriStage {
    fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow {
        let line = entry.line_span();
        let bytes = entry.line();
        let Some([time, stream, flags]) = field_ends(bytes) else {
            self.last_timestamps.fudge(entry);
            return Flow::Next;
        };
        let is_partial = &bytes[stream + 1..flags] == b"P";
        let timestamp = rfc3339::parse(&bytes[..time]);
        let ranges = [(0, time), (time + 1, stream), (stream + 1, flags), (flags + 1, bytes.len())];
        for (name, index) in &self.extracted {
            entry.set_value(*name, Some(Value::Text(line.slice(ranges[*index].0, ranges[*index].1))));
        }
        entry.set_label(self.stream, Some(line.slice(time + 1, stream)));
        match timestamp {
            Some(timestamp) => self.last_timestamps.set(entry, timestamp),
            None => self.last_timestamps.fudge(entry),
        }
        entry.set_line(line.slice(flags + 1, ranges[3].1));
        if !is_partial && self.partial_lines.is_empty() {
            return Flow::Next;
        }
        if self.join(entry, is_partial, ctx) { Flow::Next } else { Flow::Stop }
    }

    fn prune_outputs(&mut self, needed: &FxHashSet<NameId>) {
        self.extracted.retain(|(name, _)| needed.contains(name));
    }

    fn for_each_buffered(&self, visit: &mut dyn FnMut(&BufferedEntry)) {
        self.partial_lines.values().for_each(|partial| visit(&partial.entry));
    }

    fn flush(&mut self, now: Option<Timestamp>) -> Vec<BufferedEntry> {
        // Do not flush on shutdown: a restart rereads the fragments from the file, with the rest of the line.
        let Some(now) = now else { return vec![] };
        let expired = self.partial_lines.extract_if(|_, partial| partial.deadline <= now);
        expired.map(|(_, partial)| partial.entry).collect()
    }

    fn next_flush_deadline(&self) -> Option<Timestamp> {
        self.partial_lines.values().map(|partial| partial.deadline).min()
    }
}
