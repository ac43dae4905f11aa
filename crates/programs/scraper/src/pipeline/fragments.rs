//! Joins the fragments into which a container runtime splits a long line.
//!
//! A progress bar is a single line that can grow for hours. Such a line is released in pieces, which end
//! before a carriage return, so that the bar is visible while it runs and its last state stays whole.
//!
//! ```text
//! fragments (input):  "10%\r20%\r3"  "0%\r40"  "%"
//! after two of them:  "10%\r20%\r30%" | "\r40"
//!                      piece (output) ^ cut, and the text that stays buffered
//! ```
//!
//! *Progress* is the text before the last carriage return. A timeout applies both by the job's clock and by
//! the timestamps of the fragments, so that reading the same input again yields the same pieces. An
//! [`Extent`] records where buffered text came from, so that reading can resume there after a restart.

use std::time::Duration;

use memchr::memrchr;
use skald_formats::lines::MAX_LINE_BYTES;
use skald_formats::utf8;
use skald_model::time::{TimestampExt as _, nanos};

use super::buffer::{Buffer, BufferView, ClockTime, Keyed, Pending, Release};
use super::entry::{BufferedEntry, Entry, EntryTime};
use super::extent::{Extent, Offsets};
use super::stage::{Context, Flow};

/// A partial line is flushed this long after its last fragment. A container that is killed mid-line may never
/// write the final fragment.
const PARTIAL_LINE_TIMEOUT: Duration = Duration::from_secs(60);

/// The text before a carriage return is released after this time.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The text before a carriage return is released at this size.
const MAX_PROGRESS_BYTES: usize = MAX_LINE_BYTES / 2;

/// Any partial line is released at this size. Later stages see shorter lines whole.
const MAX_JOINED_BYTES: usize = 1 << 20;

/// The partial line of each stream.
pub(super) struct Joiner {
    lines: Buffer<PartialLine>,
    /// The number of partial lines at which all are flushed.
    pub(super) max_lines: usize,
    /// The length at which joined lines are truncated.
    pub(super) truncate_at: Option<usize>,
    /// Scratch buffer for the key of the current entry's stream.
    key: Vec<u8>,
}

/// The fragments of a line that have not been released yet.
struct PartialLine {
    /// Has the timestamp of the last fragment.
    entry: BufferedEntry,
    /// The clock value at the last fragment.
    updated_at: ClockTime,
    /// The arrival of the first fragment after the last piece, which starts the [`PROGRESS_INTERVAL`]. `None`
    /// if no fragment has arrived since that piece was released.
    since: Option<Arrival>,
    /// Where to end the next piece: before the last carriage return, or else within the last fragment.
    cut: Option<Cut>,
}

/// When a fragment was written, and when it was read.
#[derive(Clone, Copy)]
struct Arrival {
    time: EntryTime,
    clock: ClockTime,
}

struct Cut {
    /// The length of the piece.
    len: usize,
    is_at_carriage_return: bool,
    /// The source of the text after the piece.
    rest: Extent,
}

impl Joiner {
    pub(super) fn new() -> Self {
        Self { lines: Buffer::new(), max_lines: usize::MAX, truncate_at: None, key: vec![] }
    }

