//! The stages for the log formats of container runtimes.
//!
//! The CRI format is `TIME stdout|stderr FLAGS CONTENT`. The runtime splits a long line into fragments, and
//! all but the last have the flag `P` (partial). Docker writes JSON, and only the last fragment ends with a
//! line feed.

use anyhow::Result;
use memchr::memchr;
use rustc_hash::FxHashSet;
use serde::Deserialize;
use serde_json::Value as Yaml;
use skald_model::rfc3339;

use super::buffer::{BufferView, Release};
use super::entry::{BufferedEntry, Entry, NameId, NameInterner, Value, ValueRef};
use super::fragments::Joiner;
use super::stage::{Context, Flow, Stage, WeakString, parse_config};
use super::timestamp::LastTimestamps;

/// The size at which Docker splits lines.
const DOCKER_FRAGMENT_BYTES: usize = 16 << 10;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct CriConfig {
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
    joiner: Joiner,
}

/// The last step of the `docker` stage: joins partial lines, which Promtail does not do.
pub(super) struct DockerJoinStage {
    /// The key of the `log` field in the extracted map.
    output: NameId,
    joiner: Joiner,
}

impl CriStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        let config: CriConfig = parse_config(value)?;

        let mut joiner = Joiner::new();
        if let Some(text) = config.max_partial_lines {
            let max_lines = text.parse("max_partial_lines")?;
            if max_lines > 0 {
                joiner.max_lines = max_lines;
            }
        }
        let size: usize = config.max_partial_line_size.parse("max_partial_line_size")?;
        if config.max_partial_line_size_truncate.is_true() && size > 0 {
            joiner.truncate_at = Some(size);
        }

        let extracted = ["time", "stream", "flags", "content"].iter().enumerate();
        Ok(Self {
            stream: names.intern("stream"),
            extracted: extracted.map(|(index, name)| (names.intern(name), index)).collect(),
            last_timestamps: LastTimestamps::default(),
            joiner,
        })
    }
}

/// Returns the end offsets of the time, stream and flags fields. Each next field starts one byte later.
fn field_ends(line: &[u8]) -> Option<[usize; 3]> {
    let time_end = memchr(b' ', line).filter(|end| *end > 0)?;
    let rest = &line[time_end + 1..];
    if !rest.starts_with(b"stdout ") && !rest.starts_with(b"stderr ") {
        return None;
    }

    let stream_end = time_end + " stdout".len();
    let flags_len = memchr(b' ', &line[stream_end + 1..]).filter(|len| *len > 0)?;
    Some([time_end, stream_end, stream_end + 1 + flags_len])
}

impl Stage for CriStage {
    fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow {
        let line = entry.line_span();
        let bytes = entry.line();
        let Some([time_end, stream_end, flags_end]) = field_ends(bytes) else {
            self.last_timestamps.fudge(entry, None);
            return Flow::Next;
        };
        let is_partial = &bytes[stream_end + 1..flags_end] == b"P";
        let timestamp = rfc3339::parse(&bytes[..time_end]);

        let stream = line.slice(time_end + 1, stream_end);
        let content = line.slice(flags_end + 1, bytes.len());
        let fields = [line.slice(0, time_end), stream, line.slice(stream_end + 1, flags_end), content];
        for (name, index) in &self.extracted {
            entry.set_value(*name, Some(Value::Text(fields[*index])));
        }
        entry.set_label(self.stream, Some(stream));

        match timestamp {
            Some(timestamp) => self.last_timestamps.set(entry, timestamp),
            None => self.last_timestamps.fudge(entry, None),
        }
        entry.set_line(content);
        self.joiner.join(entry, is_partial, ctx)
    }

    fn prune_outputs(&mut self, needed: &FxHashSet<NameId>) {
        self.extracted.retain(|(name, _)| needed.contains(name));
    }

    fn buffer(&self) -> Option<&dyn BufferView> {
        Some(self.joiner.buffer())
    }

    fn release(&mut self, release: Release) -> Vec<BufferedEntry> {
        self.joiner.release(release)
    }
}

impl DockerJoinStage {
    pub(super) fn new(names: &NameInterner) -> Self {
        Self { output: names.intern("output"), joiner: Joiner::new() }
    }
}

impl Stage for DockerJoinStage {
    fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow {
        let Some(ValueRef::Text(log)) = entry.value(self.output) else { return Flow::Next };
        // A shorter line without a line feed is the last output of a container.
        let is_partial = log.len() >= DOCKER_FRAGMENT_BYTES && !log.ends_with(b"\n");
        // A container with a terminal ends its lines with CRLF.
        if let Some(text) = log.strip_suffix(b"\r\n") {
            let line = [text, b"\n"].concat();
            let line = entry.alloc(&line);
            entry.set_line(line);
        }
        if is_partial {
            // Do not buffer a second copy of the text.
            entry.set_value(self.output, None);
        }
        self.joiner.join(entry, is_partial, ctx)
    }

    fn buffer(&self) -> Option<&dyn BufferView> {
        Some(self.joiner.buffer())
    }

    fn release(&mut self, release: Release) -> Vec<BufferedEntry> {
        self.joiner.release(release)
    }
}
