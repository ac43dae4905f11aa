//! Decoder for the log stream of the Docker Engine API.
//!
//! Without a TTY, stdout and stderr are multiplexed into frames. A frame header consists of the stream type
//! (one byte), three zero bytes, and the payload length (big-endian `u32`). Each message starts with a
//! timestamp. Docker splits long lines into several messages, and only the last one ends with a newline.

use skald_model::Timestamp;
use skald_model::rfc3339;

/// Longer lines are split.
const MAX_LINE_BYTES: usize = 16 << 20;

const FRAME_HEADER_BYTES: usize = 8;

/// The stream type of stderr in a frame header.
const STDERR: u8 = 2;

/// A line written by a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LogLine {
    pub(super) is_stderr: bool,
    pub(super) timestamp: Option<Timestamp>,
    pub(super) text: Vec<u8>,
}

/// Incrementally decodes the log stream of one container.
pub(super) struct LogDecoder {
    is_multiplexed: bool,
    buffer: Vec<u8>,
    /// The unterminated line of stdout and of stderr.
    partial_lines: [Option<LogLine>; 2],
}

impl LogDecoder {
    /// The output of a container with a TTY is not framed.
    pub(super) fn new(is_tty: bool) -> Self {
        Self { is_multiplexed: !is_tty, buffer: vec![], partial_lines: [None, None] }
    }

    /// Consumes `bytes` and returns the lines they complete. At EOF, also returns the unterminated lines.
    pub(super) fn decode(&mut self, bytes: &[u8], is_eof: bool) -> Vec<LogLine> {
        self.buffer.extend_from_slice(bytes);
        let buffer = std::mem::take(&mut self.buffer);
        let mut lines = vec![];

        let rest = if self.is_multiplexed {
            self.decode_frames(&buffer, &mut lines)
        } else {
            self.decode_raw(&buffer, &mut lines)
        };
        self.buffer = rest.to_vec();

        if is_eof {
            lines.extend(self.partial_lines.iter_mut().filter_map(Option::take));
        }
        lines
    }

    /// Decodes the complete frames of `bytes`. Returns the rest.
    fn decode_frames<'b>(&mut self, mut bytes: &'b [u8], lines: &mut Vec<LogLine>) -> &'b [u8] {
        while let Some((header, payload)) = bytes.split_first_chunk::<FRAME_HEADER_BYTES>() {
            let [stream_type, _, _, _, len @ ..] = *header;
            let Some((message, rest)) = payload.split_at_checked(u32::from_be_bytes(len) as usize) else {
                break;
            };
            self.push_message(stream_type == STDERR, message, lines);
            bytes = rest;
        }
        bytes
    }

    /// Decodes the complete lines of a TTY's output. Returns the rest.
    fn decode_raw<'b>(&mut self, mut bytes: &'b [u8], lines: &mut Vec<LogLine>) -> &'b [u8] {
        // A TTY merges both streams, and its output counts as stdout.
        let is_stderr = false;
        while let Some(end) = memchr::memchr(b'\n', bytes) {
            self.push_message(is_stderr, &bytes[..=end], lines);
            bytes = &bytes[end + 1..];
        }
        bytes
    }

    /// Appends a message, `TIMESTAMP TEXT`, to its stream's partial line, and moves a finished line to
    /// `lines`.
    fn push_message(&mut self, is_stderr: bool, message: &[u8], lines: &mut Vec<LogLine>) {
        let end = message.iter().position(|byte| *byte == b' ').unwrap_or_default();
        let timestamp = rfc3339::parse(&message[..end]);
        let text = if timestamp.is_some() { &message[end + 1..] } else { message };

        let [stdout, stderr] = &mut self.partial_lines;
        let partial = if is_stderr { stderr } else { stdout };
        let line = partial.get_or_insert_with(|| LogLine { is_stderr, timestamp, text: vec![] });
        line.text.extend_from_slice(text);

        let is_complete = line.text.last() == Some(&b'\n');
        if is_complete || line.text.len() > MAX_LINE_BYTES {
            if is_complete {
                line.text.pop();
            }
            if line.text.last() == Some(&b'\r') {
                line.text.pop();
            }
            lines.extend(partial.take());
        } else if let Some(end) = memchr::memrchr(b'\r', text).filter(|end| *end > 0 && end + 1 < text.len())
        {
            // A progress bar redraws itself with `\r` and may never write a newline. Emit the text before the
            // last `\r` as a line, and keep the rest as the partial line.
            let rest = line.text.split_off(line.text.len() - text.len() + end);
            lines.extend(partial.replace(LogLine { is_stderr, timestamp, text: rest }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(stream_type: u8, text: &str) -> Vec<u8> {
        [&[stream_type, 0, 0, 0][..], &(text.len() as u32).to_be_bytes(), text.as_bytes()].concat()
    }

    fn line(is_stderr: bool, seconds: Timestamp, text: &str) -> LogLine {
        LogLine { is_stderr, timestamp: Some(seconds * 1_000_000_000), text: text.into() }
    }

    #[test]
    fn reassembles_lines_for_any_chunk_size() {
        let input = [
            frame(1, "1970-01-01T00:00:01Z long "),
            frame(2, "1970-01-01T00:00:02Z wrong\n"),
            frame(1, "1970-01-01T00:00:03Z line\r\n"),
            frame(1, "1970-01-01T00:00:04Z no end"),
        ]
        .concat();
        let expected = [line(true, 2, "wrong"), line(false, 1, "long line"), line(false, 4, "no end")];
        for size in [1, 7, 1000] {
            let mut decoder = LogDecoder::new(false);
            let mut lines: Vec<_> =
                input.chunks(size).flat_map(|chunk| decoder.decode(chunk, false)).collect();
            lines.extend(decoder.decode(b"", true));
            assert_eq!(lines, expected, "{size}");
        }
    }

    #[test]
    fn passes_on_complete_states_of_progress_bar() {
        let mut decoder = LogDecoder::new(false);
        assert_eq!(decoder.decode(&frame(2, "1970-01-01T00:00:01Z \r1%\r2"), false), [line(true, 1, "\r1%")]);
        assert_eq!(decoder.decode(&frame(2, "1970-01-01T00:00:01Z %\n"), false), [line(true, 1, "\r2%")]);
    }

    #[test]
    fn decodes_unframed_tty_output() {
        let lines = LogDecoder::new(true).decode(b"1970-01-01T00:00:01Z a\r\n1970-01-01T00:00:02Z b", false);
        assert_eq!(lines, [line(false, 1, "a")]);
    }
}