    /// Buffers the entry if it is a partial line. Otherwise prepends the fragments that are buffered for it.
    pub(super) fn join(&mut self, entry: &mut Entry<'_>, is_partial: bool, ctx: &mut Context<'_>) -> Flow {
        if !is_partial && self.lines.is_empty() {
            return Flow::Next;
        }

        entry.write_label_key(&mut self.key);
        let (key, mut line) = match self.take_open_line(entry.time, ctx) {
            Some((key, mut line)) => {
                line.append(entry, ctx.clock, self.truncate_at);
                (key, line)
            }
            None if !is_partial => return Flow::Next,
            None => {
                if self.lines.len() >= self.max_lines.max(1) {
                    self.flush_all(ctx);
                }
                (self.key.as_slice().into(), PartialLine::new(entry, ctx.clock, self.truncate_at))
            }
        };

        if !is_partial {
            let joined = entry.alloc(&line.entry.line);
            entry.set_line(joined);
            entry.extent = line.entry.extent;
            return Flow::Next;
        }

        if line.entry.line.len() >= MAX_PROGRESS_BYTES {
            ctx.flushed.extend(line.take_progress());
        }
        if line.entry.line.len() >= MAX_JOINED_BYTES && self.truncate_at.is_none() {
            ctx.flushed.extend(line.take_piece());
        }
        if !line.is_fully_released() {
            self.lines.put(key, line);
        }
        Flow::Stop
    }

    /// Takes the partial line of the current stream. First flushes the text whose timeout had expired by
    /// `next`, the timestamp of the new fragment. Returns `None` if no text remains to be continued.
    fn take_open_line(&mut self, next: EntryTime, ctx: &mut Context<'_>) -> Option<Keyed<PartialLine>> {
        let (key, mut line) = self.lines.take(&self.key)?;
        if line.since.is_some_and(|since| since.time.is_older_by(PROGRESS_INTERVAL, next)) {
            ctx.flushed.extend(line.take_expired_progress());
        }

        if line.entry.time.is_older_by(PARTIAL_LINE_TIMEOUT, next) || line.is_fully_released() {
            ctx.flushed.extend(line.into_expired_entry());
            return None;
        }
        Some((key, line))
    }

    fn flush_all(&mut self, ctx: &mut Context<'_>) {
        while !self.lines.is_empty() {
            let released = self.lines.release(Release::Final, |_| true);
            ctx.flushed.extend(released.into_iter().filter_map(|(_, line)| line.into_entry()));
        }
    }

    pub(super) fn buffer(&self) -> &dyn BufferView {
        &self.lines
    }

    /// Implements [`Stage::release`](super::stage::Stage::release).
    pub(super) fn release(&mut self, release: Release) -> Vec<BufferedEntry> {
        // At shutdown, flush only lines that cannot be read again, which have the file ID 0. The next run
        // reads the other fragments again, together with the rest of their line.
        let released =
            self.lines.release(release, |line| release != Release::Final || line.entry.extent.file() == 0);

        let mut entries = vec![];
        for (key, mut line) in released {
            let piece = match release {
                Release::Expired(_) => line.take_expired_progress(),
                Release::Largest => line.take_progress().or_else(|| line.take_piece()),
                Release::Final => None,
            };

            if let Some(piece) = piece {
                entries.push(piece);
                if !line.is_fully_released() {
                    self.lines.put(key, line);
                }
            } else if matches!(release, Release::Expired(_)) {
                entries.extend(line.into_expired_entry());
            } else {
                entries.extend(line.into_entry());
            }
        }
        entries
    }
}

impl PartialLine {
    fn new(first: &mut Entry<'_>, clock: ClockTime, truncate_at: Option<usize>) -> Box<Self> {
        // After a restart, the head of the fragment may already be part of an acknowledged piece.
        let len = first.line().len();
        let released = first.extent.offsets.fragment;
        first.set_line(first.line_span().slice(released.unwrap_or(0).min(len), len));

        let since = released.is_none().then_some(Arrival { time: first.time, clock });
        let mut line = Box::new(Self { entry: first.to_buffered(), updated_at: clock, since, cut: None });
        if released.is_none() && truncate_at.is_none() {
            line.update_cut(first);
        }
        line.entry.line.truncate(truncate_at.unwrap_or(usize::MAX));
        line
    }

    fn append(&mut self, fragment: &Entry<'_>, clock: ClockTime, truncate_at: Option<usize>) {
        self.entry.line.extend_from_slice(fragment.line());
        self.entry.extent.append(&fragment.extent);
        self.entry.time = fragment.time;
        self.updated_at = clock;
        self.since.get_or_insert(Arrival { time: fragment.time, clock });

        match truncate_at {
            Some(len) => self.entry.line.truncate(len),
            None => self.update_cut(fragment),
        }
    }

