//! The `traceback` stage, which merges the lines of a Python traceback into one entry per rank. Promtail has
//! no equivalent.
//!
//! Other lines are neither merged nor delayed. Nothing marks the end of an exception's message, so a line
//! continues the message only if it is indented or is one that PyTorch is known to write.
//!
//! The processes of a distributed job write to one log, so their tracebacks interleave. A line is assigned to
//! a process by its launcher *prefix*, which holds the process's rank, and by its process *tag*. Each
//! process has at most one open [`MultilineEntry`]. All parts before the header are optional:
//!
//! ```text
//! [rank0]:(Worker pid=7) ERROR Traceback (most recent call last):
//! |prefix||    tag     ||lead ||            header              |
//! ```
//!
//! [`Traceback::step`] is a state machine over [`Section`]s. An ordinary traceback passes through three:
//!
//! ```text
//! Traceback (most recent call last):     Header
//!   File "train.py", line 3, in main     Frames
//! ValueError: bad input                  Message
//! ```

use std::time::Duration;

use anyhow::Result;
use serde::Deserialize;
use serde_json::Value as Yaml;
use skald_records::launcher::{Prefix, process_tag_len};
use skald_records::progress_bar;
use skald_records::traceback::{is_exception, is_frame, is_link, strip_header};

use super::buffer::{Buffer, BufferView, ClockTime, Keyed, Release};
use super::entry::{BufferedEntry, Entry, NameId, NameInterner};
use super::launcher::RANK;
use super::multiline_entry::{MultilineEntry, parse_max_wait};
use super::stage::{Context, Flow, Stage, WeakString, parse_config};

/// What precedes the header of an exception group.
const GROUP_MARKER: &[u8] = b"  + Exception Group ";

/// The beginnings of lines that continue a message of PyTorch, CUDA, NCCL or `multiprocessing`.
const MESSAGE_LINES: [&[u8]; 15] = [
    b"CUDA kernel errors might be",
    b"HIP kernel errors might be",
    b"For debugging consider",
    b"Compile with `TORCH_USE_",
    b"Device-side assertion",
    b"Search for `",
    b"Exception raised from",
    b"C++ CapturedTraceback:",
    b"frame #",
    b"ncclInternalError:",
    b"ncclSystemError:",
    b"ncclUnhandledCudaError:",
    b"ncclRemoteError:",
    b"ncclInvalidUsage:",
    b"\"\"\"",
];

/// The line before and after torchrun's failure report.
const REPORT_RULE: &[u8] = b"==========";

/// Maximum length of a [`Traceback::lead`].
const MAX_LEAD_BYTES: usize = 256;

#[derive(Default, Deserialize)]
#[serde(default)]
struct TracebackConfig {
    max_wait_time: Option<WeakString>,
}

/// Merges Python tracebacks.
pub(super) struct TracebackStage {
    max_wait: Duration,
    rank: NameId,
    /// The open multiline entries. The key is the concatenation of the encoded labels (*label key*), the rank and the
    /// tag.
    open_entries: Buffer<MultilineEntry<Traceback>>,
    /// Scratch buffer for the key of the current line.
    key: Vec<u8>,
    /// Numbers the examined lines, to tell which multiline entry was extended most recently.
    line_count: u64,
}

/// The state of an open traceback.
struct Traceback {
    section: Section,
    /// The text between the rank prefix and the header, such as a space or a worker's name. It is removed from
    /// the following lines if they repeat it.
    lead: Box<[u8]>,
    /// The length of the label key within the multiline entry's key.
    label_key_len: usize,
    /// The text of the outermost prefix, if PyTorch's own prefix follows it. Otherwise empty.
    outer_prefix: Box<[u8]>,
    /// The value of `line_count` at the last line.
    last_line: u64,
    /// The number of consecutive blank lines that the traceback may contain.
    max_blanks: usize,
}

/// The part of a traceback that its last line belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Section {
    Header,
    Frames,
    /// The exception and its message.
    Message,
    /// A line of the message that ends with a colon, so that the next line belongs to the message as well.
    OpenMessage,
    /// The tree of an exception group.
    Group,
    /// The line between two chained exceptions.
    Chain,
    /// torchrun's failure report.
    Report,
}

