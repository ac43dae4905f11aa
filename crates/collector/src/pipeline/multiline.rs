//! The `multiline` stage, which merges consecutive lines, such as a stack trace, into one entry.

use rustc_hash::FxHashMap;
use serde::Deserialize;
use serde_yaml_ng::Value as Yaml;
use skald_gotext::units;
use skald_model::Timestamp;
use skald_model::regex::{Mode, Regex};

use super::entry::{BufferedEntry, Entry};
use super::stage::{Context, Flow, Stage, WeakString, parse_config};

/// A block is flushed when it reaches this size, and the next line starts a new block.
const MAX_BLOCK_BYTES: usize = 16 << 20;

#[derive(Default, Deserialize)]
#[serde(default)]
struct MultilineConfig {
    firstline: WeakString,
    max_lines: Option<WeakString>,
    max_wait_time: Option<WeakString>,
}

/// Merges lines into blocks. A line that matches the `firstline` regex starts a new block.
pub(super) struct MultilineStage {
    first_line: Regex,
    max_lines: usize,
    max_wait_nanos: i64,
    /// The block (group of merged lines) of each label set, by the key from [`Entry::write_label_key`].
    blocks: FxHashMap<Box<[u8]>, Block>,
    label_key: Vec<u8>,
}

/// The current block of one label set.
struct Block {
    /// The last line that matched `firstline`. If a limit or a timeout flushes the block early, the lines
    /// that follow form a new entry, which takes its timestamp and labels from this line too.
    first: BufferedEntry,
    /// The merged lines that have not been flushed yet.
    pending: Option<BufferedEntry>,
    line_count: usize,
    last_line_at: Timestamp,
}

impl MultilineStage {
    pub(super) fn new(value: Yaml) -> Result<Self, String> {
        let config: MultilineConfig = parse_config(value)?;
        if config.firstline.0.is_empty() {
            return Err("multiline stage: firstline is required".into());
        }
        let first_line = Regex::new(&config.firstline.0, Mode::Search)
            .map_err(|e| format!("multiline stage first line regex compilation error: {e}"))?;
        // Promtail's defaults: 3 s and 128 lines.
        let max_wait =
            config.max_wait_time.map_or(Ok(3_000_000_000), |text| units::parse_go_duration(&text.0));
        let max_lines: usize = config.max_lines.map_or(Ok(128), |text| text.parse("max_lines"))?;
        Ok(Self {
            first_line,
            max_lines: max_lines.max(1),
            max_wait_nanos: max_wait.map_err(|e| format!("multiline stage: invalid max_wait_time: {e}"))?,
            blocks: FxHashMap::default(),
            label_key: vec![],
        })
    }
}

impl Stage for MultilineStage {
    fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow {
        entry.write_label_key(&mut self.label_key);
        let is_first = self.first_line.is_match(entry.line());
        let block = match self.blocks.get_mut(self.label_key.as_slice()) {
            None if !is_first => return Flow::Next,
            None => {
                let first = entry.to_buffered().without_metadata();
                let block = Block { pending: None, first, line_count: 0, last_line_at: 0 };
                self.blocks.entry(self.label_key.as_slice().into()).or_insert(block)
            }
            Some(block) => {
                if is_first {
                    ctx.flushed.extend(block.pending.take());
                    block.first = entry.to_buffered().without_metadata();
                }
                block
            }
        };
        match &mut block.pending {
            Some(pending) => {
                pending.line.push(b'\n');
                pending.line.extend_from_slice(entry.line());
                block.line_count += 1;
            }
            None => {
                let mut pending = block.first.clone();
                pending.line = entry.line().to_vec();
                pending.origin = entry.origin;
                block.pending = Some(pending);
                block.line_count = 1;
            }
        }
        block.last_line_at = ctx.now;
        let bytes = block.pending.as_ref().map_or(0, |pending| pending.line.len());
        if block.line_count >= self.max_lines || bytes >= MAX_BLOCK_BYTES {
            ctx.flushed.extend(block.pending.take());
        }
        Flow::Stop
    }

    fn flush(&mut self, now: Option<Timestamp>) -> Vec<BufferedEntry> {
        let is_due = |block: &Block| now.is_none_or(|now| now >= block.last_line_at + self.max_wait_nanos);
        let blocks = self.blocks.values_mut().filter(|block| block.pending.is_some() && is_due(block));
        blocks.filter_map(|block| block.pending.take()).collect()
    }

    fn next_flush_deadline(&self) -> Option<Timestamp> {
        let pending = self.blocks.values().filter(|block| block.pending.is_some());
        pending.map(|block| block.last_line_at + self.max_wait_nanos).min()
    }

    fn for_each_buffered(&self, visit: &mut dyn FnMut(&BufferedEntry)) {
        self.blocks.values().filter_map(|block| block.pending.as_ref()).for_each(visit);
    }
}
