//! The `progress` stage, which reduces a progress bar to its last state. Promtail has no equivalent.
//!
//! Carriage returns divide a line into *frames*. A terminal shows only the last one, but the others may be
//! messages that a redraw has overwritten. The stage therefore drops a frame only if a later one is a newer
//! state of it, and makes an entry of each remaining frame.
//!
//! ```text
//! line:     "\rstep 1/3\rstep 2/3\rWARN: slow\rstep 3/3"
//! entries:  "step 2/3", "WARN: slow", "step 3/3"
//! ```
//!
//! Two kinds of progress are recognized. A *bar* is the output of Python's tqdm, such as
//! `train: 55%|###  | 5/9 [00:05<00:04, 1.00it/s]`, whose *description* is `train:`. A *counter* is any text
//! that repeats with only its numbers and units changed. A *nested* bar is drawn below another: each state is
//! a line of its own that ends by moving the cursor up, so the stage thins these states out over time
//! instead.

use std::ops::Range;
use std::time::Duration;

use memchr::{memchr, memchr_iter, memchr2, memchr2_iter, memmem};
use skald_model::time::TimestampExt as _;
use skald_records::launcher::Prefix;
use skald_records::trace::PYTHON_START;
use smallvec::SmallVec;

use super::buffer::{Buffer, BufferView, ClockTime, Pending, Release};
use super::entry::{BufferedEntry, Entry, EntryTime};
use super::stage::{Context, Flow, Stage};

/// Text that marks a frame as a message, however much it resembles the next one.
const ERROR_MARKERS: [&[u8]; 9] =
    [b"ERROR", b"Error", b"error:", b"WARN", b"Warning", b"warning:", b"FATAL", b"Exception", b"failed"];

/// Units, which may change between the states of a counter.
const UNITS: [&[u8]; 20] = [
    b"e", b"it", b"us", b"ms", b"s", b"m", b"h", b"d", b"k", b"K", b"M", b"G", b"B", b"kB", b"KB", b"MB",
    b"GB", b"KiB", b"MiB", b"GiB",
];

/// Ends a state of a nested bar.
const CURSOR_UP: &[u8] = b"\x1b[A";

/// A line with more remaining frames is left whole.
const MAX_PARTS: usize = 1000;

/// Interval at which a state of a nested bar is passed on.
const NESTED_INTERVAL: Duration = Duration::from_secs(10);

/// Drops the overwritten states of progress bars.
pub(super) struct ProgressStage {
    /// The latest state of each stream's nested bar, which writes a line for each state.
    nested: Buffer<NestedState>,
    key: Vec<u8>,
}

struct NestedState {
    entry: BufferedEntry,
    /// The timestamp of the first state that this one has replaced.
    since: EntryTime,
    deadline: ClockTime,
}

/// A frame that becomes an entry.
struct Part {
    range: Range<usize>,
    /// `Some` for a state of a tqdm bar.
    bar: Option<Bar>,
}

type Parts = SmallVec<Part, 2>;

/// A frame without the control sequences at its ends.
struct Trimmed {
    range: Range<usize>,
    /// Whether a sequence at the end moves the cursor up, as after a nested bar.
    moves_up: bool,
}

#[derive(Clone, Copy)]
struct Bar {
    /// The length of the text before the percentage or the count.
    description_len: usize,
    /// The length up to the closing bracket.
    len: usize,
    is_nested: bool,
}

impl ProgressStage {
    pub(super) fn new() -> Self {
        Self { nested: Buffer::new(), key: vec![] }
    }

    /// Buffers a state of a nested bar in place of the previous one.
    fn hold_nested(&mut self, entry: &Entry<'_>, description: &[u8], ctx: &mut Context<'_>) {
        entry.write_label_key(&mut self.key);
        self.key.extend(words(description).flatten());

        let mut state = NestedState {
            entry: entry.to_buffered(),
            since: entry.time,
            deadline: ctx.clock.plus(NESTED_INTERVAL),
        };
        match self.nested.take(&self.key) {
            Some((_, old)) if old.since.is_older_by(NESTED_INTERVAL, entry.time) => {
                ctx.flushed.push(old.entry);
            }
            Some((_, old)) => {
                state.since = old.since;
                state.deadline = old.deadline;
            }
            None => {}
        }
        self.nested.put(self.key.as_slice().into(), Box::new(state));
    }
}

