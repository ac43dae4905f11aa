//! Standard input source.

use std::io::{BufRead as _, BufReader, Read};

use super::{IncomingLine, LineBatch};

/// A batch is sent once it reaches this size. Longer lines are split.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// Sends the lines of `input` until EOF or until `send` fails. Strips line endings and skips empty lines.
pub(crate) fn send_lines(
    input: impl Read,
    labels: &[(String, String)],
    mut send: impl FnMut(LineBatch) -> bool,
) -> std::io::Result<()> {
    let mut input = BufReader::with_capacity(64 << 10, input);
    loop {
        let mut batch = LineBatch { labels: labels.to_vec(), ..LineBatch::default() };
        let mut bytes = 0;
        // Batch the lines that are already buffered, without waiting for more input.
        loop {
            let mut text = vec![];
            let read = (&mut input).take(MAX_BATCH_BYTES as u64).read_until(b'\n', &mut text)?;
            if read == 0 {
                if !batch.lines.is_empty() {
                    send(batch);
                }
                return Ok(());
            }
            bytes += read;
            if text.last() == Some(&b'\n') {
                text.pop();
            }
            if text.last() == Some(&b'\r') {
                text.pop();
            }
            if !text.is_empty() {
                batch.lines.push(IncomingLine { text, ..IncomingLine::default() });
            }
            if bytes >= MAX_BATCH_BYTES || !input.buffer().contains(&b'\n') {
                break;
            }
        }
        if !batch.lines.is_empty() && !send(batch) {
            return Ok(());
        }
    }
}
