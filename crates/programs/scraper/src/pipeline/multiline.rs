//! The `multiline` stage, which merges consecutive lines, such as a stack trace, into one entry.
//!
//! A *first line* matches the `firstline` pattern and opens a [`MultilineEntry`], to which the following lines are
//! appended. These are kept per stream and rank, which the `launcher` stage has stored.
//!
//! A stream has *started* once it has had a first line. Until then its lines pass through unmerged. The set
//! of started streams is saved with the read positions, so that lines are merged in the same way after a
//! restart.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustc_hash::{FxHashMap, FxHashSet};
use serde::Deserialize;
use serde_json::Value as Yaml;
use skald_model::time::TimestampExt as _;
use skald_regex::{Mode, Regex};

use super::buffer::{Buffer, BufferView, ClockTime, Release};
use super::entry::{BufferedEntry, Entry, NameId, NameInterner};
use super::launcher::RANK;
use super::multiline_entry::{MultilineEntry, parse_max_wait};
use super::stage::{Context, Flow, Stage, WeakString, parse_config};

/// Promtail's default for `max_lines`.
const DEFAULT_MAX_LINES: usize = 128;

/// Interval at which the first lines of idle streams are evicted.
const EVICTION_INTERVAL: Duration = Duration::from_mins(10);

/// All first lines are evicted when they exceed this size.
const MAX_FIRST_LINES_BYTES: usize = 4 << 20;

/// The set of started streams is cleared at this size. Active streams then add themselves again.
const MAX_STARTED_STREAMS: usize = 100_000;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct MultilineConfig {
    firstline: WeakString,
    max_lines: Option<WeakString>,
    max_wait_time: Option<WeakString>,
}

/// Merges the lines of each stream and rank into multiline entries. A line that matches `firstline` starts a new one.
pub(super) struct MultilineStage {
    first_line: Regex,
    max_lines: usize,
    max_wait: Duration,
    rank: NameId,
    /// The state of a multiline entry is its number of lines.
    open_entries: Buffer<MultilineEntry<usize>>,
    first_lines: FirstLines,
    /// Hashes of the streams that have had a first line. The lines of other streams pass through.
    started: FxHashSet<u64>,
    /// Distinguishes the hashes of different `multiline` stages.
    seed: u64,
    /// Scratch buffer for the current entry's key in `open_entries` and `first_lines`: its labels and its rank.
    key: Vec<u8>,
}

/// The latest first line of each stream. If a limit or a timeout flushes a multiline entry early, the lines that follow
/// form a new one, which takes its extracted values and structured metadata from here.
#[derive(Default)]
struct FirstLines {
    by_key: FxHashMap<Box<[u8]>, FirstLine>,
    bytes: usize,
    next_eviction: ClockTime,
}

struct FirstLine {
    /// The entry, with an empty line to save memory.
    entry: BufferedEntry,
    /// Whether this first line was stored or continued since the last eviction.
    is_used: bool,
}