impl Stage for ProgressStage {
    fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow {
        let line = entry.line_span();
        let text = entry.line();
        if memchr2(b'\r', b'|', text).is_none() || entry.is_frame {
            return Flow::Next;
        }

        let text = trim_trailing_returns(text);
        let first_return = memchr(b'\r', text);
        let mut parts = if first_return.is_some() { select_parts(text) } else { split_after_bar(text) };
        // A launcher such as torchrun writes its `[rank0]:` prefix once per line, before the first carriage
        // return. Each later part gets a copy of it.
        let prefix = match first_return {
            Some(len) if is_launcher_prefix(&text[..len]) => text[..len].to_vec(),
            _ => vec![],
        };

        // The prefix alone does not become an entry.
        if !prefix.is_empty() && parts.len() > 1 {
            parts.retain(|part| part.range.end > prefix.len());
        }
        // After a restart, the first parts may already be acknowledged.
        parts.retain(|part| part.range.end >= entry.extent.offsets.frame);

        entry.is_frame = true;
        let is_overwritten = entry.is_overwritten;
        let mut parts = parts.into_iter().peekable();
        while let Some(Part { range, bar }) = parts.next() {
            let mut span = line.slice(range.start, range.end);
            if !prefix.is_empty() && range.start > 0 {
                span = entry.alloc(&[&prefix, entry.bytes(span)].concat());
            }
            entry.set_line(span);
            entry.is_overwritten = is_overwritten || parts.peek().is_some();

            // A nested bar is buffered. Of the other parts, the last continues as `entry`, and the rest
            // precede it.
            match bar.filter(|bar| bar.is_nested) {
                Some(bar) => {
                    let description = &entry.bytes(line)[range.start..][..bar.description_len];
                    self.hold_nested(entry, description, ctx);
                }
                None if parts.peek().is_none() => return Flow::Next,
                None => ctx.flushed.push(entry.to_buffered()),
            }
            entry.extent.offsets.frame = range.end + 1;
        }
        Flow::Stop
    }

    fn buffer(&self) -> Option<&dyn BufferView> {
        Some(&self.nested)
    }

    fn release(&mut self, release: Release) -> Vec<BufferedEntry> {
        self.nested.release(release, |_| true).into_iter().map(|(_, state)| state.entry).collect()
    }
}

impl Pending for NestedState {
    fn deadline(&self) -> ClockTime {
        self.deadline
    }

    fn for_each_entry(&self, visit: &mut dyn FnMut(&BufferedEntry)) {
        visit(&self.entry);
    }
}

#[inline]
fn trim_trailing_returns(mut text: &[u8]) -> &[u8] {
    while let [rest @ .., b'\r'] = text {
        text = rest;
    }
    text
}

fn is_launcher_prefix(text: &[u8]) -> bool {
    Prefix::parse(text).is_some_and(|prefix| text[prefix.len..].trim_ascii().is_empty())
}

/// Splits a line without carriage returns if a traceback or another process continues the line of a bar.
fn split_after_bar(line: &[u8]) -> Parts {
    if let Some(Bar { len, .. }) = Bar::parse(line) {
        let rest = &line[len..];
        if Prefix::parse(rest).is_some() || memmem::find(rest, PYTHON_START.as_bytes()).is_some() {
            return [Part::text(0..len), Part::text(len..line.len())].into();
        }
    }
    [Part::text(0..line.len())].into()
}

/// Returns the parts of `line` that become entries.
fn select_parts(line: &[u8]) -> Parts {
    let mut parts = Parts::new();
    let mut start = 0;
    let mut has_progress = false;

    // A carriage return before a line feed is a line ending.
    let ends = memchr_iter(b'\r', line).filter(|end| line.get(end + 1) != Some(&b'\n'));
    for end in ends.chain([line.len()]) {
        let Trimmed { range, moves_up } = trim_controls(line, start..end);
        start = end + 1;
        if parts.len() > MAX_PARTS {
            return [Part::text(0..line.len())].into();
        }

        if let Some(bar) = Bar::parse(&line[range.clone()]) {
            push_bar(&mut parts, line, range, Bar { is_nested: moves_up, ..bar });
            has_progress = true;
        } else if !line[range.clone()].trim_ascii().is_empty() {
            let part = Part::text(range);
            if parts.last().is_some_and(|last| last.bar.is_none() && last.is_replaced_by(&part, line)) {
                parts.pop();
                has_progress = true;
            }
            parts.push(part);
        }
    }

    match (parts.first(), parts.last()) {
        // An ordinary line stays one entry.
        (Some(first), Some(last)) if !has_progress && !line.starts_with(b"\r") => {
            [Part::text(first.range.start..last.range.end)].into()
        }
        _ => parts,
    }
}

/// Adds the frame at `range`, which starts with `bar`, and removes the previous state of that bar.
#[inline]
fn push_bar(parts: &mut Parts, line: &[u8], range: Range<usize>, bar: Bar) {
    let bar_end = range.start + bar.len;
    let state = Part { range: range.start..bar_end, bar: Some(bar) };
    let previous =
        parts.iter().rposition(|part| part.bar.is_some_and(|other| other.is_nested == bar.is_nested));
    if let Some(index) = previous
        && parts[index].is_replaced_by(&state, line)
    {
        parts.remove(index);
    }
    parts.push(state);

    // A bar does not end its line, so the program's next message may follow it within the frame.
    let rest = trim_controls(line, bar_end..range.end).range;
    let text = line[rest.clone()].trim_ascii_start();
    if !text.is_empty() {
        // Keep the indentation of Python's `  + Exception Group` header, which the `traceback` stage needs.
        // Other leading spaces only erase the remains of a longer bar.
        let start = if text.starts_with(b"+ ") { rest.start } else { rest.end - text.len() };
        parts.push(Part::text(start..rest.end));
    }
}

