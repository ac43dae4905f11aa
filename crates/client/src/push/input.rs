//! Reads lines from files or stdin on a dedicated thread and sends them in chunks over a bounded channel.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result};
use tokio::sync::mpsc;

/// Longer lines are skipped and reported. Server limits are far lower.
const MAX_LINE_BYTES: usize = 4 << 20;

/// A chunk is sent when it reaches this size, or earlier if the next read may block.
const CHUNK_BYTES: usize = 64 << 10;

/// Chunks to buffer before backpressure blocks the reader thread.
const CHANNEL_CAPACITY: usize = 4;

/// One input line.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Line {
    /// The line without its terminator.
    pub(super) text: String,
    /// File name and line number, for error messages.
    pub(super) location: String,
}

/// Consecutive input lines. An `Err` describes a line that could not be read.
#[derive(Debug, Default)]
pub(super) struct Chunk {
    pub(super) lines: Vec<Result<Line, String>>,
    bytes: usize,
}

/// The receiving end of the reader thread.
#[derive(Debug)]
pub(super) struct Input {
    chunks: mpsc::Receiver<Chunk>,
    bytes_read: Arc<AtomicU64>,
    total_bytes: Option<u64>,
}

impl Input {
    /// Opens all files up front, so that a missing file fails early, and spawns the reader thread.
    pub(super) fn open(files: &[PathBuf]) -> Result<Self> {
        let mut inputs: Vec<(String, Box<dyn Read + Send>)> = Vec::new();
        let mut total_bytes = Some(0);
        let stdin = [PathBuf::from("-")];
        for path in if files.is_empty() { &stdin } else { files } {
            if path == Path::new("-") {
                total_bytes = None;
                inputs.push(("standard input".into(), Box::new(io::stdin())));
                continue;
            }
            let context = || format!("failed to open {}", path.display());
            let file = File::open(path).with_context(context)?;
            let metadata = file.metadata().with_context(context)?;
            total_bytes = total_bytes.filter(|_| metadata.is_file()).map(|total| total + metadata.len());
            inputs.push((path.display().to_string(), Box::new(file)));
        }
        let (sender, chunks) = mpsc::channel(CHANNEL_CAPACITY);
        let bytes_read = Arc::new(AtomicU64::new(0));
        let progress = bytes_read.clone();
        let thread = std::thread::Builder::new().name("input".into());
        #[expect(
            clippy::disallowed_methods,
            reason = "a read from stdin cannot be cancelled and must not block process exit"
        )]
        thread
            .spawn(move || {
                for (name, input) in inputs {
                    if !send_lines(&name, BufReader::with_capacity(CHUNK_BYTES, input), &progress, &sender) {
                        return;
                    }
                }
            })
            .context("failed to spawn reader thread")?;
        Ok(Self { chunks, bytes_read, total_bytes })
    }

    /// Returns the next chunk, or `None` at the end of the input.
    pub(super) async fn next_chunk(&mut self) -> Option<Chunk> {
        self.chunks.recv().await
    }

    pub(super) fn bytes_read(&self) -> u64 {
        self.bytes_read.load(Ordering::Relaxed)
    }

    /// Returns the combined size of all inputs, or `None` if any of them is not a regular file.
    pub(super) fn total_bytes(&self) -> Option<u64> {
        self.total_bytes
    }
}