/// The relation of a line to an open traceback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Append(Section),
    /// A blank line, which is part of the traceback only if more of the traceback follows.
    Blank,
    /// Another thread wrote the line before the traceback was complete.
    Unrelated,
    End,
}

impl TracebackStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        let config: TracebackConfig = parse_config(value)?;
        let max_wait = parse_max_wait(config.max_wait_time)?;
        let rank = names.intern(RANK);
        Ok(Self { max_wait, rank, open_entries: Buffer::new(), key: vec![], line_count: 0 })
    }

    /// Takes the multiline entry that an empty line without PyTorch's `[rank0]:` prefix belongs to. PyTorch omits the
    /// prefix from empty lines, so this is the latest multiline entry of the stream that can take one.
    fn take_entry_for_blank(
        &mut self,
        blank: &Entry<'_>,
        label_key_len: usize,
        prefix: &[u8],
    ) -> Option<Keyed<MultilineEntry<Traceback>>> {
        let candidates = self.open_entries.iter().filter(|(key, merged)| {
            key[..merged.state.label_key_len] == self.key[..label_key_len]
                && *merged.state.outer_prefix == *prefix
                && !merged.has_blank()
                && !merged.has_expired_before(blank)
                && !matches!(merged.state.section, Section::Header | Section::Frames)
        });

        let (key, _) = candidates.max_by_key(|(_, merged)| merged.state.last_line)?;
        let key = key.to_vec();
        self.open_entries.take(&key)
    }

    /// Adds a line to `merged` if it belongs there. `text` is the line without its prefixes and colors.
    #[inline]
    fn continue_entry(
        &self,
        merged: &mut MultilineEntry<Traceback>,
        entry: &Entry<'_>,
        text: &[u8],
        clock: ClockTime,
    ) -> Step {
        if merged.is_full() || merged.has_expired_before(entry) {
            return Step::End;
        }
        // Python ends each line of a traceback with a line feed, so text before a carriage return is not one.
        if entry.is_overwritten {
            return Step::Unrelated;
        }

        let step = merged.state.step(text, merged.blank_count());
        match step {
            Step::Append(section) => {
                merged.append(entry, clock);
                merged.state.section = section;
                merged.state.last_line = self.line_count;
            }
            Step::Blank => {
                // loguru writes a blank line after the header, and two around each of `CHAIN_LINES`.
                if merged.state.section == Section::Header {
                    merged.state.max_blanks = 2;
                }
                merged.hold_blank(entry);
            }
            Step::Unrelated | Step::End => {}
        }
        step
    }

    fn start_entry(&mut self, entry: &Entry<'_>, lead: &[u8], label_key_len: usize, clock: ClockTime) {
        let line = entry.line();
        let section = if lead.ends_with(GROUP_MARKER) { Section::Group } else { Section::Header };
        let lead = lead.strip_suffix(GROUP_MARKER).unwrap_or(lead);
        let outer_prefix = match Prefix::parse_outermost(line) {
            Some(outer) if Prefix::parse(line).as_ref() != Some(&outer) => &line[..outer.len],
            _ => &[],
        };

        let state = Traceback {
            section,
            lead: lead[..lead.len().min(MAX_LEAD_BYTES)].into(),
            label_key_len,
            outer_prefix: outer_prefix.into(),
            last_line: self.line_count,
            max_blanks: 1,
        };
        let merged = MultilineEntry::new(entry.to_buffered(), state, self.max_wait, clock);
        self.open_entries.put(self.key.as_slice().into(), merged);
    }
}

