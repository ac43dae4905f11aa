//! Finds the syslog messages in a connection or a datagram.
//!
//! RFC 6587 describes two framings, which are detected anew for each message:
//!
//! ```text
//! counted      9 <13>hello      an octet count (the length in bytes), a space, and the message
//! delimited    <13>hello\n      the message, and a line feed or NUL
//! ```

use memchr::{memchr2, memmem};

use super::message::Priority;
use crate::lines::split_point;

/// Maximum digits of an octet count.
const MAX_DIGITS: usize = 9;

/// A message, or a piece of an oversized one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The bytes, without framing. Never empty.
    pub bytes: Vec<u8>,
    /// Whether this continues the previous frame, and so has no header.
    pub is_continuation: bool,
}

/// Splits a connection into messages. Each one either follows its octet count, or ends with a line feed or NUL.
#[derive(Debug)]
pub struct Framer {
    max_bytes: usize,
    pending: Vec<u8>,
    state: State,
    /// Whether a piece of the current message has been emitted.
    is_continued: bool,
    /// Whether the previous message had an octet count. The next count is then trusted, whatever follows it.
    was_counted: bool,
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// Between two messages.
    Between,
    /// In a counted message, of which `remaining` bytes have not been emitted.
    Counted { remaining: usize },
    /// In a delimited message. The first `searched` pending bytes are known to contain no delimiter.
    Delimited { searched: usize },
}

impl Framer {
    /// Creates a framer that splits messages of more than `max_bytes`, and buffers no more than that between calls.
    pub fn new(max_bytes: usize) -> Self {
        Self {
            max_bytes,
            pending: Vec::new(),
            state: State::Between,
            is_continued: false,
            was_counted: false,
        }
    }

    /// Consumes `bytes`, and appends the frames that they complete to `out`.
    pub fn push(&mut self, bytes: &[u8], out: &mut Vec<Frame>) {
        let mut input = std::mem::take(&mut self.pending);
        input.extend_from_slice(bytes);

        let mut offset = 0;
        while let Some(len) = self.advance(&input[offset..], out) {
            offset += len;
        }
        self.pending = if offset == 0 { input } else { input[offset..].to_vec() };
    }

    /// Appends what has arrived of an incomplete message to `out`.
    pub fn flush(&mut self, out: &mut Vec<Frame>) {
        let pending = std::mem::take(&mut self.pending);
        if !pending.is_empty() {
            self.emit_piece(&pending, out);
        }
        if let State::Delimited { .. } = self.state {
            self.state = State::Between;
            self.is_continued = false;
        }
    }

    /// Takes one step: detects a framing or emits a frame. Returns the number of bytes consumed, which can be 0,
    /// or `None` if more input is needed.
    fn advance(&mut self, input: &[u8], out: &mut Vec<Frame>) -> Option<usize> {
        let end = match self.state {
            State::Between => return self.start_message(input),
            State::Counted { remaining } => (remaining <= input.len()).then_some(remaining),
            State::Delimited { searched } => {
                self.state = State::Delimited { searched: input.len() };
                memchr2(b'\n', 0, &input[searched..]).map(|len| searched + len)
            }
        };

        let message = &input[..end.unwrap_or(input.len())];
        if message.len() > self.max_bytes {
            let len = split_point(message, self.max_bytes);
            self.emit_piece(&message[..len], out);
            return Some(len);
        }

        let end = end?;
        self.emit_piece(trim_terminators(message), out);
        self.state = State::Between;
        self.is_continued = false;
        Some(end)
    }