/// Removes backspaces, and the escape sequences that move the cursor or erase, from both ends of a frame.
fn trim_controls(line: &[u8], mut range: Range<usize>) -> Trimmed {
    const CONTROLS: [&[u8]; 8] =
        [b"\x08", CURSOR_UP, b"\x1b[1A", b"\x1b[K", b"\x1b[0K", b"\x1b[2K", b"\x1b[?25l", b"\x1b[?25h"];

    let mut moves_up = false;
    if memchr2(0x1b, 0x08, &line[range.clone()]).is_some() {
        while let Some(control) = CONTROLS.iter().find(|control| line[range.clone()].ends_with(control)) {
            range.end -= control.len();
            moves_up |= control.ends_with(b"A");
        }
        while let Some(control) = CONTROLS.iter().find(|control| line[range.clone()].starts_with(control)) {
            range.start += control.len();
        }
    }
    Trimmed { range, moves_up }
}

impl Bar {
    /// Recognizes tqdm's output by its statistics, as in `5/9 [00:05<00:04, 1.00it/s]` or
    /// `5it [00:05, ?it/s]`.
    fn parse(text: &[u8]) -> Option<Self> {
        let open = memchr_iter(b'[', text).find(|open| starts_with_elapsed_time(&text[open + 1..]))?;
        let close = open + find_closing_bracket(&text[open..])?;

        // The unit of the rate is `it/s` or `s/it`.
        let has_rate = memchr_iter(b'/', &text[open..close])
            .any(|slash| text[open + slash - 1] == b's' || text[open + slash + 1] == b's');
        if !has_rate {
            return None;
        }

        let head = &text[..memchr(b'|', &text[..open]).unwrap_or(open)];
        let description_len = head
            .iter()
            .rposition(|byte| !matches!(byte, b'0'..=b'9' | b' ' | b'%'))
            .map_or(0, |last| last + 1);
        Some(Self { description_len, len: close + 1, is_nested: false })
    }
}

/// Returns `true` if `text` starts like `00:05<` or `1:00:05, `.
#[inline]
fn starts_with_elapsed_time(text: &[u8]) -> bool {
    let len = text.iter().take_while(|byte| byte.is_ascii_digit() || **byte == b':').count();
    let (time, rest) = text.split_at(len);
    matches!(time, [.., _, _, b':', _, _]) && matches!(rest, [b'<', ..] | [b',', b' ', ..])
}

/// Returns the offset of the bracket that closes the one at the start of `text`.
#[inline]
fn find_closing_bracket(text: &[u8]) -> Option<usize> {
    let mut depth = 0;
    for offset in memchr2_iter(b'[', b']', text) {
        depth += if text[offset] == b'[' { 1 } else { -1 };
        if depth == 0 {
            return Some(offset);
        }
    }
    None
}

impl Part {
    fn text(range: Range<usize>) -> Self {
        Self { range, bar: None }
    }

    /// Returns `true` if `next` is a newer state of this part. Both or neither must be bars.
    fn is_replaced_by(&self, next: &Self, line: &[u8]) -> bool {
        let old = &line[self.range.clone()];
        let new = &line[next.range.clone()];
        let Some((old_bar, new_bar)) = self.bar.zip(next.bar) else {
            return words(old).eq(words(new)) && !is_message(old);
        };

        let old = &old[..old_bar.description_len];
        let new = &new[..new_bar.description_len];
        if old == new {
            return true;
        }
        // A bar may change its description between states. At the start of the line, however, the supposed
        // description may be unrelated output that preceded the bar, so its words must match there.
        !is_message(old) && (self.range.start > 0 || words(old).eq(words(new)))
    }
}

/// Returns `true` if `text` must be kept, however much it resembles the next frame.
#[inline]
fn is_message(text: &[u8]) -> bool {
    memchr(b'\n', text).is_some() || ERROR_MARKERS.iter().any(|marker| memmem::find(text, marker).is_some())
}

/// Returns what stays the same between the states of a counter: its words, without numbers and units.
fn words(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    // The characters that draw bars and spinners are in U+2000 to U+2FFF, which start with this byte.
    const SYMBOL_LEAD: u8 = 0xe2;
    const SYMBOL_BYTES: u8 = 3;
    const MAX_UNIT_BYTES: usize = 3;

    // Counts down through the bytes of such a character, so that all of them are separators.
    let mut symbol_bytes = 0u8;
    let is_separator = move |byte: &u8| {
        symbol_bytes = if *byte == SYMBOL_LEAD { SYMBOL_BYTES } else { symbol_bytes.saturating_sub(1) };
        symbol_bytes > 0 || byte.is_ascii() && !byte.is_ascii_alphabetic()
    };
    text.split(is_separator)
        .filter(|word| !word.is_empty() && (word.len() > MAX_UNIT_BYTES || !UNITS.contains(word)))
}