impl Stage for TracebackStage {
    fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow {
        let line = entry.line();
        if self.open_entries.is_empty() && strip_header(line).is_none() {
            return Flow::Next;
        }

        let prefix = Prefix::parse(line);
        let (prefix_text, text) = line.split_at(prefix.as_ref().map_or(0, |prefix| prefix.len));
        let plain = skald_model::ansi::plain_bytes(text);
        let (tag, text) = plain.split_at(process_tag_len(&plain));

        entry.write_label_key(&mut self.key);
        let label_key_len = self.key.len();
        let rank = entry.metadata_value(self.rank).or_else(|| prefix.map(|prefix| &line[prefix.rank]));
        self.key.extend_from_slice(rank.unwrap_or_default());
        self.key.extend_from_slice(tag);
        self.line_count += 1;

        // A blank line may lack its rank, and is then matched to a multiline entry by `take_entry_for_blank`. The
        // length check excludes a line whose rank is known from metadata after the prefix was stripped.
        let is_untagged_blank = !entry.is_overwritten
            && tag.is_empty()
            && text.trim_ascii().is_empty()
            && self.key.len() - label_key_len <= prefix_text.len();
        let open = if is_untagged_blank {
            self.take_entry_for_blank(entry, label_key_len, prefix_text)
        } else {
            None
        };
        if let Some((key, mut merged)) = open.or_else(|| self.open_entries.take(&self.key)) {
            let step = self.continue_entry(&mut merged, entry, text, ctx.clock);
            if step != Step::End {
                self.open_entries.put(key, merged);
                return if step == Step::Unrelated { Flow::Next } else { Flow::Stop };
            }
            ctx.flushed.extend(merged.into_entries());
        }

        if !entry.is_overwritten
            && let Some(lead) = strip_header(text)
        {
            self.start_entry(entry, lead, label_key_len, ctx.clock);
            return Flow::Stop;
        }
        Flow::Next
    }

    fn buffer(&self) -> Option<&dyn BufferView> {
        Some(&self.open_entries)
    }

    fn release(&mut self, release: Release) -> Vec<BufferedEntry> {
        self.open_entries.release_entries(release)
    }
}

impl Traceback {
    /// Classifies a line, given without its prefixes and colors. `blanks` blank lines precede it.
    fn step(&self, line: &[u8], blanks: usize) -> Step {
        let after_blank = blanks > 0;
        let line = self.strip_lead(line);
        let text = line.trim_ascii();
        if text.is_empty() {
            return if blanks < self.max_blanks { Step::Blank } else { Step::End };
        }

        let is_indented =
            (line.starts_with(b" ") || line.starts_with(b"\t")) && !progress_bar::is_untitled(text);
        let header = strip_header(line);
        match (self.section, header) {
            (Section::Chain, Some(lead)) if lead.ends_with(GROUP_MARKER) => Step::Append(Section::Group),
            (Section::Chain, Some(_)) => Step::Append(Section::Header),
            (Section::Chain, None) if is_exception(text) => Step::Append(Section::Message),
            (Section::Chain, None) => Step::Unrelated,
            _ if is_link(text) => Step::Append(Section::Chain),

            (Section::Group, _) if is_indented && !after_blank && is_group_line(text) => {
                Step::Append(Section::Group)
            }
            (Section::Group, _) => Step::End,

            // A DataLoader repeats the traceback of its worker.
            (Section::Message, Some(b"Original ")) => Step::Append(Section::Header),
            (Section::Report, _) if text.starts_with(REPORT_RULE) => Step::Append(Section::Message),
            (Section::Report, _) => Step::Append(Section::Report),
            (_, Some(_)) => Step::End,

            (Section::Header | Section::Frames, None) if is_indented || is_frame(text) => {
                Step::Append(Section::Frames)
            }
            (Section::Frames, None) if is_exception(text) => {
                // A message that starts with a line feed leaves nothing after the colon.
                let is_open = text.iter().position(|byte| *byte == b':') == Some(text.len() - 1);
                Step::Append(if is_open { Section::OpenMessage } else { Section::Message })
            }
            (Section::Header | Section::Frames, None) => Step::Unrelated,

            (Section::OpenMessage, None) if text.starts_with(REPORT_RULE) => Step::Append(Section::Report),
            (Section::OpenMessage, None) if !after_blank => Step::Append(Section::Message),
            _ if text == b"Last error:" => Step::Append(Section::OpenMessage),
            _ if MESSAGE_LINES.iter().any(|start| text.starts_with(start)) => Step::Append(Section::Message),
            _ if is_indented && !after_blank => Step::Append(Section::Message),
            _ => Step::End,
        }
    }

    /// Removes the lead from a line, or else only the space that the lead starts with.
    #[inline]
    fn strip_lead<'l>(&self, line: &'l [u8]) -> &'l [u8] {
        match line.strip_prefix(&*self.lead) {
            Some(rest) => rest,
            None if self.lead.starts_with(b" ") => line.strip_prefix(b" ").unwrap_or(line),
            None => line,
        }
    }
}

fn is_group_line(text: &[u8]) -> bool {
    text.starts_with(b"|") || text.starts_with(b"+-")
}
