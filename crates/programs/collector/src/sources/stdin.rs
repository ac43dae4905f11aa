//! Standard input source.

use std::io::{BufRead as _, BufReader, Read};

use skald_formats::lines::LineAssembler;
use skald_scraper::{IncomingLine, LineBatch};

/// Longer lines are split before the pipeline.
const MAX_UNCUT_BYTES: usize = 1 << 20;

const READ_BYTES: usize = 64 << 10;

/// Sends the lines of `input` until EOF or until `send` fails. Strips line endings and skips empty lines.
pub(crate) fn send_lines(
    input: impl Read,
    labels: &[(String, String)],
    mut send: impl FnMut(LineBatch) -> bool,
) -> std::io::Result<()> {
    let mut input = BufReader::with_capacity(READ_BYTES, input);
    let mut assembler = LineAssembler::new(MAX_UNCUT_BYTES);

    loop {
        let bytes = input.fill_buf()?;
        let len = bytes.len();
        let mut lines = Vec::new();
        if len == 0 {
            assembler.finish(&mut lines);
        } else {
            // The time matters only for flushing progress bars, which the `progress` stage does.
            assembler.push(bytes, 0, &mut lines);
        }
        input.consume(len);

        lines.retain(|line| !line.text.is_empty());
        let lines = lines
            .into_iter()
            .map(|line| IncomingLine { text: line.text.into_bytes(), ..IncomingLine::default() });
        let batch = LineBatch { labels: labels.to_vec(), lines: lines.collect(), ..LineBatch::default() };

        let is_open = batch.lines.is_empty() || send(batch);
        if len == 0 || !is_open {
            return Ok(());
        }
    }
}