impl MultilineStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        let config: MultilineConfig = parse_config(value)?;
        if config.firstline.0.is_empty() {
            bail!("multiline stage: firstline is required");
        }

        let first_line = Regex::new(&config.firstline.0, Mode::Search)
            .context("multiline stage first line regex compilation error")?;
        let max_lines = match config.max_lines {
            Some(text) => text.parse("max_lines")?,
            None => DEFAULT_MAX_LINES,
        };

        Ok(Self {
            first_line,
            max_lines,
            max_wait: parse_max_wait(config.max_wait_time)?,
            rank: names.intern(RANK),
            open_entries: Buffer::new(),
            first_lines: FirstLines::default(),
            started: FxHashSet::default(),
            seed: xxhash_rust::xxh3::xxh3_64(config.firstline.0.as_bytes()),
            key: vec![],
        })
    }

    /// Returns the start of a new multiline entry, or `None` if the stream has not had a first line yet.
    fn start_entry(
        &mut self,
        entry: &Entry<'_>,
        is_first: bool,
        ctx: &mut Context<'_>,
    ) -> Option<BufferedEntry> {
        self.first_lines.evict(ctx.clock);
        let previous = self.first_lines.by_key.get_mut(self.key.as_slice());
        let is_known_to_be_started = is_first || previous.is_some();
        if !is_known_to_be_started && self.started.is_empty() {
            return None;
        }

        // Report the started stream once per file, so that each file's checkpoint records it. Without a
        // stored first line, as after a restart or an eviction, only `started` can tell whether the stream
        // has started.
        let is_new_file =
            previous.as_ref().is_none_or(|previous| previous.entry.extent.file() != entry.extent.file());
        if is_new_file {
            let hash = entry.stream_hash(self.seed, self.rank);
            if !is_known_to_be_started && !self.started.contains(&hash) {
                return None;
            }
            if self.started.len() >= MAX_STARTED_STREAMS {
                self.started = FxHashSet::default();
            }
            self.started.insert(hash);
            ctx.started_streams.push((entry.extent.file(), hash));
        }

        if !is_first && let Some(first) = previous {
            return Some(first.continue_with(entry));
        }

        // Remember the entry as the stream's first line. Take the text out meanwhile, so that it is not
        // copied.
        let mut buffered = entry.to_buffered();
        let line = std::mem::take(&mut buffered.line);
        self.first_lines.insert(&self.key, buffered.clone());
        buffered.line = line;
        Some(buffered)
    }
}

impl Stage for MultilineStage {
    fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow {
        entry.write_label_key(&mut self.key);
        self.key.extend_from_slice(entry.metadata_value(self.rank).unwrap_or_default());
        let is_first = self.first_line.is_match(entry.line());

        let mut open = self.open_entries.take(&self.key);
        if let Some((_, merged)) = open.take_if(|(_, merged)| is_first || merged.has_expired_before(entry)) {
            ctx.flushed.push(merged.into_entry());
        }

        let (key, merged) = match open {
            Some((key, mut merged)) => {
                merged.append(entry, ctx.clock);
                merged.state += 1;
                (key, merged)
            }
            None => {
                let Some(first) = self.start_entry(entry, is_first, ctx) else { return Flow::Next };
                (self.key.as_slice().into(), MultilineEntry::new(first, 1, self.max_wait, ctx.clock))
            }
        };

        if merged.state >= self.max_lines || merged.is_full() {
            ctx.flushed.push(merged.into_entry());
        } else {
            self.open_entries.put(key, merged);
        }
        Flow::Stop
    }

    fn buffer(&self) -> Option<&dyn BufferView> {
        Some(&self.open_entries)
    }

    fn release(&mut self, release: Release) -> Vec<BufferedEntry> {
        self.open_entries.release_entries(release)
    }

    fn restore_started_streams(&mut self, hashes: &[u64]) {
        self.started.extend(hashes);
    }
}

impl FirstLine {
    /// Returns the line of `entry`, with the extracted values and structured metadata of this one.
    fn continue_with(&mut self, entry: &Entry<'_>) -> BufferedEntry {
        self.is_used = true;

        let mut buffered = self.entry.clone();
        buffered.line = entry.line().to_vec();
        // Unlike Promtail, use the line's own timestamp, because that of the first line may be hours old.
        buffered.time = entry.time;
        buffered.extent = entry.extent.clone();
        buffered
    }
}

impl FirstLines {
    fn insert(&mut self, key: &[u8], entry: BufferedEntry) {
        self.bytes += entry.bytes();
        let first = FirstLine { entry, is_used: true };
        if let Some(stored) = self.by_key.get_mut(key) {
            self.bytes -= stored.entry.bytes();
            *stored = first;
        } else {
            self.by_key.insert(key.into(), first);
        }
    }

    fn evict(&mut self, clock: ClockTime) {
        if self.bytes > MAX_FIRST_LINES_BYTES {
            self.by_key = FxHashMap::default();
            self.bytes = 0;
        } else if clock >= self.next_eviction {
            self.by_key.retain(|_, first| std::mem::take(&mut first.is_used));
            self.bytes = self.by_key.values().map(|first| first.entry.bytes()).sum();
            self.next_eviction = clock.plus(EVICTION_INTERVAL);
        }
    }
}