    /// Updates `cut` for the fragment at the end of the line.
    fn update_cut(&mut self, fragment: &Entry<'_>) {
        let text = fragment.line();
        let start = self.entry.line.len() - text.len();
        let carriage_return = memrchr(b'\r', text).filter(|offset| start + offset > 0);
        // A cut at an earlier carriage return stays in place, and the new fragment extends the text after it.
        if carriage_return.is_none()
            && let Some(cut) = self.cut.as_mut().filter(|cut| cut.is_at_carriage_return)
        {
            cut.rest.append(&fragment.extent);
            return;
        }

        let offset = carriage_return.unwrap_or_else(|| last_word_start(text));
        let mut rest = fragment.extent.clone();
        rest.offsets = Offsets { fragment: Some(offset), frame: 0 };
        let cut = Cut { len: start + offset, is_at_carriage_return: carriage_return.is_some(), rest };
        self.cut = (cut.len > 0).then_some(cut);
    }

    fn has_progress(&self) -> bool {
        self.cut.as_ref().is_some_and(|cut| cut.is_at_carriage_return)
    }

    /// Removes and returns the text before the last carriage return, if any.
    fn take_progress(&mut self) -> Option<BufferedEntry> {
        if self.has_progress() { self.take_piece() } else { None }
    }

    /// Like [`Self::take_progress`], and records how long after the last fragment the interval expired.
    fn take_expired_progress(&mut self) -> Option<BufferedEntry> {
        let since = self.since?.time;
        let mut piece = self.take_progress()?;

        let waited = piece.time.base.since(since.base);
        piece.time.delay_nanos = nanos(PROGRESS_INTERVAL.saturating_sub(waited));
        Some(piece)
    }

    /// Removes and returns the text before `cut`, if any.
    fn take_piece(&mut self) -> Option<BufferedEntry> {
        let Cut { mut len, is_at_carriage_return, rest } = self.cut.take()?;
        let mut text = std::mem::take(&mut self.entry.line);
        if text[len..] == *b"\r" {
            // Some programs end each state with a carriage return. Include it, or it would become an empty
            // entry.
            len += 1;
        }

        let mut piece = self.entry.clone();
        self.entry.line = text.split_off(len);
        self.entry.extent = rest;
        self.since = None;

        piece.line = text;
        piece.is_overwritten = is_at_carriage_return;
        Some(piece)
    }

    /// Returns `true` if pieces have taken all the text.
    fn is_fully_released(&self) -> bool {
        self.entry.line.is_empty() && self.since.is_none()
    }

    fn into_expired_entry(mut self) -> Option<BufferedEntry> {
        self.entry.time.delay_nanos = nanos(PARTIAL_LINE_TIMEOUT);
        self.into_entry()
    }

    fn into_entry(self) -> Option<BufferedEntry> {
        (!self.is_fully_released()).then_some(self.entry)
    }
}

impl Pending for PartialLine {
    fn deadline(&self) -> ClockTime {
        match self.since {
            Some(since) if self.has_progress() => since.clock.plus(PROGRESS_INTERVAL),
            _ => self.updated_at.plus(PARTIAL_LINE_TIMEOUT),
        }
    }

    fn for_each_entry(&self, visit: &mut dyn FnMut(&BufferedEntry)) {
        visit(&self.entry);
    }
}

/// Returns the offset of the last word, or else of the last character. The next fragment may continue either.
fn last_word_start(text: &[u8]) -> usize {
    match memrchr(b' ', text) {
        Some(space) => space + 1,
        None => text.iter().rposition(|byte| !utf8::is_continuation(*byte)).unwrap_or(0),
    }
}