    /// Skips a terminator, or detects the framing of the next message. Returns the same as [`Self::advance`].
    fn start_message(&mut self, input: &[u8]) -> Option<usize> {
        if is_terminator(*input.first()?) {
            return Some(1);
        }

        let digits = input.iter().take(MAX_DIGITS).take_while(|byte| byte.is_ascii_digit()).count();
        // Leading digits could also be text, so they are a count only if a priority such as `<13>` follows.
        self.was_counted = match input[digits..] {
            _ if digits == 0 => false,
            [b' ', ..] if self.was_counted => true,
            // Too little has arrived to decide.
            [] | [b' '] | [b' ', b'<'] => return None,
            [b' ', b'<', b'0'..=b'9', ..] => true,
            _ => false,
        };
        if !self.was_counted {
            self.state = State::Delimited { searched: 0 };
            return Some(0);
        }

        let remaining = input[..digits].iter().fold(0, |count, digit| 10 * count + usize::from(digit - b'0'));
        self.state = State::Counted { remaining };
        Some(digits + 1)
    }

    fn emit_piece(&mut self, piece: &[u8], out: &mut Vec<Frame>) {
        if !piece.is_empty() {
            out.push(Frame { bytes: piece.to_vec(), is_continuation: self.is_continued });
        }
        self.is_continued = true;
        self.state = match self.state {
            State::Counted { remaining } => State::Counted { remaining: remaining - piece.len() },
            State::Between | State::Delimited { .. } => State::Delimited { searched: 0 },
        };
    }
}

/// Returns the messages of a datagram. Usually that is one, which may have several lines.
pub fn split_datagram(datagram: &[u8]) -> Vec<Frame> {
    let mut frames = Vec::new();
    if !datagram.starts_with(b"<") {
        // Without a leading priority, the datagram may use octet counts.
        let mut framer = Framer::new(usize::MAX);
        framer.push(datagram, &mut frames);
        framer.flush(&mut frames);
        return frames;
    }

    // A line starts another message only if it begins with a priority.
    let later_starts = memmem::find_iter(datagram, b"\n<")
        .map(|offset| offset + 1)
        .filter(|&start| Priority::parse(&datagram[start..]).is_some());

    let mut start = 0;
    for end in later_starts.chain([datagram.len()]) {
        let bytes = trim_terminators(&datagram[start..end]).to_vec();
        frames.push(Frame { bytes, is_continuation: false });
        start = end;
    }
    frames
}

fn is_terminator(byte: u8) -> bool {
    matches!(byte, b'\n' | b'\r' | 0)
}

fn trim_terminators(message: &[u8]) -> &[u8] {
    match message.iter().rposition(|byte| !is_terminator(*byte)) {
        Some(last) => &message[..=last],
        None => &[],
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn datagram_keeps_lines_of_one_message_together() {
        let frames = split_datagram(b"<11>one\n<b> two\n<12>three\0");
        let messages: Vec<_> = frames.iter().map(|frame| &frame.bytes[..]).collect();
        assert_eq!(messages, [&b"<11>one\n<b> two"[..], b"<12>three"]);
    }

    proptest! {
        #[test]
        fn keeps_every_message_whatever_its_size_framing_and_chunks(
            messages in prop::collection::vec(("<1>[a1 <é]{0,50}", 0..3), 0..9),
            chunk_bytes in 1..99usize,
        ) {
            let framed = messages.iter().map(|(text, framing)| match framing {
                0 => format!("{} {text}", text.len()),
                1 => format!("{text}\r\n"),
                _ => format!("{text}\0"),
            });
            let input = framed.collect::<String>() + "4 <1>a0 1 b<1>c\n12 <html>";

            let mut framer = Framer::new(20);
            let mut frames = Vec::new();
            for chunk in input.as_bytes().chunks(chunk_bytes) {
                framer.push(chunk, &mut frames);
                prop_assert!(framer.pending.len() <= 20);
            }
            framer.flush(&mut frames);

            let joined = frames.chunk_by(|_, next| next.is_continuation).map(|pieces| {
                pieces.iter().map(|piece| str::from_utf8(&piece.bytes).unwrap()).collect::<String>()
            });
            let expected = messages.iter().map(|(text, _)| text.as_str()).chain(["<1>a", "b", "<1>c", "12 <html>"]);
            prop_assert_eq!(joined.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
        }
    }
}