/// Sends all lines of `input` in chunks. Returns `false` if the receiver was dropped.
fn send_lines<R: Read>(
    name: &str,
    mut input: BufReader<R>,
    progress: &AtomicU64,
    sender: &mpsc::Sender<Chunk>,
) -> bool {
    let mut chunk = Chunk::default();
    let mut line_number = 0u64;
    loop {
        line_number += 1;
        let line = match read_line(&mut input) {
            Ok(None) => break,
            Ok(Some((length, line))) => {
                progress.fetch_add(length, Ordering::Relaxed);
                line.map_err(|reason| format!("{name}, line {line_number}: {reason}"))
            }
            Err(error) => {
                chunk.lines.push(Err(format!("{name}, line {line_number}: failed to read: {error}")));
                break;
            }
        };
        let line = line.map(|text| Line { text, location: format!("{name}, line {line_number}") });
        // 64 bytes approximate the overhead of a `Line`, so that blank lines also fill a chunk.
        chunk.bytes += line.as_ref().map_or(0, |line| line.text.len()) + 64;
        chunk.lines.push(line);
        let may_block = input.buffer().is_empty();
        if (may_block || chunk.bytes >= CHUNK_BYTES)
            && sender.blocking_send(std::mem::take(&mut chunk)).is_err()
        {
            return false;
        }
    }
    chunk.lines.is_empty() || sender.blocking_send(chunk).is_ok()
}

type ReadLine = Option<(u64, Result<String, String>)>;

/// Returns the number of bytes consumed and the next line without its terminator, or `None` at EOF. An
/// oversized line is skipped and yields an error message. Invalid UTF-8 is replaced with U+FFFD.
fn read_line(input: &mut impl BufRead) -> io::Result<ReadLine> {
    let mut bytes = Vec::new();
    let mut length = input.by_ref().take(MAX_LINE_BYTES as u64 + 1).read_until(b'\n', &mut bytes)? as u64;
    if length == 0 {
        return Ok(None);
    }
    if bytes.len() > MAX_LINE_BYTES && !bytes.ends_with(b"\n") {
        length += input.skip_until(b'\n')? as u64;
        return Ok(Some((length, Err(format!("longer than {MAX_LINE_BYTES} bytes")))));
    }
    if bytes.ends_with(b"\n") {
        bytes.pop();
        if bytes.ends_with(b"\r") {
            bytes.pop();
        }
    }
    let text = match String::from_utf8(bytes) {
        Ok(text) => text,
        Err(error) => String::from_utf8_lossy(error.as_bytes()).into_owned(),
    };
    Ok(Some((length, Ok(text))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(input: &[u8]) -> Vec<Result<String, String>> {
        let mut input = BufReader::with_capacity(16, input);
        std::iter::from_fn(|| read_line(&mut input).unwrap()).map(|(_, line)| line).collect()
    }

    #[test]
    fn handles_line_endings_and_invalid_utf8() {
        let ok = |text: &str| Ok(text.to_owned());
        assert_eq!(lines(b"one\r\ntwo\n\nthree"), [ok("one"), ok("two"), ok(""), ok("three")]);
        assert_eq!(lines(b""), []);
        assert_eq!(lines(b"a\xffb\n"), [ok("a\u{fffd}b")]);
    }

    #[test]
    fn skips_oversized_line() {
        let mut input = vec![b'x'; MAX_LINE_BYTES + 100];
        input.extend_from_slice(b"\nnext\n");
        let lines = lines(&input);
        assert!(lines[0].as_ref().unwrap_err().contains("longer than"));
        assert_eq!(lines[1..], [Ok("next".to_owned())]);
        let longest = vec![b'x'; MAX_LINE_BYTES];
        assert_eq!(self::lines(&longest)[0].as_ref().unwrap().len(), MAX_LINE_BYTES);
    }

    #[tokio::test]
    async fn reads_files_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let paths = [dir.path().join("a"), dir.path().join("b")];
        std::fs::write(&paths[0], "1\n2\n").unwrap();
        std::fs::write(&paths[1], "3").unwrap();
        let mut input = Input::open(&paths).unwrap();
        let mut found = Vec::new();
        while let Some(chunk) = input.next_chunk().await {
            found.extend(chunk.lines.into_iter().map(Result::unwrap));
        }
        let lines: Vec<_> = found.iter().map(|line| line.text.as_str()).collect();
        assert_eq!(lines, ["1", "2", "3"]);
        assert!(found[1].location.ends_with("a, line 2"), "{}", found[1].location);
        assert_eq!((input.bytes_read(), input.total_bytes()), (5, Some(5)));
        assert!(Input::open(&[dir.path().join("missing")]).is_err());
    }
}
