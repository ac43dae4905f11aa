//! The reader thread: opens, copies and decompresses each input, and sends its bytes over a bounded channel.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use skald_model::Timestamp;
use skald_model::time::SECOND;
use tokio::sync::mpsc;

use crate::files::decode::decode;
use crate::files::walk::{Problem, STDIN};

const CHUNK_BYTES: usize = 64 << 10;
/// The polling interval for a standard stream that another process made non-blocking.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A message from the reader thread.
#[derive(Debug)]
pub(super) enum Event {
    /// Ends the previous source and starts another.
    Start(Source),
    Data(Vec<u8>),
    Problem(Problem),
}

/// One file, or standard input.
#[derive(Debug, Default)]
pub(super) struct Source {
    /// For messages.
    pub(super) name: String,
    /// The absolute path of a regular file that was opened by name.
    pub(super) path: Option<PathBuf>,
    /// The modification time of a regular file.
    pub(super) modified_at: Option<Timestamp>,
    /// Whether a program may be writing the text as it runs.
    pub(super) may_be_live: bool,
}

/// The state of the reader thread.
pub(super) struct Reader {
    pub(super) events: mpsc::Sender<Event>,
    /// Counts bytes before decompression.
    pub(super) bytes_read: Arc<AtomicU64>,
    /// Whether to copy standard input to standard output.
    pub(super) tee: bool,
}

impl Reader {
    /// Reads all `files`. Stops early if the receiver is closed.
    pub(super) fn run(&self, files: &[PathBuf]) {
        for path in files.iter().take_while(|_| !self.events.is_closed()) {
            let is_stdin = path == Path::new(STDIN);
            let name = if is_stdin { "standard input".to_owned() } else { path.display().to_string() };
            let file = if is_stdin {
                io::stdin().as_fd().try_clone_to_owned().map(File::from)
            } else {
                File::open(path)
            };
            let (metadata, file) = match file.and_then(|file| Ok((file.metadata()?, file))) {
                Ok(opened) => opened,
                Err(error) => {
                    self.report_loss(format!("skipping {name}: {error}"));
                    continue;
                }
            };
            let is_file = metadata.is_file();
            let source = Source {
                name,
                path: std::path::absolute(path).ok().filter(|_| is_file && !is_stdin),
                // Reproducible builds and some archives reset the modification time to 1970.
                modified_at: metadata
                    .mtime()
                    .checked_mul(SECOND)
                    .filter(|time| is_file && *time > 86_400 * SECOND),
                may_be_live: !is_file,
            };
            let copy =
                (is_stdin && self.tee).then(|| io::stdout().as_fd().try_clone_to_owned().map(File::from));
            let mut input =
                Tee { input: file, copy: copy.and_then(Result::ok), bytes_read: &self.bytes_read };
            if let Err(message) = self.send_text(&mut input, source) {
                self.report_loss(message);
                if !is_file || input.copy.is_some() {
                    // The writer must not get a broken pipe, and the copy must be complete.
                    let _ = io::copy(&mut input, &mut io::sink());
                }
            }
        }
    }

    fn send_text(&self, input: &mut impl Read, mut source: Source) -> Result<(), String> {
        let name = source.name.clone();
        let mut decoded = decode(Box::new(input), source.may_be_live)
            .map_err(|error| format!("skipping {name}: {error}"))?;
        source.may_be_live &= !decoded.is_compressed;
        let mut event = Event::Start(source);
        let mut buffer = vec![0; CHUNK_BYTES];
        while self.events.blocking_send(event).is_ok() {
            event = match decoded.text.read(&mut buffer) {
                Ok(0) => break,
                Ok(length) => Event::Data(buffer[..length].to_vec()),
                Err(error) => return Err(format!("failed to read {name} to its end: {error}")),
            };
        }
        Ok(())
    }

    fn report_loss(&self, message: String) {
        // If the receiver is closed, the push is over.
        let _ = self.events.blocking_send(Event::Problem(Problem { message, is_loss: true }));
    }
}

/// Counts the bytes that are read, and copies them without buffering until a write fails.
struct Tee<'a, R, W> {
    input: R,
    copy: Option<W>,
    bytes_read: &'a AtomicU64,
}

impl<R: Read, W: Write> Read for Tee<'_, R, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = retry(|| self.input.read(buffer))?;
        self.bytes_read.fetch_add(length as u64, Ordering::Relaxed);
        let mut rest = &buffer[..length];
        while let Some(copy) = self.copy.as_mut().filter(|_| !rest.is_empty()) {
            match retry(|| copy.write(rest)) {
                Ok(written @ 1..) => rest = &rest[written..],
                _ => self.copy = None,
            }
        }
        Ok(length)
    }
}

fn retry(mut operation: impl FnMut() -> io::Result<usize>) -> io::Result<usize> {
    loop {
        match operation() {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tee_keeps_reading_after_output_fails() {
        let mut output = [0; 4];
        let mut text = Vec::new();
        let bytes_read = AtomicU64::new(0);
        let mut tee =
            Tee { input: &b"\r1%\xff\r2%"[..], copy: Some(&mut output[..]), bytes_read: &bytes_read };
        tee.read_to_end(&mut text).unwrap();
        assert_eq!((&text[..], &output), (&b"\r1%\xff\r2%"[..], b"\r1%\xff"));
    }
}
